//! Tests of buckets whose quota changes, and of very old buckets.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use proptest::prelude::*;

use crate::charge::{Amend, Charge, LimitId};
use crate::decision::{Reading, Verdict};
use crate::kinds::Bucket;
use crate::quota::Quota;
use crate::table::{DecisionClock, SweepCursor, Table};
use crate::test_effort::test_effort;
use crate::time::{Nanos, SECOND};

use super::model::{YEAR, moment, starts};
use super::properties::{PropertyResult, SEED, charge, run};

const DAY: u64 = 86_400 * SECOND;

fn table() -> Table {
    Table::with_shape(100, &SEED, 1, 4)
}

fn per_day(units: u64) -> Quota {
    Quota::bucket(units, Nanos::new(DAY), units).unwrap()
}

fn check(table: &Table, charges: &[Charge], nanos: u64) -> (Verdict, Reading) {
    let mut readings = Vec::new();
    let decision = table.pin().check(charges, &mut DecisionClock::at(moment(nanos)), &mut readings);
    (decision.unwrap().verdict, readings[0])
}

/// Charges one bucket by each quota in turn, and returns what is left each time.
fn left_after<const N: usize>(table: &Table, steps: [(Quota, u64); N]) -> [u64; N] {
    steps.map(|(quota, cost)| check(table, &[charge(1, quota, cost)], SECOND).1.remaining())
}

/// Units, window and burst; the time that passes first; the cost; whether a second limit is
/// charged, and whether the table is swept.
type ConversionStep = ((u64, u64, u64), u64, u64, bool, bool);

fn conversion_steps() -> impl Strategy<Value = (u64, Vec<ConversionStep>)> {
    let units = || prop_oneof![1..=12_u64, 1..=1_000_000_u64];
    let quota = (units(), prop::sample::select(&[SECOND, 60 * SECOND, DAY][..]), units());
    let passes = prop_oneof![Just(0), 0..SECOND, 0..DAY];
    let step = (quota, passes, units(), any::<bool>(), any::<bool>());
    (starts(), prop::collection::vec(step, 1..20))
}

/// The model counts the units used, in parts so small that every rate refills whole ones in a
/// nanosecond. They come back at the rate of the last check.
fn units_are_kept((mut nanos, steps): (u64, Vec<ConversionStep>)) -> PropertyResult {
    let (table, parts) = (table(), u128::from(DAY));
    let (mut used, mut max_used, mut refill) = (0_u128, 0_u128, 0);
    for ((units, window, burst), passes, cost, has_second, sweeps) in steps {
        nanos += passes;
        if sweeps {
            table.sweep(&mut SweepCursor::default(), moment(nanos), usize::MAX);
        }
        [used, max_used] =
            [used, max_used].map(|value| value.saturating_sub(refill * u128::from(passes)));
        refill = u128::from(units * (DAY / window));
        // A conversion rounds up to a tick, which is at most a nanosecond.
        max_used += if max_used > 0 { refill } else { 0 };
        let quota = Quota::bucket(units, Nanos::new(window), burst).unwrap();
        let mut charges = vec![charge(1, quota, cost)];
        charges.extend(has_second.then(|| charge(2, per_day(1000), 1)));
        let mut peeked = Vec::new();
        table.advance_to(moment(nanos));
        table.pin().peek(&charges, &mut DecisionClock::at(moment(nanos)), &mut peeked).unwrap();
        let left = |used: u128| burst.saturating_sub(used.div_ceil(parts) as u64);
        let before = peeked[0].remaining();
        prop_assert!((left(max_used)..=left(used)).contains(&before), "{before} are left");
        let (verdict, reading) = check(&table, &charges, nanos);
        prop_assert_eq!(verdict == Verdict::Allow, cost <= before);
        let charged = if cost <= before { cost } else { 0 };
        prop_assert_eq!(reading.remaining(), before - charged);
        [used, max_used] = [used, max_used].map(|value| value + u128::from(charged) * parts);
    }
    Ok(())
}

#[test]
fn a_bucket_keeps_the_units_used() {
    if let Err(error) = run(test_effort(2_000, 50_000), conversion_steps(), units_are_kept) {
        panic!("{error}");
    }
}

#[test]
fn going_down_and_up_again_gains_nothing() {
    let (free, pro) = (per_day(20), per_day(5000));
    let steps = [(free, 20), (pro, 0), (pro, 1980), (free, 1), (pro, 0)];
    assert_eq!(left_after(&table(), steps), [0, 4980, 3000, 0, 3000]);
}

#[test]
fn quotas_with_one_hash_are_told_apart() {
    let mut seen = BTreeMap::new();
    let hash = |units| Bucket::new(units, Nanos::new(DAY), units).generation(false).0;
    let pair = (100..).find_map(|units| Some((seen.insert(hash(units), units)?, units)));
    let (small, large) = pair.unwrap();
    let steps = [(per_day(small), 50), (per_day(large), 0), (per_day(small), 0)];
    assert_eq!(left_after(&table(), steps), [small - 50, large - 50, small - 50]);
}

