//! The rules for reconciling a fallback response with what the log did.
//!
//! A node that cannot wait for the log responds anyway, but the log may still apply the request and
//! decide differently. The bill must match what the caller was told. Charging every local allow
//! afterwards would bill some requests twice, so the correction depends on both results. The
//! `deferred_writes` module replicates it.
//!
//! | the node | the log | action |
//! | --- | --- | --- |
//! | allowed | allowed | drop the [fallback units], because the table has them |
//! | allowed | allowed, in a later window or on another limit of a chain | refund, and charge afterwards |
//! | allowed | denied or not applied | charge its windows afterwards |
//! | allowed without counting | not charged | record a [gap] |
//! | denied | allowed | refund |
//! | failed an [amendment] | applied | record a gap, unless it has an idempotency key |
//! | any | unknown | record a gap, unless an idempotency key makes it safe to charge afterwards |
//!
//! A [permit] or reservation that the log granted is always ended, because no caller knows of it.
//!
//! [gap]: tollkeeper_engine::billing::totals::Gap
//! [fallback units]: crate::check::FallbackDecider
//! [amendment]: tollkeeper_engine::charge::Amend
//! [permit]: tollkeeper_engine::permit

use tollkeeper_engine::batch::{Command, Outcome, Outcomes, SubmitError};
use tollkeeper_engine::billing::payment::refund_by_link;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, Span, Window, from_epoch_secs, is_billed, to_epoch_secs,
};
use tollkeeper_engine::chain::are_linked;
use tollkeeper_engine::charge::{Amend, Charge, ChargeOn, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::local::{
    Correction, InDoubtRequest, LocalAdmission, LocalFallback, Resolution, TRUSTED_CLOCK_SKEW_MAX,
    UnchargedReason,
};
use tollkeeper_engine::numbering::{LimitIdEpoch, LimitNumbering};
use tollkeeper_engine::reservation::ReservationId;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::{Now, Timestamp, UtcTime};

use crate::{Consensus, Core, LoadedPolicy};

use super::billing::estimate_calendar;
use super::billing::names::emit_missing_names;
use super::provisional_times::DatedTotal;
use super::request::ItemView;

/// A request that was responded to without an outcome from the log.
pub(super) struct UnreconciledRequest {
    command: Command,
    /// The numbering that the limit ids in the charges belong to.
    limit_id_epoch: LimitIdEpoch,
    charges: Vec<Charge>,
    /// The charges whose limits keep totals, and that have a cost or are adjusted or reserved.
    pub(super) billable: Vec<Charge>,
    /// What the caller was told. `None` for an error that is not a verdict.
    sent_verdict: Option<Verdict>,
    /// What was charged to local fallback counters.
    pub(super) admission: Option<LocalAdmission>,
    /// Whether the client will not retry automatically.
    pub(super) is_last_attempt: bool,
    /// Whether the request was refused because the table, or one of its limits, had no capacity for
    /// a new counter.
    pub(super) lacks_memory: bool,
    /// The seconds from submission to response.
    pub(super) span: Span,
    /// The time of the response on the system clock. Set only if that clock is ahead of the node's
    /// time, and [`Self::adjust_to_system_clock`] could not adopt it.
    system_clock_second: Option<u32>,
    /// The node's time of the response. Set only if the system clock was adopted instead, and that
    /// put the request in another window.
    node_second: Option<u32>,
    /// When the wait for the outcome ended, on the later of the two clocks. 0 if there was no wait.
    pub(super) awaited_until: u32,
    /// See [`InDoubtRequest::at`].
    in_doubt_since: Timestamp,
    /// The calendar time of the response.
    responded_at: UtcTime,
    /// Encoded events that name the request's totals.
    pub(super) name_events: Vec<u8>,
}

/// What the log did with a request.
#[derive(Clone, Copy)]
pub(super) enum LogOutcome<'a> {
    Charged(AppliedCharge<'a>),
    /// An earlier attempt with the same idempotency key was charged.
    Replayed,
    Denied,
    /// The request was not applied, and never will be.
    NotApplied,
    Unknown,
}

/// The result of a request that the log charged.
#[derive(Clone, Copy)]
pub(super) struct AppliedCharge<'a> {
    /// `None` for an amendment.
    decision: Option<&'a Decision>,
    readings: &'a [Reading],
    reservation: Option<ReservationId>,
    now: Now,
}

