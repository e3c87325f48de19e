//! The units that one node has admitted from memory, and that its table does not contain yet.
//!
//! They are kept twice. One atomic word, a cell, has their sum for each counter, so that all
//! threads together stay within the [share]. Each thread's [`Journal`] has the admissions
//! themselves, until a [flush] takes them.
//!
//! Three orders make the bound hold between threads, and `table/loom/shares.rs` has a model of
//! each:
//!
//! 1. A check adds to its cell before it reads the table.
//! 2. A flush is charged to the table before its units are freed.
//! 3. A check locks its journal before it reads anything. A flush notes the last [closing], and
//!    then takes each journal's lock. So every check has seen that closing, or is in the flush.
//!
//! See also [fresh counters].
//!
//! [share]: crate::memory::Share
//! [flush]: crate::memory
//! [closing]: crate::memory::registry::ShareSuspension
//! [fresh counters]: crate::kinds#fresh-counters

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::charge::Charge;
use crate::key::Key;
use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, PoisonError, SpinWait};
use crate::table::prefetch;
use crate::time::Nanos;

use super::share::SHARE_MAX;

/// Counters whose keys pick the same cell have one share between them. So they may use the log a
/// little earlier.
const CELLS: usize = if cfg!(table_model) { 2 } else { 1 << 16 };

/// With more threads than this, some share a journal.
const JOURNALS: usize = if cfg!(table_model) { 2 } else { 64 };

/// The most charges in a journal.
const JOURNAL_CHARGES_MAX: usize = if cfg!(table_model) { 4 } else { 16_384 };

/// The *backlog* is the charges in a thread's journal and in the flushes that are not applied yet.
/// Beyond its limit a thread uses the log, so its callers wait. Otherwise they could make more work
/// than the nodes can apply. The limit begins at this number of charges, which nodes apply in time
/// even with little CPU.
const BACKLOG_DEFAULT: u64 = JOURNAL_CHARGES_MAX as u64;

/// The least that the limit shrinks to while flushes are late.
const BACKLOG_MIN: u64 = BACKLOG_DEFAULT / 16;

/// The most that the limit grows to while the nodes show that they apply more.
const BACKLOG_MAX: u64 = BACKLOG_DEFAULT * 4;

/// About the memory that a charge takes until it is applied. The limit grows only as far as the
/// node's queue has this many bytes for each charge, so small nodes keep the usual limit.
const BACKLOG_CHARGE_BYTES: u64 = 256;

/// A flush is urgent once `1 / URGENT_PARTS` of a share, or of any other maximum, is taken.
/// Otherwise a burst would find less headroom than with prompt flushes.
const URGENT_DIVISOR: u64 = 4;

/// The bits of a cell that hold its units. Above them come [`MIXED`] and a *tag*: the upper bits of
/// the short key of the counter that has the units.
const UNITS_MASK: u64 = 2 * SHARE_MAX - 1;

/// Set in a cell that has units of several counters.
const MIXED: u64 = UNITS_MASK + 1;

/// The units that a [shareholder](crate::memory::Shareholder) has admitted from memory, and that
/// its table does not have yet.
pub struct PendingUnits {
    cells: Box<[AtomicU64]>,
    journals: Box<[PaddedJournal]>,
    /// How many pending admissions found their counter fresh. Each may need capacity in the table.
    new_keys: AtomicU64,
    /// How many charges were collected and are not freed yet. Relaxed: no bound depends on it.
    in_flight: AtomicU64,
    /// The current limit of the backlog. Relaxed, like `in_flight`.
    backlog_limit: AtomicU64,
}

/// Keeps the locks of two threads out of one cache line.
#[derive(Default)]
#[repr(align(128))]
struct PaddedJournal(Mutex<PendingCharges>);

/// Admissions whose units are pending.
#[derive(Debug, Default)]
pub struct PendingCharges {
    /// The charges that a flush must bring to the log.
    pub charges: Vec<Charge>,
    /// How many of the charges found their counter fresh.
    new_keys: u64,
    /// How many charges there were before those of each counter were added up.
    unmerged_count: u64,
}

/// The admissions of one thread that no flush has taken yet, under their lock.
pub struct Journal<'p> {
    pending: &'p PendingUnits,
    pending_charges: MutexGuard<'p, PendingCharges>,
    pub(super) is_urgent: bool,
}

impl PendingCharges {
    /// Whether there is nothing to flush.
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

    /// Begins to load the cell of a counter.
    #[inline]
    pub(super) fn prefetch(&self, key: Key) {
        prefetch(self.cell(key));
    }

