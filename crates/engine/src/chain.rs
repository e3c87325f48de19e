//! A *chain* is a list of limits, its *links*, that pay in order: a plan and then its overage, for
//! example. The first link that has capacity for the whole cost pays it, on all of its windows, and
//! the other links pay nothing. A link's *rank* is its position in the chain, from 0.
//!
//! | the chain | the link that decides | the others |
//! | --- | --- | --- |
//! | has a link with capacity | the first of those | are on [standby](Effect::Standby) |
//! | has none | the one that has capacity soonest | the same |
//!
//! So the rest of the engine sees one limit for each chain, and the wait of a denial is that of the
//! earliest link. Chains that split a cost are [payments](super::billing::payment). They come here
//! only if a node decides alone (`local/links.rs`).
//!
//! For example, a plan has 3 units left and its overage limit 50. The plan pays a cost of 2. The
//! overage limit pays all of a cost of 10, and the plan keeps its 3.
//!
//! A link with a [blocked](Quota::Blocked) quota is treated here like any other without capacity.
//! If an operator has written `block` for it, the policy has left out the links after it, so none
//! of those can pay in its place.

use super::charge::{ChainPosition, Charge, ChargeOn, Effect};
use super::decision::{DenialSeverity, Reading};
use super::kinds::CounterStorage;
use super::quota::Quota;

/// The most links of a chain.
pub const LINKS_MAX: u8 = 3;

/// Chooses the link that decides for each chain, and puts the others on standby. `readings` are
/// those before any charge.
#[inline(never)]
pub fn choose_links(charges: &[Charge], readings: &mut [Reading]) {
    // A link stays on standby until it is chosen. `add_costs_of_earlier_chains` relies on that.
    for (index, _) in links(charges) {
        readings[index].effect = Effect::Standby;
    }

    for (first, ChainPosition { chain, sharing, .. }) in links(charges) {
        let is_chain_handled =
            links(charges).any(|(index, position)| index < first && position.chain == chain);
        if is_chain_handled {
            continue;
        }

        // The link that is easiest to get past decides. Among equals, the lowest rank does.
        let ranked = (0..LINKS_MAX).filter_map(|rank| {
            let severity =
                update_and_rank(ChainPosition { chain, rank, sharing }, charges, readings)?;
            Some((severity, rank))
        });
        let Some((_, rank)) = ranked.min() else { continue };

        for index in link_charge_indexes(charges, ChainPosition { chain, rank, sharing }) {
            readings[index].effect = charges[index].effect;
        }
    }
}

/// Updates the readings of a link with what earlier chains take from its counters. Returns how hard
/// the link then is to get past, which is as hard as its hardest window. `None`: the chain has no
/// such link.
#[inline]
fn update_and_rank(
    position: ChainPosition,
    charges: &[Charge],
    readings: &mut [Reading],
) -> Option<DenialSeverity> {
    let mut hardest = None;
    for index in link_charge_indexes(charges, position) {
        add_costs_of_earlier_chains(charges, readings, index);

        // Judge the window as if its link were chosen, and no longer on standby. A limit that is
        // not enforced then lets the request pass, even if the cost does not fit.
        let reading = Reading { effect: charges[index].effect, ..readings[index] };
        let severity = Reading { fits: reading.passes(), ..reading }.severity();
        hardest = hardest.max(Some(severity));
    }
    hardest
}

/// The bits of one rank in [`Payers`].
const RANK_BITS: u32 = 2;
const RANK_MASK: u16 = (1 << RANK_BITS) - 1;

/// How many chains of a check [`Payers`] has room for.
const REMEMBERED_CHAINS: usize = (u16::BITS / RANK_BITS) as usize;

/// Which links have paid for a check. It is stored with the request's id, in
/// [`Done`](crate::session::Done), so that a repeat shows the same payers and a refund finds them.
///
/// For each of the first eight chains it has the rank of the *last* payer, which is the highest
/// rank that has paid. Each takes two bits, and the first chain has the lowest. For example,
/// `0b10_00` says that link 0 has paid in chain 0, and link 2 in chain 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Payers(pub u16);

impl Payers {
    /// The payers of an allowed check.
    pub fn from_readings(charges: &[Charge], readings: &[Reading]) -> Self {
        let paying = charges.iter().zip(readings).filter(|(_, reading)| !reading.is_on_standby());
        Self::from_charges(paying.map(|(charge, _)| charge))
    }

