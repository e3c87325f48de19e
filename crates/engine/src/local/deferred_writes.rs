//! Flushing deferred writes to the log, and saving them across a restart.
//!
//! A partitioned node decides requests locally, and queues the resulting corrections and totals
//! events. Once there is a quorum again, [`LocalFallback::begin_flush`] builds one [`CommandBatch`]
//! at a time. The caller submits it, and passes the outcomes to [`LocalFallback::finish_flush`].
//!
//! A node that shuts down stores the batches that it would have submitted. A running node stores
//! only the gaps that its crash would leave.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::num::NonZeroU32;

use crate::batch::{CommandBatch, Operands, Outcomes, SubmitError};
use crate::billing::payment::is_skipped_link;
use crate::billing::totals::{Span, Window, from_epoch_secs, to_epoch_secs};
use crate::billing::totals_store::Totals;
use crate::charge::{Amend, Charge, LimitId};
use crate::command::{Command, Outcome};
use crate::kinds::Boundaries;
use crate::numbering::LimitIdEpoch;
use crate::quota::Quota;
use crate::reservation::Step;
use crate::time::{Now, SECOND, Timestamp, UtcTime, WindowOffset};

use super::admission::{LocalAdmission, is_first_link};
use super::corrections::Correction;
use super::epochs::stored_epoch;
use super::in_doubt::InDoubtRequest;
use super::pending_events::TRUSTED_CLOCK_SKEW_MAX;
use super::stats::UnchargedReason;
use super::{LocalFallback, Resolution};

/// The number of commands plus charges at which a batch is full.
const BATCH_ITEMS_MAX: usize = 1024;

/// One batch of deferred writes on its way through the log.
#[derive(Default)]
pub struct DeferredBatch {
    /// One command per correction, in order, followed by one with the totals events.
    pub batch: CommandBatch,
    corrections: Vec<Correction>,
    epoch: LimitIdEpoch,
}

impl DeferredBatch {
    /// Whether the batch has reached its size limit, so that more writes are probably queued.
    pub fn is_full(&self) -> bool {
        self.batch.commands.len() + self.batch.charges.len() >= BATCH_ITEMS_MAX
    }
}

impl LocalFallback {
    /// Builds the next batch. The caller must submit it and then call [`Self::finish_flush`].
    ///
    /// The log refuses a charge whose boundaries do not cover `now`, so `window_of` supplies a
    /// limit's current boundaries, or `None` if they depend on the request.
    pub fn begin_flush(
        &mut self,
        totals: &Totals,
        now: Now,
        window_of: impl Fn(LimitId) -> Option<Boundaries>,
    ) -> DeferredBatch {
        let mut deferred_batch = DeferredBatch { epoch: self.epoch, ..DeferredBatch::default() };
        let current_quota = |charge: &Charge| quota_at(charge, now, &window_of);

        let second = to_epoch_secs(now.calendar());
        self.pending_events.check_machine_clock(second);
        for mut correction in self.corrections.drain_up_to(BATCH_ITEMS_MAX) {
            // Only a wrong clock dates a decision this far ahead, and its window may not have
            // opened yet.
            if let Correction::Charge(admission, _) = &mut correction
                && admission.second().saturating_sub(second) > TRUSTED_CLOCK_SKEW_MAX
            {
                admission.move_to(second);
            }
            if matches!(&correction, Correction::Charge(admission, _) if admission.is_in_future_window(second))
            {
                // Charging now would move the counter to the next window, and so renew the current
                // window's quota.
                self.enqueue_correction(correction);
            } else if correction.charges().iter().all(|charge| current_quota(charge).is_some()) {
                correction.record_gap_if_late(second, &mut self.pending_events);
                correction.push_to(&mut deferred_batch.batch);
                self.units_in_flight += correction.deferred_units();
                deferred_batch.corrections.push(correction);
            } else {
                correction.abandon(UnchargedReason::WindowEnded, &mut self.pending_events);
            }
        }
        for charge in &mut deferred_batch.batch.charges {
            charge.quota = current_quota(charge).unwrap_or(charge.quota);
        }

        self.push_events(totals, &mut deferred_batch.batch);
        deferred_batch.batch.wants_late_outcomes = true;
        self.is_flushing = true;
        deferred_batch
    }

    fn push_events(&mut self, totals: &Totals, batch: &mut CommandBatch) {
        let mut events = Vec::new();
        self.record_gaps_for_readded_limits(totals);
        self.pending_events.drain_gaps(totals, &mut events);
        // Names go last, because a customer can be named only after a charge has created it.
        if self.corrections.is_empty() && self.requests_in_flight == 0 {
            self.pending_events.drain_trailing_events(&mut events);
        }
        batch.push_events(&events);
    }