    /// Locks the journal of the thread with this number. Only a flush ever waits for that lock.
    #[inline]
    pub fn journal(&self, thread: usize) -> Journal<'_> {
        Journal {
            pending: self,
            pending_charges: self.journals[thread % JOURNALS].lock(),
            is_urgent: false,
        }
    }

    /// Whether a counter may have pending units.
    pub fn has_units(&self, key: Key) -> bool {
        self.cell(key).load(Ordering::Relaxed) & UNITS_MASK > 0
    }

    /// The pending units of a counter, or more if another counter has some in the same cell.
    pub fn units(&self, key: Key) -> u64 {
        let cell = self.cell(key).load(Ordering::Acquire);
        let is_own = cell & MIXED != 0 || (cell ^ key.short()) & !(MIXED | UNITS_MASK) == 0;
        if is_own { cell & UNITS_MASK } else { 0 }
    }

    /// Whether [`PendingUnits::drain`] would hardly wait now: no thread is stuck with its journal
    /// locked.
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

    /// Empties all journals, and adds up the charges of each counter. Waits for checks under way.
    pub fn drain(&self) -> PendingCharges {
        let mut flush = PendingCharges::default();
        for journal in &self.journals {
            let mut pending_charges = journal.lock();
            flush.charges.append(&mut pending_charges.charges);
            flush.new_keys += core::mem::take(&mut pending_charges.new_keys);
        }

        flush.unmerged_count = flush.charges.len() as u64;
        flush.charges.sort_unstable_by_key(|charge| (charge.limit, charge.key));
        flush.charges.dedup_by(|next, first| {
            let is_same = (next.key, next.quota) == (first.key, first.quota);
            if is_same {
                first.cost += next.cost;
            }
            is_same
        });

        self.in_flight.fetch_add(flush.charges.len() as u64, Ordering::Relaxed);
        flush
    }

    /// Frees the units of admissions, once the table contains them or they are written off.
    pub fn release(&self, pending_charges: &PendingCharges) {
        #[cfg(not(table_model))]
        debug_assert!(
            pending_charges.charges.iter().all(|charge| self.units(charge.key) >= charge.cost),
            "units must stay pending until they are freed"
        );

        self.subtract(&pending_charges.charges, pending_charges.new_keys);
        self.in_flight.fetch_sub(pending_charges.charges.len() as u64, Ordering::Relaxed);
    }

    /// Notes that a flush was late. Checks that use the log wait behind such flushes, so this
    /// halves the limit of the backlog.
    pub fn record_late_flush(&self) {
        let limit = self.backlog_limit.load(Ordering::Relaxed);
        self.backlog_limit.store((limit / 2).max(BACKLOG_MIN), Ordering::Relaxed);
    }

    /// Notes that a flush was applied within `late_after`. It was sent `since_last` after the one
    /// before, to a queue of `queue_bytes`.
    ///
    /// Up to the usual limit of the backlog, each admission raises it. Above that only counters do,
    /// and they fade with time. So that part is about what the nodes have lately applied within
    /// `late_after`.
    pub fn record_timely_flush(
        &self,
        pending_charges: &PendingCharges,
        since_last: Nanos,
        late_after: Nanos,
        queue_bytes: u64,
    ) {
        let limit = self.backlog_limit.load(Ordering::Relaxed);
        let recovered = (limit + pending_charges.unmerged_count).min(BACKLOG_DEFAULT);

        let above = limit.saturating_sub(BACKLOG_DEFAULT);
        let faded = (above * since_last.min(late_after).get()).div_ceil(late_after.get().max(1));
        let earned = limit - faded + pending_charges.charges.len() as u64;

        let limit_max = (queue_bytes / BACKLOG_CHARGE_BYTES).clamp(BACKLOG_DEFAULT, BACKLOG_MAX);
        self.backlog_limit.store(earned.clamp(recovered, limit_max), Ordering::Relaxed);
    }

    fn subtract(&self, charges: &[Charge], new_keys: u64) {
        for charge in charges {
            // Release: a check that finds the units freed also finds them in the table.
            self.cell(charge.key).fetch_sub(charge.cost, Ordering::Release);
        }
        self.new_keys.fetch_sub(new_keys, Ordering::Relaxed);
    }
}

impl Journal<'_> {
    /// Whether what was admitted under this lock should be flushed soon: a share is filling up, a
    /// counter is near its limit, or a window is short or about to end. No bound depends on it.
    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Runs `admit`, and takes back what it has added unless it succeeds.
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

    /// Adds a charge if the counter's pending units stay within `share`. Returns how many of them
    /// are known to be this counter's.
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

        // Acquire: pairs with `PendingUnits::subtract`.
        let cell = self.pending.cell(charge.key).fetch_update(
            Ordering::Acquire,
            Ordering::Acquire,
            add_within_share,
        );
        let cell = with_cost(cell.ok()?, tag, charge.cost);

        self.is_urgent |= (cell & UNITS_MASK) * URGENT_DIVISOR > share
            || backlog * URGENT_DIVISOR > limit.min(BACKLOG_DEFAULT);
        if charge.cost > 0 {
            // Only a thread's first admission allocates.
            charges.reserve_exact(JOURNAL_CHARGES_MAX - charges.len());
            charges.push(*charge);
        }
        Some(if cell & MIXED == 0 { cell & UNITS_MASK } else { charge.cost })
    }

    /// Counts a counter that may be new. Returns `None` if `allowance` such counters were pending
    /// already. [`Journal::with_rollback`] then takes the count back.
    #[inline]
    pub(super) fn add_new_key(&mut self, keys_max: u64) -> Option<()> {
        self.pending_charges.new_keys += 1;
        let before = self.pending.new_keys.fetch_add(1, Ordering::Relaxed);
        self.is_urgent |= before >= keys_max / URGENT_DIVISOR;
        (before < keys_max).then_some(())
    }
}

/// A cell after the counter with this tag has added `cost` to it.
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
        /// Returns the limit of the backlog after so many milliseconds.
        fn run(&self, pending: &PendingUnits, millis: u64) -> u64 {
            let since_last = Nanos::from_millis(self.report_millis);
            for _ in 0..millis / self.report_millis {
                let checks = 0..self.report_millis * self.per_milli;
                admit(pending, checks.map(|check| check % self.keys));
                let pending_charges = pending.drain();
                pending.release(&pending_charges);
                pending.record_timely_flush(
                    &pending_charges,
                    since_last,
                    LATE_AFTER,
                    self.queue_bytes,
                );
            }
            backlog_limit(pending)
        }
    }

    /// Regression: a shareholder admitted more than the nodes could apply, and their heartbeats
    /// starved.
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
