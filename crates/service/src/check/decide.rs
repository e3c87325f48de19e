//! Finishes requests in order: applies each one unless it already has an outcome, falls back if
//! there is no exact decision, and records the result.
//!
//! A standalone node applies all requests here. A cluster node applies only those that change
//! nothing, such as peeks and requests that a rule decides. See `decision_path.rs` for the other
//! paths.

use core::hint::cold_path;
use core::ops::Range;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::batch::{self, CommandDetails, SubmitError};
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::metrics::cells::{self, Protocol, WorkerCells};
use tollkeeper_policy::{Context, OperatorChange, Scratch, SetCounter, SetCounters};

use crate::observe::activity::OffenderRecorder;
use crate::observe::denial_spans::DenialRecorder;
use crate::{CheckError, LoadedPolicy, Service, TokenValidity};

use super::billing::complete_totals;
use super::billing::mode_gaps::record_unbilled_gaps;
use super::billing::names::is_for_account;
use super::decision_path::CommandBuilder;
use super::local_fallback::Fallback;
use super::memory_gate::MemoryGate;
use super::new_keys::decide_new_key_item;
use super::permit_waits::deny_undecided;
use super::request::{
    DeadlineClock, Intent, ItemStage, Operation, Owner, RefusedItem, Requests, ServiceView,
};

/// The buffers and metric cells with which one frontend thread resolves and decides requests.
pub struct Decider {
    pub service: Arc<Service>,
    pub cells: Arc<WorkerCells>,
    pub(super) offenders: OffenderRecorder,
    pub(super) denial_spans: DenialRecorder,
    pub(super) scratch: Scratch,
    pub(super) command_builder: CommandBuilder,
    details: CommandDetails,
    pub(super) memory_gate: MemoryGate,
}

impl Decider {
    pub fn new(protocol: Protocol, service: Arc<Service>) -> Self {
        let cells = service.cells().register_worker(protocol);
        let offenders = service.activity().recorder();
        let denial_spans = service.denial_spans().recorder();
        Self {
            service,
            cells,
            offenders,
            denial_spans,
            scratch: Scratch::default(),
            command_builder: CommandBuilder::default(),
            details: CommandDetails::default(),
            memory_gate: MemoryGate::default(),
        }
    }

    /// Returns how long to delay the response to an authentication attempt. Also counts invalid
    /// tokens, and logs them at most once per second.
    #[cold]
    pub fn auth_delay(&self, client: IpAddr, token: TokenValidity) -> Duration {
        let service = &self.service;
        let now = self.service.now().time;
        if token == TokenValidity::Invalid {
            self.cells.auth_failures.add(1);
            service.denials().log_wrong_token(self.cells.protocol(), client, now);
        }
        Duration::from_nanos(service.check.auth_throttle.delay(client, token, now).get())
    }

    /// Finishes the requests at `indexes` in order, except for those that are already finished.
    #[inline(never)]
    pub(super) fn decide<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        indexes: Range<usize>,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        // In a cluster, another thread has applied the requests.
        let is_standalone = !self.service.is_in_cluster();
        if is_standalone && requests.charges().len() > 1 {
            view.pinned.prefetch_all(requests.charges(), clock.now());
            self.service.state.totals().prefetch_totals(requests.charges());
        }

