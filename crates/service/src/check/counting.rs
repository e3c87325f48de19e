//! Records outcomes for operators: metrics, top offenders, the denial log, the audit log and
//! webhook thresholds. Nothing here changes an outcome.
//!
//! Denials are logged at most once per second for each cause.

use tollkeeper_engine::batch;
use tollkeeper_engine::charge::{Amend, Charge, ChargeOn, Effect, LimitId};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::metrics::cells;
use tollkeeper_policy::{
    AttributeSlot, Handle, Limit, Request, ResolveError, Subject, UnusableAttribute,
};

use crate::observe::activity::{OffenderRecorder, SampleSlot};
use crate::observe::denial_log::{Cause, DueDenial};
use crate::{CheckError, LoadedPolicy};

use super::billing::booked_thresholds::{booked_reading, notify_on_settlement};
use super::decide::Decider;
use super::request::{AppliedCharges, Item, ItemView, Operation, WithRequest, describe_change};

/// A reference to the request that produced a charge.
#[derive(Clone, Copy)]
struct ChargeSource<'a> {
    with_request: WithRequest<'a>,
    /// The charge's position among the charges of its check.
    position: usize,
}

impl ChargeSource<'_> {
    fn subject(self, handle: &Handle, charge: &Charge, loaded: &LoadedPolicy, now: Now) -> Subject {
        let mut subject = Subject::default();
        (self.with_request)(self.position, &mut |request| {
            subject = handle.subject(charge, request, &loaded.context(now));
        });
        subject
    }
}

/// A charge that caused a denial, or would have outside shadow mode.
pub(super) struct DeniedCharge<'a> {
    pub(super) handle: &'a Handle,
    pub(super) limit: &'a Limit,
    pub(super) key: Key,
    pub(super) with_request: WithRequest<'a>,
    /// The charge's position among the charges of its check.
    pub(super) position: usize,
}

impl Decider {
    /// Counts and logs `error` if it is a missing or invalid attribute, and returns whether it is.
    pub(super) fn count_unusable_attribute(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        error: &CheckError,
        now: Now,
        loaded: &LoadedPolicy,
    ) -> bool {
        let CheckError::Resolve(ResolveError::BadAttribute { limit, slot, problem: found }) =
            *error
        else {
            return false;
        };
        if let Some(AttributeSlot { metric_id, .. }) = handle.slots().get(usize::from(slot)) {
            self.service.denials().attributes.record(*metric_id, found, now.time);
            self.cells.rule(*metric_id).add(1);
            if let Some(limit) = limit.and_then(|index| handle.limits().get(usize::from(index)))
                && item.is_check()
            {
                loaded.outcome_sample.record_invalid(limit.id, self.cells.rule(*metric_id).count());
            }
            let cause = Cause::Attribute(*metric_id);
            let due = DueDenial { cause, index: limit, missing: Some(slot) };
            self.log_unusable_attribute(item, handle, due, now, loaded);
        }
        true
    }

