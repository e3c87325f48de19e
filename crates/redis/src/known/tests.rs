//! Tests of the known scripts, including a comparison with the frozen programs of older log
//! formats. `tests/redis/replies.py` compares them with the original Lua running in Redis.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::state::State;
use tollkeeper_engine::store::{QuotaUsage, ValueKind};
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};

use crate::budget::WorkBudget;
use crate::staged_writes::{StagedWrites, with_staged_writes};

use super::*;

/// A node whose clock the test moves.
struct Node {
    state: State,
    now: Now,
}

impl Node {
    /// Wall time is `phase` microseconds past a whole second when cluster time is at a whole
    /// second.
    fn new(phase: u64) -> Self {
        let utc = UtcTime::from_nanos((1_800_000_000_000_000 + phase) * 1000);
        let now = Now::new(Timestamp::from_nanos(77_000_000_000), utc);
        Self { state: State::new(16, &Seed::new([3; 16])), now }
    }

    fn wait(&mut self, millis: u64) {
        self.now = self.now.after(Nanos::from_millis(millis));
    }

    fn old(&self, line: &str) -> (Reply, Option<QuotaUsage>) {
        let outcome = self.state.store_mut().apply_call(&call_of(line), self.now, u64::MAX);
        (reply_from_result(outcome.reply), outcome.usage)
    }

    fn native(&self, line: &str) -> (Reply, Option<QuotaUsage>) {
        self.with_staged(|staged| {
            let call = call_of(line);
            staged.limiter = call.project;
            run(&call, staged)
        })
    }

