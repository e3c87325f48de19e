//! How many counters there are, in the table and for each limit, and the caps on these numbers.
//! Also the lengths of windows, which slots refer to by number.
//!
//! Other limits must leave a limit's [reserve](crate::state::reserves::Reserve) free. For example,
//! the table takes 1,000 counters, and limit A has a reserve of 100 and uses 30. New counters of
//! limits without a reserve are then refused once the table has 930.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::decision::Refusal;
use crate::sync::{AtomicBool, AtomicU64, Ordering};
use crate::time::Nanos;

use super::LIMITS_MAX;

/// The number of counters that are not fresh, and its caps. A counter is counted before it is
/// inserted and uncounted after it was removed, so no cap is ever exceeded. All operations are
/// relaxed: no other memory depends on a count.
pub(super) struct KeyCounts {
    total: Count,
    limits: Box<[Count]>,
    /// For each limit, how many counters no other limit may take from it.
    reserves: Box<[AtomicU64]>,
    /// One more than the highest number of a limit with a reserve.
    reserves_end: AtomicU64,
    /// How many limits have a cap below [`KeyCounts::ample_cap`].
    low_caps: AtomicU64,
    /// Whether the caller respects the caps itself, so that nothing is refused here.
    is_enforced_elsewhere: AtomicBool,
    /// See [`Table::is_tight`](super::Table::is_tight).
    pub(super) is_tight: AtomicBool,
    /// How many counters have permits.
    pub(super) permit_counters: AtomicU64,
    /// For how many permits each such counter is charged memory in advance. See `Footprint`.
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

    /// Counts one more counter. Returns whether the count is now above four fifths of the cap. If
    /// the cap is reached, counts nothing and returns the cap as the error.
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
            total: Count::new(keys_max),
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

    /// Refuses `more` new counters of a limit if they exceed a cap.
    pub(super) fn check_capacity(&self, limit: LimitId, more: u64) -> Result<(), Refusal> {
        let overflows = |count: &Count| count.keys().saturating_add(more) > count.keys_max();
        let count = self.limit(limit);
        if overflows(count) {
            return Err(Refusal::TableFull { limit: Some(limit), keys_max: count.keys_max() });
        }

        // The caller does not count requests in flight, so a flood can get past the caps. A limit
        // may use its reserve even then.
        if self.is_in_reserve(limit, more) {
            return Ok(());
        }
        if overflows(&self.total) {
            return Err(Refusal::TableFull { limit: None, keys_max: self.total.keys_max() });
        }
        self.check_reserves(limit, more)
    }

    /// Whether a limit stays within its reserve with `more` counters.
    fn is_in_reserve(&self, limit: LimitId, more: u64) -> bool {
        self.keys_of(limit).saturating_add(more) <= self.reserve_of(limit)
    }

    fn reserve_of(&self, limit: LimitId) -> u64 {
        self.reserves.get(usize::from(limit.0)).map_or(0, |reserve| reserve.load(Ordering::Relaxed))
    }

    /// Refuses `more` counters beyond a limit's reserve if they would take that of another limit.
    /// This reads the count of every limit, but only a table that is four fifths full comes here.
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
        Err(Refusal::TableFull { limit: Some(limit), keys_max: self.keys_of(limit).max(1) })
    }

    pub(super) fn set_reserves(&self, reserves: &BTreeMap<LimitId, u64>) {
        for (number, reserve) in (0..).zip(&self.reserves) {
            let keys = reserves.get(&LimitId(number)).copied().unwrap_or(0);
            reserve.store(keys, Ordering::Relaxed);
        }
        let end = reserves.last_key_value().map_or(0, |(limit, _)| u64::from(limit.0) + 1);
        self.reserves_end.store(end, Ordering::Relaxed);
    }

    /// Whether `more` new counters, on any limits, stay far below every cap.
    pub(super) fn has_ample_capacity(&self, more: u64) -> bool {
        self.low_caps.load(Ordering::Relaxed) == 0
            && self.total.keys().saturating_add(more) < self.ample_cap()
    }

    /// Four fifths of the table's cap. Up to here no reserve is at risk, because all reserves
    /// together are at most a fifth.
    fn ample_cap(&self) -> u64 {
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

    /// Counts a new counter of `limit`, unless that exceeds a cap or takes another limit's reserve.
    pub(super) fn add(&self, limit: LimitId) -> Result<(), Refusal> {
        if self.is_enforced_elsewhere.load(Ordering::Relaxed) {
            self.restore(limit, 1);
            return Ok(());
        }

        let is_nearly_full =
            self.total.add().map_err(|keys_max| Refusal::TableFull { limit: None, keys_max })?;
        if let Err(keys_max) = self.limit(limit).add() {
            self.total.remove();
            return Err(Refusal::TableFull { limit: Some(limit), keys_max });
        }

        // The new counter is counted already, so ask for none more.
        if is_nearly_full && let Err(refusal) = self.check_reserves(limit, 0) {
            self.remove(limit);
            return Err(refusal);
        }
        Ok(())
    }

    /// Counts counters that a snapshot brings back, even above the caps.
    pub(super) fn restore(&self, limit: LimitId, keys: u64) {
        self.total.keys.fetch_add(keys, Ordering::Relaxed);
        self.limit(limit).keys.fetch_add(keys, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, limit: LimitId) {
        self.total.remove();
        self.limit(limit).remove();
    }

    /// Limits that have no count of their own are counted with the
    /// [inline ones](crate::charge::LimitId::INLINE).
    fn limit(&self, limit: LimitId) -> &Count {
        self.limits.get(usize::from(limit.0)).unwrap_or(&self.limits[0])
    }
}

/// The lengths of windows, numbered in the order in which they first occur. So a slot can say in 16
/// bits when its counter ends. The list only grows. When it is full, counters with a new length are
/// wide, and store the length themselves.
pub(super) struct WindowLengths {
    /// In nanoseconds. Zero marks an unused entry.
    lengths: [AtomicU64; Self::MAX],
}

impl WindowLengths {
    /// The most lengths.
    pub(super) const MAX: usize = if cfg!(table_model) { 2 } else { 512 };

    pub(super) fn new() -> Self {
        Self { lengths: core::array::from_fn(|_| AtomicU64::new(0)) }
    }

    /// The number of this length. `None`: the list is full.
    pub(super) fn number(&self, window: Nanos) -> Option<u16> {
        let length = window.get();
        for (number, entry) in self.lengths.iter().enumerate() {
            let stored = match entry.load(Ordering::Relaxed) {
                0 => {
                    // Another thread may have taken the entry for another length, or for the same.
                    // Relaxed: the length is the whole message.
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

    /// All lengths, in the order of their numbers.
    pub(super) fn lengths(&self) -> Vec<Nanos> {
        let lengths = self.lengths.iter().map(|length| length.load(Ordering::Relaxed));
        lengths.take_while(|length| *length != 0).map(Nanos::new).collect()
    }

    /// The length with this number. The caller has read the number from a published slot. The
    /// length was written before that slot was published, so a relaxed read finds it.
    pub(super) fn length(&self, number: u16) -> Nanos {
        Nanos::new(self.lengths[usize::from(number)].load(Ordering::Relaxed))
    }
}
