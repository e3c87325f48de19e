//! Decides items, in their order, and counts the outcomes in the metrics.
//!
//! | item | decided by |
//! | --- | --- |
//! | any, on a node alone | the node's own table, at once |
//! | one that changes counters, in a cluster | the cluster's log: see `consensus.rs` |
//! | one that a rule of the policy answers | the rule |
//! | a peek, in a cluster | the node's own table, after the items before it |

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::engine::charge::{Amend, Charge, Effect, LimitId};
use crate::engine::decision::{Decision, Reading, Refusal, Verdict};
use crate::engine::group::{self, Details, Undecided};
use crate::engine::session::RequestId;
use crate::engine::table::{Pinned, Stamp};
use crate::engine::time::{Now, Timestamp};
use crate::metrics::cells::{self, Protocol, Worker};
use crate::policy::{
    AttributeSlot, Context, Handle, Lack, OperatorChange, Request, ResolveError, Resolved, Scratch,
    SetCounter, SetCounters, SingleLimit, WhenUnavailable,
};

use super::activity::Recorder;
use super::consensus::changes_counters;
use super::denial_log::{Cause, DueDenial};
use super::request::{Intent, ItemStage, Operation, Requests, ServiceView};
use super::{LoadedPolicy, Problem, Service, ShownToken};

/// Resolves and decides requests for one thread, with buffers and counts of its own.
pub struct Decider {
    /// The service that all frontends share.
    pub service: Arc<Service>,
    /// This thread's counts.
    pub cells: Arc<Worker>,
    offenders: Recorder,
    scratch: Scratch,
    details: Details,
}

impl Decider {
    /// A decider for one thread of the frontend that speaks `protocol`.
    pub fn new(protocol: Protocol, service: Arc<Service>) -> Self {
        let cells = service.cells.worker(protocol);
        let offenders = service.activity.offenders.recorder();
        Self { service, cells, offenders, scratch: Scratch::default(), details: Details::default() }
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
        requests.resolve(index, view, &mut self.scratch, || service.clock.now())
    }

    /// Decides a check of one charge, and counts it. Returns `None` if the check needs
    /// [`Decider::decide`]. Nothing has been charged then.
    #[inline]
    pub fn decide_one<F: FnMut() -> Now>(
        &mut self,
        pinned: &Pinned<'_>,
        handle: &Handle,
        charge: &Charge,
        stamp: &mut Stamp<F>,
    ) -> Option<Reading> {
        let reading = pinned.check_one(charge, stamp).ok()?;
        self.count_one(handle, charge, &reading);
        Some(reading)
    }

    /// Hands in the offenders that were counted. Call it when the requests of a read are decided.
    #[inline]
    pub fn end_batch(&mut self) {
        self.offenders.end_batch();
    }

    /// How long a client must wait for the answer to its token. Also counts wrong tokens, and logs
    /// them at most once a second.
    #[cold]
    pub fn token_pause(&self, client: IpAddr, token: ShownToken) -> Duration {
        let (service, now) = (&self.service, self.service.clock.now().time);
        if token == ShownToken::Wrong {
            self.cells.wrong_tokens.add(1);
            service.denials.log_wrong_token(self.cells.protocol(), client, now);
        }
        Duration::from_nanos(service.wrong_tokens.pause(client, token, now).get())
    }

    #[inline(always)]
    fn count_one(&mut self, handle: &Handle, charge: &Charge, reading: &Reading) {
        if Recorder::is_notable(reading) {
            // Such handles log no attributes, so the request itself is not needed.
            let subject = || handle.subject(charge, &Request::default(), &Context::default());
            self.offenders.note(charge, reading, &subject);
        }
        let (api, cells) = (handle.api_number(), self.cells.limit(charge.limit.0));
        if reading.fits {
            self.cells.check(api, cells::OutcomeLabel::Allow);
            cells.allow.add(1);
            cells.units.add(charge.cost);
        } else {
            self.cells.check(api, cells::OutcomeLabel::Deny);
            cells.deny.add(1);
        }
    }

