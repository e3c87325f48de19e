//! The holds of one customer. Holds with equal terms are one *sum*, and a check reads only sums.
//!
//! For example, 500 open reservations of 10 units, on the same plan and in the same window, are one
//! sum of 5,000. One that is made in the next window begins a second sum.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use smallvec::SmallVec;

use crate::billing::totals::Window;
use crate::chain::LINKS_MAX;
use crate::charge::{Charge, LimitId};
use crate::fields::{
    put_key, put_numbers, put_words, take, take_key, take_list, take_number, take_word,
};
use crate::key::Key;
use crate::kinds::Calendar;
use crate::quota::{Quota, UNITS_MAX};

/// A customer with this many sums gets no further hold.
const SUMS_MAX: usize = 1024;

/// The links of one chain, in the order in which they pay.
pub(crate) type Links = SmallVec<[Charge; LINKS_MAX as usize]>;

/// All that decides who would pay for a hold.
#[derive(Clone, Debug)]
pub(crate) struct HoldTerms {
    /// Only their keys and quotas count.
    pub(crate) links: Links,
    /// The second of the reservation. A sum has the latest that has joined it.
    pub(crate) reserved_at: u32,
    /// The last expiry of a grant up to then. Holds that agree in it are paid by the same
    /// [grants](crate::billing::credits::Grant).
    pub(crate) lapsed_until: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct Sum {
    pub(crate) terms: HoldTerms,
    /// The units of each hold, by its number. There is at least one hold.
    holds: BTreeMap<u64, u64>,
    units: u128,
}

/// The open holds of one customer.
#[derive(Clone, Debug, Default)]
pub struct CustomerHolds {
    /// In the order of their oldest holds. No two have the same terms.
    sums: Vec<Sum>,
}

/// The quota of a booking, for the holds that have a smaller one on the same counter.
///
/// For example, a call is reserved under a plan of 100, and the customer upgrades to 1,000 and uses
/// 500. By its own quota, that call would now be overage.
#[derive(Clone, Copy)]
pub(crate) struct LargerQuota {
    pub(crate) key: Key,
    pub(crate) window: Option<Window>,
    /// What was used before the booking. A hold that had no room even then keeps its quota.
    pub(crate) used: u64,
    pub(crate) units: u64,
}

impl LargerQuota {
    fn is_for(&self, link: &Charge) -> bool {
        let own = link.quota.limit();
        link.key == self.key
            && self.used < own
            && own < self.units
            && Window::first(link) == self.window
    }

    pub(crate) fn give_to(&self, links: &mut [Charge]) {
        for link in links.iter_mut().filter(|link| self.is_for(link)) {
            if let Quota::Calendar(own) = &mut link.quota {
                *own = Calendar::new(self.units, own.period(), own.boundaries());
            }
        }
    }
}

impl HoldTerms {
    fn pay_alike(&self, other: &Self) -> bool {
        self.lapsed_until == other.lapsed_until && self.quotas().eq(other.quotas())
    }

    fn quotas(&self) -> impl Iterator<Item = (Key, Quota)> {
        self.links.iter().map(|link| (link.key, link.quota))
    }
}

impl Sum {
    fn new(terms: HoldTerms, holds: BTreeMap<u64, u64>) -> Self {
        Self { terms, units: holds.values().copied().map(u128::from).sum(), holds }
    }

    pub(crate) fn units(&self) -> u64 {
        self.units.try_into().unwrap_or(u64::MAX)
    }

    /// Takes in a sum with the same terms. It moves the holds of the smaller one.
    fn absorb(&mut self, mut other: Self) {
        if other.holds.len() > self.holds.len() {
            core::mem::swap(&mut self.holds, &mut other.holds);
        }
        self.holds.extend(other.holds);
        self.units += other.units;
        self.terms.reserved_at = self.terms.reserved_at.max(other.terms.reserved_at);
    }
}

impl CustomerHolds {
    /// The sums, the oldest first.
    pub(crate) fn sums(&self) -> &[Sum] {
        &self.sums
    }

