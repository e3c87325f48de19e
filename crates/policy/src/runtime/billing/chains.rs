//! Resolves fallback chains into charges.
//!
//! With `otherwise = "LIMIT"`, the named limit pays when this limit has too few units. The limits
//! of a chain are its *links*. Only the counters show which link can pay, so this module adds a
//! charge for every link that the request can reach, tagged with its position in the chain. The
//! [engine](tollkeeper_engine::chain) then chooses the payer in the same decision.
//!
//! A chain ends *before* a link that does not match the request, is off, has no quota for the
//! request, or needs an attribute that is missing. Omitting such an attribute therefore gains the
//! caller nothing. A chain ends *after* a link that is blocked or on which the request is free. A
//! split chain also ends after a link in shadow mode.

use core::ops::Range;

use tollkeeper_engine::chain::LINKS_MAX;
use tollkeeper_engine::charge::{ChainPosition, Charge, ChargeOn, CostSharing, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::quota::Quota;

use crate::runtime::attributes::request::{BadSlot, Facts, ValueProblem};
use crate::runtime::attributes::resolved::ResolveError;
use crate::runtime::handle::limits::Limits;
use crate::runtime::limit::Limit;
use crate::runtime::limit::charge::{ChargeError, Context, RequestCache, RequestCharges};

impl RequestCharges<'_> {
    /// Returns the limit index of this request's charge at `position`.
    fn limit(&self, position: usize) -> usize {
        self.limits[self.limits.len() - self.count + position].into()
    }

    fn charge(&mut self, position: usize) -> &mut Charge {
        let first = self.charges.len() - self.count;
        &mut self.charges[first + position]
    }

    fn mark_split(&mut self, chain_number: u8, sharing: CostSharing) {
        let first = self.charges.len() - self.count;
        let chain_charges = &mut self.charges[first..];
        for charge in chain_charges.iter_mut().filter(|charge| is_in_chain(charge, chain_number)) {
            *charge = charge.with_sharing(sharing);
        }
    }

    /// Keeps the first `count` charges of this request.
    fn truncate(&mut self, count: usize) {
        self.charges.truncate(self.charges.len() - self.count + count);
        self.limits.truncate(self.limits.len() - self.count + count);
        self.count = count;
    }
}

impl Limit {
    /// Returns whether this limit is in a chain and paid for an allowed request. In a split chain,
    /// a link in shadow mode that lacks the units does not count as a payer.
    pub(in crate::runtime) fn has_paid_as_link(&self, reading: &Reading) -> bool {
        if !self.chain.is_in_chain() {
            return false;
        }
        if self.chain.is_split { reading.is_payer() } else { !reading.is_on_standby() }
    }
}

fn is_in_chain(charge: &Charge, chain_number: u8) -> bool {
    charge.on.chain_position().is_some_and(|position| position.chain == chain_number)
}

impl Limit {
    /// Returns whether `charge` has a zero quota because of a `block`. A block ends a chain,
    /// whereas a plain quota of 0 falls through to the next link.
    pub(in crate::runtime) fn is_blocked(
        &self,
        charge: &Charge,
        facts: &Facts<'_>,
        context: &Context<'_>,
    ) -> bool {
        matches!(charge.quota, Quota::Blocked(_)) && self.has_block(facts, context)
    }
}

impl Limits {
    /// Returns each window of the limit that `limit` names in `otherwise`, with its index.
    pub fn fallback_of(&self, limit: &Limit) -> impl Iterator<Item = (u16, &Limit)> {
        let next = limit.chain.otherwise;
        (0..).zip(self).filter(move |(_, other)| Some(other.number) == next)
    }

    /// Returns whether `link` comes later in the chain of any limit in `indexes`.
    pub(crate) fn reaches(&self, indexes: &[u16], link: &Limit) -> bool {
        let names_it = |limit: &Limit| limit.chain.otherwise == Some(link.number);
        let mut limits = indexes.iter().filter_map(|index| self.get(usize::from(*index)));
        limits
            .any(|limit| names_it(limit) || self.fallback_of(limit).any(|(_, next)| names_it(next)))
    }

