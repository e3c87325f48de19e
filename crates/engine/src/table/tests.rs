//! Example-based and multi-threaded tests of the counter table. The property tests are in `tests/`.

mod conversions;
pub mod fuzz;
mod model;
mod properties;
#[cfg(test)]
mod replicas;
#[cfg(test)]
mod shrinking;
mod snapshots;

use alloc::vec;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering};

use crate::charge::{CHARGES_MAX, ChainPosition, Charge, ChargeOn, LimitId};
use crate::decision::{Refusal, Verdict};
use crate::quota::{Align, Quota};
use crate::test_effort::tiered;
use crate::time::{Nanos, Now, SECOND};

use super::{DecisionClock, SweepCursor, Table};

use model::moment;
use properties::{SEED, key};

fn sweep_all(table: &Table, now: Now) {
    let mut cursor = SweepCursor::default();
    for _ in 0..200 {
        table.sweep(&mut cursor, now, 64);
    }
}

fn bucket_charge(number: u64, quota: Quota) -> Charge {
    Charge::new(key(number), quota, 1, LimitId(1))
}

#[test]
fn a_cap_refuses_new_keys_and_keeps_the_old() {
    let table = Table::with_shape(3, &SEED, 1, 4);
    table.set_limit_cap(LimitId(2), 1);
    let quota = Quota::bucket(1, Nanos::from_secs(60), 2).unwrap();
    let check = |number, limit, nanos| {
        let charge = Charge { limit, ..bucket_charge(number, quota) };
        table
            .pin()
            .check_one(&charge, &mut DecisionClock::new(|| moment(nanos)))
            .map(|reading| reading.fits)
    };
    assert_eq!(check(1, LimitId(2), 1), Ok(true));
    let own = Refusal::at_key_cap(Some(LimitId(2)), 1);
    assert_eq!(check(2, LimitId(2), 1), Err(own));
    assert_eq!(check(3, LimitId(1), 1), Ok(true));
    assert_eq!(check(4, LimitId(1), 1), Ok(true));
    let all = Refusal::at_key_cap(None, 3);
    assert_eq!(check(5, LimitId(1), 1), Err(all));
    assert_eq!(check(1, LimitId(2), 1), Ok(true));
    assert_eq!(check(1, LimitId(2), 1), Ok(false));
    assert_eq!((table.usage().keys, table.keys_of(LimitId(2))), (3, 1));
    // Two minutes later all buckets are full again. After a sweep there is capacity.
    let later = 121 * SECOND;
    assert_eq!(check(5, LimitId(1), later), Err(all));
    sweep_all(&table, moment(later));
    assert_eq!(table.usage().keys, 0);
    assert_eq!(check(5, LimitId(1), later), Ok(true));
    assert_eq!(table.usage().keys, 1);
}

#[test]
fn a_denied_check_of_several_leaves_no_trace() {
    let table = Table::with_shape(2, &SEED, 1, 4);
    let quota = Quota::bucket(1, Nanos::from_secs(60), 1).unwrap();
    let (mut readings, now) = (Vec::new(), moment(1));
    let mut check = |numbers: &[u64]| {
        let charges: Vec<_> = numbers.iter().map(|&number| bucket_charge(number, quota)).collect();
        let decision = table.pin().check(&charges, &mut DecisionClock::new(|| now), &mut readings);
        decision.map(|decision| (decision.verdict, decision.binding))
    };
    assert_eq!(check(&[1]), Ok((Verdict::Allow, Some(0))));
    assert_eq!(check(&[2, 1]), Ok((Verdict::Deny, Some(1))));
    assert_eq!(check(&[2, 3]), Err(Refusal::at_key_cap(None, 2)));
    assert_eq!(table.usage().keys, 1);
    assert_eq!(check(&[2]), Ok((Verdict::Allow, Some(0))));
}

