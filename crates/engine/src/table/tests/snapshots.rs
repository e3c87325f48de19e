//! Tests that a snapshot captures one instant despite concurrent changes, and loads correctly.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use proptest::prelude::*;

use crate::charge::{Charge, LimitId};
use crate::decision::Verdict;
use crate::key::Key;
use crate::kinds::Ring;
use crate::permit::PermitId;
use crate::quota::{Kind, Quota, UNITS_MAX};
use crate::table::{
    Counter, CounterState, DecisionClock, FoundIn, InvalidCounter, Loader, Pinned,
    SavedPermitEntry, Snapshot, SweepCursor, Table, WalkProgress,
};
use crate::test_effort::tiered;
use crate::time::{Nanos, SECOND};

use super::model::moment;
use super::properties::{PropertyResult, SEED, key};

/// A counter that a snapshot has reported.
#[derive(Clone, Debug)]
pub(super) struct ReportedCounter {
    found: FoundIn,
    counter: Counter<'static>,
    ring: Option<Ring>,
}

/// A snapshot that is being taken, and what it has reported so far.
pub(super) struct SnapshotRun {
    snapshot: Snapshot<Arc<Table>>,
    counters: Vec<ReportedCounter>,
}

/// A complete snapshot.
pub(super) struct TakenSnapshot {
    pub(super) counters: Vec<ReportedCounter>,
    windows: Vec<Nanos>,
    next_permit: u64,
}

impl SnapshotRun {
    pub(super) fn begin(table: &Arc<Table>) -> Self {
        let snapshot = Snapshot::begin(Arc::clone(table), 1 << 20).unwrap();
        while !snapshot.can_walk() {
            std::thread::yield_now();
        }
        Self { snapshot, counters: Vec::new() }
    }

    pub(super) fn walk(&mut self, slots: usize) -> WalkProgress {
        let counters = &mut self.counters;
        let emit = |found, counter: &Counter<'_>| {
            let ring = match counter.state {
                CounterState::Ring(ring) => Some(ring.clone()),
                _ => None,
            };
            // A ring is borrowed, so it is copied to `ring`. The value here is a placeholder.
            let state = match counter.state {
                CounterState::Ring(_) => CounterState::Narrow(0),
                CounterState::Narrow(value) => CounterState::Narrow(value),
                CounterState::Cell(cell) => CounterState::Cell(cell),
                CounterState::PermitEntry(permitted) => CounterState::PermitEntry(permitted),
            };
            counters.push(ReportedCounter { found, counter: Counter { state, ..*counter }, ring });
        };
        self.snapshot.walk(slots, emit).unwrap()
    }

    pub(super) fn finish(mut self) -> TakenSnapshot {
        while self.walk(7) != WalkProgress::Complete {}
        // By now all windows from before the snapshot have their numbers. Newer ones do no harm.
        let (windows, next_permit) = (self.snapshot.windows(), self.snapshot.next_permit());
        TakenSnapshot { counters: self.counters, windows, next_permit }
    }
}

impl ReportedCounter {
    fn counter(&self) -> Counter<'_> {
        match &self.ring {
            Some(ring) => Counter { state: CounterState::Ring(ring), ..self.counter },
            None => self.counter,
        }
    }
}

impl TakenSnapshot {
    pub(super) fn load(&self, table: &Table) -> PropertyResult {
        let limits = [LimitId::INLINE, LimitId(1)];
        let mut loader = Loader::new(table, &limits, &self.windows).unwrap();
        for found in [FoundIn::Slot, FoundIn::BeforeImage] {
            for reported in self.counters.iter().filter(|reported| reported.found == found) {
                loader.load(&reported.counter()).map_err(|unfit| TestCaseError::fail(unfit.0))?;
            }
        }
        table.set_next_permit(self.next_permit);
        Ok(())
    }

    /// The narrow value of each key, as it would be loaded.
    fn values(&self) -> std::collections::BTreeMap<Key, u64> {
        let mut values = std::collections::BTreeMap::new();
        for found in [FoundIn::Slot, FoundIn::BeforeImage] {
            for reported in self.counters.iter().filter(|reported| reported.found == found) {
                let CounterState::Narrow(value) = reported.counter.state else { continue };
                let first = *values.entry(reported.counter.key).or_insert(value);
                assert_eq!(first, value, "a counter that is reported twice has the same value");
            }
        }
        values
    }
}

