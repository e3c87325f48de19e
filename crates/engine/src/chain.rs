//! Fallback chains: limits that pay for a request when an earlier limit has too few units.
//!
//! A *chain* is an ordered list of limits, such as a plan and its overage. Each limit is a *link*,
//! and its *rank* is its position, from 0. The first link with capacity for the whole cost pays it
//! on all its windows. For example, if the plan has 3 units left and the overage 50, the plan pays
//! a cost of 2, but the overage pays all of a cost of 10.
//!
//! | the chain | the deciding link | the other links |
//! | --- | --- | --- |
//! | has a link with capacity | the first such link | on [standby](Effect::Standby) |
//! | has none | the link that has capacity soonest | on standby |
//!
//! The rest of the engine therefore sees one limit per chain, and a denial reports the earliest
//! retry time. Split chains, in which several links can pay, are
//! [payments](crate::billing::payment). They use this module only in local fallback.
//!
//! A link with a [blocked](Quota::Blocked) quota is treated like any other link without capacity.
//! An operator's `block` still does not fall through, because the policy omits the links after it.

use super::charge::{ChainPosition, Charge, ChargeOn, Effect};
use super::decision::{DenialSeverity, Reading};
use super::kinds::CounterStorage;
use super::quota::Quota;

pub const LINKS_MAX: u8 = 3;

/// Selects the deciding link of each chain, and puts the other links on standby. `readings` must be
/// from before any charge.
#[inline(never)]
pub fn choose_links(charges: &[Charge], readings: &mut [Reading]) {
    // `add_costs_of_earlier_chains` relies on links being on standby until they are selected.
    for (index, _) in links(charges) {
        readings[index].effect = Effect::Standby;
    }

    for (first, ChainPosition { chain, sharing, .. }) in links(charges) {
        let is_chain_handled =
            links(charges).any(|(index, position)| index < first && position.chain == chain);
        if is_chain_handled {
            continue;
        }

        // The link with the least severe denial decides. The lowest rank wins a tie.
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

/// Adds what earlier chains take from a link's counters to its readings, and returns their most
/// severe denial. Returns `None` if the chain has no such link.
#[inline]
fn update_and_rank(
    position: ChainPosition,
    charges: &[Charge],
    readings: &mut [Reading],
) -> Option<DenialSeverity> {
    let mut most_severe = None;
    for index in link_charge_indexes(charges, position) {
        add_costs_of_earlier_chains(charges, readings, index);

        // Evaluate the window as if its link were selected. A limit that is not enforced then
        // passes even if the cost does not fit.
        let reading = Reading { effect: charges[index].effect, ..readings[index] };
        let severity = Reading { fits: reading.passes(), ..reading }.severity();
        most_severe = most_severe.max(Some(severity));
    }
    most_severe
}

const RANK_BITS: u32 = 2;
const RANK_MASK: u16 = (1 << RANK_BITS) - 1;

const REMEMBERED_CHAINS: usize = (u16::BITS / RANK_BITS) as usize;

/// The links that paid for a check. Stored with the idempotency key, so that a replay reports the
/// same payers and a refund can find them.
///
/// Holds the highest rank that paid in each of the first eight chains, at two bits per chain,
/// starting from the lowest bits. For example, `0b10_00` means that link 0 paid in chain 0, and
/// link 2 in chain 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Payers(pub u16);

impl Payers {
    /// Returns the payers of an allowed check.
    pub fn from_readings(charges: &[Charge], readings: &[Reading]) -> Self {
        let paying = charges.iter().zip(readings).filter(|(_, reading)| !reading.is_on_standby());
        Self::from_charges(paying.map(|(charge, _)| charge))
    }

    /// Takes the highest rank of each chain in `charges` as its payer. A chain that does not occur
    /// gets rank 0.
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

    /// Returns whether `charge` may have paid, and so is affected by a refund.
    ///
    /// Returns `None` for a chain after the eighth, whose payer is not remembered. Callers then
    /// refund nothing on that chain.
    pub fn may_have_paid(self, charge: &Charge) -> Option<bool> {
        if charge.on.split_chain().is_some() { Some(true) } else { self.is_last_payer(charge) }
    }

    /// Returns whether the last link that paid is known to precede `charge` in its chain.
    pub fn ends_before(self, charge: &Charge) -> bool {
        let Some(ChainPosition { chain, rank, .. }) = charge.on.chain_position() else {
            return false;
        };
        self.last_rank(chain).is_some_and(|last| last < u16::from(rank))
    }

    /// Returns true for the last link that paid in its chain, and for a charge outside any chain.
    fn is_last_payer(self, charge: &Charge) -> Option<bool> {
        let Some(ChainPosition { chain, rank, .. }) = charge.on.chain_position() else {
            return Some(true);
        };
        Some(self.last_rank(chain)? == u16::from(rank))
    }

    #[inline]
    fn last_rank(self, chain: u8) -> Option<u16> {
        Some(self.0.checked_shr(RANK_BITS * u32::from(chain))? & RANK_MASK)
    }

    /// Sets the effects in `readings` to show the remembered payers.
    pub fn apply_to(self, charges: &[Charge], readings: &mut [Reading]) {
        for (charge, reading) in charges.iter().zip(readings) {
            if let Some(has_paid) = self.is_last_payer(charge) {
                reading.effect = if has_paid { charge.effect } else { Effect::Standby };
            }
        }
    }
}

/// Returns whether [`choose_links`] is needed for `charges`.
#[inline]
pub fn has_choice(charges: &[Charge]) -> bool {
    charges.len() > 1 && charges.iter().any(|charge| charge.on.chain_position().is_some())
}

/// Offsets the chain numbers in `charges` by `first`, and returns the next unused number. Each part
/// of a check numbers its chains from 0, so the numbers would otherwise collide.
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

#[inline]
fn links(charges: &[Charge]) -> impl Iterator<Item = (usize, ChainPosition)> {
    charges
        .iter()
        .enumerate()
        .filter_map(|(index, charge)| Some((index, charge.on.chain_position()?)))
}

#[inline]
fn link_charge_indexes(charges: &[Charge], position: ChainPosition) -> impl Iterator<Item = usize> {
    (0..charges.len()).filter(move |index| charges[*index].on.chain_position() == Some(position))
}

/// Returns whether two charges have the same key or are in the same chain.
pub fn are_linked(one: &Charge, other: &Charge) -> bool {
    let positions = one.on.chain_position().zip(other.on.chain_position());
    one.key == other.key || positions.is_some_and(|(one, other)| one.chain == other.chain)
}

/// Returns whether `charge` and every charge linked to it are blocked.
#[inline]
pub fn is_all_blocked(charge: &Charge, charges: &[Charge]) -> bool {
    let is_blocked = |charge: &Charge| matches!(charge.quota, Quota::Blocked(_));
    is_blocked(charge) && charges.iter().filter(|other| are_linked(other, charge)).all(is_blocked)
}

pub(super) fn have_same_counter(one: &Charge, other: &Charge) -> bool {
    one.key == other.key
        && one.quota.kind() == other.quota.kind()
        && [one, other].iter().all(|charge| charge.quota.storage() != CounterStorage::None)
}

/// Adds to a link's reading what earlier chains take from the same counter. Links on standby do not
/// count.
///
/// For example, two parts of a check cost 6 each, and both fall back to one counter with 10 units
/// left. Once the first part has selected that counter, the second sees a cost of 12, which does
/// not fit.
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