    pub(crate) fn is_full(&self) -> bool {
        self.sums.len() >= SUMS_MAX
    }

    /// The terms that a hold has by now.
    pub(crate) fn terms_of(&self, number: u64) -> Option<&HoldTerms> {
        self.sums.iter().find(|sum| sum.holds.contains_key(&number)).map(|sum| &sum.terms)
    }

    /// Adds a hold, and returns its number.
    pub(crate) fn add(&mut self, terms: HoldTerms, units: u64) -> u64 {
        let latest = self.sums.iter().filter_map(|sum| sum.holds.keys().next_back()).max();
        let number = latest.map_or(0, |latest| latest.wrapping_add(1));
        self.join(Sum::new(terms, [(number, units)].into()));
        number
    }

    /// Changes the units of a hold. A hold of 0 units stays, and still gets each [`LargerQuota`].
    pub(crate) fn resize(&mut self, number: u64, units: u64) {
        for sum in &mut self.sums {
            if let Some(held) = sum.holds.get_mut(&number) {
                sum.units = sum.units - u128::from(*held) + u128::from(units);
                *held = units;
            }
        }
    }

    pub(crate) fn remove(&mut self, number: u64) {
        for sum in &mut self.sums {
            sum.units -= u128::from(sum.holds.remove(&number).unwrap_or(0));
        }
        self.sums.retain(|sum| !sum.holds.is_empty());
        self.sums.shrink_to_fit();
        self.sums.sort_by_key(|sum| sum.holds.keys().next().copied());
    }

    pub(super) fn would_take(&self, larger: LargerQuota) -> bool {
        self.sums.iter().any(|sum| sum.terms.links.iter().any(|link| larger.is_for(link)))
    }

    pub(super) fn take_quota(&mut self, larger: LargerQuota) {
        for mut sum in core::mem::take(&mut self.sums) {
            larger.give_to(&mut sum.terms.links);
            self.join(sum);
        }
    }

    /// Adds a sum that is younger than all others.
    fn join(&mut self, new: Sum) {
        match self.sums.iter_mut().find(|sum| sum.terms.pay_alike(&new.terms)) {
            Some(sum) => sum.absorb(new),
            None => {
                self.sums.reserve_exact(1);
                self.sums.push(new);
            }
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_numbers(&[self.sums.len() as u32], out);
        for Sum { terms, holds, .. } in &self.sums {
            put_numbers(&[terms.reserved_at, terms.lapsed_until, terms.links.len() as u32], out);
            for link in &terms.links {
                let (code, words) = link.quota.words();
                put_key(link.key, out);
                out.push(code);
                put_words(&words, out);
            }

            put_numbers(&[holds.len() as u32], out);
            for (number, units) in holds {
                put_words(&[*number, *units], out);
            }
        }
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut sums = take_list(bytes, take_sum).filter(|sums| !sums.is_empty())?;
        sums.shrink_to_fit();
        Some(Self { sums })
    }
}

fn take_sum(bytes: &mut &[u8]) -> Option<Sum> {
    let terms = HoldTerms {
        reserved_at: take_number(bytes)?,
        lapsed_until: take_number(bytes)?,
        links: Links::from_slice(&take_list(bytes, take_link)?),
    };
    let holds = take_list(bytes, |bytes| {
        Some((take_word(bytes)?, take_word(bytes).filter(|units| *units <= UNITS_MAX)?))
    })?;
    (!holds.is_empty()).then(|| Sum::new(terms, holds.into_iter().collect()))
}

fn take_link(bytes: &mut &[u8]) -> Option<Charge> {
    let key = take_key(bytes)?;
    let [code] = take(bytes)?;
    let words = [take_word(bytes)?, take_word(bytes)?, take_word(bytes)?];
    Some(Charge::new(key, Quota::from_words(code, words)?, 0, LimitId::INLINE))
}