    /// Records the outcome at index `outcome`. Call this once per request.
    pub(super) fn count(&mut self, item: ItemView<'_>, outcome: usize, loaded: &LoadedPolicy) {
        let stored = item.stored();
        let readings = item.requests.outcomes.readings(outcome);
        let charges = &item.requests.charges[stored.charges.clone()];
        let with_request = &|position, visit: &mut dyn FnMut(&Request<'_>)| {
            item.with_request(Some(position), visit);
        };

        match (&stored.operation, &item.requests.outcomes.list[outcome]) {
            (Operation::CheckOne { limit, .. }, batch::Outcome::Decided(decision)) => {
                let Some(handle) = item.handle(loaded) else { return };
                if charges.len() != 1 || readings.len() != 1 {
                    return;
                }
                let with_request = &|_, visit: &mut dyn FnMut(&Request<'_>)| {
                    item.with_all_parts(handle, &mut |part| visit(&part.request));
                };
                self.count_check(item, handle, item_label(stored, decision.verdict), loaded);
                if stored.is_from_share {
                    self.cells.share_decisions(handle.api_number()).add(1);
                }

                let applied_charges = AppliedCharges { handle, charges, readings, with_request };
                self.count_charges(applied_charges, &[*limit], decision, loaded);
            }
            (
                Operation::Check { resolved: Some(resolved), intent, .. },
                batch::Outcome::Decided(decision),
            ) if intent.charges() => {
                let Some(handle) = item.handle(loaded) else { return };
                let label = match decision.verdict {
                    Verdict::Allow if resolved.unmatched => cells::OutcomeLabel::Unmatched,
                    verdict => item_label(stored, verdict),
                };
                self.count_check(item, handle, label, loaded);
                if stored.is_from_share {
                    self.cells.share_decisions(handle.api_number()).add(1);
                }
                if let Some(rule) = resolved.rule {
                    self.count_rule(item, handle, rule, decision, loaded);
                }

                let applied_charges = AppliedCharges { handle, charges, readings, with_request };
                let limits = &item.requests.limits[resolved.limits()];
                self.count_charges(applied_charges, limits, decision, loaded);

                if let Some(unusable) = resolved.unusable_attribute {
                    self.count_shadow_unusable(item, handle, unusable, decision.now, loaded);
                }
            }
            (Operation::Check { .. }, batch::Outcome::Replayed(_)) => {
                if let Some(handle) = item.handle(loaded) {
                    self.count_check(item, handle, cells::OutcomeLabel::Allow, loaded);
                }
            }
            (Operation::Amend { amend: Amend::AddCost, .. }, batch::Outcome::Amended(_)) => {
                self.count_report(item, readings, loaded);
            }
            (Operation::UpdateReservation, _)
                if let Some(receipt) = item.requests.outcomes.receipt(outcome) =>
            {
                notify_on_settlement(&self.service, self.service.webhook_events(), receipt, loaded);
            }
            (_, batch::Outcome::Amended(_)) => {
                self.log_change(item, Some(outcome), loaded);
            }
            (Operation::CheckInline(intent), batch::Outcome::Decided(decision))
                if intent.charges() =>
            {
                self.count_inline(charges, readings, decision);
            }
            _ => {}
        }
    }

    /// Counts and logs a check with an unusable attribute for a limit in shadow mode.
    #[inline]
    fn count_shadow_unusable(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        unusable: UnusableAttribute,
        now: Now,
        loaded: &LoadedPolicy,
    ) {
        let Some(limit) = handle.limits().get(usize::from(unusable.limit)) else { return };
        self.cells.limit(limit.id.0).shadow_deny.add(1);

        let cause = Cause::Shadow(limit.id);
        let due = DueDenial { cause, index: Some(unusable.limit), missing: Some(unusable.slot) };
        self.log_unusable_attribute(item, handle, due, now, loaded);
    }