    /// Takes the last link of each chain among `charges` as its payer. A chain that has no link
    /// among them gets its first link.
    pub fn from_charges<'c>(charges: impl Iterator<Item = &'c Charge>) -> Self {
        let positions = charges.filter_map(|charge| charge.on.chain_position());
        let mut ranks = [0; REMEMBERED_CHAINS];
        for position in positions {
            if let Some(last) = ranks.get_mut(usize::from(position.chain)) {
                *last = position.rank.max(*last);
            }
        }

        Self(ranks.iter().rfold(0, |bits, rank| bits << RANK_BITS | u16::from(*rank)))
    }

    /// Whether a charge may have been paid, so that a refund concerns it. That is so for a charge
    /// outside chains, for the payer of a chain, and for every link of a split chain.
    ///
    /// `None`: the chain comes after the eighth, so its payer is not remembered. Callers then
    /// refund nothing on that chain.
    pub fn may_have_paid(self, charge: &Charge) -> Option<bool> {
        if charge.on.split_chain().is_some() { Some(true) } else { self.is_last_payer(charge) }
    }

    /// Whether a charge is known to be a link after the last one that has paid in its chain.
    pub fn ends_before(self, charge: &Charge) -> bool {
        let Some(ChainPosition { chain, rank, .. }) = charge.on.chain_position() else {
            return false;
        };
        self.last_rank(chain).is_some_and(|last| last < u16::from(rank))
    }

    /// Whether a charge is the link that paid last in its chain, or is in no chain.
    fn is_last_payer(self, charge: &Charge) -> Option<bool> {
        let Some(ChainPosition { chain, rank, .. }) = charge.on.chain_position() else {
            return Some(true);
        };
        Some(self.last_rank(chain)? == u16::from(rank))
    }

    /// The rank of the link that has paid last in a chain, if that chain is remembered.
    #[inline]
    fn last_rank(self, chain: u8) -> Option<u16> {
        Some(self.0.checked_shr(RANK_BITS * u32::from(chain))? & RANK_MASK)
    }

    /// Changes later readings of the same charges, so that these payers decide and the other links
    /// are on standby.
    pub fn apply_to(self, charges: &[Charge], readings: &mut [Reading]) {
        for (charge, reading) in charges.iter().zip(readings) {
            if let Some(has_paid) = self.is_last_payer(charge) {
                reading.effect = if has_paid { charge.effect } else { Effect::Standby };
            }
        }
    }
}

/// Whether a check has links to choose among.
#[inline]
pub fn has_choice(charges: &[Charge]) -> bool {
    charges.len() > 1 && charges.iter().any(|charge| charge.on.chain_position().is_some())
}

/// Numbers the chains in one part of a check from `first` on, and returns the next free number.
/// Each part numbers its own chains from 0. So if the first part has the chains 0 and 1, chain 0 of
/// the second must become 2.
pub fn renumber(charges: &mut [Charge], first: u8) -> u8 {
    let mut next = first;
    for charge in charges {
        if let ChargeOn::Chain(position) = &mut charge.on {
            position.chain = position.chain.saturating_add(first);
            next = next.max(position.chain.saturating_add(1));
        }
    }
    next
}

/// The index and the link of each charge that is in a chain.
#[inline]
fn links(charges: &[Charge]) -> impl Iterator<Item = (usize, ChainPosition)> {
    charges
        .iter()
        .enumerate()
        .filter_map(|(index, charge)| Some((index, charge.on.chain_position()?)))
}

/// The indexes of the charges that make up one link.
#[inline]
fn link_charge_indexes(charges: &[Charge], position: ChainPosition) -> impl Iterator<Item = usize> {
    (0..charges.len()).filter(move |index| charges[*index].on.chain_position() == Some(position))
}

/// Whether two charges are for one counter, or are links of one chain.
pub fn are_linked(one: &Charge, other: &Charge) -> bool {
    let positions = one.on.chain_position().zip(other.on.chain_position());
    one.key == other.key || positions.is_some_and(|(one, other)| one.chain == other.chain)
}

/// Whether the quota of a charge is blocked, and so is that of every other link of its chain.
#[inline(always)]
pub fn is_all_blocked(charge: &Charge, charges: &[Charge]) -> bool {
    let is_blocked = |charge: &Charge| matches!(charge.quota, Quota::Blocked(_));
    is_blocked(charge) && charges.iter().filter(|other| are_linked(other, charge)).all(is_blocked)
}

/// Whether two charges are on one counter.
pub(super) fn have_same_counter(one: &Charge, other: &Charge) -> bool {
    one.key == other.key
        && one.quota.kind() == other.quota.kind()
        && [one, other].iter().all(|charge| charge.quota.storage() != CounterStorage::None)
}

/// Adds to the reading of a link what earlier chains take from the same counter. Of the other
/// links, only those that were chosen count, because all others are on standby.
///
/// For example, two parts of a check cost 6 each, and both fall back to one counter with 10 units
/// left. Once the first has chosen it, the second reads a cost of 12, which does not fit.
fn add_costs_of_earlier_chains(charges: &[Charge], readings: &mut [Reading], index: usize) {
    let charge = &charges[index];
    let same =
        || charges.iter().zip(&*readings).filter(|(other, _)| have_same_counter(charge, other));
    if same().count() > 1 {
        let taking =
            same().filter(|(other, reading)| other.on == charge.on || !reading.is_on_standby());
        let cost = taking.fold(0, |sum, (other, _)| other.cost.saturating_add(sum));

        let reading = &mut readings[index];
        reading.cost = cost;
        reading.fits = charge.quota.fits(reading.fill, cost);
    }
}

#[cfg(all(test, not(table_model)))]
mod tests;
