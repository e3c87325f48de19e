//! Publishes whether this node may have deferred writes.
//!
//! Removing a member must leave a gap in the totals exactly if the member may have unreplicated
//! usage, and the other members cannot see that. Each member therefore keeps its *sync state*
//! ([`MemberSyncState`]) up to date in the log:
//!
//! | when | the node records |
//! | --- | --- |
//! | at startup, then periodically | `Serving`, and the time up to which it has no deferred writes |
//! | at a graceful shutdown, after flushing | `Stopped` |
//! | when the leader has asked it to leave, after flushing | `Left` |
//!
//! These events are never queued or saved, because they would be stale later.
//!
//! Renewals are rare, so that an idle cluster writes few entries. A member also reports the same
//! time in its status, once per second. If the member falls silent, its peers copy the last report
//! into the log (see `absence_detector.rs`), so its gap starts only seconds before the silence.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollkeeper_engine::batch::{CommandBatch, LogHealth};
use tollkeeper_engine::billing::totals::{
    MemberSyncState, ServingState, TotalsEvent, to_epoch_secs,
};
use tollkeeper_engine::time::Nanos;

use crate::check::deferred_writes::{DeferredWrites, is_healthy};
use crate::{Consensus, Core};

/// A node renews its sync state once the log has advanced by this much. Renewals thus only follow
/// entries that an idle cluster would write anyway.
const RENEW_AFTER_SECS: u32 = 10;

/// How long the leader waits for a node to leave. A request can be in doubt for half of this time.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(10);

/// A leaving member that has not been removed after this many ticks resumes serving.
const LEAVING_TICKS_MAX: u32 = 30;

/// A request that has waited for less than this was submitted after the last tick.
const RECENT_REQUEST_AGE: Nanos = Nanos::from_millis(500);

/// [`RECENT_REQUEST_AGE`], rounded up.
const RECENT_REQUEST_SECS: u32 = 1;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// This node's progress in leaving the cluster. Relaxed ordering is enough, because each value is
/// read independently.
#[derive(Default)]
pub(in crate::check) struct LeaveState {
    /// Whether this node refuses requests on limits with totals. A node that is leaving or stopping
    /// might never be able to bill them.
    refuses_billable: AtomicBool,
    /// For how many ticks the log has shown this node as leaving.
    leaving_ticks: AtomicU32,
    /// The Unix second that this node last reported as flushed, or 0.
    flushed_until: AtomicU32,
}

impl LeaveState {
    #[inline]
    pub(in crate::check) fn refuses_billable(&self) -> bool {
        self.refuses_billable.load(Ordering::Relaxed)
    }
}

/// The part of the service that records in the log when a node starts, serves, stops and leaves.
#[derive(Clone, Copy)]
pub struct MemberSync<'a> {
    pub(in crate::check) core: &'a Core,
    pub(in crate::check) deferred_writes: DeferredWrites<'a>,
    pub(in crate::check) leave_state: &'a LeaveState,
}

