//! Tests that a denial's retry time is exact: a retry at that time is allowed, and an earlier one
//! is denied.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use tollkeeper_engine::decision::{Retry, Verdict};
use tollkeeper_engine::local::LocalFallback;
use tollkeeper_engine::test_effort::tiered;
use tollkeeper_engine::time::SECOND;

use crate::testing::Policy;

use super::{Caller, policy};

/// The kinds to which time gives units back. `FEW` and `MORE` stand for numbers.
const TIMED: &[&str] = &[
    "bucket = 'FEW/min'",
    "bucket = '7/hour burst MORE'",
    "bucket = '3/s burst FEW'",
    "sliding = 'FEW/min'",
    "sliding = 'FEW/10s, MORE/hour'",
    "fixed = 'FEW/min'",
    "fixed = 'FEW/min, MORE/day', align = 'first'",
    "calendar = 'MORE/day'",
    "calendar = 'FEW/day, MORE/month'",
];

const CHARGES: &[&str] = &["allowed", "always", "always", "debt", "reported"];

/// Limits that not every `charge` suits.
const OTHERS: &[&str] = &[
    "sliding = 'MORE/min', block = '10min'",
    "sliding = 'MORE/min', block = '10min', charge = 'always'",
    "sliding = 'FEW/hour', block = '5s', charge = 'always'",
    "sliding = 'MORE/min', block = '10min', charge = 'debt'",
    "bucket = 'FEW/min', delay = '20s'",
    "fixed = 'FEW/day', charge = 'always', mode = 'shadow'",
    "cap = MORE",
    "level = 1FEW",
    "concurrent = MORE, lease = '30s'",
    "prepaid = true, charge = 'debt'",
];

/// The text of a limit called `NAME`, or of a chain that begins with it.
fn limit() -> impl Strategy<Value = String> {
    let timed = (select(TIMED), select(CHARGES))
        .prop_map(|(kind, charge)| vec![format!("{kind}, charge = '{charge}'")]);
    let other = select(OTHERS).prop_map(|kind| vec![kind.to_owned()]);
    let chain = (select(TIMED), select([TIMED, &["level = FEW", "prepaid = true"]].concat()))
        .prop_map(|(first, next)| vec![format!("{first}, otherwise = 'NAME_1'"), next.to_owned()]);
    let split =
        (select(vec!["calendar = 'FEW/day'", "prepaid = true"]), select(vec!["allowed", "debt"]))
            .prop_map(|(next, charge)| {
                let links = ["calendar = 'FEW/day', split = true, otherwise = 'NAME_1'", next];
                links.map(|link| format!("{link}, charge = '{charge}'")).to_vec()
            });

    let links = prop_oneof![4 => timed, 2 => other, 1 => chain, 2 => split];
    (links, 2..6_u64, 0..8_u64).prop_map(|(links, few, extra)| {
        let mut text = String::new();
        for (rank, link) in links.iter().enumerate() {
            let per = if link.starts_with("cap") { "" } else { "per = ['user']," };
            text += &format!("limit.NAME_{rank} = {{ {per} meter = 'units', {link} }}\n");
        }
        text.replace("FEW", &few.to_string()).replace("MORE", &(few + extra).to_string())
    })
}

/// A request, and the time since the one before it.
#[derive(Clone, Copy, Debug)]
struct Step {
    pause: u64,
    cost: u64,
}

fn step() -> impl Strategy<Value = Step> {
    let pause = prop_oneof![Just(0), 0..2 * SECOND, 0..50 * SECOND];
    (pause, select(vec![0, 1, 1, 1, 2, 2, 3])).prop_map(|(pause, cost)| Step { pause, cost })
}

/// A caller that has sent these requests. An attempt may be charged, so each attempt needs its own
/// caller.
fn after<'p>(policy: &'p Policy, steps: &[Step], is_local: bool) -> Caller<'p> {
    let mut caller =
        Caller { local: is_local.then(|| LocalFallback::new(1 << 20)), ..Caller::new(policy) };
    for step in steps {
        caller.nanos += step.pause;
        caller.check(step.cost);
    }
    caller
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: tiered(300, 3_000, 30_000),
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_wait_of_a_denial_is_exact_for_every_mix_of_limits(
        limits in prop::collection::vec(limit(), 1..4),
        steps in prop::collection::vec(step(), 4..12),
        may_be_local in prop::bool::weighted(0.4),
    ) {
        let named = limits.iter().zip(["a", "b", "c"]).map(|(text, name)| text.replace("NAME", name));
        let text: String = named.collect();
        let policy = policy(&text);
        let needs_log = ["level", "concurrent", "prepaid"].iter().any(|kind| text.contains(kind));
        let is_local = may_be_local && !needs_log;

        let mut caller = after(&policy, &[], is_local);
        for (index, step) in steps.iter().enumerate() {
            caller.nanos += step.pause;
            let reply = caller.check(step.cost);
            let header = caller.header(&reply, "Retry-After");
            let retry = reply.decision.binding.map(|binding| reply.readings[binding].retry());
            let Some(Retry::After(wait)) = retry else {
                prop_assert_eq!(header, None);
                prop_assert!(reply.decision.verdict == Verdict::Allow || retry != Some(Retry::Now));
                continue;
            };

            let seconds: u64 = header.unwrap().parse().unwrap();
            prop_assert_eq!(seconds, wait.as_secs_ceil());
            // Nobody knows when the holders of permits give them back.
            if reply.readings.iter().any(|reading| matches!(reading.retry(), Retry::OnOthers(Some(_)))) {
                continue;
            }

            for pause in [wait.get() - 1, wait.get(), seconds * SECOND] {
                let mut twin = after(&policy, &steps[..=index], is_local);
                twin.nanos += pause;
                let passes = twin.check(step.cost).decision.verdict == Verdict::Allow;
                prop_assert_eq!(passes, pause >= wait.get(), "step {} of\n{}", index, text);
            }
        }
    }
}

#[test]
fn the_reply_names_the_window_that_the_denial_has_drained() {
    let policy = policy(
        "limit.a = { fixed = '3/min, 5/day', align = 'first', charge = 'always' }
        headers.from.binding = ['a']
        headers.denied.Wait = '{binding.window} {from.window} {retry_after}'",
    );
    let mut caller = Caller::new(&policy);
    for expected in [None, None, None, Some("minute minute 60"), Some("day day 86400")] {
        let reply = caller.check(1);
        assert_eq!(caller.header(&reply, "Wait"), expected);
    }
}

#[test]
fn the_advice_for_permits_is_not_shorter_than_the_wait_of_another_limit() {
    let policy = policy(
        "limit.a = { concurrent = 1, lease = '1hour', retry_after = '5s' }
        limit.b = { bucket = '1/min' }",
    );
    let mut caller = Caller::new(&policy);
    for (second, expected) in [(0, None), (10, Some("50")), (58, Some("5"))] {
        caller.nanos = second * SECOND;
        let reply = caller.check(1);
        assert_eq!(caller.header(&reply, "Retry-After"), expected);
    }
}

#[test]
fn a_split_chain_that_a_denied_debt_has_drained_waits_for_its_window() {
    let policy = policy(
        "limit.a = { bucket = '2/s' }
        limit.b = { calendar = '2/day', charge = 'debt', split = true, otherwise = 'c' }
        limit.c = { calendar = '2/day', charge = 'debt' }",
    );
    for is_local in [false, true] {
        let mut caller = after(&policy, &[], is_local);
        for expected in [None, None, Some("1"), Some("120")] {
            let reply = caller.check(1);
            assert_eq!(caller.header(&reply, "Retry-After"), expected);
        }
    }
}
