//! Reconciles the log with responses that were sent without it.
//!
//! A node may respond by fallback while the request is still in flight to the log. This module
//! keeps waiting for the outcome, and then passes it to [`UnreconciledRequest`], which has the
//! rules. It also handles requests for which no outcome is expected, and requests that were charged
//! but not served.

use std::sync::Arc;

use tollkeeper_engine::batch::{CommandBatch, CommandDetails, Outcomes, SubmitError};
use tollkeeper_engine::billing::payment::refund_by_link;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, Span, TotalsEvent, to_epoch_secs,
};
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::local::{Correction, Resolution, UnchargedReason};
use tollkeeper_engine::numbering::LimitIdEpoch;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::{Nanos, Now};

use crate::{BatchReply, Service, lock};

use super::billing::GapTime;
use super::deferred_writes::DeferredWrites;
use super::error::CheckError;
use super::request::ItemView;
use super::unreconciled::{LogOutcome, UnreconciledRequest};

/// The requests of one command batch that got a fallback response while the batch was in flight.
///
/// Each request is reconciled exactly once: on drop, the outcome counts as unknown.
pub(super) struct InFlightFallbacks {
    service: Arc<Service>,
    /// Each request with the index of its command in the batch.
    requests: Vec<(usize, UnreconciledRequest)>,
    /// The fallback time of the responses, and their latest possible calendar time.
    responded: Now,
}

impl InFlightFallbacks {
    /// Registers the requests as in flight. `submitted_at` is in seconds of calendar time.
    pub(super) fn new(
        service: Arc<Service>,
        mut requests: Vec<(usize, UnreconciledRequest)>,
        submitted_at: u32,
    ) -> Self {
        let now = service.now();
        let utc = GapTime::for_fallback(&service, now).latest();
        let mut local = service.deferred_writes().lock();
        let responded = Now { utc, ..service.check.local.fallback_time(&service, now) };
        for (_, request) in &mut requests {
            request.span.from = request.span.from.min(submitted_at);
            request.renumber(local.numbering());
            local.begin_in_flight(&request.billable, request.span, responded);
        }
        drop(local);
        if requests.iter().any(|(_, request)| !request.billable.is_empty()) {
            service.deferred_writes().record_if_outdated();
        }
        service.check.local.notify_deferred_writes();
        Self { service, requests, responded }
    }

    /// Returns a future that waits for `reply` and reconciles the requests.
    pub(super) fn track(self, reply: BatchReply) -> impl Future<Output = ()> {
        TrackingTask(Some((self, reply))).run()
    }

    async fn await_outcomes(&mut self, reply: &mut BatchReply) {
        let result = reply.await.unwrap_or(Err(SubmitError::UnknownOutcome));
        self.reconcile(result.as_ref().map(|applied| &applied.outcomes).map_err(|cause| *cause));
    }

    fn reconcile(&mut self, outcomes: Result<&Outcomes, SubmitError>) {
        let Self { service, requests, responded } = self;
        let mut local = service.deferred_writes().lock();
        let now = service.check.local.fallback_time(service, service.now());
        // Measure the wait on the monotonic clock, because the node's wall time may be outdated.
        let awaited_until = responded.calendar().after(now.time.since(responded.time));
        for (number, mut request) in requests.drain(..) {
            request.awaited_until = to_epoch_secs(awaited_until);
            let log_outcome = LogOutcome::from_outcomes(outcomes, number);
            service.deferred_writes().record_provisional_times(&request, log_outcome, *responded);
            request.reconcile(log_outcome, &mut local, now);
            local.end_in_flight();
        }
        service.check.local.notify_deferred_writes();
    }
}

impl Drop for InFlightFallbacks {
    fn drop(&mut self) {
        if !self.requests.is_empty() {
            self.reconcile(Err(SubmitError::UnknownOutcome));
        }
    }
}

/// A wait for outcomes on a frontend's thread.
///
/// During shutdown that thread exits with its last connection and drops the task. The wait then
/// moves to the background runtime.
struct TrackingTask(Option<(InFlightFallbacks, BatchReply)>);

impl TrackingTask {
    async fn run(mut self) {
        if let Some((in_flight, reply)) = &mut self.0 {
            in_flight.await_outcomes(reply).await;
        }
        self.0 = None;
    }
}

impl Drop for TrackingTask {
    fn drop(&mut self) {
        if let Some((mut in_flight, mut reply)) = self.0.take()
            && let Some(runtime) = in_flight.service.check.local.background_runtime.get().cloned()
        {
            let service = Arc::clone(&in_flight.service);
            let wait = async move { in_flight.await_outcomes(&mut reply).await };
            lock(&service.check.local.background_tasks).spawn_on(wait, &runtime);
        }
    }
}

