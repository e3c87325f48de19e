//! The units that one node has admitted from memory, and that its table does not contain yet.
//!
//! They are kept twice. A *cell* has their sum for each counter, so that all threads together stay
//! within the share. Each thread's *journal* has the admissions themselves, until a report takes them.
//!
//! Three orders make the bound hold between threads, and `table/loom/memory.rs` has a model of each:
//!
//! 1. A check adds to its cell before it reads the table.
//! 2. A report is charged to the table before its units are freed.
//! 3. A check locks its journal before it reads anything. A report notes the last closing, and then
//!    takes each journal's lock. So every check has seen that closing, or is in the report.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::charge::Charge;
use crate::key::Key;
use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, PoisonError, SpinWait};

use super::share::SHARE_MAX;

/// Counters whose keys pick the same cell have one share between them. So they may use the log a
/// little earlier.
const CELLS: usize = if cfg!(table_model) { 2 } else { 1 << 16 };

/// With more threads than this, some share a journal.
const JOURNALS: usize = if cfg!(table_model) { 2 } else { 64 };

/// The most charges in a journal and in the reports that are not applied yet. Beyond that a thread uses
/// the log, so its callers wait. Otherwise they could make more work than the nodes can apply.
const JOURNAL_CHARGES_MAX: usize = if cfg!(table_model) { 4 } else { 16_384 };

/// That number at first, and the least that it shrinks to while reports are late.
const JOURNAL_CHARGES_MIN: usize = if cfg!(table_model) { 4 } else { 1024 };

/// A report is urgent once one of so many parts of a share, or of any other maximum, is taken. Otherwise
/// a burst would find less room than with prompt reports.
const URGENT_PARTS: u64 = 4;

/// The bits of a cell with its units. Those above tell whose they are.
const UNITS: u64 = 2 * SHARE_MAX - 1;

/// Set in a cell that has units of several counters.
const MIXED: u64 = UNITS + 1;

/// The pending units of a node.
pub struct Pending {
    cells: Box<[AtomicU64]>,
    journals: Box<[Padded]>,
    /// How many pending admissions found their counter fresh. Each may need room in the table.
    new_keys: AtomicU64,
    /// How many charges were collected and are not freed yet. Relaxed: no bound depends on it.
    reported: AtomicU64,
    /// How many charges a journal and those reports may have now. Relaxed too.
    charges_max: AtomicU64,
}

/// Keeps the locks of two threads out of one cache line.
#[derive(Default)]
#[repr(align(128))]
struct Padded(Mutex<Admitted>);

/// Admissions whose units are pending.
#[derive(Debug, Default)]
pub struct Admitted {
    /// Their charges.
    pub charges: Vec<Charge>,
    new_keys: u64,
    /// How many charges there were before those of each counter were added up.
    collected: u64,
}

/// The locked journal of a thread.
pub struct Journal<'p> {
    pending: &'p Pending,
    admitted: MutexGuard<'p, Admitted>,
    pub(super) is_urgent: bool,
}

impl Admitted {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.charges.is_empty()
    }
}

impl Default for Pending {
    fn default() -> Self {
        Self {
            cells: (0..CELLS).map(|_| AtomicU64::new(0)).collect(),
            journals: (0..JOURNALS).map(|_| Padded::default()).collect(),
            new_keys: AtomicU64::new(0),
            reported: AtomicU64::new(0),
            charges_max: AtomicU64::new(JOURNAL_CHARGES_MIN as u64),
        }
    }
}

impl Padded {
    fn lock(&self) -> MutexGuard<'_, Admitted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pending {
    #[inline]
    fn cell(&self, key: Key) -> &AtomicU64 {
        &self.cells[key.short() as usize % CELLS]
    }

