//! Finds what makes the log agree with an answer that this node gave without it. `arrears.rs` sends
//! that.
//!
//! A request may be on its way through the log when the node answers it. When its outcome comes:
//!
//! | the node | the log | what follows |
//! | --- | --- | --- |
//! | allowed | allowed | the [private units] go, because the table has them |
//! | allowed | allowed, in a later window or by another link | a refund, and a charge afterwards |
//! | allowed | denied, or did not perform it | its windows are charged afterwards |
//! | passed it uncounted | did not charge it | a [gap] |
//! | denied | allowed | a refund |
//! | gave an error for an [amendment] | performed it | a gap, unless it has a request id |
//! | any | never says | a gap, unless a request id makes it safe to charge afterwards |
//!
//! A [permit] or a reservation that the log gave is always ended, because nobody was told of it.
//!
//! [gap]: tollkeeper_engine::billing::totals::Gap
//! [private units]: crate::check::FallbackDecider
//! [amendment]: tollkeeper_engine::charge::Amend
//! [permit]: tollkeeper_engine::permit

use tollkeeper_engine::batch::{Command, Outcome, Outcomes, SubmitError};
use tollkeeper_engine::billing::payment::refund_by_link;
use tollkeeper_engine::billing::totals::{Gap, GapCause, Span, Window, is_billed, to_epoch_secs};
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
use tollkeeper_engine::time::{Now, Timestamp};

use crate::{Consensus, Core, LoadedPolicy};

use super::billing::names::emit_missing_names;
use super::request::ItemView;

/// A request whose caller got an answer that is not the log's.
pub(super) struct UnreconciledRequest {
    command: Command,
    /// The edition of the numbers in its charges.
    limit_id_epoch: LimitIdEpoch,
    charges: Vec<Charge>,
    /// The charges whose limits keep totals, and that have a cost, or are adjusted or reserved.
    pub(super) billable: Vec<Charge>,
    /// The verdict that the caller got. `None`: it got an error.
    sent_verdict: Option<Verdict>,
    pub(super) admission: Option<LocalAdmission>,
    /// Whether its client will not send it again by itself.
    pub(super) is_last_attempt: bool,
    /// Whether it got no exact decision because one of its limits had no memory.
    pub(super) lacks_memory: bool,
    /// From the request to its answer.
    pub(super) span: Span,
    /// When the answer was given by the machine's clock. It is set only if that clock is ahead of
    /// the node's time, and [`UnreconciledRequest::adjust_to_system_clock`] could not date the answer by it.
    system_clock_second: Option<u32>,
    /// When the answer was given by the node's time. It is set only if the answer is dated by the
    /// machine's clock instead, and so counts in another window.
    node_second: Option<u32>,
    /// See [`InDoubtRequest::at`].
    in_doubt_since: Timestamp,
    /// The notes that name its totals.
    pub(super) name_events: Vec<u8>,
}

/// What the log has made of an [`UnreconciledRequest`] request.
#[derive(Clone, Copy)]
pub(super) enum LogOutcome<'a> {
    /// The log has charged the request.
    Charged(AppliedCharge<'a>),
    /// The log has allowed the request as a repeat.
    Replayed,
    Denied,
    /// The log has not performed the request, and never will.
    NotApplied,
    Unknown,
}

/// What the log has given to a request that it charged.
#[derive(Clone, Copy)]
pub(super) struct AppliedCharge<'a> {
    /// `None` for an amendment.
    decision: Option<&'a Decision>,
    readings: &'a [Reading],
    reservation: Option<ReservationId>,
    now: Now,
}

impl<'a> LogOutcome<'a> {
    /// What came of the command with this index.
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
    /// Those of the request's charges whose units the log has taken.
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

    /// Whether a later link of a charge's split chain has paid a part.
    fn spills_over(&self, charge: &Charge, charges: &[Charge]) -> bool {
        let rank = |charge: &Charge| charge.on.chain_position().map(|position| position.rank);
        let mut paying =
            charges.iter().zip(self.readings).filter(|(_, reading)| reading.is_payer());
        charge.is_payment()
            && paying.any(|(other, _)| are_linked(other, charge) && rank(other) > rank(charge))
    }

