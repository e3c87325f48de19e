//! Totals: what each key of a kept limit has used in each calendar window. A limit is *kept* if its
//! policy has `keep`. Its totals form a [`Series`], and each of its keys is a [`Customer`]. A final
//! total equals what callers were told, or has a [`Gap`]. `docs/guides/history.md` explains totals
//! to users.
//!
//! They are rows of their own, and are never derived from counters. So a reset does not change
//! them, and they outlive the limit. This module has the data, and `billing/totals_store/mod.rs`
//! says which commands change it.
//!
//! See also [shareholders].
//!
//! [shareholders]: crate::shares::Shareholder

mod customer;
pub(crate) mod encoding;
mod event;
mod gap;
mod headroom;
mod legacy;
mod series;
mod sync_state;
mod unflushed;
mod window;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::hash::{BuildHasherDefault, Hasher};
use std::collections::HashMap;

use crate::charge::{Charge, ChargeOn};
use crate::decision::{Reading, Verdict};
use crate::key::Key;
use crate::shares::ShareHolderId;
use crate::sip::Sip;
use crate::time::{SECOND, UtcTime};

pub use customer::{Customer, Total, TotalMetadata, TotalsPosting, UnitOrigins};
pub use event::{GapScope, TotalsEvent};
pub use gap::{Gap, GapCause, GapDirection, Gaps, Span};
pub use headroom::{ApiMemory, ApiSums, has_capacity_everywhere};
pub use series::{RetainedLimit, Series, SeriesId, SeriesRecord};
pub use sync_state::{MemberSyncState, ServingState};
pub use unflushed::UnflushedSpans;
pub use window::Window;

/// By default a total is final this many seconds after its window has ended. That is longer than
/// any reservation can be settled.
pub const FINAL_AFTER: u32 = 13 * 3600;

/// The `keep` of a balance or of a link of a split chain whose policy has none, in seconds. Refunds
/// and late settlements need its totals until they are final. No policy can ask for so little.
pub const UNLISTED_KEEP: u32 = FINAL_AFTER;

/// The most bytes of a customer's name.
pub const NAME_BYTES_MAX: usize = 6144;

/// A group takes no more notes once they have this many bytes.
pub const EVENTS_BYTES_MAX: usize = 64 << 10;

/// Customers are spread over this many [pages](crate::page).
pub const PAGES: usize = 1024;

/// The customers whose keys begin alike.
pub type CustomerPage =
    crate::page::Page<HashMap<Key, Customer, BuildHasherDefault<LastWordHasher>>>;

/// Takes the last word of a key as its hash. Keys are secret hashes already.
#[derive(Default)]
pub struct LastWordHasher(u64);

impl Hasher for LastWordHasher {
    fn write(&mut self, _: &[u8]) {}

