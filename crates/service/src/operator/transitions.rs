//! Decides when a change to an account's calendar windows takes effect.
//!
//! An account's anchor (its billing day) and time zone determine the window boundaries. Moving the
//! boundaries immediately could grant a second quota and produce overlapping totals. A change is
//! therefore accompanied by a *transition*, an account record that preserves the end of the last
//! used window. For example, if the billing day moves from the 1st to the 15th on 10 May, a used
//! window still runs until 1 June.
//!
//! | the account has used | the new windows begin |
//! | --- | --- |
//! | the current window | when the current window ends |
//! | only earlier windows | immediately, but not before the end of the last used window |
//! | nothing | immediately, and no record is needed |
//!
//! The node that receives the change plans the transitions, so applying the change reads neither a
//! counter nor a clock.

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashSet};

use tollkeeper_engine::billing::totals::{PAGES, SeriesId, page_of};
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::kinds::Boundaries;
use tollkeeper_engine::time::{Now, SECOND, UtcTime};
use tollkeeper_policy::{
    Account, AttributeChange, CurrentWindow, Identities, Identity, OperatorChange, Scratch,
    account_attribute, format_time, is_account_record,
};

use crate::{Core, LoadedPolicy};

use super::growth::Growth;

/// The transition records that a list of changes needs.
#[derive(Default)]
pub(super) struct Transitions {
    /// The changes with their weights. They must take effect no later than the rows.
    pub(super) changes: Vec<(OperatorChange, usize)>,
    pub(super) growth: Growth,
    /// Messages that say when a change takes effect, each with the change's index.
    pub(super) notes: Vec<(usize, String)>,
    /// The attribute and hash of each planned record, for deduplication.
    recorded: HashSet<(Box<str>, Box<[u8]>)>,
}

impl Transitions {
    /// Plans the transitions for `changes`, which must not have been applied yet.
    pub(super) fn plan(
        core: &Core,
        loaded: &LoadedPolicy,
        changes: &[(OperatorChange, usize)],
    ) -> Self {
        let usage = PastUsage {
            core,
            identities: &loaded.identities,
            changes,
            now: core.now(),
            new_accounts: OnceCell::new(),
            used_series: OnceCell::new(),
        };
        let context = loaded.context(usage.now);

        let mut planned = Self::default();
        let mut scratch = Scratch::default();
        for (index, (change, _)) in changes.iter().enumerate() {
            let Some((api, change)) = attribute_change(change, &loaded.identities) else {
                continue;
            };
            let Some(handle) = loaded.policy.find_handle(api, None) else { continue };

            let mut times = Vec::new();
            for current in handle.current_windows(change, &context, &mut scratch) {
                let Some(used_until) = usage.last_used_window_end(&current, api, change.account)
                else {
                    continue;
                };
                let limits = current.limits.join(", ");
                planned.record(current.transition_record(used_until), &loaded.identities);
                times.push(format!(
                    "for {limits} {}",
                    effective_time_text(current.boundaries(), used_until)
                ));
            }
            if !times.is_empty() {
                let times = times.join(", and ");
                let warning = format!("the change of `{}` takes effect {times}", change.attribute);
                planned.notes.push((index, warning));
            }
        }
        planned
    }

    fn record(&mut self, record: Identity, identities: &Identities) {
        let stored = identities.get(&record.api, &record.attribute, &record.value);
        if stored.is_some_and(|stored| Account::from(stored) == record.account)
            || !self.recorded.insert((record.attribute.clone(), record.value.clone()))
        {
            return;
        }

        if stored.is_none() {
            self.growth.accounts += 1;
            self.growth.bytes += Identities::bytes_of(&record.account);
        }

        let change = OperatorChange::PutIdentity(record);
        let weight = change.weight(0);
        self.changes.push((change, weight));
    }
}

fn effective_time_text(current: Boundaries, used_until: u32) -> String {
    if used_until <= current.opens_at {
        return "immediately, because nothing was used in the current window".to_owned();
    }
    let ends_at = UtcTime::from_nanos(u64::from(current.ends_at) * SECOND);
    format!("at {}, when the current window ends", format_time(ends_at))
}