    /// When the log charged the request, in seconds of calendar time.
    fn second(&self) -> u32 {
        to_epoch_secs(self.now.calendar())
    }
}

impl UnreconciledRequest {
    /// Describes an item that this node has just answered.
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
        let charges = item.operands().charges.to_vec();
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
            in_doubt_since: match command.id() {
                Some(RequestId::Numbered { .. }) => core.clock.sweep_time(0).time,
                _ => now.time,
            },
            name_events,
        };
        if let Some(log) = core.log() {
            request.adjust_to_system_clock(log);
        }
        request
    }

    /// Gives its charges the numbers that their limits have now.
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

    fn is_admitted(&self, charge: &Charge) -> bool {
        self.admission.as_ref().is_some_and(|admission| admission.has_charge_for(charge))
    }

    /// Dates the answer by the machine's clock if that is later. A node's time is that of its last
    /// entry, so it lags after a start without the others, and while the node applies old entries.
    fn adjust_to_system_clock(&mut self, log: &dyn Consensus) {
        let node_second = self.span.to;
        let machine_second = to_epoch_secs(log.wall_clock());
        if machine_second <= node_second {
            return;
        }

        let is_trusted =
            machine_second - node_second <= TRUSTED_CLOCK_SKEW_MAX || !log.has_caught_up();
        if !is_trusted || self.windows_at(machine_second).any(|window| window.is_none()) {
            self.system_clock_second = Some(machine_second);
            return;
        }

        if self.windows_at(machine_second).ne(self.windows_at(node_second)) {
            self.node_second = Some(node_second);
            if let Some(admission) = &mut self.admission {
                admission.move_to(machine_second);
            }
        }
        self.span = Span::at(machine_second);
    }

    /// For each billable charge that has windows, the one that counts at this second.
    fn windows_at(&self, second: u32) -> impl Iterator<Item = Option<Window>> {
        let windowed = self.billable.iter().filter(|charge| Window::resolved_for(charge).is_some());
        windowed.map(move |charge| Window::charged_at(charge, second))
    }

    /// From the request to its charge in the log.
    fn span_until(&self, charged: &AppliedCharge<'_>) -> Span {
        Span { from: self.span.from.min(charged.second()), to: charged.second() }
    }

    /// Whether the log has put a charge into a window that had not opened at the time of the
    /// answer.
    fn is_charged_later(&self, charge: &Charge, charged: &AppliedCharge<'_>) -> bool {
        Window::at(charge, charged.second()) > Window::at(charge, self.span.to)
    }

    /// Why the total of a billable charge will differ from the answer, whatever the node corrects.
    pub(super) fn gap_cause(
        &self,
        charge: &Charge,
        log_outcome: LogOutcome<'_>,
    ) -> Option<GapCause> {
        let has_id = self.command.id().is_some();
        let may_be_charged = matches!(log_outcome, LogOutcome::Charged(_) | LogOutcome::Unknown);
        let is_served = match (self.command, self.sent_verdict) {
            (Command::Amend { amend: Amend::Set(_), .. }, _) => return None,
            // The caller asks again.
            (_, None | Some(Verdict::Deny)) if has_id && !self.is_last_attempt => return None,
            (_, None) if has_id => return None,
            (_, None) if may_be_charged => return Some(GapCause::InDoubt),
            (Command::Amend { amend, .. }, _) => amend == Amend::AddCost,
            (_, None) => false,
            (_, Some(verdict)) => is_charged_by_checks(charge) && is_billed(charge, verdict),
        };

        if !is_served {
            // A limit that is charged `Always` uses quota for a denial too. No refund can leave
            // that quota used and still take the units out of the total.
            let is_counted =
                charge.on == ChargeOn::Always && (may_be_charged || self.is_admitted(charge));
            let is_lost = match log_outcome {
                LogOutcome::Unknown => true,
                // Nobody knows whether the first try has fitted a limit in shadow mode.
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
            // This is past use, and each try of a denied request may bill it.
            return Some(GapCause::InDoubt);
        }

        let stands_for = |other: &&Charge| are_linked(other, charge);
        let payers = || self.charges.iter().filter(stands_for);
        let is_counted = match log_outcome {
            _ if self.is_reservation() => false,
            LogOutcome::Denied if charge.on == ChargeOn::Always => false,
            _ if payers().any(|payer| self.is_admitted(payer)) => true,
            LogOutcome::Charged(charged) => {
                charged.paid_charges(&self.charges).iter().any(|paid| stands_for(&paid))
                    && !self.is_charged_later(charge, &charged)
            }
            LogOutcome::Replayed => true,
            LogOutcome::Denied => charge.on.is_retroactive(),
            LogOutcome::NotApplied | LogOutcome::Unknown => false,
        };
        let cause = if self.lacks_memory { GapCause::NoCapacity } else { GapCause::Uncounted };
        (!is_counted).then_some(cause)
    }

    /// Takes back what the log has given, as far as the caller was not told of it.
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

    /// The refundable charges of enforced limits. Any try that the log has allowed has paid them,
    /// except for links of a chain that were not needed.
    fn guaranteed_refunds(&self) -> Vec<Charge> {
        let is_sure = |charge: &Charge| is_refundable(charge) && charge.effect == Effect::Enforce;
        self.charges.iter().copied().filter(is_sure).collect()
    }

    /// What to look for in the log, if a try with the request's id may be there without anybody
    /// having heard of it.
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
        let in_doubt_request =
            |charges| InDoubtRequest { id, charges, at: self.in_doubt_since, second: self.span.to };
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

    /// If the log has billed another window or link than the caller was told, moves the units
    /// there.
    fn move_units(&mut self, charged: &AppliedCharge<'_>, local: &mut LocalFallback, now: Now) {
        let paid = charged.paid_charges(&self.charges);
        let is_paid = |charge: &Charge| paid.iter().any(|paid| paid.key == charge.key);
        let mut moved = Vec::new();
        for charge in self.charges.iter().filter(|charge| self.is_admitted(charge)) {
            let is_linked = |other: &Charge| are_linked(other, charge);
            if self.billable.iter().any(is_linked)
                && (!is_paid(charge)
                    || charged.spills_over(charge, &self.charges)
                    || self.is_charged_later(charge, charged))
            {
                moved.extend(
                    self.charges.iter().filter(|other| is_linked(other)).map(|other| other.key),
                );
            }
        }

        // What has passed uncounted leaves a gap in its own window, and must not raise the next
        // one.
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

    /// What becomes of the units that private counters have admitted.
    fn resolution(&self, log_outcome: LogOutcome<'_>) -> Resolution {
        let id = self.command.id();
        // A late charge marks its id as done. That must not be taken for an allowed try.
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

    /// Whether the log may have charged a later window than that of the answer by the second
    /// `charged_by`, and [`UnreconciledRequest::move_units`] does not undo that.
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

    /// Queues the gaps of the request's totals. Returns whether there are any.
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
        let span = self.span.union(Span::at(charged_by));

        let mut has_gaps = false;
        for charge in &self.billable {
            // The node has counted it in a window that may have been over.
            let window_at = |second| Window::charged_at(charge, second);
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
                let span = if cause == GapCause::Uncounted { self.span } else { span };
                local.record_gap(&[*charge], Gap { cause, span });
                if let Some(second) = self.system_clock_second {
                    local.record_gap(&[*charge], Gap { cause, span: Span::at(second) });
                }
                has_gaps = true;
            }
        }
        has_gaps
    }

    /// Queues all that makes the log agree with the answer.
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

/// Whether a check takes the units of this charge. Otherwise only a report does.
pub(super) fn is_charged_by_checks(charge: &Charge) -> bool {
    !matches!(charge.on, ChargeOn::Report | ChargeOn::Clear)
}

fn has_units(charge: &Charge) -> bool {
    let has_counter =
        matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring);
    (has_counter || charge.is_prepaid()) && charge.cost > 0
}

/// Whether an allowed check takes units of this charge that a denied one does not.
fn is_refundable(charge: &Charge) -> bool {
    has_units(charge) && !charge.counts_denials() && !charge.on.is_charged_after_serving()
}
