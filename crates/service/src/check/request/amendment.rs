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
use tollkeeper_policy::{Context, Handle, ResolveError, Resolved, Scratch};

use crate::CheckError;

use super::inputs::Inputs;
use super::{Operation, Requests};

/// An item whose charges are being selected. Items other than `Operation::Amend` are left alone.
pub(super) struct Amendment<'a> {
    requests: &'a mut Requests,
    index: usize,
}

impl<'a> Amendment<'a> {
    pub(super) fn new(requests: &'a mut Requests, index: usize) -> Self {
        Self { requests, index }
    }

    /// Narrows the item's charges to the named limit, or completes the chains of a refund.
    ///
    /// Fails if a key is missing, if a refund would miss a total, or if the limit that paid cannot
    /// be determined.
    #[inline(never)]
    pub(super) fn restrict_to_named_limit(
        &mut self,
        handle: &Handle,
        resolved: Resolved,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Result<(), CheckError> {
        let Operation::Amend { amend, limit, windows, is_single_limit, part, .. } =
            self.requests.items[self.index].operation
        else {
            return Ok(());
        };
        let named = limit.map(|first| first..first.saturating_add(windows.into()));
        if amend != Amend::AddCost && resolved.rule.is_none() {
            let Inputs { parts, picked, .. } = &self.requests.inputs;
            let picked = parts[part].picked.clone().map(|range| &picked[range]);
            let is_changed = |index| named.as_ref().is_none_or(|named| named.contains(&index));
            let missing = self.requests.item(self.index).with_request(None, |request| {
                handle.require_metered_keys(picked, &is_changed, request, context, scratch).err()
            });
            missing.map_or(Ok(()), |error| Err(CheckError::Resolve(error)))?;
        }

        let limits = &self.requests.limits[resolved.limits()];
        if (resolved.is_unbilled || (resolved.is_unbillable && handle.allows_all(context)))
            && handle.limits().has_totals()
            && misses_total(amend, named.as_ref(), limits)
        {
            return Err(CheckError::LimitOff);
        }

        // If the named limit is in a split chain, only that chain was resolved.
        let is_for_chain = !is_single_limit && is_for_split_chain(handle, amend, limit);
        if let Some(named) = named.filter(|_| !is_for_chain) {
            let first = limits.iter().position(|limit| named.contains(limit)).unwrap_or(0);
            let count = limits[first..].iter().take_while(|limit| named.contains(limit)).count();
            let from = self.requests.items[self.index].charges.start + first;
            self.requests.items[self.index].charges = from..from + count;
        } else if is_refund(amend) && handle.limits().has_chains() {
            let mut reached = limits.to_vec();
            reached.extend(self.complete_split_chains(handle, context, scratch));
            if self.requests.inputs.parts[part].picked.is_none()
                && let Some(limit) = self.requests.item(self.index).with_request(None, |request| {
                    handle.unreached_payer(request, &reached, context, scratch)
                })
            {
                return Err(CheckError::Resolve(ResolveError::UnknownPayer { limit }));
            }
        }

        if handle.limits().has_totals() && !matches!(amend, Amend::Set(_)) {
            self.count_despite_blocks(amend, handle, context, scratch);
        }
        Ok(())
    }

    /// Extends a refund to the limits that its split chains no longer reach, and returns their
    /// indexes in the handle. The item's charges must be the last in the buffer.
    fn complete_split_chains(
        &mut self,
        handle: &Handle,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) -> Vec<u16> {
        let Range { start, end } = self.requests.items[self.index].charges;
        debug_assert_eq!(end, self.requests.charges.len());

        let mut added = Vec::new();
        let mut position = start;
        while let Some(charge) = self.requests.charges.get(position) {
            let item = self.requests.item(self.index);
            let next = item
                .with_request(None, |request| handle.next_link(charge, request, context, scratch));
            if let Some((limit, next)) = next
                && self.requests.charges[start..].iter().all(|known| known.limit != next.limit)
            {
                self.requests.charges.push(next);
                added.push(limit);
            }
            position += 1;
        }
        self.requests.items[self.index].charges.end = self.requests.charges.len();
        added
    }

    /// Gives blocked charges a quota that counts. A block stops only new requests, so the usage of
    /// earlier requests is still billed or refunded.
    fn count_despite_blocks(
        &mut self,
        amend: Amend,
        handle: &Handle,
        context: &Context<'_>,
        scratch: &mut Scratch,
    ) {
        for position in self.requests.items[self.index].charges.clone() {
            let charge = self.requests.charges[position];
            let charges = &self.requests.charges[self.requests.items[self.index].charges.clone()];
            if matches!(charge.quota, Quota::Blocked(_))
                && (is_refund(amend) || is_all_blocked(&charge, charges))
                && let Some(limit) = handle.limit(charge.limit)
                && let Some(quota) = self.requests.item(self.index).with_request(None, |request| {
                    handle.counting_quota(limit, request, context, scratch)
                })
            {
                self.requests.charges[position].quota = quota;
            }
        }
    }

    /// Makes the amendment resolve to a named fallback limit, even if the request's chain ends
    /// earlier.
    ///
    /// In an adjustment, a limit of a split chain stands for the chain from that limit onwards.
    pub(super) fn select_chain_limit(&mut self, handle: &Handle, windows: Range<u16>) {
        let Operation::Amend { amend, limit, part, .. } = self.requests.items[self.index].operation
        else {
            return;
        };
        let is_fallback = handle
            .limits()
            .get(usize::from(windows.start))
            .is_some_and(|limit| limit.chain.is_fallback);
        if is_fallback || is_for_split_chain(handle, amend, limit) {
            let Inputs { parts, picked, .. } = &mut self.requests.inputs;
            parts[part].picked = Some(picked.len()..picked.len() + windows.len());
            picked.extend(windows);
        }
    }

    /// Removes the charges of fallback limits, which an amendment changes only by name. In an
    /// adjustment or a report, split chains are exempt, because they know which limits to adjust.
    ///
    /// Except for a reset, fails if there is such a charge and the caller named no limit, because
    /// any limit in the chain may have paid.
    pub(super) fn drop_fallbacks(&mut self, resolved: Resolved) -> Result<Resolved, ResolveError> {
        if let Operation::Amend { part, limit, amend, .. } =
            self.requests.items[self.index].operation
            && let Some(first) = self.requests.charges[resolved.charges()]
                .iter()
                .position(|charge| is_excluded(charge, amend))
        {
            self.requests.charges.truncate(resolved.charges().start + first);
            if limit.is_none()
                && self.requests.inputs.parts[part].picked.is_none()
                && !matches!(amend, Amend::Set(_))
            {
                return Err(ResolveError::UnknownPayer {
                    limit: self.requests.limits[resolved.limits()][first],
                });
            }
        }
        Ok(resolved)
    }
}

/// Returns whether `amend` adjusts a named limit that is part of a split chain.
fn is_for_split_chain(handle: &Handle, amend: Amend, named: Option<u16>) -> bool {
    let named = named.and_then(|index| handle.limits().get(usize::from(index)));
    amend.is_adjustment() && named.is_some_and(|limit| limit.chain.is_split)
}

/// Returns whether `charge` is for a fallback limit over which `amend` is not divided.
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
