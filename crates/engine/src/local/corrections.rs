//! The commands that a node still owes the log for its [local answers].
//!
//! For example, a node that is cut off allows 100 checks of one unit on a daily quota. If they have
//! no ids, they wait here as one [`Correction::Charge`] of 100. If it denies a check that the log
//! turns out to have charged, it owes a [`Correction::Refund`].
//!
//! [local answers]: crate::local

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::num::NonZeroU32;

use crate::batch::{CommandBatch, Operands};
use crate::billing::payment::refund_groups;
use crate::billing::totals::{Gap, GapCause, Span, Window};
use crate::billing::totals_store::Totals;
use crate::charge::{Amend, Charge};
use crate::command::Command;
use crate::numbering::{LimitIdEpoch, LimitNumbering};
use crate::permit::PermitId;
use crate::reservation::{LATE_SETTLEMENT_MAX, ReservationId, Step};
use crate::session::{IdempotencyKey, RequestId};
use crate::time::Timestamp;

use super::admission::LocalAdmission;
use super::counters::CounterId;
use super::pending_events::PendingEvents;
use super::stats::UnchargedReason;

/// A command that makes the table agree with an answer.
#[derive(Clone, Debug)]
pub enum Correction {
    /// Charges the windows of what the node has admitted, unless the request with this id is done.
    Charge(LocalAdmission, Option<RequestId>),
    /// Refunds what the log charged for a request that the node has denied.
    Refund {
        /// One charge, or the links of a [split chain](crate::billing::payment).
        charges: Vec<Charge>,
        /// When the log charged it.
        charged_at: Timestamp,
        /// From the request to that charge.
        span: Span,
    },
    /// Refunds a denied request that may come again with its id, see [`Command::Revoke`].
    Revoke {
        /// What to refund. The charges of a reservation have no cost.
        charges: Vec<Charge>,
        /// The id of the request.
        id: IdempotencyKey,
        /// When its totals went wrong.
        span: Span,
        /// Whether the log has allowed that try as a repeat.
        is_replay: bool,
    },
    /// Releases a permit that nobody was told of.
    Release(PermitId),
    /// Cancels a reservation that nobody was told of.
    Cancel {
        /// The id of the reservation.
        id: ReservationId,
        /// The charges with which it was asked for.
        charges: Vec<Charge>,
        /// When its totals went wrong.
        span: Span,
    },
}

impl Correction {
    /// The refunds of these charges, which the log has made at the cluster time `charged_at`.
    pub fn refunds(
        charges: &[Charge],
        charged_at: Timestamp,
        span: Span,
    ) -> impl Iterator<Item = Self> + use<> {
        refund_groups(charges).into_iter().map(move |group| Self::Refund {
            charges: group,
            charged_at,
            span,
        })
    }

    /// Adds its command to a group, in a form that the rules of these totals know.
    pub fn push_to(&self, batch: &mut CommandBatch, totals: &Totals) {
        let charges: Vec<Charge> = match self {
            Self::Charge(admission, _) if !totals.follows_chains_in_late_charges() => {
                admission.charges.iter().map(|charge| charge.without_chain()).collect()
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
                let window = if totals.dates_corrections() {
                    charges.iter().find_map(|charge| Window::at(charge, span.to))
                } else {
                    None
                };
                let units = charges.first().map_or(0, |charge| charge.cost);
                let charged_second =
                    window.and_then(|window| NonZeroU32::new(span.clamp_to(window).to));
                let amend = Amend::Refund { units, charged_at, charged_second };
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

    /// The charges whose totals it may change.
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

    /// When the totals of its charges went wrong.
    fn span(&self) -> Span {
        match *self {
            Self::Charge(ref admission, _) => admission.span(),
            Self::Refund { span, .. } | Self::Revoke { span, .. } | Self::Cancel { span, .. } => {
                span
            }
            Self::Release(_) => Span::at(0),
        }
    }

    /// Leaves a gap if the correction ends a reservation, and may come too late at `second`. The
    /// reservation is gone then, and its estimate was billed.
    pub(super) fn record_gap_if_late(&self, second: u32, pending_events: &mut PendingEvents) {
        if let Self::Revoke { charges, span, .. } | Self::Cancel { charges, span, .. } = self
            && charges.iter().all(|charge| charge.cost == 0)
            && u64::from(second.saturating_sub(span.from)) >= LATE_SETTLEMENT_MAX.as_secs_ceil()
        {
            pending_events.record_gap(charges, Gap { cause: GapCause::InDoubt, span: *span });
        }
    }

    /// Whether it takes effect once, however often the log performs it.
    pub(super) fn is_idempotent(&self) -> bool {
        !matches!(self, Self::Charge(_, None) | Self::Refund { .. } | Self::Revoke { .. })
    }

    pub(super) fn into_admission(self) -> Option<LocalAdmission> {
        if let Self::Charge(admission, _) = self { Some(admission) } else { None }
    }

    /// Counts its units and leaves a gap, because it will not be sent again.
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
            // Permits and reservations end with their leases.
            Self::Release(_) | Self::Cancel { .. } => GapCause::InDoubt,
        };
        pending_events.record_gap(&charges, Gap { cause, span });
    }

    /// An estimate of the memory that it takes in a map whose nodes are half full.
    fn bytes(&self) -> u64 {
        (2 * size_of::<Self>() + size_of_val(&*self.charges())) as u64
    }

    pub(super) fn deferred_units(&self) -> u128 {
        let Self::Charge(admission, _) = self else { return 0 };
        admission.charges.iter().map(|charge| u128::from(charge.cost)).sum()
    }
}

/// Charges without an id are added up if all of this is equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct MergeKey {
    /// The counters, each with its calendar window.
    counters: Vec<(CounterId, Option<Window>)>,
    is_counted_locally: bool,
}

