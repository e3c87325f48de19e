//! Finds and regroups the split chains among a command's charges.

use alloc::vec::Vec;

use crate::billing::holds::{ChainLinks, CustomerId};
use crate::billing::totals::{Window, to_epoch_secs};
use crate::charge::{CHARGES_MAX, ChainPosition, Charge, ChargeOn, CostSharing};
use crate::decision::Reading;
use crate::time::Now;

const _: () = assert!(CHARGES_MAX <= u64::BITS as usize);

/// Chain numbers from this one on identify a node's correction. No request has that many chains.
const FIRST_CORRECTION_CHAIN: u8 = CHARGES_MAX as u8;

/// A set of indexes into a command's charges. Iterates in ascending order.
#[derive(Clone, Copy, Default)]
pub(crate) struct PositionSet(u64);

/// One customer's split chain in one window.
#[derive(Clone, Copy)]
pub(crate) struct SplitChain<'c> {
    /// In the order in which they pay. The costs in these charges are ignored.
    pub(crate) links: &'c [Charge],
    /// `None` for an ended window whose boundaries are no longer known.
    pub(crate) window: Option<Window>,
    /// The time of the reservation that the units belong to, if any, in Unix seconds. For a
    /// reservation, grants that have since expired still pay, and the window's totals are still
    /// open.
    pub(crate) reserved_at: Option<u32>,
    /// The customer of a hold. Locates the links' totals even if the links are no longer in the
    /// policy.
    pub(crate) customer: Option<CustomerId>,
}

impl PositionSet {
    #[inline]
    pub(crate) fn insert(&mut self, position: usize) {
        self.0 |= 1 << position;
    }

    #[inline]
    pub(crate) fn contains(self, position: usize) -> bool {
        self.0 >> position & 1 == 1
    }

    /// Returns the lowest position. The set must not be empty.
    #[inline]
    pub(crate) fn first(self) -> usize {
        self.0.trailing_zeros() as usize
    }

    pub(crate) fn select(self, charges: &[Charge]) -> ChainLinks {
        self.map(|position| charges[position]).collect()
    }
}

impl Iterator for PositionSet {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        let first = self.first();
        self.0 &= self.0.checked_sub(1)?;
        Some(first)
    }
}

impl<'c> SplitChain<'c> {
    pub(crate) fn new(links: &'c [Charge], window: Option<Window>) -> Self {
        Self { links, window, reserved_at: None, customer: None }
    }

    pub(crate) fn current(links: &'c [Charge], now: Now) -> Self {
        let second = to_epoch_secs(now.calendar());
        Self::new(links, links.iter().find_map(|link| Window::at(link, second)))
    }

    pub(crate) fn for_reservation(links: &'c [Charge], second: u32) -> Self {
        Self {
            reserved_at: Some(second),
            ..Self::new(links, links.iter().find_map(Window::resolved_for))
        }
    }

    /// Returns whether the chain has a window that has not ended.
    pub(crate) fn is_current(&self, now: Now) -> bool {
        self.window.is_some_and(|window| to_epoch_secs(now.calendar()) < window.ends_at)
    }

    /// Returns whether the links were [marked](mark_as_correction) as a node's correction.
    pub(crate) fn is_correction(&self) -> bool {
        self.links.iter().any(|link| link.on.split_chain() >= Some(FIRST_CORRECTION_CHAIN))
    }

    /// Returns the time that determines which grants can pay. After a clock repair, `now` may be
    /// earlier than `reserved_at`.
    pub(super) fn requested_at(&self, now: Now) -> u32 {
        to_epoch_secs(now.calendar()).min(self.reserved_at.unwrap_or(u32::MAX))
    }
}

/// Returns whether `charges` has a split chain or a balance, which the table cannot decide on its
/// own.
#[inline]
pub fn has_payment(charges: &[Charge]) -> bool {
    charges.iter().any(Charge::is_payment)
}