impl<'a> LogOutcome<'a> {
    /// Returns the outcome of the command at index `number` of a batch.
    pub(super) fn from_outcomes(
        outcomes: Result<&'a Outcomes, SubmitError>,
        number: usize,
    ) -> Self {
        let outcomes = match outcomes {
            Ok(outcomes) => outcomes,
            Err(SubmitError::UnknownOutcome) => return Self::Unknown,
            Err(_) => return Self::NotApplied,
        };
        let decision = match outcomes.list.get(number) {
            Some(Outcome::Decided(decision)) if decision.verdict == Verdict::Deny => {
                return Self::Denied;
            }
            Some(Outcome::Decided(decision)) => Some(decision),
            Some(Outcome::Amended(_)) => None,
            Some(Outcome::Replayed(_)) => return Self::Replayed,
            _ => return Self::NotApplied,
        };

        let reservation = outcomes.receipt(number).map(|receipt| receipt.id);
        Self::Charged(AppliedCharge {
            decision,
            readings: outcomes.readings(number),
            reservation,
            now: outcomes.now,
        })
    }
}

impl AppliedCharge<'_> {
    /// Returns the charges whose units the log has taken.
    fn paid_charges(&self, charges: &[Charge]) -> Vec<Charge> {
        let mut paid = Vec::new();
        for (position, charge) in charges.iter().enumerate() {
            // A split chain pays as a whole.
            let pays = self.readings.get(position).is_some_and(Reading::is_payer)
                || charge.on.split_chain().is_some();
            let is_always_charged = self.decision.is_none() || charge.on.is_retroactive();
            if is_always_charged || (pays && is_charged_by_checks(charge)) {
                paid.push(*charge);
            }
        }
        paid
    }

    /// Returns whether a later limit in the charge's split chain paid part of the cost.
    fn spills_over(&self, charge: &Charge, charges: &[Charge]) -> bool {
        let rank = |charge: &Charge| charge.on.chain_position().map(|position| position.rank);
        let mut paying =
            charges.iter().zip(self.readings).filter(|(_, reading)| reading.is_payer());
        charge.is_payment()
            && paying.any(|(other, _)| are_linked(other, charge) && rank(other) > rank(charge))
    }

    /// Returns whether the log charged `charge` as a fallback limit of a split chain.
    ///
    /// The caller can refund the request before the log applies it. That refund comes off an
    /// earlier limit, and need not free any units there: a grant may have expired, or a plan may be
    /// above its quota. Only a late charge checks for such a refund.
    fn may_follow_its_refund(&self, charge: &Charge, charges: &[Charge]) -> bool {
        let is_fallback = charge.on.chain_position().is_some_and(|position| position.rank > 0);
        let mut links = charges.iter().zip(self.readings);
        is_fallback
            && charge.on.split_chain().is_some()
            && links.any(|(other, reading)| other.on == charge.on && reading.is_payer())
    }

    /// Returns when the log charged the request, in seconds of calendar time.
    fn second(&self) -> u32 {
        to_epoch_secs(self.now.calendar())
    }
}