    /// Logs that the limit of a [`Decider::decide_one`] denied it, at most once a second. Such
    /// handles log no attributes, so the request itself is not needed.
    #[inline]
    pub fn log_denial_of_one(
        &self,
        handle: &Handle,
        one: &SingleLimit,
        now: Timestamp,
        loaded: &LoadedPolicy,
    ) {
        let (denials, cause) = (&self.service.denials, Cause::Limit(one.limit));
        if denials.is_due(cause, now) {
            let due = DueDenial { cause, index: Some(one.limit_index), missing: None };
            denials.log_denial(handle, due, loaded.policy.version(), &Request::default());
        }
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
            ItemStage::New if self.must_be_logged(requests, index) => {
                Err(Problem::Undecided(Undecided::Unknown))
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
                self.count(requests, index, outcome, view.loaded);
            }
            Err(problem) => {
                let (service, now) = (&self.service, stamp.now());
                // In a cluster, `PendingRequests` has done this.
                if let Problem::Refused(Refusal::TableFull { limit, .. }) = problem
                    && service.consensus.get().is_none()
                    && requests.go_on_without_room(index, limit, (view, now), &service.refused_keys)
                {
                    return self.decide(requests, index, view, stamp);
                }
                let progress =
                    self.without_decision(requests, index, view.loaded, problem, now.time);
                requests.items[index].progress = progress;
            }
        }
    }

    /// Whether only the cluster's log may perform an item. All nodes have the same counters because
    /// nothing but the log changes them.
    fn must_be_logged(&self, requests: &Requests, index: usize) -> bool {
        let item = &requests.items[index];
        self.service.consensus.get().is_some()
            && changes_counters(&item.operation, item.charges.len())
    }

    /// Performs an item on this node's table. Returns the index of its outcome.
    fn perform<F: FnMut() -> Now>(
        &mut self,
        requests: &mut Requests,
        index: usize,
        view: ServiceView<'_>,
        stamp: &mut Stamp<F>,
    ) -> Result<usize, Problem> {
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
                let peeked = view.pinned.peek(charges, stamp, &mut self.details.readings);
                group::Outcome::Decided(peeked.map_err(Problem::Refused)?)
            }
            Operation::Amend { amend: Amend::Set(used), id, .. }
            | Operation::AmendInline(Amend::Set(used), id) => {
                self.set_counters(requests, index, view, stamp, (used, id))?
            }
            _ => {
                let command = (requests.command(index), requests.operands(index));
                self.service.state.apply(command, view.pinned, stamp, &mut self.details)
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
        (used, id): (u64, Option<RequestId>),
    ) -> Result<group::Outcome, Problem> {
        let Service { state, change_queue, .. } = &*self.service;
        let lock = match change_queue.lock_to_set_counters() {
            // A repeated request saves nothing, so it needs no room in the queue.
            Err(_) if id.is_some_and(|id| state.is_done(id, stamp.now().time)) => None,
            lock => lock.map_err(Problem::TooManyChanges)?,
        };
        let command @ (_, operands) = (requests.command(index), requests.operands(index));
        let outcome = state.apply(command, view.pinned, stamp, &mut self.details);
        if let (group::Outcome::Amended(_), Some(mut lock)) = (outcome, lock) {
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

    /// Decides what becomes of an item for which no decision was possible: it passes if its limits
    /// say so.
    #[cold]
    fn without_decision(
        &self,
        requests: &Requests,
        index: usize,
        loaded: &LoadedPolicy,
        problem: Problem,
        now: Timestamp,
    ) -> ItemStage {
        let may_be_done = matches!(problem, Problem::Undecided(Undecided::Unknown));
        let author = requests.author.as_ref().filter(|_| may_be_done);
        self.service.count_calls(requests.calls(index), &[], author);
        if may_be_done {
            self.log_change(requests, index, None, loaded);
        }
        let Some(handle) = requests.handle(loaded, index) else {
            return ItemStage::Failed(problem);
        };
        let (limits, charges) = match &requests.items[index].operation {
            Operation::CheckOne { limit, .. } => (core::slice::from_ref(limit), true),
            Operation::Check { resolved, intent, .. } => {
                let limits = resolved.map_or(0..0, |resolved| resolved.limits());
                (&requests.limits[limits], intent.charges())
            }
            Operation::Amend { amend: Amend::AddCost, .. } => {
                self.count_lack(requests, index, handle, &problem, now, loaded);
                return ItemStage::Failed(problem);
            }
            _ => return ItemStage::Failed(problem),
        };
        let emergency = match problem {
            Problem::Undecided(Undecided::NoQuorum) => {
                self.service.emergencies.answer(handle.api())
            }
            _ => None,
        };
        let is_closed = emergency == Some(WhenUnavailable::Deny);
        let problem = if is_closed { Problem::DeniedInEmergency } else { problem };
        let passes = match &problem {
            _ if problem.is_caller_error() => false,
            _ if emergency.is_some() => !is_closed,
            // The client no longer waits, or must send another request.
            Problem::Undecided(Undecided::Late)
            | Problem::Resolve(_)
            | Problem::BadId(_)
            | Problem::StaleHandle(_) => false,
            _ => {
                let limits = limits.iter().filter_map(|at| handle.limits().get(usize::from(*at)));
                limits.into_iter().all(|limit| limit.when_unavailable == WhenUnavailable::Allow)
            }
        };
        if charges {
            let outcome = match problem {
                _ if self.count_lack(requests, index, handle, &problem, now, loaded) => {
                    cells::OutcomeLabel::Deny
                }
                _ if problem.is_caller_error() => cells::OutcomeLabel::Error,
                _ => cells::OutcomeLabel::Unavailable,
            };
            self.cells.check(handle.api_number(), outcome);
        }
        if passes { ItemStage::FailedOpen(problem) } else { ItemStage::Failed(problem) }
    }

    /// Counts and logs a check or a report that lacks an attribute of a limit. Returns whether that
    /// is the problem.
    fn count_lack(
        &self,
        requests: &Requests,
        index: usize,
        handle: &Handle,
        problem: &Problem,
        now: Timestamp,
        loaded: &LoadedPolicy,
    ) -> bool {
        let Problem::Resolve(ResolveError::BadAttribute { limit, slot, .. }) = *problem else {
            return false;
        };
        if let Some(AttributeSlot { number, .. }) = handle.slots().get(usize::from(slot)) {
            self.cells.rule(*number).add(1);
            let (cause, missing) = (Cause::Attribute(*number), Some(slot));
            let due = DueDenial { cause, index: limit, missing };
            self.log_lack(requests, index, handle, due, now, loaded);
        }
        true
    }

    /// Counts the outcome of an item, and logs it if it is a denial.
    fn count(&mut self, requests: &Requests, index: usize, outcome: usize, loaded: &LoadedPolicy) {
        let (item, readings) = (&requests.items[index], requests.outcomes.readings(outcome));
        match (&item.operation, requests.outcomes.list[outcome]) {
            (Operation::CheckOne { .. }, group::Outcome::Decided(decision)) => {
                let handle = requests.handle(loaded, index);
                let Some((handle, one)) = handle.and_then(|of| Some((of, of.single_limit()?)))
                else {
                    return;
                };
                let Some(reading) = readings.first() else { return };
                self.count_one(handle, &requests.charges[item.charges.start], reading);
                if !reading.fits {
                    self.log_denial_of_one(handle, one, decision.now.time, loaded);
                }
            }
            (
                Operation::Check { resolved: Some(resolved), intent, .. },
                group::Outcome::Decided(decision),
            ) if intent.charges() => {
                let Some(handle) = requests.handle(loaded, index) else { return };
                let would_deny = self.count_check(handle, resolved, &decision, requests, readings);
                if handle.notifies() || readings.iter().any(Recorder::is_notable) {
                    self.note_subjects(requests, index, loaded, decision.now);
                }
                if decision.verdict == Verdict::Deny || would_deny {
                    self.log_denials(requests, index, (handle, resolved), &decision, loaded);
                }
                if let Some(Lack { limit: at, slot }) = resolved.lacks
                    && let Some(limit) = handle.limits().get(usize::from(at))
                {
                    self.cells.limit(limit.id.0).shadow_deny.add(1);
                    let (cause, missing) = (Cause::Shadow(limit.id), Some(slot));
                    let due = DueDenial { cause, index: Some(at), missing };
                    self.log_lack(requests, index, handle, due, decision.now.time, loaded);
                }
            }
            (Operation::Check { .. }, group::Outcome::Repeated(_)) => {
                if let Some(handle) = requests.handle(loaded, index) {
                    self.cells.check(handle.api_number(), cells::OutcomeLabel::Allow);
                }
            }
            (Operation::Amend { amend: Amend::AddCost, .. }, group::Outcome::Amended(_)) => {
                if let Some(handle) = requests.handle(loaded, index) {
                    self.cells.reports(handle.api_number()).add(1);
                }
                for charge in &requests.charges[item.charges.clone()] {
                    self.cells.limit(charge.limit.0).units.add(charge.cost);
                }
                let now = requests
                    .log_position(index)
                    .map_or_else(|| self.service.clock.now(), |at| at.now);
                self.note_subjects(requests, index, loaded, now);
            }
            (_, group::Outcome::Called { from, to }) => {
                let (calls, called) = (requests.calls(index), &requests.outcomes.called[from..to]);
                self.service.count_calls(calls, called, requests.author.as_ref());
                self.service.note_offenders(calls, called, &mut self.offenders);
            }
            (_, group::Outcome::Amended(_)) => {
                self.log_change(requests, index, Some(outcome), loaded);
            }
            (Operation::CheckInline(intent), group::Outcome::Decided(decision))
                if intent.charges() =>
            {
                let cells = self.cells.limit(LimitId::INLINE.0);
                if decision.verdict == Verdict::Allow {
                    let charges = &requests.charges[item.charges.clone()];
                    cells.allow.add(1);
                    cells.units.add(charges.iter().map(|charge| charge.cost).sum());
                    return;
                }
                cells.deny.add(1);
                let denials = &self.service.denials;
                if denials.is_due(Cause::Limit(LimitId::INLINE), decision.now.time)
                    && let Some(reading) = decision.binding.and_then(|charge| readings.get(charge))
                {
                    denials.log_inline_denial(reading);
                }
            }
            _ => {}
        }
    }

    /// Notes the offenders of a check or a report, and queues its notices.
    fn note_subjects(
        &mut self,
        requests: &Requests,
        index: usize,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        let Some(handle) = requests.handle(loaded, index) else { return };
        let item = &requests.items[index];
        let is_report = matches!(item.operation, Operation::Amend { .. });
        let counters = requests.charges[item.charges.clone()].iter().zip(requests.readings(index));
        for (position, (charge, reading)) in counters.enumerate() {
            // A report is never denied.
            let reading = &Reading { fits: reading.fits || is_report, ..*reading };
            let of_request =
                |request: &Request<'_>| handle.subject(charge, request, &loaded.context(now));
            let subject = || requests.with_request(index, Some(position), of_request);
            if Recorder::is_notable(reading) {
                self.offenders.note(charge, reading, &subject);
            }
            if handle.notifies()
                && let Some(limit) = handle.limit(charge.limit)
            {
                self.service.notices.note(&limit.notify, charge, reading, now, &subject);
            }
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
            self.service.audit.push_counters(author, describe);
        }
    }

    /// Counts a decided check. Returns whether a limit in shadow mode would have denied it.
    #[inline]
    fn count_check(
        &self,
        handle: &Handle,
        resolved: &Resolved,
        decision: &Decision,
        requests: &Requests,
        readings: &[Reading],
    ) -> bool {
        let outcome = match decision.verdict {
            Verdict::Allow if resolved.unmatched => cells::OutcomeLabel::Unmatched,
            Verdict::Allow => cells::OutcomeLabel::Allow,
            Verdict::Deny => cells::OutcomeLabel::Deny,
        };
        self.cells.check(handle.api_number(), outcome);
        let rule = resolved.rule.and_then(|rule| handle.rules().get(usize::from(rule)));
        if let Some(rule) = rule {
            self.cells.rule(rule.number).add(1);
        }
        let mut would_deny = false;
        for (charge, reading) in requests.charges[resolved.charges()].iter().zip(readings) {
            let cells = self.cells.limit(charge.limit.0);
            match (reading.fits, reading.effect) {
                (true, _) => cells.allow.add(1),
                (false, Effect::Enforce) => cells.deny.add(1),
                (false, Effect::Shadow) => {
                    cells.shadow_deny.add(1);
                    would_deny = true;
                }
            }
            if decision.verdict == Verdict::Allow && reading.fits {
                cells.units.add(charge.cost);
            }
        }
        would_deny
    }

    /// Logs a request that lacks an attribute of a limit, at most once a second for each cause.
    #[cold]
    fn log_lack(
        &self,
        requests: &Requests,
        index: usize,
        handle: &Handle,
        due: DueDenial,
        now: Timestamp,
        loaded: &LoadedPolicy,
    ) {
        let denials = &self.service.denials;
        if denials.is_due(due.cause, now) {
            requests.with_lacking(index, |request| {
                denials.log_denial(handle, due, loaded.policy.version(), request);
            });
        }
    }

    /// Logs the rule or the limit that denied a check, and the limits in shadow mode that would
    /// have. Each of them is logged at most once a second.
    #[cold]
    fn log_denials(
        &self,
        requests: &Requests,
        index: usize,
        (handle, resolved): (&Handle, &Resolved),
        decision: &Decision,
        loaded: &LoadedPolicy,
    ) {
        let (denials, now) = (&self.service.denials, decision.now.time);
        let version = loaded.policy.version();
        if let (Verdict::Deny, Some(rule_index)) = (decision.verdict, resolved.rule) {
            let Some(rule) = handle.rules().get(usize::from(rule_index)) else { return };
            let cause = Cause::Rule(rule.number);
            let due = DueDenial { cause, index: Some(rule_index), missing: None };
            if denials.is_due(due.cause, now) {
                requests.with_ruled(index, rule_index, |request| {
                    denials.log_denial(handle, due, version, request);
                });
            }
            return;
        }
        let charges = requests.charges[resolved.charges()].iter();
        let limits = &requests.limits[resolved.limits()];
        let readings = requests.readings(index);
        for (position, ((charge, limit), reading)) in charges.zip(limits).zip(readings).enumerate()
        {
            let denied = decision.verdict == Verdict::Deny && decision.binding == Some(position);
            let cause = match (reading.effect, reading.fits) {
                (Effect::Shadow, false) => Cause::Shadow(charge.limit),
                _ if denied => Cause::Limit(charge.limit),
                _ => continue,
            };
            if denials.is_due(cause, now) {
                requests.with_request(index, Some(position), |request| {
                    let due = DueDenial { cause, index: Some(*limit), missing: None };
                    denials.log_denial(handle, due, version, request);
                });
            }
        }
    }
}
