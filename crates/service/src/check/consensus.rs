//! How a cluster decides: the [items] that change counters are sent to the cluster's log as one
//! *group*, and wait until this node has applied the entry that contains it.
//!
//! The node that received the requests resolves them. Then every node performs the same commands on
//! its own table. If the policy changes in between, the cluster refuses the group as stale. This
//! node then resolves the requests again, from the values that they kept, and submits a new group.
//!
//! If a caller is about to give up, the node answers without the log, see `corrections.rs`.
//!
//! A group that changes [totals] is *followed*: this node awaits its outcome even after the callers
//! have their answers.
//!
//! [items]: crate::ItemView
//! [totals]: tollkeeper_engine::billing::totals

use core::pin::Pin;
use core::task::{Context, Poll};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tollkeeper_engine::batch::{
    AppliedBatch, COMMANDS_MAX, Command, CommandBatch, LogHealth, Outcome, SubmitError,
};
use tollkeeper_engine::billing::payment::unsplit_shadowed;
use tollkeeper_engine::billing::totals::{EVENTS_BYTES_MAX, to_epoch_secs};
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::decision::{Decision, Reading, Refusal};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now};

use crate::{BatchReply, Core, LoadedPolicy, Service};

use super::billing::mode_gaps::encode_skipped_gaps;
use super::billing::names::{attach_names, lacks_name};
use super::decision_path::{DecisionPath, PathSelector};
use super::error::CheckError;
use super::reconciliation::InFlightFallbacks;
use super::relay::RelayPoller;
use super::request::policy_change::{can_switch_policy, reject_submitted, resolve_again};
use super::request::{ItemStage, Operation, Owner, RefusedItem, Requests, ServiceView};

/// How many times the same requests are submitted if the policy keeps changing.
const ATTEMPTS_MAX: u32 = 3;

/// The longest timer. Every wait for the log ends earlier.
const TIMER_MAX: Duration = Duration::from_secs(3600);

/// Requests that wait for the cluster's log.
///
/// If the client disconnects, the frontend drops this. That releases the permits that the client's
/// checks have acquired, or still acquire.
pub(super) struct PendingRequests {
    service: Arc<Service>,
    loaded: Arc<LoadedPolicy>,
    pub(super) requests: Requests,
    reply: BatchReply,
    relay: RelayPoller,
    attempts: u32,
    /// When the requests were first submitted.
    submitted_at: Now,
    /// The node's uptime at which they are answered without the log, because a caller is about to
    /// give up.
    fallback_at: Option<Duration>,
    /// Whether the timer of the requests says when they are answered without the log.
    is_timer_set: bool,
}

impl PendingRequests {
    /// Takes the requests and submits those that must go through the log. If there are none, or the
    /// node is in no cluster, it returns `None` and leaves the requests: the caller can decide them
    /// at once.
    pub(super) fn submit<F: FnMut() -> Now>(
        service: &Arc<Service>,
        loaded: &Arc<LoadedPolicy>,
        requests: &mut Requests,
        decision_clock: &mut DecisionClock<F>,
    ) -> Option<Box<Self>> {
        let log = service.log()?;
        // A quarter of the caller's time is left for a late timer, and for the way back.
        let within = requests
            .submission
            .caller_deadline
            .map(|at| Nanos::new(at.since(decision_clock.now().time).get() / 4 * 3));
        requests.submission.log_wait_max = within;
        let log_health = log.log_health(within);
        let reply = submit(service, loaded, requests, decision_clock, log_health)?;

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
            submitted_at: decision_clock.now(),
            fallback_at,
            is_timer_set: false,
        });
        pending.set_timer(None);
        Some(pending)
    }

    /// Sets the timer for the group that was just submitted. The log sets no time limit for a group
    /// that is followed to its outcome, so this timer must.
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
        let timer = self.requests.submission.timer.as_mut().filter(|_| self.is_timer_set);
        timer.is_some_and(|timer| timer.as_mut().poll(context).is_ready())
    }

    /// Answers the submitted items as if their outcome would never come, and leaves it to a task.
    #[cold]
    fn fall_back_early(&mut self) {
        let Self { service, loaded, requests, .. } = self;
        let table = service.state.table();
        let error = CheckError::Undecided(SubmitError::UnknownOutcome);
        let view = ServiceView { loaded, pinned: &table.pin() };
        let mut in_flight = Vec::new();
        let now = service.now();

        for index in 0..requests.len() {
            let ItemStage::Submitted(number) = requests.items[index].stage else { continue };
            requests.items[index].stage = ItemStage::Rejected(error);
            // The client will retry with the same id, and so learns this try's outcome.
            if requests.item(index).id().is_some() && !requests.item(index).is_last_attempt() {
                continue;
            }
            let (_, request) =
                service.local_fallback().handle_unavailable(requests, index, view, error, now);
            if !matches!(requests.items[index].operation, Operation::UpdateReservation)
                && let Some(request) = request
            {
                in_flight.push((number, request));
            }
        }

        let in_flight = InFlightFallbacks::new(
            Arc::clone(service),
            in_flight,
            to_epoch_secs(self.submitted_at.calendar()),
        );
        let reply = core::mem::replace(&mut self.reply, oneshot::channel().1);
        tokio::spawn(in_flight.track(reply));
    }
}