impl UnreconciledRequest {
    /// Captures an item that this node has just responded to.
    pub(super) fn new(
        core: &Core,
        item: ItemView<'_>,
        loaded: &LoadedPolicy,
        sent_verdict: Option<Verdict>,
        admission: Option<LocalAdmission>,
        now: Now,
    ) -> Self {
        let totals = core.state.totals();
        let command = item.command();
        let charges = item.charges().to_vec();
        let moves_units_without_cost = match command {
            Command::Amend { amend, .. } => amend.is_adjustment(),
            _ => matches!(command, Command::Reservation { .. }),
        };
        let is_billable = |charge: &Charge| {
            totals.series_of(charge.limit).is_some()
                && (charge.cost > 0 || moves_units_without_cost)
        };

        let mut name_events = Vec::new();
        emit_missing_names(item, loaded, totals, now, &mut |event| event.encode(&mut name_events));

        let mut request = Self {
            command,
            limit_id_epoch: loaded.policy.numbering().epoch,
            billable: charges.iter().copied().filter(is_billable).collect(),
            charges,
            sent_verdict,
            admission,
            is_last_attempt: item.is_last_attempt(),
            lacks_memory: false,
            span: Span::at(to_epoch_secs(now.calendar())),
            system_clock_second: None,
            node_second: None,
            awaited_until: 0,
            in_doubt_since: match command.id() {
                Some(RequestId::Numbered { .. }) => core.clock.sweep_time(0).time,
                _ => now.time,
            },
            responded_at: core.log().map_or(now.calendar(), |log| estimate_calendar(log, now)),
            name_events,
        };
        if let Some(log) = core.log() {
            request.adjust_to_system_clock(log);
        }
        request
    }

    /// Converts the limit ids to `numbering`.
    pub(super) fn renumber(&mut self, numbering: &LimitNumbering) {
        numbering.renumber(&mut self.charges, self.limit_id_epoch);
        numbering.renumber(&mut self.billable, self.limit_id_epoch);
        if let Some(admission) = &mut self.admission {
            admission.renumber(numbering, self.limit_id_epoch);
        }
        self.limit_id_epoch = numbering.epoch;
    }

    fn is_reservation(&self) -> bool {
        matches!(self.command, Command::Reservation { .. })
    }

    /// Returns whether `charge` was counted in a local fallback counter.
    fn is_admitted(&self, charge: &Charge) -> bool {
        self.admission.as_ref().is_some_and(|admission| admission.has_charge_for(charge))
    }

    /// Dates the response by the system clock, if that is ahead of the node's time and plausible.
    ///
    /// A node's time follows its last log entry, so it lags if the node started without its peers
    /// or is still applying old entries.
    fn adjust_to_system_clock(&mut self, log: &dyn Consensus) {
        let node_second = self.span.to;
        let system_second = to_epoch_secs(log.system_clock());
        if system_second <= node_second {
            return;
        }

        let is_outdated = !log.has_caught_up();
        let has_same_windows = self.windows_at(system_second).eq(self.windows_at(node_second));
        if let Some(admission) = self.admission.as_mut().filter(|_| has_same_windows) {
            // Unless the node's time is known to be outdated, either clock may be the right one.
            let from = if is_outdated { system_second } else { node_second };
            admission.record_served_during(Span { from, to: system_second });
        }

        let is_trusted = system_second - node_second <= TRUSTED_CLOCK_SKEW_MAX || is_outdated;
        if !is_trusted || self.windows_at(system_second).any(|window| window.is_none()) {
            self.system_clock_second = Some(system_second);
            return;
        }

        if !has_same_windows {
            self.node_second = Some(node_second);
            if let Some(admission) = &mut self.admission {
                admission.move_to(system_second);
            }
        }
        self.span = Span::at(system_second);
    }

    /// For each billable charge that has windows, returns its window at `second`, or `None` if that
    /// window is not known.
    fn windows_at(&self, second: u32) -> impl Iterator<Item = Option<Window>> {
        let windowed = self.billable.iter().filter(|charge| Window::resolved_for(charge).is_some());
        windowed.map(move |charge| Window::charged_at(charge, second))
    }

    /// Returns the span from the request to its charge in the log.
    fn span_until(&self, charged: &AppliedCharge<'_>) -> Span {
        Span { from: self.span.from.min(charged.second()), to: charged.second() }
    }

