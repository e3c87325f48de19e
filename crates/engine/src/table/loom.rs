//! Loom models of the races in the counter table.
//!
//! Loom runs each model through every interleaving of its threads, up to a preemption bound. The
//! epoch library runs on loom too, so the models also cover memory reclamation.
//!
//! ```text
//! RUSTFLAGS="--cfg table_model --cfg crossbeam_loom" \
//!     cargo test --release -p tollkeeper-engine --lib table::loom -- --nocapture
//! ```
//!
//! By default the large models stop early. `TOLLKEEPER_TEST_EFFORT=full` runs them to completion.

mod shares;

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering};

use loom::thread;

use crate::charge::{Charge, LimitId};
use crate::decision::Verdict;
use crate::key::{Key, Seed};
use crate::permit::PermitId;
use crate::quota::{Align, Quota};
use crate::test_effort::test_effort;
use crate::time::{Nanos, Now, SECOND, Timestamp, UtcTime};

use super::{CounterState, DecisionClock, Snapshot, SweepCursor, Table, WalkProgress};

const SEED: Seed = Seed::new([3; 16]);

/// How many preemptions each execution may have. Two is typical, and a longer run raises the
/// number. Two were enough to find a load that was too weak, where a thread saw a sealed slot but
/// not the next array, and to find a search that continues without sealing.
fn preemption_bound() -> usize {
    std::env::var("LOOM_MAX_PREEMPTIONS").ok().and_then(|bound| bound.parse().ok()).unwrap_or(2)
}

/// Runs a model and prints how many executions it took.
fn explore(name: &str, model: impl Fn() + Sync + Send + 'static) {
    let executions = Arc::new(AtomicU64::new(0));
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(preemption_bound());
    builder.max_branches = 100_000;
    // A number of executions, not a time: so a slow machine checks as much as a fast one.
    builder.max_permutations = test_effort(Some(20_000), None);
    let counted = Arc::clone(&executions);
    builder.check(move || {
        counted.fetch_add(1, Ordering::Relaxed);
        model();
    });
    let executions = executions.load(Ordering::Relaxed);
    println!("{name}: {executions} executions, preemption bound {}", preemption_bound());
}

/// Runs a model that returns an error if its property is violated.
fn check_property(name: &str, model: impl Fn() -> Result<(), String> + Sync + Send + 'static) {
    explore(name, move || model().unwrap());
}

fn table(keys_max: u64) -> Arc<Table> {
    Arc::new(Table::with_shape(keys_max, &SEED, 1, 4))
}

fn moment(nanos: u64) -> Now {
    Now::new(Timestamp::from_nanos(nanos), UtcTime::from_nanos(SECOND + nanos))
}

/// Keys with the same home slot and the same fingerprint, so that they collide in every way.
fn key(number: u64) -> Key {
    Key { high: number, low: 1 }
}

fn bucket(burst: u64) -> Quota {
    Quota::bucket(1, Nanos::from_secs(1), burst).unwrap()
}

fn charge(number: u64, quota: Quota) -> Charge {
    Charge::new(key(number), quota, 1, LimitId(1))
}

fn passes(table: &Table, charge: Charge, nanos: u64) -> bool {
    table.pin().check_one(&charge, &mut DecisionClock::new(|| moment(nanos))).unwrap().fits
}

fn remaining(table: &Table, charge: Charge, nanos: u64) -> u64 {
    let mut readings = Vec::new();
    table.pin().peek(&[charge], &mut DecisionClock::new(|| moment(nanos)), &mut readings).unwrap();
    readings[0].remaining()
}

#[test]
fn two_inserts_of_one_key_share_a_counter() {
    explore("insert/insert, one key", || {
        let table = table(8);
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || passes(&other, charge(1, bucket(1)), 1));
        let here = passes(&table, charge(1, bucket(1)), 1);
        let there = thread.join().unwrap();
        assert!(here ^ there, "one unit passed {here} and {there}");
        assert_eq!(table.usage().keys, 1);
    });
}

