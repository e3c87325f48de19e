//! Chooses how a request is answered. [`PathSelector::select`] takes the first [`DecisionPath`] that fits.
//!
//! 1. `LocalTable`: the node is in no cluster, or the request changes no counter.
//! 2. `Share`: this node's [shares] cover a check that has no id to remember and no customer's
//!    name to bring to the [totals], and only checks before it go to the log.
//! 3. `DenialShortcut`: this node's table is up to date and denies the request, and nothing before it
//!    goes to the log.
//! 4. `Unavailable`: the log has stalled, or is later than the caller can wait, and the request can
//!    do without it.
//! 5. `Log`: in all other cases. Only this answer waits: for a majority, and for this node's apply.
//!
//! A request that is too late or too large for the log takes no way, and is rejected.
//!
//! `decide.rs` carries out the first way, `local.rs` the one without the log, and `consensus.rs`
//! the others. On a single node the first way always fits, so no chooser is made there, and plain
//! checks need not even be stored (`direct.rs`).
//!
//! [shares]: tollkeeper_engine::memory
//! [totals]: tollkeeper_engine::billing::totals

use tollkeeper_engine::batch::{Command, LogHealth, SubmitError};
use tollkeeper_engine::charge::{Amend, CHARGES_MAX, Charge};
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict};
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::{DecisionClock, Pinned};
use tollkeeper_engine::time::Now;

use crate::Consensus;

use super::error::CheckError;
use super::request::{Attempt, Intent, Item, Operation, Requests};

/// How a request is answered.
#[derive(Debug)]
pub(super) enum DecisionPath {
    /// This node performs it on its own table, after the requests before it.
    LocalTable,
    /// This node has allowed it from memory, and tells the log later.
    Share(Decision),
    /// This node's table has denied it, so it needs no log entry.
    DenialShortcut(Decision),
    /// It gets no exact decision, for this reason. So `when_unavailable` answers it.
    Unavailable(SubmitError),
    /// Every node performs this command when it applies the log.
    Log(Command),
}

/// Chooses the ways of the requests of one group, which it must get in their order.
pub(super) struct PathSelector<'a> {
    log: &'a dyn Consensus,
    state: &'a State,
    pinned: &'a Pinned<'a>,
    /// The version of the policy that resolved the requests.
    policy_version: u64,
    /// Whether an earlier request goes to the log. It could free units, so the table cannot deny.
    has_logged: bool,
    /// Whether all earlier requests for the log are checks. No answer from memory may overtake
    /// another command.
    has_only_checks: bool,
    /// Caches [`Consensus::is_in_contact`], which takes a lock. It is `None` until first needed.
    is_in_contact: Option<bool>,
    log_health: LogHealth,
    /// Whether the next request must bring the log a name for its totals.
    pub(super) needs_name: bool,
    /// Whether this node leaves its cluster, and so might never hear what the log has billed.
    pub(super) refuses_billable: bool,
}

impl<'a> PathSelector<'a> {
    /// A chooser for requests that the policy with this version has resolved.
    pub(super) fn new(
        log: &'a dyn Consensus,
        state: &'a State,
        pinned: &'a Pinned<'a>,
        policy_version: u64,
        log_health: LogHealth,
    ) -> Self {
        Self {
            log,
            state,
            pinned,
            policy_version,
            has_logged: false,
            has_only_checks: true,
            is_in_contact: None,
            log_health,
            needs_name: false,
            refuses_billable: false,
        }
    }

