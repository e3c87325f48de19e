//! Tests that compare fallback counters with the table, and cover each outcome of their units.

use proptest::prelude::*;

use super::*;
use crate::batch::{CommandDetails, Outcomes, SubmitError};
use crate::billing::totals::{GapCause, RetainedLimit, Series, SeriesId};
use crate::charge::{Effect, LimitId};
use crate::decision::Retry;
use crate::delay::MaxDelay;
use crate::key::{Key, KeySpace, Seed};
use crate::kinds::{Boundaries, Period};
use crate::quota::Align;
use crate::state::State;
use crate::table::DecisionClock;
use crate::time::{SECOND, Timestamp, UtcTime};

const SEED: Seed = Seed::new([7; 16]);
const DAY: u64 = 86_400;
const MINUTE: Nanos = Nanos::from_secs(60);

/// The wall time at which the tests begin, in seconds. It is a midnight.
const START: u64 = 20_000 * DAY;

fn at(seconds: u64) -> Now {
    at_nanos(seconds * SECOND)
}

fn at_nanos(nanos: u64) -> Now {
    Now::new(Timestamp::from_nanos(nanos + 1), UtcTime::from_nanos(START * SECOND + nanos))
}

fn key(number: u64) -> Key {
    KeySpace::derive(&SEED, [&b"test"[..]]).key_of_one(&number.to_le_bytes())
}

fn charge(number: u64, quota: Quota, cost: u64) -> Charge {
    Charge::new(key(number), quota, cost, LimitId(1))
}

/// Returns a quota of `units` for the day that contains `now`.
fn daily(units: u64, now: Now) -> Quota {
    let opens_at = (now.utc.as_nanos() / SECOND / DAY * DAY) as u32;
    let [ends_at, next_ends_at] = [1, 2].map(|days| opens_at + days * DAY as u32);
    Quota::calendar(units, Period::Day, Boundaries { opens_at, ends_at, next_ends_at }).unwrap()
}

struct Node {
    state: State,
    local: LocalFallback,
}

impl Node {
    fn new(bytes: u64) -> Self {
        Self { state: State::new(1000, &SEED), local: LocalFallback::new(bytes) }
    }

    fn exact(&self, charges: &[Charge], now: Now) -> (Decision, Vec<Reading>) {
        let mut readings = Vec::new();
        let decision =
            self.state.table().pin().check(charges, &mut DecisionClock::at(now), &mut readings);
        (decision.unwrap(), readings)
    }

    fn decide(
        &mut self,
        charges: &[Charge],
        count_mode: CountMode,
        time: LocalTime,
    ) -> (Decision, Vec<Reading>, LocalAdmission) {
        let mut readings = Vec::new();
        self.state
            .table()
            .pin()
            .peek(charges, &mut DecisionClock::at(time.now), &mut readings)
            .unwrap();
        let local_charge = |(charge, known): (&Charge, &Reading)| LocalCharge {
            charge: *charge,
            replicated: *known,
            fails_open: false,
            held: None,
        };
        let local_charges: Vec<LocalCharge> =
            charges.iter().zip(&readings).map(local_charge).collect();
        let (decision, admission) =
            self.local.decide(&local_charges, count_mode, time, &mut readings);
        (decision, readings, admission)
    }

    /// Returns how many of `count` checks the node allows locally.
    fn passes(&mut self, charge: Charge, count: usize, resolution: Resolution, now: Now) -> usize {
        let mut passes = || {
            let (decision, _, admission) =
                self.decide(&[charge], CountMode::Check, LocalTime { now, is_stale: false });
            self.local.reconcile(admission, resolution, now);
            decision.verdict == Verdict::Allow
        };
        (0..count).filter(|_| passes()).count()
    }

    /// Applies the node's corrections. The node receives the outcomes unless there is an `error`.
    fn correct(&mut self, now: Now, error: Option<SubmitError>) {
        let deferred_batch = self.local.begin_flush(self.state.totals(), now, |_| None);
        let mut outcomes = Outcomes::default();
        if error.is_none_or(|error| error == SubmitError::UnknownOutcome) {
            self.state.apply_batch(
                &deferred_batch.batch,
                now,
                &[],
                Some(&mut outcomes),
                &mut CommandDetails::default(),
            );
        }
        self.local.finish_flush(deferred_batch, error.map_or(Ok(&outcomes), Err), now);
    }