fn level(number: u64) -> Charge {
    Charge::new(key(number), Quota::level(1 << 40).unwrap(), 1, LimitId(1))
}

/// Threads charge two levels at a time, and the table grows under them, while one snapshot after
/// another is taken. In each snapshot both levels of a pair are equal. Of each thread's checks it
/// has all up to some check, and none after it.
#[test]
fn a_snapshot_splits_no_check_and_keeps_their_order() {
    const THREADS: u64 = 3;
    const PAIRS: u64 = 3000;
    let table = Arc::new(Table::with_shape(1 << 20, &SEED, 4, 8));
    let is_over = AtomicBool::new(false);
    let completed = AtomicU64::new(0);
    let key_of = |thread: u64, pair: u64, side: u64| 1 + (pair * THREADS + thread) * 3 + side;
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let (table, is_over, completed) = (&table, &is_over, &completed);
            scope.spawn(move || {
                let mut readings = Vec::new();
                let mut number = 0;
                while !is_over.load(Ordering::Relaxed) {
                    let pair = number % PAIRS;
                    let charges = [0, 1].map(|side| level(key_of(thread, pair, side)));
                    let mut clock = DecisionClock::new(|| moment(SECOND));
                    let decision = table.pin().check(&charges, &mut clock, &mut readings).unwrap();
                    assert_eq!(decision.verdict, Verdict::Allow);
                    // Also check a single level, which takes the single-CAS path.
                    let single = level(key_of(thread, pair, 2));
                    assert!(table.pin().check_one(&single, &mut clock).unwrap().fits);
                    number += 1;
                    completed.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut before = 0;
        for _ in 0..tiered(6, 40, 40) {
            while completed.load(Ordering::Relaxed) < before + 500 {
                std::thread::yield_now();
            }
            before = completed.load(Ordering::Relaxed);
            let mut snapshot = SnapshotRun::begin(&table);
            while snapshot.walk(64) != WalkProgress::Complete {}
            let values = snapshot.finish().values();
            for thread in 0..THREADS {
                let value_of = |pair, side| {
                    values.get(&key(key_of(thread, pair, side))).copied().unwrap_or_default()
                };
                let total: u64 = (0..PAIRS).map(|pair| value_of(pair, 0)).sum();
                for pair in 0..PAIRS {
                    let expected = total / PAIRS + u64::from(pair < total % PAIRS);
                    assert_eq!(value_of(pair, 0), expected, "of {total} pair {pair}");
                    assert_eq!(value_of(pair, 1), expected, "the other of {total} pair {pair}");
                }
                // The single charge comes after the pair's.
                let singles: u64 = (0..PAIRS).map(|pair| value_of(pair, 2)).sum();
                assert!(singles == total || singles + 1 == total, "{singles} of {total}");
            }
        }
        is_over.store(true, Ordering::Relaxed);
    });
}

#[test]
fn reused_tags_are_not_mistaken_for_new_ones() {
    let table = Arc::new(Table::with_shape(1000, &SEED, 1, 4));
    let check = |number| {
        let mut clock = DecisionClock::new(|| moment(SECOND));
        assert!(table.pin().check_one(&level(number), &mut clock).unwrap().fits);
    };
    (0..10).for_each(check);
    for round in 0..70 {
        let mut snapshot = SnapshotRun::begin(&table);
        // In each round one counter changes before it is read, and keeps that round's tag.
        check(round % 10);
        if round % 3 == 0 {
            assert_eq!(snapshot.finish().values().len(), 10, "round {round}");
        } else {
            // Given up, so that tags stay on slots.
            snapshot.walk(2);
        }
    }
    assert_eq!(SnapshotRun::begin(&table).finish().values().len(), 10);
}

#[test]
fn one_snapshot_at_a_time_and_too_many_changes_void_it() {
    let table = Arc::new(Table::with_shape(1000, &SEED, 1, 4));
    let check = |number| {
        let mut clock = DecisionClock::new(|| moment(SECOND));
        assert!(table.pin().check_one(&level(number), &mut clock).unwrap().fits);
    };
    (0..20).for_each(check);
    let mut snapshot = Snapshot::begin(Arc::clone(&table), 5).unwrap();
    assert!(Snapshot::begin(Arc::clone(&table), 5).is_none());
    while !snapshot.can_walk() {
        std::thread::yield_now();
    }
    (0..20).for_each(check);
    assert!(snapshot.walk(1000, |_, _| ()).is_err());
    drop(snapshot);
    let values = SnapshotRun::begin(&table).finish().values();
    assert!(values.values().all(|used| *used == 2) && values.len() == 20);
    // The memory of before-images is used again.
    let bytes = table.usage().bytes;
    for _ in 0..20 {
        let snapshot = SnapshotRun::begin(&table);
        (0..20).for_each(check);
        drop(snapshot.finish());
    }
    assert!(table.usage().bytes <= bytes + 64 * 40);
}

/// Regression: before-images stayed until the walk came to their shard, and added up to 75 %.
#[test]
fn a_snapshot_keeps_only_the_changes_of_one_step() {
    let table = Arc::new(Table::with_shape(1000, &SEED, 4, 4));
    let check = |number| {
        assert!(
            table
                .pin()
                .check_one(&level(number), &mut DecisionClock::at(moment(SECOND)))
                .unwrap()
                .fits
        );
    };
    (0..200).for_each(check);
    let mut snapshot = Snapshot::begin(Arc::clone(&table), 5).unwrap();
    while !snapshot.can_walk() {
        std::thread::yield_now();
    }
    let (mut found, mut changed) = (BTreeSet::new(), 0..200);
    let mut visit = |_, counter: &Counter<'_>| {
        assert_eq!(counter.state, CounterState::Narrow(1));
        found.insert(counter.key);
    };
    while snapshot.walk(4, &mut visit) == Ok(WalkProgress::Partial) {
        changed.by_ref().take(5).for_each(check);
    }
    assert_eq!(found.len(), 200);
    assert!(snapshot.changes() > 100 && table.snapshots.bytes() <= 5 * 40);
}