        let Range { start: mut index, end } = indexes;
        while index < end {
            if is_standalone && requests.item(index).is_new_check() {
                self.apply_checks(requests, index..end, view, clock);
            }
            let recorded_end = self.record(requests, index..end, view.loaded, clock.as_now());
            if recorded_end > index {
                index = recorded_end;
            } else if !self.decide_one(requests, index, view, clock) {
                index += 1;
            }
        }
    }

    /// Publishes the buffered offenders and denials. Call this after deciding the requests of a
    /// socket read.
    #[inline]
    pub fn end_batch(&mut self) {
        self.offenders.end_batch();
        self.denial_spans.end_batch();
    }

    /// Applies a run of ordinary checks to this node's state, from the start of `indexes`.
    /// Consecutive checks of one session share its lock.
    #[inline(never)]
    fn apply_checks<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        indexes: Range<usize>,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        let Self { service, memory_gate, details, .. } = self;
        let state = &service.state;
        let mut deadlines = DeadlineClock::default();
        let mut session = None;
        details.growth_budget = memory_gate.growth_budget;
        requests.apply_checks(
            indexes,
            #[inline(always)]
            |item, id, charges, outcomes| {
                if deadlines.has_expired(item, clock)
                    || !memory_gate.try_admit(state, charges.len(), view.pinned)
                {
                    cold_path();
                    return None;
                }
                Some(state.apply_check(
                    charges,
                    id,
                    &mut session,
                    view.pinned,
                    clock,
                    details,
                    Some(outcomes),
                ))
            },
        );
    }

    /// Gives any request an outcome, by fallback if it gets no exact decision. Returns `false` if the
    /// request has ended without one, or was already finished.
    #[inline(never)]
    fn decide_one<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) -> bool {
        loop {
            let outcome = match *requests.item(index).stage() {
                ItemStage::New => self
                    .apply(requests, index, view, clock)
                    .map(|outcome| requests.record_details(index, outcome, &mut self.details)),
                ItemStage::Applied(outcome) => Ok(outcome),
                ItemStage::Rejected(error) => Err(error),
                // This stage remains only if the caller did not wait for the log.
                ItemStage::Submitted(_) => Err(CheckError::Undecided(SubmitError::UnknownOutcome)),
                ItemStage::Counted(_) | ItemStage::FailedOpen(_) | ItemStage::Failed(_) => {
                    return false;
                }
            };
            let error = match outcome {
                Ok(outcome) => match requests.outcomes()[outcome] {
                    batch::Outcome::Refused(refusal) => CheckError::Refused(refusal),
                    _ => return true,
                },
                Err(error) => error,
            };
            let now = clock.now();
            if matches!(error, CheckError::Refused(Refusal::TableFull { .. }))
                && decide_new_key_item(&self.service, requests, index, view, error, now).is_some()
            {
                return true;
            }
            if !self.handle_undecided(requests, index, view, error, now) {
                return false;
            }
        }
    }

    /// Applies a new request to this node's state.
    #[inline(always)]
    fn apply<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Result<batch::Outcome, CheckError> {
        if DeadlineClock::default().has_expired(&requests.item(index), clock) {
            return Err(CheckError::Undecided(SubmitError::DeadlineExceeded));
        }
        if self.service.is_in_cluster() && requests.item(index).changes_state() {
            // The request was to follow a batch that the log did not decide in time.
            return Err(CheckError::Undecided(SubmitError::SlowLog));
        }
        if requests.item(index).owner(&self.service.state, view) == Owner::OtherApi {
            return Err(CheckError::OtherApi);
        }
        requests.record_before_state(index, view.pinned, clock);

        let item = requests.item(index);
        let readings = &mut self.details.readings;
        match *item.operation() {
            Operation::Check { resolved: Some(ref resolved), .. } if resolved.rule.is_some() => {
                readings.clear();
                let handle = item.handle(view.loaded);
                let decision =
                    handle.and_then(|handle| handle.rules().decision(resolved, clock.now()));
                decision
                    .map(batch::Outcome::Decided)
                    .ok_or(CheckError::Undecided(SubmitError::StalePolicy))
            }
            Operation::Check { intent: Intent::Peek, .. }
            | Operation::CheckInline(Intent::Peek) => {
                let peeked = self.service.state.peek(item.charges(), view.pinned, clock, readings);
                peeked.map(batch::Outcome::Decided).map_err(CheckError::Refused)
            }
            Operation::Amend { amend: Amend::Set(used), .. }
            | Operation::AmendInline(Amend::Set(used), _) => {
                self.set_counters(requests, index, view, clock, used)
            }
            _ => {
                let state = &self.service.state;
                self.memory_gate.admit(
                    state,
                    item,
                    view,
                    clock,
                    &mut self.details.growth_budget,
                )?;
                Ok(state.apply(
                    item.command(),
                    item.operands(),
                    view.pinned,
                    clock,
                    &mut self.details,
                ))
            }
        }
    }

    /// Finishes the run of requests with outcomes at the start of `indexes`, and records the outcomes
    /// for operators and for billing. Returns where the run ends.
    #[inline(always)]
    fn record(
        &mut self,
        requests: &mut Requests,
        indexes: Range<usize>,
        loaded: &LoadedPolicy,
        now: &Now,
    ) -> usize {
        let (run, has_zero_cost) = requests.finish_applied(indexes);
        if run.is_empty() {
            return run.end;
        }
        if has_zero_cost || requests.has_any_fallback_charges() {
            cold_path();
            for index in run.clone() {
                requests.finish_check(index, loaded, |_| Context::default(), &mut self.scratch);
                if requests.has_fallback_charges(index) {
                    self.service.local_fallback().finish_without_capacity(requests, index, *now);
                }
            }
        }

        if requests.has_attempts() {
            requests.mark_provisional_denials(run.clone(), loaded);
        }
        self.count(requests, run.clone(), loaded);
        if self.service.state.totals().is_in_use() {
            complete_totals(&self.service, &mut self.scratch, requests, run.clone(), loaded);
        }
        // Only the response may depend on when a block ends, so denials are finished with the
        // overrides after they have been recorded.
        if loaded.has_overrides() {
            cold_path();
            for index in run.clone() {
                if let Some(outcome) = requests.item(index).counted_outcome()
                    && requests.is_denied(outcome)
                {
                    let context = |now| loaded.context(now);
                    requests.finish_check(index, loaded, context, &mut self.scratch);
                }
            }
        }
        run.end
    }

    /// Sets a request's counters to `used`, and queues the change to be saved.
    ///
    /// Only this kind of amendment is saved individually. One that adds or refunds units corrects
    /// earlier charges, so a crash should lose or keep it together with those charges.
    fn set_counters<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
        used: u64,
    ) -> Result<batch::Outcome, CheckError> {
        let state = &self.service.state;
        let change_queue = self.service.change_queue();
        let id = requests.item(index).id();
        let lock = match change_queue.lock_to_set_counters() {
            // An idempotent replay saves nothing, so it needs no capacity in the queue.
            Err(_) if id.is_some_and(|id| state.is_completed(id, clock.now().time)) => None,
            lock => lock.map_err(CheckError::TooManyChanges)?,
        };

        let item = requests.item(index);
        let (command, operands) = (item.command(), item.operands());
        self.service.local_fallback().reset_counters(operands.charges);
        self.memory_gate.check_headroom(state, item, view.pinned, clock, || false)?;
        let outcome = state.apply(command, operands, view.pinned, clock, &mut self.details);

        if let Some(mut lock) = lock
            && matches!(outcome, batch::Outcome::Amended(_))
        {
            let policy = &view.loaded.policy;
            let counters = operands
                .charges
                .iter()
                .filter_map(|charge| SetCounter::from_charge(charge, policy));
            let counters: Vec<SetCounter> = counters.collect();
            if !counters.is_empty() {
                let set = SetCounters { now: clock.now(), used, id, counters };
                requests.set_pending_save(lock.push(OperatorChange::SetCounters(set)));
            }
        }
        Ok(outcome)
    }

    /// Handles a request that got no exact decision. Returns `true` if the request must be
    /// decided again, because it now has a local fallback outcome or continues without a full
    /// limit.
    #[cold]
    fn handle_undecided(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        error: CheckError,
        now: Now,
    ) -> bool {
        let service = &*self.service;
        let loaded = view.loaded;

        // In a cluster, applying the entry has recorded the refusal, and the batch has already
        // retried without the full limit.
        if let CheckError::Refused(refusal @ Refusal::TableFull { limit, .. }) = error
            && !service.is_in_cluster()
        {
            let item = requests.item(index);
            let is_for_account = is_for_account(item, loaded);
            let budget = GrowthBudget { is_for_account, ..self.memory_gate.growth_budget };
            let charges = item.charges();
            service.state.record_refusal(item.command(), charges, refusal, now, &budget);
            if RefusedItem::new(requests, index)
                .retry_without_full_limits(limit, view, now, service)
            {
                return true;
            }
        }

        requests.item_mut(index).reject(error);
        let (fallback, request) =
            service.local_fallback().handle_unavailable(requests, index, view, error, now);
        if let Some(request) = request {
            service.deferred_writes().reconcile_unsubmitted(request, error, now);
        }

        match fallback {
            Fallback::Local => return true,
            Fallback::FailOpen => {
                record_unbilled_gaps(
                    service.deferred_writes(),
                    requests.item(index),
                    loaded,
                    &mut self.scratch,
                );
                requests.item_mut(index).fail_open(error);
            }
            Fallback::Fail(error) => {
                if requests.item(index).is_waiting(loaded)
                    && deny_undecided(service, requests, index, loaded, error)
                {
                    return true;
                }
                requests.item_mut(index).fail(error);
            }
        }

        if requests.has_fallback_charges(index) {
            service.local_fallback().finish_without_capacity(requests, index, now);
        }
        if matches!(error, CheckError::Undecided(SubmitError::UnknownOutcome)) {
            self.log_change(requests.item(index), None, loaded);
        }

        if !requests.item(index).is_provisional() {
            self.count_undecided(requests, index, error, now, loaded);
        }
        false
    }

    /// Counts a check or a report that failed, or failed open, with `error`.
    fn count_undecided(
        &mut self,
        requests: &Requests,
        index: usize,
        error: CheckError,
        now: Now,
        loaded: &LoadedPolicy,
    ) {
        let Some(handle) = requests.item(index).handle(loaded) else { return };
        match requests.item(index).operation() {
            Operation::Amend { amend: Amend::AddCost, .. } => {
                self.count_unusable_attribute(requests.item(index), handle, &error, now, loaded);
            }
            Operation::Check { .. } if requests.item(index).is_charging() => {
                let lacks_attribute = self.count_unusable_attribute(
                    requests.item(index),
                    handle,
                    &error,
                    now,
                    loaded,
                );
                let outcome = if lacks_attribute {
                    cells::OutcomeLabel::Deny
                } else if error.is_caller_error() {
                    cells::OutcomeLabel::Error
                } else {
                    cells::OutcomeLabel::Unavailable
                };
                self.count_check(requests.item(index), handle, outcome, loaded);
            }
            _ => {}
        }
    }
}