    fn with_staged<T>(&self, run: impl FnOnce(&mut StagedWrites<'_>) -> T) -> T {
        with_staged_writes(&self.state, self.now, |staged| {
            let result = run(staged);
            assert_eq!(staged.budget.exceeded(), None);
            result
        })
    }

    /// The reply in RESP2, with blanks for line breaks.
    fn request(&self, line: &str) -> String {
        let mut out = Vec::new();
        self.native(line).0.write(Default::default(), &mut out);
        String::from_utf8(out).unwrap().replace("\r\n", " ").trim_end().to_owned()
    }

    /// Stores a key as an unknown script would, for a minute.
    fn put(&self, name: &str, kind: ValueKind, items: &str) {
        self.with_staged(|staged| {
            let key = staged.open(name.as_bytes());
            staged.limiter = RedisLimiter::SCRIPTS.number();
            staged.create(key, kind);
            staged.splice(key, 0..0, &items.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            staged.set_expiry(key, Some(staged.millis() + 60_000));
        });
    }

    fn items(&self, name: &str) -> String {
        self.with_staged(|staged| {
            let key = staged.open(name.as_bytes());
            String::from_utf8(staged.items(key).range(0..99).collect::<Vec<_>>().join(&b' '))
                .unwrap()
        })
    }

    /// What `usage` shows of a key: its project, its quota, and what it has used.
    fn usage(&self, name: &str) -> Option<(u8, Option<u64>, u64)> {
        let store = self.state.store();
        let entry = store.get(store.location(0, name.as_bytes()), 0, name.as_bytes())?;
        let shown = (entry.project(), entry.quota(), entry.used(self.now.time));
        entry.is_live(self.now.time).then_some(shown)
    }
}

/// The call of a line such as `fixed key , 60 1`: a program's name, the keys, and the arguments.
fn call_of(line: &str) -> Call<'_> {
    let (name, rest) = line.split_once(' ').unwrap();
    let row = TABLE.lines().find(|row| row.split_whitespace().nth(1) == Some(name)).unwrap();
    let [keys, arguments]: [Vec<_>; 2] = <[&str; 2]>::from(rest.split_once(',').unwrap())
        .map(|words| words.split_whitespace().map(str::as_bytes).collect());
    KnownScript::from_hash(&row.as_bytes()[..40])
        .unwrap()
        .call(Inputs { keys: &keys, arguments: &arguments })
        .unwrap()
}

/// The calls of each limiter. `W` and `S` are the window in milliseconds and in seconds, `Q` is the
/// quota, `C` the cost, `F` and `B` are flags, and `T` is the window's start by the caller's clock.
#[rustfmt::skip]
const LIMITERS: &[&[&str]] = &[
    &["express k , W", "express-4.2.3 k , B W", "express-4.2.1 k , B W", "express-3 k , B W", "express-read k ,"],
    &["flexible k , C S Q", "flexible k , -1 S Q"],
    &["fastify k , W Q F false", "fastify k , W Q false F", "fastify-10.2 k , W Q false F", "fastify-10 k , W Q F",
      "fastify-8 k , W Q 2 F", "fastify-read k ,", "fastify-refund k , W"],
    &["throttler k block , name W Q 750", "throttler k block , name W Q W", "throttler-0.3 k , W"],
    &["fixed k , S C", "fixed-2.1 k , S"],
    &["moving k , 0 Q S C", "moving k , 0 Q S C", "moving-2.1 k , 0 Q S", "moving-read k , T Q",
      "moving-read-3.10 k , T Q", "moving-read-2.1 k , T Q"],
    &["sliding last k , Q S C", "sliding last k , Q S C", "sliding-read last k , S"],
    &["traefik k , 0.0000007 Q S 0 500000", "traefik k , 0.000003 Q 9 0 0"],
    &["spring k stamp , 1 Q 0 C", "spring k ktimestamp , 0.7 Q 0 C"],
];

proptest! {
    #[test]
    fn native_paths_decide_as_the_frozen_programs_whenever_the_keys_are_converted(
        limiter in select(LIMITERS),
        (seconds, quota, phase) in (0..4_u64, 0..40_u64, 0..1_000_000_u64),
        (is_odd, converted_at) in (any::<bool>(), 0..60_usize),
        steps in vec((0..42_usize, select(&[0, 1, 1, 2, 3, 30][..]), 0..4_u8,
            prop_oneof![3 => Just(0), 2 => Just(250), 2 => 0..400_u64, 1 => 0..3000_u64]), 1..90),
    ) {
        // Spring's tokens come at whole seconds, which the old program took from cluster time.
        let is_spring = limiter[0].starts_with("spring");
        let mut nodes = [0; 2].map(|_| Node::new(if is_spring { 0 } else { phase }));
        for (step, (choice, cost, flag, pause)) in steps.into_iter().enumerate() {
            nodes.iter_mut().for_each(|node| node.wait(pause));
            let [old, new] = &nodes;
            let choice = if is_spring { is_odd.into() } else { choice % limiter.len() };
            let words = limiter[choice].split(' ').map(|word| match word {
                "W" => (seconds * 1000).to_string(),
                "S" => seconds.to_string(),
                "Q" => quota.to_string(),
                "C" => cost.to_string(),
                "F" => (flag == 0).to_string(),
                "B" => u8::from(flag == 0).to_string(),
                "T" => format!("170000{flag}000.25"),
                _ => word.to_owned(),
            });
            let line = words.collect::<Vec<_>>().join(" ");
            let found = if step < converted_at { new.old(&line) } else { new.native(&line) };
            prop_assert_eq!(found, old.old(&line), "step {}: {}", step, line);
            let [old, new] = [old, new].map(|node| node.usage("k").filter(|of| of.2 > 0));
            prop_assert_eq!(new, old, "step {}: {}", step, line);
        }
    }

    #[test]
    fn any_stored_value_gets_a_reply(
        limiter in select(LIMITERS),
        kind in select(&[ValueKind::String, ValueKind::List, ValueKind::Hash][..]),
        items in vec(select(&["1", "-2.5", "x", "nan", "inf", "-inf", "1e300", "9223372036854775807"][..]), 4),
        number in select(&["1", "-1", "0", "9000000000000000000", "-9000000000000000000"][..]),
    ) {
        for line in limiter {
            let node = Node::new(0);
            for name in ["k", "last", "block", "stamp"] {
                node.put(name, kind, &items[..if kind == ValueKind::String { 1 } else { 4 }].join(" "));
            }
            let line = line.replace(['W', 'S', 'Q', 'T'], number).replace('C', "1");
            prop_assert!(!node.request(&line).is_empty());
        }
    }
}

#[test]
fn each_script_in_the_table_has_a_program() {
    for line in TABLE.lines().filter(|line| !line.starts_with('#')) {
        assert!(
            KnownScript::from_line(line).is_some_and(|script| script.hash.len() == 40),
            "{line}"
        );
    }
}

#[test]
fn the_second_key_of_spring_is_not_in_the_bytes_of_its_call() {
    let [mut one, mut two] = [Vec::new(), Vec::new()];
    call_of("spring a.tokens , 1 5 0 1").encode(&mut one);
    call_of("spring a.tokens a.timestamp , 1 5 0 1").encode(&mut two);
    assert_eq!(one, two);
}

#[test]
fn old_values_become_what_the_lua_would_have_stored() {
    let mut node = Node::new(900_000);
    node.old("fixed count , 60 7");
    node.old("traefik bucket , 0.000001 5 60 0 0");
    node.old("spring {a}.tokens , 1 9 0 4");
    node.old("moving window , 0 9 60 2");
    node.wait(1350);
    node.old("moving window , 0 9 60 1");
    assert_eq!(node.items("count"), "7");
    assert_eq!(node.items("bucket"), "last 1800000000900000 tokens 4");
    assert_eq!(node.items("window"), "1800000002.25 1800000000.9000001 1800000000.9000001");
    // One second has begun on the cluster's clock, although two have on the wall.
    assert_eq!(node.items("{a}.timestamp"), "1800000001");
    assert_eq!(node.items("{a}.tokens"), "5");
    assert_eq!(node.usage("{a}.timestamp"), Some((7, Some(9), 0)));
    assert_eq!(node.request("spring {a}.tokens {a}.timestamp , 1 9 0 1"), "*2 :1 :5");
}

#[test]
fn known_scripts_continue_with_what_others_have_stored() {
    let node = Node::new(0);
    node.put("text", ValueKind::String, "2.5");
    assert_eq!(node.request("express-read text ,"), "*2 $3 2.5 :60000");
    assert_eq!(node.request("fastify-refund text , 1000"), "*2 :1 :60000");
    assert_eq!(node.request("fixed text , 60 1"), "-ERR value is not an integer or out of range");
    assert_eq!(node.request("throttler hits text , name 1000 5 1000"), "*4 :1 :1000 :1 :60000");
    assert!(node.request("moving text , 0 5 60 1").starts_with("-WRONGTYPE"));
    // Their clocks are an hour ahead.
    node.put("bucket", ValueKind::Hash, "last 1800003600000000 tokens 1.5");
    assert_eq!(node.request("traefik bucket , 1 5 60 0 0"), "*3 $4 true $1 0 $3 0.5");
    assert_eq!(node.items("bucket"), "last 1800000000000000 tokens 0.5");
    node.put("window", ValueKind::List, "1800003600 1800003590.5 1800003500");
    assert_eq!(node.request("moving-read window , 1800003540 3"), "*2 $12 1800003590.5 :2");
    assert_eq!(node.request("moving window , 0 3 60 1"), "$-1");
}

#[test]
fn a_window_of_a_billion_units_is_small_and_quick() {
    let mut node = Node::new(0);
    let line = "moving k , 0 1000000000 600 10000000";
    for step in 0..1000 {
        node.wait(1000);
        let (reply, _) = match step {
            ..50 => node.old(line),
            _ => node.with_staged(|staged| {
                (staged.limiter, staged.budget) = (call_of(line).project, WorkBudget::fast());
                run(&call_of(line), staged)
            }),
        };
        assert_eq!(reply == Reply::Integer(1), step % 601 < 100, "{step}");
    }
    assert_eq!(node.request("moving-read k , 400 1000000000"), "*2 $3 602 :1000000000");
    assert!(node.state.store().size().bytes < 5000);
}

#[test]
fn a_window_of_many_requests_merges_their_times_and_admits_no_more() {
    let (mut node, line) = (Node::new(0), "moving k , 0 3000 60 1");
    let mut allowed = Vec::new();
    for step in 0..9000 {
        node.wait(15);
        let (reply, _) = if step < 2500 { node.old(line) } else { node.native(line) };
        allowed.extend((reply == Reply::Integer(1)).then_some(step));
        assert!(step < 2500 || node.state.store().size().bytes < 20_000, "{step}");
    }
    assert!(allowed.windows(3001).all(|of| of[3000] - of[0] > 4000));
    assert!(allowed.len() > 6900, "{}", allowed.len());
}
