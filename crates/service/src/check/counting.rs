//! Records outcomes for operators: metrics, top offenders, the denial log, the audit log and
//! webhook thresholds. Nothing here changes an outcome.
//!
//! Denials are logged at most once per second for each cause. A sample of checks and reports goes to
//! `observe/activity/policy_coverage.rs`, which finds the limits and rules that never apply.

use core::hint::cold_path;
use core::ops::Range;

use tollkeeper_engine::batch;
use tollkeeper_engine::charge::{Amend, Charge, ChargeOn, Effect, LimitId};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::metrics::cells::{self, OutcomeLabel};
use tollkeeper_policy::{
    AttributeSlot, Handle, Limit, ResolveError, Resolved, SampleKind, Subject, UnusableAttribute,
};

use crate::observe::activity::{DueSample, OffenderRecorder, SampleSlot};
use crate::observe::denial_log::{Cause, DueDenial};
use crate::{CheckError, LoadedPolicy};

use super::billing::booked_thresholds::{booked_reading, notify_on_settlement};
use super::decide::Decider;
use super::request::{ItemView, Operation, Requests, WithRequest, describe_change};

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

    /// Records the outcomes of the finished requests at `indexes`. Call this once per request.
    #[inline(never)]
    pub(super) fn count(
        &mut self,
        requests: &Requests,
        indexes: Range<usize>,
        loaded: &LoadedPolicy,
    ) {
        for (item, outcome) in requests.finished(indexes) {
            if let Operation::Check { resolved: Some(resolved), intent, .. } = item.operation()
                && let batch::Outcome::Decided(decision) = item.engine_outcome(outcome)
                && intent.charges()
                && let Some(handle) = item.handle(loaded)
            {
                let readings = item.readings_at(outcome);
                self.count_decision(item, handle, resolved, decision, readings, loaded);
            } else {
                cold_path();
                self.count_uncommon(item, outcome, loaded);
            }
        }
    }

    #[inline(always)]
    fn count_decision(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        resolved: &Resolved,
        decision: &Decision,
        readings: &[Reading],
        loaded: &LoadedPolicy,
    ) {
        let label = match decision.verdict {
            Verdict::Deny if item.next_attempt().is_some() => return,
            Verdict::Deny => OutcomeLabel::Deny,
            Verdict::Allow if resolved.unmatched => OutcomeLabel::Unmatched,
            // A local fallback allow is not exact.
            Verdict::Allow if item.has_fallen_back() => OutcomeLabel::Unavailable,
            Verdict::Allow => OutcomeLabel::Allow,
        };
        self.count_check(item, handle, label, loaded);
        if item.is_from_share() {
            self.cells.share_decisions(handle.api_number()).add(1);
        }
        if let Some(rule) = resolved.rule {
            self.count_rule(item, handle, rule, decision, loaded);
        }
        self.count_charges(item, handle, decision, readings, loaded);
        if let Some(unusable) = resolved.unusable_attribute {
            self.count_shadow_unusable(item, handle, unusable, decision.now, loaded);
        }
    }

    #[inline(never)]
    fn count_uncommon(&mut self, item: ItemView<'_>, outcome: usize, loaded: &LoadedPolicy) {
        match (item.operation(), item.engine_outcome(outcome)) {
            (Operation::Check { .. }, batch::Outcome::Replayed(_)) => {
                if let Some(handle) = item.handle(loaded) {
                    self.count_check(item, handle, OutcomeLabel::Allow, loaded);
                }
            }
            (Operation::Amend { amend: Amend::AddCost, .. }, batch::Outcome::Amended(_)) => {
                self.count_report(item, item.readings(), loaded);
            }
            (Operation::UpdateReservation, _) if let Some(receipt) = item.receipt() => {
                notify_on_settlement(&self.service, self.service.webhook_events(), receipt, loaded);
            }
            (Operation::Release(_), _) => self.service.permit_queue().wake(),
            (_, batch::Outcome::Amended(_)) => self.log_change(item, Some(outcome), loaded),
            (Operation::CheckInline(intent), batch::Outcome::Decided(decision))
                if intent.charges() =>
            {
                self.count_inline(item.charges(), item.readings(), decision);
            }
            _ => {}
        }
    }

    /// Counts a check's outcome, and samples the check if a sample is due.
    #[inline]
    pub(super) fn count_check(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        outcome: OutcomeLabel,
        loaded: &LoadedPolicy,
    ) {
        if self.cells.record_check(handle.api_number(), outcome) {
            self.sample_coverage(item, handle, Some(outcome), loaded);
        }
    }

    /// Passes an item to policy coverage. `outcome` is `None` for a report.
    #[cold]
    #[inline(never)]
    fn sample_coverage(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        outcome: Option<OutcomeLabel>,
        loaded: &LoadedPolicy,
    ) {
        let Self { service, cells: worker, scratch, .. } = self;
        let (sample_kind, cell) = match outcome {
            Some(outcome) => (SampleKind::Check, worker.checks(handle.api_number(), outcome)),
            None => (SampleKind::Report, worker.sampled_reports(handle.api_number())),
        };

        let due = DueSample { policy: &loaded.policy, handle, sample_kind, worker, cell };
        service.sampler().sample(&due, &mut |policy_coverage| {
            // Only overrides depend on the time here.
            let now = loaded.has_overrides().then(|| service.now());
            let context = loaded.context(now.unwrap_or_default());
            item.with_all_parts(&mut |part| {
                policy_coverage.observe(handle, part, sample_kind, &context, scratch)
            });
        });
    }

    /// Counts and logs a check with an unusable attribute for a limit in shadow mode.
    #[cold]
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
        let charges = item.charges();
        for charge in charges {
            // Count a chain's units once, on its first limit.
            if charge.on.chain_position().is_none_or(|chain_position| chain_position.rank == 0) {
                self.cells.limit(charge.limit.0).units.add(charge.cost);
            }
            // Local fallback and the Raft log both reset the fallback counter themselves.
            if charge.on == ChargeOn::Clear
                && !item.has_fallen_back()
                && !self.service.is_in_cluster()
            {
                self.service.local_fallback().reset_counters(core::slice::from_ref(charge));
            }
        }

        let Some(handle) = item.handle(loaded) else { return };
        if self.cells.sampled_reports(handle.api_number()).increment() {
            self.sample_coverage(item, handle, None, loaded);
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
        for ((position, _), reading) in read.zip(readings) {
            // A report is never denied.
            let reading = Reading { fits: true, ..*reading };
            self.record_subject(item, handle, position, &reading, loaded, now);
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
    #[inline(always)]
    fn record_subject(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        position: usize,
        reading: &Reading,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        let charge = &item.charges()[position];
        let subject = || subject_of(item, handle, position, loaded, now);

        if OffenderRecorder::is_notable(reading) && !reading.is_on_standby() {
            self.offenders.record(charge, reading, &subject);
        }
        if handle.limits().has_notifications() {
            self.check_thresholds(handle, charge, reading, now, &subject);
        }
    }

    #[inline(never)]
    fn check_thresholds(
        &self,
        handle: &Handle,
        charge: &Charge,
        reading: &Reading,
        now: Now,
        subject: &dyn Fn() -> Subject,
    ) {
        let Some(limit) = handle.limit(charge.limit) else { return };
        let booked = booked_reading(&self.service.state, limit, charge, reading, now);
        let thresholds = &limit.alerts.notify;
        self.service.webhook_events().check_thresholds(thresholds, charge, &booked, now, subject);
    }

    /// Counts a sampled check for the busiest keys. A counter that all callers share is omitted,
    /// because it would always be the busiest.
    #[cold]
    #[inline(never)]
    fn sample_keys(&self, item: ItemView<'_>, handle: &Handle, loaded: &LoadedPolicy, now: Now) {
        let charges = item.charges();
        let mut keyed = charges.iter().enumerate().filter(|(_, charge)| {
            charge.quota.kind() != Kind::Cap
                && handle.limit(charge.limit).is_some_and(|limit| !limit.keys.names().is_empty())
        });
        self.offenders.record_sample(&mut keyed, &|position, _| {
            subject_of(item, handle, position, loaded, now)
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

    /// Records the result of each charge of a check.
    #[inline(always)]
    fn count_charges(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        decision: &Decision,
        readings: &[Reading],
        loaded: &LoadedPolicy,
    ) {
        if self.offenders.is_sample_due() {
            self.sample_keys(item, handle, loaded, decision.now);
        }

        let verdict = decision.verdict;
        let charges = item.charges();
        for (position, reading) in readings.iter().enumerate() {
            let Some(charge) = charges.get(position) else { break };
            if OffenderRecorder::is_notable(reading) || handle.limits().has_notifications() {
                cold_path();
                self.record_subject(item, handle, position, reading, loaded, decision.now);
            }

            let cells = self.cells.limit(charge.limit.0);
            if let Some(slot) = loaded.outcome_sample.slot(charge.limit, charge.key) {
                record_sampled_key(slot, reading.fits, reading.effect, verdict, cells);
            }
            if reading.fits && verdict == Verdict::Allow && !reading.is_on_standby() {
                cells.allow.add(1);
                cells.units.add(charge.paid_units(reading));
                continue;
            }
            cold_path();
            let cause = match (reading.fits, reading.effect) {
                (_, Effect::Standby) => continue,
                (true, _) => {
                    cells.denied_elsewhere.add(1);
                    Cause::Limit(charge.limit)
                }
                (false, Effect::Enforce) => {
                    cells.deny.add(1);
                    Cause::Limit(charge.limit)
                }
                (false, Effect::Shadow) => {
                    cells.shadow_deny.add(1);
                    Cause::Shadow(charge.limit)
                }
            };
            // The response names the binding limit, even if the denied request itself drained it.
            if decision.binding == Some(position) || matches!(cause, Cause::Shadow(_)) {
                self.log_denial(item, handle, position, cause, loaded, &decision.now);
            }
        }
    }

    /// Records in the history and the log that the charge at `position` denied a check, or would
    /// have outside shadow mode.
    #[inline(always)]
    fn log_denial(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        position: usize,
        cause: Cause,
        loaded: &LoadedPolicy,
        now: &Now,
    ) {
        let key = item.charges()[position].key;
        if !self.record_repeat_denial(cause, key, loaded, *now) {
            self.record_first_denial(item, handle, position, cause, loaded, *now);
        }

        let denials = self.service.denials();
        if denials.should_log(cause, now.time) {
            cold_path();
            let index = item.limits().get(position).copied();
            let due = DueDenial { cause, index, missing: None };
            item.with_request(Some(position), |request| {
                denials.log_denial(handle, due, loaded, request);
            });
        }
    }

    /// Records the denial of a key that the history's current tally lacks.
    #[cold]
    #[inline(never)]
    fn record_first_denial(
        &mut self,
        item: ItemView<'_>,
        handle: &Handle,
        position: usize,
        cause: Cause,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        let Some(&index) = item.limits().get(position) else { return };
        let Some(limit) = handle.limits().get(usize::from(index)) else { return };
        let with_request: WithRequest<'_> =
            &|position, visit| item.with_request(Some(position), visit);
        let key = item.charges()[position].key;
        let denied = DeniedCharge { handle, limit, key, with_request, position };
        self.record_denial(cause, &denied, loaded, now);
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

    #[cold]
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
#[cold]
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

/// Describes the customer of the item's charge at `position`.
fn subject_of(
    item: ItemView<'_>,
    handle: &Handle,
    position: usize,
    loaded: &LoadedPolicy,
    now: Now,
) -> Subject {
    item.with_request(Some(position), |request| {
        handle.subject(&item.charges()[position], request, &loaded.context(now))
    })
}
