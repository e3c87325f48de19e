//! Refunds that overtake their charge. A node that decides alone charges its answers afterwards, and
//! meanwhile another node may refund such a call.
//!
//! The sum of a chain's totals is right in either order, but who pays is not. So in a cluster, the
//! total of a link remembers what was refunded, and a late charge looks at that.

use crate::adjustment::Adjusted;
use crate::allowance::Allowance;
use crate::charge::Charge;
use crate::time::Now;
use crate::totals::{Booking, Cause, Concerned, Gap, Span, Window};

use super::{Totals, lock, signed};

/// The total of a link that has had a refund.
struct RefundedTotal {
    /// Its units after the refunds.
    paid: i64,
    refunded: i64,
}

impl Totals {
    /// Remembers what an adjustment of these charges has taken off the totals of links.
    pub(crate) fn note_refunds(&self, charges: &[Charge], adjusted: &[Adjusted]) {
        for link in charges.iter().filter(|charge| charge.on.link().is_some()) {
            let own = adjusted.iter().find(|change| change.key == link.key.short());
            let Some(Booking { window: Some(window), units: units @ ..0, is_carried: false }) =
                own.and_then(|change| change.total)
            else {
                continue;
            };

            // Only a cluster has standings, and only from data format 7 on.
            let mut head = lock(&self.head);
            if head.standings.is_empty() {
                return;
            }
            self.change(&mut head, link.key, |customer| {
                if let Some(customer) = customer {
                    customer.note_refund(window, units.saturating_neg());
                }
            });
        }
    }

    /// The refunded units that a counter with `used` units never got back, because it was empty then.
    /// A late charge leaves them out, or they would push later calls on to the next link.
    pub(crate) fn unreturned(&self, charge: &Charge, second: u32, used: u64) -> u64 {
        let Some(total) = self.refunded_total(charge, second) else { return 0 };
        signed(used).saturating_sub(total.paid).clamp(0, total.refunded).unsigned_abs()
    }

    /// Leaves a gap on each split chain in which a late charge has gone to a later link, although a
    /// refund has made room on the first. That refund may have been for this very call.
    pub(crate) fn note_overtaken(
        &self,
        billed: &[Charge],
        second: u32,
        now: Now,
        allowance: &Allowance,
    ) {
        let gap = Gap { cause: Cause::InDoubt, span: Span::at(second) };
        for first in billed {
            let Some(chain) = first.on.split_chain() else { continue };
            let is_first = first.on.link().is_some_and(|link| link.rank == 0);
            let total = self.refunded_total(first, second).filter(|_| is_first);
            if total.is_none_or(|total| total.paid >= signed(first.quota.limit())) {
                continue;
            }

            for link in billed.iter().filter(|link| link.on.split_chain() == Some(chain)) {
                self.note_gap(Concerned::by(link, second), gap, now, allowance);
            }
        }
    }

    fn refunded_total(&self, charge: &Charge, second: u32) -> Option<RefundedTotal> {
        let window = Window::counting(charge, second)?;
        self.with_customer(charge.key, |customer| {
            let refunded = customer.refunded(window);
            (refunded > 0).then_some(RefundedTotal { paid: customer.paid_in(window)?, refunded })
        })?
    }
}
