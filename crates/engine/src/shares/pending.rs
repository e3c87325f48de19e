//! Tracks the units that this node has admitted from its shares but not yet applied from the log.
//!
//! Pending units are recorded twice. An atomic *cell* holds their sum for each counter, so that all
//! threads together stay within the share. A per-thread [`Journal`] lists the individual charges
//! until a flush drains it.
//!
//! Three ordering rules keep the bound across threads. `table/loom/shares.rs` has a model of each.
//!
//! 1. A check adds to its cell before it reads the table.
//! 2. A flush is charged to the table before its units are released from the cells.
//! 3. A check locks its journal before it reads anything. A flush reads the latest suspension
//!    number, and then locks each journal. So every check has either seen that suspension or is
//!    included in the flush.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::hash::BuildHasherDefault;

use hashbrown::HashMap;

use crate::charge::Charge;
use crate::key::{Key, LastWordHasher};
use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, PoisonError, SpinWait};
use crate::table::prefetch;
use crate::time::Nanos;

use super::share::SHARE_MAX;

/// Counters that collide in a cell have one share between them, so they fall back to the log
/// slightly earlier.
const CELLS: usize = if cfg!(table_model) { 2 } else { 1 << 16 };

/// With more threads than this, some threads use the same journal.
const JOURNALS: usize = if cfg!(table_model) { 2 } else { 64 };

const JOURNAL_CHARGES_MAX: usize = if cfg!(table_model) { 4 } else { 16_384 };

/// The initial limit on the *backlog*: the charges in a thread's journal and in unapplied flushes.
/// Nodes apply this many in time even with little CPU.
///
/// Beyond the limit, a thread uses the log and its callers wait. Without this backpressure, callers
/// could create more work than the nodes can apply.
const BACKLOG_DEFAULT: u64 = JOURNAL_CHARGES_MAX as u64;

const BACKLOG_MIN: u64 = BACKLOG_DEFAULT / 16;

const BACKLOG_MAX: u64 = BACKLOG_DEFAULT * 4;

/// The approximate memory use of an unapplied charge. The backlog limit grows only as far as the
/// proposal queue has this many bytes per charge, so small nodes stay at the default.
const BACKLOG_CHARGE_BYTES: u64 = 256;

/// A flush becomes urgent once a quarter of a share, or of another maximum, is used. This keeps
/// capacity free for bursts.
const URGENT_DIVISOR: u64 = 4;

/// The low bits of a cell hold its pending units. Above them are the `MIXED` bit and a *tag*, which
/// is the high bits of the counter's short key.
const UNITS_MASK: u64 = 2 * SHARE_MAX - 1;

/// Set if a cell holds units of several keys.
const MIXED: u64 = UNITS_MASK + 1;

pub struct PendingUnits {
    cells: Box<[AtomicU64]>,
    journals: Box<[PaddedJournal]>,
    /// The number of pending charges that found a fresh counter. Each may need capacity in the
    /// table.
    new_keys: AtomicU64,
    /// The number of charges that have been drained but not released. Relaxed ordering is enough,
    /// because no quota depends on this value.
    in_flight: AtomicU64,
    /// Adapts to how quickly the log applies flushes. Relaxed, like `in_flight`.
    backlog_limit: AtomicU64,
}

/// A journal on its own cache lines, to avoid false sharing.
#[derive(Default)]
#[repr(align(128))]
struct PaddedJournal(Mutex<PendingCharges>);

/// The charges of one journal or one flush.
#[derive(Debug, Default)]
pub struct PendingCharges {
    pub charges: Vec<Charge>,
    new_keys: u64,
    /// The number of charges before equal counters were merged.
    unmerged_count: u64,
}

/// A locked journal. [`PendingUnits::drain`] blocks until it is dropped.
pub struct Journal<'p> {
    pending: &'p PendingUnits,
    pending_charges: MutexGuard<'p, PendingCharges>,
    pub(super) is_urgent: bool,
}

