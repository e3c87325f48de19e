//! Submits the requests from one socket read to the Raft log, and waits for their outcomes.
//!
//! A Raft round per request would be slow, so the requests that change counters form one *command
//! batch*. The receiving node resolves the requests, every node applies the same commands, and the
//! receiving node responds once it has applied the entry.
//!
//! If the policy changes or a calendar window ends in between, the batch is rejected as stale. The
//! node then resolves the requests again from their stored values, and submits a new batch.
//!
//! If a caller is about to time out, the node falls back without waiting for the log (see
//! `reconciliation.rs`). A batch that changes [totals](tollkeeper_engine::billing::totals) sets
//! `wants_late_outcomes`: the node awaits its outcomes even after the callers have their responses.
//! So does a batch with a waiting check, whose next attempt would otherwise charge it again.

use core::pin::Pin;
use core::task::{Context, Poll};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tollkeeper_engine::batch::{AppliedBatch, Command, LogHealth, Outcome, SubmitError};
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};

use crate::{BatchReply, Consensus, Core, LoadedPolicy, Service};

use super::billing::{BeforeSubmit, estimate_calendar};
use super::decision_path::{DecisionPath, PathSelector};
use super::denial_shortcut::EarlierReads;
use super::error::CheckError;
use super::reconciliation::InFlightFallbacks;
use super::relay::RelayPoller;
use super::request::{ItemStage, ItemView, Operation, Owner, RefusedItem, Requests, ServiceView};

/// The maximum number of attempts for a batch that keeps going stale.
const ATTEMPTS_MAX: u32 = 3;

/// An upper bound for the timer. Every wait for the log ends sooner.
const TIMER_MAX: Duration = Duration::from_secs(3600);

/// A future for requests that are waiting for the log. It yields the requests, ready for
/// `Decider::decide`, and the policy that they were last resolved under.
///
/// A frontend drops the future if the client disconnects. That releases the permits that the
/// client's checks have acquired, or acquire later. Requests other than checks still take effect,
/// even if their batch goes stale.
pub(super) struct PendingRequests {
    service: Arc<Service>,
    loaded: Arc<LoadedPolicy>,
    pub(super) requests: Requests,
    reply: BatchReply,
    relay: RelayPoller,
    attempts: u32,
    /// The calendar time of the first attempt.
    submitted_at: UtcTime,
    /// The uptime at which to fall back, because a caller is about to time out.
    fallback_at: Option<Duration>,
    /// Whether the timer in `requests`, which is reused, applies to the current batch.
    is_timer_set: bool,
    /// Whether the client has disconnected, so that nothing needs a fallback response.
    is_detached: bool,
}

