//! The queue of commands that bring the log in line with the responses that this node sent.
//!
//! For example, 100 locally allowed checks of one unit on a daily quota become one
//! [`Correction::Charge`] of 100, unless they have idempotency keys. A locally denied check that
//! the log charged anyway becomes a [`Correction::Refund`].

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::num::NonZeroU32;

use crate::batch::{CommandBatch, Operands};
use crate::billing::payment::{mark_as_correction, refund_groups};
use crate::billing::totals::{Gap, GapCause, Span, Window};
use crate::charge::{Amend, Charge};
use crate::command::Command;
use crate::numbering::{LimitIdEpoch, LimitNumbering};
use crate::permit::PermitId;
use crate::reservation::{LATE_SETTLEMENT_MAX, ReservationId, Step};
use crate::rules;
use crate::session::{IdempotencyKey, RequestId};
use crate::time::Timestamp;

use super::admission::LocalAdmission;
use super::counters::CounterId;
use super::pending_events::{PendingEvents, TRUSTED_CLOCK_SKEW_MAX};
use super::stats::UnchargedReason;

/// A deferred write that corrects a difference between a response and the log.
#[derive(Clone, Debug)]
pub enum Correction {
    /// Charges locally admitted units to their windows, unless the log has already completed the
    /// request with this idempotency key.
    Charge(LocalAdmission, Option<RequestId>),
    /// Refunds what the log charged for a request that the node denied.
    Refund {
        /// One charge, or the links of a split chain. The first charge's cost is refunded.
        charges: Vec<Charge>,
        /// When the log charged the request, in cluster time.
        charged_at: Timestamp,
        /// The period from the request to its charge in the log.
        span: Span,
    },
    /// Refunds a denied request that may be retried with its idempotency key. See
    /// [`Command::Revoke`].
    Revoke {
        /// The charges to refund. Those of a reservation have a cost of 0.
        charges: Vec<Charge>,
        id: IdempotencyKey,
        /// The period in which the totals went wrong.
        span: Span,
        /// Whether the log allowed the attempt as an idempotent replay.
        is_replay: bool,
    },
    /// Releases a permit that no caller was told about.
    Release(PermitId),
    /// Cancels a reservation that no caller was told about.
    Cancel {
        id: ReservationId,
        charges: Vec<Charge>,
        /// The period in which the totals went wrong.
        span: Span,
    },
}

impl Correction {
    /// Returns the refunds for `charges`, grouped so that each is one command.
    pub fn refunds(
        charges: &[Charge],
        charged_at: Timestamp,
        span: Span,
    ) -> impl Iterator<Item = Self> + use<> {
        refund_groups(charges).into_iter().map(move |mut group| {
            mark_as_correction(&mut group);
            Self::Refund { charges: group, charged_at, span }
        })
    }

    /// Appends exactly one command to `batch`.
    pub fn push_to(&self, batch: &mut CommandBatch) {
        let charges: Vec<Charge> = match self {
            Self::Charge(admission, _) => {
                [&admission.all_charges()[..], &admission.skipped_links].concat()
            }
            Self::Cancel { .. } => Vec::new(),
            _ => self.charges(),
        };

        let count = charges.len() as u16;
        let (command, step) = match *self {
            Self::Charge(LocalAdmission { at, .. }, id) => {
                (Command::Amend { charges: count, amend: Amend::Late(at.into()), id }, None)
            }
            Self::Refund { charged_at, span, .. } => {
                let window = charges.iter().find_map(|charge| Window::at(charge, span.to));
                let units = charges.first().map_or(0, |charge| charge.cost);
                let charged_second =
                    window.and_then(|window| NonZeroU32::new(span.clamp_to(window).to));
                let amend = Amend::correction(units, charged_at, charged_second, rules::LATEST);
                (Command::Amend { charges: count, amend, id: None }, None)
            }
            Self::Revoke { id, is_replay, .. } => {
                (Command::Revoke { charges: count, id, is_replay }, None)
            }
            Self::Release(permit) => (Command::Release(permit), None),
            Self::Cancel { id, .. } => {
                (Command::Reservation { charges: 0, id: None }, Some(Step::Cancel(id)))
            }
        };
        batch.push(command, Operands { charges: &charges, step: step.as_ref(), payload: &[] });
    }

    /// Returns the charges whose totals the correction may change.
    pub(super) fn charges(&self) -> Vec<Charge> {
        match self {
            Self::Charge(admission, _) => admission.all_charges(),
            Self::Refund { charges, .. }
            | Self::Revoke { charges, .. }
            | Self::Cancel { charges, .. } => charges.clone(),
            Self::Release(_) => Vec::new(),
        }
    }