#[test]
fn inserts_of_two_keys_get_two_counters() {
    explore("insert/insert, two keys", || {
        let table = table(8);
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || passes(&other, charge(1, bucket(1)), 1));
        assert!(passes(&table, charge(2, bucket(1)), 1));
        assert!(thread.join().unwrap());
        for number in [1, 2] {
            assert_eq!(remaining(&table, charge(number, bucket(1)), 1), 0);
        }
    });
}

#[test]
fn two_charges_at_once_both_count() {
    explore("charge/charge", || {
        let table = table(8);
        assert!(passes(&table, charge(1, bucket(3)), 1));
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || passes(&other, charge(1, bucket(3)), 2));
        assert!(passes(&table, charge(1, bucket(3)), 1));
        assert!(thread.join().unwrap());
        assert_eq!(remaining(&table, charge(1, bucket(3)), 2), 0);
    });
}

#[test]
fn a_charge_during_a_sweep_is_kept() {
    explore("sweep/charge", || {
        let table = table(8);
        assert!(passes(&table, charge(1, bucket(1)), 1));
        let other = Arc::clone(&table);
        let later = 1 + SECOND;
        let thread =
            thread::spawn(move || other.sweep(&mut SweepCursor::default(), moment(later), 8));
        assert!(passes(&table, charge(1, bucket(1)), later));
        thread.join().unwrap();
        assert!(!passes(&table, charge(1, bucket(1)), later));
        assert_eq!(table.usage().keys, 1);
    });
}

#[test]
fn a_charge_of_a_wide_counter_during_a_sweep_is_kept() {
    explore("sweep/charge, wide", || {
        let table = table(8);
        let quota = Quota::fixed(1, Nanos::from_secs(1), Align::First).unwrap();
        assert!(passes(&table, charge(1, quota), 1));
        let other = Arc::clone(&table);
        let later = 1 + SECOND;
        let thread =
            thread::spawn(move || other.sweep(&mut SweepCursor::default(), moment(later), 8));
        assert!(passes(&table, charge(1, quota), later));
        thread.join().unwrap();
        assert!(!passes(&table, charge(1, quota), later));
        assert_eq!(table.usage().keys, 1);
    });
}

/// Growth copies counters while another thread charges one of them.
#[test]
fn growth_during_charges_keeps_every_counter() {
    explore("grow/charge", || {
        let table = table(16);
        for number in 1..=3 {
            assert!(passes(&table, charge(number, bucket(2)), 1));
        }
        // The next insert fills the array and starts its growth.
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || {
            assert!(passes(&other, charge(4, bucket(2)), 1));
            assert!(passes(&other, charge(5, bucket(2)), 1));
        });
        assert!(passes(&table, charge(1, bucket(2)), 1));
        assert!(!passes(&table, charge(1, bucket(2)), 1));
        thread.join().unwrap();
        assert!(!passes(&table, charge(1, bucket(2)), 1));
        for number in 2..=5 {
            assert_eq!(remaining(&table, charge(number, bucket(2)), 1), 1);
        }
        assert_eq!(table.usage().keys, 5);
    });
}

#[test]
fn two_inserts_of_one_key_during_growth_share_a_counter() {
    explore("grow/insert", || {
        let table = table(16);
        for number in 1..=4 {
            assert!(passes(&table, charge(number, bucket(2)), 1));
        }
        // The array is full. Both threads move its counters while they insert the same key.
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || passes(&other, charge(9, bucket(1)), 1));
        let here = passes(&table, charge(9, bucket(1)), 1);
        let there = thread.join().unwrap();
        assert!(here ^ there, "one unit passed {here} and {there}");
        assert_eq!(table.usage().keys, 5);
    });
}

