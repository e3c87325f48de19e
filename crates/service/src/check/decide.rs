//! Decides items, in their order, and counts the outcomes in the metrics.
//!
//! It performs the items that take this node's own table: all of them on a single node, and in a
//! cluster peeks and those that a rule answers. `way.rs` has the other ways. Their outcomes are
//! only counted here.
//!
//! - An *item* is one thing that a client asks for, such as a check (`check/request.rs`).
//! - A *charge* is the cost of a request on one counter, with its quota (`engine/charge.rs`).
//! - A *handle* is the compiled policy of one API or class. Its *slots* are the attributes that it
//!   reads.
//! - A *reading* is the state of one counter after a decision. The *binding* limit is the one that
//!   the answer describes (`engine/decision.rs`).
//! - A *denial* is a decision that a request may not pass. A *refusal* is no decision: the engine
//!   could not perform the request.
//! - A *local* answer is one that this node gives when no exact decision is possible. It counts in
//!   *private* counters, which no other node knows (`check/local.rs`).
//! - An *amendment* changes counters without a decision: a *report* adds the cost of an answered
//!   request, an *adjustment* adds or refunds units, and a reset sets them.
//! - An *inline* limit is one that a client defines in its request, outside the policy.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::allowance::Allowance;
use tollkeeper_engine::charge::{Amend, Charge, ChargeOn, Effect, LimitId};
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict};
use tollkeeper_engine::group::{self, Details, Undecided};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::table::Stamp;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::metrics::cells::{self, Protocol, Worker};
use tollkeeper_policy::{
    AttributeSlot, Handle, Lack, Limit, OperatorChange, Request, ResolveError, Scratch, SetCounter,
    SetCounters, Subject,
};

use crate::observe::activity::Recorder;
use crate::observe::denial_log::{Cause, DueDenial};
use crate::observe::denial_spans::DenialRecorder;
use crate::{LoadedPolicy, Problem, Service, ShownToken};

use super::gate::Gate;
use super::local::Fallback;
use super::request::{Intent, Item, ItemStage, Operation, Owner, Requests, ServiceView};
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

/// Passes the request of a check to a function: the one that has the charge at this position.
pub type WithRequest<'a> = &'a dyn Fn(usize, &mut dyn FnMut(&Request<'_>));

/// Leads to the request that a charge was made from.
#[derive(Clone, Copy)]
struct ChargeSource<'a> {
    with_request: WithRequest<'a>,
    /// The charge's position among those of its check.
    position: usize,
}

/// The charges of a check or a report that was performed.
#[derive(Clone, Copy)]
pub(super) struct Charged<'a> {
    pub(super) handle: &'a Handle,
    pub(super) charges: &'a [Charge],
    pub(super) readings: &'a [Reading],
    pub(super) with_request: WithRequest<'a>,
}

/// A charge that does not fit.
pub(super) struct Denied<'a> {
    pub(super) handle: &'a Handle,
    pub(super) limit: &'a Limit,
    pub(super) key: Key,
    pub(super) with_request: WithRequest<'a>,
    /// Its position among the charges of its check.
    pub(super) position: usize,
}

