//! What becomes of an item if one of its limits has no capacity for a new counter.
//!
//! The engine then refuses the whole item. But a caller who fills one limit must not switch off the
//! others. So the item is performed again without that limit, unless the limit says
//! `when_unavailable = "deny"`. In a cluster that takes a second entry of the log, which any
//! version can apply. If the limit says `local`, a private counter decides for it first.

use tollkeeper_engine::charge::{Amend, Charge, Effect, LimitId};
use tollkeeper_engine::decision::{Reading, Verdict, binding};
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::local::{Admission, Counting, Local};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::table::Stamp;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{Handle, WhenUnavailable};

use crate::Service;

use super::{ItemStage, Operation, Requests, ServiceView};

/// How often an item is performed again unchanged, because all counters that it needs seem to
/// exist. Another request may have made them just now.
const REPEATS_MAX: u8 = 2;

/// A charge for which the table has no capacity.
#[derive(Clone, Copy)]
struct LackingCharge {
    /// Its index in [`Requests::charges`].
    at: usize,
    /// Whether its quota would allow its cost.
    fits: bool,
}

/// Charges of an item that private counters have admitted, because the table has no capacity for
/// them.
pub(super) struct PrivateCharges {
    item: usize,
    /// The reading of each charge, with its position among the item's charges.
    readings: Vec<(usize, Reading)>,
    delay: Nanos,
    admission: Admission,
}

impl Requests {
    /// Handles an item that was refused because a limit is `full`, or with `None` the whole table.
    /// Returns whether the item is new again, and must be performed once more. That ends, because
    /// each time either a charge is left out or one of [`REPEATS_MAX`] is used up.
    #[cold]
    pub(crate) fn go_on_without_capacity(
        &mut self,
        index: usize,
        full: Option<LimitId>,
        view: ServiceView<'_>,
        now: Now,
        service: &Service,
    ) -> bool {
        let range = self.items[index].charges.clone();
        let plain = service.state.plain_charges(&self.charges[range.clone()], view.pinned, now);
        let mut lacking = self.lacking_capacity(index, &plain, full, view, now);
        if lacking.is_empty() {
            let item = &mut self.items[index];
            if item.repeats >= REPEATS_MAX {
                return false;
            }
            item.repeats += 1;
            item.progress = ItemStage::New;
            return true;
        }

        for charge in &lacking {
            service.refused_keys.note(self.charges[charge.at].limit, now.time);
        }

        let Some(handle) = self.handle(view.loaded, index) else { return false };
        let lacks = |position| lacking.iter().any(|charge| charge.at == range.start + position);
        let has_others = view
            .pinned
            .needing_capacity(&self.charges[range.clone()], now)
            .any(|(position, charge)| !lacks(position) && !is_unlimited(charge));

        match self.items[index].operation {
            Operation::Amend { amend: Amend::AddCost, .. } if has_others => {
                self.admit_privately(index, &lacking, view, now, service);
                // From the back, so that the indexes of the others stay valid.
                while let Some(LackingCharge { at, .. }) = lacking.pop() {
                    let charges = &mut self.items[index].charges;
                    self.charges[at..charges.end].rotate_left(1);
                    charges.end -= 1;
                }
            }
            Operation::Check { .. } | Operation::CheckOne { .. } => {
                let is_enforced = |at: usize| self.charges[at].effect == Effect::Enforce;
                // If nothing is left to decide, the answer says that it is not exact.
                let is_undecided =
                    lacking.iter().all(|charge| charge.fits && is_enforced(charge.at));
                // A refund of what such a link has not booked would go to another one.
                let is_split = lacking.iter().any(|charge| self.charges[charge.at].is_payment());
                if is_split
                    || lacking.iter().any(|charge| self.denies_when_full(index, handle, charge.at))
                    || (is_undecided && !has_others)
                    || !self.admit_privately(index, &lacking, view, now, service)
                {
                    return false;
                }
                for LackingCharge { at, fits } in lacking {
                    let quota = &mut self.charges[at].quota;
                    // A cost that is too much even for a new counter is denied all the same.
                    let kind = quota.kind();
                    *quota = if fits { Quota::Unlimited(kind) } else { Quota::Blocked(kind) };
                }
            }
            _ => return false,
        }

        self.items[index].progress = ItemStage::New;
        true
    }