/// The array begins to grow while a thread is about to insert into it. The key must not get a
/// counter in the old array and one in the new.
#[test]
fn an_insert_that_began_before_growth_makes_no_second_counter() {
    explore("grow/insert begun before", || {
        let table = Arc::new(Table::with_shape(16, &SEED, 1, 8));
        for number in 1..=6 {
            assert!(passes(&table, charge(number, bucket(2)), 1));
        }
        // The seventh key starts the growth and leaves one slot vacant.
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || {
            assert!(passes(&other, charge(8, bucket(2)), 1));
            passes(&other, charge(9, bucket(1)), 1)
        });
        let here = passes(&table, charge(9, bucket(1)), 1);
        let there = thread.join().unwrap();
        assert!(here ^ there, "one unit passed {here} and {there}");
    });
}

/// A check of two new counters reads the clock after it has locked them. If another thread has
/// charged one of them at a later time before, the check is decided at a time that is no earlier.
fn lock_and_charge() {
    let table = table(8);
    let clock = Arc::new(loom::sync::atomic::AtomicU64::new(1));
    let both = [charge(1, bucket(1)), charge(2, bucket(2))];
    let (other, other_clock) = (Arc::clone(&table), Arc::clone(&clock));
    let thread = thread::spawn(move || {
        let nanos = other_clock.fetch_add(1, Ordering::SeqCst);
        passes(&other, charge(1, bucket(1)), nanos)
    });
    let read = || moment(clock.fetch_add(1, Ordering::SeqCst));
    let mut readings = Vec::new();
    let mut stamp = DecisionClock::new(read);
    let decision = table.pin().check(&both, &mut stamp, &mut readings).unwrap();
    let here = decision.verdict == Verdict::Allow;
    let there = thread.join().unwrap();
    assert!(here ^ there, "one unit passed {here} and {there}");
    // A denied check leaves its other limit untouched.
    assert_eq!(remaining(&table, charge(2, bucket(2)), 9), if here { 1 } else { 2 });
}

#[test]
fn a_locking_check_and_a_charge_never_admit_too_much() {
    explore("lock/charge", lock_and_charge);
}

/// Both counters exist, so the check of two waits for nothing.
fn several_and_charge() -> Result<(), String> {
    let table = table(8);
    let both = [charge(1, bucket(2)), charge(2, bucket(3))];
    assert!(both.iter().all(|one| passes(&table, *one, 1)));
    let other = Arc::clone(&table);
    let thread = thread::spawn(move || passes(&other, charge(1, bucket(2)), 1));
    let mut stamp = DecisionClock::new(|| moment(1));
    let decision = table.pin().check(&both, &mut stamp, &mut Vec::new()).unwrap();
    let here = decision.verdict == Verdict::Allow;
    let there = thread.join().unwrap();
    if here == there {
        return Err(format!("one unit passed {here} and {there}"));
    }
    let left = [remaining(&table, both[0], 1), remaining(&table, both[1], 1)];
    if left == [0, if here { 1 } else { 2 }] { Ok(()) } else { Err(format!("{left:?} are left")) }
}

#[test]
fn a_check_of_several_and_a_charge_never_admit_too_much() {
    check_property("several/charge", several_and_charge);
}

#[test]
fn two_checks_of_several_in_opposite_order_finish() {
    check_property("several/several", || {
        let table = table(8);
        let both = [charge(1, bucket(2)), charge(2, bucket(2))];
        assert!(both.iter().all(|one| passes(&table, *one, 1)));
        let check = |table: &Table, charges: [Charge; 2]| {
            let mut stamp = DecisionClock::new(|| moment(1));
            table.pin().check(&charges, &mut stamp, &mut Vec::new()).unwrap().verdict
        };
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || check(&other, [both[1], both[0]]));
        let here = check(&table, both);
        let there = thread.join().unwrap();
        let left = [remaining(&table, both[0], 1), remaining(&table, both[1], 1)];
        if here != there && left == [0, 0] {
            return Ok(());
        }
        Err(format!("one unit passed {here:?} and {there:?}, {left:?} are left"))
    });
}