    /// Returns whether the log charged a later window than the one in which the request was served.
    fn is_charged_later(&self, charge: &Charge, charged: &AppliedCharge<'_>) -> bool {
        Window::at(charge, charged.second()) > Window::at(charge, self.span.to)
    }

    /// Returns why the total for a billable charge may differ from what was served despite all
    /// corrections, or `None` if it will be exact.
    pub(super) fn gap_cause(
        &self,
        charge: &Charge,
        log_outcome: LogOutcome<'_>,
    ) -> Option<GapCause> {
        let has_id = self.command.id().is_some();
        let may_be_charged = matches!(log_outcome, LogOutcome::Charged(_) | LogOutcome::Unknown);
        let is_served = match (self.command, self.sent_verdict) {
            (Command::Amend { amend: Amend::Set(_), .. }, _) => return None,
            // The caller will retry.
            (_, None | Some(Verdict::Deny)) if has_id && !self.is_last_attempt => return None,
            (_, None) if has_id => return None,
            (_, None) if may_be_charged => return Some(GapCause::InDoubt),
            (Command::Amend { amend, .. }, _) => amend == Amend::AddCost,
            (_, None) => false,
            (_, Some(verdict)) => is_charged_by_checks(charge) && is_billed(charge, verdict),
        };

        if !is_served {
            // A limit that is charged `Always` uses quota even for a denial. No refund can remove
            // the units from the total and leave that quota used.
            let is_counted =
                charge.on == ChargeOn::Always && (may_be_charged || self.is_admitted(charge));
            let is_lost = match log_outcome {
                LogOutcome::Unknown => true,
                // Whether the first attempt fit a limit in shadow mode is unknown.
                LogOutcome::Replayed => charge.effect == Effect::Shadow,
                _ => false,
            };
            let cause = if self.sent_verdict == Some(Verdict::Deny) {
                GapCause::MaybeUnrefunded
            } else {
                GapCause::InDoubt
            };
            return (is_counted || is_lost).then_some(cause);
        }
        if self.sent_verdict == Some(Verdict::Deny) && has_id {
            // The cost is retroactive, so each attempt of a denied request may bill it.
            return Some(GapCause::InDoubt);
        }

        let is_same_chain = |other: &&Charge| are_linked(other, charge);
        let payers = || self.charges.iter().filter(is_same_chain);
        let is_counted = match log_outcome {
            _ if self.is_reservation() => false,
            LogOutcome::Denied if charge.on == ChargeOn::Always => false,
            _ if payers().any(|payer| self.is_admitted(payer)) => true,
            LogOutcome::Charged(charged) => {
                charged.paid_charges(&self.charges).iter().any(|paid| is_same_chain(&paid))
                    && !self.is_charged_later(charge, &charged)
            }
            LogOutcome::Replayed => true,
            LogOutcome::Denied => charge.on.is_retroactive(),
            LogOutcome::NotApplied | LogOutcome::Unknown => false,
        };
        let cause = if self.lacks_memory { GapCause::NoCapacity } else { GapCause::Uncounted };
        (!is_counted).then_some(cause)
    }

    /// Queues corrections for what the log granted but the caller did not get: the units of a
    /// denied request, a reservation or a permit.
    fn undo(&self, log_outcome: LogOutcome<'_>, local: &mut LocalFallback) {
        let charged = match log_outcome {
            LogOutcome::Charged(charged) if charged.decision.is_some() => Some(charged),
            LogOutcome::Replayed => None,
            _ => return,
        };

        let span = charged.map_or(self.span, |charged| self.span_until(&charged));
        let is_denied = self.sent_verdict == Some(Verdict::Deny);
        let refunds = match charged {
            // A reservation ends as a whole.
            _ if self.is_reservation() => {
                self.billable.iter().map(|charge| Charge { cost: 0, ..*charge }).collect()
            }
            Some(charged) => {
                let mut paid = charged.paid_charges(&self.charges);
                paid.retain(is_refundable);
                refund_by_link(&mut paid, &self.charges, charged.readings);
                paid
            }
            None => self.guaranteed_refunds(),
        };

        if let Some(RequestId::Key(id)) = self.command.id()
            && (is_denied || self.is_reservation())
        {
            return local.enqueue_correction(Correction::Revoke {
                charges: refunds,
                id,
                span,
                is_replay: charged.is_none(),
            });
        }

        let Some(charged) = charged else { return };
        if let Some(id) = charged.reservation {
            local.enqueue_correction(Correction::Cancel { id, charges: refunds, span });
        } else if is_denied {
            for refund in Correction::refunds(&refunds, charged.now.time, span) {
                local.enqueue_correction(refund);
            }
        }
        if let Some(permit) = charged.decision.and_then(|decision| decision.permit) {
            local.enqueue_correction(Correction::Release(permit.id));
        }
    }