    /// The way of an item. If that comes with a decision, `readings` has the decision's readings.
    #[inline(always)]
    pub(super) fn select<F: FnMut() -> Now>(
        &mut self,
        requests: &Requests,
        index: usize,
        decision_clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<DecisionPath, CheckError> {
        let item = &requests.items[index];
        if self.refuses_billable && requests.item(index).affects_totals(self.state.totals()) {
            return Err(CheckError::Undecided(SubmitError::Stopping));
        }
        if uses_local_table(Some(self.log), item) {
            return Ok(DecisionPath::LocalTable);
        }

        let charges = &requests.charges[item.charges.clone()];
        let command = requests.item(index).command();
        if item.deadline.is_some_and(|deadline| decision_clock.refresh().time >= deadline) {
            return Err(CheckError::Undecided(SubmitError::DeadlineExceeded));
        }
        if charges.len() > CHARGES_MAX {
            // Refused here, because no node could apply a command above `CHARGES_MAX`.
            return Err(CheckError::Refused(Refusal::TooManyCharges { found: charges.len() }));
        }

        let is_check_needing_no_id =
            matches!(command, Command::Check { id, .. } if id.is_none() || item.is_id_optional);
        if self.state.has_outstanding_shares_for(charges)
            && self.has_only_checks
            && !self.needs_name
            && is_check_needing_no_id
            && let Some(decision) =
                self.log.try_allow(charges, self.policy_version, decision_clock.now(), readings)
        {
            return Ok(DecisionPath::Share(decision));
        }

        if !self.has_logged
            && (is_check_needing_no_id || matches!(command, Command::Reservation { id: None, .. }))
            && !charges.iter().any(Charge::counts_denials)
            && let Ok(decision) = self.state.peek(charges, self.pinned, decision_clock, readings)
            && decision.verdict == Verdict::Deny
            // A bucket with a new quota needs the log once: it refills at the old rate until then.
            && !charges.iter().any(|charge| self.pinned.would_convert(charge, decision.now))
            && *self.is_in_contact.get_or_insert_with(|| self.log.is_in_contact())
        {
            return Ok(DecisionPath::DenialShortcut(decision));
        }

        if self.log_health != LogHealth::Healthy
            && let Some(cause) = log_bypass_reason(self.log_health, item, charges)
        {
            return Ok(DecisionPath::Unavailable(cause));
        }

        self.has_logged = true;
        self.has_only_checks &= matches!(command, Command::Check { .. });
        Ok(DecisionPath::Log(command))
    }
}

/// Why an item stays out of a log that is not well. `None`: it is better decided late than never.
#[cold]
fn log_bypass_reason(
    log_health: LogHealth,
    item: &Item,
    charges: &[Charge],
) -> Option<SubmitError> {
    let (LogHealth::Late(cause) | LogHealth::Stalled(cause)) = log_health else { return None };
    // Past use is the cost of a request that was served already. Of all kinds of limits, only
    // windows could be charged with it afterwards. So it waits for a log that is merely late.
    let has_past_use = charges.iter().any(|charge| charge.on.is_retroactive() && charge.cost > 0);
    let is_stalled = matches!(log_health, LogHealth::Stalled(_));
    let stays_out = match item.operation {
        Operation::Check { .. } | Operation::CheckOne { .. } => is_stalled || !has_past_use,
        Operation::Amend { amend: Amend::AddCost, .. } => is_stalled,
        Operation::CheckInline(_) | Operation::OpenSession { .. } => {
            item.attempt == Attempt::NotLast
        }
        _ => false,
    };
    stays_out.then_some(cause)
}

/// Whether an item takes [`DecisionPath::LocalTable`] on a node with this log, or without one. All nodes of a
/// cluster have the same counters because nothing but the log changes them.
#[inline(always)]
pub(super) fn uses_local_table(log: Option<&dyn Consensus>, item: &Item) -> bool {
    log.is_none() || !changes_counters(item)
}

/// Whether an item may change a counter, or what the log remembers of an id.
#[inline]
fn changes_counters(item: &Item) -> bool {
    let charges = item.charges.len();
    match &item.operation {
        Operation::CheckOne { .. } => true,
        Operation::Check { resolved: Some(resolved), intent, .. } => {
            let needs_id = intent.id().is_some() && !item.is_id_optional;
            intent.charges() && resolved.rule.is_none() && (charges > 0 || needs_id)
        }
        Operation::Check { resolved: None, .. } => false,
        Operation::CheckInline(intent) => *intent != Intent::Peek,
        // Gateways may report every request, and the policy counts few of them.
        Operation::Amend { amend: Amend::AddCost, id: None, .. } => charges > 0,
        _ => true,
    }
}

#[cfg(test)]
mod tests;