/// A fast bucket of one unit, and an empty one. A check of both must be denied. A wrong
/// implementation would charge the fast bucket first and subtract the charge again. If the bucket
/// has refilled in between, that takes back the other thread's charge.
#[test]
fn a_denied_check_takes_no_other_charge_back() {
    check_property("denied/charge", denied_and_charge);
}

fn denied_and_charge() -> Result<(), String> {
    let table = table(8);
    let fast = Quota::bucket(1_000_000, Nanos::from_secs(2), 1).unwrap();
    let empty = charge(2, bucket(1));
    assert!(passes(&table, empty, 1));
    let clock = Arc::new(loom::sync::atomic::AtomicU64::new(1));
    let tick = |clock: &loom::sync::atomic::AtomicU64| 1000 * clock.fetch_add(1, Ordering::SeqCst);
    let (other, other_clock) = (Arc::clone(&table), Arc::clone(&clock));
    let thread = thread::spawn(move || {
        let nanos = tick(&other_clock);
        (nanos, passes(&other, charge(1, fast), nanos))
    });
    let mut readings = Vec::new();
    let mut stamp = DecisionClock::new(|| moment(tick(&clock)));
    let both = [charge(1, fast), empty];
    let decision = table.pin().check(&both, &mut stamp, &mut readings).unwrap();
    assert_eq!(decision.verdict, Verdict::Deny);
    let (charged_at, passed) = thread.join().unwrap();
    // One unit takes two ticks to come back.
    if passed && passes(&table, charge(1, fast), charged_at + 1999) {
        return Err("a charge was taken back".to_owned());
    }
    Ok(())
}

/// An empty bucket gets a larger quota. By that, its word of before the conversion looks empty too.
#[test]
fn no_check_is_denied_while_another_converts_the_bucket() {
    explore("convert/check", || {
        let table = table(8);
        let large = charge(1, Quota::bucket(10, Nanos::from_secs(1), 10).unwrap());
        assert!(passes(&table, charge(1, bucket(1)), 1));
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || passes(&other, large, 1));
        assert!(passes(&table, large, 1) && thread.join().unwrap());
        assert_eq!(remaining(&table, large, 1), 7);
    });
}

#[test]
fn two_locking_checks_in_opposite_order_finish() {
    explore("lock/lock", || {
        let table = table(8);
        let check = |table: &Table, numbers: [u64; 2]| {
            let charges = numbers.map(|number| charge(number, bucket(1)));
            let mut readings = Vec::new();
            let mut stamp = DecisionClock::new(|| moment(1));
            table.pin().check(&charges, &mut stamp, &mut readings).unwrap().verdict
        };
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || check(&other, [2, 1]));
        let here = check(&table, [1, 2]);
        let there = thread.join().unwrap();
        assert!(here != there, "one unit passed {here:?} and {there:?}");
        assert_eq!(table.usage().keys, 2);
    });
}

fn permits(units: u64) -> Quota {
    Quota::concurrent(units, Nanos::from_secs(1)).unwrap()
}

/// Requests a permit. `read` is the clock, which is read once the counter is locked.
fn acquire(table: &Table, units: u64, read: impl FnMut() -> Now) -> Option<PermitId> {
    let mut readings = Vec::new();
    let requested = [charge(1, permits(units))];
    let decision =
        table.pin().check(&requested, &mut DecisionClock::new(read), &mut readings).unwrap();
    decision.permit.map(|permit| permit.id)
}

/// How many of eight units are held.
fn units_held(table: &Table, nanos: u64) -> u64 {
    8_u64.wrapping_sub(remaining(table, charge(1, permits(8)), nanos))
}

