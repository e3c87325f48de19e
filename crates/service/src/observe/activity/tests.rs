//! Tests of offender tracking, traffic statistics, forecasts and webhook events, in simulated time.

use std::collections::HashMap;

use proptest::prelude::*;
use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::kinds::Fill;
use tollkeeper_engine::quota::{Align, Quota};
use tollkeeper_engine::test_effort::{test_effort, tiered};
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel, Protocol};
use tollkeeper_policy::{BUILT_IN, Context, Policy, Request, Subject};

use crate::{RedisState, WebhookEvents};

use super::forecast::Forecasts;
use super::offenders::Offenders;
use super::*;

const SEED: Seed = Seed::new([7; 16]);

/// A counter of 1,000 an hour in its first window.
fn window(used: u64, seconds_left: u64) -> Reading {
    let quota = Quota::fixed(1000, Nanos::from_secs(3600), Align::Clock).unwrap();
    let fill = Fill::Window { used, opened: 1, ends_after: Nanos::from_secs(seconds_left) };
    Reading {
        quota,
        fill,
        cost: 1,
        fits: true,
        is_drained: false,
        effect: Effect::Enforce,
        max_delay: Default::default(),
    }
}

fn charge(limit: u16, key: u64) -> Charge {
    Charge::new(Key::from_words([0, key]), window(0, 0).quota, 1, LimitId(limit))
}

/// A node with two threads.
struct Node {
    policy: Policy,
    offenders: Offenders,
    threads: [OffenderRecorder; 2],
}

impl Node {
    fn new() -> Self {
        let (policy, offenders) =
            (Policy::compile(&[BUILT_IN], &SEED).unwrap(), Offenders::default());
        Self { policy, threads: [offenders.recorder(), offenders.recorder()], offenders }
    }

    fn record(&mut self, thread: u64, charge: Charge, reading: Reading) {
        let subject =
            || self.policy.handles()[0].subject(&charge, &Request::default(), &Context::default());
        self.threads[thread as usize % 2].record(&charge, &reading, &subject);
    }

    fn deny(&mut self, thread: u64, limit: u16, key: u64) {
        self.record(thread, charge(limit, key), Reading { fits: false, ..window(1000, 1) });
    }

    /// Counts an allowed check, and returns whether it was sampled.
    fn check(&mut self, key: u64) -> bool {
        let is_due = self.threads[0].is_sample_due();
        if is_due {
            let subject = |_, charge: &Charge| {
                self.policy.handles()[0].subject(charge, &Request::default(), &Context::default())
            };
            self.threads[0].record_sample(&mut [charge(1, key)].iter().enumerate(), &subject);
        }
        is_due
    }

    /// Returns each key that stands out, with its estimated checks.
    fn busiest(&self) -> Vec<(u64, u64)> {
        let top = self.offenders.summary(Lookback::Minute, Ranking::Busiest).top(None);
        let listed = top.offenders.into_iter().filter(Offender::is_significant);
        listed.map(|offender| (offender.key, offender.score - offender.error)).collect()
    }

    fn collect(&mut self, second: u64) {
        self.threads.iter_mut().for_each(OffenderRecorder::end_batch);
        self.offenders.collect(second);
    }

    fn denied(&self, span: Lookback, limit: Option<u16>) -> TopList {
        self.offenders.summary(span, Ranking::Denied).top(limit.map(LimitId))
    }
}

/// Numbers from 1 to `keys`. The chance of `k` is proportional to `1 / k`.
fn zipf(keys: u64, mut seed: u64) -> impl Iterator<Item = u64> {
    let mut uniform = move || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 11) as f64 / (1_u64 << 53) as f64
    };
    // This draws `k` with a chance proportional to ln(1 + 1/k), and rejects what is too much.
    let draw = move || {
        let key = ((keys + 1) as f64).powf(uniform()).floor();
        (uniform() * key * (1.0 / key).ln_1p() <= core::f64::consts::LN_2).then_some(key as u64)
    };
    core::iter::repeat_with(draw).flatten()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_effort(12, 200)))]

    /// This also holds if the node collects in the middle of a batch, and if a summary cannot hold
    /// all limits.
    #[test]
    fn counts_are_never_too_low_and_their_errors_are_known(
        seed: u64,
        keys in 1..100_000_u64,
        limits in prop::sample::select(vec![1, 3, 40, 4000]),
        each_second in 1000..20_000_u64,
        each_batch in 1..5000_u64,
    ) {
        let (mut nodes, mut truth) = ([Node::new(), Node::new(), Node::new()], HashMap::new());
        for (number, key) in (0..40_000).zip(zipf(keys, seed)) {
            let node = &mut nodes[number as usize % 3];
            node.deny(number, (key % limits) as u16, key);
            *truth.entry(key).or_insert(0) += 1;
            if number % each_batch == 0 {
                node.threads[number as usize % 2].end_batch();
            }
            if number % each_second == 0 {
                nodes.iter().for_each(|node| node.offenders.collect(number / each_second));
            }
        }
        nodes.iter_mut().for_each(|node| node.collect(59));
        for span in Lookback::ALL {
            let top = TopList::merge(Ranking::Denied, &nodes.each_ref().map(|node| node.denied(span, None)));
            for (key, count) in &truth {
                let listed = top.offenders.iter().find(|offender| offender.key == *key);
                let range = listed.map_or(0..=top.floor, |offender| offender.score - offender.error..=offender.score);
                prop_assert!(range.contains(count), "{key} has {count}, not {range:?}");
            }
        }
    }
}

