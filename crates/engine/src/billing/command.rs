//! The changes to billing that do not come from a client's request.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::growth_budget::GrowthBudget;
use crate::time::{Now, UtcTime};

use super::totals::{RetainedLimit, SeriesId, TotalsEvent};

/// A change to billing, for [`State::apply_billing`](crate::state::State::apply_billing).
///
/// These commands are never stored. A replica derives them from the log entry that it is applying.
pub enum BillingCommand<'a> {
    /// Installs the series of a new policy at a calendar second, and ends all other series.
    SetRetainedLimits(Vec<RetainedLimit>, u32),
    /// Sets the limits that refuse a request if there is no memory for its total.
    SetStrictLimits(BTreeSet<LimitId>),
    /// Sets the balance at which each prepaid limit sends a webhook event.
    SetLowThresholds(BTreeMap<SeriesId, u64>),
    /// Records that an operator has added an identity or account to an API.
    RecordIdentity { api: &'a str },
    /// Records a gap because this state replaces a later one.
    RecordRestore(UtcTime),
    /// Records a gap because a standalone node has crashed.
    RecordCrash(UtcTime),
    /// Records the members of the cluster, and those whose command batches are in the entry at
    /// `now`. `before` is the calendar second of the previous entry.
    SyncMembers { members: &'a [u64], proposers: &'a [u64], before: u32, now: Now },
    /// Applies an event on a standalone node. A cluster sends its events through the log.
    Event(TotalsEvent<'a>, Now, GrowthBudget),
}