impl MergeKey {
    fn for_admission(admission: &LocalAdmission) -> Self {
        let charges = admission.charges.iter().chain(&admission.first_links);
        let counters = charges
            .map(|charge| (CounterId::for_charge(charge), Window::at(charge, admission.span().to)));
        Self {
            counters: counters.collect(),
            is_counted_locally: admission.serial != super::admission::UNCOUNTED,
        }
    }
}

/// The corrections that wait to be sent, within their part of the node's memory.
pub(super) struct CorrectionQueue {
    /// Charges without an id.
    merged: BTreeMap<MergeKey, Correction>,
    /// Charges with an id. They go before the sums, because their sessions soon forget them.
    with_id: VecDeque<Correction>,
    /// Refunds, revocations, releases and cancellations.
    others: VecDeque<Correction>,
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

    /// The units that wait to be sent.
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
        for mut sum in admission.into_parts() {
            let id = MergeKey::for_admission(&sum);
            if let Some(known) = self.remove(&id).and_then(Correction::into_admission) {
                sum = merge_admissions(known, sum, pending_events);
            }
            if let Some(correction) =
                self.try_reserve(Correction::Charge(sum, None), pending_events)
            {
                self.merged.insert(id, correction);
            }
        }
    }

    /// Counts a correction that is about to be stored. `None`: there is no memory for it, and it
    /// was given up.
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

    /// The reverse of [`CorrectionQueue::try_reserve`], for a correction that is no longer stored.
    fn release(&mut self, correction: Correction) -> Correction {
        self.bytes -= correction.bytes();
        self.units -= correction.deferred_units();
        correction
    }

    fn remove(&mut self, id: &MergeKey) -> Option<Correction> {
        self.merged.remove(id).map(|sum| self.release(sum))
    }

    /// Forgets what is owed on the counter of a charge, in its running window.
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
            if let Some(sum) = self.remove(id) {
                sum.abandon(UnchargedReason::Reset, pending_events);
            }
        }
    }

    /// Takes corrections, until they have about `parts_max` commands and charges. Unless
    /// `may_charge`, each [`Correction::Charge`] stays queued.
    pub(super) fn drain_up_to(&mut self, parts_max: usize, may_charge: bool) -> Vec<Correction> {
        let mut drained = Vec::new();
        let mut parts = 0;
        while parts < parts_max {
            let mut next = self.others.pop_front();
            if next.is_none() && may_charge {
                next = self
                    .with_id
                    .pop_front()
                    .or_else(|| self.merged.pop_first().map(|(_, sum)| sum));
            }
            let Some(next) = next else { break };

            parts += 1 + next.charges().len();
            drained.push(self.release(next));
        }
        drained
    }
}

/// The sum of two admissions on the same counters. If their fixed windows differ, the earlier one
/// has ended.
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
            pending_events.record_lost(UnchargedReason::WindowEnded, &[*old], earlier.span());
        }
    }

    if has_earlier_units {
        later.serial = later.serial.min(earlier.serial);
        later.record_requested_at(earlier.since);
    }
    later
}