impl Future for PendingRequests {
    /// The requests, which can now be decided, and the policy by which they were resolved last.
    type Output = (Requests, Arc<LoadedPolicy>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            let Poll::Ready(result) = this.relay.poll(&mut this.reply, context) else {
                if !this.is_due(context) {
                    return Poll::Pending;
                }
                this.fall_back_early();
                break;
            };

            // The sender is dropped without a reply when the node stops.
            let result = result.unwrap_or(Err(SubmitError::UnknownOutcome));
            if matches!(result, Err(SubmitError::UnknownOutcome))
                && this.requests.submission.batch.wants_late_outcomes
            {
                this.reply = oneshot::channel().1;
                this.fall_back_early();
                break;
            }

            let is_stale = matches!(result, Err(SubmitError::StalePolicy));
            let mut decision_clock = this.service.clock.decision_clock();
            let newer =
                (is_stale && this.attempts < ATTEMPTS_MAX).then(|| this.service.policy.load_full());
            if let Some(loaded) =
                newer.filter(|new| can_switch_policy(&this.requests, &this.loaded, new))
            {
                this.attempts += 1;
                let table = this.service.state.table();
                let view = ServiceView { loaded: &loaded, pinned: &table.pin() };
                resolve_again(&mut this.requests, &this.loaded, view, decision_clock.now());
                this.loaded = loaded;
            } else {
                record_batch(&this.service, &this.loaded, &mut this.requests, result);
                if !this.requests.submission.has_more {
                    break;
                }
            }

            let flush_wait = this.requests.submission.flush_wait;
            match submit(
                &this.service,
                &this.loaded,
                &mut this.requests,
                &mut decision_clock,
                LogHealth::Healthy,
            ) {
                Some(reply) => this.reply = reply,
                None => break,
            }
            drop(decision_clock);
            this.set_timer(flush_wait);
        }
        Poll::Ready((core::mem::take(&mut this.requests), Arc::clone(&this.loaded)))
    }
}

/// Records what came of the last group, and prepares the items that need another one.
#[inline(always)]
fn record_batch(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    result: Result<AppliedBatch, SubmitError>,
) {
    let is_stale = matches!(result, Err(SubmitError::StalePolicy));
    if is_stale && requests.submission.has_share_decisions {
        reject_submitted(requests, loaded);
    }

    let first_outcome = requests.outcomes.list.len();
    requests.record_applied(result);
    let new_outcomes = &requests.outcomes.list[first_outcome..];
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

/// Prepares a second try for the items that found no capacity, among the outcomes from this index
/// on.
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
        if let ItemStage::Applied(outcome) = requests.items[index].stage
            && outcome >= first_outcome
            && let Outcome::Refused(Refusal::TableFull { limit, .. }) =
                requests.outcomes.list[outcome]
            && RefusedItem::new(requests, index)
                .retry_without_full_limits(limit, view, now, service)
        {
            requests.submission.has_more = true;
        }
    }
}

