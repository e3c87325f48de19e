//! Selects the counters that an [amendment](tollkeeper_engine::charge::Amend) applies to.
//!
//! An amendment changes counters without a decision. A *report* adds the cost of a request that was
//! already served, an *adjustment* adds or refunds units, and a *reset* sets them.
//!
//! An amendment resolves like a check. This module then narrows or extends the charges, to account
//! for a named limit, blocks and [chains](tollkeeper_engine::chain). A *fallback limit* is any
//! limit in a chain but the first.

use core::ops::Range;

use tollkeeper_engine::chain::is_all_blocked;
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::quota::Quota;

use crate::runtime::attributes::request::Request;
use crate::runtime::attributes::resolved::{ResolveError, Resolved};
use crate::runtime::handle::Handle;
use crate::runtime::limit::charge::Context;
use crate::runtime::limit::scratch::Scratch;

/// A change to the counters that a request resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Amendment {
    pub amend: Amend,
    /// The windows of the named limit, as indexes into [`Handle::limits`]. `None` for all limits.
    pub windows: Option<Range<u16>>,
    /// Whether to adjust only the named limit, rather than the rest of its split chain too.
    pub is_single_limit: bool,
}

impl Amendment {
    /// A report, which applies to the limits that count reports.
    pub const REPORT: Self = Self { amend: Amend::AddCost, windows: None, is_single_limit: false };

    /// Returns the named windows if the amendment resolves to them even though the request's chain
    /// may end earlier. That holds for a fallback limit, and for an adjustment of a split chain.
    pub fn named_links(&self, handle: &Handle) -> Option<Range<u16>> {
        let windows = self.windows.clone()?;
        let is_fallback = handle.limits.get(usize::from(windows.start))?.chain.is_fallback;
        (is_fallback || self.adjusts_split_chain(handle)).then_some(windows)
    }

    /// Returns whether this adjusts a named limit of a split chain. The limit then stands for the
    /// chain from that limit onwards.
    fn adjusts_split_chain(&self, handle: &Handle) -> bool {
        let named = self.windows.as_ref().and_then(|all| handle.limits.get(usize::from(all.start)));
        self.amend.is_adjustment() && named.is_some_and(|limit| limit.chain.is_split)
    }
}

/// A resolved request whose charges are the last in the buffers.
pub(super) struct Selection<'a> {
    pub(super) handle: &'a Handle,
    pub(super) request: &'a Request<'a>,
    pub(super) context: &'a Context<'a>,
    pub(super) scratch: &'a mut Scratch,
    pub(super) charges: &'a mut Vec<Charge>,
    pub(super) limits: &'a mut Vec<u16>,
}

