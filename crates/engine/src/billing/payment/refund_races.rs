//! Keeps a race between a caller's refund and a node's correction from changing a bill silently.
//!
//! A refund comes off the last link that has paid. While a node has deferred writes, the totals
//! include calls that the node denied, and lack calls that it allowed, so a refund may come off the
//! wrong link.
//!
//! | the refund overtakes | result |
//! | --- | --- |
//! | the correction of a denied call | The correction comes off the earlier links instead (see [`refund_by_link`](super::refund_by_link)). If that fails, it leaves a gap. |
//! | a late charge | The refund is recorded, and the late charge leaves a gap (see `totals_store/early_refunds.rs`). |

use crate::billing::totals::{Window, to_epoch_secs};
use crate::charge::Amend;
use crate::quota::Quota;
use crate::rules;
use crate::time::Now;

use super::Payments;
use super::book::LinkChange;
use super::chains::SplitChain;

impl Payments<'_> {
    /// Records the parts of a refund that passed over a later link, for a late charge to find.
    pub(crate) fn record_passed_refunds(
        &self,
        chain: &SplitChain<'_>,
        changes: &[LinkChange],
        now: Now,
    ) {
        let Some((_, earlier)) = chain.links.split_last() else { return };
        if self.totals.rules_version() < rules::EARLY_REFUNDS {
            return;
        }

        for (link, change) in earlier.iter().zip(changes) {
            let is_carried = change.posting.is_some_and(|posting| posting.is_carried);
            // The link's total already records its ordinary refunds.
            let returned = if is_carried { change.units } else { 0 };
            let units = returned.unsigned_abs() + change.unreturned;

            let posted_to = change.posting.and_then(|posting| posting.window);
            let window = posted_to.or_else(|| Window::at(link, to_epoch_secs(now.calendar())));
            if let Some(window) = window.filter(|_| units > 0) {
                self.totals.record_passed_refund(link, window, units, now, &self.growth_budget);
                self.totals.copy_name(link.key, chain.links);
            }
        }
    }

    /// Records a gap if `amend` is a node's correction, and could not be applied exactly.
    pub(crate) fn record_inexact_correction(
        &self,
        chain: &SplitChain<'_>,
        amend: Amend,
        changes: &[LinkChange],
        now: Now,
    ) {
        let Amend::Refund { charged_second, .. } = amend else { return };
        if !chain.is_correction() || self.totals.rules_version() < rules::CORRECTIONS {
            return;
        }

        let is_inexact = chain.links.iter().zip(changes).any(|(link, change)| {
            // A quota of 0 cannot reach its counter, so later requests may spill over too early.
            let misses_counter = matches!(link.quota, Quota::Blocked(_))
                && change.units != 0
                && chain.is_current(now);
            change.excess > 0 || change.unreturned > 0 || misses_counter
        });
        // Without the parts of the denied call, every link has the whole cost. A later link may then
        // return units that it paid for other calls.
        let mut later_links = chain.links.iter().zip(changes).skip(1);
        let is_split_unknown = later_links.any(|(link, change)| link.cost > 0 && change.units != 0);
        if is_inexact || is_split_unknown {
            let second = charged_second.map_or(to_epoch_secs(now.calendar()), u32::from);
            self.totals.record_doubt(chain.links, chain.window, second, now);
        }
    }
}