impl Drop for PendingRequests {
    fn drop(&mut self) {
        let mut releases = Vec::new();
        let mut awaited = Vec::new();
        for (index, item) in self.requests.items.iter().enumerate() {
            let Command::Check { id, .. } = self.requests.item(index).command() else { continue };
            if id.is_some() && !item.is_tied_to_connection {
                // The check keeps its permit: the client can send it again, and gets the same one.
                continue;
            }
            if let ItemStage::Applied(outcome) = item.stage {
                releases.extend(release_command(&self.requests.outcomes.list[outcome], id));
            }
            let charges = &self.requests.charges[item.charges.clone()];
            if let ItemStage::Submitted(number) = item.stage
                && charges.iter().any(|charge| matches!(charge.quota, Quota::Concurrent(_)))
            {
                awaited.push((number, id));
            }
        }

        if awaited.is_empty() && releases.is_empty() {
            return;
        }

        // Without a runtime the thread is ending. The permits then end with their leases.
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

/// The command that releases the permit of an outcome, if it has one.
#[inline]
fn release_command(outcome: &Outcome, id: Option<RequestId>) -> Option<Command> {
    let (Outcome::Decided(decision) | Outcome::Replayed(decision)) = outcome else { return None };
    decision.permit.map(|permit| Command::release_on_close(permit.id, id))
}

/// Submits the items that need the log, as one group. Returns `None` if there are none.
///
/// `way.rs` says which items those are. Items that it answers without the log get their outcome
/// here.
///
/// A group has the earliest deadline of its items. If it misses that, the items with more time go
/// with the next group. So no item is refused because of another one's shorter deadline.
fn submit<F: FnMut() -> Now>(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    clock: &mut DecisionClock<F>,
    log_health: LogHealth,
) -> Option<BatchReply> {
    let consensus = service.log()?;
    let version = loaded.policy.log_version();
    let table = service.state.table();
    let pinned = table.pin();
    let mut selector = PathSelector::new(consensus, &service.state, &pinned, version, log_health);
    selector.refuses_billable = service.check.leave_state.refuses_billable();

    let mut batch = core::mem::take(&mut requests.submission.batch);
    batch.clear();
    let mut readings = core::mem::take(&mut requests.submission.readings);
    let mut denied = 0;
    let mut deadline = None;
    let mut names = Vec::new();
    let totals = service.state.totals();
    requests.submission.has_more = false;

    for index in 0..requests.len() {
        if !matches!(requests.items[index].stage, ItemStage::New) {
            continue;
        }
        selector.needs_name = lacks_name(requests.item(index), loaded, totals);
        let brings_gaps = !requests.item(index).skipped_limits().is_empty();
        let has_events = selector.needs_name || brings_gaps || !names.is_empty();
        if has_events && is_too_full_for_names(&batch, &names) {
            requests.submission.has_more = true;
            break;
        }

        let view = ServiceView { loaded, pinned: &pinned };
        let path = match requests.item(index).owner(&service.state, view) {
            Owner::Client => selector.select(requests, index, clock, &mut readings),
            Owner::OtherApi => Err(CheckError::OtherApi),
            Owner::Unknown => {
                requests.push_probe(index, &mut batch);
                break;
            }
        };

        requests.items[index].stage = match path {
            Ok(DecisionPath::LocalTable) => continue,
            Ok(DecisionPath::Share(allow)) => {
                record_share_decision(requests, index, allow, &readings)
            }
            Ok(DecisionPath::DenialShortcut(decision)) => {
                denied += 1;
                record_decision(requests, decision, &readings)
            }
            Ok(DecisionPath::Unavailable(cause)) => {
                ItemStage::Rejected(CheckError::Undecided(cause))
            }
            Ok(DecisionPath::Log(command)) => {
                requests.record_before_state(index, &pinned, clock);
                deadline = requests.items[index].deadline.into_iter().chain(deadline).min();
                let item = requests.item(index);
                if selector.needs_name {
                    attach_names(item, loaded, totals, clock.now(), &mut batch, &mut names);
                }
                if brings_gaps {
                    encode_skipped_gaps(item, loaded, totals, clock.now(), &mut names);
                }
                push_item(&service.state, requests, index, command, &mut batch)
            }
            Err(error) => ItemStage::Rejected(error),
        };
    }

    batch.push_events(&names);
    batch.wants_late_outcomes = changes_totals(&batch, totals);
    if denied > 0 {
        consensus.count_shortcuts(denied);
    }
    let left = deadline.map(|deadline| deadline.since(clock.now().time).get());
    let flush_wait = requests.submission.flush_wait.take();
    let reply =
        (!batch.commands.is_empty()).then(|| consensus.submit(&batch, version, left, flush_wait));
    requests.submission.batch = batch;
    requests.submission.readings = readings;
    reply
}

/// Adds the command of an item to a group, and returns the item's new stage.
#[inline(always)]
fn push_item(
    state: &State,
    requests: &mut Requests,
    index: usize,
    command: Command,
    batch: &mut CommandBatch,
) -> ItemStage {
    // An amendment denies nothing, and unsplit it would change each link by its whole amount.
    if !state.are_holds_enabled() && !matches!(command, Command::Amend { .. }) {
        let charges = requests.items[index].charges.clone();
        unsplit_shadowed(&mut requests.charges[charges]);
    }
    batch.push(command, requests.item(index).operands());
    ItemStage::Submitted(batch.commands.len() - 1)
}

/// Whether a group could not take another item together with its notes. That needs up to three
/// commands: the note of an account, the item's own, and the names that end the group.
#[inline(always)]
fn is_too_full_for_names(batch: &CommandBatch, names: &[u8]) -> bool {
    names.len() >= EVENTS_BYTES_MAX || batch.commands.len() + 3 > COMMANDS_MAX
}

/// Like [`record_decision`], for an item that this node has allowed from its quota share.
#[inline(always)]
fn record_share_decision(
    requests: &mut Requests,
    index: usize,
    decision: Decision,
    readings: &[Reading],
) -> ItemStage {
    requests.items[index].is_from_share = true;
    requests.submission.has_share_decisions = true;
    record_decision(requests, decision, readings)
}

/// Stores a decision that was made without the log, and returns the new stage of its item.
#[inline(always)]
fn record_decision(requests: &mut Requests, decision: Decision, readings: &[Reading]) -> ItemStage {
    requests.outcomes.push(Outcome::Decided(decision), readings);
    ItemStage::Applied(requests.outcomes.list.len() - 1)
}

#[inline(always)]
fn changes_totals(batch: &CommandBatch, totals: &Totals) -> bool {
    totals.is_in_use()
        && batch.charges.iter().any(|charge| totals.series_of(charge.limit).is_some())
}
