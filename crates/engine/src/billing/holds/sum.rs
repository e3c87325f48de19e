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
    put_key, put_u32s, put_u64s, read_array, read_key, read_list, read_u32, read_u64,
};
use crate::key::Key;
use crate::kinds::Calendar;
use crate::quota::{Quota, UNITS_MAX};

/// A customer with this many sums gets no further hold.
const SUMS_MAX: usize = 1024;

/// The links of one chain, in the order in which they pay.
pub(crate) type ChainLinks = SmallVec<[Charge; LINKS_MAX as usize]>;

/// All that decides who would pay for a hold.
#[derive(Clone, Debug)]
pub(crate) struct HoldTerms {
    /// Only their keys and quotas count.
    pub(crate) links: ChainLinks,
    /// The second of the reservation. A sum has the latest that has joined it.
    pub(crate) reserved_at: u32,
    /// The last expiry of a grant up to then. Holds that agree in it are paid by the same
    /// [grants](crate::billing::credits::Grant).
    pub(crate) last_expiry: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct HoldSum {
    pub(crate) terms: HoldTerms,
    /// The units of each hold, by its number. There is at least one hold.
    holds: BTreeMap<u64, u64>,
    units: u128,
}

/// The open holds of one customer.
#[derive(Clone, Debug, Default)]
pub struct CustomerHolds {
    /// In the order of their oldest holds. No two have the same terms.
    sums: Vec<HoldSum>,
}

/// The quota of a booking, for the holds that have a smaller one on the same counter.
///
/// For example, a call is reserved under a plan of 100, and the customer upgrades to 1,000 and uses
/// 500. By its own quota, that call would now be overage.
#[derive(Clone, Copy)]
pub(crate) struct QuotaUpgrade {
    pub(crate) key: Key,
    pub(crate) window: Option<Window>,
    /// What was used before the booking. A hold that had no room even then keeps its quota.
    pub(crate) used: u64,
    pub(crate) units: u64,
}

impl QuotaUpgrade {
    fn applies_to(&self, link: &Charge) -> bool {
        let current_limit = link.quota.limit();
        link.key == self.key
            && self.used < current_limit
            && current_limit < self.units
            && Window::resolved_for(link) == self.window
    }

    pub(crate) fn apply_to(&self, links: &mut [Charge]) {
        for link in links.iter_mut().filter(|link| self.applies_to(link)) {
            if let Quota::Calendar(calendar) = &mut link.quota {
                *calendar = Calendar::new(self.units, calendar.period(), calendar.boundaries());
            }
        }
    }
}

impl HoldTerms {
    fn is_equivalent(&self, other: &Self) -> bool {
        self.last_expiry == other.last_expiry && self.quotas().eq(other.quotas())
    }

    fn quotas(&self) -> impl Iterator<Item = (Key, Quota)> {
        self.links.iter().map(|link| (link.key, link.quota))
    }
}

impl HoldSum {
    fn new(terms: HoldTerms, holds: BTreeMap<u64, u64>) -> Self {
        Self { terms, units: holds.values().copied().map(u128::from).sum(), holds }
    }

    pub(crate) fn units(&self) -> u64 {
        self.units.try_into().unwrap_or(u64::MAX)
    }

    /// Takes in a sum with the same terms. It moves the holds of the smaller one.
    fn merge(&mut self, mut other: Self) {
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
    pub(crate) fn sums(&self) -> &[HoldSum] {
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
        self.merge_or_push(HoldSum::new(terms, [(number, units)].into()));
        number
    }

    /// Changes the units of a hold. A hold of 0 units stays, and still gets each [`QuotaUpgrade`].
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

    pub(super) fn would_upgrade(&self, larger: QuotaUpgrade) -> bool {
        self.sums.iter().any(|sum| sum.terms.links.iter().any(|link| larger.applies_to(link)))
    }

    pub(super) fn apply_upgrade(&mut self, larger: QuotaUpgrade) {
        for mut sum in core::mem::take(&mut self.sums) {
            larger.apply_to(&mut sum.terms.links);
            self.merge_or_push(sum);
        }
    }

    /// Adds a sum that is younger than all others.
    fn merge_or_push(&mut self, new: HoldSum) {
        match self.sums.iter_mut().find(|sum| sum.terms.is_equivalent(&new.terms)) {
            Some(sum) => sum.merge(new),
            None => {
                self.sums.reserve_exact(1);
                self.sums.push(new);
            }
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_u32s(&[self.sums.len() as u32], out);
        for HoldSum { terms, holds, .. } in &self.sums {
            put_u32s(&[terms.reserved_at, terms.last_expiry, terms.links.len() as u32], out);
            for link in &terms.links {
                let (code, words) = link.quota.to_words();
                put_key(link.key, out);
                out.push(code);
                put_u64s(&words, out);
            }

            put_u32s(&[holds.len() as u32], out);
            for (number, units) in holds {
                put_u64s(&[*number, *units], out);
            }
        }
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut sums = read_list(bytes, read_sum).filter(|sums| !sums.is_empty())?;
        sums.shrink_to_fit();
        Some(Self { sums })
    }
}

fn read_sum(bytes: &mut &[u8]) -> Option<HoldSum> {
    let terms = HoldTerms {
        reserved_at: read_u32(bytes)?,
        last_expiry: read_u32(bytes)?,
        links: ChainLinks::from_slice(&read_list(bytes, read_link)?),
    };
    let holds = read_list(bytes, |bytes| {
        Some((read_u64(bytes)?, read_u64(bytes).filter(|units| *units <= UNITS_MAX)?))
    })?;
    (!holds.is_empty()).then(|| HoldSum::new(terms, holds.into_iter().collect()))
}

fn read_link(bytes: &mut &[u8]) -> Option<Charge> {
    let key = read_key(bytes)?;
    let [code] = read_array(bytes)?;
    let words = [read_u64(bytes)?, read_u64(bytes)?, read_u64(bytes)?];
    Some(Charge::new(key, Quota::from_words(code, words)?, 0, LimitId::INLINE))
}