/// Returns the positions of each split chain's links. Ignores charges beyond [`CHARGES_MAX`],
/// because such a command is refused anyway.
#[inline]
pub(crate) fn split_chains(charges: &[Charge]) -> impl Iterator<Item = PositionSet> {
    let charges = &charges[..charges.len().min(CHARGES_MAX)];
    let mut seen = PositionSet::default();
    charges.iter().enumerate().filter_map(move |(first, first_link)| {
        let chain = first_link.on.split_chain().filter(|_| !seen.contains(first))?;
        let mut links = PositionSet::default();
        for (position, charge) in (first..).zip(&charges[first..]) {
            if charge.on.split_chain() == Some(chain) {
                links.insert(position);
            }
        }
        seen.0 |= links.0;
        Some(links)
    })
}

/// Returns whether a charge of a late charge is a fallback link of a split chain that paid nothing.
pub(crate) fn is_skipped_link(charge: &Charge) -> bool {
    let is_fallback = charge.on.chain_position().is_some_and(|position| position.rank > 0);
    is_fallback && charge.on.split_chain().is_some() && charge.cost == 0
}

/// Divides `charges` into groups that can be refunded independently: whole split chains, and single
/// charges.
pub fn refund_groups(charges: &[Charge]) -> Vec<Vec<Charge>> {
    let single = charges.iter().filter(|charge| charge.on.split_chain().is_none());
    let chains = split_chains(charges).map(|position_set| position_set.select(charges).into_vec());
    single.map(|charge| vec![*charge]).chain(chains).collect()
}

/// Prepares the refunds of an allowed check, given the check's `charges` and `readings`.
///
/// Replaces each split chain in `refunds` with one chain for each link that paid, which ends at that
/// link. Otherwise a later link would receive the refund, for units that it paid for other requests.
/// The first charge of each new chain has the link's part as its cost.
///
/// The earlier links stay in the chain, because another refund may empty the link first. For
/// example, a call that was denied has paid 30 credits. The refund of an earlier call takes those 30
/// instead of 30 from the plan, so the denied call's 30 must then come off the plan.
pub fn refund_by_link(refunds: &mut Vec<Charge>, charges: &[Charge], readings: &[Reading]) {
    let requested = core::mem::take(refunds);
    for (index, refund) in requested.iter().enumerate() {
        let ChargeOn::Chain(payer @ ChainPosition { sharing: CostSharing::Split, .. }) = refund.on
        else {
            refunds.push(*refund);
            continue;
        };
        let Some(position) = charges.iter().position(|charge| charge.on == refund.on) else {
            refunds.push(*refund);
            continue;
        };
        let paying = readings.get(position).filter(|reading| reading.is_payer());
        let mut units = paying.map_or(0, |reading| refund.paid_units(reading));
        if units == 0 {
            continue;
        }

        // All refunds must fit into one command. A link on its own leaves a gap if it was emptied.
        let length_max = refunds.len() + usize::from(payer.rank) + requested.len() - index;
        let candidates = if length_max <= CHARGES_MAX { &charges[..position] } else { &[] };
        let earlier = candidates.iter().filter(|link| link.on.split_chain() == Some(payer.chain));
        let chain = FIRST_CORRECTION_CHAIN + position as u8;
        for link in earlier.chain([refund]) {
            refunds.push(Charge { cost: core::mem::take(&mut units), ..in_chain(link, chain) });
        }
    }
}

/// Marks one of the [`refund_groups`] as a node's correction.
///
/// A caller learns from the response how much of its refund was applied. Nobody reads the response
/// to a correction, so a correction that cannot be applied exactly must leave a gap.
///
/// The payer of an unsplit chain is detached from its chain. Otherwise its total would record a
/// refund, and a late charge would suspect that refund of having overtaken it.
pub(crate) fn mark_as_correction(group: &mut [Charge]) {
    for link in group {
        *link = if link.is_payment() {
            in_chain(link, FIRST_CORRECTION_CHAIN)
        } else {
            link.without_chain()
        };
    }
}

/// Moves `link` to the split chain with the number `chain`.
fn in_chain(link: &Charge, chain: u8) -> Charge {
    let rank = link.on.chain_position().map_or(0, |position| position.rank);
    let position = ChainPosition { chain, rank, sharing: CostSharing::Split };
    Charge { on: ChargeOn::Chain(position), ..*link }
}
