//! Usage totals: how many units each customer used in each calendar window.
//!
//! Totals become invoices, so they must match what callers were told. Counters cannot provide that:
//! a counter forgets its window when the window ends, and resets and write-offs change a counter
//! although nothing was served. Totals are therefore separate records in the replicated state, and
//! are never derived from counters.
//!
//! - A limit is *retained* if its policy sets a retention period, `keep`. Its history is a
//!   [`Series`], which outlives policy edits and the limit itself.
//! - A [`Customer`] is one key in a series, and has a [`Total`] for each [`Window`] that it used.
//! - A window is *closed* once `final_after` has passed since its end. A later correction is
//!   *carried*: it goes to the customer's current total instead.
//! - A total is *final* once its window is closed and its reservations have ended.
//! - A [`Gap`] is a period in which a total may be wrong, with the cause.
//!
//! The invariant is that a final total either equals the callers' own ledger or lists a gap.
//!
//! This module defines the data and its encoding, and `totals_store` applies changes. A time of
//! type `u32` is calendar time in seconds since the Unix epoch. `docs/billing/totals.md` describes
//! totals for users.

mod customer;
pub(crate) mod encoding;
mod event;
mod gap;
mod grace_period;
mod headroom;
mod legacy;
mod series;
mod sync_state;
mod unflushed;
mod window;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::hash::BuildHasherDefault;

use hashbrown::HashMap;

use crate::charge::{Charge, ChargeOn};
use crate::decision::{Reading, Verdict};
use crate::key::{Key, LastWordHasher};
use crate::shares::ShareHolderId;
use crate::sip::Sip;
use crate::time::{SECOND, UtcTime};

pub use customer::{Customer, Total, TotalMetadata, TotalsPosting, UnitOrigins};
pub use event::{GapScope, TotalsEvent};
pub use gap::{Gap, GapCause, GapDirection, Gaps, Span};
pub use grace_period::{GRACE_PERIOD_SECS, GracePeriod, GracePeriods};
pub use headroom::{ApiMemory, ApiSums, has_capacity_everywhere};
pub use series::{RetainedLimit, Series, SeriesExtensions, SeriesId};
pub use sync_state::{LastResponse, MemberContact, MemberSyncState, ServingState};
pub use unflushed::UnflushedSpans;
pub use window::Window;

/// The default delay from the end of a window until its totals are final, in seconds. It exceeds
/// the time within which any reservation can be settled.
pub const FINAL_AFTER: u32 = 13 * 3600;

/// The retention period, in seconds, of a split chain or prepaid limit without `keep`.
///
/// Such totals are not exported, but refunds and late settlements need them until they are final. A
/// policy cannot set so short a period, so the value also identifies these series.
pub const UNLISTED_KEEP: u32 = FINAL_AFTER;

pub const NAME_BYTES_MAX: usize = 6144;

/// A command batch accepts no more [`TotalsEvent`]s once their encoding reaches this size.
pub const EVENTS_BYTES_MAX: usize = 64 << 10;

/// The number of pages that customers are sharded into.
pub const PAGES: usize = 1024;

/// One copy-on-write shard of the customers.
pub type CustomerPage =
    crate::page::Page<HashMap<Key, Customer, BuildHasherDefault<LastWordHasher>>>;

/// Returns the page number of `key`. Page order follows key order.
#[inline]
pub fn page_of(key: Key) -> usize {
    (key.to_words()[0] >> (u64::BITS - PAGES.ilog2())) as usize
}

/// Returns the whole seconds since the Unix epoch, saturating at `u32::MAX`.
#[inline]
pub fn to_epoch_secs(time: UtcTime) -> u32 {
    u32::try_from(time.as_nanos() / SECOND).unwrap_or(u32::MAX)
}

pub fn from_epoch_secs(second: u32) -> UtcTime {
    UtcTime::from_nanos(u64::from(second) * SECOND)
}

/// Returns the units that a check took from the counter of `charge`.
#[inline]
pub fn units_of_check(charge: &Charge, reading: &Reading, verdict: Verdict) -> u64 {
    let is_charged = match charge.on {
        ChargeOn::Allow | ChargeOn::Delay(_) => reading.fits && verdict == Verdict::Allow,
        // The chain has already booked the cost as an overrun.
        ChargeOn::Chain(_) if charge.on.is_retroactive() => false,
        ChargeOn::Chain(_) => reading.is_payer() && verdict == Verdict::Allow,
        ChargeOn::Always => reading.fits,
        ChargeOn::Retroactive => true,
        ChargeOn::Report | ChargeOn::Clear => false,
    };
    if is_charged { charge.paid_units(reading) } else { 0 }
}

/// Returns whether the units that a check took count towards the total. A denied request is not
/// billed even if it costs quota, but a retroactive charge is for a request that was already
/// served.
#[inline]
pub fn is_billed(charge: &Charge, verdict: Verdict) -> bool {
    verdict == Verdict::Allow || charge.on.is_retroactive()
}

/// The state of all totals, as stored in a snapshot. Everything except `pages` is called the
/// *head*.
#[derive(Clone, Debug, Default)]
pub struct SavedTotals {
    pub series: BTreeMap<SeriesId, Series>,
    /// A cache of the memory used by each API. Reset it to `None` whenever a series is added, ends,
    /// resumes or is removed.
    pub api_sums: Option<ApiSums>,
    /// The next page to sweep for expired totals.
    pub next_page: u32,
    /// The time of the last applied command, or 0 if there was none. It determines which totals are
    /// final.
    pub last_applied_second: u32,
    /// True from a restore until the next command, which extends the restore's gap to its own time.
    pub is_restored: bool,
    /// Since when each node that lost contact may have deferred writes, by Raft node id.
    pub disconnected_since: BTreeMap<u64, u32>,
    /// The sync state of each member, by Raft node id. Empty before format 7.
    pub sync_states: BTreeMap<u64, MemberSyncState>,
    pub unflushed: BTreeMap<ShareHolderId, UnflushedSpans>,
    pub pages: BTreeMap<usize, CustomerPage>,
}

impl SavedTotals {
    pub fn insert(&mut self, key: Key, customer: Customer) {
        self.pages.entry(page_of(key)).or_default().insert(key, customer);
    }

    /// Returns all customers in key order.
    pub fn customers(&self) -> impl Iterator<Item = (Key, &Customer)> {
        self.pages.values().flat_map(|page| sorted(page, |_, _| true))
    }

    pub fn grace_periods(&self) -> impl Iterator<Item = (SeriesId, GracePeriod)> {
        self.series.iter().flat_map(|(id, series)| {
            series.grace_periods.all().iter().map(move |period| (*id, *period))
        })
    }

    /// Returns a hash for comparing replicas, or 0 if there are no totals. The hash does not depend
    /// on hash map order.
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
        for (id, period) in self.grace_periods() {
            sum = sum.wrapping_add(hash_of(&|out| period.encode(id, out)));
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

/// Returns the customers in `page` that match `is_wanted`, in key order.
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