impl Decider {
    /// A decider for one thread of the frontend that speaks `protocol`.
    pub fn new(protocol: Protocol, service: Arc<Service>) -> Self {
        let cells = service.cells().worker(protocol);
        let offenders = service.recorder();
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
        let performed = match item.progress {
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
                requests.items[index].progress = ItemStage::Counted(outcome);
                requests.show_free(view.loaded, index, outcome);
                if requests.has_private(index) {
                    self.service.finish_without_capacity(requests, index, stamp.now());
                }
                self.count(requests, index, outcome, view.loaded);
                if self.service.state.totals().is_in_use() {
                    self.keep(requests, index, outcome, view.loaded);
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
        if requests.owner(index, &self.service.state, view) == Owner::OtherApi {
            return Err(Problem::OtherApi);
        }
        requests.note_before(index, view.pinned, stamp);
        let outcome = match requests.items[index].operation {
            Operation::Check { resolved: Some(ref resolved), .. } if resolved.rule.is_some() => {
                self.details.readings.clear();
                let handle = requests.handle(view.loaded, index);
                let ruled = handle.and_then(|handle| handle.ruled(resolved, stamp.now()));
                group::Outcome::Decided(ruled.ok_or(Problem::Undecided(Undecided::Stale))?)
            }
            Operation::Check { intent: Intent::Peek, .. }
            | Operation::CheckInline(Intent::Peek) => {
                let charges = requests.operands(index).charges;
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
                let command = requests.command(index);
                let operands = requests.operands(index);
                let state = &self.service.state;
                self.gate.admit(state, command, operands, view.pinned, stamp.now(), || {
                    requests.lacks_name(index, view.loaded, state.totals())
                        && requests.is_for_account(index, view.loaded)
                })?;

                self.details.allowance = self.gate.allowance;
                if requests.is_account_in_need(
                    index,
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
        let id = requests.id(index);
        let lock = match change_queue.lock_to_set_counters() {
            // A repeated request saves nothing, so it needs no capacity in the queue.
            Err(_) if id.is_some_and(|id| state.is_done(id, stamp.now().time)) => None,
            lock => lock.map_err(Problem::TooManyChanges)?,
        };

        let command = requests.command(index);
        let operands = requests.operands(index);
        self.service.reset_private(operands.charges);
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
                requests.pending_save = Some(lock.push(OperatorChange::SetCounters(set)));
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
            let is_for_account = requests.is_for_account(index, loaded);
            let allowance = Allowance { is_for_account, ..self.gate.allowance };
            let charges = requests.operands(index).charges;
            service.state.note_refusal(requests.command(index), charges, refusal, now, &allowance);
            if requests.go_on_without_capacity(index, limit, view, now, service) {
                return true;
            }
        }

        requests.items[index].progress = ItemStage::Rejected(problem);
        let (fallback, answered) = service.answer_inexactly(requests, index, view, problem, now);
        if let Some(answered) = answered {
            service.settle(answered, problem, now);
        }

        let progress = match fallback {
            Fallback::Local => return true,
            Fallback::Pass => {
                service.note_unbilled(requests, index, loaded, &mut self.scratch);
                ItemStage::FailedOpen(problem)
            }
            Fallback::Fail(problem) => ItemStage::Failed(problem),
        };
        requests.items[index].progress = progress;

        if requests.has_private(index) {
            service.finish_without_capacity(requests, index, now);
        }
        if matches!(problem, Problem::Undecided(Undecided::Unknown)) {
            self.log_change(requests, index, None, loaded);
        }

        let Some(handle) = requests.handle(loaded, index) else { return false };
        match requests.items[index].operation {
            Operation::Amend { amend: Amend::AddCost, .. } => {
                self.count_lack(requests, index, handle, &problem, now, loaded);
            }
            Operation::Check { .. } | Operation::CheckOne { .. } if requests.is_charged(index) => {
                let lacks_attribute =
                    self.count_lack(requests, index, handle, &problem, now, loaded);
                let outcome = if lacks_attribute {
                    cells::OutcomeLabel::Deny
                } else if problem.is_caller_error() {
                    cells::OutcomeLabel::Error
                } else {
                    cells::OutcomeLabel::Unavailable
                };
                self.count_check(requests, index, handle, outcome, loaded);
            }
            _ => {}
        }
        false
    }

    /// Counts and logs a check or a report that lacks an attribute of a limit. Returns whether that
    /// is the problem.
    fn count_lack(
        &mut self,
        requests: &Requests,
        index: usize,
        handle: &Handle,
        problem: &Problem,
        now: Now,
        loaded: &LoadedPolicy,
    ) -> bool {
        let Problem::Resolve(ResolveError::BadAttribute { limit, slot, found }) = *problem else {
            return false;
        };
        if let Some(AttributeSlot { number, .. }) = handle.slots().get(usize::from(slot)) {
            self.service.denials().attributes.note(*number, found, now.time);
            self.cells.rule(*number).add(1);
            let cause = Cause::Attribute(*number);
            let due = DueDenial { cause, index: limit, missing: Some(slot) };
            self.log_lack(requests, index, handle, due, now, loaded);
        }
        true
    }

    /// Counts the outcome of an item, and logs it if it is a denial.
    fn count(&mut self, requests: &Requests, index: usize, outcome: usize, loaded: &LoadedPolicy) {
        let item = &requests.items[index];
        let readings = requests.outcomes.readings(outcome);
        let charges = &requests.charges[item.charges.clone()];
        let with_request = &|position, take: &mut dyn FnMut(&Request<'_>)| {
            requests.with_request(index, Some(position), take);
        };
        match (&item.operation, requests.outcomes.list[outcome]) {
            (Operation::CheckOne { limit, .. }, group::Outcome::Decided(decision)) => {
                let Some(handle) = requests.handle(loaded, index) else { return };
                if charges.len() != 1 || readings.len() != 1 {
                    return;
                }
                // The handle of a `CheckOne` logs no attributes, so an empty request will do.
                let with_request =
                    &|_, take: &mut dyn FnMut(&Request<'_>)| take(&Request::default());
                self.count_check(requests, index, handle, label_of(item, decision.verdict), loaded);
                if item.is_from_memory {
                    self.cells.memory_answers(handle.api_number()).add(1);
                }
                let charged = Charged { handle, charges, readings, with_request };
                self.count_charges(charged, &[*limit], &decision, loaded);
            }
            (
                Operation::Check { resolved: Some(resolved), intent, .. },
                group::Outcome::Decided(decision),
            ) if intent.charges() => {
                let Some(handle) = requests.handle(loaded, index) else { return };
                let label = match decision.verdict {
                    Verdict::Allow if resolved.unmatched => cells::OutcomeLabel::Unmatched,
                    verdict => label_of(item, verdict),
                };
                self.count_check(requests, index, handle, label, loaded);
                if item.is_from_memory {
                    self.cells.memory_answers(handle.api_number()).add(1);
                }
                if let Some(rule) = resolved.rule {
                    self.count_rule(requests, index, handle, rule, &decision, loaded);
                }
                let charged = Charged { handle, charges, readings, with_request };
                self.count_charges(charged, &requests.limits[resolved.limits()], &decision, loaded);
                if let Some(Lack { limit: at, slot }) = resolved.lacks
                    && let Some(limit) = handle.limits().get(usize::from(at))
                {
                    self.cells.limit(limit.id.0).shadow_deny.add(1);
                    let cause = Cause::Shadow(limit.id);
                    let due = DueDenial { cause, index: Some(at), missing: Some(slot) };
                    self.log_lack(requests, index, handle, due, decision.now, loaded);
                }
            }
            (Operation::Check { .. }, group::Outcome::Repeated(_)) => {
                if let Some(handle) = requests.handle(loaded, index) {
                    self.count_check(requests, index, handle, cells::OutcomeLabel::Allow, loaded);
                }
            }
            (Operation::Amend { amend: Amend::AddCost, .. }, group::Outcome::Amended(_)) => {
                self.count_report(requests, index, readings, loaded);
            }
            (Operation::FollowUp, _) if let Some(receipt) = requests.outcomes.receipt(outcome) => {
                self.service.notify_of_settlement(receipt, loaded);
            }
            (_, group::Outcome::Amended(_)) => {
                self.log_change(requests, index, Some(outcome), loaded);
            }
            (Operation::CheckInline(intent), group::Outcome::Decided(decision))
                if intent.charges() =>
            {
                self.count_inline(charges, readings, &decision);
            }
            _ => {}
        }
    }

    /// Counts a report, and notes its offenders.
    #[inline]
    fn count_report(
        &mut self,
        requests: &Requests,
        index: usize,
        readings: &[Reading],
        loaded: &LoadedPolicy,
    ) {
        let charges = requests.operands(index).charges;
        let with_request = &|position, take: &mut dyn FnMut(&Request<'_>)| {
            requests.with_request(index, Some(position), take);
        };
        for charge in charges {
            // The first link of a chain stands for all of them.
            if charge.on.link().is_none_or(|link| link.rank == 0) {
                self.cells.limit(charge.limit.0).units.add(charge.cost);
            }
            // A local answer resets the private counter itself, and so does a cluster's log.
            if charge.on == ChargeOn::Clear
                && requests.items[index].local.is_none()
                && !self.service.is_in_cluster()
            {
                self.service.reset_private(core::slice::from_ref(charge));
            }
        }

        let Some(handle) = requests.handle(loaded, index) else { return };
        if self.cells.sampled_reports(handle.api_number()).add_one() {
            self.sample_item(requests, index, None, loaded);
        }

        let now = requests.log_position(index).map_or_else(|| self.service.now(), |at| at.now);
        // The engine's report has readings only for counters, and a local one for all charges.
        let has_all = readings.len() == charges.len();
        let read = charges
            .iter()
            .enumerate()
            .filter(|(_, charge)| has_all || charge.quota.storage() != CounterStorage::None);
        for ((position, charge), reading) in read.zip(readings) {
            // A report is never denied.
            let reading = Reading { fits: true, ..*reading };
            let source = ChargeSource { with_request, position };
            self.note_subject(handle, charge, &reading, source, loaded, now);
        }
    }

    /// Counts a check of inline limits. A denial is logged, at most once a second.
    #[inline]
    fn count_inline(&self, charges: &[Charge], readings: &[Reading], decision: &Decision) {
        let cells = self.cells.limit(LimitId::INLINE.0);
        if decision.verdict == Verdict::Allow {
            cells.allow.add(1);
            cells.units.add(charges.iter().map(|charge| charge.cost).sum());
            return;
        }

        cells.deny.add(1);
        let denials = self.service.denials();
        if denials.is_due(Cause::Limit(LimitId::INLINE), decision.now.time)
            && let Some(reading) = decision.binding.and_then(|charge| readings.get(charge))
        {
            denials.log_inline_denial(reading);
        }
    }

    /// Notes the counter of one charge if it is an offender, and queues its notices.
    #[inline(never)]
    fn note_subject(
        &mut self,
        handle: &Handle,
        charge: &Charge,
        reading: &Reading,
        ChargeSource { with_request, position }: ChargeSource<'_>,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        let subject = || {
            let mut subject = Subject::default();
            with_request(position, &mut |request| {
                subject = handle.subject(charge, request, &loaded.context(now));
            });
            subject
        };

        if Recorder::is_notable(reading) && !reading.is_on_standby() {
            self.offenders.note(charge, reading, &subject);
        }
        if handle.notifies()
            && let Some(limit) = handle.limit(charge.limit)
        {
            let booked = self.service.booked_reading(limit, charge, reading, now);
            self.service.notices().note(&limit.notify, charge, &booked, now, &subject);
        }
    }

    /// Logs who has changed counters. `outcome` is `None` if nobody knows whether that happened.
    #[cold]
    fn log_change(
        &self,
        requests: &Requests,
        index: usize,
        outcome: Option<usize>,
        loaded: &LoadedPolicy,
    ) {
        if let Some(author) = requests.author_of(index) {
            let describe = || requests.describe_change(loaded, index, outcome);
            self.service.audit().push_counters(author, describe);
        }
    }

    /// Counts the charges of a decided check, and notes its offenders. `limits` has the index in
    /// the handle of each charge's limit.
    ///
    /// It also logs the limit that denied the check, and the limits in shadow mode that would have.
    /// Each of them is logged at most once a second.
    #[inline(always)]
    pub(super) fn count_charges(
        &mut self,
        charged: Charged<'_>,
        limits: &[u16],
        decision: &Decision,
        loaded: &LoadedPolicy,
    ) {
        let Charged { handle, charges, readings, with_request } = charged;
        let Decision { verdict, binding, now, .. } = *decision;
        for (position, (charge, reading)) in charges.iter().zip(readings).enumerate() {
            if Recorder::is_notable(reading) || handle.notifies() {
                // A copy, so that only this branch needs the reading in memory.
                let reading = *reading;
                let source = ChargeSource { with_request, position };
                self.note_subject(handle, charge, &reading, source, loaded, now);
            }

            let cells = self.cells.limit(charge.limit.0);
            let cause = match (reading.fits, reading.effect) {
                (_, Effect::Standby) => continue,
                (true, _) if verdict == Verdict::Allow => {
                    cells.allow.add(1);
                    cells.units.add(charge.part(reading));
                    continue;
                }
                (true, _) => {
                    cells.denied_elsewhere.add(1);
                    // A limit that the denial has drained may bind, and then the answer names it.
                    if binding != Some(position) {
                        continue;
                    }
                    Cause::Limit(charge.limit)
                }
                (false, Effect::Enforce) => {
                    cells.deny.add(1);
                    if binding != Some(position) {
                        continue;
                    }
                    Cause::Limit(charge.limit)
                }
                (false, Effect::Shadow) => {
                    cells.shadow_deny.add(1);
                    Cause::Shadow(charge.limit)
                }
            };

            if !self.note_denied_again(cause, charge.key, loaded, now)
                && let Some(limit) =
                    limits.get(position).and_then(|index| handle.limits().get(usize::from(*index)))
            {
                let denied = Denied { handle, limit, key: charge.key, with_request, position };
                self.note_denied(cause, &denied, loaded, now);
            }

            let denials = self.service.denials();
            if denials.is_due(cause, now.time) {
                let due = DueDenial { cause, index: limits.get(position).copied(), missing: None };
                with_request(position, &mut |request| {
                    denials.log_denial(handle, due, loaded, request);
                });
            }
        }
    }

    /// Logs a request that lacks an attribute of a limit, at most once a second for each cause.
    #[cold]
    fn log_lack(
        &mut self,
        requests: &Requests,
        index: usize,
        handle: &Handle,
        due: DueDenial,
        now: Now,
        loaded: &LoadedPolicy,
    ) {
        if requests.is_check(index) {
            self.note_keyless(
                due.cause,
                handle,
                &|take| requests.with_lacking(index, take),
                loaded,
                now,
            );
        }

        let denials = self.service.denials();
        if denials.is_due(due.cause, now.time) {
            requests.with_lacking(index, |request| {
                denials.log_denial(handle, due, loaded, request);
            });
        }
    }

    /// Counts the rule that answered a check. A denial is logged, at most once a second.
    #[inline(never)]
    fn count_rule(
        &mut self,
        requests: &Requests,
        index: usize,
        handle: &Handle,
        rule_index: u16,
        decision: &Decision,
        loaded: &LoadedPolicy,
    ) {
        let Some(rule) = handle.rules().get(usize::from(rule_index)) else { return };
        self.cells.rule(rule.number).add(1);
        if decision.verdict == Verdict::Allow {
            return;
        }

        let cause = Cause::Rule(rule.number);
        self.note_keyless(
            cause,
            handle,
            &|take| requests.with_ruled(index, rule_index, take),
            loaded,
            decision.now,
        );

        let denials = self.service.denials();
        if denials.is_due(cause, decision.now.time) {
            let due = DueDenial { cause, index: Some(rule_index), missing: None };
            requests.with_ruled(index, rule_index, |request| {
                denials.log_denial(handle, due, loaded, request);
            });
        }
    }
}

/// How the metrics count an item that was decided. A local allow is no exact decision.
#[inline]
fn label_of(item: &Item, verdict: Verdict) -> cells::OutcomeLabel {
    match verdict {
        Verdict::Allow if item.local.is_some() => cells::OutcomeLabel::Unavailable,
        _ => label(verdict),
    }
}

/// How the metrics count a check that some limit or rule has decided.
#[inline]
pub(super) fn label(verdict: Verdict) -> cells::OutcomeLabel {
    match verdict {
        Verdict::Allow => cells::OutcomeLabel::Allow,
        Verdict::Deny => cells::OutcomeLabel::Deny,
    }
}