    pub(super) fn renumber(&mut self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        match self {
            Self::Charge(admission, _) => admission.renumber(numbering, since),
            Self::Refund { charges, .. }
            | Self::Revoke { charges, .. }
            | Self::Cancel { charges, .. } => {
                numbering.renumber(charges, since);
            }
            Self::Release(_) => {}
        }
    }

    fn span(&self) -> Span {
        match *self {
            Self::Charge(ref admission, _) => admission.span,
            Self::Refund { span, .. } | Self::Revoke { span, .. } | Self::Cancel { span, .. } => {
                span
            }
            Self::Release(_) => Span::at(0),
        }
    }

    /// Records a gap if the correction ends a reservation that may be gone by `second`. The
    /// reservation's estimate has then been billed.
    pub(super) fn record_gap_if_late(&self, second: u32, pending_events: &mut PendingEvents) {
        // The node's time may lag this far behind the system clock, which may have dated the span.
        let second = second.saturating_add(TRUSTED_CLOCK_SKEW_MAX);
        if let Self::Revoke { charges, span, .. } | Self::Cancel { charges, span, .. } = self
            && charges.iter().all(|charge| charge.cost == 0)
            && u64::from(second.saturating_sub(span.from)) >= LATE_SETTLEMENT_MAX.as_secs_ceil()
        {
            pending_events.record_gap(charges, Gap { cause: GapCause::InDoubt, span: *span });
        }
    }

    /// Whether the correction can be resubmitted after an unknown outcome.
    pub(super) fn is_idempotent(&self) -> bool {
        !matches!(self, Self::Charge(_, None) | Self::Refund { .. } | Self::Revoke { .. })
    }

    pub(super) fn into_admission(self) -> Option<LocalAdmission> {
        if let Self::Charge(admission, _) = self { Some(admission) } else { None }
    }

    /// Drops the correction, counts its units, and records the resulting gap.
    pub(super) fn abandon(self, reason: UnchargedReason, pending_events: &mut PendingEvents) {
        let charges = self.charges();

        let span = self.span();
        let cause = match self {
            Self::Charge(..) if reason != UnchargedReason::NoCapacity => {
                return pending_events.record_lost(reason, &charges, span);
            }
            Self::Charge(..) => {
                pending_events.stats.count_uncharged(reason, &charges);
                GapCause::NoCapacity
            }
            Self::Refund { .. } | Self::Revoke { .. } => {
                pending_events.stats.count_unrefunded(&charges);
                GapCause::MaybeUnrefunded
            }
            // Permits and reservations expire with their leases.
            Self::Release(_) | Self::Cancel { .. } => GapCause::InDoubt,
        };
        pending_events.record_gap(&charges, Gap { cause, span });
    }

    /// Estimates the memory used in a B-tree whose nodes are half full.
    fn bytes(&self) -> u64 {
        let skipped_links = match self {
            Self::Charge(admission, _) => size_of_val(&*admission.skipped_links),
            _ => 0,
        };
        (2 * size_of::<Self>() + size_of_val(&*self.charges()) + skipped_links) as u64
    }

    pub(super) fn deferred_units(&self) -> u128 {
        let Self::Charge(admission, _) = self else { return 0 };
        admission.charges.iter().map(|charge| u128::from(charge.cost)).sum()
    }
}

/// The key under which deferred charges without an idempotency key are summed: the same counters
/// in the same calendar windows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct MergeKey {
    counters: Vec<(CounterId, Option<Window>)>,
    is_counted_locally: bool,
}

impl MergeKey {
    fn for_admission(admission: &LocalAdmission) -> Self {
        let charges = admission.charges.iter().chain(&admission.first_links);
        let counters = charges
            .map(|charge| (CounterId::for_charge(charge), Window::at(charge, admission.second())));
        Self {
            counters: counters.collect(),
            is_counted_locally: admission.serial != super::admission::UNCOUNTED,
        }
    }
}

/// A queue of corrections with a memory limit. A correction that does not fit is abandoned.
pub(super) struct CorrectionQueue {
    /// Charges without an idempotency key.
    merged: BTreeMap<MergeKey, Correction>,
    /// Charges with an idempotency key. These are flushed before `merged`, because their sessions
    /// soon forget the keys.
    with_id: VecDeque<Correction>,
    /// Refunds, revocations, releases and cancellations.
    others: VecDeque<Correction>,
    /// The sum of the queued charges' costs.
    units: u128,
    bytes: u64,
    bytes_max: u64,
}