    /// Returns the refundable charges of enforced limits. Any attempt that the log allowed has paid
    /// them, except on limits of a chain that were not needed.
    fn guaranteed_refunds(&self) -> Vec<Charge> {
        let is_guaranteed =
            |charge: &Charge| is_refundable(charge) && charge.effect == Effect::Enforce;
        self.charges.iter().copied().filter(is_guaranteed).collect()
    }

    /// Returns what to look for in the log, if an attempt with the same idempotency key may have
    /// been applied without the caller learning of it.
    fn in_doubt_request(&self, log_outcome: LogOutcome<'_>) -> Option<InDoubtRequest> {
        let (Command::Check { id: Some(id), .. } | Command::Reservation { id: Some(id), .. }) =
            self.command
        else {
            return None;
        };
        if !self.is_last_attempt || matches!(log_outcome, LogOutcome::Charged(_)) {
            return None;
        }

        let is_denied = self.sent_verdict == Some(Verdict::Deny);
        // If the clocks disagree, the later one keeps more requests in doubt.
        let latest_second = self.system_clock_second.unwrap_or(self.span.to);
        let denied_at = self.responded_at.max(from_epoch_secs(latest_second));
        let in_doubt_request = |charges| InDoubtRequest {
            id,
            charges,
            at: self.in_doubt_since,
            denied_at,
            second: self.span.to,
        };
        if let RequestId::Key(_) = id {
            return (is_denied && !self.billable.is_empty())
                .then(|| in_doubt_request(self.billable.clone()));
        }

        let has_permit =
            self.charges.iter().any(|charge| charge.quota.storage() == CounterStorage::Permits);
        if is_denied && !self.is_reservation() {
            return Some(in_doubt_request(self.guaranteed_refunds()));
        }
        has_permit.then(|| in_doubt_request(Vec::new()))
    }

    /// Refunds the units that the log charged to another limit or a later window than this node
    /// did, and defers the node's own charges in their place.
    fn move_units(&mut self, charged: &AppliedCharge<'_>, local: &mut LocalFallback, now: Now) {
        let paid = charged.paid_charges(&self.charges);
        let is_paid = |charge: &Charge| paid.iter().any(|paid| paid.key == charge.key);
        let mut moved = Vec::new();
        for charge in self.charges.iter().filter(|charge| self.is_admitted(charge)) {
            let is_linked = |other: &Charge| are_linked(other, charge);
            if self.billable.iter().any(is_linked)
                && (!is_paid(charge)
                    || charged.spills_over(charge, &self.charges)
                    || charged.may_follow_its_refund(charge, &self.charges)
                    || self.is_charged_later(charge, charged))
            {
                moved.extend(
                    self.charges.iter().filter(|other| is_linked(other)).map(|other| other.key),
                );
            }
        }

        // A request that was allowed without being counted leaves a gap in its own window, and must
        // not add to the next one.
        for charge in self.billable.iter().filter(|_| !self.is_reservation()) {
            if self.is_charged_later(charge, charged)
                && self.gap_cause(charge, LogOutcome::Charged(*charged))
                    == Some(GapCause::Uncounted)
            {
                let links = self.charges.iter().filter(|other| are_linked(other, charge));
                moved.extend(links.map(|other| other.key));
            }
        }

        let mut refunded: Vec<Charge> = paid
            .into_iter()
            .filter(|charge| moved.contains(&charge.key) && has_units(charge))
            .collect();
        refund_by_link(&mut refunded, &self.charges, charged.readings);
        for refund in Correction::refunds(&refunded, charged.now.time, self.span_until(charged)) {
            local.enqueue_correction(refund);
        }
        if let Some(admission) = &mut self.admission {
            local.reconcile(
                admission.split_off(|charge| moved.contains(&charge.key)),
                Resolution::Deferred(None),
                now,
            );
        }
    }