impl DeferredWrites<'_> {
    /// Sets the runtime that continues to wait for outcomes after the frontends have stopped. Only
    /// the first call has an effect.
    pub fn set_background_runtime(self, runtime: tokio::runtime::Handle) {
        let _ = self.local.background_runtime.set(runtime);
    }

    /// Stops waiting on the background runtime. The remaining requests are reconciled as having
    /// unknown outcomes.
    pub async fn abort_tracking(self) {
        let mut waits = core::mem::take(&mut *lock(&self.local.background_tasks));
        waits.shutdown().await;
    }

    /// Reconciles a request that got `error` and is not in flight to the log.
    pub(super) fn reconcile_unsubmitted(
        self,
        mut request: UnreconciledRequest,
        error: CheckError,
        now: Now,
    ) {
        let mut local = self.lock();
        let now = self.local.fallback_time(self.core, now);
        if let CheckError::Refused(Refusal::TableFull { limit: full, .. }) = error {
            request.lacks_memory = true;
            // The gap of the full limit was already recorded when its counter was refused.
            request.billable.retain(|charge| full.is_some_and(|full| full != charge.limit));
            if let Some(admission) = request.admission.take() {
                local.reconcile(admission, Resolution::Uncharged(UnchargedReason::NoCapacity), now)
            }
        }

        if !self.core.is_in_cluster() {
            drop(local);
            return self.reconcile_standalone(request);
        }

        let is_unknown = matches!(error, CheckError::Undecided(SubmitError::UnknownOutcome));
        let log_outcome = if is_unknown { LogOutcome::Unknown } else { LogOutcome::NotApplied };
        let responded = Now::new(now.time, GapTime::for_fallback(self.core, now).latest());
        self.record_provisional_times(&request, log_outcome, responded);
        request.reconcile(log_outcome, &mut local, now);
        self.local.notify_deferred_writes();
    }

    /// Remembers the totals that depend on the date of a fallback response. `responded` has the
    /// fallback time of the response, and its latest possible calendar time.
    fn record_provisional_times(
        self,
        request: &UnreconciledRequest,
        log_outcome: LogOutcome<'_>,
        responded: Now,
    ) {
        let uptime = Nanos::new(responded.time.as_nanos());
        for total in request.dated_totals(log_outcome) {
            self.record_provisional_time(total, responded.calendar(), uptime);
        }
    }

    /// Records gaps for what was served, because a standalone node charges nothing afterwards.
    fn reconcile_standalone(self, mut request: UnreconciledRequest) {
        request.admission = None;
        for charge in &request.billable {
            if let Some(cause) = request.gap_cause(charge, LogOutcome::NotApplied) {
                let gap = Gap { cause, span: request.span };
                self.enqueue_event(TotalsEvent::Gap(
                    GapScope::for_charge(charge, request.span.to),
                    gap,
                ));
            }
        }
        let mut names = &request.name_events[..];
        while let Some(name) = TotalsEvent::decode(&mut names) {
            self.enqueue_event(name);
        }
    }

    /// Removes from the bill a request that was allowed at `charged` but will not be served.
    ///
    /// An exact decision is refunded. A local fallback decision has a `gap_time`, and leaves a gap
    /// instead.
    pub(super) fn unbill(
        self,
        item: ItemView<'_>,
        limit_id_epoch: LimitIdEpoch,
        charged: Now,
        gap_time: Option<GapTime>,
    ) {
        let loaded = self.core.loaded();
        let totals = self.core.state.totals();
        let span = Span::at(to_epoch_secs(charged.calendar()));
        let is_exact = gap_time.is_none();

        let mut refunds = Vec::new();
        for (charge, reading) in item.charges().iter().zip(item.readings()) {
            if totals
                .series_of(loaded.policy.numbering().current_id(charge.limit, limit_id_epoch))
                .is_none()
                || (!reading.is_payer() && charge.on.split_chain().is_none())
                || charge.on.is_charged_after_serving()
            {
                continue;
            }
            let Some(gap_time) = gap_time else {
                refunds.push(*charge);
                continue;
            };
            for (scope, span) in gap_time.place(GapScope::for_charge(charge, span.to)) {
                self.enqueue_event(TotalsEvent::Gap(scope, Gap { cause: GapCause::InDoubt, span }));
            }
        }

        if !item.is_replay() {
            refund_by_link(&mut refunds, item.charges(), item.readings());
        }

        let corrections = match item.id() {
            Some(RequestId::Key(id)) if is_exact => {
                vec![Correction::Revoke { charges: refunds, id, span, is_replay: item.is_replay() }]
            }
            _ => Correction::refunds(&refunds, charged.time, span).collect(),
        };
        if self.core.is_in_cluster() {
            for correction in corrections {
                self.lock().enqueue_correction(correction);
            }
            return self.local.notify_deferred_writes();
        }

        let mut batch = CommandBatch::default();
        for correction in &corrections {
            correction.push_to(&mut batch);
        }
        self.core.state.apply_batch(
            &batch,
            self.core.now(),
            &[],
            None,
            &mut CommandDetails::default(),
        );
    }
}
