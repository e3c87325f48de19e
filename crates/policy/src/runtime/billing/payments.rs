//! What the users of a handle need to know about [payments](tollkeeper_engine::billing::payment), which
//! charge split [chains](tollkeeper_engine::chain) and prepaid balances.

use tollkeeper_engine::billing::totals::UNLISTED_KEEP;
use tollkeeper_engine::charge::CostSharing;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::time::{Nanos, SECOND};

use crate::runtime::handle::limits::Limits;
use crate::runtime::limit::{Limit, Retention};

impl Limit {
    /// Whether its counters are prepaid balances.
    pub fn is_prepaid(&self) -> bool {
        self.kind() == Kind::Prepaid
    }

    /// Whether it is split or prepaid, so that the table cannot decide it alone.
    pub fn is_payment(&self) -> bool {
        self.chain.is_split || self.is_prepaid()
    }

    /// How the links of its chain divide a cost. If only
    /// [reports](crate::runtime::limit::Charging::counts_reports) charge the chain, a check counts
    /// as past use of 0 units.
    pub(in crate::runtime) fn sharing(&self) -> CostSharing {
        if !self.chain.is_split {
            CostSharing::Whole
        } else if self.charging.on.is_charged_after_serving() {
            CostSharing::SplitRetroactive
        } else {
            CostSharing::Split
        }
    }
}

impl Retention {
    /// The `keep` that the policy gives it. Payments have totals without one, which nobody is
    /// shown.
    pub fn configured_keep(&self) -> Option<Nanos> {
        self.keep.filter(|keep| whole_seconds(*keep) != UNLISTED_KEEP)
    }
}

impl Limits {
    /// The first links of chains that have totals and do not split, although a request may cost
    /// several units.
    pub fn unsplit_billed_chains(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for (index, first_link) in (0..).zip(self) {
            let begins_whole_chain = first_link.chain.otherwise.is_some()
                && !first_link.chain.is_fallback
                && !first_link.chain.is_split;
            if !begins_whole_chain {
                continue;
            }

            let later = self.iter().filter(|link| self.reaches(&[index], link));
            let has_totals =
                later.chain([first_link]).any(|link| link.retention.configured_keep().is_some());
            let costs_more = !first_link.pricing.counts_requests
                || first_link.pricing.costs.all().iter().any(|cost| *cost > 1);
            if has_totals && costs_more {
                names.push(&*first_link.name);
            }
        }
        names.dedup();
        names
    }

    /// Whether the reading at a position is of a split chain in which a later link has paid.
    pub(in crate::runtime) fn has_later_payer(
        &self,
        position: usize,
        limits: &[u16],
        readings: &[Reading],
    ) -> bool {
        let position_limit = limits[position];
        if !self.get(usize::from(position_limit)).is_some_and(|limit| limit.chain.is_split) {
            return false;
        }

        // Where the same limit comes again, another request of the check begins.
        let later = limits.iter().zip(readings).skip(position + 1);
        later.take_while(|(index, _)| **index != position_limit).any(|(index, reading)| {
            let link = self.get(usize::from(*index));
            reading.is_payer() && link.is_some_and(|link| self.reaches(&[position_limit], link))
        })
    }
}

pub(super) fn whole_seconds(span: Nanos) -> u32 {
    (span.get() / SECOND) as u32
}
