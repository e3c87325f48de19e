//! Notices members that may owe the log something, and never pay.
//!
//! A node that is out of contact may answer by itself, and only its own disk knows. So the leader
//! notes in the log that it is away. The node takes that back once it has returned and paid. If it
//! is removed before, all totals get a gap for the time of its absence.
//!
//! A node *owes* the log the units that it has allowed without it, and *pays* by sending them
//! (`debts.rs`).
//!
//! - A *total* is a customer's usage in one window, for billing. Only *kept* limits, those with
//!   `keep`, have totals (`engine::totals`).
//! - A *gap* marks a span of time for which a total may be wrong.

use std::collections::BTreeMap;

use tollkeeper_engine::totals::{Cause, Concerned, Gap, Note, Span, seconds_of};

use crate::{Service, lock};

use super::debts::is_well;

/// How long a node may have been out of contact before the others miss it, in seconds.
const NOTICED_WITHIN_SECS: u32 = 10;

impl Service {
    /// Looks which members are away. Call it about once a second.
    pub fn watch_absences(&self) {
        let totals = self.state.totals();
        let Some(log) = self.log().filter(|_| totals.is_in_use() && !totals.has_old_rules()) else {
            return;
        };
        let now = seconds_of(self.now().calendar());
        let presence = log.presence();
        let missed = self.missed_twice(&presence, now);
        if !is_well(log) {
            return;
        }

        let away = totals.lock_head().away.clone();
        if away.contains_key(&log.node()) && self.totals_at_risk().is_empty() {
            self.note(Note::Away(log.node(), None));
        }
        if log.other_leader().is_some() {
            return;
        }

        // The rest is the leader's task: nodes that have gone away, and then those that were
        // removed.
        for (node, since) in missed.into_iter().filter(|(node, _)| !away.contains_key(node)) {
            self.note(Note::Away(node, Some(since.saturating_sub(NOTICED_WITHIN_SECS))));
        }
        for (node, since) in away.into_iter().filter(|(node, _)| !presence.contains_key(node)) {
            let gap = Gap { cause: Cause::NodeLost, span: Span { from: since.min(now), to: now } };
            for (_, limit) in
                self.loaded().policy.api_limits().filter(|(_, limit)| limit.keep.is_some())
            {
                self.note(Note::Gap(Concerned::all(limit.id), gap));
            }
            self.note(Note::Away(node, None));
        }
    }

    /// The nodes that were absent at the last look and have not returned, each with the second of
    /// calendar time at which it was first missed.
    fn missed_twice(&self, presence: &BTreeMap<u64, bool>, now: u32) -> BTreeMap<u64, u32> {
        let mut absent_since = lock(&self.check.absent_since);
        let mut missed = core::mem::take(&mut *absent_since);
        missed.retain(|node, _| presence.get(node) != Some(&true));
        for (node, _) in presence.iter().filter(|(_, is_present)| !**is_present) {
            absent_since.insert(*node, missed.get(node).copied().unwrap_or(now));
        }
        missed
    }
}
