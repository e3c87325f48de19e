//! What becomes of an item if one of its limits has no room for a new counter.
//!
//! The engine then refuses the whole item. But a caller who fills one limit must not switch off the
//! others. So the item is performed again without that limit, unless the limit says
//! `when_unavailable = "deny"`. In a cluster that takes a second entry of the log, which any version
//! can apply.

use crate::engine::charge::{Amend, Charge, Effect, LimitId};
use crate::engine::kinds::CounterStorage;
use crate::engine::quota::Quota;
use crate::engine::table::Stamp;
use crate::engine::time::Now;
use crate::policy::WhenUnavailable;
use crate::service::room::RefusedKeys;

use super::{ItemStage, Operation, Requests, ServiceView};

/// How often an item is performed again unchanged, because all counters that it needs seem to exist.
/// Another request may have made them just now.
const REPEATS_MAX: u8 = 2;

impl Requests {
    /// Handles an item that was refused because the limit `full` has no room, or the whole table.
    /// Returns whether the item is new again, and must be performed once more. That ends, because
    /// each time either a charge is left out or one of [`REPEATS_MAX`] is used up.
    #[cold]
    pub(in crate::service) fn go_on_without_room(
        &mut self,
        index: usize,
        full: Option<LimitId>,
        view: ServiceView<'_>,
        now: Now,
        refused: &RefusedKeys,
    ) -> bool {
        let range = self.items[index].charges.clone();
        let mut lacking = self.lacking_room(index, full, view, now);
        if lacking.is_empty() {
            let item = &mut self.items[index];
            if item.repeats >= REPEATS_MAX {
                return false;
            }
            (item.repeats, item.progress) = (item.repeats + 1, ItemStage::New);
            return true;
        }
        lacking.iter().for_each(|(at, _)| refused.note(self.charges[*at].limit, now.time));
        let Some(handle) = self.handle(view.loaded, index) else { return false };
        let others = range.clone().filter(|at| lacking.iter().all(|(lacks, _)| lacks != at));
        let has_others = others.into_iter().any(|at| !is_unlimited(&self.charges[at]));
        match self.items[index].operation {
            Operation::Amend { amend: Amend::AddCost, .. } if has_others => {
                // From the back, so that the places of the others stay valid.
                while let Some((at, _)) = lacking.pop() {
                    let charges = &mut self.items[index].charges;
                    self.charges[at..charges.end].rotate_left(1);
                    charges.end -= 1;
                }
            }
            Operation::Check { .. } | Operation::CheckOne { .. } => {
                let is_enforced = |at: usize| self.charges[at].effect == Effect::Enforce;
                let denies = |(at, _): &(usize, bool)| {
                    let limit = self.limit_index(index, at - range.start);
                    let limit = limit.and_then(|limit| handle.limits().get(usize::from(limit)));
                    is_enforced(*at)
                        && limit.is_none_or(|limit| limit.when_unavailable == WhenUnavailable::Deny)
                };
                // If nothing is left to decide, the answer says that the request failed open.
                let is_undecided = lacking.iter().all(|(at, fits)| *fits && is_enforced(*at));
                if lacking.iter().any(denies) || (is_undecided && !has_others) {
                    return false;
                }
                for (at, fits) in lacking {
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

    /// The places of the charges that need room and have none. With each, whether its cost fits.
    fn lacking_room(
        &self,
        index: usize,
        full: Option<LimitId>,
        view: ServiceView<'_>,
        now: Now,
    ) -> Vec<(usize, bool)> {
        let (mut absent, mut perhaps, mut readings) = (Vec::new(), Vec::new(), Vec::new());
        for at in self.items[index].charges.clone() {
            let charge = self.charges[at];
            let storage = charge.quota.storage();
            if storage == CounterStorage::None || full.is_some_and(|full| full != charge.limit) {
                continue;
            }
            let peeked = view.pinned.peek(&[charge], &mut Stamp::at(now), &mut readings);
            let Some(reading) = peeked.ok().and(readings.first()) else { continue };
            if !view.pinned.has_counter(&charge) {
                absent.push((at, reading.fits));
            } else if reading.fill.is_fresh() {
                // The leader of a cluster may have swept it before this node.
                perhaps.push((at, reading.fits));
            } else if storage == CounterStorage::Permits && reading.fits {
                // Each permit takes room too.
                perhaps.push((at, true));
            }
        }
        if absent.is_empty() { perhaps } else { absent }
    }
}

fn is_unlimited(charge: &Charge) -> bool {
    matches!(charge.quota, Quota::Unlimited(_))
}
