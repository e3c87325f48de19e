//! Detects members that may be serving requests without replicating them.
//!
//! A partitioned member may decide locally, and only its own disk records the resulting deferred
//! writes. The leader therefore marks the member as disconnected in the log, and exports of totals
//! name it. The member clears the mark once it has reconnected and flushed. A member that shut down
//! gracefully is not marked (see `member_sync.rs`).
//!
//! Every node also copies a silent member's last response into the log. That record outlasts leader
//! changes and restarts, and bounds both the start of the member's gap and its time of death.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tollkeeper_engine::batch::CommandBatch;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, LastResponse, MemberSyncState, Span, TotalsEvent, to_epoch_secs,
};

use crate::check::deferred_writes::{DeferredWrites, is_healthy};
use crate::{Consensus, Core, lock};

use super::member_sync::{MemberSync, has_restarted, undecided_secs};

/// How long a node without a sync state may have been partitioned before that is detected.
const DETECTION_DELAY_SECS: u32 = 10;

/// A connected member counts as missing if it has not renewed its sync state for this long.
const SILENT_SECS_MAX: u32 = 60;

/// Consecutive ticks after which a disconnected member is reported.
const DISCONNECTED_CHECKS: u32 = 2;

/// Consecutive ticks after which a connected but silent member is reported. A member needs time to
/// renew its sync state after a restart or a clock step.
const SILENT_CHECKS: u32 = 5;

#[derive(Clone, Copy)]
pub(in crate::check) struct MissingMember {
    /// The time since which the member may have deferred writes, in Unix seconds.
    since: u32,
    /// The number of consecutive ticks at which the member was missing.
    missed_checks: u32,
}

/// The part of the service that marks absent members in the log, and records gaps for lost ones.
#[derive(Clone, Copy)]
pub struct AbsenceDetector<'a> {
    pub(in crate::check) core: &'a Core,
    pub(in crate::check) deferred_writes: DeferredWrites<'a>,
    pub(in crate::check) member_sync: MemberSync<'a>,
    pub(in crate::check) missing: &'a Mutex<BTreeMap<u64, MissingMember>>,
}

impl AbsenceDetector<'_> {
    /// Maintains this node's sync state and, on the leader, marks absent members. Call this about
    /// once per second.
    pub fn tick(self) {
        let totals = self.core.state.totals();
        let Some(log) = self.core.log().filter(|_| totals.is_in_use()) else {
            return;
        };
        self.deferred_writes.sample_time(log);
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
        for (&node, known) in &sync_states {
            if log.incarnation_of(node).is_none()
                && let Some(response) = self.unrecorded_response(log, node, known)
            {
                self.member_sync.send_events(log, &[TotalsEvent::LastResponse(node, response)]);
            }
        }
        if log.other_leader().is_some() {
            return;
        }

        // Only the leader gets here.
        for (node, since) in
            missed.into_iter().filter(|(node, _)| !disconnected_since.contains_key(node))
        {
            self.member_sync.send_events(log, &[TotalsEvent::Disconnected(node, Some(since))]);
        }
        if sync_states.keys().ne(presence.keys()) && !sync_states.is_empty() {
            // Applying any entry, even an empty one, updates the sync states to the current
            // membership.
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

    /// Returns the last response that this node has received from `node`, unless the log has a
    /// later one.
    pub(super) fn unrecorded_response(
        self,
        log: &dyn Consensus,
        node: u64,
        known: &MemberSyncState,
    ) -> Option<LastResponse> {
        // After a clock repair, the response can be in the future.
        let now = to_epoch_secs(self.core.now().calendar());
        let response = log.last_response(node).filter(|response| response.at <= now)?;
        let is_news = response.at > known.last_contact()
            || response.flushed_until.min(response.at) > known.since;
        is_news.then_some(response)
    }

    /// Records a gap for a node that was removed without a sync state, which only the log of release
    /// 0.4.0 can contain.
    fn record_lost_node(self, log: &dyn Consensus, node: u64, since: u32) {
        let now = to_epoch_secs(self.core.now().calendar());
        let gap = Gap { cause: GapCause::NodeLost, span: Span { from: since.min(now), to: now } };
        let loaded = self.core.loaded();
        let limits = loaded.policy.api_limits().filter(|(_, limit)| limit.retention.keep.is_some());
        let mut events: Vec<_> =
            limits.map(|(_, limit)| TotalsEvent::Gap(GapScope::all(limit.id), gap)).collect();
        events.push(TotalsEvent::Disconnected(node, None));
        self.member_sync.send_events(log, &events);
    }

    /// Returns the members to mark as disconnected, each with the second since which it may have
    /// deferred writes.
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
        let mut missing_members = lock(self.missing);
        let earlier = core::mem::take(&mut *missing_members);

        let mut absent = BTreeMap::new();
        for (&node, &is_present) in presence {
            let sync_state = sync_states.get(&node);
            let is_missing = match sync_state {
                Some(known) if known.serving_state.has_stopped_serving() => {
                    has_restarted(log, node, *known)
                }
                Some(known) => !is_present || known.since < silent_before,
                None => !is_present,
            };
            if !is_missing {
                continue;
            }

            let first = MissingMember { since: unnoticed_since, missed_checks: 0 };
            let before = earlier.get(&node).unwrap_or(&first);
            let since = sync_state.map_or(before.since, |known| known.since);
            let missed_checks = before.missed_checks.saturating_add(1);
            missing_members.insert(node, MissingMember { since, missed_checks });
            if missed_checks >= if is_present { SILENT_CHECKS } else { DISCONNECTED_CHECKS } {
                absent.insert(node, since);
            }
        }
        absent
    }
}