    #[inline]
    fn count_report(&mut self, item: ItemView<'_>, readings: &[Reading], loaded: &LoadedPolicy) {
        let charges = item.operands().charges;
        let with_request = &|position, visit: &mut dyn FnMut(&Request<'_>)| {
            item.with_request(Some(position), visit);
        };
        for charge in charges {
            // Count a chain's units once, on its first limit.
            if charge.on.chain_position().is_none_or(|chain_position| chain_position.rank == 0) {
                self.cells.limit(charge.limit.0).units.add(charge.cost);
            }
            // Local fallback and the Raft log both reset the fallback counter themselves.
            if charge.on == ChargeOn::Clear
                && item.stored().fallback_cause.is_none()
                && !self.service.is_in_cluster()
            {
                self.service.local_fallback().reset_counters(core::slice::from_ref(charge));
            }
        }

        let Some(handle) = item.handle(loaded) else { return };
        if self.cells.sampled_reports(handle.api_number()).increment() {
            self.sample_item(item, None, loaded);
        }

        let now = item.log_position().map_or_else(|| self.service.now(), |at| at.now);
        if let Some(error) = item.unusable_report_attribute() {
            self.count_unusable_attribute(item, handle, &CheckError::Resolve(error), now, loaded);
        }

        // The engine returns readings only for charges with counters. Local fallback returns one
        // for every charge.
        let has_all = readings.len() == charges.len();
        let read = charges
            .iter()
            .enumerate()
            .filter(|(_, charge)| has_all || charge.quota.storage() != CounterStorage::None);
        for ((position, charge), reading) in read.zip(readings) {
            // A report is never denied.
            let reading = Reading { fits: true, ..*reading };
            let source = ChargeSource { with_request, position };
            self.record_subject(handle, charge, &reading, source, loaded, now);
        }
    }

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
        if denials.should_log(Cause::Limit(LimitId::INLINE), decision.now.time)
            && let Some(reading) = decision.binding.and_then(|charge| readings.get(charge))
        {
            denials.log_inline_denial(reading);
        }
    }

    /// Records a reading for the top offenders and for webhook thresholds.
    #[inline(never)]
    fn record_subject(
        &mut self,
        handle: &Handle,
        charge: &Charge,
        reading: &Reading,
        source: ChargeSource<'_>,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        let subject = || source.subject(handle, charge, loaded, now);

        if OffenderRecorder::is_notable(reading) && !reading.is_on_standby() {
            self.offenders.record(charge, reading, &subject);
        }
        if handle.limits().has_notifications()
            && let Some(limit) = handle.limit(charge.limit)
        {
            let booked = booked_reading(&self.service.state, limit, charge, reading, now);
            self.service.webhook_events().check_thresholds(
                &limit.alerts.notify,
                charge,
                &booked,
                now,
                &subject,
            );
        }
    }

    /// Counts a sampled check for the busiest keys. A counter that all callers share is omitted,
    /// because it would always be the busiest.
    #[cold]
    #[inline(never)]
    fn sample_keys(
        &self,
        handle: &Handle,
        charges: &[Charge],
        with_request: WithRequest<'_>,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        let mut keyed = charges.iter().enumerate().filter(|(_, charge)| {
            charge.quota.kind() != Kind::Cap
                && handle.limit(charge.limit).is_some_and(|limit| !limit.keys.names().is_empty())
        });
        self.offenders.record_sample(&mut keyed, &|position, charge| {
            ChargeSource { with_request, position }.subject(handle, charge, loaded, now)
        });
    }

    /// Adds a counter change to the audit log. `outcome` is `None` if the outcome is unknown.
    #[cold]
    pub(super) fn log_change(
        &self,
        item: ItemView<'_>,
        outcome: Option<usize>,
        loaded: &LoadedPolicy,
    ) {
        if let Some(author) = item.author() {
            let describe = || describe_change(item, loaded, outcome);
            self.service.audit().push_counter_change(author, describe);
        }
    }

    /// Records the result of each charge of a check. Logs the limit that denied the check, and the
    /// shadow limits that would have.
    ///
    /// `limits` holds the index of each charge's limit in the handle.
    #[inline(always)]
    pub(super) fn count_charges(
        &mut self,
        applied_charges: AppliedCharges<'_>,
        limits: &[u16],
        decision: &Decision,
        loaded: &LoadedPolicy,
    ) {
        let AppliedCharges { handle, charges, readings, with_request } = applied_charges;
        let Decision { verdict, binding, now, .. } = *decision;
        if self.offenders.is_sample_due() {
            self.sample_keys(handle, charges, with_request, loaded, now);
        }

        for (position, (charge, reading)) in charges.iter().zip(readings).enumerate() {
            if OffenderRecorder::is_notable(reading) || handle.limits().has_notifications() {
                // Copy here, so that only this branch needs the reading in memory.
                let reading = *reading;
                let source = ChargeSource { with_request, position };
                self.record_subject(handle, charge, &reading, source, loaded, now);
            }

            let cells = self.cells.limit(charge.limit.0);
            if let Some(slot) = loaded.outcome_sample.slot(charge.limit, charge.key) {
                record_sampled_key(slot, reading.fits, reading.effect, verdict, cells);
            }
            let cause = match (reading.fits, reading.effect) {
                (_, Effect::Standby) => continue,
                (true, _) if verdict == Verdict::Allow => {
                    cells.allow.add(1);
                    cells.units.add(charge.paid_units(reading));
                    continue;
                }
                (true, _) => {
                    cells.denied_elsewhere.add(1);
                    // A limit that the denied request itself drained can be the binding one, which
                    // the response names.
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

            if !self.record_repeat_denial(cause, charge.key, loaded, now)
                && let Some(limit) =
                    limits.get(position).and_then(|index| handle.limits().get(usize::from(*index)))
            {
                let denied =
                    DeniedCharge { handle, limit, key: charge.key, with_request, position };
                self.record_denial(cause, &denied, loaded, now);
            }

            let denials = self.service.denials();
            if denials.should_log(cause, now.time) {
                let due = DueDenial { cause, index: limits.get(position).copied(), missing: None };
                with_request(position, &mut |request| {
                    denials.log_denial(handle, due, loaded, request);
                });
            }
        }
    }

    #[cold]
    fn log_unusable_attribute(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        due: DueDenial,
        now: Now,
        loaded: &LoadedPolicy,
    ) {
        if item.is_check() {
            self.record_keyless_denial(
                due.cause,
                handle,
                &|visit| item.with_unusable_request(visit),
                loaded,
                now,
            );
        }

        let denials = self.service.denials();
        if denials.should_log(due.cause, now.time) {
            item.with_unusable_request(|request| {
                denials.log_denial(handle, due, loaded, request);
            });
        }
    }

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
        self.cells.rule(rule.metric_id).add(1);
        if decision.verdict == Verdict::Allow {
            return;
        }

        let cause = Cause::Rule(rule.metric_id);
        self.record_keyless_denial(
            cause,
            handle,
            &|visit| item.with_rule_request(rule_index, visit),
            loaded,
            decision.now,
        );

        let denials = self.service.denials();
        if denials.should_log(cause, decision.now.time) {
            let due = DueDenial { cause, index: Some(rule_index), missing: None };
            item.with_rule_request(rule_index, |request| {
                denials.log_denial(handle, due, loaded, request);
            });
        }
    }
}

