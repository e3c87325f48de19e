//! The commands that a node still owes the log for its local answers.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::charge::{Amend, Charge};
use crate::command::Command;
use crate::group::{Group, Operands};
use crate::permit::PermitId;
use crate::reservation::{ReservationId, Step};
use crate::session::RequestId;
use crate::time::Timestamp;
use crate::totals::Window;

use super::Admission;
use super::counters::CounterId;
use super::figures::{Books, Uncharged};

/// A command that makes the table agree with a local answer.
#[derive(Clone, Debug)]
pub enum Correction {
    /// Charges the windows of what the node has admitted, unless the request with this id is done.
    Charge(Admission, Option<RequestId>),
    /// Refunds what the log charged at this time for a request that the node has denied.
    Refund(Charge, Timestamp),
    /// Releases a permit that nobody was told of.
    Release(PermitId),
    /// Cancels such a reservation.
    Cancel(ReservationId),
}

impl Correction {
    /// Adds its command to a group.
    pub fn push_to(&self, group: &mut Group) {
        let amend = |charges: &[Charge], amend, id| Command::Amend {
            charges: charges.len() as u16,
            amend,
            id,
        };
        let (command, step) = match *self {
            Self::Charge(Admission { ref charges, at, .. }, id) => {
                (amend(charges, Amend::Late(at.into()), id), None)
            }
            Self::Refund(charge, charged_at) => {
                (amend(&[charge], Amend::Refund { units: charge.cost, charged_at }, None), None)
            }
            Self::Release(permit) => (Command::Release(permit), None),
            Self::Cancel(id) => {
                (Command::Reservation { charges: 0, id: None }, Some(Step::Cancel(id)))
            }
        };
        group.push(command, Operands { charges: self.charges(), step: step.as_ref(), calls: &[] });
    }

    fn charges(&self) -> &[Charge] {
        match self {
            Self::Charge(admission, _) => &admission.charges,
            Self::Refund(charge, _) => core::slice::from_ref(charge),
            Self::Release(_) | Self::Cancel(_) => &[],
        }
    }

    /// Whether it takes effect once, however often the log performs it.
    pub(super) fn may_repeat(&self) -> bool {
        !matches!(self, Self::Charge(_, None) | Self::Refund(..))
    }

    pub(super) fn into_admission(self) -> Option<Admission> {
        if let Self::Charge(admission, _) = self { Some(admission) } else { None }
    }

    /// Counts its units, because it will not be sent again.
    pub(super) fn give_up(self, reason: Uncharged, books: &mut Books) {
        match self {
            Self::Charge(admission, _) => {
                books.count_lost(reason, &admission.charges, admission.at)
            }
            Self::Refund(charge, _) => {
                books.figures.unrefunded = books.figures.unrefunded.saturating_add(charge.cost);
                if let Some(window) = Window::first(&charge) {
                    books.note_gap(&[charge], window.ends_at.saturating_sub(1));
                }
            }
            // They end with their leases.
            Self::Release(_) | Self::Cancel(_) => {}
        }
    }

    /// About what it takes in a map whose nodes are half full.
    fn bytes(&self) -> u64 {
        (2 * size_of::<Self>() + size_of_val(self.charges())) as u64
    }

    pub(super) fn owed_units(&self) -> u128 {
        let Self::Charge(admission, _) = self else { return 0 };
        admission.charges.iter().map(|charge| u128::from(charge.cost)).sum()
    }
}

pub(super) struct Corrections {
    /// Charges without an id, added up for each counter.
    sums: BTreeMap<CounterId, Correction>,
    /// Charges with an id. They go first, because their sessions soon forget them.
    with_id: VecDeque<Correction>,
    /// All others.
    others: VecDeque<Correction>,
    units: u128,
    bytes: u64,
    bytes_max: u64,
}

impl Corrections {
    pub(super) fn new(bytes_max: u64) -> Self {
        let (sums, with_id, others) = Default::default();
        Self { sums, with_id, others, units: 0, bytes: 0, bytes_max }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The units that wait to be sent.
    pub(super) fn units(&self) -> u128 {
        self.units
    }

    pub(super) fn push(&mut self, correction: Correction, books: &mut Books) {
        let Correction::Charge(Admission { charges, at, serial }, None) = correction else {
            let Some(correction) = self.enter(correction, books) else { return };
            let is_charge = matches!(correction, Correction::Charge(..));
            return if is_charge { &mut self.with_id } else { &mut self.others }
                .push_back(correction);
        };
        for charge in charges {
            let (id, mut sum) =
                (CounterId::of(&charge), Admission { charges: vec![charge], at, serial });
            if let Some(known) = self.remove(id).and_then(Correction::into_admission) {
                sum = added(known, sum, books);
            }
            if let Some(correction) = self.enter(Correction::Charge(sum, None), books) {
                self.sums.insert(id, correction);
            }
        }
    }

    /// Counts a correction that is about to be stored. `None`: there is no room.
    fn enter(&mut self, correction: Correction, books: &mut Books) -> Option<Correction> {
        if self.bytes + correction.bytes() > self.bytes_max {
            correction.give_up(Uncharged::Dropped, books);
            return None;
        }
        self.bytes += correction.bytes();
        self.units += correction.owed_units();
        Some(correction)
    }

    fn leave(&mut self, correction: Correction) -> Correction {
        self.bytes -= correction.bytes();
        self.units -= correction.owed_units();
        correction
    }

    fn remove(&mut self, id: CounterId) -> Option<Correction> {
        self.sums.remove(&id).map(|sum| self.leave(sum))
    }

    /// Forgets what is owed on a counter.
    pub(super) fn forgive(&mut self, id: CounterId, books: &mut Books) {
        self.remove(id).into_iter().for_each(|sum| sum.give_up(Uncharged::Reset, books));
    }

    /// Takes corrections, until they have about `most` commands and charges.
    pub(super) fn take(&mut self, most: usize, may_charge: bool) -> Vec<Correction> {
        let (mut taken, mut parts) = (Vec::new(), 0);
        while parts < most {
            let next = self.others.pop_front().or_else(|| {
                may_charge.then_some(())?;
                self.with_id.pop_front().or_else(|| self.sums.pop_first().map(|(_, sum)| sum))
            });
            let Some(next) = next else { break };
            parts += 1 + next.charges().len();
            taken.push(self.leave(next));
        }
        taken
    }
}

/// The sum of two admissions on one counter. If their windows differ, the earlier one has ended.
fn added(one: Admission, other: Admission, books: &mut Books) -> Admission {
    let (earlier, mut later) =
        if one.at.time <= other.at.time { (one, other) } else { (other, one) };
    let window = |sum: &Admission| sum.charges[0].quota.window_at(sum.at.into());
    if window(&earlier) == window(&later) {
        later.charges[0].cost = later.charges[0].cost.saturating_add(earlier.charges[0].cost);
        later.serial = later.serial.min(earlier.serial);
    } else {
        books.count_lost(Uncharged::WindowEnded, &earlier.charges, earlier.at);
    }
    later
}