/// Regression: once the table was full, a login was refused if failed logins had a limit of their
/// own, although only reports charge that limit.
#[test]
fn a_limit_that_a_check_does_not_charge_needs_no_capacity() {
    let table = Table::with_shape(1, &SEED, 1, 4);
    let (second, minute) = (Nanos::from_secs(1), Nanos::from_secs(60));
    let bucket = bucket_charge(1, Quota::bucket(1, second, 5).unwrap());
    let failures = bucket_charge(2, Quota::lockout(5, minute, minute).unwrap());
    let (mut readings, now) = (Vec::new(), moment(1));
    let mut check = |charges: &[Charge]| {
        let decision = table.pin().check(charges, &mut DecisionClock::new(|| now), &mut readings);
        decision.map(|decision| decision.verdict)
    };
    assert_eq!(check(&[bucket]), Ok(Verdict::Allow));
    let full = Refusal::at_key_cap(None, 1);
    assert_eq!(check(&[bucket, failures]), Err(full));
    for failures in [Charge { on: ChargeOn::Report, ..failures }, Charge { cost: 0, ..failures }] {
        assert_eq!(check(&[failures]), Ok(Verdict::Allow));
        assert_eq!(check(&[bucket, failures]), Ok(Verdict::Allow));
    }
    assert_eq!(table.usage().keys, 1);
}

#[test]
fn a_key_twice_in_a_check_is_charged_for_both() {
    let table = Table::with_shape(10, &SEED, 1, 4);
    let quota = Quota::fixed(5, Nanos::from_secs(60), Align::Clock).unwrap();
    let twice = [2, 2].map(|cost| Charge { cost, ..bucket_charge(1, quota) });
    let (mut readings, now) = (Vec::new(), moment(1));
    let mut check = |charges: &[Charge]| {
        let decision = table.pin().check(charges, &mut DecisionClock::new(|| now), &mut readings);
        decision.map(|decision| (decision.verdict, readings[0].remaining()))
    };
    assert_eq!(check(&twice), Ok((Verdict::Allow, 1)));
    assert_eq!(check(&twice), Ok((Verdict::Deny, 1)));
    let other = Quota::fixed(6, Nanos::from_secs(60), Align::Clock).unwrap();
    let unlike = [twice[0], Charge { quota: other, ..twice[1] }];
    assert_eq!(check(&unlike), Err(Refusal::ConflictingQuotas));
    // The same holds for a counter that does not exist and is charged nothing. A replica may have
    // swept the counter, and the answers must not depend on that.
    let nothing = |units| {
        let quota = Quota::fixed(units, Nanos::from_secs(60), Align::Clock).unwrap();
        Charge { cost: 0, ..bucket_charge(7, quota) }
    };
    let one = Charge { cost: 1, ..twice[0] };
    assert_eq!(check(&[nothing(5), nothing(6), one]), Err(Refusal::ConflictingQuotas));
    assert_eq!(check(&[one]), Ok((Verdict::Allow, 0)));
    let many = vec![twice[0]; CHARGES_MAX + 1];
    assert_eq!(check(&many), Err(Refusal::TooManyCharges { found: CHARGES_MAX + 1 }));
}

/// Replicas stay equal, whatever each of them peeks at, with any quota and at any later time.
#[test]
fn a_peek_changes_nothing() {
    let permits = Quota::concurrent(5, Nanos::from_secs(10)).unwrap();
    let bucket = |burst| Quota::bucket(1, Nanos::from_secs(60), burst).unwrap();
    let tables = [(); 2].map(|()| Table::with_shape(10, &SEED, 1, 4));
    let mut readings = Vec::new();
    let mut check = |table: &Table, charge: Charge, now: Now| {
        let decision = table.pin().check(&[charge], &mut DecisionClock::new(|| now), &mut readings);
        (decision.unwrap().verdict, readings[0].remaining())
    };
    let late = moment(14 * SECOND);
    for table in &tables {
        for second in [1, 2, 3, 5] {
            check(table, bucket_charge(1, permits), moment(second * SECOND));
        }
        let drained = Charge { cost: 10, ..bucket_charge(2, bucket(10)) };
        check(table, drained, moment(5 * SECOND));
    }
    let peek = |charge| {
        let mut readings = Vec::new();
        tables[0].pin().peek(&[charge], &mut DecisionClock::new(|| late), &mut readings).unwrap();
        readings[0].remaining()
    };
    // Three of four permits have expired. Ten units are more than the other quota has.
    assert_eq!((peek(bucket_charge(1, permits)), peek(bucket_charge(2, bucket(4)))), (4, 0));
    let now = moment(6 * SECOND);
    assert_eq!(tables[0].hash(now), tables[1].hash(now));
    for charge in [bucket_charge(1, permits), bucket_charge(2, bucket(4))] {
        assert_eq!(check(&tables[0], charge, now), check(&tables[1], charge, now));
    }
    assert_eq!(tables[0].hash(now), tables[1].hash(now));
}

