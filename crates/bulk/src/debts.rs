//! Counts a customer's debt once, however many rows of a credit import state it.
//!
//! A debt belongs to the customer, so a join in SQL repeats the debt in the row of each grant. The
//! server adds up the debts of the rows that it receives, so only the customer's first row keeps
//! its debt. That choice also keeps an import idempotent if it is interrupted, or repeated with
//! newer grants appended. Any other pattern could mean a debt per grant, and is rejected.

use std::collections::{BTreeMap, HashMap};

use tollkeeper_admin::bodies::{CreditRow, Effect, RowOutcome};

use crate::record_kind::{RowDebt, digest, json};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AmbiguousDebt {
    #[error(
        "`debt` differs from line {0}, which has the same customer. Give the customer's whole debt \
         in one row, or the same debt in every row"
    )]
    Differs(u64),
    #[error(
        "this customer has a `debt`, and also a `used` above `amount`, which may be the same debt. \
         Give the debt in only one of the two columns"
    )]
    AlsoInUsed,
    #[error(
        "the server already has this grant, so it may also have the `debt` that the new grant on \
         line {0} repeats. Omit the debt if `credits show` already lists it"
    )]
    MayBeImported(u64),
}

/// The debts in one file.
#[derive(Default)]
pub(crate) struct Debts {
    /// Keyed by a digest of the limit and the customer, because each balance has its own debt.
    customers: HashMap<u64, CustomerRows>,
    /// The records that must be rewritten before they are sent, by their index in the file.
    rewrites: BTreeMap<usize, Rewrite>,
    /// The first line that repeats a debt.
    pub(crate) first_repeated_line: Option<u64>,
}

/// A summary of one customer's rows so far.
#[derive(Default)]
struct CustomerRows {
    debt: Option<StatedDebt>,
    line_without_debt: Option<u64>,
    is_repeated: bool,
    is_overdrawn: bool,
}

/// The first row that states a customer's debt.
#[derive(Clone, Copy)]
struct StatedDebt {
    line: u64,
    units: u64,
    is_new_grant: bool,
}

#[derive(Clone, Copy)]
struct Rewrite {
    drops_debt: bool,
    /// An imported grant is open until its revocation is applied, and would pay off the debt. A
    /// partial revocation of the whole amount prevents that, because it precedes the grant.
    revokes_first: bool,
}

impl Debts {
    /// Records the row of one grant. `index` is the record's position in the file.
    pub(crate) fn insert(
        &mut self,
        index: usize,
        line: u64,
        row: RowDebt,
        outcome: &RowOutcome,
    ) -> Result<(), AmbiguousDebt> {
        let id = outcome.account_id.as_ref().map_or(row.written_customer, digest);
        let customer = self.customers.entry(id).or_default();
        let is_new_grant = outcome.effect == Effect::Added;
        let is_repeat = row.units > 0 && customer.debt.is_some();

        customer.is_overdrawn |= row.is_overdrawn;
        customer.is_repeated |= is_repeat;
        if row.units == 0 {
            customer.line_without_debt.get_or_insert(line);
        } else {
            customer.debt.get_or_insert(StatedDebt { line, units: row.units, is_new_grant });
        }
        let Some(first) = customer.debt else { return Ok(()) };

        if is_repeat && row.units != first.units {
            return Err(AmbiguousDebt::Differs(first.line));
        }
        if let Some(other) = customer.line_without_debt.filter(|_| customer.is_repeated) {
            return Err(AmbiguousDebt::Differs(if is_repeat { other } else { first.line }));
        }
        if customer.is_overdrawn {
            return Err(AmbiguousDebt::AlsoInUsed);
        }
        if is_repeat && first.is_new_grant && !is_new_grant {
            return Err(AmbiguousDebt::MayBeImported(first.line));
        }

        if is_repeat {
            self.first_repeated_line.get_or_insert(line);
        }
        let revokes_first = row.is_revoked && is_new_grant;
        if is_repeat || revokes_first {
            self.rewrites.insert(index, Rewrite { drops_debt: is_repeat, revokes_first });
        }
        Ok(())
    }

    /// Returns the part of the server's `warning` that still applies once the record at `index` is
    /// rewritten.
    pub(crate) fn remaining_warning<'w>(&self, index: usize, warning: &'w str) -> Option<&'w str> {
        let drops_debt = self.rewrites.get(&index).is_some_and(|rewrite| rewrite.drops_debt);
        match warning.split_once(CreditRow::DEBT_WARNING) {
            Some((other, _)) if drops_debt => other.strip_suffix("; "),
            _ => Some(warning),
        }
    }

    /// Returns the JSON to send for the record at `index`.
    pub(crate) fn rewrite(&self, index: usize, record: String) -> String {
        let Some(rewrite) = self.rewrites.get(&index) else { return record };
        let mut grant: CreditRow =
            serde_json::from_str(&record).expect("only the records of grants have a `RowDebt`");
        if rewrite.drops_debt {
            grant.debt = None;
        }
        if rewrite.revokes_first {
            grant.refunded = grant.refunded.max(grant.amount);
        }
        json(&grant)
    }
}