#[test]
fn one_of_two_threads_gets_the_last_permit() {
    explore("acquire/acquire", || {
        let table = table(8);
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || acquire(&other, 1, || moment(1)).is_some());
        let here = acquire(&table, 1, || moment(1)).is_some();
        let there = thread.join().unwrap();
        assert!(here ^ there, "one permit was given {here} and {there}");
        assert_eq!(units_held(&table, 1), 1);
        assert_eq!(table.usage().keys, 2);
    });
}

fn release_and_release() -> Result<(), String> {
    let table = table(8);
    let permit = acquire(&table, 8, || moment(1)).unwrap();
    assert!(acquire(&table, 8, || moment(1)).is_some());
    let other = Arc::clone(&table);
    let thread =
        thread::spawn(move || other.pin().release(permit, &mut DecisionClock::new(|| moment(2))));
    let here = table.pin().release(permit, &mut DecisionClock::new(|| moment(2)));
    let (there, held) = (thread.join().unwrap(), units_held(&table, 2));
    if here + there == 1 && held == 1 {
        return Ok(());
    }
    Err(format!("one unit was given back {here} and {there} times, and {held} are held"))
}

#[test]
fn two_releases_give_a_permit_back_once() {
    check_property("release/release", release_and_release);
}

/// The permit has expired when another thread requests one. Whether the release comes before or
/// after that, it must free no unit of the new permit.
#[test]
fn a_release_of_a_expired_permit_frees_no_other() {
    explore("release/expiry", || {
        let table = table(8);
        let permit = acquire(&table, 1, || moment(1)).unwrap();
        let expired = 1 + SECOND;
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || acquire(&other, 1, || moment(expired)));
        let released = table.pin().release(permit, &mut DecisionClock::new(|| moment(expired)));
        assert_eq!(released, 0, "it had expired");
        assert!(thread.join().unwrap().is_some());
        assert_eq!(units_held(&table, expired), 1);
        assert_eq!(table.usage().keys, 2);
    });
}

/// The new permit gets the record of the expired one. x86 keeps loads in order, so only other CPUs
/// could show the new expiry together with the old slot.
fn holds_and_expiry() -> Result<(), &'static str> {
    let table = table(8);
    let permit = acquire(&table, 1, || moment(1)).unwrap();
    let (other, expired) = (Arc::clone(&table), 1 + SECOND);
    let thread = thread::spawn(move || other.pin().has_permit(permit, moment(expired)));
    assert!(acquire(&table, 1, || moment(expired)).is_some());
    if thread.join().unwrap() { Err("an expired permit is held") } else { Ok(()) }
}

#[test]
fn an_expired_permit_does_not_get_the_lease_of_the_next() {
    explore("holds/expiry", || holds_and_expiry().unwrap());
}

/// Either the permit is renewed and the other thread gets none, or it has expired and cannot be
/// renewed.
#[test]
fn a_renewed_permit_is_not_given_to_another() {
    explore("renew/expiry", || {
        let table = table(8);
        let permit = acquire(&table, 1, || moment(1)).unwrap();
        // The first thread to read this clock is still in time.
        let clock = Arc::new(loom::sync::atomic::AtomicU64::new(SECOND - 2));
        let tick = |clock: &loom::sync::atomic::AtomicU64| clock.fetch_add(1, Ordering::SeqCst);
        let (other, other_clock) = (Arc::clone(&table), Arc::clone(&clock));
        let thread = thread::spawn(move || acquire(&other, 1, || moment(tick(&other_clock))));
        let mut stamp = DecisionClock::new(|| moment(tick(&clock)));
        let renewed = table.pin().renew(permit, None, &mut stamp).unwrap().is_some();
        let acquired = thread.join().unwrap().is_some();
        assert!(!(renewed && acquired), "one unit is held twice");
        assert!(units_held(&table, SECOND + 10) <= 1);
    });
}