#[test]
fn growth_and_shrinking_keep_every_counter() {
    let table = Table::new(1_000_000, &SEED);
    let quota = Quota::bucket(1, Nanos::from_secs(3600), 10).unwrap();
    let now = moment(1);
    for _ in 0..2 {
        for number in 0..200_000 {
            let charge = bucket_charge(number, quota);
            assert!(table.pin().check_one(&charge, &mut DecisionClock::new(|| now)).unwrap().fits);
        }
    }
    let grown = table.usage();
    assert_eq!(grown.keys, 200_000);
    let mut readings = Vec::new();
    for number in 0..200_000 {
        let charge = bucket_charge(number, quota);
        table.pin().peek(&[charge], &mut DecisionClock::new(|| now), &mut readings).unwrap();
        assert_eq!(readings[0].remaining(), 8);
    }
    // Two hours later all buckets are full again, except the one that is charged now.
    let later = now.after(Nanos::from_secs(2 * 3600));
    let charge = Charge { cost: 10, ..bucket_charge(7, quota) };
    assert!(table.pin().check_one(&charge, &mut DecisionClock::new(|| later)).unwrap().fits);
    let mut cursor = SweepCursor::default();
    for _ in 0..100_000 {
        table.sweep(&mut cursor, later, 256);
    }
    let shrunk = table.usage();
    assert_eq!(shrunk.keys, 1);
    assert!(shrunk.slots < grown.slots / 2, "{} of {}", shrunk.slots, grown.slots);
    table.pin().peek(&[charge], &mut DecisionClock::new(|| later), &mut readings).unwrap();
    assert_eq!(readings[0].remaining(), 0);
}