impl PendingCharges {
    pub fn is_empty(&self) -> bool {
        self.charges.is_empty()
    }
}

impl Default for PendingUnits {
    fn default() -> Self {
        Self {
            cells: (0..CELLS).map(|_| AtomicU64::new(0)).collect(),
            journals: (0..JOURNALS).map(|_| PaddedJournal::default()).collect(),
            new_keys: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
            backlog_limit: AtomicU64::new(BACKLOG_DEFAULT),
        }
    }
}

impl PaddedJournal {
    #[inline]
    fn lock(&self) -> MutexGuard<'_, PendingCharges> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PendingUnits {
    #[inline]
    fn cell(&self, key: Key) -> &AtomicU64 {
        &self.cells[key.short() as usize % CELLS]
    }

    #[inline]
    pub(super) fn prefetch(&self, key: Key) {
        prefetch(self.cell(key));
    }

    /// Locks the journal for the given thread index. Normally only a flush contends for the lock.
    #[inline]
    pub fn journal(&self, thread: usize) -> Journal<'_> {
        Journal {
            pending: self,
            pending_charges: self.journals[thread % JOURNALS].lock(),
            is_urgent: false,
        }
    }

    /// Returns whether the key's cell has pending units, possibly of another key.
    pub fn has_units(&self, key: Key) -> bool {
        self.cell(key).load(Ordering::Relaxed) & UNITS_MASK > 0
    }

    /// Returns an upper bound on the key's pending units.
    pub fn units(&self, key: Key) -> u64 {
        // Acquire pairs with the Release in `subtract`.
        let cell = self.cell(key).load(Ordering::Acquire);
        let is_own = cell & MIXED != 0 || (cell ^ key.short()) & !(MIXED | UNITS_MASK) == 0;
        if is_own { cell & UNITS_MASK } else { 0 }
    }

    /// Returns whether each journal could be locked after brief spinning, so that [`Self::drain`]
    /// is unlikely to block.
    pub fn is_uncontended(&self) -> bool {
        self.journals.iter().all(|journal| {
            let mut spin = SpinWait::new();
            while journal.0.try_lock().is_err() {
                if spin.is_exhausted() {
                    return false;
                }
                spin.wait();
            }
            true
        })
    }

    /// Empties the journals, merging charges with the same key and quota. Blocks on checks that are
    /// in progress. The units stay pending until [`Self::release`].
    pub fn drain(&self) -> PendingCharges {
        let mut flush = PendingCharges::default();
        for journal in &self.journals {
            let mut charges = journal.lock();
            flush.charges.append(&mut charges.charges);
            flush.new_keys += core::mem::take(&mut charges.new_keys);
        }

        flush.unmerged_count = flush.charges.len() as u64;
        merge_equal_counters(&mut flush.charges);
        // The log stores a limit's quota once per command batch, so keep its charges together.
        flush.charges.sort_by_key(|charge| charge.limit);
        self.in_flight.fetch_add(flush.charges.len() as u64, Ordering::Relaxed);
        flush
    }

    /// Frees drained units. Call it only after their flush has been applied, or the share holder
    /// has left or been written off.
    pub fn release(&self, charges: &PendingCharges) {
        #[cfg(not(table_model))]
        debug_assert!(
            charges.charges.iter().all(|charge| self.units(charge.key) >= charge.cost),
            "units must stay pending until they are freed"
        );

        self.subtract(&charges.charges, charges.new_keys);
        self.in_flight.fetch_sub(charges.charges.len() as u64, Ordering::Relaxed);
    }

    /// Halves the backlog limit, because checks that use the log queue up behind late flushes.
    pub fn record_late_flush(&self) {
        let limit = self.backlog_limit.load(Ordering::Relaxed);
        self.backlog_limit.store((limit / 2).max(BACKLOG_MIN), Ordering::Relaxed);
    }

    /// Raises the backlog limit after a flush that was applied within `late_after`. `since_last` is
    /// the time since the previous flush was sent, and `queue_bytes` is the proposal queue's
    /// capacity.
    ///
    /// Up to the default, every admission raises the limit. Above it only merged charges count, and
    /// their contribution decays. The excess thus approximates what the nodes have recently applied
    /// within `late_after`.
    pub fn record_timely_flush(
        &self,
        charges: &PendingCharges,
        since_last: Nanos,
        late_after: Nanos,
        queue_bytes: u64,
    ) {
        let limit = self.backlog_limit.load(Ordering::Relaxed);
        let recovered = (limit + charges.unmerged_count).min(BACKLOG_DEFAULT);

        let above = limit.saturating_sub(BACKLOG_DEFAULT);
        let faded = (above * since_last.min(late_after).get()).div_ceil(late_after.get().max(1));
        let earned = limit - faded + charges.charges.len() as u64;

        let limit_max = (queue_bytes / BACKLOG_CHARGE_BYTES).clamp(BACKLOG_DEFAULT, BACKLOG_MAX);
        self.backlog_limit.store(earned.clamp(recovered, limit_max), Ordering::Relaxed);
    }

    fn subtract(&self, charges: &[Charge], new_keys: u64) {
        for charge in charges {
            // Release pairs with the Acquire in `Journal::add` and `units`: a thread that sees the
            // units freed also sees them in the table.
            self.cell(charge.key).fetch_sub(charge.cost, Ordering::Release);
        }
        self.new_keys.fetch_sub(new_keys, Ordering::Relaxed);
    }
}

