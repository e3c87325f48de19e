//! The state machine that takes the requests of one socket read to their outcomes. No I/O.
//!
//! ```text
//!         begin               submit, if a request needs the log
//! Idle ─────────> Open ─────────────────────────────────────────> InLog ──┐ handle_result, if a
//!      <─────────      <─────────────────────────────────────────       <─┘ request needs another entry
//!          end                 handle_result or handle_timeout
//! ```
//!
//! A frontend adds requests to an open batch, submits the batch, and finishes it once it is open
//! again. Transitions return what must be done, and a [`BatchDriver`](crate::BatchDriver) does it.
//!
//! A Raft round per request would be slow, so the requests that change counters form one *command
//! batch*. If the policy changes or a calendar window ends before the entry is applied, the log rejects
//! the commands as stale. The requests are then resolved again from their stored values.
//!
//! If a caller is about to time out, the node falls back without waiting for the log (see
//! `reconciliation.rs`).

use core::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::batch::{
    AppliedBatch, Command, CommandBatch, LogHealth, Outcome, SubmitError,
};
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::table::{DecisionClock, Pinned};
use tollkeeper_engine::time::{Nanos, Now, UtcTime};

use crate::observe::tail::Caller;
use crate::{Consensus, Core, LoadedPolicy, Service};

use super::billing::estimate_calendar;
use super::decide::Decider;
use super::decision_path::{CommandBuilder, CommandSummary};
use super::denial_shortcut::EarlierReads;
use super::error::CheckError;
use super::permit_waits::deny_out_of_turn;
use super::reconciliation::InFlightFallbacks;
use super::request::{ItemStage, ItemView, Operation, RefusedItem, Requests, ServiceView};

/// How often a batch is resolved again because its commands were stale.
const STALE_RETRIES_MAX: u32 = 2;

/// An upper bound for timeouts. Every wait for the log ends sooner.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The requests of one socket read, and their progress. Dereferences to the [`Requests`].
///
/// A batch is reused for many reads, so that its buffers need no allocation.
#[derive(Default)]
pub struct Batch {
    requests: Requests,
    /// The policy that the requests are resolved under. `None` while the batch is idle, so that a spare
    /// batch keeps no old policy alive.
    loaded: Option<Arc<LoadedPolicy>>,
    /// `None` unless the batch is in the log.
    in_log: Option<InLog>,
}

#[derive(Clone, Copy)]
struct InLog {
    /// The command batch that the log has now.
    commands: CommandSummary,
    /// Whether the connection had only checks in the log when the requests were read.
    follows_only_checks: bool,
    stale_retries: u32,
    /// The calendar time of the first submission.
    submitted_at: UtcTime,
    /// The uptime at which to fall back, because a caller is about to time out.
    fallback_at: Option<Duration>,
    client: ClientState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientState {
    Waiting,
    /// The client has left, and had only checks in the log. Nothing is submitted again.
    LeftChecks,
    /// The client has left a request that must take effect anyway, such as a report or a release.
    LeftChanges,
}

/// A command batch for the log, with the arguments of [`Consensus::submit`].
pub(super) struct Submission<'a> {
    pub(super) service: &'a Arc<Service>,
    pub(super) commands: &'a CommandBatch,
    pub(super) policy_version: u64,
    pub(super) deadline_nanos: Option<u64>,
    pub(super) flush_wait: Option<FlushWait>,
    /// When to call [`Batch::handle_timeout`], if the result has not arrived.
    pub(super) timeout: Option<Duration>,
}

/// What follows the result of a submission.
pub(super) enum Next<'a> {
    Submit(Submission<'a>),
    /// The batch is open again. Its requests have fallen back, and the log may still apply them.
    Reconcile(InFlightFallbacks),
    /// The batch is open again.
    Finish,
}

impl Deref for Batch {
    type Target = Requests;

    #[inline]
    fn deref(&self) -> &Requests {
        &self.requests
    }
}

impl DerefMut for Batch {
    #[inline]
    fn deref_mut(&mut self) -> &mut Requests {
        &mut self.requests
    }
}