/// Counts a check for a sampled key, unless the limit is on standby or only another limit denied.
#[inline(never)]
fn record_sampled_key(
    slot: SampleSlot<'_>,
    fits: bool,
    effect: Effect,
    verdict: Verdict,
    cells: &cells::LimitCells,
) {
    let is_denied = match (verdict, effect) {
        (Verdict::Allow, Effect::Enforce | Effect::Shadow) => false,
        (Verdict::Deny, Effect::Enforce) if !fits => true,
        _ => return,
    };
    slot.record(is_denied, cells.allow.count() + cells.deny.count() + cells.shadow_deny.count());
}

/// Returns the metric label of a decided request. A local fallback allow is not exact, so it counts
/// as `Unavailable`.
#[inline]
fn item_label(item: &Item, verdict: Verdict) -> cells::OutcomeLabel {
    match verdict {
        Verdict::Allow if item.fallback_cause.is_some() => cells::OutcomeLabel::Unavailable,
        _ => verdict_label(verdict),
    }
}

#[inline]
pub(super) fn verdict_label(verdict: Verdict) -> cells::OutcomeLabel {
    match verdict {
        Verdict::Allow => cells::OutcomeLabel::Allow,
        Verdict::Deny => cells::OutcomeLabel::Deny,
    }
}