    #[inline]
    fn write_u64(&mut self, word: u64) {
        self.0 = word;
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

/// The page of a key. Pages are in the order of their keys.
#[inline]
pub fn page_of(key: Key) -> usize {
    (key.to_words()[0] >> (u64::BITS - PAGES.ilog2())) as usize
}

/// A time in the unit of calendar windows.
#[inline]
pub fn to_epoch_secs(time: UtcTime) -> u32 {
    u32::try_from(time.as_nanos() / SECOND).unwrap_or(u32::MAX)
}

/// The beginning of a second.
pub fn from_epoch_secs(second: u32) -> UtcTime {
    UtcTime::from_nanos(u64::from(second) * SECOND)
}

/// The units that a decided check takes from the quota of one of its charges.
#[inline]
pub fn units_of_check(charge: &Charge, reading: &Reading, verdict: Verdict) -> u64 {
    let is_charged = match charge.on {
        ChargeOn::Allow | ChargeOn::Delay(_) => reading.fits && verdict == Verdict::Allow,
        // Its chain has booked it as an overrun.
        ChargeOn::Chain(_) if charge.on.is_retroactive() => false,
        ChargeOn::Chain(_) => reading.is_payer() && verdict == Verdict::Allow,
        ChargeOn::Always => reading.fits,
        ChargeOn::Retroactive => true,
        ChargeOn::Report | ChargeOn::Clear => false,
    };
    if is_charged { charge.paid_units(reading) } else { 0 }
}

/// Whether the [units of a check](units_of_check) count in a total too. A denied request was not
/// served, even if it costs quota. Past use counts anyway, because it is the cost of an earlier
/// request.
#[inline]
pub fn is_billed(charge: &Charge, verdict: Verdict) -> bool {
    verdict == Verdict::Allow || charge.on.is_retroactive()
}

/// All totals at one instant.
#[derive(Clone, Debug, Default)]
pub struct SavedTotals {
    /// The limits that have totals, or had some.
    pub series: BTreeMap<SeriesId, Series>,
    /// `None` until they are needed, and again whenever a series comes, ends or goes.
    pub api_sums: Option<ApiSums>,
    /// The page in which old totals are removed next.
    pub next_page: u32,
    /// The time of the last command, in seconds. It says which totals are final.
    pub last_applied_second: u32,
    /// Whether this is an earlier state that has not served yet. Its gap lasts until it does.
    pub is_restored: bool,
    /// Since when each node that was out of contact may owe the log.
    pub disconnected_since: BTreeMap<u64, u32>,
    /// What is known about the [arrears](crate::local) of each member, from data format 7
    /// on.
    pub sync_states: BTreeMap<u64, MemberSyncState>,
    /// When each shareholder may have admitted units that it has not flushed.
    pub unflushed: BTreeMap<ShareHolderId, UnflushedSpans>,
    /// The pages that have customers, by their numbers.
    pub pages: BTreeMap<usize, CustomerPage>,
}

impl SavedTotals {
    /// Adds a customer of a snapshot.
    pub fn insert(&mut self, key: Key, customer: Customer) {
        self.pages.entry(page_of(key)).or_default().insert(key, customer);
    }

    /// All customers, in the order of their keys.
    pub fn customers(&self) -> impl Iterator<Item = (Key, &Customer)> {
        self.pages.values().flat_map(|page| sorted(page, |_, _| true))
    }

    /// A hash by which replicas compare their totals. Zero if there are none.
    pub fn hash(&self) -> u64 {
        let sip = Sip::new([0; 16]);
        let mut bytes = Vec::new();
        let mut hash_of = |encode: &dyn Fn(&mut Vec<u8>)| {
            bytes.clear();
            encode(&mut bytes);
            sip.hash(&bytes).0
        };

        let mut sum = 0_u64;
        for (id, series) in &self.series {
            sum = sum.wrapping_add(hash_of(&|out| series.encode(*id, out)));
        }
        for (key, customer) in self.pages.values().flat_map(|page| page.iter()) {
            sum = sum.wrapping_add(hash_of(&|out| customer.encode(*key, out)));
            if customer.has_extensions() {
                sum = sum.wrapping_add(hash_of(&|out| customer.encode_extensions(*key, out)));
            }
            if customer.has_origins() {
                sum = sum.wrapping_add(hash_of(&|out| customer.encode_origins(*key, out)));
            }
        }
        for (node, sync_state) in &self.sync_states {
            sum = sum.wrapping_add(hash_of(&|out| sync_state.encode(*node, out)));
        }
        if self.has_extensions() {
            sum = sum.wrapping_add(hash_of(&|out| self.encode_extensions(out)));
        }
        sum
    }
}

/// Those customers of a page that are wanted, in the order of their keys.
pub fn sorted(
    page: &CustomerPage,
    is_wanted: impl Fn(Key, &Customer) -> bool,
) -> Vec<(Key, &Customer)> {
    let customers = page.iter().map(|(key, customer)| (*key, customer));
    let mut selected: Vec<_> =
        customers.filter(|(key, customer)| is_wanted(*key, customer)).collect();
    selected.sort_unstable_by_key(|(key, _)| *key);
    selected
}