    /// Locks the journal of the thread with this number. Only a report ever waits for that lock.
    #[inline]
    pub fn journal(&self, thread: usize) -> Journal<'_> {
        Journal {
            pending: self,
            admitted: self.journals[thread % JOURNALS].lock(),
            is_urgent: false,
        }
    }

    /// Whether a counter may have pending units.
    pub fn has_units(&self, key: Key) -> bool {
        self.cell(key).load(Ordering::Relaxed) & UNITS > 0
    }

    /// The pending units of a counter, or more if another counter has some in the same cell.
    pub fn units(&self, key: Key) -> u64 {
        let cell = self.cell(key).load(Ordering::Acquire);
        let is_own = cell & MIXED != 0 || (cell ^ key.short()) & !(MIXED | UNITS) == 0;
        if is_own { cell & UNITS } else { 0 }
    }

    /// Whether [`Pending::collect`] would hardly wait now: no thread is stuck with its journal locked.
    pub fn is_free(&self) -> bool {
        self.journals.iter().all(|journal| {
            let mut spin = SpinWait::new();
            while journal.0.try_lock().is_err() {
                if spin.is_long() {
                    return false;
                }
                spin.wait();
            }
            true
        })
    }

    /// Empties all journals, and adds up the charges of each counter. Waits for checks under way.
    pub fn collect(&self) -> Admitted {
        let mut all = Admitted::default();
        for journal in &self.journals {
            let mut admitted = journal.lock();
            all.charges.append(&mut admitted.charges);
            all.new_keys += core::mem::take(&mut admitted.new_keys);
        }
        all.collected = all.charges.len() as u64;
        all.charges.sort_unstable_by_key(|charge| (charge.limit, charge.key));
        all.charges.dedup_by(|next, first| {
            let is_same = (next.key, next.quota) == (first.key, first.quota);
            first.cost += if is_same { next.cost } else { 0 };
            is_same
        });
        self.reported.fetch_add(all.charges.len() as u64, Ordering::Relaxed);
        all
    }

    /// Frees the units of admissions, once the table contains them or they are written off.
    pub fn free(&self, admitted: &Admitted) {
        self.subtract(&admitted.charges, admitted.new_keys);
        self.reported.fetch_sub(admitted.charges.len() as u64, Ordering::Relaxed);
    }

    /// Notes that a report with these admissions was applied. If that was late, checks that use the log
    /// wait behind such reports, so half as many charges are admitted. Each one in time makes room again.
    pub fn note_report(&self, admitted: &Admitted, is_late: bool) {
        let most = self.charges_max.load(Ordering::Relaxed);
        let most = if is_late { most / 2 } else { most + admitted.collected };
        let most = most.clamp(JOURNAL_CHARGES_MIN as u64, JOURNAL_CHARGES_MAX as u64);
        self.charges_max.store(most, Ordering::Relaxed);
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
    /// Whether what was admitted under this lock should be reported soon: a share is filling up, a counter
    /// is near its limit, or a window is short or about to end. No bound depends on it.
    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Runs `admit`, and takes back what it has added unless it succeeds.
    #[inline]
    pub(super) fn all_or_none(
        &mut self,
        admit: impl FnOnce(&mut Self) -> Option<()>,
    ) -> Option<()> {
        let (charges, new_keys) = (self.admitted.charges.len(), self.admitted.new_keys);
        admit(self).or_else(|| {
            let admitted = &mut *self.admitted;
            self.pending.subtract(&admitted.charges[charges..], admitted.new_keys - new_keys);
            admitted.charges.truncate(charges);
            admitted.new_keys = new_keys;
            None
        })
    }

    /// Adds a charge if the counter's pending units stay within `share`. Returns how many of them are
    /// known to be this counter's.
    #[inline]
    pub(super) fn add(&mut self, charge: &Charge, share: u64) -> Option<u64> {
        let charges = &mut self.admitted.charges;
        let reported = self.pending.reported.load(Ordering::Relaxed) as usize;
        let charges_max = self.pending.charges_max.load(Ordering::Relaxed) as usize;
        if charges.len() + reported >= charges_max || charge.cost > share {
            return None;
        }
        let tag = charge.key.short() & !(MIXED | UNITS);
        let with_cost = |cell: u64| match cell & UNITS {
            0 => tag | charge.cost,
            _ if cell & !UNITS == tag => cell + charge.cost,
            _ => (cell | MIXED) + charge.cost,
        };
        let within = |cell: u64| ((cell & UNITS) + charge.cost <= share).then(|| with_cost(cell));
        // Acquire: pairs with `Pending::subtract`.
        let cell = self.pending.cell(charge.key).fetch_update(
            Ordering::Acquire,
            Ordering::Acquire,
            within,
        );
        let cell = with_cost(cell.ok()?);
        self.is_urgent |= (cell & UNITS) * URGENT_PARTS > share
            || charges.len() + reported > charges_max / URGENT_PARTS as usize;
        if charge.cost > 0 {
            // Only a thread's first admission allocates.
            charges.reserve_exact(JOURNAL_CHARGES_MAX - charges.len());
            charges.push(*charge);
        }
        Some(if cell & MIXED == 0 { cell & UNITS } else { charge.cost })
    }

    /// Counts a counter that may be new, if fewer than `allowance` are pending.
    #[inline]
    pub(super) fn add_key(&mut self, allowance: u64) -> Option<()> {
        self.admitted.new_keys += 1;
        let before = self.pending.new_keys.fetch_add(1, Ordering::Relaxed);
        self.is_urgent |= before >= allowance / URGENT_PARTS;
        (before < allowance).then_some(())
    }
}