/// The last member of a cluster is upgraded between two checks.
#[test]
fn a_bucket_of_the_old_rule_follows_the_new_one_after_its_next_check() {
    for units in [20, 21 * 11] {
        let (table, old) = (table(), per_day(units));
        table.set_keeps_units(false);
        let (debt, clock) = (charge(1, old, 0), &mut DecisionClock::at(moment(SECOND)));
        table.pin().amend(&[debt], Amend::Add(2 * units), clock, &mut Vec::new()).unwrap();
        table.set_keeps_units(true);
        assert!(!table.pin().is_outdated(&debt, clock));
        assert_eq!(left_after(&table, [(old, 1), (per_day(5000), 0)]), [0, 5000 - 2 * units]);
    }
}

#[test]
fn an_overrun_of_an_earlier_quota_counts_in_units() {
    for (old, new) in [(20, 5000), (7, 5000), (5000, 777)] {
        let table = table();
        left_after(&table, [(per_day(old), 5), (per_day(new), 5)]);
        let clock = &mut DecisionClock::at(moment(SECOND));
        table.pin().overrun(&charge(1, per_day(old), 0), 100, clock).unwrap();
        assert_eq!(left_after(&table, [(per_day(new), 0)]), [new - 110]);
    }
}

/// Rate and burst before and after an edit, units used, units added as debt, the time, and whether
/// the bucket is an inline one.
type Edit = ((u64, u64), (u64, u64), u64, u64, u64, bool);

fn edits() -> impl Strategy<Value = Edit> {
    let quota = || (prop_oneof![1..=100_u64, 1..=1_000_000_u64], 1..=1000_u64);
    (quota(), quota(), 0..=1000_u64, 0..=2000_u64, starts(), any::<bool>())
}

/// An inline bucket, and any under the old rules, is full at the same time as before, but at most
/// one whole refill by the new quota from now. This cut happens once, at the first check by the new
/// quota. Checks by an unchanged quota never cut debt.
pub(super) fn time_is_kept((old, new, used, debt, nanos, is_inline): Edit) -> PropertyResult {
    let table = table();
    table.set_keeps_units(is_inline);
    let charge = |key, (units, burst), cost| Charge {
        limit: if is_inline { LimitId::INLINE } else { LimitId(1) },
        ..charge(key, Quota::bucket(units, Nanos::from_secs(60), burst).unwrap(), cost)
    };
    let refilled_after = |quota, other: Option<u64>| {
        // With a second limit, the check locks its counters.
        let mut charges = vec![charge(1, quota, 0)];
        charges.extend(other.map(|other| charge(other, quota, 1)));
        check(&table, &charges, nanos).1.refilled_after().unwrap().get()
    };
    let refill = |(units, burst): (u64, u64)| {
        (u128::from(burst) * 60 * u128::from(SECOND)).div_ceil(u128::from(units)) as u64
    };
    let amend = |amend| {
        let clock = &mut DecisionClock::at(moment(nanos));
        table.pin().amend(&[charge(1, old, 0)], amend, clock, &mut Vec::new()).unwrap();
    };
    amend(Amend::Set(used));
    amend(Amend::Add(debt));
    let before = refilled_after(old, None);
    prop_assert!(before <= 2 * refill(old));
    prop_assert_eq!(before, refilled_after(old, Some(2)), "the same quota cut debt");
    amend(Amend::Add(0));
    prop_assert_eq!(before, refilled_after(old, None), "the same quota, under a lock, cut debt");
    let after = refilled_after(new, None);
    let expected = if old == new { before } else { before.min(refill(new)) };
    // Ticks of the old quota are rounded up to ticks of the new one.
    prop_assert!((expected..=expected + 1).contains(&after), "{} became {}", before, after);
    prop_assert_eq!(after, refilled_after(new, Some(3)));
    Ok(())
}

#[test]
fn an_inline_bucket_keeps_the_time_at_which_it_is_full() {
    if let Err(error) = run(test_effort(2_000, 20_000), edits(), time_is_kept) {
        panic!("{error}");
    }
}

/// Its value would look like one that lies ahead.
#[test]
fn a_bucket_that_nobody_swept_for_eight_years_is_full() {
    for start in [SECOND, 7 * YEAR - 1, 30 * YEAR] {
        let (table, one) = (table(), [charge(1, per_day(20), 20)]);
        assert_eq!(check(&table, &one, start).0, Verdict::Allow);
        let bytes = table.usage().bytes;
        let later = start + (1 << 61) / 9;
        assert_eq!(check(&table, &one, later).0, Verdict::Allow);
        // A sweep that has yet to notice the jump leaves it alone.
        table.sweep(&mut SweepCursor::default(), moment(start + 2 * DAY), usize::MAX);
        assert_eq!(check(&table, &one, later).0, Verdict::Deny);
        assert_eq!((table.usage().keys, table.usage().bytes), (1, bytes));
    }
}