#[test]
fn impossible_counters_are_not_loaded() {
    let table = Table::with_shape(1000, &SEED, 1, 4);
    let windows = [Nanos::from_secs(60)];
    let mut loader = Loader::new(&table, &[LimitId::INLINE], &windows).unwrap();
    let mut load = |kind, detail, state| {
        loader.load(&Counter { key: key(1), kind, limit: LimitId(7), detail, state })
    };
    let ring = Ring { sub_ns: 1, newest: 5, counts: [1; _], total: 5 };
    for (kind, detail, state) in [
        (Kind::Bucket, 1, CounterState::Narrow(0)),
        (Kind::Bucket, 1, CounterState::Narrow(1 << 61)),
        (Kind::Bucket, 1 << 24, CounterState::Narrow(1)),
        (Kind::Fixed, 1, CounterState::Narrow(1)),
        (Kind::Cap, 0, CounterState::Narrow(1)),
        (Kind::Concurrent, 0, CounterState::Narrow(1)),
        (Kind::Concurrent, 0, CounterState::Cell([1, 1, 0, 0])),
        (Kind::Bucket, 0, CounterState::Cell([1, 1, 5, 5])),
        (Kind::Bucket, 0, CounterState::Cell([u64::MAX, u64::MAX, 0, 1])),
        (Kind::Fixed, 0, CounterState::Cell([1, 1, 60 * SECOND, 3])),
        (Kind::Fixed, 0, CounterState::Cell([1, 1, 0, 1])),
        (Kind::Sliding, 0, CounterState::Ring(&ring)),
        (Kind::Bucket, 0, CounterState::Ring(&ring)),
    ] {
        assert!(matches!(load(kind, detail, state), Err(InvalidCounter(_))), "{kind:?} {state:?}");
    }
    assert_eq!(load(Kind::Fixed, 0, CounterState::Narrow(1)), Ok(true));
    assert_eq!(load(Kind::Fixed, 0, CounterState::Narrow(2)), Ok(false));
    drop(loader);
    assert_eq!((table.usage().keys, table.keys_of(LimitId::INLINE)), (1, 1));
    for lengths in [vec![Nanos::new(1)], vec![Nanos::from_secs(1); 1000]] {
        assert!(Loader::new(&table, &[], &lengths).is_err());
    }
    // A counter's permits never hold more than the highest quota.
    let table = Table::with_shape(1000, &SEED, 1, 4);
    let mut loader = Loader::new(&table, &[], &[]).unwrap();
    let mut load_entry = |serial: u64| {
        let (serial, units) = (serial | 1 << 56, UNITS_MAX / 2);
        let (expires_at, lease) = (moment(SECOND).time, Nanos::from_secs(1));
        let entry = SavedPermitEntry { serial, number: 0, units, expires_at, lease };
        let state = CounterState::PermitEntry(entry);
        let (kind, limit) = (Kind::Concurrent, LimitId(1));
        loader.load(&Counter { key: key(1), kind, limit, detail: u16::MAX.into(), state })
    };
    assert_eq!([1, 2].map(&mut load_entry), [Ok(true); 2]);
    assert!(load_entry(3).is_err());
}

