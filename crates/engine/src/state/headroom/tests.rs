//! Tests that floods of keys stay within the memory budget, and leave reserves and existing
//! customers intact.

use proptest::prelude::*;

use crate::batch::{CommandDetails, Operands};
use crate::billing::BillingCommand;
use crate::billing::totals::{RetainedLimit, Series, SeriesId};
use crate::charge::Charge;
use crate::command::{Command, Outcome};
use crate::decision::Verdict;
use crate::key::{Key, Seed};
use crate::kinds::{Boundaries, Period};
use crate::quota::Quota;
use crate::reservation::{Amount, Meter, ReservationTerms, Step, UnsettledAction};
use crate::store::{Call, Program};
use crate::table::SweepCursor;
use crate::time::{Nanos, Now};

use super::DemandClass::*;
use super::*;

/// From the lowest class to the highest.
const CLASSES: [DemandClass; 11] = [
    Unchecked,
    NewKey,
    Growth,
    SmallGrowth,
    LimitReserve,
    SessionReserve,
    RedisReserve,
    Billed,
    Identity,
    Grant,
    Override,
];

const MAX: u64 = 400_000;
const HOUR: Nanos = Nanos::from_secs(3600);
const BILLED: LimitId = LimitId(9);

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

/// Makes `BILLED` a strict limit that retains totals.
fn retain_totals(state: &State) {
    let series = Series { keep: 86_400, ..Series::default() };
    let retained = RetainedLimit { limit: BILLED, id: SeriesId(1), series, charged_since: None };
    state.apply_billing(BillingCommand::SetRetainedLimits(Vec::from([retained]), 3600));
    state.apply_billing(BillingCommand::SetStrictLimits([BILLED].into()));
    state.update_billing_reserve();
}

fn billed(key: u64) -> Charge {
    let day = Boundaries { opens_at: 0, ends_at: 86_400, next_ends_at: 2 * 86_400 };
    let quota = Quota::calendar(1000, Period::Day, day).unwrap();
    Charge { limit: BILLED, ..charge(1 << 50 | key, quota, 1) }
}

/// Admits and applies a command. `None`: it is refused.
fn apply(state: &State, (command, operands): (Command, Operands<'_>)) -> Option<Outcome> {
    let table = state.table();
    table.await_freed_arrays();
    state.refresh_headroom(&table).admit(command, operands, false, &table.pin(), now()).ok()?;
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
        floods in prop::collection::vec((0..7, 100..2000_u64), 1..8),
        is_replica: bool,
        has_totals: bool,
    ) {
        let state = state();
        if has_totals {
            retain_totals(&state);
        }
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
                5 => _ = check(&state, billed(key)),
                _ => _ = set(&state, key),
            });
            let used = state.headroom(&state.table()).used();
            prop_assert!(used <= MAX, "{}", used);
            prop_assert_eq!(state.table().pin().read(&known, now()).unwrap().used(), Some(round));
        }

        // Operators then fill the rest.
        for class in [Identity, Override] {
            while state.headroom(&state.table()).admits(class, MemoryDemand::from_heap(100)) {
                state.budget().set_record_bytes(state.budget().record_bytes() + 100);
            }
        }
        prop_assert!(state.headroom(&state.table()).used() <= MAX);
    }
}

fn demand(bytes_max: u64) -> impl Strategy<Value = MemoryDemand> {
    let bytes = || prop_oneof![Just(0), 0..bytes_max];
    (bytes(), bytes(), bytes()).prop_map(|(slots, rings, heap)| MemoryDemand {
        pooled: Footprint::from_words([slots, 0, 0, rings, 0, 0]),
        heap,
    })
}

proptest! {
    #[test]
    fn the_budget_holds_and_only_its_own_cap_refuses_a_class_before_a_lower_one(
        (is_replica, has_totals) in any::<(bool, bool)>(),
        (reserved_keys, customers, reservations) in (0..3000_u64, 0..60_u64, 0..10_u64),
        records in 0..MAX * 2 / 5,
        elsewhere in demand(MAX / 4),
        steps in prop::collection::vec(demand(MAX / 40), 100),
    ) {
        let state = state();
        if is_replica {
            state.budget().set_replica_max(MAX);
        }
        if has_totals {
            retain_totals(&state);
        }
        (0..customers).for_each(|key| _ = check(&state, billed(key)));
        (0..reservations).for_each(|key| _ = reserve(&state, sliding(key, 9, 1)));
        let quota = Quota::level(9).unwrap();
        state.set_reserves(Vec::from([Reserve::new(LimitId(2), reserved_keys, quota.kind(), 9)]));
        state.set_memory_max(MAX, elsewhere.pooled);
        state.budget().set_record_bytes(records);

        let mut headroom = state.headroom(&state.table());
        for more in steps {
            let percent_of = |bytes| (2 * bytes) as f64 * 100.0 / MAX as f64;
            let records = records + more.heap;
            let is_billing_full = percent_of(records + state.billing.bytes()) > 70.0;
            let is_at_cap = |class| match class {
                SessionReserve => {
                    percent_of(state.sessions.bytes() + state.reservations.bytes()) >= 2.0
                }
                Identity => percent_of(records) > 50.0 || is_billing_full,
                Grant => is_billing_full,
                Override => percent_of(records) > 51.0,
                _ => false,
            };

            let lowest = CLASSES.iter().position(|class| headroom.admits(*class, more));
            let Some(lowest) = lowest else { continue };
            for class in &CLASSES[lowest..] {
                prop_assert!(headroom.admits(*class, more) || is_at_cap(*class), "{:?}", class);
            }
            let before = headroom.used();
            headroom.add(more);
            prop_assert!(headroom.used() <= MAX.max(before));
        }
    }
}

#[test]
fn the_ceilings_are_the_documented_thresholds() {
    let state = state();
    let percents =
        || CLASSES.map(|class| state.headroom(&state.table()).ceiling(class) * 100 / MAX);
    assert_eq!(percents(), [70, 80, 90, 92, 96, 96, 98, 98, 99, 99, 100]);

    // The reserve takes 10%, rounded down to whole counters.
    let kind = Quota::level(9).unwrap().kind();
    let keys = MAX / 10 / Footprint::key_bytes(kind, 9);
    state.set_reserves(Vec::from([Reserve::new(LimitId(1), keys, kind, 9)]));
    assert_eq!(percents(), [64, 74, 84, 86, 96, 96, 98, 98, 99, 99, 100]);

    // The reserve for totals takes 12.5%.
    retain_totals(&state);
    assert_eq!(percents(), [51, 61, 71, 73, 83, 83, 85, 98, 99, 99, 100]);

    state.set_memory_max(MAX + 99, Footprint::default());
    assert_eq!(state.headroom(&state.table()).ceiling(Override), MAX + 99);
}

#[test]
fn only_a_refresh_marks_the_table_as_tight() {
    let state = state();
    let table = state.table();
    for (records, was_tight) in [(MAX / 2, false), (0, true)] {
        state.budget().set_record_bytes(records);
        state.headroom(&table);
        assert_eq!(table.is_tight(), was_tight);
        state.refresh_headroom(&table);
        assert_eq!(table.is_tight(), !was_tight);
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