/// Runs `check` on eight threads for a second of their clock, which ticks at every check. Then
/// checks until nothing is left at the last tick. Returns how many checks passed, and the last
/// time.
fn storm(check: impl Fn(Now) -> bool + Sync) -> (u64, Now) {
    let checks: u64 = tiered(200_000, 1_000_000, 1_000_000);
    // A thread can be preempted after it takes a tick, so the first check precedes the threads.
    let passed = AtomicU64::new(check(moment(SECOND / checks)).into());
    let clock = AtomicU64::new(2);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                loop {
                    let tick = clock.fetch_add(1, Ordering::Relaxed);
                    if tick > checks {
                        return;
                    }
                    if check(moment(tick * (SECOND / checks))) {
                        passed.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let end = moment(SECOND);
    while check(end) {
        passed.fetch_add(1, Ordering::Relaxed);
    }
    (passed.into_inner(), end)
}

#[test]
fn eight_threads_on_one_counter_admit_what_one_would() {
    for (units, burst) in [(100_000, 500), (70_001, 500)] {
        let table = Table::new(100, &SEED);
        let quota = Quota::bucket(units, Nanos::from_secs(1), burst).unwrap();
        let charge = bucket_charge(1, quota);
        let (passed, end) = storm(|now| {
            table.pin().check_one(&charge, &mut DecisionClock::new(|| now)).unwrap().fits
        });
        // Demand always exceeds supply, so the bucket is never full and loses none of its rate.
        let earned = u128::from(end.time.as_nanos()) * u128::from(units) / u128::from(SECOND);
        // The first check came at the first tick and found the bucket full.
        let first = 1000_u128 * u128::from(units) / u128::from(SECOND);
        let bound = u128::from(burst) + earned;
        let passed = u128::from(passed);
        assert!(passed <= bound && passed >= bound - first - 1, "{passed} of {bound}");
    }
}

#[test]
fn eight_threads_on_three_shared_limits_admit_what_one_would() {
    let table = Table::new(100, &SEED);
    let minute = Nanos::from_secs(60);
    let charges = [
        bucket_charge(1, Quota::bucket(50_000, Nanos::from_secs(1), 300).unwrap()),
        bucket_charge(2, Quota::fixed(1_000_000, minute, Align::Clock).unwrap()),
        bucket_charge(3, Quota::fixed(40_000, minute, Align::First).unwrap()),
    ];
    let check = |now| {
        let mut readings = Vec::new();
        let mut clock = DecisionClock::new(|| now);
        table.pin().check(&charges, &mut clock, &mut readings).unwrap().verdict == Verdict::Allow
    };
    let (passed, end) = storm(check);
    // One second at 50,000 a second, and 300 at once, is more than the 40,000 of the third limit.
    assert_eq!(passed, 40_000);
    let mut readings = Vec::new();
    table.pin().peek(&charges, &mut DecisionClock::new(|| end), &mut readings).unwrap();
    assert_eq!(readings[1].remaining(), 1_000_000 - passed);
    assert_eq!(readings[2].remaining(), 0);
}

/// A check that comes with an old time is not decided by it once another thread has moved the
/// counter on. Its charge would count in a later window than its answer says.
#[test]
fn a_wide_counter_of_a_later_time_makes_the_check_read_the_clock() {
    let minute = Nanos::from_secs(60);
    for quota in [Quota::sliding(5, minute), Quota::fixed(5, minute, Align::First)] {
        let charge = bucket_charge(1, quota.unwrap());
        let both = [charge, bucket_charge(2, Quota::cap(1).unwrap())];
        for charges in [&both[..1], &both] {
            let table = Table::with_shape(10, &SEED, 1, 4);
            table.pin().check_one(&charge, &mut DecisionClock::at(moment(100 * SECOND))).unwrap();
            let mut seconds = [10, 101].into_iter();
            let clock = &mut DecisionClock::new(|| moment(seconds.next().unwrap() * SECOND));
            let decision = table.pin().check(charges, clock, &mut Vec::new()).unwrap();
            assert_eq!((decision.verdict, decision.now), (Verdict::Allow, moment(101 * SECOND)));
        }
    }
}

#[test]
fn threads_get_exactly_plan_and_credits() {
    let table = Table::new(99, &SEED);
    let link = |rank: u8, units| Charge {
        on: ChargeOn::Chain(ChainPosition { chain: 0, rank, sharing: Default::default() }),
        ..bucket_charge(rank.into(), Quota::level(units).unwrap())
    };
    let charges = [link(0, 700), link(1, 500)];
    let payer = |_| {
        let mut readings = Vec::new();
        let decision =
            table.pin().check(&charges, &mut DecisionClock::at(moment(1)), &mut readings);
        let is_allowed = decision.unwrap().verdict == Verdict::Allow;
        readings.iter().position(|reading| is_allowed && reading.is_payer())
    };
    let send_checks = || (0..500).filter_map(payer).collect::<Vec<_>>();
    let paid = std::thread::scope(|scope| {
        [(); 4].map(|()| scope.spawn(send_checks)).map(|thread| thread.join().unwrap())
    });
    assert!(paid.iter().all(|ranks| ranks.is_sorted()));
    let count = |rank| paid.iter().flatten().filter(|paid| **paid == rank).count();
    assert_eq!([0, 1].map(count), [700, 500]);
}
