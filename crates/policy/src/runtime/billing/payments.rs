//! Queries about limits that are charged by [payments](tollkeeper_engine::billing::payment):
//! prepaid balances and the links of split chains.

use tollkeeper_engine::billing::totals::UNLISTED_KEEP;
use tollkeeper_engine::charge::CostSharing;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::time::{Nanos, SECOND};

use crate::runtime::handle::limits::Limits;
use crate::runtime::limit::{Limit, Retention};

impl Limit {
    pub fn is_prepaid(&self) -> bool {
        self.kind() == Kind::Prepaid
    }

    /// Returns whether this limit is prepaid or split, so that the counter table alone cannot
    /// decide it.
    pub fn is_payment(&self) -> bool {
        self.chain.is_split || self.is_prepaid()
    }

    /// Returns how the links of this limit's chain divide a cost. If only reports charge the chain,
    /// a check counts as a retroactive charge of 0 units.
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
    /// Returns the retention period that the policy sets with `keep`. Payment limits have internal
    /// totals even without one.
    pub fn configured_keep(&self) -> Option<Nanos> {
        self.keep.filter(|keep| whole_seconds(*keep) != UNLISTED_KEEP)
    }
}

impl Limits {
    /// Returns the first links of chains that keep totals, can cost more than one unit per request,
    /// and are not split. Such a chain bills a whole request to the fallback although included
    /// units are left.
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

    /// Returns whether the charge at `position` is in a split chain in which a later link also
    /// paid.
    pub(in crate::runtime) fn has_later_payer(
        &self,
        position: usize,
        limits: &[u16],
        readings: &[Reading],
    ) -> bool {
        let limit_index = limits[position];
        if !self.get(usize::from(limit_index)).is_some_and(|limit| limit.chain.is_split) {
            return false;
        }

        // A second occurrence of the same limit belongs to the next request of the check.
        let later = limits.iter().zip(readings).skip(position + 1);
        later.take_while(|(index, _)| **index != limit_index).any(|(index, reading)| {
            let link = self.get(usize::from(*index));
            reading.is_payer() && link.is_some_and(|link| self.reaches(&[limit_index], link))
        })
    }
}

pub(super) fn whole_seconds(span: Nanos) -> u32 {
    (span.get() / SECOND) as u32
}