impl PendingRequests {
    /// Submits the requests that need the log, and takes the contents of `requests`.
    ///
    /// Returns `None` on a standalone node, or if no request needs the log. `requests` is then left
    /// in place, and the caller can decide them immediately.
    pub(super) fn submit<F: FnMut() -> Now>(
        service: &Arc<Service>,
        loaded: &Arc<LoadedPolicy>,
        requests: &mut Requests,
        earlier_reads: EarlierReads<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Option<Box<Self>> {
        let log = service.log()?;
        // Reserve a quarter of the caller's time for timer delay and for sending the response.
        let within = requests
            .submission
            .caller_deadline
            .map(|at| Nanos::new(at.since(clock.now().time).get() / 4 * 3));
        requests.submission.log_wait_max = within;
        requests.submission.follows_other_commands = !earlier_reads.has_only_checks;
        let log_health = log.log_health(within);
        let reply = submit(service, loaded, requests, earlier_reads, clock, log_health)?;

        let fallback_at = within.map(|within| {
            let wait = if log_health == LogHealth::Healthy { within.get() } else { 0 };
            uptime(service) + Duration::from_nanos(wait).min(TIMER_MAX)
        });

        let mut pending = Box::new(Self {
            service: Arc::clone(service),
            loaded: Arc::clone(loaded),
            requests: core::mem::take(requests),
            reply,
            relay: RelayPoller::default(),
            attempts: 1,
            submitted_at: estimate_calendar(log, clock.now()),
            fallback_at,
            is_timer_set: false,
            is_detached: false,
        });
        pending.set_timer(None);
        Some(pending)
    }

    /// Sets the timer for the batch that was just submitted. The log never times out a batch that
    /// wants late outcomes, so this timer must.
    fn set_timer(&mut self, flush_wait: Option<FlushWait>) {
        let log = self.service.log().filter(|_| self.requests.submission.batch.wants_late_outcomes);
        let flush_timeout =
            Duration::from_nanos(flush_wait.map_or(0, |flush_wait| flush_wait.wait_max.get()));
        let longest = log.map(|log| flush_timeout + log.proposal_timeout());
        let left = self.fallback_at.map(|at| at.saturating_sub(uptime(&self.service)));
        let wait = longest.into_iter().chain(left).min();

        self.is_timer_set = wait.is_some();
        match (&mut self.requests.submission.timer, wait) {
            (_, None) => {}
            (Some(timer), Some(wait)) => timer.as_mut().reset(sleep(wait).deadline()),
            (timer, Some(wait)) => *timer = Some(Box::pin(sleep(wait))),
        }
    }

    fn is_due(&mut self, context: &mut Context<'_>) -> bool {
        let may_fall_back = self.is_timer_set && !self.is_detached;
        let timer = self.requests.submission.timer.as_mut().filter(|_| may_fall_back);
        timer.is_some_and(|timer| timer.as_mut().poll(context).is_ready())
    }

    /// Decides the submitted requests without their outcomes, and spawns a task to reconcile them
    /// later.
    #[cold]
    fn fall_back_early(&mut self) {
        let Self { service, loaded, requests, .. } = self;
        let table = service.state.table();
        let error = CheckError::Undecided(SubmitError::UnknownOutcome);
        let view = ServiceView { loaded, pinned: &table.pin() };
        let mut in_flight = Vec::new();
        let now = service.now();

        for index in 0..requests.len() {
            let ItemStage::Submitted(number) = *requests.item(index).stage() else { continue };
            requests.item_mut(index).reject(error);
            // The client will retry with the same idempotency key, and so learn this attempt's
            // outcome.
            if requests.item(index).id().is_some() && !requests.item(index).is_last_attempt() {
                continue;
            }
            let (_, request) =
                service.local_fallback().handle_unavailable(requests, index, view, error, now);
            if !matches!(requests.item(index).operation(), Operation::UpdateReservation)
                && let Some(request) = request
            {
                in_flight.push((number, request));
            }
        }

        let in_flight = InFlightFallbacks::new(
            Arc::clone(service),
            in_flight,
            to_epoch_secs(self.submitted_at),
        );
        let reply = core::mem::replace(&mut self.reply, oneshot::channel().1);
        tokio::spawn(in_flight.track(reply));
    }

    /// Returns whether the log has a request whose effect matters without a response, such as a
    /// report, a settlement or a release.
    fn awaits_non_check(&self) -> bool {
        self.requests
            .items()
            .any(|item| !item.is_check() && matches!(item.stage(), ItemStage::Submitted(_)))
    }

    /// Moves the requests to a task of their own, which resubmits them if their batch is stale.
    #[cold]
    fn detach(&mut self, runtime: &runtime::Handle) {
        let mut detached = Self {
            service: Arc::clone(&self.service),
            loaded: Arc::clone(&self.loaded),
            requests: core::mem::take(&mut self.requests),
            reply: core::mem::replace(&mut self.reply, oneshot::channel().1),
            relay: RelayPoller::default(),
            is_detached: true,
            ..*self
        };
        runtime.spawn(async move {
            // Put the requests back, so that `drop` releases their permits. `drop` awaits `reply`,
            // and a completed receiver must not be polled again.
            detached.requests = (&mut detached).await.0;
            detached.reply = oneshot::channel().1;
            drop(detached);
        });
    }
}

impl Future for PendingRequests {
    type Output = (Requests, Arc<LoadedPolicy>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let Some(waker) = this.relay.begin_poll(context) else { return Poll::Pending };
        let context = &mut Context::from_waker(&waker);
        loop {
            let Poll::Ready(result) = Pin::new(&mut this.reply).poll(context) else {
                if !this.is_due(context) {
                    return Poll::Pending;
                }
                this.fall_back_early();
                break;
            };

            // The sender is dropped without a reply when the node shuts down.
            let result = result.unwrap_or(Err(SubmitError::UnknownOutcome));
            if matches!(result, Err(SubmitError::UnknownOutcome))
                && this.requests.submission.batch.wants_late_outcomes
                && !this.is_detached
            {
                this.reply = oneshot::channel().1;
                this.fall_back_early();
                break;
            }

            let is_stale = matches!(result, Err(SubmitError::StalePolicy));
            let mut clock = this.service.clock.decision_clock();
            let newer =
                (is_stale && this.attempts < ATTEMPTS_MAX).then(|| this.service.policy.load_full());
            if let Some(loaded) =
                newer.filter(|new| this.requests.can_switch_policy(&this.loaded, new))
            {
                this.attempts += 1;
                this.requests.resolve_again(&this.loaded, &loaded, clock.now());
                this.loaded = loaded;
            } else {
                record_batch(&this.service, &this.loaded, &mut this.requests, result);
                if !this.requests.submission.has_more {
                    break;
                }
            }

            let flush_wait = this.requests.submission.flush_wait;
            let has_only_checks = !this.requests.submission.follows_other_commands;
            match submit(
                &this.service,
                &this.loaded,
                &mut this.requests,
                EarlierReads { has_only_checks, ..EarlierReads::NONE },
                &mut clock,
                LogHealth::Healthy,
            ) {
                Some(reply) => this.reply = reply,
                None => break,
            }
            drop(clock);
            this.set_timer(flush_wait);
        }
        Poll::Ready((core::mem::take(&mut this.requests), Arc::clone(&this.loaded)))
    }
}

/// Records the outcomes of a batch, and prepares the requests that need another attempt.
#[inline(always)]
fn record_batch(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    result: Result<AppliedBatch, SubmitError>,
) {
    let is_stale = matches!(result, Err(SubmitError::StalePolicy));
    if is_stale && requests.submission.has_share_decisions {
        requests.reject_submitted(loaded);
    }

    let first_outcome = requests.outcomes().len();
    requests.record_applied(result);
    let new_outcomes = &requests.outcomes()[first_outcome..];
    if new_outcomes.iter().any(lacks_capacity) {
        retry_without_full_limits(service, loaded, requests, first_outcome);
    }
}

fn uptime(core: &Core) -> Duration {
    Duration::from_nanos(core.uptime().get())
}

fn lacks_capacity(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Refused(Refusal::TableFull { .. }))
}