    /// Returns the name of the last link that paid in each chain, without duplicates. Empty if the
    /// request was not allowed. `limits` has the limit index of each reading.
    pub fn payers<'a>(
        &'a self,
        limits: &'a [u16],
        decision: &Decision,
        readings: &'a [Reading],
    ) -> impl Iterator<Item = &'a str> {
        let count =
            if self.has_chains() && decision.verdict == Verdict::Allow { limits.len() } else { 0 };

        (0..count).filter_map(move |position| {
            let name = self.payer_at(position, limits, readings)?;
            let is_repeated =
                (0..position).any(|earlier| self.payer_at(earlier, limits, readings) == Some(name));
            (!is_repeated).then_some(name)
        })
    }

    fn payer_at(&self, position: usize, limits: &[u16], readings: &[Reading]) -> Option<&str> {
        let limit = self.get(usize::from(limits[position]))?;
        let has_paid = limit.has_paid_as_link(readings.get(position)?);
        (has_paid && !self.has_later_payer(position, limits, readings)).then_some(&*limit.name)
    }

    /// Appends a charge for each fallback that the request can reach, and tags every link with its
    /// chain position. Returns whether the request is free on any link.
    #[inline(never)]
    pub(in crate::runtime) fn append_links(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
        mut request_charges: RequestCharges<'_>,
    ) -> Result<bool, ResolveError> {
        let first_links_end = request_charges.count;
        let mut chain_number = 0_u8;
        let mut from = 0;
        let mut has_free = false;

        while from < first_links_end {
            // The windows of a limit are adjacent, and together form one link.
            let first_link = &self[request_charges.limit(from)];
            let end = (from..first_links_end).find(|position| {
                self[request_charges.limit(*position)].number != first_link.number
            });
            let mut windows = from..end.unwrap_or(first_links_end);
            from = windows.end;
            if !first_link.chain.is_in_chain() {
                continue;
            }

            let mut splits = first_link.chain.is_split;
            let mut last_link = windows.clone();
            for rank in 0..LINKS_MAX {
                let mut link = None;
                let mut ends_chain = false;
                for position in windows.clone() {
                    let limit = &self[request_charges.limit(position)];
                    let charge = request_charges.charge(position);
                    charge.on = ChargeOn::Chain(ChainPosition {
                        chain: chain_number,
                        rank,
                        sharing: CostSharing::Whole,
                    });
                    link = Some(limit);
                    last_link = windows.clone();

                    let is_free = limit.pricing.is_zero_cost(charge.effect, charge.cost);
                    ends_chain |= is_free || limit.is_blocked(charge, facts, context);
                    ends_chain |= splits && charge.effect == Effect::Shadow;
                    splits &= !is_free;
                    has_free |= is_free;
                }

                let Some(link) = link.filter(|_| !ends_chain) else { break };
                windows =
                    self.append_fallback(link, facts, context, cache, &mut request_charges)?;
            }

            if first_link.allows_all(context) {
                last_link.for_each(|at| request_charges.charge(at).effect = Effect::Shadow);
            }
            if splits {
                request_charges.mark_split(chain_number, first_link.sharing());
            }
            chain_number = chain_number.saturating_add(1);
        }
        Ok(has_free)
    }

    /// Extends the charges of a report with the fallbacks of their split chains. Each link of such
    /// a chain has a single window, and gets the cost of the first link.
    #[inline(never)]
    pub(in crate::runtime) fn append_reported_links(
        &self,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
        request_charges: &mut RequestCharges<'_>,
    ) -> Result<(), ResolveError> {
        for first_link in 0..request_charges.count {
            let cost = request_charges.charge(first_link).cost;
            let mut next =
                self[request_charges.limit(first_link)].chain.is_split.then_some(first_link);

            for rank in 0..LINKS_MAX {
                let Some(position) = next else { break };
                let limit = &self[request_charges.limit(position)];
                let charge = request_charges.charge(position);
                charge.cost = cost;
                charge.on = ChargeOn::Chain(ChainPosition {
                    chain: first_link as u8,
                    rank,
                    sharing: CostSharing::SplitRetroactive,
                });

                if charge.effect == Effect::Shadow || limit.is_blocked(charge, facts, context) {
                    break;
                }
                next = self.append_fallback(limit, facts, context, cache, request_charges)?.next();
            }
        }
        Ok(())
    }

    /// Appends a charge for each window of the fallback of `limit`, and returns their positions.
    /// The range is empty if the chain ends here.
    fn append_fallback(
        &self,
        limit: &Limit,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
        request_charges: &mut RequestCharges<'_>,
    ) -> Result<Range<usize>, ResolveError> {
        let from = request_charges.count;
        for (index, window) in
            self.fallback_of(limit).filter(|(_, next)| next.scope.includes(facts))
        {
            match window.charge_for_check(facts, context, cache) {
                Ok(None) => {}
                // Under `allow`, the previous link takes the excess if this link cannot pay.
                Ok(Some(Charge { quota: Quota::Blocked(_), .. }))
                    if window.allows_all(context) && !window.falls_through(facts, context) =>
                {
                    request_charges.truncate(from);
                    break;
                }
                Ok(Some(charge)) => {
                    request_charges.charges.push(charge);
                    request_charges.limits.push(index);
                    request_charges.count += 1;
                }
                // A missing attribute ends the chain instead of failing the request.
                Err(ChargeError::Value(BadSlot { problem, .. }))
                    if problem == ValueProblem::Missing || window.allows_all(context) =>
                {
                    request_charges.truncate(from);
                    break;
                }
                Err(ChargeError::Value(BadSlot { slot, problem })) => {
                    return Err(ResolveError::BadAttribute { limit: Some(index), slot, problem });
                }
                Err(ChargeError::CostTooLarge(problem)) => {
                    return Err(ResolveError::CostTooLarge { limit: index, found: problem });
                }
            }
        }

        Ok(from..request_charges.count)
    }
}