impl Selection<'_> {
    /// Replaces the request's charges with those that `amendment` changes. `picked` are the limits
    /// that were resolved regardless of their scopes, if any.
    ///
    /// Fails if a key is missing, if a refund would miss a total, or if the limit that paid cannot
    /// be determined.
    pub(super) fn select(
        mut self,
        amendment: &Amendment,
        picked: Option<&[u16]>,
        resolved: &Resolved,
    ) -> Result<(), ResolveError> {
        let Self { handle, request, context, .. } = self;
        let (amend, named) = (amendment.amend, amendment.windows.as_ref());
        let is_reset = matches!(amend, Amend::Set(_));
        let active = &self.limits[resolved.limits()];

        // A fallback limit is changed only by name. Without a name, any limit in its chain may have
        // paid.
        let charges = &self.charges[resolved.charges()];
        let excluded = charges.iter().position(|charge| is_excluded(charge, amend));
        if let Some(position) =
            excluded.filter(|_| named.is_none() && picked.is_none() && !is_reset)
        {
            return Err(ResolveError::UnknownPayer { limit: active[position] });
        }
        if amend != Amend::AddCost && resolved.rule.is_none() {
            let is_changed = |index| named.is_none_or(|named| named.contains(&index));
            handle.require_metered_keys(picked, &is_changed, request, context, self.scratch)?;
        }
        if (resolved.is_unbilled || (resolved.is_unbillable && handle.allows_all(context)))
            && handle.limits.has_totals()
            && misses_total(amend, named, active)
        {
            return Err(ResolveError::LimitOff);
        }

        // If the named limit is in a split chain, only that chain was resolved.
        let is_for_chain = !amendment.is_single_limit && amendment.adjusts_split_chain(handle);
        if let Some(named) = named.filter(|_| !is_for_chain) {
            let first = active.iter().position(|limit| named.contains(limit)).unwrap_or(0);
            let count = active[first..].iter().take_while(|limit| named.contains(limit)).count();
            self.keep(resolved, first..first + count);
        } else {
            self.keep(resolved, 0..excluded.unwrap_or(resolved.count));
            if is_refund(amend) && handle.limits.has_chains() {
                self.complete_split_chains(resolved.charges_at);
                let reached = &self.limits[resolved.limits_at..];
                if picked.is_none()
                    && let Some(limit) =
                        handle.unreached_payer(request, reached, context, self.scratch)
                {
                    return Err(ResolveError::UnknownPayer { limit });
                }
            }
        }

        if handle.limits.has_totals() && !is_reset {
            self.count_despite_blocks(amend, resolved.charges_at);
        }
        Ok(())
    }

    /// Removes the request's charges that are not at `positions`.
    fn keep(&mut self, resolved: &Resolved, positions: Range<usize>) {
        let Resolved { charges_at, limits_at, .. } = *resolved;
        self.charges.truncate(charges_at + positions.end);
        self.charges.drain(charges_at..charges_at + positions.start);
        self.limits.truncate(limits_at + positions.end);
        self.limits.drain(limits_at..limits_at + positions.start);
    }

    /// Extends the refund whose charges begin at `start` to the limits that its split chains do not
    /// reach at present.
    fn complete_split_chains(&mut self, start: usize) {
        let mut position = start;
        while let Some(charge) = self.charges.get(position) {
            if let Some((limit, next)) =
                self.handle.next_link(charge, self.request, self.context, self.scratch)
                && self.charges[start..].iter().all(|known| known.limit != next.limit)
            {
                self.charges.push(next);
                self.limits.push(limit);
            }
            position += 1;
        }
    }

    /// Gives the blocked charges from `start` on a quota that counts. A block stops only new
    /// requests, so the usage of earlier requests is still billed or refunded.
    fn count_despite_blocks(&mut self, amend: Amend, start: usize) {
        for position in start..self.charges.len() {
            let charge = self.charges[position];
            if matches!(charge.quota, Quota::Blocked(_))
                && (is_refund(amend) || is_all_blocked(&charge, &self.charges[start..]))
                && let Some(limit) = self.handle.limit(charge.limit)
                && let Some(quota) =
                    self.handle.counting_quota(limit, self.request, self.context, self.scratch)
            {
                self.charges[position].quota = quota;
            }
        }
    }
}

/// Returns whether `charge` is for a fallback limit over which `amend` is not divided. A split chain
/// divides an adjustment or a report.
fn is_excluded(charge: &Charge, amend: Amend) -> bool {
    let is_fallback = charge.on.chain_position().is_some_and(|position| position.rank > 0);
    let is_divided = amend.is_adjustment() || amend == Amend::AddCost;
    is_fallback && !(is_divided && charge.on.split_chain().is_some())
}

fn is_refund(amend: Amend) -> bool {
    matches!(amend, Amend::Subtract(_) | Amend::Refund { .. })
}

/// Returns whether `amend` is a refund that would be lost because a limit is off. `active` lists
/// the limits that are on.
///
/// A refund that names neither a limit nor a time is probably for an unbilled request, so it only
/// leaves a gap.
fn misses_total(amend: Amend, named: Option<&Range<u16>>, active: &[u16]) -> bool {
    match (amend, named) {
        (Amend::Subtract(_) | Amend::Refund { .. }, Some(named)) => {
            !active.iter().any(|index| named.contains(index))
        }
        (Amend::Refund { charged_second, .. }, None) => charged_second.is_some(),
        _ => false,
    }
}