    fn used(&self, charge: Charge, now: Now) -> u64 {
        self.exact(&[Charge { cost: 0, ..charge }], now).1[0].fill.used().unwrap()
    }

    fn uncharged(&self, reason: UnchargedReason) -> u64 {
        self.local.stats().uncharged[reason as usize]
    }
}

fn limits() -> impl Strategy<Value = (Quota, ChargeOn, Effect)> {
    let (units, window) = (|| 1..12_u64, || (1..90_u64).prop_map(Nanos::from_secs));
    let aligns = prop::sample::select(&[Align::Clock, Align::First][..]);
    let quota = prop_oneof![
        (units(), window(), units())
            .prop_map(|(units, window, burst)| Quota::bucket(units, window, burst)),
        (units(), window()).prop_map(|(units, window)| Quota::sliding(units, window)),
        (units(), window(), window())
            .prop_map(|(units, window, block)| Quota::lockout(units, window, block)),
        (units(), window(), aligns)
            .prop_map(|(units, window, align)| Quota::fixed(units, window, align)),
        units().prop_map(|units| Ok(daily(units, at(0)))),
        units().prop_map(Quota::cap),
    ];
    let delay = ChargeOn::Delay(MaxDelay::new(Nanos::from_secs(20)));
    let ons = vec![
        ChargeOn::Allow,
        ChargeOn::Allow,
        ChargeOn::Always,
        ChargeOn::Report,
        ChargeOn::Retroactive,
        delay,
    ];
    let effects = prop::sample::select(&[Effect::Enforce, Effect::Enforce, Effect::Shadow][..]);
    (quota, prop::sample::select(ons), effects).prop_map(|(quota, on, effect)| {
        let quota = quota.unwrap();
        let is_supported = matches!(quota, Quota::Bucket(_)) || !matches!(on, ChargeOn::Delay(_));
        (quota, if is_supported { on } else { ChargeOn::Allow }, effect)
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    /// Beside an empty table, private counters decide as the table does, with the same numbers.
    #[test]
    fn private_counters_equal_the_table(
        limits in prop::collection::vec(limits(), 1..4),
        steps in prop::collection::vec((0..8 * SECOND, prop::collection::vec((0..3_usize, 0..4_u64), 1..4), 0..5_u8), 1..40),
    ) {
        let (mut alone, exact, mut nanos) = (Node::new(1 << 20), Node::new(0), 0);
        for (gap, asked, kind) in steps {
            nanos += gap;
            let (now, is_report) = (at_nanos(nanos), kind == 0);
            let charges = asked.iter().filter_map(|(index, cost)| {
                let (quota, on, effect) = *limits.get(*index)?;
                Some(Charge { on, effect, ..charge(*index as u64, quota, *cost) })
            });
            let charges: Vec<Charge> = charges.collect();
            let count_mode = if is_report { CountMode::Report } else { CountMode::Check };
            let (decision, readings, _) = alone.decide(&charges, count_mode, LocalTime { now, is_stale: false });
            if is_report {
                exact.state.table().pin().amend(&charges, Amend::AddCost, &mut DecisionClock::at(now), &mut Vec::new()).unwrap();
                continue;
            }
            let shown = |readings: &[Reading]| -> Vec<_> {
                readings.iter().map(|reading| (reading.fits, reading.remaining(), reading.retry())).collect()
            };
            let expected = exact.exact(&charges, now);
            prop_assert_eq!((decision, shown(&readings)), (expected.0, shown(&expected.1)));
        }
    }

    /// A node admits exactly what its table has left, and a denied request passes once it has
    /// waited.
    #[test]
    fn a_node_goes_on_from_its_table((quota, ..) in limits(), used in 0..12_u64, gap in 0..30_u64) {
        prop_assume!(LocalFallback::can_count(&quota));
        let (mut node, charge, now) = (Node::new(1 << 20), charge(0, quota, 1), at(gap));
        (0..used).for_each(|_| _ = node.exact(&[charge], at(0)));
        let left = node.exact(&[Charge { cost: 0, ..charge }], now).1[0].remaining();
        prop_assert_eq!(node.passes(charge, 30, Resolution::Deferred(None), now) as u64, left);
        let (_, readings, _) = node.decide(&[charge], CountMode::Check, LocalTime { now, is_stale: false });
        let Retry::After(wait) = readings[0].retry() else { panic!("{readings:?}") };
        prop_assert_eq!(node.passes(charge, 1, Resolution::Deferred(None), now.after(wait)), 1);
    }
}

#[test]
fn windows_are_charged_afterwards_and_other_units_only_expire() {
    let (mut node, resolution) = (Node::new(1 << 20), Resolution::Deferred(None));
    let (day, sliding) =
        (charge(0, daily(5, at(0)), 1), charge(1, Quota::sliding(5, MINUTE).unwrap(), 1));
    assert_eq!([day, sliding].map(|charge| node.passes(charge, 3, resolution, at(0))), [3, 3]);
    node.correct(at(1), Some(SubmitError::NoQuorum));
    assert_eq!((node.used(day, at(1)), node.local.stats().pending), (0, 3));
    node.correct(at(2), None);
    assert_eq!([day, sliding].map(|charge| node.used(charge, at(2))), [3, 0]);
    assert_eq!(
        (node.local.stats().charged, node.uncharged(UnchargedReason::UnalignedWindow)),
        (3, 3)
    );
    // Neither counts twice, and neither is forgotten.
    assert_eq!([day, sliding].map(|charge| node.passes(charge, 9, resolution, at(3))), [2, 2]);
}

/// Regression: while a correction was in flight, its units were neither open, nor charged, nor
/// uncharged.
#[test]
fn units_stay_open_until_the_log_has_answered() {
    let (mut node, day) = (Node::new(1 << 20), charge(0, daily(5, at(0)), 1));
    node.passes(day, 3, Resolution::Deferred(None), at(0));
    for (outcome, open) in [(SubmitError::NoQuorum, 3), (SubmitError::UnknownOutcome, 0)] {
        let deferred_batch = node.local.begin_flush(node.state.totals(), at(1), |_| None);
        assert_eq!(node.local.stats().pending, 3);
        node.local.finish_flush(deferred_batch, Err(outcome), at(1));
        assert_eq!(node.local.stats().pending, open);
    }
}

#[test]
fn the_next_incarnation_flushes_what_a_stopped_node_deferred_once() {
    for (customers, stops) in [(1, 1), (3, 2), (2000, 1)] {
        let mut node = Node::new(64 << 20);
        node.state = State::new(100_000, &SEED);
        let day = |customer| charge(customer, daily(5, at(0)), 1);
        let request_count = |customer: u64| customer % 7 + 1;
        for customer in 0..customers {
            node.passes(
                day(customer),
                request_count(customer) as usize,
                Resolution::Deferred(None),
                at(0),
            );
        }

        for _ in 0..stops {
            let stored = node.local.drain_deferred_writes(node.state.totals());
            node.local = LocalFallback::new(64 << 20);
            for batch in &stored {
                node.local.restore_deferred_writes(batch);
            }
        }
        for _ in 0..=customers {
            node.correct(at(1), None);
        }

        for customer in 0..customers {
            let used = node.used(day(customer), at(2));
            assert_eq!(used, request_count(customer).min(5), "a stop keeps all debts");
        }
    }
}

#[test]
fn a_late_charge_goes_to_its_own_window_or_to_none() {
    let minutely = Quota::fixed(5, MINUTE, Align::Clock).unwrap();
    for (quota, later) in [(minutely, 60), (daily(5, at(0)), DAY), (daily(5, at(0)), 3 * DAY)] {
        let mut node = Node::new(1 << 20);
        node.passes(charge(0, quota, 1), 4, Resolution::Deferred(None), at(59));
        node.correct(at(later), None);
        let quota = if later == 60 { quota } else { daily(5, at(later)) };
        assert_eq!(node.used(charge(0, quota, 1), at(later)), 0);
        assert_eq!(
            (node.uncharged(UnchargedReason::WindowEnded), node.local.stats().pending),
            (4, 0)
        );
    }
}

#[test]
fn a_late_charge_with_an_unknown_outcome_is_not_sent_again() {
    let (mut node, day) = (Node::new(1 << 20), charge(0, daily(9, at(0)), 1));
    node.passes(day, 2, Resolution::Deferred(None), at(0));
    node.correct(at(1), Some(SubmitError::UnknownOutcome));
    node.correct(at(2), None);
    assert_eq!((node.used(day, at(2)), node.uncharged(UnchargedReason::UnknownOutcome)), (2, 2));
}

/// Regression: the reservation was dated by the system clock, and its age was measured by the node's
/// time. That time may be 300 s behind, so a reservation that was gone left no gap.
#[test]
fn ending_a_reservation_that_may_be_gone_by_either_clock_leaves_a_gap() {
    let id = crate::session::IdempotencyKey {
        hash: Default::default(),
        request_hash: 1,
        ttl_secs: 600,
        owner: 0,
        is_adjustment: false,
    };
    for (age_secs, has_gap) in [(0, false), (299, false), (300, true), (600, true)] {
        let mut node = Node::new(1 << 20);
        keep(&node, [10, 20]);
        let (charges, span) = (vec![charge(0, daily(5, at(0)), 0)], Span::at(START as u32 + 1000));
        node.local.enqueue_correction(Correction::Revoke { charges, id, span, is_replay: true });
        let flush = node.local.begin_flush(node.state.totals(), at(1000 + age_secs), |_| None);
        let event = TotalsEvent::decode(&mut &flush.batch.payload[..]);
        let gap = Gap { cause: GapCause::InDoubt, span };
        let found = matches!(event, Some(TotalsEvent::Gap(_, found)) if found == gap);
        assert_eq!(found, has_gap, "{age_secs}");
    }
}

#[test]
fn a_reset_ends_fallback_units_and_what_is_deferred() {
    let (mut node, day) = (Node::new(1 << 20), charge(0, daily(5, at(0)), 1));
    assert_eq!(node.passes(day, 9, Resolution::Deferred(None), at(0)), 5);
    node.local.reset(&[day]);
    assert_eq!((node.uncharged(UnchargedReason::Reset), node.local.has_corrections()), (5, false));
    assert!(node.local.has_events(), "no total will have these units");
    assert_eq!(node.passes(day, 9, Resolution::Deferred(None), at(0)), 5);
}

#[test]
fn a_flood_of_new_keys_leaves_a_heavy_key_limited() {
    let (mut node, quota) = (Node::new(200_000), Quota::sliding(3, MINUTE).unwrap());
    let (resolution, mut heavy) = (Resolution::Deferred(None), 0);
    for number in 1..20_000 {
        assert_eq!(node.passes(charge(number, quota, 1), 1, resolution, at(0)), 1);
        heavy += node.passes(charge(0, quota, 1), usize::from(number % 10 == 0), resolution, at(0));
    }
    let LocalStats { counters, evicted, .. } = node.local.stats();
    assert_eq!((heavy, counters + evicted), (3, 20_000));
    assert!(counters < 200_000 / 1000, "{counters}");
    node.local.sweep(at(62));
    assert_eq!((node.local.stats().counters, node.local.stats().evicted), (0, evicted));
}

#[test]
fn a_flood_does_not_evict_the_customers_who_came_before_it() {
    let mut local = LocalFallback::new(2 << 20);
    let quota = Quota::bucket(2, MINUTE, 2).unwrap();
    let time = LocalTime { now: at(0), is_stale: false };
    let mut passes = |number| local.decide_new_key(&charge(number, quota, 1), time).unwrap().fits;
    assert!((0..600).all(|customer| passes(customer) && passes(customer)));
    assert!((1000..7000).all(&mut passes));
    assert!(!(0..600).any(passes));
    assert!(local.stats().evicted > 3000);
}

#[test]
fn deferred_units_beyond_their_memory_are_counted() {
    let mut node = Node::new(20_000);
    (0..1000).for_each(|number| {
        _ = node.passes(charge(number, daily(5, at(0)), 1), 1, Resolution::Deferred(None), at(0))
    });
    let pending = node.local.stats().pending;
    assert!(
        (1..100).contains(&pending) && pending + node.uncharged(UnchargedReason::Dropped) == 1000,
        "{pending}"
    );
}

/// The node starts with the time and the counters of three days ago, and then catches up.
#[test]
fn a_node_that_starts_alone_ignores_its_old_table_and_keeps_what_it_admits() {
    let mut node = Node::new(1 << 20);
    let old = charge(0, daily(5, at(0)), 1);
    node.exact(&[Charge { cost: 5, ..old }], at(0));
    let early = LocalTime { now: at(10), is_stale: true };
    let verdicts = [(); 3].map(|()| node.decide(&[old], CountMode::Check, early).0.verdict);
    assert_eq!(verdicts, [Verdict::Allow; 3]);
    let today = Now { time: at(20).time, ..at(3 * DAY + 500) };
    node.local.sweep(today);
    assert_eq!(node.passes(charge(0, daily(5, today), 1), 9, Resolution::Deferred(None), today), 2);
}

#[test]
fn reports_of_table_and_node_together_begin_a_block() {
    let (mut node, quota) =
        (Node::new(1 << 20), Quota::lockout(3, MINUTE, Nanos::from_secs(600)).unwrap());
    node.exact(&[charge(0, quota, 2)], at(0));
    let login = Charge { on: ChargeOn::Report, ..charge(0, quota, 1) };
    node.decide(&[login], CountMode::Report, LocalTime { now: at(30), is_stale: false });
    let passes =
        [31, 629, 631].map(|second| node.passes(login, 1, Resolution::Deferred(None), at(second)));
    assert_eq!(passes, [0, 0, 1]);
}

#[test]
fn a_new_rate_keeps_the_units_of_a_private_bucket() {
    let bucket = |units| charge(0, Quota::bucket(units, Nanos::from_secs(DAY), units).unwrap(), 1);
    let mut node = Node::new(1 << 20);
    let passes =
        [20, 50, 10].map(|units| node.passes(bucket(units), 99, Resolution::Deferred(None), at(0)));
    assert_eq!(passes, [20, 30, 0]);
}

/// Lets limits 1 and 2 keep their totals in these series.
fn keep(node: &Node, series: [u64; 2]) {
    let kept = (1..).zip(series).map(|(limit, id)| RetainedLimit {
        limit: LimitId(limit),
        id: SeriesId(id),
        series: Series { keep: 40 * DAY as u32, ..Series::default() },
        charged_since: None,
    });
    node.state.totals_writer().set_retained_limits(kept.collect(), START as u32);
}

/// Returns the first epoch's numbering, in which the id `limit` has passed to another limit.
fn reusing(limit: u16) -> LimitNumbering {
    let reused_in = alloc::sync::Arc::new([(LimitId(limit), LimitIdEpoch(1))].into());
    LimitNumbering { epoch: LimitIdEpoch(1), reused_in }
}

#[test]
fn no_debt_reaches_the_limit_that_has_since_got_its_number() {
    for place in ["queue", "log", "disk"] {
        let mut node = Node::new(1 << 20);
        let on = |limit, key| Charge { limit: LimitId(limit), ..charge(key, daily(5, at(0)), 1) };
        let restart = |node: &mut Node| {
            let stored = node.local.drain_deferred_writes(node.state.totals());
            node.local = LocalFallback::new(1 << 20);
            node.local.sync_numbering(&reusing(1));
            stored.iter().for_each(|batch| node.local.restore_deferred_writes(batch));
        };
        keep(&node, [10, 20]);
        node.passes(on(1, 0), 1, Resolution::Deferred(None), at(0));
        node.passes(on(1, 1), 1, Resolution::Uncharged(UnchargedReason::Dropped), at(0));
        node.passes(on(2, 2), 1, Resolution::Deferred(None), at(0));

        match place {
            "queue" => node.local.sync_numbering(&reusing(1)),
            "disk" => restart(&mut node),
            _ => {
                let deferred_batch = node.local.begin_flush(node.state.totals(), at(1), |_| None);
                node.local.sync_numbering(&reusing(1));
                node.local.finish_flush(deferred_batch, Err(SubmitError::StalePolicy), at(1));
            }
        }
        keep(&node, [30, 20]);
        node.passes(on(1, 3), 1, Resolution::Deferred(None), at(1));
        restart(&mut node);
        node.correct(at(2), None);

        let totals = node.state.totals();
        let series = [0, 1, 2, 3].map(|at| totals.with_customer(key(at), |found| found.series.0));
        assert_eq!(series, [None, None, Some(20), Some(30)], "{place}");
        assert_eq!(totals.head().series[&SeriesId(30)].record.gaps.all(), [], "{place}");
    }
}

#[test]
fn deferred_writes_leave_a_gap_on_a_limit_that_has_lost_its_number_and_is_back() {
    let mut node = Node::new(1 << 20);
    keep(&node, [10, 20]);
    node.passes(charge(0, daily(5, at(0)), 1), 1, Resolution::Deferred(None), at(500));
    keep(&node, [30, 20]);
    keep(&node, [10, 20]);
    node.local.sync_numbering(&reusing(1));
    node.correct(at(501), None);

    let gap = Gap { cause: GapCause::InDoubt, span: Span::at(START as u32 + 500) };
    assert!(node.state.totals().head().series[&SeriesId(10)].record.gaps.all().contains(&gap));
}

/// A request on `bucket = "10/s burst 3", delay = "1s"`.
fn waiting() -> Charge {
    let second = Nanos::from_secs(1);
    let on = ChargeOn::Delay(MaxDelay::new(second));
    Charge { on, ..charge(0, Quota::bucket(10, second, 3).unwrap(), 1) }
}

/// Regression: a fallback unit refilled while its request was still waiting behind the table's
/// queue, so all requests that arrived during that wait got the same start time.
#[test]
fn local_delays_follow_those_of_the_table_one_by_one() {
    let mut node = Node::new(1 << 20);
    (0..10).for_each(|_| _ = node.exact(&[waiting()], at(0)));
    for tenth in 0..30 {
        let time = LocalTime { now: at_nanos(tenth * SECOND / 10), is_stale: false };
        node.local.sweep(time.now);
        let (.., withdrawn) = node.decide(&[waiting()], CountMode::Check, time);
        node.local.reconcile(withdrawn, Resolution::Withdrawn, time.now);
        let (decision, ..) = node.decide(&[waiting()], CountMode::Check, time);
        assert_eq!(decision.delay, Nanos::from_millis(800), "request {tenth}");
    }
}

proptest! {
    /// Whatever the log does meanwhile, the requests that a node admits start within the bucket.
    #[test]
    fn local_starts_keep_to_the_bucket(
        steps in prop::collection::vec((0..SECOND / 8, 0..6_u8), 1..120),
    ) {
        let (mut node, mut nanos, mut starts) = (Node::new(1 << 20), 0, Vec::new());
        for (gap, kind) in steps {
            nanos += gap;
            let time = LocalTime { now: at_nanos(nanos), is_stale: false };
            node.local.sweep(time.now);
            if kind == 0 {
                (0..5).for_each(|_| _ = node.exact(&[waiting()], time.now));
            }
            let (decision, _, admission) = node.decide(&[waiting()], CountMode::Check, time);
            starts.extend((decision.verdict == Verdict::Allow).then(|| nanos + decision.delay.get()));
            if kind == 1 && node.exact(&[waiting()], time.now).0.verdict == Verdict::Allow {
                node.local.reconcile(admission, Resolution::Charged, time.now);
            }
        }
        prop_assert!(starts.is_sorted());
        let mut full_at = 0;
        for start in starts {
            full_at = start.max(full_at) + SECOND / 10;
            prop_assert!(full_at - start <= 3 * SECOND / 10);
        }
    }
}

proptest! {
    #[test]
    fn the_shortcut_for_a_new_key_equals_the_general_path(
        kind in 0..4_usize,
        checks in proptest::collection::vec((0..40_u64, 1..=6_u64, 0..3 * SECOND), 1..200),
    ) {
        // The memory holds about half of the keys, so both paths must also evict alike.
        let mut general = Node::new(16 << 10);
        let mut short = LocalFallback::new(16 << 10);
        let mut nanos = 0;
        for (number, cost, step) in checks {
            nanos += step;
            let time = LocalTime { now: at_nanos(nanos), is_stale: false };
            let quota = [
                Quota::bucket(6, MINUTE, 6).unwrap(),
                Quota::sliding(6, MINUTE).unwrap(),
                Quota::fixed(6, MINUTE, Align::Clock).unwrap(),
                daily(6, time.now),
            ][kind];
            let charge = charge(number, quota, cost);

            let (decision, readings, admission) = general.decide(&[charge], CountMode::Check, time);
            general.local.record_decision(decision.verdict);
            let resolution = Resolution::Uncharged(UnchargedReason::NoCapacity);
            general.local.reconcile(admission, resolution, time.now);

            prop_assert_eq!(short.decide_new_key(&charge, time), Some(readings[0]));
            prop_assert_eq!(decision.binding, Some(0));
            prop_assert_eq!(short.stats(), general.local.stats());
        }
    }
}