impl Batch {
    /// Removes all requests. The handles of new requests must come from `loaded`.
    #[inline]
    pub fn begin(&mut self, loaded: Arc<LoadedPolicy>) {
        debug_assert!(!self.is_in_log());
        self.requests.clear();
        self.loaded = Some(loaded);
    }

    /// Returns the policy that the requests were last resolved under.
    ///
    /// # Panics
    ///
    /// Panics if the batch is idle.
    #[inline]
    pub fn loaded(&self) -> &Arc<LoadedPolicy> {
        policy(&self.loaded)
    }

    #[inline]
    pub fn is_in_log(&self) -> bool {
        self.in_log.is_some()
    }

    /// Returns whether the batch is in the log and includes a check.
    #[inline]
    pub fn awaits_decision(&self) -> bool {
        self.is_in_log() && self.items().any(|item| item.is_check())
    }

    /// Returns whether the batch is in the log with commands other than checks, or may be later.
    pub(super) fn has_other_commands(&self) -> bool {
        self.in_log.is_some_and(|InLog { commands, .. }| commands.has_others || commands.is_partial)
    }

    /// Resolves the requests that were added since the last call. An invalid request gets its error as
    /// its outcome. Submitting the batch does this too.
    #[inline]
    pub fn resolve(&mut self, decider: &mut Decider) {
        let Decider { service, scratch, .. } = decider;
        self.requests.resolve_new(policy(&self.loaded), scratch, &|| service.now());
    }