/// Returns the API and the attribute change, if `change` sets or removes an account attribute.
fn attribute_change<'a>(
    change: &'a OperatorChange,
    identities: &'a Identities,
) -> Option<(&'a str, AttributeChange<'a>)> {
    match change {
        OperatorChange::PutIdentity(put) => {
            let attribute = account_attribute(&put.attribute)?;
            let account = put.account.account.as_bytes();
            let value = put.account.tier.as_deref();
            Some((&put.api, AttributeChange { account, attribute, value }))
        }
        OperatorChange::RemoveIdentity { api, attribute: recorded, value: hash } => {
            let attribute = account_attribute(recorded)?;
            let account = identities.get(api, recorded, hash)?.account;
            Some((api, AttributeChange { account, attribute, value: None }))
        }
        _ => None,
    }
}

/// A view of which windows accounts have used. Expensive scans run at most once.
struct PastUsage<'a> {
    core: &'a Core,
    identities: &'a Identities,
    changes: &'a [(OperatorChange, usize)],
    now: Now,
    new_accounts: OnceCell<HashSet<(&'a str, &'a [u8])>>,
    used_series: OnceCell<BTreeSet<SeriesId>>,
}

impl<'a> PastUsage<'a> {
    /// Returns the end, in Unix seconds, of the last window that the account has or may have used.
    fn last_used_window_end(
        &self,
        current: &CurrentWindow,
        api: &'a str,
        account: &'a [u8],
    ) -> Option<u32> {
        let window = current.boundaries();
        // Counters that cannot be looked up by account are assumed to be used, unless the account
        // is new.
        if current.unreadable.iter().any(|limit| self.has_any_usage(*limit))
            && !self.new_accounts.get_or_init(|| self.find_new_accounts()).contains(&(api, account))
        {
            return Some(window.ends_at);
        }

        let ends = current.counters.iter().filter_map(|charge| self.key_window_end(charge, window));
        ends.chain(current.previous_end()).max()
    }

    /// Returns the end of the last window that one counter used.
    fn key_window_end(&self, charge: &Charge, current: Boundaries) -> Option<u32> {
        let reading = self.core.read_counter(*charge, self.now);
        let is_held = self.core.state.reservations().is_held(charge.key);
        if is_held || reading.is_some_and(|reading| reading.fill.used() > Some(0)) {
            return Some(current.ends_at);
        }

        // A total outlives both a reset and the end of its window.
        let state = &self.core.state;
        let page = state.totals().page(page_of(charge.key));
        let last = page.and_then(|page| Some(page.get(&charge.key)?.totals.last()?.window.ends_at));
        let has_counter = state.table().pin().has_counter(charge);
        last.or(has_counter.then_some(current.opens_at))
    }

    fn has_any_usage(&self, limit: LimitId) -> bool {
        let state = &self.core.state;
        let has_totals =
            |series| self.used_series.get_or_init(|| self.find_used_series()).contains(&series);
        state.table().keys_of(limit) > 0 || state.totals().series_of(limit).is_some_and(has_totals)
    }

    fn find_used_series(&self) -> BTreeSet<SeriesId> {
        let mut used = BTreeSet::new();
        for page in (0..PAGES).filter_map(|number| self.core.state.totals().page(number)) {
            used.extend(page.values().map(|customer| customer.series));
        }
        used
    }

    /// Returns the API and name of each account that gets its first identity from these changes.
    fn find_new_accounts(&self) -> HashSet<(&'a str, &'a [u8])> {
        let mut accounts = HashSet::new();
        for (change, _) in self.changes {
            if let OperatorChange::PutIdentity(put) = change
                && !put.is_account()
            {
                accounts.insert((&*put.api, put.account.account.as_bytes()));
            }
        }

        // There is no index from accounts to identities, so scan them all.
        for identity_index in self.identities.identity_indexes() {
            if accounts.is_empty() || is_account_record(&identity_index.attribute) {
                continue;
            }
            for (_, known) in identity_index.iter_from(0) {
                accounts.remove(&(&*identity_index.api, known.account));
            }
        }
        accounts
    }
}

#[cfg(test)]
mod tests;
