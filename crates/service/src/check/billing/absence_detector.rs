//! Notices members that may owe the log something, and do not pay.
//!
//! A node that is out of contact may answer by itself, and only its own disk knows (`arrears.rs`).
//! So the leader notes in the log that it is *away*, and exports name it. The node takes that back
//! once it has returned and paid. A node that has stopped in order is not away (`standing.rs`).

use std::collections::BTreeMap;
use std::sync::Mutex;

use tollkeeper_engine::batch::CommandBatch;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, MemberSyncState, Span, TotalsEvent, to_epoch_secs,
};

use crate::check::deferred_writes::{DeferredWrites, is_healthy};
use crate::{Consensus, Core, lock};

use super::member_sync::{MemberSync, has_restarted, undecided_secs};

/// How long a node without a standing may have been out of contact before it is missed, in seconds.
const DETECTION_DELAY_SECS: u32 = 10;

/// A connected node is missed if it has not renewed its standing for this many seconds.
const SILENT_SECS_MAX: u32 = 60;

/// After this many looks, a node without a connection is away.
const DISCONNECTED_CHECKS: u32 = 2;

/// The same for a connected node. It needs time to renew its standing after a start, or after a
/// step of the clock.
const SILENT_CHECKS: u32 = 5;

/// A member that this node misses.
#[derive(Clone, Copy)]
pub(in crate::check) struct MissingMember {
    /// The second from which it may owe something.
    since: u32,
    /// In how many looks in a row it was missed.
    missed_checks: u32,
}

/// Notes in the log which members are away, and leaves gaps for those that are lost.
#[derive(Clone, Copy)]
pub struct AbsenceDetector<'a> {
    pub(in crate::check) core: &'a Core,
    pub(in crate::check) deferred_writes: DeferredWrites<'a>,
    pub(in crate::check) member_sync: MemberSync<'a>,
    pub(in crate::check) missing: &'a Mutex<BTreeMap<u64, MissingMember>>,
}

impl AbsenceDetector<'_> {
    /// Looks which members are away, and tends this node's standing. Call it about once a second.
    pub fn tick(self) {
        let totals = self.core.state.totals();
        let Some(log) =
            self.core.log().filter(|_| totals.is_in_use() && !totals.has_legacy_rules())
        else {
            return;
        };
        self.member_sync.tick(log);

        let head = totals.lock_head();
        let disconnected_since = head.disconnected_since.clone();
        let sync_states = head.sync_states.clone();
        drop(head);
        let presence = log.connectivity();
        let missed = self.absent_members(log, &presence, &sync_states);
        if !is_healthy(log) {
            return;
        }

        if disconnected_since.contains_key(&log.node())
            && self.deferred_writes.totals_at_risk().is_empty()
        {
            self.member_sync.send_events(log, &[TotalsEvent::Disconnected(log.node(), None)]);
        }
        if log.other_leader().is_some() {
            return;
        }

        // The rest is the leader's task.
        for (node, since) in
            missed.into_iter().filter(|(node, _)| !disconnected_since.contains_key(node))
        {
            self.member_sync.send_events(log, &[TotalsEvent::Disconnected(node, Some(since))]);
        }
        if sync_states.keys().ne(presence.keys()) && !sync_states.is_empty() {
            // Any entry makes the totals follow the members.
            log.submit_without_reply(
                &CommandBatch::default(),
                self.core.loaded().policy.log_version(),
            );
        }
        for (node, since) in disconnected_since {
            if !presence.contains_key(&node) && !sync_states.contains_key(&node) {
                self.record_lost_node(log, node, since);
            }
        }
    }

    /// Leaves the gap for a node that was removed without a standing, as beside a member of 0.4.0.
    fn record_lost_node(self, log: &dyn Consensus, node: u64, since: u32) {
        let now = to_epoch_secs(self.core.now().calendar());
        let mut events = self.lost_node_gaps(Span { from: since.min(now), to: now });
        events.push(TotalsEvent::Disconnected(node, None));
        self.member_sync.send_events(log, &events);
    }

    /// Leaves the gap for a member that is about to be removed while there are no standings, so
    /// that it cannot say what it owes. Returns false if the log has not taken the gap.
    pub async fn record_removal_gap(self, node: u64) -> bool {
        let totals = self.core.state.totals();
        let lacks_sync_states = totals.is_in_use() && !totals.tracks_sync_states();
        let is_member = |log: &&dyn Consensus| log.connectivity().contains_key(&node);
        let Some(log) = self.core.log().filter(|log| lacks_sync_states && is_member(log)) else {
            return true;
        };

        // If the node is away, the time before this follows once it is gone.
        let now = to_epoch_secs(self.core.now().calendar());
        let from = now.saturating_sub(DETECTION_DELAY_SECS);
        let to = now.saturating_add(DETECTION_DELAY_SECS);
        let gaps = self.lost_node_gaps(Span { from, to });
        gaps.is_empty() || self.member_sync.commit_events(log, &gaps).await
    }

    fn lost_node_gaps(self, span: Span) -> Vec<TotalsEvent<'static>> {
        let gap = Gap { cause: GapCause::NodeLost, span };
        let has_old_rules = self.core.state.totals().has_legacy_rules();
        let mut events = Vec::new();
        for (_, limit) in self.core.loaded().policy.api_limits() {
            match limit.retention.keep {
                None => {}
                Some(_) if has_old_rules => events.push(TotalsEvent::Mark(limit.id, span)),
                Some(_) => events.push(TotalsEvent::Gap(GapScope::all(limit.id), gap)),
            }
        }
        events
    }

    /// The nodes that count as away, each with the second from which it may owe something.
    fn absent_members(
        self,
        log: &dyn Consensus,
        presence: &BTreeMap<u64, bool>,
        sync_states: &BTreeMap<u64, MemberSyncState>,
    ) -> BTreeMap<u64, u32> {
        let last_applied_second = self.core.state.totals().lock_head().last_applied_second;
        let silent_before =
            last_applied_second.saturating_sub(SILENT_SECS_MAX + undecided_secs(log));
        let unnoticed_since =
            to_epoch_secs(self.core.now().calendar()).saturating_sub(DETECTION_DELAY_SECS);
        let mut missing_member = lock(self.missing);
        let earlier = core::mem::take(&mut *missing_member);

        let mut away = BTreeMap::new();
        for (&node, &is_present) in presence {
            let sync_state = sync_states.get(&node);
            let is_missed = match sync_state {
                Some(known) if known.serving_state.has_stopped_serving() => {
                    has_restarted(log, node, *known)
                }
                Some(known) => !is_present || known.since < silent_before,
                None => !is_present,
            };
            if !is_missed {
                continue;
            }

            let first = MissingMember { since: unnoticed_since, missed_checks: 0 };
            let before = earlier.get(&node).unwrap_or(&first);
            let since = sync_state.map_or(before.since, |known| known.since);
            let missed_checks = before.missed_checks.saturating_add(1);
            missing_member.insert(node, MissingMember { since, missed_checks });
            if missed_checks >= if is_present { SILENT_CHECKS } else { DISCONNECTED_CHECKS } {
                away.insert(node, since);
            }
        }

        // Without standings, only this tells of a node that was removed right after it was missed.
        for (node, before) in earlier {
            if sync_states.is_empty() && !presence.contains_key(&node) {
                away.insert(node, before.since);
            }
        }
        away
    }
}
