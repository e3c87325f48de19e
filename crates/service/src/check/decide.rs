//! Decides [items], in their order, and has `counting.rs` count the outcomes.
//!
//! It performs the items that take this node's own table: all of them on a single node, and in a
//! cluster peeks and those that a rule answers. `way.rs` has the other ways. Their outcomes are
//! only counted here.
//!
//! [items]: crate::ItemView

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::allowance::Allowance;
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::group::{self, Details, Undecided};
use tollkeeper_engine::table::Stamp;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::metrics::cells::{self, Protocol, Worker};
use tollkeeper_policy::{OperatorChange, Scratch, SetCounter, SetCounters};

use crate::observe::activity::Recorder;
use crate::observe::denial_spans::DenialRecorder;
use crate::{Problem, Service, ShownToken};

use super::billing::mode_gaps::note_unbilled;
use super::billing::names::{is_account_in_need, is_for_account, lacks_name};
use super::billing::totals::complete_totals;
use super::gate::Gate;
use super::local::Fallback;
use super::request::{Intent, ItemStage, Operation, Owner, RefusedItem, Requests, ServiceView};
use super::way::takes_own_table;

/// Resolves and decides requests for one thread, with buffers and counts of its own.
pub struct Decider {
    /// The service that all frontends share.
    pub service: Arc<Service>,
    /// This thread's counts.
    pub cells: Arc<Worker>,
    pub(super) offenders: Recorder,
    pub(super) denial_spans: DenialRecorder,
    pub(super) scratch: Scratch,
    details: Details,
    pub(super) gate: Gate,
}

impl Decider {
    /// A decider for one thread of the frontend that speaks `protocol`.
    pub fn new(protocol: Protocol, service: Arc<Service>) -> Self {
        let cells = service.cells().worker(protocol);
        let offenders = service.activity().recorder();
        let denial_spans = service.denial_spans().recorder();
        Self {
            service,
            cells,
            offenders,
            denial_spans,
            scratch: Scratch::default(),
            details: Details::default(),
            gate: Gate::default(),
        }
    }

    /// Finds an item's charges, and starts to load their counters into the processor's cache.
    ///
    /// # Errors
    /// If the request does not fit the policy. The item has its outcome then.
    pub fn resolve(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
    ) -> Result<(), Problem> {
        let service = &self.service;
        requests.resolve(index, view, &mut self.scratch, || service.now())?;
        self.prefetch(requests, index, view);
        Ok(())
    }

    /// Starts to load an item's counters, and what else an answer from memory reads. Each load
    /// is a chain of cache misses, so the processor should see them together.
    #[inline]
    pub fn prefetch(&self, requests: &Requests, index: usize, view: ServiceView<'_>) {
        let Some(item) = requests.items.get(index) else { return };
        let charges = &requests.charges[item.charges.clone()];
        for charge in charges {
            view.pinned.prefetch(charge.key);
        }
        if self.service.state.has_margin(charges)
            && let Some(log) = self.service.log()
        {
            log.prefetch(charges, view.pinned);
        }
    }

    /// Hands in the offenders and denials that were counted. Call it when the requests of a read
    /// are decided.
    #[inline]
    pub fn end_batch(&mut self) {
        self.offenders.end_batch();
        self.denial_spans.end_batch();
    }

    /// How long a client must wait for the answer to its token. Also counts wrong tokens, and logs
    /// them at most once a second.
    #[cold]
    pub fn token_pause(&self, client: IpAddr, token: ShownToken) -> Duration {
        let service = &self.service;
        let now = self.service.now().time;
        if token == ShownToken::Wrong {
            self.cells.wrong_tokens.add(1);
            service.denials().log_wrong_token(self.cells.protocol(), client, now);
        }
        Duration::from_nanos(service.check.wrong_tokens.pause(client, token, now).get())
    }