impl Journal<'_> {
    /// Returns whether the charges added under this lock should be flushed soon: a share is filling
    /// up, a counter is near its limit, or a window is short or about to end. Correctness does not
    /// depend on this hint.
    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Runs `admit`, and undoes its additions if it returns `None`.
    #[inline]
    pub(super) fn with_rollback(
        &mut self,
        admit: impl FnOnce(&mut Self) -> Option<()>,
    ) -> Option<()> {
        let charges = self.pending_charges.charges.len();
        let new_keys = self.pending_charges.new_keys;

        if admit(self).is_some() {
            return Some(());
        }

        let pending_charges = &mut *self.pending_charges;
        self.pending
            .subtract(&pending_charges.charges[charges..], pending_charges.new_keys - new_keys);
        pending_charges.charges.truncate(charges);
        pending_charges.new_keys = new_keys;
        None
    }

    /// Adds a charge, and returns a lower bound on its key's pending units. Returns `None` if the
    /// share or the backlog is full.
    #[inline]
    pub(super) fn add(&mut self, charge: &Charge, share: u64) -> Option<u64> {
        let charges = &mut self.pending_charges.charges;
        let backlog = charges.len() as u64 + self.pending.in_flight.load(Ordering::Relaxed);
        let limit = self.pending.backlog_limit.load(Ordering::Relaxed);
        if backlog >= limit || charges.len() == JOURNAL_CHARGES_MAX || charge.cost > share {
            return None;
        }

        let tag = charge.key.short() & !(MIXED | UNITS_MASK);
        let add_within_share = |cell: u64| {
            ((cell & UNITS_MASK) + charge.cost <= share).then(|| with_cost(cell, tag, charge.cost))
        };

        // Acquire pairs with the Release in `subtract`.
        let cell = self.pending.cell(charge.key).try_update(
            Ordering::Acquire,
            Ordering::Acquire,
            add_within_share,
        );
        let cell = with_cost(cell.ok()?, tag, charge.cost);

        self.is_urgent |= (cell & UNITS_MASK) * URGENT_DIVISOR > share
            || backlog * URGENT_DIVISOR > limit.min(BACKLOG_DEFAULT);
        if charge.cost > 0 {
            // Only the journal's first charge allocates.
            charges.reserve_exact(JOURNAL_CHARGES_MAX - charges.len());
            charges.push(*charge);
        }
        Some(if cell & MIXED == 0 { cell & UNITS_MASK } else { charge.cost })
    }

    /// Counts a charge that may create a counter. Returns `None` if `keys_max` were already
    /// pending, and [`Self::with_rollback`] then undoes the count.
    #[inline]
    pub(super) fn add_new_key(&mut self, keys_max: u64) -> Option<()> {
        self.pending_charges.new_keys += 1;
        let before = self.pending.new_keys.fetch_add(1, Ordering::Relaxed);
        self.is_urgent |= before >= keys_max / URGENT_DIVISOR;
        (before < keys_max).then_some(())
    }
}

