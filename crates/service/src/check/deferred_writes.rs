//! Pays what this node owes the log, and hands the rest to its next run.
//!
//! An [`DeferredBatch`] is one [group] of arrears on its way to the log. A *run* lasts from a start
//! of the process to its end.
//!
//! [group]: tollkeeper_engine::batch::CommandBatch

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollkeeper_engine::batch::{CommandBatch, LogHealth, Outcomes, SubmitError};
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, Span, TotalsEvent, to_epoch_secs,
};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::local::{DeferredBatch, LocalFallback};

use crate::{Consensus, Core, Service};

use super::local_state::LocalState;

/// How long the task waits before it looks again whether the log takes corrections.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How often an idle task looks whether its service is gone.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// An instalment on its way through the log. If this is dropped, its outcomes count as unknown.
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

/// Whether the log is likely to take what this node sends.
pub(super) fn is_healthy(log: &dyn Consensus) -> bool {
    log.log_health(None) == LogHealth::Healthy && log.is_in_contact()
}

/// What this node owes the log: the corrections and notes that follow from answers which it gave
/// without the log.
#[derive(Clone, Copy)]
pub struct DeferredWrites<'a> {
    pub(super) core: &'a Core,
    pub(super) local: &'a LocalState,
}

impl<'a> DeferredWrites<'a> {
    /// Locks what this node owes, with the numbers that limits have now.
    pub(super) fn lock(self) -> MutexGuard<'a, LocalFallback> {
        let mut local = self.local.lock();
        local.sync_numbering(self.core.loaded().policy.numbering());
        local
    }

    /// Acts on a note about totals: at once on a single node, and else as soon as the log takes it.
    #[cold]
    pub(super) fn enqueue_event(self, event: TotalsEvent<'_>) {
        if self.core.is_in_cluster() {
            self.lock().enqueue_event(event);
            self.local.notify_deferred_writes();
        } else {
            self.core.state.totals().apply_event(
                event,
                self.core.now(),
                &mut self.core.growth_budget(),
            );
        }
    }

    /// Sends one group of corrections. Returns true if the next may follow without a pause: this
    /// group was full, and the log has performed it.
    async fn flush_one_batch(self, log: &dyn Consensus) -> bool {
        // This comes first, so that the log refuses the instalment if the policy changes meanwhile.
        let version = self.core.loaded().policy.log_version();
        let Some(deferred_batch) = self.next_batch(log) else { return false };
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

    fn next_batch(self, log: &dyn Consensus) -> Option<DeferredBatch> {
        let is_log_healthy = is_healthy(log);
        let now = self.core.now();
        let loaded = self.core.loaded();
        let window_of = |id| {
            let (_, limit) = loaded.policy.api_limits().find(|(_, limit)| limit.id == id)?;
            limit.capacity.common_window(now.calendar())
        };

        let mut local = self.lock();
        local.resolve_in_doubt(
            |id| self.core.state.completed_request(id),
            is_log_healthy,
            self.local.fallback_time(self.core, now),
        );
        if !is_log_healthy {
            return None;
        }
        Some(local.begin_flush(
            self.core.state.totals(),
            log.supports_deferred_charges(),
            now,
            window_of,
        ))
    }

    /// Resolves once this node may have fallen into arrears, at once if that was since the last
    /// call.
    pub async fn wait_for_writes(self) {
        self.local.writes_deferred.notified().await;
    }

    /// For each limit with totals, when its totals would be wrong if this node were lost now.
    pub fn totals_at_risk(self) -> BTreeMap<LimitId, Span> {
        let mut at_risk = self.lock().spans_at_risk(to_epoch_secs(self.core.now().calendar()));
        at_risk.retain(|limit, span| {
            self.core.state.totals().may_record_gap(GapScope::all(*limit), *span)
        });
        at_risk
    }

    /// What the next run owes if this one is lost with these totals at risk.
    pub fn crash_recovery_batch(self, at_risk: &BTreeMap<LimitId, Span>) -> CommandBatch {
        let mut events = Vec::new();
        for (&limit, &span) in at_risk {
            TotalsEvent::Gap(GapScope::all(limit), Gap { cause: GapCause::NodeLost, span })
                .encode(&mut events);
        }
        let mut command_batch = CommandBatch::default();
        command_batch.push_events(&events);
        self.lock().push_epoch(&mut command_batch);
        command_batch
    }

    /// Waits until this node owes nothing that it can pay now, and no answer waits for its outcome.
    pub async fn wait_until_flushed(self) {
        while self.core.log().is_some_and(|log| self.is_busy(log)) {
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn is_busy(self, log: &dyn Consensus) -> bool {
        let is_log_healthy = is_healthy(log);
        let local = self.local.lock();
        local.has_in_flight() || (is_log_healthy && local.is_reconciling())
    }

    /// Takes all arrears, for the next run. [`run_flusher`] must have ended.
    pub fn drain(self) -> Vec<CommandBatch> {
        let at_risk = self.totals_at_risk();
        let gaps = self.crash_recovery_batch(&at_risk);
        let mut local = self.lock();
        let lost = (local.has_in_flight() && !at_risk.is_empty()).then_some(gaps);
        local.drain_deferred_writes(self.core.state.totals()).into_iter().chain(lost).collect()
    }

    /// Takes over arrears of an earlier run.
    pub fn restore(self, stored: &CommandBatch) {
        self.lock().restore_deferred_writes(stored);
        self.local.notify_deferred_writes();
    }
}

/// Sends corrections to the log whenever it takes them, until the service is dropped. It waits
/// for a lock that frontends hold for each local answer, so it must not share a thread with
/// Raft.
pub async fn run_flusher(service: Weak<Service>) {
    while let Some(service) = service.upgrade() {
        let Some(log) = service.log() else { return };
        let is_idle = |local: &LocalFallback| !local.has_corrections() && !local.has_events();
        if is_idle(&service.check.local.lock()) {
            let wake_flusher = Arc::clone(&service.check.local.wake_flusher);
            drop(service);
            // After a wake-up and after a timeout alike, the loop looks again.
            let _ = timeout(IDLE_INTERVAL, wake_flusher.notified()).await;
        } else if !service.deferred_writes().flush_one_batch(log).await {
            sleep(RETRY_INTERVAL).await;
        }
    }
}