/// Prepares the requests that were refused with `TableFull` for another attempt without the full
/// limits.
#[cold]
fn retry_without_full_limits(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    first_outcome: usize,
) {
    let table = service.state.table();
    let now = service.now();
    let view = ServiceView { loaded, pinned: &table.pin() };
    for index in 0..requests.len() {
        if let ItemStage::Applied(outcome) = *requests.item(index).stage()
            && outcome >= first_outcome
            && let Outcome::Refused(Refusal::TableFull { limit, .. }) = requests.outcomes()[outcome]
            && RefusedItem::new(requests, index)
                .retry_without_full_limits(limit, view, now, service)
        {
            requests.submission.has_more = true;
        }
    }
}

impl Drop for PendingRequests {
    /// Lets requests other than checks finish, and releases the permits that no caller will learn
    /// about.
    fn drop(&mut self) {
        if self.awaits_non_check()
            && !self.is_detached
            && let Ok(runtime) = runtime::Handle::try_current()
        {
            return self.detach(&runtime);
        }

        let mut releases = Vec::new();
        let mut awaited = Vec::new();
        for item in self.requests.items() {
            let Command::Check { id, .. } = item.command() else { continue };
            if id.is_some() && !item.is_tied_to_connection() {
                // The permit stays, because the client can retry the check and get the same permit.
                continue;
            }
            if let ItemStage::Applied(outcome) = *item.stage() {
                releases.extend(release_command(&self.requests.outcomes()[outcome], id));
            }
            let charges = item.charges();
            if let ItemStage::Submitted(number) = *item.stage()
                && charges.iter().any(|charge| matches!(charge.quota, Quota::Concurrent(_)))
            {
                awaited.push((number, id));
            }
        }

        if awaited.is_empty() && releases.is_empty() {
            return;
        }

        // Without a runtime the thread is exiting. The permits then expire with their leases.
        let Ok(runtime) = runtime::Handle::try_current() else { return };
        let service = Arc::clone(&self.service);
        let reply = core::mem::replace(&mut self.reply, oneshot::channel().1);
        runtime.spawn(async move {
            if let Ok(Ok(applied)) = reply.await {
                for (number, id) in awaited {
                    if let Some(outcome) = applied.outcomes.list.get(number) {
                        releases.extend(release_command(outcome, id));
                    }
                }
            }
            if !releases.is_empty() {
                service.execute_without_reply(releases, &mut service.clock.decision_clock());
            }
        });
    }
}