    /// Handles a batch's outcomes. `now` must have the wall time of the batch's log entry.
    pub fn finish_flush(
        &mut self,
        deferred_batch: DeferredBatch,
        outcomes: Result<&Outcomes, SubmitError>,
        now: Now,
    ) {
        self.is_flushing = false;
        for (index, mut correction) in deferred_batch.corrections.into_iter().enumerate() {
            correction.renumber(&self.numbering, deferred_batch.epoch);
            let outcome = outcomes.and_then(|outcomes| {
                outcomes.list.get(index).copied().ok_or(SubmitError::UnknownOutcome)
            });
            self.handle_outcome(correction, outcome, now);
        }

        if outcomes.is_err() {
            self.enqueue_events_from_epoch(&deferred_batch.batch.payload, deferred_batch.epoch);
        }
    }

    /// Handles one correction's outcome. A failed correction is queued again only if it cannot be
    /// applied twice.
    fn handle_outcome(
        &mut self,
        correction: Correction,
        outcome: Result<Outcome, SubmitError>,
        now: Now,
    ) {
        self.units_in_flight = self.units_in_flight.saturating_sub(correction.deferred_units());
        let reason = match outcome {
            Err(SubmitError::UnknownOutcome) if !correction.is_idempotent() => {
                UnchargedReason::UnknownOutcome
            }
            Err(_) | Ok(Outcome::AwaitingFlush(_)) => return self.enqueue_correction(correction),
            Ok(Outcome::BadId(_)) => UnchargedReason::UnknownOutcome,
            Ok(Outcome::Refused(refusal)) => UnchargedReason::from_refusal(refusal),
            Ok(_) => {
                let Some(mut admission) = correction.into_admission() else { return };
                let at = admission.at;
                let ended = admission.split_off(|charge| {
                    charge.quota.window_at(at.into()) != charge.quota.window_at(now.into())
                });
                self.pending_events
                    .stats
                    .count_uncharged(UnchargedReason::WindowEnded, &ended.charges);
                return self.reconcile(admission, Resolution::Charged, now);
            }
        };
        correction.abandon(reason, &mut self.pending_events);
    }

    /// Records that the machine's clock moved a decision from the start of `span` to its end, and
    /// so to another window. The next flush checks that clock against the cluster's.
    pub fn record_machine_clock_use(&mut self, charges: &[Charge], span: Span) {
        self.pending_events.record_machine_clock_use(charges, span);
    }

    /// Queues encoded totals events.
    pub fn enqueue_events(&mut self, events: &[u8]) {
        self.enqueue_events_from_epoch(events, self.epoch);
    }

    /// Whether the outcome of a request or a flush is awaited.
    pub fn has_in_flight(&self) -> bool {
        self.requests_in_flight > 0 || self.is_flushing
    }

    /// Whether outcomes are awaited, or corrections or gaps are queued. In-doubt requests take
    /// longer to resolve, and are not included.
    pub fn is_reconciling(&self) -> bool {
        self.has_in_flight() || !self.corrections.is_empty() || self.pending_events.has_gaps()
    }

    /// Returns, for each calendar limit, the period whose totals would be wrong if this node were
    /// lost at `now`.
    pub fn spans_at_risk(&mut self, now: Now) -> BTreeMap<LimitId, Span> {
        if !self.is_reconciling() {
            self.pending_events.deferred_spans.clear();
            self.in_doubt.record_deferred_spans(&mut self.pending_events);
        }
        if self.requests_in_flight > 0 {
            // The log may charge an in-flight request at any time, and the node's wall time may be
            // outdated.
            let awaited_until =
                UtcTime::from_nanos(now.time.as_nanos()).after(self.in_flight_clock_offset);
            let now = to_epoch_secs(now.calendar().max(awaited_until));
            for span in self.pending_events.deferred_spans.values_mut() {
                span.to = span.to.max(now);
            }
        }
        self.pending_events.deferred_spans.clone()
    }

