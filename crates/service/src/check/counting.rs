//! Counts what was decided in the metrics, and passes offenders, denials and changes of counters to
//! [`observe`](crate::observe). It changes no outcome.

use tollkeeper_engine::charge::{Amend, Charge, ChargeOn, Effect, LimitId};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::group;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::metrics::cells;
use tollkeeper_policy::{AttributeSlot, Handle, Lack, Limit, Request, ResolveError, Subject};

use crate::observe::activity::Recorder;
use crate::observe::denial_log::{Cause, DueDenial};
use crate::{LoadedPolicy, Problem};

use super::billing::booked_notices::{booked_reading, notify_of_settlement};
use super::decide::Decider;
use super::request::{Charged, Item, ItemView, Operation, WithRequest, describe_change};

/// Leads to the request that a charge was made from.
#[derive(Clone, Copy)]
struct ChargeSource<'a> {
    with_request: WithRequest<'a>,
    /// The charge's position among those of its check.
    position: usize,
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
    /// Counts and logs a check or a report that lacks an attribute of a limit. Returns whether that
    /// is the problem.
    pub(super) fn count_lack(
        &mut self,
        item: ItemView<'_>,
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
            self.log_lack(item, handle, due, now, loaded);
        }
        true
    }

    /// Counts the outcome of an item, and logs it if it is a denial.
    pub(super) fn count(&mut self, item: ItemView<'_>, outcome: usize, loaded: &LoadedPolicy) {
        let stored = item.stored();
        let readings = item.requests.outcomes.readings(outcome);
        let charges = &item.requests.charges[stored.charges.clone()];
        let with_request = &|position, take: &mut dyn FnMut(&Request<'_>)| {
            item.with_request(Some(position), take);
        };

        match (&stored.operation, item.requests.outcomes.list[outcome]) {
            (Operation::CheckOne { limit, .. }, group::Outcome::Decided(decision)) => {
                let Some(handle) = item.handle(loaded) else { return };
                if charges.len() != 1 || readings.len() != 1 {
                    return;
                }
                let with_request = &|_, take: &mut dyn FnMut(&Request<'_>)| {
                    item.with_all_parts(handle, &mut |part| take(&part.request));
                };
                self.count_check(item, handle, label_of(stored, decision.verdict), loaded);
                if stored.is_from_memory {
                    self.cells.memory_answers(handle.api_number()).add(1);
                }

                let charged = Charged { handle, charges, readings, with_request };
                self.count_charges(charged, &[*limit], &decision, loaded);
            }
            (
                Operation::Check { resolved: Some(resolved), intent, .. },
                group::Outcome::Decided(decision),
            ) if intent.charges() => {
                let Some(handle) = item.handle(loaded) else { return };
                let label = match decision.verdict {
                    Verdict::Allow if resolved.unmatched => cells::OutcomeLabel::Unmatched,
                    verdict => label_of(stored, verdict),
                };
                self.count_check(item, handle, label, loaded);
                if stored.is_from_memory {
                    self.cells.memory_answers(handle.api_number()).add(1);
                }
                if let Some(rule) = resolved.rule {
                    self.count_rule(item, handle, rule, &decision, loaded);
                }

                let charged = Charged { handle, charges, readings, with_request };
                let limits = &item.requests.limits[resolved.limits()];
                self.count_charges(charged, limits, &decision, loaded);

                if let Some(lack) = resolved.lacks {
                    self.count_shadowed_lack(item, handle, lack, decision.now, loaded);
                }
            }
            (Operation::Check { .. }, group::Outcome::Repeated(_)) => {
                if let Some(handle) = item.handle(loaded) {
                    self.count_check(item, handle, cells::OutcomeLabel::Allow, loaded);
                }
            }
            (Operation::Amend { amend: Amend::AddCost, .. }, group::Outcome::Amended(_)) => {
                self.count_report(item, readings, loaded);
            }
            (Operation::FollowUp, _)
                if let Some(receipt) = item.requests.outcomes.receipt(outcome) =>
            {
                notify_of_settlement(&self.service, self.service.notices(), receipt, loaded);
            }
            (_, group::Outcome::Amended(_)) => {
                self.log_change(item, Some(outcome), loaded);
            }
            (Operation::CheckInline(intent), group::Outcome::Decided(decision))
                if intent.charges() =>
            {
                self.count_inline(charges, readings, &decision);
            }
            _ => {}
        }
    }

    /// Counts and logs a check that lacks an attribute of a limit in shadow mode.
    #[inline]
    fn count_shadowed_lack(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        lack: Lack,
        now: Now,
        loaded: &LoadedPolicy,
    ) {
        let Some(limit) = handle.limits().get(usize::from(lack.limit)) else { return };
        self.cells.limit(limit.id.0).shadow_deny.add(1);

        let cause = Cause::Shadow(limit.id);
        let due = DueDenial { cause, index: Some(lack.limit), missing: Some(lack.slot) };
        self.log_lack(item, handle, due, now, loaded);
    }

    /// Counts a report, and notes its offenders.
    #[inline]
    fn count_report(&mut self, item: ItemView<'_>, readings: &[Reading], loaded: &LoadedPolicy) {
        let charges = item.operands().charges;
        let with_request = &|position, take: &mut dyn FnMut(&Request<'_>)| {
            item.with_request(Some(position), take);
        };
        for charge in charges {
            // The first link of a chain stands for all of them.
            if charge.on.link().is_none_or(|link| link.rank == 0) {
                self.cells.limit(charge.limit.0).units.add(charge.cost);
            }
            // A local answer resets the private counter itself, and so does a cluster's log.
            if charge.on == ChargeOn::Clear
                && item.stored().local.is_none()
                && !self.service.is_in_cluster()
            {
                self.service.local_answers().reset_private(core::slice::from_ref(charge));
            }
        }

        let Some(handle) = item.handle(loaded) else { return };
        if self.cells.sampled_reports(handle.api_number()).add_one() {
            self.sample_item(item, None, loaded);
        }

        let now = item.log_position().map_or_else(|| self.service.now(), |at| at.now);
        if let Some(skipped) = item.skipped_limits().first() {
            self.count_lack(item, handle, &Problem::Resolve(skipped.error()), now, loaded);
        }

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
        if handle.limits().has_notices()
            && let Some(limit) = handle.limit(charge.limit)
        {
            let booked = booked_reading(&self.service.state, limit, charge, reading, now);
            self.service.notices().note(&limit.alerts.notify, charge, &booked, now, &subject);
        }
    }

    /// Logs who has changed counters. `outcome` is `None` if nobody knows whether that happened.
    #[cold]
    pub(super) fn log_change(
        &self,
        item: ItemView<'_>,
        outcome: Option<usize>,
        loaded: &LoadedPolicy,
    ) {
        if let Some(author) = item.author_of() {
            let describe = || describe_change(item, loaded, outcome);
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
            if Recorder::is_notable(reading) || handle.limits().has_notices() {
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
        item: ItemView<'_>,
        handle: &Handle,
        due: DueDenial,
        now: Now,
        loaded: &LoadedPolicy,
    ) {
        if item.is_check() {
            self.note_keyless(due.cause, handle, &|take| item.with_lacking(take), loaded, now);
        }

        let denials = self.service.denials();
        if denials.is_due(due.cause, now.time) {
            item.with_lacking(|request| {
                denials.log_denial(handle, due, loaded, request);
            });
        }
    }

    /// Counts the rule that answered a check. A denial is logged, at most once a second.
    #[inline(never)]
    fn count_rule(
        &mut self,
        item: ItemView<'_>,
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
            &|take| item.with_ruled(rule_index, take),
            loaded,
            decision.now,
        );

        let denials = self.service.denials();
        if denials.is_due(cause, decision.now.time) {
            let due = DueDenial { cause, index: Some(rule_index), missing: None };
            item.with_ruled(rule_index, |request| {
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