    /// Returns what becomes of the units in the local fallback counters.
    fn resolution(&self, log_outcome: LogOutcome<'_>) -> Resolution {
        let id = self.command.id();
        // A deferred charge marks its idempotency key as completed, which would make a denied
        // request look as if it had been allowed.
        let may_charge = self.sent_verdict != Some(Verdict::Deny) || id.is_none();
        match log_outcome {
            LogOutcome::Denied if may_charge => Resolution::Denied(id),
            LogOutcome::Charged(_) | LogOutcome::Replayed | LogOutcome::Denied => {
                Resolution::Charged
            }
            _ if !may_charge || !self.is_last_attempt => {
                Resolution::Uncharged(UnchargedReason::Retried)
            }
            LogOutcome::Unknown if id.is_none() => {
                Resolution::Uncharged(UnchargedReason::UnknownOutcome)
            }
            LogOutcome::Unknown | LogOutcome::NotApplied => Resolution::Deferred(id),
        }
    }

    /// Returns whether the log may have charged a later window than that of the response, by the
    /// second `charged_by`, in a way that [`Self::move_units`] does not undo.
    fn may_stay_in_later_window(
        &self,
        charge: &Charge,
        log_outcome: LogOutcome<'_>,
        charged_by: u32,
    ) -> bool {
        let may_stay = match log_outcome {
            LogOutcome::Charged(_) => {
                self.sent_verdict != Some(Verdict::Allow) && charge.on.is_retroactive()
            }
            LogOutcome::Unknown => true,
            _ => false,
        };
        may_stay && Window::at(charge, charged_by) > Window::at(charge, self.span.to)
    }

    /// Records a gap for each total that may be inexact, and returns whether there was any.
    fn record_gaps(
        &self,
        log_outcome: LogOutcome<'_>,
        local: &mut LocalFallback,
        now: Now,
    ) -> bool {
        let charged_by = match log_outcome {
            LogOutcome::Charged(charged) => charged.second(),
            LogOutcome::Unknown => to_epoch_secs(now.calendar()),
            _ => self.span.to,
        };
        // If the outcome is unknown, the log may have charged at any time during the wait. `now`
        // need not show that time, because the node may still be catching up.
        let is_unknown = matches!(log_outcome, LogOutcome::Unknown);
        let latest_second = self.system_clock_second.unwrap_or(self.span.to);
        let waited_secs =
            if is_unknown { self.awaited_until.saturating_sub(latest_second) } else { 0 };
        let during_wait = |from| Span { from, to: from + waited_secs };
        let span = self.span.union(during_wait(self.span.to)).union(Span::at(charged_by));
        let charged_by =
            if is_unknown { charged_by.max(during_wait(latest_second).to) } else { charged_by };

        let mut has_gaps = false;
        for charge in &self.billable {
            let window_at = |second| Window::charged_at(charge, second);
            // The node counted the charge in a window that may already have ended.
            let is_misplaced = self.is_admitted(charge)
                && self
                    .system_clock_second
                    .is_some_and(|second| window_at(second) != window_at(self.span.to));
            let cause = match self.gap_cause(charge, log_outcome) {
                _ if is_misplaced => Some(GapCause::InDoubt),
                None if self.command.id().is_some() => None,
                None | Some(GapCause::Uncounted)
                    if self.may_stay_in_later_window(charge, log_outcome, charged_by) =>
                {
                    Some(GapCause::InDoubt)
                }
                cause => cause,
            };
            if let Some(cause) = cause {
                let is_uncounted = cause == GapCause::Uncounted;
                let span = if is_uncounted { self.span } else { span };
                local.record_gap(&[*charge], Gap { cause, span });
                if let Some(second) = self.system_clock_second {
                    let span = if is_uncounted { Span::at(second) } else { during_wait(second) };
                    local.record_gap(&[*charge], Gap { cause, span });
                }
                has_gaps = true;
            }
        }
        has_gaps
    }

