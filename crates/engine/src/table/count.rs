//! Key counts and their caps, for the table and for each limit, and the registry of window lengths.
//!
//! A limit may have a *reserve*: capacity that other limits must leave free. Suppose that the
//! table's cap is 1,000, and that one limit has a reserve of 100 and uses 30. New counters of
//! limits without a reserve are then refused once the table holds 930.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::decision::Refusal;
use crate::sync::{AtomicBool, AtomicU64, Ordering, OwnCacheLine};
use crate::time::Nanos;

use super::LIMITS_MAX;

/// The number of keys in the table and in each limit, with their caps.
///
/// A counter is counted before it is inserted and uncounted after it is removed, so concurrent
/// inserts cannot exceed a cap. All operations are Relaxed, because the counts publish no other
/// data.
pub(super) struct KeyCounts {
    total: OwnCacheLine<Count>,
    limits: Box<[Count]>,
    /// The number of keys reserved for each limit.
    reserves: Box<[AtomicU64]>,
    /// One past the highest limit id that has a reserve.
    reserves_end: AtomicU64,
    /// The number of limits whose cap is below `ample_cap`.
    low_caps: AtomicU64,
    /// Whether the caller enforces the caps, in which case `add` never fails.
    is_enforced_elsewhere: AtomicBool,
    /// See [`Table::is_tight`](crate::table::Table::is_tight).
    pub(super) is_tight: AtomicBool,
    /// The number of counters that have at least one permit.
    pub(super) permit_counters: AtomicU64,
    /// The number of permits for which each such counter's memory is accounted in advance. See
    /// `maintenance`.
    pub(super) precharged_permits: AtomicU64,
}

struct Count {
    keys: AtomicU64,
    keys_max: AtomicU64,
}

impl Count {
    fn new(keys_max: u64) -> Self {
        Self { keys: AtomicU64::new(0), keys_max: AtomicU64::new(keys_max) }
    }

    /// Counts one key, and returns whether the count is now above 80% of the cap. If the cap has
    /// been reached, counts nothing and returns the cap as the error.
    fn add(&self) -> Result<bool, u64> {
        let keys_max = self.keys_max.load(Ordering::Relaxed);
        let before = self.keys.fetch_add(1, Ordering::Relaxed);
        if before >= keys_max {
            self.remove();
            return Err(keys_max);
        }
        Ok(before >= keys_max / 5 * 4)
    }

    fn remove(&self) {
        self.keys.fetch_sub(1, Ordering::Relaxed);
    }

    fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }

    fn keys_max(&self) -> u64 {
        self.keys_max.load(Ordering::Relaxed)
    }
}

impl KeyCounts {
    pub(super) fn new(keys_max: u64) -> Self {
        let limits = if cfg!(table_model) { 4 } else { LIMITS_MAX };
        Self {
            total: OwnCacheLine(Count::new(keys_max)),
            limits: (0..limits).map(|_| Count::new(u64::MAX)).collect(),
            reserves: (0..limits).map(|_| AtomicU64::new(0)).collect(),
            reserves_end: AtomicU64::new(0),
            low_caps: AtomicU64::new(0),
            is_enforced_elsewhere: AtomicBool::new(false),
            is_tight: AtomicBool::new(false),
            permit_counters: AtomicU64::new(0),
            precharged_permits: AtomicU64::new(1),
        }
    }

    pub(super) fn disable_cap_enforcement(&self) {
        self.is_enforced_elsewhere.store(true, Ordering::Relaxed);
    }

    pub(super) fn copy_caps(&self, other: &Self) {
        let copy = |to: &AtomicU64, from: &AtomicU64| {
            to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
        };
        for (limit, count) in (0..).zip(&other.limits) {
            self.set_limit_cap(LimitId(limit), count.keys_max());
        }
        for (to, from) in self.reserves.iter().zip(&other.reserves) {
            copy(to, from);
        }
        copy(&self.reserves_end, &other.reserves_end);
        copy(&self.precharged_permits, &other.precharged_permits);
        if other.is_enforced_elsewhere.load(Ordering::Relaxed) {
            self.disable_cap_enforcement();
        }
    }