    /// Whether an item is denied if its charge at this index in [`Requests::charges`] gets no
    /// counter.
    fn denies_when_full(&self, index: usize, handle: &Handle, at: usize) -> bool {
        let limit = self.limit_index(index, at - self.items[index].charges.start);
        let limit = limit.and_then(|limit| handle.limits().get(usize::from(limit)));
        let setting = limit.map_or(WhenUnavailable::Deny, |limit| limit.when_unavailable);

        let charge = &self.charges[at];
        let is_credit = setting == WhenUnavailable::Local && charge.is_credit();
        charge.effect == Effect::Enforce && (setting == WhenUnavailable::Deny || is_credit)
    }

    /// Counts those of the `lacking` charges privately whose limits say so. Returns whether they
    /// allow it.
    fn admit_privately(
        &mut self,
        index: usize,
        lacking: &[LackingCharge],
        view: ServiceView<'_>,
        now: Now,
        service: &Service,
    ) -> bool {
        let is_private = |at: &usize| {
            let charge = &self.charges[*at];
            Local::can_count(&charge.quota)
                && self.when_unavailable(view.loaded, index, charge) == WhenUnavailable::Local
        };
        let indexes: Vec<usize> =
            lacking.iter().map(|charge| charge.at).filter(is_private).collect();
        let item = &self.items[index];
        if indexes.is_empty() || item.step.is_some() || lacking.iter().any(|charge| !charge.fits) {
            return true;
        }

        let is_report = matches!(item.operation, Operation::Amend { .. });
        let counting = if is_report { Counting::Report } else { Counting::Check };
        let charges: Vec<Charge> = indexes.iter().map(|at| self.charges[*at]).collect();
        let Some((decision, readings, admission)) =
            service.admit_without_capacity(&charges, counting, view, now)
        else {
            return false;
        };

        let readings = indexes.iter().map(|at| at - item.charges.start).zip(readings).collect();
        self.private.push(PrivateCharges {
            item: index,
            readings,
            delay: decision.delay,
            admission,
        });
        true
    }

    /// Whether private counters have admitted charges of an item.
    #[inline]
    pub(crate) fn has_private(&self, index: usize) -> bool {
        self.private.iter().any(|private| private.item == index)
    }

    /// Puts the readings of private counters into an item's outcome if it is allowed. Returns
    /// whether it is.
    pub(crate) fn show_private(&mut self, index: usize, outcome: usize) -> bool {
        let Some((decision, readings)) = self.outcomes.decided_mut(outcome) else { return true };
        if decision.verdict == Verdict::Deny {
            return false;
        }

        for private in self.private.iter().filter(|private| private.item == index) {
            for (position, reading) in &private.readings {
                if let Some(shown) = readings.get_mut(*position) {
                    *shown = *reading;
                }
            }
            decision.delay = decision.delay.max(private.delay);
        }
        decision.binding = binding(Verdict::Allow, readings);
        true
    }

    /// Takes what private counters have admitted for an item.
    pub(crate) fn take_private(&mut self, index: usize) -> impl Iterator<Item = Admission> {
        self.private
            .extract_if(.., move |private| private.item == index)
            .map(|private| private.admission)
    }

    /// The charges of an item that need capacity and have none.
    fn lacking_capacity(
        &self,
        index: usize,
        plain: &[Charge],
        full: Option<LimitId>,
        view: ServiceView<'_>,
        now: Now,
    ) -> Vec<LackingCharge> {
        let mut absent = Vec::new();
        let mut suspected = Vec::new();
        let mut readings = Vec::new();
        let range = self.items[index].charges.clone();
        for (position, &charge) in view.pinned.needing_capacity(plain, now) {
            let at = range.start + position;
            let storage = charge.quota.storage();
            if storage == CounterStorage::None || full.is_some_and(|full| full != charge.limit) {
                continue;
            }

            let peeked = view.pinned.peek(&[charge], &mut Stamp::at(now), &mut readings);
            let Some(reading) = peeked.ok().and(readings.first()) else { continue };
            if !view.pinned.has_counter(&charge) {
                absent.push(LackingCharge { at, fits: reading.fits });
            } else if reading.fill.is_fresh() {
                // The leader of a cluster may have swept it before this node.
                suspected.push(LackingCharge { at, fits: reading.fits });
            } else if storage == CounterStorage::Permits && reading.fits {
                // Each permit takes capacity too.
                suspected.push(LackingCharge { at, fits: true });
            }
        }
        if absent.is_empty() { suspected } else { absent }
    }
}

fn is_unlimited(charge: &Charge) -> bool {
    matches!(charge.quota, Quota::Unlimited(_))
}