    /// Decides an item, unless the cluster's log has decided it, and counts the outcome. Does
    /// nothing if the item is already counted.
    pub fn decide<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        stamp: &mut Stamp<F>,
    ) {
        let Some(item) = requests.items.get(index) else { return };
        let performed = match item.stage {
            ItemStage::Counted(_) | ItemStage::FailedOpen(_) | ItemStage::Failed(_) => return,
            ItemStage::Rejected(problem) => Err(problem),
            ItemStage::Performed(outcome) => Ok(outcome),
            // A caller that waits for the log hears of every submitted item. This one did not wait.
            ItemStage::Submitted(_) => Err(Problem::Undecided(Undecided::Unknown)),
            // Reads the clock again: the process may have stood still since the check arrived.
            ItemStage::New
                if item.deadline.is_some_and(|deadline| stamp.renew().time >= deadline) =>
            {
                Err(Problem::Undecided(Undecided::Late))
            }
            // The item was to follow a group that the log has not decided in time.
            ItemStage::New if !takes_own_table(self.service.log(), item) => {
                Err(Problem::Undecided(Undecided::Slow))
            }
            ItemStage::New => self.perform(requests, index, view, stamp),
        };
        let performed = performed.and_then(|outcome| match requests.outcomes.list[outcome] {
            group::Outcome::Refused(refusal) => Err(Problem::Refused(refusal)),
            _ => Ok(outcome),
        });

        match performed {
            Ok(outcome) => {
                requests.items[index].stage = ItemStage::Counted(outcome);
                requests.show_free(view.loaded, index, outcome);
                if requests.has_private(index) {
                    self.service.local_answers().finish_without_capacity(
                        requests,
                        index,
                        stamp.now(),
                    );
                }
                self.count(requests.item(index), outcome, view.loaded);
                if self.service.state.totals().is_in_use() {
                    let item = requests.item(index);
                    complete_totals(&self.service, &mut self.scratch, item, outcome, view.loaded);
                }
            }
            Err(problem) => {
                if self.without_decision(requests, index, view, problem, stamp.now()) {
                    self.decide(requests, index, view, stamp);
                }
            }
        }
    }

    /// Performs an item on this node's table. Returns the index of its outcome.
    fn perform<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        stamp: &mut Stamp<F>,
    ) -> Result<usize, Problem> {
        if requests.item(index).owner(&self.service.state, view) == Owner::OtherApi {
            return Err(Problem::OtherApi);
        }
        requests.note_before(index, view.pinned, stamp);
        let outcome = match requests.items[index].operation {
            Operation::Check { resolved: Some(ref resolved), .. } if resolved.rule.is_some() => {
                self.details.readings.clear();
                let handle = requests.item(index).handle(view.loaded);
                let ruled =
                    handle.and_then(|handle| handle.rules().decision(resolved, stamp.now()));
                group::Outcome::Decided(ruled.ok_or(Problem::Undecided(Undecided::Stale))?)
            }
            Operation::Check { intent: Intent::Peek, .. }
            | Operation::CheckInline(Intent::Peek) => {
                let charges = requests.item(index).operands().charges;
                let peeked = self.service.state.peek(
                    charges,
                    view.pinned,
                    stamp,
                    &mut self.details.readings,
                );
                group::Outcome::Decided(peeked.map_err(Problem::Refused)?)
            }
            Operation::Amend { amend: Amend::Set(used), .. }
            | Operation::AmendInline(Amend::Set(used), _) => {
                self.set_counters(requests, index, view, stamp, used)?
            }
            _ => {
                let command = requests.item(index).command();
                let operands = requests.item(index).operands();
                let state = &self.service.state;
                self.gate.admit(state, command, operands, view.pinned, stamp.now(), || {
                    lacks_name(requests.item(index), view.loaded, state.totals())
                        && is_for_account(requests.item(index), view.loaded)
                })?;

                self.details.allowance = self.gate.allowance;
                if is_account_in_need(
                    requests.item(index),
                    view.loaded,
                    state.totals(),
                    &self.gate.allowance,
                ) {
                    self.details.allowance.is_for_account = true;
                }
                state.apply(command, operands, view.pinned, stamp, &mut self.details)
            }
        };

        requests.outcomes.push_applied(outcome, &mut self.details);
        Ok(requests.outcomes.list.len() - 1)
    }

    /// Sets an item's counters to `used`, and queues the change to be saved.
    ///
    /// Only counters that are *set* are saved one by one. An amendment that adds or gives back
    /// corrects earlier charges, so after a crash it is forgotten or restored together with them.
    fn set_counters<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        stamp: &mut Stamp<F>,
        used: u64,
    ) -> Result<group::Outcome, Problem> {
        let state = &self.service.state;
        let change_queue = self.service.change_queue();
        let id = requests.item(index).id();
        let lock = match change_queue.lock_to_set_counters() {
            // A repeated request saves nothing, so it needs no capacity in the queue.
            Err(_) if id.is_some_and(|id| state.is_done(id, stamp.now().time)) => None,
            lock => lock.map_err(Problem::TooManyChanges)?,
        };

        let command = requests.item(index).command();
        let operands = requests.item(index).operands();
        self.service.local_answers().reset_private(operands.charges);
        self.gate.admit(state, command, operands, view.pinned, stamp.now(), || false)?;
        let outcome = state.apply(command, operands, view.pinned, stamp, &mut self.details);

        if let Some(mut lock) = lock
            && matches!(outcome, group::Outcome::Amended(_))
        {
            let policy = &view.loaded.policy;
            let counters =
                operands.charges.iter().filter_map(|charge| SetCounter::of(charge, policy));
            let counters: Vec<SetCounter> = counters.collect();
            if !counters.is_empty() {
                let set = SetCounters { now: stamp.now(), used, id, counters };
                requests.changes.pending_save = Some(lock.push(OperatorChange::SetCounters(set)));
            }
        }
        Ok(outcome)
    }

    /// Decides what becomes of an item for which no exact decision was possible. Returns whether it
    /// must be decided once more: it has a local answer now, or goes on without a limit that is
    /// full.
    #[cold]
    fn without_decision(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        problem: Problem,
        now: Now,
    ) -> bool {
        let service = &*self.service;
        let loaded = view.loaded;

        // In a cluster, applying the log has noted the refusal, and `PendingRequests` has tried the
        // item without the full limit.
        if let Problem::Refused(refusal @ Refusal::TableFull { limit, .. }) = problem
            && !service.is_in_cluster()
        {
            let is_for_account = is_for_account(requests.item(index), loaded);
            let allowance = Allowance { is_for_account, ..self.gate.allowance };
            let charges = requests.item(index).operands().charges;
            service.state.note_refusal(
                requests.item(index).command(),
                charges,
                refusal,
                now,
                &allowance,
            );
            if RefusedItem::new(requests, index).go_on_without_capacity(limit, view, now, service) {
                return true;
            }
        }

        requests.items[index].stage = ItemStage::Rejected(problem);
        let (fallback, answered) =
            service.local_answers().answer_inexactly(requests, index, view, problem, now);
        if let Some(answered) = answered {
            service.arrears().settle(answered, problem, now);
        }

        let stage = match fallback {
            Fallback::Local => return true,
            Fallback::Pass => {
                note_unbilled(service.arrears(), requests.item(index), loaded, &mut self.scratch);
                ItemStage::FailedOpen(problem)
            }
            Fallback::Fail(problem) => ItemStage::Failed(problem),
        };
        requests.items[index].stage = stage;

        if requests.has_private(index) {
            service.local_answers().finish_without_capacity(requests, index, now);
        }
        if matches!(problem, Problem::Undecided(Undecided::Unknown)) {
            self.log_change(requests.item(index), None, loaded);
        }

        let Some(handle) = requests.item(index).handle(loaded) else { return false };
        match requests.items[index].operation {
            Operation::Amend { amend: Amend::AddCost, .. } => {
                self.count_lack(requests.item(index), handle, &problem, now, loaded);
            }
            Operation::Check { .. } | Operation::CheckOne { .. }
                if requests.item(index).is_charged() =>
            {
                let lacks_attribute =
                    self.count_lack(requests.item(index), handle, &problem, now, loaded);
                let outcome = if lacks_attribute {
                    cells::OutcomeLabel::Deny
                } else if problem.is_caller_error() {
                    cells::OutcomeLabel::Error
                } else {
                    cells::OutcomeLabel::Unavailable
                };
                self.count_check(requests.item(index), handle, outcome, loaded);
            }
            _ => {}
        }
        false
    }
}