/// Takes one of 20 permits that end after a minute. Returns its id, and how many are left.
fn acquire(table: &Table) -> (PermitId, u64) {
    let permits = Quota::concurrent(20, Nanos::from_secs(60)).unwrap();
    let (mut readings, mut clock) = (Vec::new(), DecisionClock::new(|| moment(SECOND)));
    let charges = [Charge::new(key(1), permits, 1, LimitId(1))];
    let decision = table.pin().check(&charges, &mut clock, &mut readings).unwrap();
    (decision.permit.unwrap().id, readings[0].remaining())
}

/// Regression: if a snapshot had a permit with the number that it named as the next one, the next
/// check for a permit never ended.
#[test]
fn new_permits_have_other_numbers_than_those_of_the_snapshot() {
    let before = Arc::new(Table::with_shape(1000, &SEED, 1, 4));
    let (first, second) = (acquire(&before).0, acquire(&before).0);
    let finished = TakenSnapshot { next_permit: 1, ..SnapshotRun::begin(&before).finish() };
    let table = Table::with_shape(1000, &SEED, 1, 4);
    finished.load(&table).unwrap();
    let (third, left) = acquire(&table);
    assert!(third != first && third != second && left == 17);
}

/// After 2^56 permits the numbers begin again. A permit whose number is in use ends with its lease,
/// and the older one can still be released.
#[test]
fn a_permit_whose_number_is_in_use_ends_with_its_lease() {
    let table = Table::with_shape(1000, &SEED, 1, 4);
    let (first, _) = acquire(&table);
    table.set_next_permit((1 << 56) + 1);
    assert_eq!(acquire(&table), (first, 18));
    let release = || table.pin().release(first, &mut DecisionClock::new(|| moment(SECOND)));
    assert_eq!((release(), release()), (1, 0));
    assert_eq!(acquire(&table).1, 18);
    let mut cursor = SweepCursor::default();
    (0..10).for_each(|_| _ = table.sweep(&mut cursor, moment(62 * SECOND), 64));
    assert_eq!(table.usage().keys, 0);
}

/// The sweeper removes nothing that a snapshot has yet to read, and goes on afterwards.
#[test]
fn sweeping_waits_for_the_snapshot() {
    let table = Arc::new(Table::with_shape(1000, &SEED, 1, 4));
    let quota = Quota::bucket(1, Nanos::from_secs(1), 5).unwrap();
    for number in 0..20 {
        let charge = Charge::new(key(number), quota, 1, LimitId(1));
        let pinned: Pinned<'_> = table.pin();
        assert!(pinned.check_one(&charge, &mut DecisionClock::new(|| moment(1))).unwrap().fits);
    }
    let snapshot = SnapshotRun::begin(&table);
    let sweep = || {
        let mut cursor = SweepCursor::default();
        (0..10).for_each(|_| _ = table.sweep(&mut cursor, moment(60 * SECOND), 64));
    };
    sweep();
    assert_eq!(table.usage().keys, 20);
    assert_eq!(snapshot.finish().values().len(), 20);
    sweep();
    assert_eq!(table.usage().keys, 0);
}

/// Regression: a shard got more counters from a snapshot than it had capacity for. They
/// were not counted yet, so its new arrays were far too small, and their chain grew with each move.
#[test]
fn a_shard_that_grows_while_it_is_loaded_gets_an_array_that_fits() {
    let (old, new) =
        (Arc::new(Table::with_shape(1000, &SEED, 1, 8)), Table::with_shape(1000, &SEED, 1, 8));
    for number in 0..100 {
        old.pin().check_one(&level(number), &mut DecisionClock::at(moment(SECOND))).unwrap();
    }
    SnapshotRun::begin(&old).finish().load(&new).unwrap();
    let pinned = new.pin();
    let first = new.shards[0].array(&pinned.guard);
    let arrays = core::iter::successors(Some(first), |array| array.next(&pinned.guard)).count();
    assert!(arrays <= 2, "{arrays} arrays");
}
