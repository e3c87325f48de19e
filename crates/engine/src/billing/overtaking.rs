//! Refunds that overtake their charge. A node that decides alone charges its answers afterwards,
//! and meanwhile another node may refund such a call.
//!
//! The sum of a chain's totals is right in either order, but who pays is not. So in a cluster, the
//! total of a link remembers what was refunded, and a [late charge](crate::charge::Amend::Late)
//! looks at that.
//!
//! For example, a plan is used up, so a node that is cut off bills a call to the overage. Another
//! node refunds the call first, and takes it off the plan, because the overage has paid nothing
//! yet. When the late charge arrives, both totals get a [`Gap`].

use crate::allowance::Allowance;
use crate::chain::are_linked;
use crate::charge::Charge;
use crate::time::Now;
use crate::totals::{Booking, Cause, Concerned, Gap, Origins, Span, Window};

use super::{Totals, lock, signed};

impl Totals {
    /// Remembers a booking on a link, if it is a refund.
    pub(crate) fn note_refund(&self, link: &Charge, booking: Option<Booking>) {
        self.add_refund_to(link, booking, |origins| &mut origins.refunded);
    }

    /// Remembers a refund of a middle link in the total of the `first` link. A late charge on the
    /// last link brings only the first link with it, so it could not look at the middle one.
    pub(crate) fn note_refund_after(&self, first: &Charge, booking: Option<Booking>) {
        self.add_refund_to(first, booking, |origins| &mut origins.refunded_next);
    }

    /// Adds a refund to the field of [`Origins`] that `sum` picks. A refund is a booking of
    /// negative units, so a booking of -5 adds 5.
    fn add_refund_to(
        &self,
        link: &Charge,
        booking: Option<Booking>,
        sum: fn(&mut Origins) -> &mut i64,
    ) {
        let Some(Booking { window: Some(window), units: units @ ..0, is_carried: false }) = booking
        else {
            return;
        };

        // Only a cluster has standings, and only from data format 7 on.
        let mut head = lock(&self.head);
        if head.standings.is_empty() || link.on.link().is_none() {
            return;
        }
        self.change(&mut head, link.key, |customer| {
            if let Some(origins) = customer.as_mut().and_then(|known| known.origins_mut(window)) {
                let sum = sum(origins);
                *sum = sum.saturating_sub(units);
            }
        });
    }

    /// The refunded units that a counter with `used` units never got back, because it was empty
    /// then. A late charge leaves them out, or they would push later calls on to the next link.
    ///
    /// For example, a refund of 5 finds an empty counter. The total falls to -5, but the counter
    /// stays at 0. So 5 units are unreturned.
    pub(crate) fn unreturned(&self, charge: &Charge, second: u32, used: u64) -> u64 {
        let Some((paid, origins)) = self.paid_at(charge, second) else { return 0 };
        signed(used).saturating_sub(paid).min(origins.refunded).max(0).unsigned_abs()
    }

    /// Leaves a gap on each chain in which a late charge has gone to a later link, although a
    /// refund has made room on an earlier one. That refund may have been for this very call.
    pub(crate) fn note_overtaken(
        &self,
        billed: &[Charge],
        second: u32,
        now: Now,
        allowance: &Allowance,
    ) {
        let gap = Gap { cause: Cause::InDoubt, span: Span::at(second) };
        for first in billed.iter().filter(|link| link.on.link().is_some_and(|link| link.rank == 0))
        {
            let Some((paid, origins)) = self.paid_at(first, second) else { continue };
            let has_room = origins.refunded > 0 && paid < signed(first.quota.limit());
            if !has_room && origins.refunded_next == 0 {
                continue;
            }

            for link in billed.iter().filter(|link| are_linked(link, first)) {
                self.note_gap(Concerned::by(link, second), gap, now, allowance);
            }
        }
    }

    /// What a charge's key has paid in the window of `second`, with the origins of that total.
    fn paid_at(&self, charge: &Charge, second: u32) -> Option<(i64, Origins)> {
        let window = Window::counting(charge, second)?;
        self.with_customer(charge.key, |known| {
            Some((known.paid_in(window)?, known.origins(window)))
        })?
    }
}