/// Adds each charge to the previous one with the same key, unless the quota has changed in between.
/// Keeps the order.
fn merge_equal_counters(charges: &mut Vec<Charge>) {
    let hasher = BuildHasherDefault::<LastWordHasher>::new();
    let mut positions = HashMap::with_capacity_and_hasher(charges.len(), hasher);
    let mut merged = 0;
    for index in 0..charges.len() {
        let charge = charges[index];
        let position = positions.entry(charge.key).or_insert(merged);
        if *position < merged && charges[*position].quota == charge.quota {
            charges[*position].cost += charge.cost;
        } else {
            *position = merged;
            charges[merged] = charge;
            merged += 1;
        }
    }
    charges.truncate(merged);
}

/// Returns `cell` with `cost` added for the key that has `tag`.
#[inline]
fn with_cost(cell: u64, tag: u64, cost: u64) -> u64 {
    match cell & UNITS_MASK {
        0 => tag | cost,
        _ if cell & !UNITS_MASK == tag => cell + cost,
        _ => (cell | MIXED) + cost,
    }
}

#[cfg(all(test, not(table_model)))]
mod tests {
    use super::*;
    use crate::charge::LimitId;
    use crate::quota::Quota;

    /// Tries to admit a unit on each of the keys. Returns how many fit.
    fn admit(pending: &PendingUnits, keys: impl Iterator<Item = u64>) -> usize {
        let charge =
            |key| Charge::new(Key::from_words([key, key]), Quota::level(9).unwrap(), 1, LimitId(1));
        keys.filter(|key| pending.journal(0).add(&charge(*key), SHARE_MAX).is_some()).count()
    }

    const LATE_AFTER: Nanos = Nanos::from_millis(200);

    /// Fills and collects the journal until nothing fits. Returns how many charges fit, and frees
    /// them.
    fn backlog_limit(pending: &PendingUnits) -> u64 {
        let (mut keys, mut reports) = (0.., Vec::new());
        while let count @ 1.. = admit(pending, keys.by_ref().take(2 * JOURNAL_CHARGES_MAX)) {
            assert!(count <= JOURNAL_CHARGES_MAX);
            reports.push(pending.drain());
        }
        reports.iter().for_each(|report| pending.release(report));
        reports.iter().map(|report| report.unmerged_count).sum()
    }

    /// Checks whose reports are applied in time.
    struct Load {
        per_milli: u64,
        keys: u64,
        report_millis: u64,
        queue_bytes: u64,
    }

    const BUSY: Load =
        Load { per_milli: 400, keys: u64::MAX, report_millis: 10, queue_bytes: 64 << 20 };

    impl Load {
        /// Returns the limit of the backlog after `millis` milliseconds.
        fn run(&self, pending: &PendingUnits, millis: u64) -> u64 {
            let since_last = Nanos::from_millis(self.report_millis);
            for _ in 0..millis / self.report_millis {
                let checks = 0..self.report_millis * self.per_milli;
                admit(pending, checks.map(|check| check % self.keys));
                let charges = pending.drain();
                pending.release(&charges);
                pending.record_timely_flush(&charges, since_last, LATE_AFTER, self.queue_bytes);
            }
            backlog_limit(pending)
        }
    }