#[test]
#[allow(clippy::print_stdout, reason = "its figures are worth reading")]
fn the_top_20_of_ten_million_keys_are_found_in_8_mb() {
    let (mut node, mut truth, mut bytes) = (Node::new(), [0_u64; 100], 0);
    let (denials, mut keys) = (tiered(500_000, 2_000_000, 100_000_000), zipf(10_000_000, 1));
    // These seconds fill every slice of every span.
    let seconds = (0..144).map(|step| step * 600).chain(86_400..86_470).collect::<Vec<_>>();
    for second in &seconds {
        for (thread, key) in (0..).zip(keys.by_ref().take(denials / seconds.len())) {
            node.deny(thread, 1, key);
            node.record(thread, charge(1, key << 32), window(501 + key % 500, 1));
            truth.get_mut(key as usize).into_iter().for_each(|count| *count += 1);
        }
        node.collect(*second);
        bytes = bytes.max(node.offenders.bytes());
    }
    let mut expected: Vec<u64> = (1..100).collect();
    expected.sort_by_key(|key| core::cmp::Reverse(truth[*key as usize]));
    let top = &node.denied(Lookback::Day, None).offenders[..20];
    println!(
        "{denials} denials, {bytes} bytes, the 20th has {} with error {}",
        top[19].score, top[19].error
    );
    assert_eq!(top.iter().map(|offender| offender.key).collect::<Vec<_>>(), expected[..20]);
    assert!(bytes < 8_000_000, "{bytes}");
}

#[test]
fn an_attack_on_one_limit_does_not_hide_the_offenders_of_another() {
    let mut node = Node::new();
    node.deny(0, 2, 0);
    zipf(1_000_000, 1).take(100_000).for_each(|key| node.deny(0, 1, key));
    node.collect(0);
    let [only] = node.denied(Lookback::Minute, Some(2)).offenders[..] else { panic!() };
    assert_eq!((only.score, only.error), (1, 0));
}

#[test]
fn nobody_stands_out_if_all_are_denied_alike() {
    let mut node = Node::new();
    (0..100_000).for_each(|key| node.deny(0, 1, key));
    (0..50).for_each(|_| node.deny(0, 1, 7));
    node.collect(0);
    let listed = node.denied(Lookback::Minute, None).offenders.into_iter();
    assert_eq!(
        listed.filter(Offender::is_significant).map(|offender| offender.key).collect::<Vec<_>>(),
        [7]
    );
}

#[test]
fn light_traffic_is_counted_exactly_even_after_a_flood() {
    let mut node = Node::new();
    (0..100_000).for_each(|_| _ = node.check(1));
    (0..80).for_each(|second| node.collect(second));
    for second in 80..90 {
        (0..30).for_each(|number| _ = node.check(if number < 20 { 7 } else { 8 }));
        node.collect(second);
    }
    assert_eq!(node.busiest(), [(7, 200), (8, 100)]);
}

/// The hot keys recur with periods that a fixed stride would always hit or always miss.
#[test]
fn a_small_sample_finds_the_busiest_keys_among_a_million_others() {
    let mut node = Node::new();
    let mut samples = 0;
    for second in 0..20 {
        for number in second * 64_000..(second + 1) * 64_000 {
            let key = match (number % 8, number % 64) {
                (1, _) => 1,
                (_, 0) => 2,
                _ => 100 + number,
            };
            samples += u64::from(node.check(key));
        }
        node.collect(second);
    }

    assert!(samples < 1_280_000 / 200, "{samples} samples");
    assert!(node.offenders.bytes() < 2_000_000);
    let busiest = node.busiest();
    assert!(matches!(busiest[..], [(1, 144_000..176_000), (2, 15_000..25_000), ..]), "{busiest:?}");
    assert!(busiest[2..].iter().all(|(_, checks)| *checks < 1000), "{busiest:?}");
}

