//! Chains: limits that pay in place of each other. The first *link* that has room for the whole cost
//! pays it, on all of its windows, and the other links pay nothing.
//!
//! | the chain | the link that decides | the others |
//! | --- | --- | --- |
//! | has a link with room | the first of those | are on [standby](Effect::Standby) |
//! | has none | the one that has room soonest | the same |
//!
//! So the rest of the engine sees one limit for each chain, and the wait of a denial is that of the
//! earliest link. The policy ends a chain where an operator has blocked a link, so every link that comes
//! here may fall through. Chains that split a cost are [payments](super::payment). They come here only
//! if a node decides alone, and then one link pays.

use super::charge::{Charge, ChargeOn, Effect, Link};
use super::decision::Reading;
use super::kinds::CounterStorage;
use super::quota::Quota;

/// The most links of a chain.
pub const LINKS_MAX: u8 = 3;

/// Which link has paid last in each of the first eight chains of a check, two bits each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Payers(pub u16);

impl Payers {
    /// The payers of an allowed check.
    pub fn of(charges: &[Charge], readings: &[Reading]) -> Self {
        let paying = charges.iter().zip(readings).filter(|(_, reading)| !reading.is_on_standby());
        Self::among(paying.map(|(charge, _)| charge))
    }

    /// The later links among some charges. The first link stands for a chain that has none of those.
    pub fn among<'c>(charges: impl Iterator<Item = &'c Charge>) -> Self {
        let links = charges.filter_map(|charge| charge.on.link());
        let mut ranks = [0; 8];
        for link in links {
            if let Some(last) = ranks.get_mut(usize::from(link.chain)) {
                *last = link.rank.max(*last);
            }
        }
        Self(ranks.iter().rfold(0, |bits, rank| bits << 2 | u16::from(*rank)))
    }

    /// Whether a refund concerns a charge: it was made, or its chain splits. `None`: it is of a chain after
    /// the eighth.
    pub fn has(self, charge: &Charge) -> Option<bool> {
        if charge.on.split_chain().is_some() { Some(true) } else { self.is_last(charge) }
    }

    fn is_last(self, charge: &Charge) -> Option<bool> {
        let Some(Link { chain, rank, .. }) = charge.on.link() else { return Some(true) };
        Some(self.0.checked_shr(2 * u32::from(chain))? & 3 == u16::from(rank))
    }

    /// Makes later readings of the same charges show these payers.
    pub fn show(self, charges: &[Charge], readings: &mut [Reading]) {
        for (charge, reading) in charges.iter().zip(readings) {
            if let Some(has_paid) = self.is_last(charge) {
                reading.effect = if has_paid { charge.effect } else { Effect::Standby };
            }
        }
    }
}

/// Whether a check has links to choose among.
#[inline]
pub fn has_choice(charges: &[Charge]) -> bool {
    charges.len() > 1 && charges.iter().any(|charge| charge.on.link().is_some())
}

/// Numbers the chains of one request from `first` on, so that it can join others in a check. Returns the
/// next free number.
pub fn renumber(charges: &mut [Charge], first: u8) -> u8 {
    let mut next = first;
    for charge in charges {
        if let ChargeOn::Link(link) = &mut charge.on {
            link.chain = link.chain.saturating_add(first);
            next = next.max(link.chain.saturating_add(1));
        }
    }
    next
}

/// Chooses the link that decides for each chain, and puts the others on standby. `readings` are those
/// before any charge.
#[inline(never)]
pub fn choose(charges: &[Charge], readings: &mut [Reading]) {
    let of = |link| (0..charges.len()).filter(move |index| charges[*index].on.link() == Some(link));
    let links = || charges.iter().enumerate().filter_map(|(at, own)| Some((at, own.on.link()?)));
    links().for_each(|(index, _)| readings[index].effect = Effect::Standby);
    for (first, Link { chain, sharing, .. }) in links() {
        if links().any(|(index, link)| index < first && link.chain == chain) {
            continue;
        }
        let mut hardness_of = |link| {
            let hardness = |index: usize| {
                share_counter(charges, readings, index);
                let reading = Reading { effect: charges[index].effect, ..readings[index] };
                Reading { fits: reading.passes(), ..reading }.hardness()
            };
            Some((of(link).map(hardness).max()?, link.rank))
        };
        let softest =
            (0..LINKS_MAX).filter_map(|rank| hardness_of(Link { chain, rank, sharing })).min();
        for index in softest.into_iter().flat_map(|(_, rank)| of(Link { chain, rank, sharing })) {
            readings[index].effect = charges[index].effect;
        }
    }
}

/// Whether two charges are for one counter, or are links of one chain.
pub fn are_linked(one: &Charge, other: &Charge) -> bool {
    let links = one.on.link().zip(other.on.link());
    one.key == other.key || links.is_some_and(|(one, other)| one.chain == other.chain)
}

/// Whether a charge has no units, and no other link of its chain has any.
#[inline(always)]
pub fn is_all_blocked(charge: &Charge, all: &[Charge]) -> bool {
    let is_blocked = |charge: &Charge| matches!(charge.quota, Quota::Blocked(_));
    is_blocked(charge) && all.iter().filter(|other| are_linked(other, charge)).all(is_blocked)
}

/// Whether two charges are on one counter.
pub(super) fn have_one_counter(one: &Charge, other: &Charge) -> bool {
    one.key == other.key
        && one.quota.kind() == other.quota.kind()
        && [one, other].iter().all(|charge| charge.quota.storage() != CounterStorage::None)
}

/// Lets a link see what earlier chains take from its counter. The parts of one check may share a pool.
fn share_counter(charges: &[Charge], readings: &mut [Reading], index: usize) {
    let own = &charges[index];
    let same = || charges.iter().zip(&*readings).filter(|(other, _)| have_one_counter(own, other));
    if same().count() > 1 {
        let taking = same().filter(|(other, read)| other.on == own.on || !read.is_on_standby());
        let cost = taking.fold(0, |sum, (other, _)| other.cost.saturating_add(sum));
        let reading = &mut readings[index];
        (reading.cost, reading.fits) = (cost, own.quota.fits(reading.fill, cost));
    }
}

#[cfg(all(test, not(table_model)))]
mod tests;