    pub(super) fn check_capacity(&self, limit: LimitId, more: u64) -> Result<(), Refusal> {
        let overflows = |count: &Count| count.keys().saturating_add(more) > count.keys_max();
        let count = self.limit(limit);
        if overflows(count) {
            return Err(Refusal::at_key_cap(Some(limit), count.keys_max()));
        }

        // The caller does not count requests in flight, so a flood can overshoot the table's cap. A
        // limit may use its reserve even then.
        if self.is_in_reserve(limit, more) {
            return Ok(());
        }
        if overflows(&self.total) {
            return Err(Refusal::at_key_cap(None, self.total.keys_max()));
        }
        self.check_reserves(limit, more)
    }

    fn is_in_reserve(&self, limit: LimitId, more: u64) -> bool {
        self.keys_of(limit).saturating_add(more) <= self.reserve_of(limit)
    }

    fn reserve_of(&self, limit: LimitId) -> u64 {
        self.reserves.get(usize::from(limit.0)).map_or(0, |reserve| reserve.load(Ordering::Relaxed))
    }

    /// Fails if `more` keys would use capacity that is reserved for other limits.
    ///
    /// This scans the limits, but only once the table is 80% full.
    #[cold]
    fn check_reserves(&self, limit: LimitId, more: u64) -> Result<(), Refusal> {
        let keys = self.total.keys().saturating_add(more);
        let end = self.reserves_end.load(Ordering::Relaxed) as usize;
        if end == 0 || keys <= self.ample_cap() || self.is_in_reserve(limit, more) {
            return Ok(());
        }

        let mut unused = 0;
        for (reserve, count) in self.reserves.iter().zip(&self.limits).take(end) {
            unused += reserve.load(Ordering::Relaxed).saturating_sub(count.keys());
        }
        if keys.saturating_add(unused) <= self.total.keys_max() {
            return Ok(());
        }
        Err(Refusal::at_key_cap(Some(limit), self.keys_of(limit)))
    }

    pub(super) fn set_reserves(&self, reserves: &BTreeMap<LimitId, u64>) {
        for (number, reserve) in (0..).zip(&self.reserves) {
            let keys = reserves.get(&LimitId(number)).copied().unwrap_or(0);
            reserve.store(keys, Ordering::Relaxed);
        }
        let end = reserves.last_key_value().map_or(0, |(limit, _)| u64::from(limit.0) + 1);
        self.reserves_end.store(end, Ordering::Relaxed);
    }

    pub(super) fn has_ample_capacity(&self, more: u64) -> bool {
        self.low_caps.load(Ordering::Relaxed) == 0
            && self.total.keys().saturating_add(more) < self.ample_cap()
    }

    pub(super) fn has_ample_capacity_in(
        &self,
        mut limits: impl Iterator<Item = LimitId>,
        more: u64,
    ) -> bool {
        self.total.keys().saturating_add(more) < self.ample_cap()
            && limits.all(|limit| self.keys_of(limit) < self.limit(limit).keys_max())
    }

    /// Returns 80% of the table's cap. Below this no reserve is at risk, because the reserves add
    /// up to at most 20%.
    pub(super) fn ample_cap(&self) -> u64 {
        self.total.keys_max() / 5 * 4
    }

    pub(super) fn set_limit_cap(&self, limit: LimitId, keys_max: u64) {
        // Only one thread at a time changes caps.
        let before = self.limit(limit).keys_max.swap(keys_max, Ordering::Relaxed);
        let was_low = before < self.ample_cap();
        let is_low = keys_max < self.ample_cap();
        if is_low && !was_low {
            self.low_caps.fetch_add(1, Ordering::Relaxed);
        } else if was_low && !is_low {
            self.low_caps.fetch_sub(1, Ordering::Relaxed);
        }
    }