impl CorrectionQueue {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            merged: BTreeMap::new(),
            with_id: VecDeque::new(),
            others: VecDeque::new(),
            units: 0,
            bytes: 0,
            bytes_max,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        debug_assert_eq!(
            self.bytes == 0,
            self.merged.is_empty() && self.with_id.is_empty() && self.others.is_empty(),
            "exactly the stored corrections are counted"
        );
        self.bytes == 0
    }

    pub(super) fn renumber(&mut self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        for correction in self.merged.values_mut().chain(&mut self.with_id).chain(&mut self.others)
        {
            correction.renumber(numbering, since);
        }
    }

    pub(super) fn units(&self) -> u128 {
        self.units
    }

    pub(super) fn push(&mut self, correction: Correction, pending_events: &mut PendingEvents) {
        pending_events.record_deferred_span(&correction.charges(), correction.span());
        if let Correction::Charge(admission, None) = correction {
            return self.merge_charge(admission, pending_events);
        }

        match self.try_reserve(correction, pending_events) {
            Some(charge @ Correction::Charge(..)) => self.with_id.push_back(charge),
            Some(other) => self.others.push_back(other),
            None => {}
        }
    }

    fn merge_charge(&mut self, admission: LocalAdmission, pending_events: &mut PendingEvents) {
        for mut merged in admission.into_parts() {
            let id = MergeKey::for_admission(&merged);
            if let Some(known) = self.remove(&id).and_then(Correction::into_admission) {
                merged = merge_admissions(known, merged, pending_events);
            }
            if let Some(correction) =
                self.try_reserve(Correction::Charge(merged, None), pending_events)
            {
                self.merged.insert(id, correction);
            }
        }
    }

    /// Accounts for `correction`, or abandons it and returns `None` if it does not fit.
    fn try_reserve(
        &mut self,
        correction: Correction,
        pending_events: &mut PendingEvents,
    ) -> Option<Correction> {
        if self.bytes + correction.bytes() > self.bytes_max {
            correction.abandon(UnchargedReason::Dropped, pending_events);
            return None;
        }
        self.bytes += correction.bytes();
        self.units += correction.deferred_units();
        Some(correction)
    }

    /// Reverses the accounting of `try_reserve`.
    fn release(&mut self, correction: Correction) -> Correction {
        self.bytes -= correction.bytes();
        self.units -= correction.deferred_units();
        correction
    }

    fn remove(&mut self, id: &MergeKey) -> Option<Correction> {
        self.merged.remove(id).map(|merged| self.release(merged))
    }

    /// Abandons the merged charges on the counter of `charge`, in its current window.
    pub(super) fn discard_for_counter(
        &mut self,
        charge: &Charge,
        pending_events: &mut PendingEvents,
    ) {
        let counter = (CounterId::for_charge(charge), Window::resolved_for(charge));
        let first = MergeKey { counters: vec![counter], is_counted_locally: false };
        let ids = self.merged.range(first..).map(|(id, _)| id);
        let ids: Vec<MergeKey> = ids.take_while(|id| id.counters[0] == counter).cloned().collect();

        for id in &ids {
            if let Some(merged) = self.remove(id) {
                merged.abandon(UnchargedReason::Reset, pending_events);
            }
        }
    }

    /// Removes corrections until their commands and charges number at least `parts_max`. Deferred
    /// charges come last.
    pub(super) fn drain_up_to(&mut self, parts_max: usize) -> Vec<Correction> {
        let mut drained = Vec::new();
        let mut parts = 0;
        while parts < parts_max {
            let next = self.others.pop_front().or_else(|| self.with_id.pop_front());
            let next = next.or_else(|| self.merged.pop_first().map(|(_, merged)| merged));
            let Some(next) = next else { break };

            parts += 1 + next.charges().len();
            drained.push(self.release(next));
        }
        drained
    }
}

/// Sums two admissions with the same `MergeKey`. If their fixed windows differ, the earlier window
/// has ended, and its units are recorded as lost.
fn merge_admissions(
    one: LocalAdmission,
    other: LocalAdmission,
    pending_events: &mut PendingEvents,
) -> LocalAdmission {
    let (earlier, mut later) =
        if one.at.time <= other.at.time { (one, other) } else { (other, one) };

    let mut has_earlier_units = false;
    for (old, new) in earlier.charges.iter().zip(&mut later.charges) {
        if old.quota.window_at(earlier.at.into()) == new.quota.window_at(later.at.into()) {
            new.cost = new.cost.saturating_add(old.cost);
            has_earlier_units = true;
        } else {
            pending_events.record_lost(UnchargedReason::WindowEnded, &[*old], earlier.span);
        }
    }

    if has_earlier_units {
        later.serial = later.serial.min(earlier.serial);
        later.span = later.span.union(earlier.span);
    }
    later
}