#[test]
fn each_span_forgets_what_is_older() {
    let mut node = Node::new();
    node.deny(0, 1, 7);
    for (second, listed) in
        [(9, [1, 1, 1]), (69, [1, 1, 1]), (70, [0, 1, 1]), (4200, [0, 0, 1]), (100_800, [0; 3])]
    {
        node.collect(second);
        assert_eq!(Lookback::ALL.map(|span| node.denied(span, None).offenders.len()), listed);
    }
}

#[test]
fn the_nearest_keys_stay_listed_however_many_are_equally_near() {
    let mut node = Node::new();
    for key in 0..10_000 {
        node.record(key, charge(1, key << 32), window(if key == 77 { 950 } else { 900 }, 1));
    }
    node.collect(0);
    let top = node.offenders.summary(Lookback::Hour, Ranking::Nearest).top(None).offenders;
    assert_eq!((top[0].key >> 32, top[0].percent(), top[50].percent()), (77, 95, 90));
}

#[test]
fn the_percentage_from_memory_covers_ten_seconds_and_weighs_nodes_by_their_checks() {
    let (cells, policy) = (Cells::new(), Policy::compile(&[BUILT_IN], &SEED).unwrap());
    let (worker, mut traffic) =
        (cells.register_worker(Protocol::Binary), traffic::Traffic::default());
    assert_eq!(ShareUsage::percent([traffic.share_usage()].into_iter()), None);
    for second in 0..30 {
        (0..4).for_each(|_| _ = worker.record_check(0, OutcomeLabel::Allow));
        worker.record_check(0, OutcomeLabel::Deny);
        worker.share_decisions(0).add(if second < 20 { 1 } else { 3 });
        traffic.observe(&cells, &RedisState::new(), &policy, Nanos::from_secs(second));
    }
    let own = traffic.share_usage();
    assert_eq!(own, ShareUsage { allowed: 40, from_memory: 30 });
    let other = ShareUsage { allowed: 160, from_memory: 0 };
    assert_eq!(ShareUsage::percent([own, other].into_iter()), Some(15.0));
}

#[test]
fn a_forecast_follows_the_present_rate_or_else_that_of_the_window() {
    let mut forecasts = Forecasts::default();
    let mut predict = |second: u64, used| {
        forecasts.record_and_predict(
            Key::NONE,
            &window(used, 3600 - second),
            Timestamp::from_nanos(second * SECOND),
        )
    };
    assert_eq!(predict(100, 0), Forecast::Unknown);
    assert_eq!(predict(102, 0), Forecast::Unknown);
    assert_eq!(predict(110, 0), Forecast::Lasts);
    // The average of the window would last, but says nothing about the present.
    assert_eq!(predict(1000, 100), Forecast::Unknown);
    assert_eq!(predict(1010, 200), Forecast::RunsOutNs(80 * SECOND));
    assert_eq!(predict(1500, 500), Forecast::RunsOutNs(1500 * SECOND));
    assert_eq!(predict(1501, 1000), Forecast::RunsOutNs(0));
}

#[test]
fn a_webhook_event_has_one_id_for_each_subject_share_and_window() {
    let ids = || {
        let webhook_events = WebhookEvents::new(&SEED);
        let queue = webhook_events.subscribe();
        for (key, opened) in [(1, 1), (2, 1), (1, 2)] {
            for used in 0..=1000 {
                let reading = Reading {
                    max_delay: Default::default(),
                    fill: Fill::Window { used, opened, ends_after: Nanos::ZERO },
                    ..window(0, 0)
                };
                webhook_events.check_thresholds(
                    &[80, 100],
                    &charge(1, key),
                    &reading,
                    Now::default(),
                    &Subject::default,
                );
            }
        }
        let sent: Vec<_> = queue.try_iter().collect();
        assert_eq!(
            sent.iter().map(|webhook_event| webhook_event.reading.remaining()).collect::<Vec<_>>(),
            [200, 0].repeat(3)
        );
        sent.iter().map(|webhook_event| webhook_event.id).collect::<std::collections::BTreeSet<_>>()
    };
    let [at_one_node, at_another] = [ids(), ids()];
    assert_eq!((at_one_node.len(), at_one_node), (6, at_another));
}

#[test]
fn a_webhook_event_that_finds_the_queue_full_comes_with_the_next_request() {
    let webhook_events = WebhookEvents::new(&SEED);
    let queue = webhook_events.subscribe();
    let rounds = [(); 3].map(|()| {
        for key in 0..4500 {
            webhook_events.check_thresholds(
                &[80],
                &charge(1, key),
                &window(900, 1),
                Now::default(),
                &Subject::default,
            );
        }
        queue.try_iter().count()
    });
    assert_eq!(rounds, [4096, 404, 0]);
}