#[inline]
fn release_command(outcome: &Outcome, id: Option<RequestId>) -> Option<Command> {
    let (Outcome::Decided(decision) | Outcome::Replayed(decision)) = outcome else { return None };
    decision.permit.map(|permit| Command::release_on_close(permit.id, id))
}

/// Selects a decision path for each new request, and submits those that need the log as one batch.
/// Returns `None` if there are none. Share decisions and shortcut denials get their outcomes here.
///
/// A batch has the earliest deadline of its requests. If the batch misses that deadline, requests
/// with more time go into the next batch, so no request fails because of another's deadline.
fn submit<F: FnMut() -> Now>(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    earlier_reads: EarlierReads<'_>,
    clock: &mut DecisionClock<F>,
    log_health: LogHealth,
) -> Option<BatchReply> {
    use DecisionPath::{DenialShortcut, LocalTable, Log, Share, Unavailable};

    let log = service.log()?;
    let version = loaded.policy.log_version();
    let table = service.state.table();
    let view = ServiceView { loaded, pinned: &table.pin() };
    let mut selector =
        PathSelector::new(log, &service.state, view.pinned, version, log_health, earlier_reads);
    selector.refuses_billable = service.check.leave_state.refuses_billable();

    if service.state.has_outstanding_shares() {
        prefetch_shares(service, log, requests, view);
    }

    let mut denied = 0;
    let mut deadline = None;
    let mut billing = BeforeSubmit::new(service, loaded, requests);
    let (mut batch, mut readings) = requests.submission.begin_batch();

    for index in 0..requests.len() {
        if !matches!(requests.item(index).stage(), ItemStage::New) {
            continue;
        }
        if !billing.admit(requests.item(index), &batch) {
            requests.submission.has_more = true;
            break;
        }
        selector.needs_name = billing.needs_name();

        let path = match requests.item(index).owner(&service.state, view) {
            Owner::Client => selector.select(requests, index, clock, &mut readings),
            Owner::OtherApi => Err(CheckError::OtherApi),
            Owner::Unknown => {
                // This node does not know the reservation or permit yet. Pass a no-op through the
                // log to catch up, then try again.
                requests.push_probe(index, &mut batch);
                break;
            }
        };

        match path {
            Ok(LocalTable) => {}
            Ok(Share(decision)) => requests.record_share_decision(index, decision, &readings),
            Ok(DenialShortcut(decision)) => {
                denied += 1;
                requests.record_outcome(index, Outcome::Decided(decision), &readings);
            }
            Ok(Unavailable(cause)) => requests.item_mut(index).reject(CheckError::Undecided(cause)),
            Ok(Log(command)) => {
                requests.record_before_state(index, view.pinned, clock);
                let item = requests.item(index);
                billing.prepare(item, clock.now(), &mut batch);
                deadline = item.deadline().into_iter().chain(deadline).min();
                let number = batch.commands.len();
                batch.push(command, item.operands());
                requests.item_mut(index).submit(number, selector.is_denied_by_table);
            }
            Err(error) => requests.item_mut(index).reject(error),
        }
    }

    billing.finish(&mut batch);
    batch.wants_late_outcomes |=
        requests.has_attempts() && requests.items().any(ItemView::needs_late_outcome);
    if denied > 0 {
        log.count_shortcuts(denied);
    }
    requests.submission.end_batch(batch, readings, selector.has_other_commands);
    let left = deadline.map(|deadline| deadline.since(clock.refresh().time).get());
    let flush_wait = requests.submission.flush_wait.take();
    let batch = &requests.submission.batch;
    (!batch.commands.is_empty()).then(|| log.submit(batch, version, left, flush_wait))
}

/// Prefetches what share decisions read. Each load is a chain of cache misses, so issuing them
/// together lets the CPU overlap them.
fn prefetch_shares(core: &Core, log: &dyn Consensus, requests: &Requests, view: ServiceView<'_>) {
    for charges in requests.items().map(|item| item.charges()) {
        if core.state.has_outstanding_shares_for(charges) {
            log.prefetch(charges, view.pinned);
            charges.iter().for_each(|charge| view.pinned.prefetch(charge.key));
        }
    }
}