    /// Returns the totals that are wrong, or have a misplaced gap, if the response has a wrong
    /// date.
    pub(super) fn dated_totals(&self, log_outcome: LogOutcome<'_>) -> Vec<DatedTotal> {
        let mut totals = Vec::new();
        for charge in &self.billable {
            let scope = GapScope::for_charge(charge, self.span.to);
            let total = |cause| DatedTotal { epoch: self.limit_id_epoch, scope, cause };
            totals.extend(self.gap_cause(charge, log_outcome).map(|cause| total(Some(cause))));
            // An earlier attempt of a denied request may have been charged.
            let may_have_units = self.is_admitted(charge)
                || self.command.id().is_some()
                || !matches!(log_outcome, LogOutcome::NotApplied | LogOutcome::Denied);
            totals.extend(may_have_units.then(|| total(None)));
        }
        totals
    }

    /// Records gaps, queues corrections and resolves the fallback units, according to
    /// `log_outcome`.
    pub(super) fn reconcile(
        mut self,
        log_outcome: LogOutcome<'_>,
        local: &mut LocalFallback,
        now: Now,
    ) {
        self.renumber(local.numbering());
        let has_gaps = self.record_gaps(log_outcome, local, now);
        let mut needs_names = has_gaps || self.sent_verdict != Some(Verdict::Deny);
        if let Some(from) = self.node_second.filter(|_| needs_names) {
            local.record_machine_clock_use(&self.billable, Span { from, to: self.span.to });
        }

        self.undo(log_outcome, local);
        if let Some(in_doubt_request) = self.in_doubt_request(log_outcome) {
            local.track_in_doubt(in_doubt_request);
        }
        if let LogOutcome::Charged(charged) = log_outcome
            && self.sent_verdict == Some(Verdict::Allow)
        {
            self.move_units(&charged, local, now);
        }

        if let Some(mut admission) = self.admission.take() {
            needs_names |= !admission.is_empty();
            admission.record_requested_at(self.span.from);
            let resolution = self.resolution(log_outcome);
            if let Resolution::Deferred(id) = resolution {
                debug_assert_eq!(id, self.command.id(), "a late charge has its request's id");
                debug_assert!(
                    id.is_some() || matches!(log_outcome, LogOutcome::NotApplied),
                    "only an id keeps a late charge from counting twice"
                );
            }
            local.reconcile(admission, resolution, now);
        }

        if needs_names {
            local.enqueue_events(&self.name_events);
        }
    }
}

/// Returns whether a check takes the units of `charge`. If not, only a report does.
pub(super) fn is_charged_by_checks(charge: &Charge) -> bool {
    !matches!(charge.on, ChargeOn::Report | ChargeOn::Clear)
}

/// Returns whether `charge` takes units from a counter or a balance.
fn has_units(charge: &Charge) -> bool {
    let has_counter =
        matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring);
    (has_counter || charge.is_prepaid()) && charge.cost > 0
}

/// Returns whether an allowed check takes units for `charge` that a denied check does not.
fn is_refundable(charge: &Charge) -> bool {
    has_units(charge) && !charge.counts_denials() && !charge.on.is_charged_after_serving()
}

#[cfg(test)]
mod tests;