    /// Regression test: a share holder admitted more than the nodes could apply, which starved
    /// their heartbeats.
    #[test]
    fn nothing_is_admitted_while_too_many_reported_counters_are_not_applied() {
        let (pending, mut keys) = (PendingUnits::default(), 0..);
        let mut admitted = |count_max| admit(&pending, keys.by_ref().take(count_max));
        assert_eq!(admitted(100), 100);
        let first = pending.drain();
        assert_eq!(admitted(JOURNAL_CHARGES_MAX), 16_384 - 100);
        pending.drain();
        assert_eq!(admitted(10), 0);
        pending.release(&first);
        assert_eq!(admitted(JOURNAL_CHARGES_MAX), 100);
    }

    /// Regression: checks waited behind the largest reports until their node took the log for
    /// stalled.
    #[test]
    fn less_is_admitted_while_reports_are_late() {
        let pending = PendingUnits::default();
        let late = [(); 5].map(|()| {
            pending.record_late_flush();
            backlog_limit(&pending)
        });
        assert_eq!(late, [8192, 4096, 2048, 1024, 1024]);
        let hot = Load { per_milli: 1000, keys: 20, ..BUSY };
        assert_eq!([(); 4].map(|()| hot.run(&pending, 10)), [2048, 4096, 8192, 16_384]);
    }

    /// Regression: at a rate that the nodes could apply, checks used the log and waited behind
    /// reports.
    #[test]
    fn the_backlog_may_grow_by_what_was_lately_applied_in_time() {
        for report_millis in [1, 10, 50] {
            let pending = PendingUnits::default();
            for per_milli in [100, 0, 200, 5, 320, 0] {
                let limit = Load { per_milli, report_millis, ..BUSY }.run(&pending, 2000);
                let expected = (16_384 + 200 * per_milli).min(65_536);
                assert!(limit.abs_diff(expected) <= 200, "{report_millis} {per_milli} {limit}");
            }
        }
    }

    #[test]
    fn hot_keys_small_queues_and_pauses_leave_little_more_than_the_usual_backlog() {
        let pending = PendingUnits::default();
        assert!(Load { keys: 20, ..BUSY }.run(&pending, 1000) <= 16_384 + 400);
        for (queue_bytes, limit) in [(2 << 20, 16_384), (8 << 20, 32_768), (64 << 20, 65_536)] {
            assert_eq!(Load { queue_bytes, ..BUSY }.run(&pending, 1000), limit);
        }
        let day = 86_400_000;
        assert_eq!(Load { per_milli: 0, report_millis: day, ..BUSY }.run(&pending, day), 16_384);
    }

    #[test]
    fn a_flush_merges_charges_with_the_same_key_and_quota() {
        let pending = PendingUnits::default();
        let charge = |(key, quota, cost)| {
            Charge::new(Key::from_words([key, 7]), Quota::level(quota).unwrap(), cost, LimitId(1))
        };
        let admitted = [(1, 90, 1), (2, 90, 2), (1, 90, 4), (1, 80, 8), (2, 90, 16), (1, 80, 32)];
        for (position, admitted) in admitted.into_iter().enumerate() {
            pending.journal(position / 3).add(&charge(admitted), SHARE_MAX).unwrap();
        }

        let flush = pending.drain();
        let fields =
            |charge: &Charge| (charge.key.to_words()[0], charge.quota.limit(), charge.cost);
        let merged: Vec<_> = flush.charges.iter().map(fields).collect();
        assert_eq!(merged, [(1, 90, 5), (2, 90, 18), (1, 80, 40)]);
        assert_eq!(flush.unmerged_count, 6);
    }

    #[test]
    fn looking_at_the_journals_never_waits_for_one() {
        let pending = PendingUnits::default();
        for thread in [0, 1, JOURNALS - 1] {
            let journal = pending.journal(thread);
            assert!(!pending.is_uncontended());
            drop(journal);
            assert!(pending.is_uncontended());
        }
    }
}