impl MemberSync<'_> {
    pub(in crate::check) fn state_of(self, node: u64) -> Option<MemberSyncState> {
        self.core.state.totals().lock_head().sync_states.get(&node).copied()
    }

    /// Submits `events` once, without waiting. The next tick sees whether they were applied.
    pub(in crate::check) fn send_events(self, log: &dyn Consensus, events: &[TotalsEvent<'_>]) {
        if !events.is_empty() {
            log.submit_without_reply(
                &events_batch(events),
                self.core.loaded().policy.log_version(),
            );
        }
    }

    /// Submits `events`, and returns whether they were applied.
    pub(in crate::check) async fn commit_events(
        self,
        log: &dyn Consensus,
        events: &[TotalsEvent<'_>],
    ) -> bool {
        let version = self.core.loaded().policy.log_version();
        matches!(log.submit(&events_batch(events), version, None, None).await, Ok(Ok(_)))
    }

    async fn commit_state(
        self,
        log: &dyn Consensus,
        node: u64,
        sync_state: MemberSyncState,
    ) -> bool {
        self.commit_events(log, &[TotalsEvent::SyncState(node, sync_state)]).await
    }

    fn is_flushed(self) -> bool {
        // Provisional times turn into events, so test them first.
        !self.deferred_writes.has_provisional_times()
            && self.deferred_writes.totals_at_risk().is_empty()
            && !self.deferred_writes.local.lock().has_events()
    }

    /// Returns the sync state to publish if this node continues to serve.
    fn renewed_state(self, log: &dyn Consensus, known: MemberSyncState) -> MemberSyncState {
        let flushed_until =
            to_epoch_secs(self.core.now().calendar()).saturating_sub(undecided_secs(log));
        let since = if self.deferred_writes.totals_at_risk().is_empty() {
            flushed_until
        } else {
            known.since
        };
        MemberSyncState { since, serving_state: ServingState::Serving, ..known }
    }

    /// Updates the time in this node's status up to which it has no deferred writes.
    fn report_flushed(self, log: &dyn Consensus) {
        let now = to_epoch_secs(self.core.now().calendar());
        let reported = &self.leave_state.flushed_until;
        // Check the log first, because a request moves from there to the deferred writes.
        if log.is_in_contact()
            && log.log_health(Some(RECENT_REQUEST_AGE)) == LogHealth::Healthy
            && self.deferred_writes.totals_at_risk().is_empty()
        {
            reported.store(now.saturating_sub(RECENT_REQUEST_SECS), Ordering::Relaxed);
        } else if reported.load(Ordering::Relaxed) > now {
            // A clock repair has moved time backwards.
            reported.store(0, Ordering::Relaxed);
        }
        log.report_flushed_until(reported.load(Ordering::Relaxed));
    }

    /// Renews this node's sync state when due, and advances a leave in progress. Called once per
    /// second.
    pub(in crate::check) fn tick(self, log: &dyn Consensus) {
        if log.is_removed() {
            return self.leave_state.refuses_billable.store(true, Ordering::Relaxed);
        }
        let Some(known) = self.state_of(log.node()).filter(|_| !self.core.is_draining()) else {
            return;
        };

        self.report_flushed(log);
        let leave_state = self.leave_state;
        let is_leaving = matches!(known.serving_state, ServingState::Leaving | ServingState::Left);
        let leaving_ticks = if is_leaving {
            leave_state.leaving_ticks.load(Ordering::Relaxed).saturating_add(1)
        } else {
            0
        };
        leave_state.leaving_ticks.store(leaving_ticks, Ordering::Relaxed);
        leave_state.refuses_billable.store(is_leaving, Ordering::Relaxed);
        if !is_healthy(log) {
            return;
        }

        let renewed = self.renewed_state(log, known);
        let last_applied_second = self.core.state.totals().lock_head().last_applied_second;
        let due_at = known.since.saturating_add(undecided_secs(log) + RENEW_AFTER_SECS);
        let is_old = last_applied_second >= due_at && renewed != known;
        let has_all_outcomes =
            leaving_ticks > 1 && log.log_health(Some(RECENT_REQUEST_AGE)) == LogHealth::Healthy;
        let next = match known.serving_state {
            ServingState::Stopped(_) => renewed,
            ServingState::Serving if is_old || known.contact.died_at.is_some() => renewed,
            _ if leaving_ticks > LEAVING_TICKS_MAX => renewed,
            ServingState::Leaving if has_all_outcomes && self.is_flushed() => {
                MemberSyncState { serving_state: ServingState::Left, ..renewed }
            }
            _ => return,
        };
        self.send_events(log, &[TotalsEvent::SyncState(log.node(), next)]);
    }

    /// Waits for a healthy log, then records that this node is serving.
    pub async fn announce_start(self) {
        let Some(log) = self.core.log() else { return };
        while self.state_of(log.node()).is_some() && !is_healthy(log) && !log.is_removed() {
            sleep(POLL_INTERVAL).await;
        }

        // The state may be `Serving`, because this node may not have applied its last `Stopped`
        // event yet.
        if let Some(known) = self.state_of(log.node())
            && matches!(known.serving_state, ServingState::Serving | ServingState::Stopped(_))
            && !self.core.is_draining()
        {
            self.send_events(
                log,
                &[TotalsEvent::SyncState(log.node(), self.renewed_state(log, known))],
            );
        }
    }

    /// Refuses further billable requests, waits until all deferred writes are flushed, and records
    /// the graceful shutdown. Call this after draining.
    ///
    /// Gives up if most members are unreachable. The caller must apply a timeout.
    pub async fn announce_stop(self) {
        let Some(log) = self.core.log() else { return };
        let Some(incarnation) = log.incarnation_of(log.node()) else { return };
        self.leave_state.refuses_billable.store(true, Ordering::Relaxed);

        while self.state_of(log.node()).is_some() && !log.is_removed() && may_have_quorum(log) {
            let since = to_epoch_secs(self.core.now().calendar());
            let stopped = MemberSyncState::new(since, ServingState::Stopped(incarnation));
            if is_healthy(log)
                && self.is_flushed()
                && self.commit_state(log, log.node(), stopped).await
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks `node`, which is about to be removed, to refuse billable requests and to flush, and
    /// waits for that. Returns `false` if the node may still have deferred writes.
    pub async fn request_leave(self, node: u64) -> bool {
        let Some(log) = self.core.log() else { return true };
        let unfinished_sync_state = || {
            self.state_of(node).filter(|known| {
                !known.serving_state.has_stopped_serving() || has_restarted(log, node, *known)
            })
        };

        let left = async {
            while let Some(known) = unfinished_sync_state()
                && log.connectivity().get(&node) == Some(&true)
            {
                if known.serving_state == ServingState::Serving {
                    self.commit_state(
                        log,
                        node,
                        MemberSyncState { serving_state: ServingState::Leaving, ..known },
                    )
                    .await;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(LEAVE_TIME_MAX, left).await;
        unfinished_sync_state().is_none()
    }
}

/// Returns whether a new incarnation of `node` is running although its sync state is `Stopped`.
pub(in crate::check) fn has_restarted(
    log: &dyn Consensus,
    node: u64,
    known: MemberSyncState,
) -> bool {
    let ServingState::Stopped(stopped) = known.serving_state else { return false };
    log.incarnation_of(node).is_some_and(|incarnation| incarnation != stopped)
}

/// Returns how long a request may wait for the log, and so may still cause deferred writes.
pub(in crate::check) fn undecided_secs(log: &dyn Consensus) -> u32 {
    log.proposal_timeout().as_secs() as u32 + 1
}

fn may_have_quorum(log: &dyn Consensus) -> bool {
    let presence = log.connectivity();
    let present = presence.values().filter(|is_present| **is_present).count();
    // Half is enough, because some of the absent members may not be voters.
    2 * present >= presence.len()
}

fn events_batch(events: &[TotalsEvent<'_>]) -> CommandBatch {
    let mut bytes = Vec::new();
    for event in events {
        event.encode(&mut bytes);
    }
    let mut batch = CommandBatch::default();
    batch.push_events(&bytes);
    batch
}
