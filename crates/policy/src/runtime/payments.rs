//! What the users of a handle need to know about [payments](tollkeeper_engine::payment), which
//! charge split [chains](tollkeeper_engine::chain) and prepaid balances.

use tollkeeper_engine::charge::{Charge, ChargeOn, Link, Sharing};
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Nanos, SECOND, UtcTime};
use tollkeeper_engine::totals::{KeptLimit, Series, SeriesRecord, UNLISTED_KEEP, seconds_of};

use super::charge::Context;
use super::handle::Handle;
use super::limit::{Limit, Retention};
use super::limits::Limits;
use super::request::Request;
use super::scratch::Scratch;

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
    /// [reports](super::limit::Charging::counts_reports) charge the chain, a check counts as past
    /// use of 0 units.
    pub(super) fn sharing(&self) -> Sharing {
        if !self.chain.is_split {
            Sharing::Whole
        } else if self.charging.on.is_afterwards() {
            Sharing::SplitPastUse
        } else {
            Sharing::Split
        }
    }
}

impl Handle {
    /// Makes a state keep the totals that this handle's payments need, and no others. It is for
    /// those who run a policy without a server.
    pub fn keep_payment_totals(&self, state: &State, now: UtcTime) {
        if !self.limits.has_payments() {
            return;
        }

        let mut kept = Vec::new();
        for limit in self.limits.iter().filter(|limit| limit.is_payment()) {
            let final_after = limit.retention.final_after.map(whole_seconds);
            let series = Series {
                api: self.api().to_owned(),
                limit: limit.qualified_name(),
                meter: self.meters[usize::from(limit.pricing.meter)].to_string(),
                keep: limit.retention.keep.map_or(UNLISTED_KEEP, whole_seconds),
                record: SeriesRecord { final_after, ..SeriesRecord::default() },
                ..Series::default()
            };
            kept.push(KeptLimit {
                limit: limit.id,
                id: limit.series(),
                series,
                charged_since: None,
            });
        }

        state.totals().keep(kept, seconds_of(now));
    }

    /// The key that a request's attributes have at a limit, whatever its route is.
    pub(crate) fn key_by_attributes(
        &self,
        limit: &Limit,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Option<Key> {
        limit.keys.key_for(&self.subject_facts(request, context))
    }

    /// The link after one of a split chain, with its index, whatever overrides say. A refund must
    /// reach it even if a block has ended the chain since it paid.
    #[cold]
    pub fn link_after(
        &self,
        charge: &Charge,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Option<(u16, Charge)> {
        let link = charge.on.link().filter(|link| link.sharing != Sharing::Whole)?;
        let (index, next) = self.limits.fallback_of(self.limit(charge.limit)?).next()?;
        let key = self.key_by_attributes(next, request, context)?;
        let quota = self.counting_quota(next, request, context, scratch)?;

        let on = ChargeOn::Link(Link { rank: link.rank + 1, ..link });
        Some((index, Charge { key, quota, on, limit: next.id, ..*charge }))
    }
}

impl Retention {
    /// The `keep` that the policy gives it. Payments have totals without one, which nobody is
    /// shown.
    pub fn listed_keep(&self) -> Option<Nanos> {
        self.keep.filter(|keep| whole_seconds(*keep) != UNLISTED_KEEP)
    }
}

impl Limits {
    /// The first links of chains that have totals and do not split, although a request may cost
    /// several units.
    pub fn chains_to_split(&self) -> Vec<&str> {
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
                later.chain([first_link]).any(|link| link.retention.listed_keep().is_some());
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
    pub(super) fn has_later_payer(
        &self,
        position: usize,
        limits: &[u16],
        readings: &[Reading],
    ) -> bool {
        let own = limits[position];
        if !self.get(usize::from(own)).is_some_and(|limit| limit.chain.is_split) {
            return false;
        }

        // Where the same limit comes again, another request of the check begins.
        let later = limits.iter().zip(readings).skip(position + 1);
        later.take_while(|(index, _)| **index != own).any(|(index, reading)| {
            let link = self.get(usize::from(*index));
            reading.pays() && link.is_some_and(|link| self.reaches(&[own], link))
        })
    }
}

fn whole_seconds(span: Nanos) -> u32 {
    (span.get() / SECOND) as u32
}
