//! Replicates the writes that local fallback has deferred.
//!
//! A partitioned node decides requests locally, and queues the resulting charges, refunds and
//! totals events. The engine's [`LocalFallback`] holds this queue of *deferred writes*. This module
//! flushes the queue, one [`DeferredBatch`] at a time, once the log is healthy again. Whatever
//! remains at shutdown is handed to the node's next incarnation (process lifetime).

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollkeeper_engine::batch::{CommandBatch, LogHealth, Outcomes, SubmitError};
use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, Span, TotalsEvent, to_epoch_secs,
};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::local::{DeferredBatch, LocalFallback, TRUSTED_CLOCK_SKEW_MAX};
use tollkeeper_engine::time::Now;

use crate::{Consensus, Core, Service};

use super::local_state::LocalState;

const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How often an idle flusher checks whether the service has been dropped.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// A guard for a submitted batch. Dropping the guard records an unknown outcome.
struct InFlightFlush<'a> {
    deferred_writes: DeferredWrites<'a>,
    batch: Option<DeferredBatch>,
}

impl InFlightFlush<'_> {
    fn finish(&mut self, outcomes: Result<&Outcomes, SubmitError>) {
        let Some(deferred_batch) = self.batch.take() else { return };
        let DeferredWrites { core, local } = self.deferred_writes;
        let now = outcomes.map_or_else(|_| core.now(), |outcomes| outcomes.now);
        local.lock().finish_flush(deferred_batch, outcomes, local.fallback_time(core, now));
    }
}

impl Drop for InFlightFlush<'_> {
    fn drop(&mut self) {
        self.finish(Err(SubmitError::UnknownOutcome));
    }
}

/// Returns whether the log is likely to accept a proposal.
pub(super) fn is_healthy(log: &dyn Consensus) -> bool {
    log.log_health(None) == LogHealth::Healthy && log.is_in_contact()
}

/// The part of the service that queues and flushes deferred writes.
#[derive(Clone, Copy)]
pub struct DeferredWrites<'a> {
    pub(super) core: &'a Core,
    pub(super) local: &'a LocalState,
}