    /// Removes all deferred writes, and encodes them for [`Self::restore_deferred_writes`] in the
    /// next incarnation. No request or flush may be in flight.
    pub fn drain_deferred_writes(&mut self, totals: &Totals) -> Vec<CommandBatch> {
        self.pending_events.record_unverified_clock_gaps();
        let mut batches = Vec::new();
        loop {
            let mut batch = CommandBatch::default();
            for correction in self.corrections.drain_up_to(BATCH_ITEMS_MAX) {
                // The next incarnation may start at any time, so assume the longest delay.
                correction.record_gap_if_late(u32::MAX, &mut self.pending_events);
                correction.push_to(&mut batch);
            }

            // An in-doubt request is stored as a refund of 0 units with an idempotency key. This is
            // unambiguous, because a correction's refund never has a key.
            for _ in 0..BATCH_ITEMS_MAX {
                let Some(InDoubtRequest { id, charges, at, second, .. }) =
                    self.in_doubt.pop(&mut self.pending_events)
                else {
                    break;
                };
                let amend = Amend::dated_refund(0, at, NonZeroU32::new(second));
                let command = Command::Amend { charges: charges.len() as u16, amend, id: Some(id) };
                batch.push(command, Operands { charges: &charges, ..Operands::default() });
            }

            self.push_events(totals, &mut batch);
            if batch.commands.is_empty() {
                return batches;
            }
            self.push_epoch(&mut batch);
            batches.push(batch);
        }
    }

    /// Queues the writes in a batch that an earlier incarnation stored.
    pub fn restore_deferred_writes(&mut self, batch: &CommandBatch) {
        let epoch = stored_epoch(batch);
        self.epoch = self.epoch.max(epoch);
        let mut batch = batch.clone();
        self.numbering.renumber(&mut batch.charges, epoch);

        self.enqueue_events_from_epoch(&batch.payload, epoch);
        for (command, Operands { charges, step, .. }) in batch.iter() {
            if let Command::Amend {
                amend: Amend::Refund { charged_at, charged_second, .. },
                id: Some(id),
                ..
            } = command
            {
                let second = charged_second.map_or(0, NonZeroU32::get);
                self.track_in_doubt(InDoubtRequest {
                    id,
                    charges: charges.to_vec(),
                    at: charged_at,
                    denied_at: from_epoch_secs(second.saturating_add(1)),
                    second,
                });
            } else if let Some(correction) = correction_from_command(command, charges, step) {
                self.enqueue_correction(correction);
            }
        }
    }
}

/// Returns the charge's quota with calendar boundaries that are valid at `now`, or `None` if they
/// are unavailable.
fn quota_at(
    charge: &Charge,
    now: Now,
    window_of: impl Fn(LimitId) -> Option<Boundaries>,
) -> Option<Quota> {
    match charge.quota {
        Quota::Calendar(mut calendar) if !calendar.is_valid_at(now) => {
            calendar.move_to(window_of(charge.limit)?);
            Some(Quota::Calendar(calendar))
        }
        quota => Some(quota),
    }
}

/// Inverts `Correction::push_to`. The times of the requests are recovered only as far as their
/// windows tell.
fn correction_from_command(
    command: Command,
    charges: &[Charge],
    step: Option<&Step>,
) -> Option<Correction> {
    let window = charges
        .iter()
        .filter_map(Window::resolved_for)
        .max()
        .map_or(Span::at(0), Span::from_window);
    Some(match (command, step) {
        (Command::Amend { amend: Amend::Late(at), id, .. }, _) => {
            let window_offset = WindowOffset {
                seconds: ((at.aligned - at.calendar).get() / SECOND) as u32,
                calendar_paused_at: 0,
            };
            let has_paid = |charge: &&Charge| !is_first_link(charge) && !is_skipped_link(charge);
            let paid = charges.iter().filter(has_paid).copied().collect();
            let admitted_at = Now { time: Timestamp::default(), utc: at.calendar, window_offset };
            let mut admission = LocalAdmission::uncounted(paid, charges, admitted_at);
            admission.record_requested_at(window.from);
            Correction::Charge(admission, id)
        }
        (Command::Amend { amend: Amend::Refund { charged_at, charged_second, .. }, .. }, _) => {
            let to = charged_second.map_or(window.to, NonZeroU32::get);
            Correction::Refund {
                charges: charges.to_vec(),
                charged_at,
                span: Span { from: window.from.min(to), to },
            }
        }
        (Command::Revoke { id, is_replay, .. }, _) => {
            Correction::Revoke { charges: charges.to_vec(), id, span: window, is_replay }
        }
        (Command::Release(permit), _) => Correction::Release(permit),
        (_, Some(Step::Cancel(id))) => {
            Correction::Cancel { id: *id, charges: Vec::new(), span: window }
        }
        _ => return None,
    })
}
