//! Finishes requests in order: applies each one unless it already has an outcome, falls back if
//! there is no exact decision, and records the result.
//!
//! A standalone node applies all requests here. A cluster node applies only those that change
//! nothing, such as peeks and requests that a rule decides. See `decision_path.rs` for the other
//! paths.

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
use tollkeeper_policy::{OperatorChange, Scratch, SetCounter, SetCounters};

use crate::observe::activity::OffenderRecorder;
use crate::observe::denial_spans::DenialRecorder;
use crate::{CheckError, LoadedPolicy, Service, TokenValidity};

use super::billing::after_outcome;
use super::billing::mode_gaps::record_unbilled_gaps;
use super::billing::names::{is_for_account, lacks_name, needs_account_priority};
use super::decision_path::uses_local_table;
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

    /// Resolves a request into charges, and prefetches their counters.
    ///
    /// # Errors
    ///
    /// Fails if the request does not fit the policy. The error is also stored as the request's
    /// outcome.
    pub fn resolve(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
    ) -> Result<(), CheckError> {
        let service = &self.service;
        requests.resolve(index, view, &mut self.scratch, || service.now())?;
        self.prefetch(requests, index, view);
        Ok(())
    }

    /// Prefetches a request's counters, and the data that a share decision reads. Each load is a
    /// chain of cache misses, so issuing them together lets the CPU overlap them.
    ///
    /// A request that goes through the log is skipped, because another thread applies it.
    #[inline(always)]
    pub fn prefetch(&self, requests: &Requests, index: usize, view: ServiceView<'_>) {
        let Some(item) = requests.items.get(index) else { return };
        let charges = &requests.charges[item.charges.clone()];
        if let Some(log) = self.service.log() {
            if !self.service.state.has_outstanding_shares_for(charges) {
                return;
            }
            log.prefetch(charges, view.pinned);
        }
        for charge in charges {
            view.pinned.prefetch(charge.key);
        }
    }

    /// Publishes the buffered offenders and denials. Call this after deciding the requests of a
    /// socket read.
    #[inline]
    pub fn end_batch(&mut self) {
        self.offenders.end_batch();
        self.denial_spans.end_batch();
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

    /// Finishes the request at `index`. Does nothing if the request is already finished.
    pub fn decide<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        let Some(item) = requests.items.get(index) else { return };
        let applied = match item.stage {
            ItemStage::Counted(_) | ItemStage::FailedOpen(_) | ItemStage::Failed(_) => return,
            ItemStage::Rejected(error) => Err(error),
            ItemStage::Applied(outcome) => Ok(outcome),
            // This stage remains only if the caller did not wait for the log.
            ItemStage::Submitted(_) => Err(CheckError::Undecided(SubmitError::UnknownOutcome)),
            // Refresh the clock, because the process may have been paused since the request
            // arrived.
            ItemStage::New
                if item.deadline.is_some_and(|deadline| clock.refresh().time >= deadline) =>
            {
                Err(CheckError::Undecided(SubmitError::DeadlineExceeded))
            }
            // The request was to follow a batch that the log did not decide in time.
            ItemStage::New if !uses_local_table(self.service.log(), item) => {
                Err(CheckError::Undecided(SubmitError::SlowLog))
            }
            ItemStage::New => self.apply(requests, index, view, clock),
        };
        let applied = applied.and_then(|outcome| match requests.outcomes.list[outcome] {
            batch::Outcome::Refused(refusal) => Err(CheckError::Refused(refusal)),
            _ => Ok(outcome),
        });

        match applied {
            Ok(outcome) => {
                requests.items[index].stage = ItemStage::Counted(outcome);
                requests.mark_zero_cost_allowed(view.loaded, index, outcome);
                if requests.has_fallback_charges(index) {
                    self.service.local_fallback().finish_without_capacity(
                        requests,
                        index,
                        clock.now(),
                    );
                }
                self.count(requests.item(index), outcome, view.loaded);
                if self.service.state.totals().is_in_use() {
                    let item = requests.item(index);
                    after_outcome(&self.service, &mut self.scratch, item, outcome, view.loaded);
                }
                // This step comes last, because only the response may depend on it.
                if requests.is_denied(outcome) && view.loaded.has_overrides() {
                    requests.add_block_retry_times(view.loaded, index, outcome, &mut self.scratch);
                }
            }
            Err(error) => {
                if self.handle_undecided(requests, index, view, error, clock.now()) {
                    self.decide(requests, index, view, clock);
                }
            }
        }
    }

    /// Applies a request to this node's state, and returns the index of its outcome.
    fn apply<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Result<usize, CheckError> {
        if requests.item(index).owner(&self.service.state, view) == Owner::OtherApi {
            return Err(CheckError::OtherApi);
        }
        requests.record_before_state(index, view.pinned, clock);
        let outcome = match requests.items[index].operation {
            Operation::Check { resolved: Some(ref resolved), .. } if resolved.rule.is_some() => {
                self.details.readings.clear();
                let handle = requests.item(index).handle(view.loaded);
                let rule_decision =
                    handle.and_then(|handle| handle.rules().decision(resolved, clock.now()));
                batch::Outcome::Decided(
                    rule_decision.ok_or(CheckError::Undecided(SubmitError::StalePolicy))?,
                )
            }
            Operation::Check { intent: Intent::Peek, .. }
            | Operation::CheckInline(Intent::Peek) => {
                let charges = requests.item(index).operands().charges;
                let peeked = self.service.state.peek(
                    charges,
                    view.pinned,
                    clock,
                    &mut self.details.readings,
                );
                batch::Outcome::Decided(peeked.map_err(CheckError::Refused)?)
            }
            Operation::Amend { amend: Amend::Set(used), .. }
            | Operation::AmendInline(Amend::Set(used), _) => {
                self.set_counters(requests, index, view, clock, used)?
            }
            _ => {
                let command = requests.item(index).command();
                let operands = requests.item(index).operands();
                let state = &self.service.state;
                self.memory_gate.admit(
                    state,
                    command,
                    operands,
                    view.pinned,
                    clock.now(),
                    || {
                        lacks_name(requests.item(index), view.loaded, state.totals())
                            && is_for_account(requests.item(index), view.loaded)
                    },
                )?;

                self.details.growth_budget = self.memory_gate.growth_budget;
                if needs_account_priority(
                    requests.item(index),
                    view.loaded,
                    state.totals(),
                    &self.memory_gate.growth_budget,
                ) {
                    self.details.growth_budget.is_for_account = true;
                }
                state.apply(command, operands, view.pinned, clock, &mut self.details)
            }
        };

        requests.outcomes.push_applied(outcome, &mut self.details);
        Ok(requests.outcomes.list.len() - 1)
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

        let command = requests.item(index).command();
        let operands = requests.item(index).operands();
        self.service.local_fallback().reset_counters(operands.charges);
        self.memory_gate.admit(state, command, operands, view.pinned, clock.now(), || false)?;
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
                requests.changes.pending_save = Some(lock.push(OperatorChange::SetCounters(set)));
            }
        }
        Ok(outcome)
    }

    /// Handles a request that got no exact decision. Returns `true` if the request must go through
    /// `decide` again, because it now has a local fallback outcome or continues without a full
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
            let charges = item.operands().charges;
            service.state.record_refusal(item.command(), charges, refusal, now, &budget);
            if RefusedItem::new(requests, index)
                .retry_without_full_limits(limit, view, now, service)
            {
                return true;
            }
        }

        requests.items[index].stage = ItemStage::Rejected(error);
        let (fallback, request) =
            service.local_fallback().handle_unavailable(requests, index, view, error, now);
        if let Some(request) = request {
            service.deferred_writes().reconcile_unsubmitted(request, error, now);
        }

        let stage = match fallback {
            Fallback::Local => return true,
            Fallback::FailOpen => {
                record_unbilled_gaps(
                    service.deferred_writes(),
                    requests.item(index),
                    loaded,
                    &mut self.scratch,
                );
                ItemStage::FailedOpen(error)
            }
            Fallback::Fail(error) => ItemStage::Failed(error),
        };
        requests.items[index].stage = stage;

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
        match requests.items[index].operation {
            Operation::Amend { amend: Amend::AddCost, .. } => {
                self.count_unusable_attribute(requests.item(index), handle, &error, now, loaded);
            }
            Operation::Check { .. } | Operation::CheckOne { .. }
                if requests.item(index).is_charging() =>
            {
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
