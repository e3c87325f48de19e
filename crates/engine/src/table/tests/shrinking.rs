//! Tests that the table releases memory after a flood of keys, without changing the remaining
//! counters.

use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;

use crate::charge::Charge;
use crate::decision::Verdict;
use crate::permit::PermitId;
use crate::quota::{Align, Quota};
use crate::table::{DecisionClock, SweepCursor, Table};
use crate::time::{Nanos, Now, SECOND};

use super::model::moment;
use super::properties::{SEED, charge};

const KINDS: u64 = 6;
const SHORT: Nanos = Nanos::from_secs(1);
const LONG: Nanos = Nanos::from_secs(3600);

/// Rings of each width, a cell, permits, and a counter that needs only its slot.
fn of_kind(kind: u64, number: u64, window: Nanos) -> Charge {
    let (quota, cost) = match kind {
        0 => (Quota::sliding(30_000, window), 1),
        1 => (Quota::sliding(1 << 20, window), 1),
        2 => (Quota::sliding(1 << 40, window), 1),
        3 => (Quota::fixed(1 << 50, window, Align::First), 1 << 35),
        4 => (Quota::concurrent(30_000, window), 1),
        _ => (Quota::fixed(30_000, window, Align::First), 1),
    };
    charge(number * KINDS + kind, quota.unwrap(), cost)
}

fn allow(table: &Table, charge: Charge, now: Now) -> Option<PermitId> {
    let decision =
        table.pin().check(&[charge], &mut DecisionClock::at(now), &mut Vec::new()).unwrap();
    assert_eq!(decision.verdict, Verdict::Allow);
    decision.permit.map(|permit| permit.id)
}

fn used(table: &Table, charge: &Charge, now: Now) -> Option<u64> {
    table.pin().read(charge, now).unwrap().used()
}

/// Sweeps for some rounds, and then until no more memory will come back.
fn shrink(table: &Table, now: Now) {
    let mut cursor = SweepCursor::default();
    let mut step = || {
        table.sweep(&mut cursor, now, usize::MAX);
        table.shrink(0);
        std::thread::yield_now();
    };
    (0..4 * table.shards.len()).for_each(|_| step());
    table.await_freed_arrays();
    step();
    while table.is_shrinking() {
        step();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// The model is the list of all lasting charges.
    #[test]
    fn only_the_survivors_of_floods_keep_memory(
        floods in prop::collection::vec((0..KINDS, 2000..6000_u64, 40..400_u64), 1..4),
    ) {
        let table = Table::with_shape(1 << 20, &SEED, 4, 4);
        let mut lasting = Vec::new();
        for (round, (kind, keys, every)) in (1..).zip(floods) {
            let (now, later) = (moment(10 * round * SECOND), moment((10 * round + 5) * SECOND));
            for number in 0..keys {
                allow(&table, of_kind(kind, round << 20 | number, SHORT), now);
                if number % every == 0 {
                    // Some counters come again, so that their permits lie far apart.
                    let survivor = of_kind(kind, number % 11 * (number % 7), LONG);
                    lasting.push((survivor, allow(&table, survivor, now)));
                }
            }
            let hash = table.hash(later);
            shrink(&table, later);
            prop_assert_eq!(table.hash(later), hash);
            // A pool may keep its first block, and a slot may have four vacant ones beside it.
            let (allocated, needed) = (table.allocated().to_words(), table.needed().to_words());
            for (allocated, needed) in allocated.into_iter().zip(needed) {
                prop_assert!(allocated <= 4 * needed + 40_000, "{} for {}", allocated, needed);
            }
            for (survivor, _) in &lasting {
                let same = lasting.iter().filter(|(other, _)| other.key == survivor.key);
                prop_assert_eq!(used(&table, survivor, later), Some(same.count() as u64 * survivor.cost));
            }
        }
        for permit in lasting.iter().filter_map(|(_, permit)| *permit) {
            prop_assert_eq!(table.pin().release(permit, &mut DecisionClock::at(moment(60 * SECOND))), 1);
        }
        prop_assert_eq!(table.permit_entries.in_use(), 0);
    }
}

#[test]
fn checks_lose_nothing_while_their_counters_move_and_blocks_are_unmapped() {
    let table = Table::with_shape(1 << 20, &SEED, 4, 4);
    for round in 1..=6 {
        let (now, later) = (moment(10 * round * SECOND), moment((10 * round + 5) * SECOND));
        for number in 0..6000 {
            allow(&table, of_kind(number % KINDS, round << 20 | number, SHORT), now);
        }
        // They come last, so they lie in the last blocks.
        let survivors = (0..60).map(|number| of_kind(number % KINDS, round << 8 | number, LONG));
        let survivors: Vec<_> = survivors.map(|new| (new, allow(&table, new, now))).collect();
        let (flooded, is_over) = (table.allocated().total(), AtomicBool::new(false));
        let use_all = || {
            let mut iterations = 0;
            while !is_over.load(Ordering::Relaxed) && iterations < 10_000 {
                for (survivor, first) in &survivors {
                    if let Some((permit, first)) = allow(&table, *survivor, later).zip(*first) {
                        assert!(table.pin().has_permit(first, later));
                        assert_eq!(table.pin().release(permit, &mut DecisionClock::at(later)), 1);
                    }
                }
                iterations += 1;
            }
            iterations
        };
        let iterations: u64 = std::thread::scope(|scope| {
            let threads = [scope.spawn(use_all), scope.spawn(use_all)];
            shrink(&table, later);
            is_over.store(true, Ordering::Relaxed);
            threads.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        for (survivor, permit) in &survivors {
            let charges = if permit.is_some() { 1 } else { 1 + iterations };
            assert_eq!(used(&table, survivor, later), Some(charges * survivor.cost));
        }
        shrink(&table, later);
        assert!(table.allocated().total() < flooded / 4, "{:?} of {flooded}", table.allocated());
    }
}
