//! One customer's holds, grouped by their terms.
//!
//! A [hold](super) is a reservation's estimate on one split chain or balance. A *booking* takes an
//! actual cost from counters and from [grants](crate::billing::credits) of prepaid credits.
//!
//! The cost of a check must not grow with the number of holds, so holds with equivalent terms form
//! one *sum*, and a check reads only sums. For example, 500 open reservations of 10 units, on the
//! same plan and in the same window, are one sum of 5,000. A reservation in the next window starts
//! a second sum.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use smallvec::SmallVec;

use crate::billing::totals::Window;
use crate::chain::LINKS_MAX;
use crate::charge::{Charge, LimitId};
use crate::codec::{ByteReader, ByteWriter};
use crate::key::Key;
use crate::kinds::Calendar;
use crate::quota::{Quota, UNITS_MAX};

/// A customer with this many sums cannot get another hold.
const SUMS_MAX: usize = 1024;

/// The limits (*links*) of a [chain](crate::chain), each stored as a [`Charge`].
pub(crate) type ChainLinks = SmallVec<Charge, { LINKS_MAX as usize }>;

/// Everything that determines which links and grants would pay for a hold.
#[derive(Clone, Debug)]
pub(crate) struct HoldTerms {
    /// The limits that applied, in the order in which they pay. Only their keys and quotas matter.
    pub(crate) links: ChainLinks,
    /// Unix time in seconds. A sum has the latest time of any hold that has joined it.
    pub(crate) reserved_at: u32,
    /// The latest expiry of a grant at or before `reserved_at`, or 0. Holds with the same value can
    /// be paid by the same grants.
    pub(crate) last_expiry: u32,
}

/// Holds with equivalent terms, which a check counts as one.
#[derive(Clone, Debug)]
pub(crate) struct HoldSum {
    pub(crate) terms: HoldTerms,
    /// The units of each hold, by hold id. Never empty.
    holds: BTreeMap<u64, u64>,
    /// The sum of the values of `holds`.
    units: u128,
}

#[derive(Clone, Debug, Default)]
pub struct CustomerHolds {
    /// Ordered by their oldest hold. No two sums have equivalent terms.
    sums: Vec<HoldSum>,
}

/// A booking's quota, which is passed on to open holds that have a smaller quota on the same
/// counter.
///
/// For example, a call is reserved under a plan of 100, and the customer then upgrades to 1,000 and
/// uses 500. Under its original quota, the open call would become overage.
#[derive(Clone, Copy)]
pub(crate) struct QuotaUpgrade {
    pub(crate) key: Key,
    pub(crate) window: Option<Window>,
    /// The counter's usage before the booking. A hold whose quota was already exhausted then is not
    /// upgraded.
    pub(crate) used: u64,
    /// The booking's quota.
    pub(crate) quota: u64,
}

impl QuotaUpgrade {
    fn applies_to(&self, link: &Charge) -> bool {
        let current_limit = link.quota.limit();
        link.key == self.key
            && self.used < current_limit
            && current_limit < self.quota
            && Window::resolved_for(link) == self.window
    }

    pub(crate) fn apply_to(&self, links: &mut [Charge]) {
        for link in links.iter_mut().filter(|link| self.applies_to(link)) {
            if let Quota::Calendar(calendar) = &mut link.quota {
                *calendar = Calendar::new(self.quota, calendar.period(), calendar.boundaries());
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

    /// Merges in a sum with equivalent terms, moving the holds of whichever sum has fewer.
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
    pub(crate) fn sums(&self) -> &[HoldSum] {
        &self.sums
    }

    pub(crate) fn is_full(&self) -> bool {
        self.sums.len() >= SUMS_MAX
    }

    /// Returns a hold's current terms, including any upgrades.
    pub(crate) fn terms_of(&self, hold_id: u64) -> Option<&HoldTerms> {
        self.sums.iter().find(|sum| sum.holds.contains_key(&hold_id)).map(|sum| &sum.terms)
    }

    /// Adds a hold, and returns its id.
    pub(crate) fn add(&mut self, terms: HoldTerms, units: u64) -> u64 {
        let latest = self.sums.iter().filter_map(|sum| sum.holds.keys().next_back()).max();
        let hold_id = latest.map_or(0, |latest| latest.wrapping_add(1));
        self.merge_or_push(HoldSum::new(terms, [(hold_id, units)].into()));
        hold_id
    }

    /// Sets the units of a hold. A hold of 0 units stays open, and still receives each
    /// [`QuotaUpgrade`].
    pub(crate) fn resize(&mut self, hold_id: u64, units: u64) {
        for sum in &mut self.sums {
            if let Some(held) = sum.holds.get_mut(&hold_id) {
                sum.units = sum.units - u128::from(*held) + u128::from(units);
                *held = units;
            }
        }
    }

    pub(crate) fn remove(&mut self, hold_id: u64) {
        for sum in &mut self.sums {
            sum.units -= u128::from(sum.holds.remove(&hold_id).unwrap_or(0));
        }
        self.sums.retain(|sum| !sum.holds.is_empty());
        self.sums.shrink_to_fit();
        self.sums.sort_by_key(|sum| sum.holds.keys().next().copied());
    }

    pub(super) fn would_upgrade(&self, upgrade: QuotaUpgrade) -> bool {
        self.sums.iter().any(|sum| sum.terms.links.iter().any(|link| upgrade.applies_to(link)))
    }

    /// Raises the quotas, and merges the sums whose terms become equivalent.
    pub(super) fn apply_upgrade(&mut self, upgrade: QuotaUpgrade) {
        for mut sum in core::mem::take(&mut self.sums) {
            upgrade.apply_to(&mut sum.terms.links);
            self.merge_or_push(sum);
        }
    }

    /// Adds `new`, which must be younger than all other sums.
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
        out.write_u32(self.sums.len() as u32);
        for HoldSum { terms, holds, .. } in &self.sums {
            out.write_u32s(&[terms.reserved_at, terms.last_expiry, terms.links.len() as u32]);
            for link in &terms.links {
                // `code` is the quota's kind, and `words` are its parameters.
                let (code, words) = link.quota.to_words();
                out.write_key(link.key);
                out.push(code);
                out.write_u64s(&words);
            }

            out.write_u32(holds.len() as u32);
            for (hold_id, units) in holds {
                out.write_u64s(&[*hold_id, *units]);
            }
        }
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut sums = bytes.read_list(read_sum).filter(|sums| !sums.is_empty())?;
        sums.shrink_to_fit();
        Some(Self { sums })
    }
}

fn read_sum(bytes: &mut &[u8]) -> Option<HoldSum> {
    let terms = HoldTerms {
        reserved_at: bytes.read_u32()?,
        last_expiry: bytes.read_u32()?,
        links: ChainLinks::from(&bytes.read_list(read_link)?[..]),
    };
    let holds = bytes.read_list(|bytes| {
        Some((bytes.read_u64()?, bytes.read_u64().filter(|units| *units <= UNITS_MAX)?))
    })?;
    (!holds.is_empty()).then(|| HoldSum::new(terms, holds.into_iter().collect()))
}

fn read_link(bytes: &mut &[u8]) -> Option<Charge> {
    let key = bytes.read_key()?;
    let [code] = bytes.read_array()?;
    let words = bytes.read_u64s()?;
    // Only a link's key and quota matter, so the cost and the limit id are placeholders.
    Some(Charge::new(key, Quota::from_words(code, words)?, 0, LimitId::INLINE))
}