#[cfg(all(test, not(table_model)))]
mod tests {
    use super::*;
    use crate::charge::LimitId;
    use crate::quota::Quota;

    /// Tries to admit a unit on each of the keys. Returns how many fit.
    fn admit(pending: &Pending, keys: impl Iterator<Item = u64>) -> usize {
        let charge =
            |key| Charge::new(Key::from_words([key, key]), Quota::level(9).unwrap(), 1, LimitId(1));
        keys.filter(|key| pending.journal(0).add(&charge(*key), SHARE_MAX).is_some()).count()
    }

    /// Fills the journal, and applies its report. Returns how many charges it took.
    fn fill_and_apply(pending: &Pending, keys: u64, is_late: bool) -> usize {
        let count = admit(pending, (0..keys).cycle().take(2 * JOURNAL_CHARGES_MAX));
        let admitted = pending.collect();
        pending.free(&admitted);
        pending.note_report(&admitted, is_late);
        count
    }

    /// Regression: a holder admitted more than the nodes could apply, and their heartbeats starved.
    #[test]
    fn nothing_is_admitted_while_too_many_reported_counters_are_not_applied() {
        let (pending, mut keys) = (Pending::default(), 0..);
        let mut admitted = |most| admit(&pending, keys.by_ref().take(most));
        assert_eq!(admitted(100), 100);
        let first = pending.collect();
        assert_eq!(admitted(JOURNAL_CHARGES_MAX), JOURNAL_CHARGES_MIN - 100);
        pending.collect();
        assert_eq!(admitted(10), 0);
        pending.free(&first);
        assert_eq!(admitted(JOURNAL_CHARGES_MAX), 100);
    }

    /// Regression: checks waited behind the largest reports until their node took the log for stalled.
    #[test]
    fn less_is_admitted_while_reports_are_late() {
        for keys in [20, 100_000] {
            let pending = Pending::default();
            let in_time = [(); 6].map(|()| fill_and_apply(&pending, keys, false));
            assert_eq!(in_time, [1024, 2048, 4096, 8192, 16_384, 16_384]);
            let late = [(); 6].map(|()| fill_and_apply(&pending, keys, true));
            assert_eq!(late, [16_384, 8192, 4096, 2048, 1024, 1024]);
        }
    }

    #[test]
    fn looking_at_the_journals_never_waits_for_one() {
        let pending = Pending::default();
        for thread in [0, 1, JOURNALS - 1] {
            let journal = pending.journal(thread);
            assert!(!pending.is_free());
            drop(journal);
            assert!(pending.is_free());
        }
    }
}
