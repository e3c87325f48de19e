//! Tests against a simple model that delayed requests start in order, keep to the bucket's rate,
//! and are charged once.

use alloc::vec::Vec;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::batch::{Command, CommandDetails, Operands, Outcome};
use crate::charge::{Charge, ChargeOn, LimitId};
use crate::decision::{Decision, Reading, Retry, Verdict};
use crate::key::{Key, Seed};
use crate::session::RequestId;
use crate::state::State;
use crate::table::DecisionClock;
use crate::time::{Now, SECOND, Timestamp, UtcTime};

const MILLI: u64 = 1_000_000;

/// Units per second, the burst, and the delay in milliseconds.
type Numbers = (u64, u64, u64);

fn at(nanos: u64) -> Now {
    Now::new(Timestamp::from_nanos(nanos), UtcTime::from_nanos(nanos))
}

fn charge(key: usize, (rate, burst, delay): Numbers, cost: u64, can_wait: bool) -> Charge {
    let quota = Quota::bucket(rate, Nanos::from_secs(1), burst).unwrap();
    let max_delay = MaxDelay::new(Nanos::from_millis(delay));
    let on = if can_wait { ChargeOn::Delay(max_delay) } else { ChargeOn::Allow };
    Charge { on, ..Charge::new(Key::from_words([key as u64 + 1; 2]), quota, cost, LimitId(1)) }
}

fn apply(state: &State, command: Command, charges: &[Charge], nanos: u64) -> Outcome {
    let operands = Operands { charges, ..Operands::default() };
    state.apply_at(command, operands, at(nanos), &mut CommandDetails::default())
}

fn check(state: &State, charges: &[Charge], nanos: u64, id: Option<RequestId>) -> Decision {
    match apply(state, Command::Check { charges: charges.len() as u16, id }, charges, nanos) {
        Outcome::Decided(decision) | Outcome::Replayed(decision) => decision,
        other => panic!("{other:?}"),
    }
}

fn peek(state: &State, charges: &[Charge], nanos: u64) -> (Decision, Vec<Reading>) {
    let table = state.table();
    let (mut readings, pinned) = (Vec::new(), table.pin());
    (
        state.peek(charges, &pinned, &mut DecisionClock::at(at(nanos)), &mut readings).unwrap(),
        readings,
    )
}

#[test]
fn a_repeated_request_is_charged_once_and_starts_no_earlier() {
    let state = State::new(1000, &Seed::new([0; 16]));
    let Outcome::SessionOpened(session) = apply(&state, Command::OpenSession { owner: 1 }, &[], 1)
    else {
        panic!("no session");
    };
    let charges = [charge(0, (10, 1, 1000), 1, true)];
    let delays = [1, 2, 2, 3, 2, 4].map(|sequence| {
        check(&state, &charges, 1, Some(RequestId::Numbered { session, sequence })).delay.get()
            / MILLI
    });
    assert_eq!(delays, [0, 100, 100, 200, 200, 300]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    /// Requests start no faster than each bucket allows, in order, and are charged on all limits or
    /// on none. Rates such as 7 have wide counters.
    #[test]
    fn requests_start_in_order_and_no_faster_than_each_bucket_allows(
        buckets in prop::array::uniform3((1..25_u64, 1..5_u64, 1..1500_u64)),
        units in 5..60_u64,
        requests in vec((0..150 * MILLI, 1..8_usize, 1..3_u64, prop::bool::weighted(0.8)), 1..80),
    ) {
        let state = State::new(1000, &Seed::new([0; 16]));
        // For each bucket the time at which it is full, times its rate, and its starts with their
        // costs.
        let (mut full_at, mut starts) = ([0_u64; 3], [const { Vec::new() }; 3]);
        let (mut now, mut used, mut last_start) = (SECOND, 0, [0; 8]);
        for (pause, set, cost, can_wait) in requests {
            now += pause;
            let keys = || (0..3).filter(|key| set >> key & 1 == 1);
            let mut charges: Vec<_> = keys().map(|key| charge(key, buckets[key], cost, can_wait)).collect();
            let level = Charge::new(Key::from_words([9; 2]), Quota::level(units).unwrap(), 1, LimitId(2));
            charges.extend((set % 3 == 0).then_some(level));

            let wait = |key: usize| {
                let (rate, burst, _) = buckets[key];
                let full_at = full_at[key].max(now * rate) + cost * SECOND;
                full_at.saturating_sub(now * rate + burst * SECOND).div_ceil(rate)
            };
            let allowed = |key: usize| if can_wait { buckets[key].2 * MILLI } else { 0 };
            let fits = |key: usize| cost <= buckets[key].1 && wait(key) <= allowed(key);
            let passes = keys().all(fits) && (set % 3 != 0 || used < units);
            let delay = if passes { keys().map(wait).max().unwrap() } else { 0 };

            let (peeked, readings) = peek(&state, &charges, now);
            let decision = check(&state, &charges, now, None);
            prop_assert_eq!((decision.verdict == Verdict::Allow, decision.delay.get()), (passes, delay));
            prop_assert_eq!((peeked.verdict, peeked.delay), (decision.verdict, decision.delay));
            for (key, reading) in keys().zip(&readings).filter(|(key, _)| !fits(*key)) {
                let after = || Retry::After(Nanos::new(wait(key) - allowed(key)));
                let expected = if cost > buckets[key].1 { Retry::Never } else { after() };
                prop_assert_eq!(reading.retry(), expected);
            }
            if !passes {
                continue;
            }
            let start = now + delay;
            prop_assert!(start >= last_start[set], "it overtakes");
            (last_start[set], used) = (start, used + u64::from(set % 3 == 0));
            let waits = [0, 1, 2].map(wait);
            for key in keys() {
                let from = if delay > waits[key] { start } else { now };
                full_at[key] = full_at[key].max(from * buckets[key].0) + cost * SECOND;
                starts[key].push((start, cost));
            }
        }
        for (mut starts, (rate, burst, _)) in starts.into_iter().zip(buckets) {
            starts.sort_unstable();
            for (first, (from, _)) in starts.iter().enumerate() {
                let mut started = 0;
                for (to, cost) in &starts[first..] {
                    started += cost;
                    // Starts are rounded up to a nanosecond.
                    prop_assert!(started * SECOND <= burst * SECOND + rate * (to - from + 1));
                }
            }
        }
    }
}
