//! Tests that floods of keys stay within the memory budget, and leave reserves and existing
//! customers intact.

use proptest::prelude::*;

use crate::batch::CommandDetails;
use crate::command::Outcome;
use crate::key::{Key, Seed};
use crate::quota::Quota;
use crate::reservation::{Amount, Meter, ReservationTerms, UnsettledAction};
use crate::store::{Call, Program};
use crate::table::SweepCursor;
use crate::time::Nanos;

use super::*;

const MAX: u64 = 400_000;
const HOUR: Nanos = Nanos::from_secs(3600);

fn state() -> State {
    let state = State::new(60_000, &Seed::new([7; 16]));
    state.set_memory_max(MAX, Footprint::default());
    state
}

fn now() -> Now {
    Now::default().after(HOUR)
}

fn charge(key: u64, quota: Quota, cost: u64) -> Charge {
    let key = Key::from_words([(key + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15); 2]);
    Charge::new(key, quota, cost, LimitId(1))
}

fn sliding(key: u64, units: u64, cost: u64) -> Charge {
    charge(key, Quota::sliding(units, HOUR).unwrap(), cost)
}

/// Admits and applies a command. `None`: it is refused.
fn apply(state: &State, (command, operands): (Command, Operands<'_>)) -> Option<Outcome> {
    let table = state.table();
    table.await_freed_arrays();
    state.headroom(&table).admit(command, operands, &table.pin(), now()).ok()?;
    Some(state.apply_at(command, operands, now(), &mut CommandDetails::default()))
}

fn verdict(outcome: Option<Outcome>) -> Option<Verdict> {
    let Outcome::Decided(decision) = outcome? else { panic!("{outcome:?}") };
    Some(decision.verdict)
}

fn check(state: &State, charge: Charge) -> Option<Verdict> {
    let operands = Operands { charges: &[charge], ..Operands::default() };
    verdict(apply(state, (Command::Check { charges: 1, id: None }, operands)))
}

fn reserve(state: &State, charge: Charge) -> Option<Verdict> {
    let terms = Vec::from([ReservationTerms::plain(0, 1, UnsettledAction::Kept)]);
    let amounts = Vec::from([Amount::exactly(Meter::from_name(b"units"), charge.cost)]);
    let step = Step::Reserve { amounts, terms, lease: None };
    let operands = Operands { charges: &[charge], step: Some(&step), ..Operands::default() };
    verdict(apply(state, (Command::Reservation { charges: 1, id: None }, operands)))
}

/// Sets a Redis key, and returns whether there was capacity.
fn set(state: &State, key: u64) -> bool {
    let (name, mut calls, mut details) = (key.to_le_bytes(), Vec::new(), CommandDetails::default());
    let (names, numbers) = ([&name[..], b""], [7, 1000, 0, 0, 0]);
    Call { program: Program::Set, project: 0, names, numbers }.encode(&mut calls);
    state.table().await_freed_arrays();
    let bytes_max = state.headroom(&state.table()).store_bytes_max();
    let operands = Operands { payload: &calls, ..Operands::default() };
    let command = Command::Call { bytes: calls.len() as u32, bytes_max };
    state.apply_at(command, operands, now(), &mut details);
    details.call_outcomes[0].reply.is_ok()
}

fn flood(mut is_admitted: impl FnMut(u64) -> bool) -> usize {
    (0..50_000).take_while(|key| is_admitted(*key)).count()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn floods_of_any_kinds_in_any_order_stay_within_the_maximum(
        floods in prop::collection::vec((0..6, 100..2000_u64), 1..8),
        is_replica: bool,
    ) {
        let state = state();
        if is_replica {
            state.budget().set_replica_max(MAX);
        }
        let known = sliding(1 << 40, 100, 1);
        for (round, (kind, keys)) in (1..).zip(floods) {
            prop_assert_eq!(check(&state, known), Some(Verdict::Allow));
            let permits = Quota::concurrent(9, HOUR).unwrap();
            (0..keys).for_each(|key| match kind {
                0 => _ = check(&state, sliding(key, 9, 1)),
                // The same keys, whose rings must become wider.
                1 => _ = check(&state, sliding(key, 1 << 40, 1 << (8 + 4 * round))),
                2 => _ = check(&state, charge(key, Quota::level(9).unwrap(), 1)),
                3 => _ = check(&state, charge(key / 4, permits, 1)),
                4 => _ = reserve(&state, sliding(key / 4, 9, 1)),
                _ => _ = set(&state, key),
            });
            let used = state.headroom(&state.table()).used();
            prop_assert!(used <= MAX, "{}", used);
            prop_assert_eq!(state.table().pin().read(&known, now()).unwrap().used(), Some(round));
        }
    }
}

/// Regression: the rings of a flood stayed with their pool, and no other kind could use the memory.
#[test]
fn what_one_kind_has_freed_is_capacity_for_another() {
    let state = state();
    let rings = flood(|key| check(&state, sliding(key, 9, 1)).is_some());
    let mut cursor = SweepCursor::default();
    let mut sweep = || state.sweep(&mut cursor, || now().after(HOUR).after(HOUR));
    (0..8).for_each(|_| sweep());
    state.table().await_freed_arrays();
    sweep();
    while state.table().is_shrinking() {
        sweep();
    }
    let headroom = state.headroom(&state.table());
    // Each pool keeps its first block.
    assert!(
        rings > 1100 && headroom.needed() == 0 && headroom.used() < MAX / 8,
        "{}",
        headroom.used()
    );
    // With all memory they would be 833.
    let wider = flood(|key| check(&state, sliding(key, 1 << 20, 1)).is_some());
    assert!(wider > 700, "{wider}");
}

fn quotas() -> impl Strategy<Value = Quota> {
    let all = [
        Quota::level(9),
        Quota::sliding(9, HOUR),
        Quota::sliding(1 << 20, HOUR),
        Quota::sliding(1 << 40, HOUR),
        Quota::concurrent(1, HOUR),
        Quota::concurrent(1000, HOUR),
    ];
    prop::sample::select(all.map(Result::unwrap).to_vec())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Regression: all reserves together had 6 % of the memory, whatever they needed.
    #[test]
    fn floods_of_any_kinds_leave_each_limit_its_reserve(
        limits in prop::collection::vec((quotas(), 0..200_u64), 2..5),
        is_replica: bool,
    ) {
        let (state, copies) = (state(), 1 + u64::from(is_replica));
        if is_replica {
            state.budget().set_replica_max(MAX);
        }
        let limits: Vec<_> = (1..).map(LimitId).zip(limits).collect();
        let reserves = limits.iter().map(|(limit, (quota, keys))| {
            Reserve::new(*limit, *keys, quota.kind(), quota.limit())
        });
        state.set_reserves(reserves.collect());
        let bytes = |quota: &Quota| copies * Footprint::key_bytes(quota.kind(), quota.limit());
        let all_bytes: u64 = limits.iter().map(|(_, (quota, keys))| keys * bytes(quota)).sum();
        let all_keys: u64 = limits.iter().map(|(_, (_, keys))| keys).sum();
        for (limit, (quota, keys)) in limits {
            let charge = |key| Charge { limit, ..charge(u64::from(limit.0) << 32 | key, quota, 1) };
            flood(|key| check(&state, charge(key)).is_some());
            let [kept, _] = state.budget().reserves().keys_of(limit);
            let fair = MAX / 5 * 2 * keys / all_keys.max(1) / bytes(&quota);
            prop_assert!(kept == keys || all_bytes > MAX / 5 * 2 && kept + 1 >= fair, "{}", kept);
            prop_assert!(state.table().keys_of(limit) >= kept, "{:?}", limit);
            prop_assert!(copies * state.table().needed_now().total() <= MAX);
        }
    }
}

/// Regression: a new block took the state past the threshold for reserves, which then could not use
/// the block.
#[test]
fn a_reserve_can_use_the_block_that_its_pool_has_begun() {
    let state = state();
    let wide = Quota::sliding(1 << 20, HOUR).unwrap();
    let limits = [(1, Quota::level(9).unwrap(), 0), (2, wide, 51), (3, wide, 38)];
    let reserves = limits
        .map(|(id, quota, keys)| Reserve::new(LimitId(id), keys, quota.kind(), quota.limit()));
    state.set_reserves(reserves.to_vec());

    for (id, quota, keys) in limits {
        let charge =
            |key| Charge { limit: LimitId(id), ..charge(u64::from(id) << 32 | key, quota, 1) };
        assert!(flood(|key| check(&state, charge(key)).is_some()) as u64 >= keys, "limit {id}");
    }
    assert!(state.headroom(&state.table()).used() <= MAX);
}

#[test]
fn a_replica_counts_what_the_pools_of_another_hold() {
    let state = state();
    state.budget().set_replica_max(MAX);
    state.set_memory_max(MAX, Footprint::from_words([0, 0, 0, 0, 0, MAX / 10 * 7]));
    // A tenth is left, and each counter counts twice.
    let level = |key| charge(key, Quota::level(9).unwrap(), 1);
    let admitted = flood(|key| check(&state, level(key)).is_some());
    assert!((190..=208).contains(&admitted), "{admitted}");
}

#[test]
fn keys_of_a_flood_that_come_again_do_not_take_the_permits_of_a_known_customer() {
    // All permits of a small limit are charged in advance. Of a large one the first 32 are.
    for (units, issued) in [(5, 5), (1000, 32)] {
        let state = state();
        let permit = |key| charge(key, Quota::concurrent(units, HOUR).unwrap(), 1);
        let is_issued = |key| check(&state, permit(key)) == Some(Verdict::Allow);
        assert!(is_issued(1 << 40));
        let keys = flood(is_issued) as u64;
        for _ in 0..50 {
            (0..keys).for_each(|key| _ = is_issued(key));
        }
        assert!((1..issued).all(|_| is_issued(1 << 40)), "{units}");
    }
}

/// A refusal would let the request pass uncounted.
#[test]
fn without_memory_a_customer_at_the_quota_is_denied_and_not_refused() {
    let state = state();
    let permit = charge(1 << 40, Quota::concurrent(1, HOUR).unwrap(), 1);
    let (spent, unspent) = (sliding(1 << 41, 1, 1), sliding(1 << 42, 9, 1));
    for charge in [permit, spent, unspent] {
        assert_eq!(check(&state, charge), Some(Verdict::Allow));
    }
    state.set_memory_max(0, Footprint::default());
    assert_eq!([check(&state, permit), reserve(&state, spent)], [Some(Verdict::Deny); 2]);
    assert_eq!([check(&state, unspent), reserve(&state, unspent)], [Some(Verdict::Allow), None]);
}

#[test]
fn redis_clients_keep_a_reserve_and_their_keys_when_counters_have_taken_all() {
    let state = state();
    flood(|key| check(&state, sliding(key, 9, 1)).is_some());
    assert!((1..9).contains(&flood(|key| set(&state, key))));
    assert!(set(&state, 0));
}
