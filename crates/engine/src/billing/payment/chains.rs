//! Finds the [split chains](crate::billing::payment) among the charges of a command.

use alloc::vec::Vec;

use crate::billing::holds::{ChainLinks, CustomerId};
use crate::billing::totals::{Window, to_epoch_secs};
use crate::charge::{CHARGES_MAX, ChainPosition, Charge, ChargeOn, CostSharing, Effect};
use crate::decision::Reading;
use crate::time::Now;

const _: () = assert!(CHARGES_MAX <= u64::BITS as usize);

/// Some positions among the charges of a command. As an iterator, it begins with the lowest.
#[derive(Clone, Copy, Default)]
pub(crate) struct PositionSet(u64);

/// One customer's split chain in one window.
#[derive(Clone, Copy)]
pub(crate) struct SplitChain<'c> {
    /// The links in the order of their ranks. The costs in these charges are ignored.
    pub(crate) links: &'c [Charge],
    /// `None` stands for a window that has ended, and whose boundaries are no longer known.
    pub(crate) window: Option<Window>,
    /// The second of the reservation, if the units belong to one. Grants that have expired since
    /// still pay, and the totals of the window are still open.
    pub(crate) reserved_at: Option<u32>,
    /// The customer of a hold. It leads to the links' totals even if the policy has lost the links.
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

    /// The lowest position. There must be one.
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

    /// The chain in the window that runs at `now`.
    pub(crate) fn current(links: &'c [Charge], now: Now) -> Self {
        let second = to_epoch_secs(now.calendar());
        Self::new(links, links.iter().find_map(|link| Window::at(link, second)))
    }

    /// The chain of a reservation that was made at `second`.
    pub(crate) fn for_reservation(links: &'c [Charge], second: u32) -> Self {
        Self {
            reserved_at: Some(second),
            ..Self::new(links, links.iter().find_map(Window::resolved_for))
        }
    }

    pub(crate) fn is_current(&self, now: Now) -> bool {
        self.window.is_some_and(|window| to_epoch_secs(now.calendar()) < window.ends_at)
    }

    /// The second that decides which [grants](crate::billing::credits::Grant) pay. A repair of the
    /// clock may have set `now` back.
    pub(super) fn requested_at(&self, now: Now) -> u32 {
        to_epoch_secs(now.calendar()).min(self.reserved_at.unwrap_or(u32::MAX))
    }
}

/// Whether the table cannot decide these charges by itself.
#[inline(always)]
pub fn has_payment(charges: &[Charge]) -> bool {
    charges.iter().any(Charge::is_payment)
}

/// For each split chain, the positions of its links. A command with more than [`CHARGES_MAX`]
/// charges is refused, so further ones are ignored.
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

/// Lets one link pay the whole cost in each split chain that has a link in shadow mode. Until
/// [holds have begun](crate::state::State::are_holds_enabled), a member of the cluster may run a
/// release that would enforce that link.
pub fn unsplit_shadowed(charges: &mut [Charge]) {
    for position in 0..charges.len() {
        let Charge { on, effect, .. } = charges[position];
        let Some(chain) = on.split_chain().filter(|_| effect == Effect::Shadow) else { continue };
        for link in charges.iter_mut().filter(|link| link.on.split_chain() == Some(chain)) {
            *link = link.with_sharing(CostSharing::Whole);
        }
    }
}

/// Divides charges into what can be refunded by itself: whole split chains, and single charges.
pub fn refund_groups(charges: &[Charge]) -> Vec<Vec<Charge>> {
    let single = charges.iter().filter(|charge| charge.on.split_chain().is_none());
    let chains = split_chains(charges).map(|position_set| position_set.select(charges).into_vec());
    single.map(|charge| vec![*charge]).chain(chains).collect()
}

/// Prepares the refunds of an allowed check, which had these charges and readings. Each split chain
/// among `refunds` is replaced by its paying links, each alone and with its own part as its cost.
/// Otherwise a later link would get the refund, for what it has paid of other requests.
pub fn refund_by_link(refunds: &mut Vec<Charge>, charges: &[Charge], readings: &[Reading]) {
    for refund in refunds.iter_mut() {
        let ChargeOn::Chain(chain_position @ ChainPosition { sharing: CostSharing::Split, .. }) =
            refund.on
        else {
            continue;
        };
        let Some(position) = charges.iter().position(|charge| charge.on == refund.on) else {
            continue;
        };
        let paying = readings.get(position).filter(|reading| reading.is_payer());
        refund.cost = paying.map_or(0, |reading| refund.paid_units(reading));
        // No chain of the check has so high a number.
        refund.on = ChargeOn::Chain(ChainPosition {
            chain: (CHARGES_MAX + position) as u8,
            ..chain_position
        });
    }
    refunds.retain(|refund| refund.cost > 0 || refund.on.split_chain().is_none());
}
