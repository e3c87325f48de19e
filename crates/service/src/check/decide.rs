//! Finishes requests in order: applies each one unless it already has an outcome, falls back if
//! there is no exact decision, and records the result.
//!
//! A standalone node applies all requests here. A cluster node applies only those that change
//! nothing, such as peeks and requests that a rule decides. See `decision_path.rs` for the other
//! paths.

use core::ops::Range;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::batch::{self, Command, CommandDetails, Operands, SubmitError};
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::metrics::cells::{self, Protocol, WorkerCells};
use tollkeeper_policy::{OperatorChange, Resolved, Scratch, SetCounter, SetCounters};

use crate::observe::activity::OffenderRecorder;
use crate::observe::denial_spans::DenialRecorder;
use crate::{CheckError, LoadedPolicy, Service, TokenValidity};

use super::billing::after_outcome;
use super::billing::mode_gaps::record_unbilled_gaps;
use super::billing::names::is_for_account;
use super::local_fallback::Fallback;
use super::memory_gate::MemoryGate;
use super::new_keys::decide_new_key_item;
use super::request::{Intent, ItemStage, Operation, Owner, RefusedItem, Requests, ServiceView};

/// The buffers and metric cells with which one frontend thread resolves and decides requests.
pub struct Decider {
    pub service: Arc<Service>,
    pub cells: Arc<WorkerCells>,
    pub(super) offenders: OffenderRecorder,
    pub(super) denial_spans: DenialRecorder,
    pub(super) scratch: Scratch,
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
            details: CommandDetails::default(),
            memory_gate: MemoryGate::default(),
        }
    }

    /// Resolves a request into charges.
    ///
    /// # Errors
    ///
    /// Fails if the request does not fit the policy. The error is also stored as the request's
    /// outcome.
    #[inline(never)]
    pub fn resolve(
        &mut self,
        requests: &mut Requests,
        index: usize,
        loaded: &LoadedPolicy,
    ) -> Result<(), CheckError> {
        requests.resolve(index, loaded, &mut self.scratch, || self.service.now())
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
    pub fn decide<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        indexes: Range<usize>,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        // In a cluster, another thread has applied the requests.
        if !self.service.is_in_cluster() {
            view.pinned.prefetch_all(requests.charges(), clock.now());
            self.service.state.totals().prefetch_totals(requests.charges());
        }
        for index in indexes {
            while let Err(error) = self.decide_one(requests, index, view, clock)
                && self.handle_undecided(requests, index, view, error, clock.now())
            {}
        }
    }

    /// Publishes the buffered offenders and denials. Call this after deciding the requests of a
    /// socket read.
    #[inline]
    pub fn end_batch(&mut self) {
        self.offenders.end_batch();
        self.denial_spans.end_batch();
    }

    /// Finishes a request, or returns why it has no exact decision.
    #[inline(always)]
    fn decide_one<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Result<(), CheckError> {
        let outcome = match *requests.item(index).stage() {
            ItemStage::New => self.apply(requests, index, view, clock)?,
            ItemStage::Applied(outcome) => outcome,
            ItemStage::Rejected(error) => return Err(error),
            // This stage remains only if the caller did not wait for the log.
            ItemStage::Submitted(_) => {
                return Err(CheckError::Undecided(SubmitError::UnknownOutcome));
            }
            ItemStage::Counted(_) | ItemStage::FailedOpen(_) | ItemStage::Failed(_) => {
                return Ok(());
            }
        };
        if let batch::Outcome::Refused(refusal) = requests.outcomes()[outcome] {
            return Err(CheckError::Refused(refusal));
        }
        self.record(requests, index, outcome, view.loaded, clock);
        Ok(())
    }

    /// Applies a new request to this node's state, and returns the index of its outcome.
    #[inline(always)]
    fn apply<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Result<usize, CheckError> {
        if requests.has_expired(index, clock) {
            return Err(CheckError::Undecided(SubmitError::DeadlineExceeded));
        }
        let item = requests.item(index);
        if self.service.is_in_cluster() && item.changes_state() {
            // The request was to follow a batch that the log did not decide in time.
            return Err(CheckError::Undecided(SubmitError::SlowLog));
        }

        if let Operation::Check { resolved: Some(Resolved { rule: None, .. }), intent, .. } =
            item.operation()
            && intent.charges()
            && !item.has_step()
        {
            let operands = Operands { charges: item.charges(), ..Operands::default() };
            let command =
                Command::Check { charges: operands.charges.len() as u16, id: intent.id() };
            let state = &self.service.state;
            self.memory_gate.admit(state, item, view, clock, &mut self.details.growth_budget)?;
            let outcome = state.apply(command, operands, view.pinned, clock, &mut self.details);
            return Ok(requests.record_details(index, outcome, &mut self.details));
        }
        let outcome = self.apply_uncommon(requests, index, view, clock)?;
        Ok(requests.record_details(index, outcome, &mut self.details))
    }

    /// Applies any request but a check that the policy's limits decide and charge.
    #[inline(never)]
    fn apply_uncommon<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Result<batch::Outcome, CheckError> {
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

    /// Finishes a request with the outcome at index `outcome`, and records the outcome for operators
    /// and for billing.
    #[inline(always)]
    fn record<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        outcome: usize,
        loaded: &LoadedPolicy,
        clock: &DecisionClock<F>,
    ) {
        let item = requests.item_mut(index);
        item.finish(outcome);
        if item.resolved().is_some_and(|resolved| resolved.has_zero_cost) {
            requests.mark_zero_cost_allowed(loaded, index, outcome);
        }
        if requests.has_fallback_charges(index) {
            self.service.local_fallback().finish_without_capacity(requests, index, clock.now());
        }

        let item = requests.item(index);
        self.count(item, outcome, loaded);
        if self.service.state.totals().is_in_use() {
            after_outcome(&self.service, &mut self.scratch, item, outcome, loaded);
        }
        // This step comes last, because only the response may depend on it.
        if loaded.has_overrides() && requests.is_denied(outcome) {
            requests.add_block_retry_times(loaded, index, outcome, &mut self.scratch);
        }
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

        if matches!(error, CheckError::Refused(Refusal::TableFull { .. }))
            && decide_new_key_item(service, requests, index, view, error, now).is_some()
        {
            return true;
        }

        // In a cluster, applying the entry has recorded the refusal, and `PendingRequests` has
        // already retried without the full limit.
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
            Fallback::Fail(error) => requests.item_mut(index).fail(error),
        }

        if requests.has_fallback_charges(index) {
            service.local_fallback().finish_without_capacity(requests, index, now);
        }
        if matches!(error, CheckError::Undecided(SubmitError::UnknownOutcome)) {
            self.log_change(requests.item(index), None, loaded);
        }

        self.count_undecided(requests, index, error, now, loaded);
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
