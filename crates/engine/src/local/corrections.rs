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

use crate::billing::payment::refund_groups;
use crate::billing::totals::{Cause, Gap, Span, Window};
use crate::billing::totals_store::Totals;
use crate::charge::{Amend, Charge};
use crate::command::Command;
use crate::group::{Group, Operands};
use crate::numbering::{Edition, Numbering};
use crate::permit::PermitId;
use crate::reservation::{LATE_MAX, ReservationId, Step};
use crate::session::{RequestId, TextId};
use crate::time::Timestamp;

use super::admission::Admission;
use super::counters::CounterId;
use super::stats::Uncharged;
use super::unreported::Unreported;

/// A command that makes the table agree with an answer.
#[derive(Clone, Debug)]
pub enum Correction {
    /// Charges the windows of what the node has admitted, unless the request with this id is done.
    Charge(Admission, Option<RequestId>),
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
        id: TextId,
        /// When its totals went wrong.
        span: Span,
        /// Whether the log has allowed that try as a repeat.
        is_repeat: bool,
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
    pub fn push_to(&self, group: &mut Group, totals: &Totals) {
        let charges: Vec<Charge> = match self {
            Self::Charge(admission, _) if !totals.follows_chains_in_late_charges() => {
                admission.charges.iter().map(|charge| charge.without_chain()).collect()
            }
            Self::Cancel { .. } => Vec::new(),
            _ => self.charges(),
        };

        let count = charges.len() as u16;
        let (command, step) = match *self {
            Self::Charge(Admission { at, .. }, id) => {
                (Command::Amend { charges: count, amend: Amend::Late(at.into()), id }, None)
            }
            Self::Refund { charged_at, span, .. } => {
                let window = if totals.dates_corrections() {
                    charges.iter().find_map(|charge| Window::at(charge, span.to))
                } else {
                    None
                };
                let units = charges.first().map_or(0, |charge| charge.cost);
                let charged_on =
                    window.and_then(|window| NonZeroU32::new(span.moved_into(window).to));
                let amend = Amend::Refund { units, charged_at, charged_on };
                (Command::Amend { charges: count, amend, id: None }, None)
            }
            Self::Revoke { id, is_repeat, .. } => {
                (Command::Revoke { charges: count, id, is_repeat }, None)
            }
            Self::Release(permit) => (Command::Release(permit), None),
            Self::Cancel { id, .. } => {
                (Command::Reservation { charges: 0, id: None }, Some(Step::Cancel(id)))
            }
        };
        group.push(command, Operands { charges: &charges, step: step.as_ref(), calls: &[] });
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

    pub(super) fn renumber(&mut self, numbering: &Numbering, since: Edition) {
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
    pub(super) fn note_delay(&self, second: u32, unreported: &mut Unreported) {
        if let Self::Revoke { charges, span, .. } | Self::Cancel { charges, span, .. } = self
            && charges.iter().all(|charge| charge.cost == 0)
            && u64::from(second.saturating_sub(span.from)) >= LATE_MAX.as_secs_ceil()
        {
            unreported.note_gap(charges, Gap { cause: Cause::InDoubt, span: *span });
        }
    }

    /// Whether it takes effect once, however often the log performs it.
    pub(super) fn may_repeat(&self) -> bool {
        !matches!(self, Self::Charge(_, None) | Self::Refund { .. } | Self::Revoke { .. })
    }

    pub(super) fn into_admission(self) -> Option<Admission> {
        if let Self::Charge(admission, _) = self { Some(admission) } else { None }
    }

    /// Counts its units and leaves a gap, because it will not be sent again.
    pub(super) fn give_up(self, reason: Uncharged, unreported: &mut Unreported) {
        let charges = self.charges();

        let span = self.span();
        let cause = match self {
            Self::Charge(..) if reason != Uncharged::NoCapacity => {
                return unreported.count_lost(reason, &charges, span);
            }
            Self::Charge(..) => {
                unreported.stats.count_uncharged(reason, &charges);
                Cause::NoCapacity
            }
            Self::Refund { .. } | Self::Revoke { .. } => {
                unreported.stats.count_unrefunded(&charges);
                Cause::MaybeUnrefunded
            }
            // Permits and reservations end with their leases.
            Self::Release(_) | Self::Cancel { .. } => Cause::InDoubt,
        };
        unreported.note_gap(&charges, Gap { cause, span });
    }

    /// An estimate of the memory that it takes in a map whose nodes are half full.
    fn bytes(&self) -> u64 {
        (2 * size_of::<Self>() + size_of_val(&*self.charges())) as u64
    }

    pub(super) fn owed_units(&self) -> u128 {
        let Self::Charge(admission, _) = self else { return 0 };
        admission.charges.iter().map(|charge| u128::from(charge.cost)).sum()
    }
}

/// Charges without an id are added up if all of this is equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SumId {
    /// The counters, each with its calendar window.
    counters: Vec<(CounterId, Option<Window>)>,
    is_counted_privately: bool,
}

impl SumId {
    fn of(admission: &Admission) -> Self {
        let charges = admission.charges.iter().chain(&admission.first_links);
        let counters =
            charges.map(|charge| (CounterId::of(charge), Window::at(charge, admission.span().to)));
        Self {
            counters: counters.collect(),
            is_counted_privately: admission.serial != super::admission::UNCOUNTED,
        }
    }
}

/// The corrections that wait to be sent, within their part of the node's memory.
pub(super) struct Corrections {
    /// Charges without an id.
    sums: BTreeMap<SumId, Correction>,
    /// Charges with an id. They go before the sums, because their sessions soon forget them.
    with_id: VecDeque<Correction>,
    /// Refunds, revocations, releases and cancellations.
    others: VecDeque<Correction>,
    units: u128,
    bytes: u64,
    bytes_max: u64,
}

impl Corrections {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            sums: BTreeMap::new(),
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
            self.sums.is_empty() && self.with_id.is_empty() && self.others.is_empty(),
            "exactly the stored corrections are counted"
        );
        self.bytes == 0
    }

    pub(super) fn renumber(&mut self, numbering: &Numbering, since: Edition) {
        for correction in self.sums.values_mut().chain(&mut self.with_id).chain(&mut self.others) {
            correction.renumber(numbering, since);
        }
    }

    /// The units that wait to be sent.
    pub(super) fn units(&self) -> u128 {
        self.units
    }

    pub(super) fn push(&mut self, correction: Correction, unreported: &mut Unreported) {
        unreported.note_arrears(&correction.charges(), correction.span());
        if let Correction::Charge(admission, None) = correction {
            return self.add_to_sums(admission, unreported);
        }

        match self.count_in(correction, unreported) {
            Some(charge @ Correction::Charge(..)) => self.with_id.push_back(charge),
            Some(other) => self.others.push_back(other),
            None => {}
        }
    }

    fn add_to_sums(&mut self, admission: Admission, unreported: &mut Unreported) {
        for mut sum in admission.into_parts() {
            let id = SumId::of(&sum);
            if let Some(known) = self.remove(&id).and_then(Correction::into_admission) {
                sum = added(known, sum, unreported);
            }
            if let Some(correction) = self.count_in(Correction::Charge(sum, None), unreported) {
                self.sums.insert(id, correction);
            }
        }
    }

    /// Counts a correction that is about to be stored. `None`: there is no memory for it, and it
    /// was given up.
    fn count_in(
        &mut self,
        correction: Correction,
        unreported: &mut Unreported,
    ) -> Option<Correction> {
        if self.bytes + correction.bytes() > self.bytes_max {
            correction.give_up(Uncharged::Dropped, unreported);
            return None;
        }
        self.bytes += correction.bytes();
        self.units += correction.owed_units();
        Some(correction)
    }

    /// The reverse of [`Corrections::count_in`], for a correction that is no longer stored.
    fn count_out(&mut self, correction: Correction) -> Correction {
        self.bytes -= correction.bytes();
        self.units -= correction.owed_units();
        correction
    }

    fn remove(&mut self, id: &SumId) -> Option<Correction> {
        self.sums.remove(id).map(|sum| self.count_out(sum))
    }

    /// Forgets what is owed on the counter of a charge, in its running window.
    pub(super) fn forgive(&mut self, charge: &Charge, unreported: &mut Unreported) {
        let counter = (CounterId::of(charge), Window::first(charge));
        let first = SumId { counters: vec![counter], is_counted_privately: false };
        let ids = self.sums.range(first..).map(|(id, _)| id);
        let ids: Vec<SumId> = ids.take_while(|id| id.counters[0] == counter).cloned().collect();

        for id in &ids {
            if let Some(sum) = self.remove(id) {
                sum.give_up(Uncharged::Reset, unreported);
            }
        }
    }

    /// Takes corrections, until they have about `parts_max` commands and charges. Unless
    /// `may_charge`, each [`Correction::Charge`] stays queued.
    pub(super) fn take(&mut self, parts_max: usize, may_charge: bool) -> Vec<Correction> {
        let mut taken = Vec::new();
        let mut parts = 0;
        while parts < parts_max {
            let mut next = self.others.pop_front();
            if next.is_none() && may_charge {
                next =
                    self.with_id.pop_front().or_else(|| self.sums.pop_first().map(|(_, sum)| sum));
            }
            let Some(next) = next else { break };

            parts += 1 + next.charges().len();
            taken.push(self.count_out(next));
        }
        taken
    }
}

/// The sum of two admissions on the same counters. If their fixed windows differ, the earlier one
/// has ended.
fn added(one: Admission, other: Admission, unreported: &mut Unreported) -> Admission {
    let (earlier, mut later) =
        if one.at.time <= other.at.time { (one, other) } else { (other, one) };

    let mut has_earlier_units = false;
    for (old, new) in earlier.charges.iter().zip(&mut later.charges) {
        if old.quota.window_at(earlier.at.into()) == new.quota.window_at(later.at.into()) {
            new.cost = new.cost.saturating_add(old.cost);
            has_earlier_units = true;
        } else {
            unreported.count_lost(Uncharged::WindowEnded, &[*old], earlier.span());
        }
    }

    if has_earlier_units {
        later.serial = later.serial.min(earlier.serial);
        later.note_asked(earlier.since);
    }
    later
}