    pub(super) fn keys(&self) -> u64 {
        self.total.keys()
    }

    pub(super) fn keys_max(&self) -> u64 {
        self.total.keys_max()
    }

    pub(super) fn keys_max_of(&self, limit: LimitId) -> u64 {
        self.limit(limit).keys_max().min(self.total.keys_max())
    }

    pub(super) fn keys_of(&self, limit: LimitId) -> u64 {
        self.limit(limit).keys()
    }

    /// Counts a new counter of `limit`, unless it would exceed a cap or use another limit's
    /// reserve.
    pub(super) fn add(&self, limit: LimitId) -> Result<(), Refusal> {
        if self.is_enforced_elsewhere.load(Ordering::Relaxed) {
            self.add_unchecked(limit, 1);
            return Ok(());
        }

        let is_nearly_full =
            self.total.add().map_err(|keys_max| Refusal::at_key_cap(None, keys_max))?;
        if let Err(keys_max) = self.limit(limit).add() {
            self.total.remove();
            return Err(Refusal::at_key_cap(Some(limit), keys_max));
        }

        // The new counter is already counted, so pass 0.
        if is_nearly_full && let Err(refusal) = self.check_reserves(limit, 0) {
            self.remove(limit);
            return Err(refusal);
        }
        Ok(())
    }

    /// Counts `keys` without enforcing the caps, for example when loading a snapshot.
    pub(super) fn add_unchecked(&self, limit: LimitId, keys: u64) {
        self.total.keys.fetch_add(keys, Ordering::Relaxed);
        self.limit(limit).keys.fetch_add(keys, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, limit: LimitId) {
        self.total.remove();
        self.limit(limit).remove();
    }

    /// Returns the count of `limit`. Ids that are out of range share the count of the inline
    /// limits.
    fn limit(&self, limit: LimitId) -> &Count {
        self.limits.get(usize::from(limit.0)).unwrap_or(&self.limits[0])
    }
}

/// An append-only registry of window lengths, numbered in order of first use.
///
/// A slot stores the 16-bit number, which is enough to tell when its counter expires. Once the
/// registry is full, counters with a new length use the wide form, which includes the length.
pub(super) struct WindowLengths {
    /// In nanoseconds. 0 marks an unused entry.
    lengths: [AtomicU64; Self::MAX],
}

impl WindowLengths {
    pub(super) const MAX: usize = if cfg!(table_model) { 2 } else { 512 };

    pub(super) fn new() -> Self {
        Self { lengths: core::array::from_fn(|_| AtomicU64::new(0)) }
    }

    /// Returns the number of `window`, registering it if necessary, or `None` if the registry is
    /// full.
    pub(super) fn number(&self, window: Nanos) -> Option<u16> {
        let length = window.get();
        for (number, entry) in self.lengths.iter().enumerate() {
            let stored = match entry.load(Ordering::Relaxed) {
                0 => {
                    // Another thread may claim the entry first, for this length or another. Relaxed
                    // is enough, because the entry publishes no other data.
                    match entry.compare_exchange(0, length, Ordering::Relaxed, Ordering::Relaxed) {
                        Ok(_) => length,
                        Err(stored) => stored,
                    }
                }
                stored => stored,
            };
            if stored == length {
                return Some(number as u16);
            }
        }
        None
    }

    /// Returns all lengths, indexed by number.
    pub(super) fn lengths(&self) -> Vec<Nanos> {
        let lengths = self.lengths.iter().map(|length| length.load(Ordering::Relaxed));
        lengths.take_while(|length| *length != 0).map(Nanos::new).collect()
    }

    /// Returns the length for `number`, which the caller must have read from a published slot.
    ///
    /// The length was stored before the slot was published, so a Relaxed load sees it.
    pub(super) fn length(&self, number: u16) -> Nanos {
        Nanos::new(self.lengths[usize::from(number)].load(Ordering::Relaxed))
    }
}