    /// Returns the commands of the requests that need the log, if there are any.
    #[inline]
    pub(super) fn submit<'d, F: FnMut() -> Now>(
        &mut self,
        decider: &'d mut Decider,
        earlier_reads: EarlierReads<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Option<Submission<'d>> {
        self.resolve(decider);
        let Decider { service, command_builder, .. } = decider;
        if self.requests.has_attempts() {
            deny_out_of_turn(service, &mut self.requests, policy(&self.loaded));
        }
        let log = service.log()?;
        self.enter_log(service, log, command_builder, earlier_reads, clock)
    }

    #[inline(never)]
    fn enter_log<'b, F: FnMut() -> Now>(
        &mut self,
        service: &'b Arc<Service>,
        log: &dyn Consensus,
        builder: &'b mut CommandBuilder,
        earlier_reads: EarlierReads<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Option<Submission<'b>> {
        let Self { requests, loaded, .. } = self;
        let within = requests.begin_log_wait(clock.now().time);
        let health = log.log_health(within);
        let commands =
            builder.build(service, policy(loaded), requests, earlier_reads, health, clock)?;

        let fallback_at = within.map(|within| {
            let wait = if health == LogHealth::Healthy { within } else { Nanos::ZERO };
            uptime(service) + to_duration(wait).min(TIMEOUT_MAX)
        });
        let in_log = InLog {
            commands,
            follows_only_checks: earlier_reads.has_only_checks,
            stale_retries: 0,
            submitted_at: estimate_calendar(log, clock.now()),
            fallback_at,
            client: ClientState::Waiting,
        };
        Some(self.await_log(in_log, service, builder, None))
    }

    fn await_log<'b>(
        &mut self,
        in_log: InLog,
        service: &'b Arc<Service>,
        builder: &'b CommandBuilder,
        flush_wait: Option<FlushWait>,
    ) -> Submission<'b> {
        self.in_log = Some(in_log);
        // The log never times out commands that want late outcomes.
        let log = service.log().filter(|_| in_log.commands.wants_late_outcomes);
        let flush_timeout = to_duration(flush_wait.map_or(Nanos::ZERO, |wait| wait.wait_max));
        let longest = log.map(|log| flush_timeout + log.proposal_timeout());
        let left = in_log.fallback_at.map(|at| at.saturating_sub(uptime(service)));
        let timeout = longest.into_iter().chain(left).min();
        Submission {
            service,
            commands: builder.commands(),
            policy_version: self.loaded().policy.log_version(),
            deadline_nanos: in_log.commands.deadline_nanos,
            flush_wait,
            timeout: timeout.filter(|_| in_log.client == ClientState::Waiting),
        }
    }

    /// Takes the log's result for the last submission.
    pub(super) fn handle_result<'b>(
        &mut self,
        service: &'b Arc<Service>,
        result: Result<AppliedBatch, SubmitError>,
        builder: &'b mut CommandBuilder,
    ) -> Next<'b> {
        let Some(mut in_log) = self.in_log.take() else { return Next::Finish };
        let is_stale = matches!(result, Err(SubmitError::StalePolicy));
        let is_unknown = matches!(result, Err(SubmitError::UnknownOutcome));
        match in_log.client {
            ClientState::Waiting if is_unknown && in_log.commands.wants_late_outcomes => {
                return Next::Reconcile(self.fall_back(service, in_log));
            }
            ClientState::LeftChecks => {
                self.requests.record_applied(result);
                return Next::Finish;
            }
            ClientState::Waiting | ClientState::LeftChanges => {}
        }

        let mut flush_wait = None;
        if is_stale && in_log.stale_retries < STALE_RETRIES_MAX && self.switch_policy(service) {
            in_log.stale_retries += 1;
        } else {
            if is_stale && self.has_share_decisions() {
                self.requests.reject_submitted(policy(&self.loaded));
            }
            let first_outcome = self.outcomes().len();
            let requeued = self.requests.record_applied(result);
            let has_retries = self.retry_without_full_limits(service, first_outcome);
            if !(requeued.has_items || has_retries || in_log.commands.is_partial) {
                return Next::Finish;
            }
            flush_wait = requeued.flush_wait;
        }

        let earlier_reads =
            EarlierReads { has_only_checks: in_log.follows_only_checks, ..EarlierReads::NONE };
        let (loaded, clock) = (policy(&self.loaded), &mut service.clock.decision_clock());
        let requests = &mut self.requests;
        match builder.build(service, loaded, requests, earlier_reads, LogHealth::Healthy, clock) {
            Some(commands) => {
                let in_log = InLog { commands, ..in_log };
                Next::Submit(self.await_log(in_log, service, builder, flush_wait))
            }
            None => Next::Finish,
        }
    }

    /// Resolves the requests again under the current policy. Returns `false` if that is impossible.
    fn switch_policy(&mut self, service: &Service) -> bool {
        let (before, after) = (policy(&self.loaded), service.policy.load_full());
        let can_switch = self.requests.can_switch_policy(before, &after);
        if can_switch {
            self.requests.resolve_again(before, &after, service.now());
            self.loaded = Some(after);
        }
        can_switch
    }

    /// Requeues the requests whose outcomes, from `first_outcome` on, are `TableFull`. Returns whether
    /// any can do without the full limits.
    fn retry_without_full_limits(&mut self, service: &Service, first_outcome: usize) -> bool {
        let is_full = |outcome: &_| matches!(outcome, Outcome::Refused(Refusal::TableFull { .. }));
        if !self.outcomes()[first_outcome..].iter().any(is_full) {
            return false;
        }

        let (table, now) = (service.state.table(), service.now());
        let view = ServiceView { loaded: policy(&self.loaded), pinned: &table.pin() };
        let (requests, mut has_retries) = (&mut self.requests, false);
        for index in 0..requests.len() {
            if let ItemStage::Applied(outcome) = *requests.item(index).stage()
                && outcome >= first_outcome
                && let Outcome::Refused(Refusal::TableFull { limit, .. }) =
                    requests.outcomes()[outcome]
            {
                let mut item = RefusedItem::new(requests, index);
                has_retries |= item.retry_without_full_limits(limit, view, now, service);
            }
        }
        has_retries
    }

    /// Stops waiting for the log. The caller must reconcile the fallbacks with the log's result.
    pub(super) fn handle_timeout(&mut self, service: &Arc<Service>) -> Option<InFlightFallbacks> {
        let in_log = self.in_log.take()?;
        Some(self.fall_back(service, in_log))
    }

    /// Decides the submitted requests without their outcomes.
    fn fall_back(&mut self, service: &Arc<Service>, in_log: InLog) -> InFlightFallbacks {
        let (table, now) = (service.state.table(), service.now());
        let view = ServiceView { loaded: policy(&self.loaded), pinned: &table.pin() };
        let error = CheckError::Undecided(SubmitError::UnknownOutcome);
        let (requests, mut in_flight) = (&mut self.requests, Vec::new());

        for index in 0..requests.len() {
            let ItemStage::Submitted(number) = *requests.item(index).stage() else { continue };
            requests.item_mut(index).reject(error);
            // The client will retry with the same idempotency key, and so learn the outcome.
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
        InFlightFallbacks::new(Arc::clone(service), in_flight, to_epoch_secs(in_log.submitted_at))
    }

    /// Records that the client has left. Returns whether the log's result still matters, because a
    /// request other than a check must take effect or a permit must be [released](Self::releases).
    pub(super) fn handle_disconnect(&mut self) -> bool {
        let is_submitted = |item: &ItemView<'_>| matches!(item.stage(), ItemStage::Submitted(_));
        let submitted = || self.requests.items().filter(is_submitted);
        let has_changes = submitted().any(|item| !item.is_check());
        let may_get_permit = submitted().filter(|item| loses_permit(*item)).any(|item| {
            item.charges().iter().any(|charge| matches!(charge.quota, Quota::Concurrent(_)))
        });
        let is_needed = has_changes || may_get_permit || self.releases().next().is_some();

        let client = if has_changes { ClientState::LeftChanges } else { ClientState::LeftChecks };
        let in_log =
            self.in_log.filter(|in_log| in_log.client == ClientState::Waiting && is_needed);
        self.in_log = in_log.map(|in_log| InLog { client, ..in_log });
        self.is_in_log()
    }

    /// Returns the commands that release the permits of a client that has left.
    pub(super) fn releases(&self) -> impl Iterator<Item = Command> {
        self.items().filter(|item| loses_permit(*item)).filter_map(|item| {
            let ItemStage::Applied(outcome) = *item.stage() else { return None };
            match item.engine_outcome(outcome) {
                Outcome::Decided(decision) | Outcome::Replayed(decision) => {
                    Some(Command::release_on_close(decision.permit?.id, item.id()))
                }
                _ => None,
            }
        })
    }

    /// Finishes the request at `index` if a quota share has decided it, so that its response need not
    /// wait for the log. Returns whether that was the case.
    pub fn finish_from_share<F: FnMut() -> Now>(
        &mut self,
        index: usize,
        decider: &mut Decider,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
    ) -> bool {
        let is_from_share = self.item(index).is_from_share();
        if is_from_share {
            let view = ServiceView { loaded: policy(&self.loaded), pinned };
            decider.decide(&mut self.requests, index..index + 1, view, clock);
        }
        is_from_share
    }

    /// Decides the requests that have no outcome yet, in order, and records all outcomes.
    #[inline]
    pub fn finish<F: FnMut() -> Now>(
        &mut self,
        decider: &mut Decider,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        caller: impl FnOnce() -> Caller,
    ) {
        let (loaded, indexes) = (policy(&self.loaded), 0..self.requests.len());
        decider.decide(&mut self.requests, indexes, ServiceView { loaded, pinned }, clock);
        decider.end_batch();
        if decider.service.tail().is_watched() {
            decider.tail_requests(caller(), &self.requests, loaded);
        }
    }

    /// Prepares the requests from `first` on for another attempt, under `loaded`.
    pub(super) fn restart(&mut self, first: usize, loaded: Arc<LoadedPolicy>) {
        self.requests.restart(first);
        self.loaded = Some(loaded);
    }

    /// Makes the batch idle. The requests remain until the next [`Self::begin`].
    #[inline]
    pub(super) fn end(&mut self) {
        self.loaded = None;
    }
}

#[inline]
fn policy(loaded: &Option<Arc<LoadedPolicy>>) -> &Arc<LoadedPolicy> {
    loaded.as_ref().expect("the batch has begun")
}

/// Returns whether `item` is a check whose permit nobody can use once its client has left. With an
/// idempotency key, the client can retry the check and get the same permit.
fn loses_permit(item: ItemView<'_>) -> bool {
    matches!(item.command(), Command::Check { id, .. } if id.is_none() || item.is_tied_to_connection())
}

fn uptime(core: &Core) -> Duration {
    to_duration(core.uptime())
}

fn to_duration(nanos: Nanos) -> Duration {
    Duration::from_nanos(nanos.get())
}