impl<'a> DeferredWrites<'a> {
    /// Locks the fallback state, and updates its limit ids to the current policy.
    pub(super) fn lock(self) -> MutexGuard<'a, LocalFallback> {
        let mut local = self.local.lock();
        local.sync_numbering(self.core.loaded().policy.numbering());
        local
    }

    /// Queues `event` for the log. A standalone node applies it immediately.
    #[cold]
    pub(super) fn enqueue_event(self, event: TotalsEvent<'_>) {
        if self.core.is_in_cluster() {
            self.lock().enqueue_event(event);
            self.local.notify_deferred_writes();
        } else {
            let state = &self.core.state;
            let growth_budget = state.refresh_headroom(&state.table()).growth_budget();
            state.apply_billing(BillingCommand::Event(event, self.core.now(), growth_budget));
        }
    }

    /// Returns `true` if a full batch was applied, so that the next can follow immediately.
    ///
    /// `is_time_confirmed` is whether the node has applied a proposal of its own since the log was
    /// last unhealthy.
    async fn flush_one_batch(self, log: &dyn Consensus, is_time_confirmed: &mut bool) -> bool {
        let is_log_healthy = is_healthy(log);
        *is_time_confirmed &= is_log_healthy;
        if is_log_healthy && self.has_provisional_times() {
            *is_time_confirmed = self.confirm_time(log).await;
            if !*is_time_confirmed {
                return false;
            }
        }
        let now = self.core.now();

        // A flush overrules a system clock that is far ahead, and moves its units back to `now`.
        // But a healthy node may still be applying old entries, so first rule that out.
        let lag_secs =
            to_epoch_secs(log.system_clock()).saturating_sub(to_epoch_secs(now.calendar()));
        if is_log_healthy && !*is_time_confirmed && lag_secs > TRUSTED_CLOCK_SKEW_MAX {
            *is_time_confirmed = self.confirm_time(log).await;
            return false;
        }

        // Read the version first, so that the log rejects the batch if the policy changes
        // meanwhile.
        let version = self.core.loaded().policy.log_version();
        let Some(deferred_batch) = self.next_batch(is_log_healthy, now) else { return false };
        let is_full = deferred_batch.is_full();
        let reply = (!deferred_batch.batch.commands.is_empty())
            .then(|| log.submit(&deferred_batch.batch, version, None, None));
        let mut in_flight_flush =
            InFlightFlush { deferred_writes: self, batch: Some(deferred_batch) };
        let Some(reply) = reply else { return false };

        let result = reply.await.unwrap_or(Err(SubmitError::UnknownOutcome));
        in_flight_flush
            .finish(result.as_ref().map(|applied| &applied.outcomes).map_err(|cause| *cause));
        result.is_ok() && is_full
    }

    fn next_batch(self, is_log_healthy: bool, now: Now) -> Option<DeferredBatch> {
        let loaded = self.core.loaded();
        let window_of = |id| {
            let (_, limit) = loaded.policy.api_limits().find(|(_, limit)| limit.id == id)?;
            limit.capacity.common_window(now.calendar())
        };

        let mut local = self.lock();
        local.resolve_in_doubt(
            |id| self.core.state.completed_request(id),
            |time| self.core.state.wall_time_steps().calendar_at(time),
            is_log_healthy,
            self.local.fallback_time(self.core, now),
        );
        if !is_log_healthy {
            return None;
        }
        Some(local.begin_flush(self.core.state.totals(), now, window_of))
    }

    /// Waits until writes may have been deferred. Returns immediately if that has happened since
    /// the last call.
    pub async fn wait_for_writes(self) {
        self.local.writes_deferred.notified().await;
    }

    /// Returns, for each limit with totals, the period that would be wrong if this node were lost
    /// now.
    pub fn totals_at_risk(self) -> BTreeMap<LimitId, Span> {
        let mut at_risk =
            self.lock().spans_at_risk(self.local.fallback_time(self.core, self.core.now()));
        at_risk.retain(|limit, span| {
            self.core.state.totals().may_record_gap(GapScope::all(*limit), *span)
        });
        at_risk
    }

    /// Returns the batch that the next incarnation must replicate if this one crashes. It records
    /// `at_risk` as gaps.
    pub fn crash_recovery_batch(self, at_risk: &BTreeMap<LimitId, Span>) -> CommandBatch {
        let mut events = Vec::new();
        for (&limit, &span) in at_risk {
            TotalsEvent::Gap(GapScope::all(limit), Gap { cause: GapCause::NodeLost, span })
                .encode(&mut events);
        }
        self.encode_outdated_times(at_risk, &mut events);
        let mut command_batch = CommandBatch::default();
        command_batch.push_events(&events);
        self.lock().push_epoch(&mut command_batch);
        command_batch
    }

    /// Waits for in-flight requests and, while the log is healthy, for the queue to empty.
    pub async fn wait_until_flushed(self) {
        while self.core.log().is_some_and(|log| self.is_busy(log)) {
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn is_busy(self, log: &dyn Consensus) -> bool {
        let is_log_healthy = is_healthy(log);
        let local = self.local.lock();
        local.has_in_flight()
            || (is_log_healthy && (local.is_reconciling() || self.has_provisional_times()))
    }

    /// Removes all deferred writes, to be saved for the next incarnation. [`run_flusher`] must have
    /// ended.
    pub fn drain(self) -> Vec<CommandBatch> {
        let at_risk = self.totals_at_risk();
        let gaps = self.crash_recovery_batch(&at_risk);
        let (mut events, mut outdated) = (Vec::new(), CommandBatch::default());
        self.encode_outdated_times(&at_risk, &mut events);
        outdated.push_events(&events);

        let mut local = self.lock();
        let is_lost = local.has_in_flight() && !at_risk.is_empty();
        let mut batches = local.drain_deferred_writes(self.core.state.totals());
        batches.extend(is_lost.then_some(gaps));
        batches.extend((!events.is_empty()).then_some(outdated));
        batches
    }

    /// Queues a batch that an earlier incarnation saved.
    pub fn restore(self, stored: &CommandBatch) {
        self.restore_outdated_times(&stored.payload);
        self.lock().restore_deferred_writes(stored);
        self.local.notify_deferred_writes();
    }
}

/// Flushes deferred writes until the service is dropped. Returns immediately on a standalone node.
///
/// This task blocks on a lock that frontends hold for every local fallback decision, so it must not
/// share a thread with Raft.
pub async fn run_flusher(service: Weak<Service>) {
    let mut is_time_confirmed = false;
    while let Some(service) = service.upgrade() {
        let Some(log) = service.log() else { return };
        let is_idle = |local: &LocalFallback| !local.has_corrections() && !local.has_events();
        if is_idle(&service.check.local.lock())
            && !service.deferred_writes().has_provisional_times()
        {
            let wake_flusher = Arc::clone(&service.check.local.wake_flusher);
            drop(service);
            // An idle flusher would not notice an outage.
            is_time_confirmed = false;
            let _ = timeout(IDLE_INTERVAL, wake_flusher.notified()).await;
        } else if !service.deferred_writes().flush_one_batch(log, &mut is_time_confirmed).await {
            sleep(RETRY_INTERVAL).await;
        }
    }
}