#[test]
fn a_permit_given_during_a_sweep_is_kept() {
    explore("sweep/acquire", || {
        let table = table(8);
        assert!(acquire(&table, 1, || moment(1)).is_some());
        let expired = 1 + SECOND;
        let other = Arc::clone(&table);
        let thread =
            thread::spawn(move || other.sweep(&mut SweepCursor::default(), moment(expired), 8));
        assert!(acquire(&table, 1, || moment(expired)).is_some());
        thread.join().unwrap();
        assert!(acquire(&table, 1, || moment(expired)).is_none());
        assert_eq!(table.usage().keys, 2);
    });
}

#[test]
fn two_charges_of_a_sliding_window_both_count() {
    explore("charge/charge, sliding", || {
        let table = table(8);
        let sliding = || charge(1, Quota::sliding(2, Nanos::from_secs(1)).unwrap());
        assert!(passes(&table, sliding(), 1));
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || passes(&other, sliding(), 2));
        let here = passes(&table, sliding(), 2);
        let there = thread.join().unwrap();
        assert!(here ^ there, "one unit passed {here} and {there}");
    });
}

/// One thread changes the quota while another charges by the old one. The charge is not lost.
#[test]
fn a_charge_during_a_change_of_quota_is_kept() {
    explore("convert/charge", || {
        let table = table(8);
        assert!(passes(&table, charge(1, bucket(3)), 1));
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || passes(&other, charge(1, bucket(3)), 1));
        assert!(passes(&table, charge(1, bucket(4)), 1));
        assert!(thread.join().unwrap());
        assert_eq!(remaining(&table, charge(1, bucket(4)), 1), 1);
    });
}

/// Reads a whole snapshot: the value of each key, by the key's high half.
fn read_snapshot(snapshot: &mut Snapshot<Arc<Table>>) -> BTreeMap<u64, u64> {
    while !snapshot.can_walk() {
        thread::yield_now();
    }
    let mut counters = BTreeMap::new();
    while snapshot
        .walk(64, |_, counter| {
            let CounterState::Narrow(value) = counter.state else {
                unreachable!("narrow counters only")
            };
            let first = *counters.entry(counter.key.to_words()[0]).or_insert(value);
            assert_eq!(first, value, "a counter that is reported twice has the same value");
        })
        .unwrap()
        != WalkProgress::Complete
    {}
    counters
}

/// A snapshot begins and is taken during a check of two counters. It has both charges or none.
#[test]
fn a_snapshot_splits_no_check() {
    explore("snapshot/lock", || {
        let table = table(8);
        let level = || Quota::level(100).unwrap();
        let both = [charge(1, level()), charge(2, level())];
        assert!(passes(&table, both[0], 1) && passes(&table, both[1], 1));
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || {
            let mut stamp = DecisionClock::new(|| moment(1));
            other.pin().check(&both, &mut stamp, &mut Vec::new()).unwrap();
        });
        let mut snapshot = Snapshot::begin(Arc::clone(&table), 8).unwrap();
        let counters = read_snapshot(&mut snapshot);
        thread.join().unwrap();
        assert!(counters[&1] == counters[&2], "half of a check: {counters:?}");
        assert_eq!(remaining(&table, both[0], 1), 98);
    });
}

/// During a snapshot one counter is charged and then another is inserted. The snapshot may have the
/// first counter before or after its charge. It may have the second only if it has the first after
/// its charge.
#[test]
fn a_snapshot_keeps_the_order_of_charges() {
    explore("snapshot/charge", || {
        let table = table(8);
        let one = |number| charge(number, Quota::level(100).unwrap());
        assert!(passes(&table, one(1), 1));
        let other = Arc::clone(&table);
        let thread = thread::spawn(move || {
            assert!(passes(&other, one(1), 1));
            assert!(passes(&other, one(2), 1));
        });
        let mut snapshot = Snapshot::begin(Arc::clone(&table), 8).unwrap();
        let counters = read_snapshot(&mut snapshot);
        thread.join().unwrap();
        assert!(
            counters[&1] == 2 || !counters.contains_key(&2),
            "the second without the first: {counters:?}"
        );
    });
}
