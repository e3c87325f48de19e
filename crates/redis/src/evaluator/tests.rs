//! Tests of the evaluator, including a check that replicated effects match standalone evaluation,
//! and the fuzz target for effects and requests.

use std::collections::VecDeque;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::store::{PAGES, Store, StoreEntry};
use tollkeeper_engine::time::{Nanos, UtcTime};

use crate::request::{ResponsePart, flag, put_command};

use super::*;

const SEED: Seed = Seed::new([5; 16]);

fn at(millis: u64) -> Now {
    let begin = Now::new(Timestamp::default(), UtcTime::from_nanos(1_714_752_900_000_000_000));
    begin.after(Nanos::new(millis * 1_000_000))
}

/// A unit of commands with `;` between them. Several make a transaction.
fn unit(line: &str, watched: &[u8]) -> Vec<u8> {
    let (mut commands, mut out) = (Vec::new(), Vec::new());
    for command in line.split(';') {
        match command.strip_prefix("lua ") {
            Some(text) => {
                let hash = crate::lua::sha1_hex(text.as_bytes());
                put_command(&mut commands, [b"eval", &hash[..], b"0", text.as_bytes()]);
            }
            None => put_command(&mut commands, command.split(' ').map(str::as_bytes)),
        }
    }
    let flags = flag::MAY_CLEAR | if line.contains(';') { flag::TRANSACTION } else { 0 };
    AtomicUnit { flags, database: 0, watched, commands: &commands }.encode(&mut out);
    out
}

fn replies(answer: &[u8]) -> String {
    let reply = |part| if let ResponsePart::Reply(bytes) = part { bytes } else { b"" };
    ResponsePart::decode_all(answer).map(|part| String::from_utf8_lossy(reply(part))).collect()
}

/// The store as a node has it after a restart.
fn reloaded(store: &Store, now: Timestamp) -> Store {
    let (mut bytes, mut copy) = (Vec::new(), Store::new(&SEED));
    store.live(now).for_each(|entry| entry.encode(&mut bytes));
    let mut bytes = &bytes[..];
    while !bytes.is_empty() {
        copy.insert(StoreEntry::decode(&mut bytes).expect("what was written reads"));
    }
    copy.load_serial(store.serials().applied);
    copy
}

struct Node {
    state: State,
    evaluator: Evaluator,
    bytes_max: u64,
}

impl Node {
    fn new(evaluator: Evaluator) -> Self {
        let evaluator = evaluator.with_thresholds(Thresholds::SMALL);
        Self { state: State::new(10, &SEED), evaluator, bytes_max: u64::MAX }
    }

    fn evaluate(
        &mut self,
        request: &[u8],
        now: Now,
        evaluation_mode: EvaluationMode,
    ) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        self.evaluator.evaluate(
            &self.state,
            request,
            &|| self.bytes_max,
            &|| now,
            evaluation_mode,
            &mut out,
        )?;
        Some(out)
    }

    fn request(&mut self, line: &str, millis: u64) -> String {
        replies(&self.evaluate(&unit(line, b""), at(millis), EvaluationMode::Slow).unwrap())
    }
}

/// For the fuzzer: any bytes are no valid record, or one that a store applies. Commands can work on
/// what it leaves, and that survives a restart. As a request, the bytes give a valid record.
pub(crate) fn effects(input: &[u8]) {
    let mut node = Node::new(Evaluator::for_leader(1));
    let record = EffectsRecord {
        previous_serial: 0,
        serial: 1,
        valid_until: NEVER,
        effects: input,
        reply: b"",
    };
    let record = if record.is_valid() { record } else { EffectsRecord { effects: b"", ..record } };
    assert!(node.state.store_mut().apply(&record, at(0).time));
    let store = node.state.store().clone();
    assert_eq!(reloaded(&store, at(0).time).hash(at(0).time), store.hash(at(0).time));
    let _ = (
        EffectsRecord::decode(input).map(|decoded| decoded.is_valid()),
        ResponsePart::decode_all(input).count(),
    );
    let uses = "get k;incr k;append k x;hgetall k;hincrby k a 1;hdel k a;zrange k 0 9 withscores;\
                zadd k 1 a;zscore k b;zpopmin k;zremrangebyscore k 0 5;lrange k 0 9;lpop k;rpush k a;\
                sadd k 1;srem k a;rename k l;ttl l";
    for request in [&unit(uses, b"")[..], input] {
        let Some(bytes) = node.evaluate(request, at(1), EvaluationMode::Fast) else { continue };
        let record =
            EffectsRecord::decode(&bytes).filter(EffectsRecord::is_valid).expect("a valid record");
        assert!(node.state.store_mut().apply(&record, at(1).time));
    }
}

fn any_line() -> impl Strategy<Value = String> {
    let lines = select(
        &[
            "incr K",
            "set K N px T",
            "get K",
            "del K",
            "pexpire K T",
            "pttl K",
            "rename K a",
            "rpush K N N N N N N N N N N N N N N N N N N N N N N N N N N N N N N 1 2 3 4 5 6 7 8 9",
            "ltrim K 3 -1;lrange K 0 -1",
            "lua for i = 1, 70 do redis.call('zadd', 'K', N + i, 'mN' .. i) end",
            "zadd K N N;zremrangebyrank K 0 1;pexpire K T;zcard K",
            "zrange K 0 -1 withscores",
            "hincrby K N 1;hgetall K",
            "lua redis.call('sadd', 'K', N) redis.call('pexpire', 'K', T) error('stays')",
            "select 1;incr K",
            "flushdb;incr K",
            "dbsize",
        ][..],
    );
    (lines, select(&["a", "b"][..]), 0..50_u8, 1..60_u8).prop_map(|(line, key, number, ttl)| {
        line.replace('K', key).replace('N', &number.to_string()).replace('T', &ttl.to_string())
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tollkeeper_engine::test_effort::test_effort(48, 3000)))]

    /// The leader is several records ahead of the log, which loses some. A follower sweeps and
    /// restarts.
    #[test]
    fn what_a_log_accepts_is_what_a_standalone_node_would_have_done(
        steps in vec((any_line(), 0_u64..6, 0..20), 20..70),
    ) {
        let (mut leader, mut model) = (Node::new(Evaluator::for_leader(1)), Node::new(Evaluator::standalone()));
        let (mut follower, mut log, mut millis) = (Store::new(&SEED), VecDeque::new(), 0);
        let mut accepted = 0;
        let calm = (0..6).map(|_| ("incr c".to_owned(), 0, 19));
        for (line, passed, event) in steps.into_iter().chain(calm) {
            millis += passed;
            let now = at(millis);
            let record = leader.evaluate(&unit(&line, b""), now, EvaluationMode::Slow).unwrap();
            log.push_back((line, millis, record));
            match event {
                0 => drop(log.pop_front()),
                1 => follower.sweep(now.time, PAGES),
                2 => follower = reloaded(&follower, now.time),
                3 => leader.state.store_mut().sweep(now.time, PAGES),
                _ => {}
            }
            for (line, then, bytes) in log.drain(..if event < 12 { 0 } else { log.len() }) {
                let record = EffectsRecord::decode(&bytes).filter(EffectsRecord::is_valid).unwrap();
                let is_applied = leader.state.store_mut().apply(&record, now.time);
                prop_assert_eq!(follower.apply(&record, now.time), is_applied);
                if is_applied && !record.reply.is_empty() {
                    prop_assert_eq!(replies(record.reply), model.request(&line, then), "{}", line);
                    accepted += 1;
                }
            }
        }
        let hashes = [&leader, &model].map(|node| node.state.store().hash(at(millis).time));
        prop_assert_eq!(hashes, [follower.hash(at(millis).time); 2]);
        prop_assert!(accepted >= 4);
    }
}

#[test]
fn a_change_of_a_long_value_is_short_in_the_log() {
    let mut leader = Node::new(Evaluator::for_leader(1));
    let fill = "lua for i = 1, 3000 do redis.call('zadd', 'k', i, 'member' .. i) end";
    let sizes = ["get k", fill, "zadd k 7 new;zremrangebyscore k 100 900"].map(|line| {
        let bytes = leader.evaluate(&unit(line, b""), at(0), EvaluationMode::Slow).unwrap();
        assert!(
            leader.state.store_mut().apply(&EffectsRecord::decode(&bytes).unwrap(), at(0).time)
        );
        bytes.len()
    });
    assert!(sizes[1] > 100_000 && sizes[2] < 12_000, "{sizes:?}");
    let bytes = leader.evaluate(&unit("zadd k 5 other", b""), at(0), EvaluationMode::Fast).unwrap();
    assert!(bytes.len() < 200, "{}", bytes.len());
}

#[test]
fn a_unit_that_is_too_much_changes_nothing() {
    let mut node = Node::new(Evaluator::standalone());
    let long = "lua redis.call('incr', 'k') for i = 1, 100000 do end";
    let request = [unit("incr k", b""), unit(long, b"")].concat();
    assert_eq!(replies(&node.evaluate(&request, at(0), EvaluationMode::Fast).unwrap()), ":1\r\n");
    assert_eq!(node.evaluate(&unit(long, b""), at(0), EvaluationMode::Fast), None);
    for (rest, why) in [
        ("while true do pcall(string.rep, 'x', 1e9) end", "over budget"),
        ("local s = string.rep('x', 3e6) return {s, s, s}", "nothing was changed"),
    ] {
        let reply = node.request(&format!("incr k;lua redis.call('flushall') {rest}"), 0);
        assert!(reply.starts_with("-ERR over budget") && reply.contains(why), "{reply}");
    }
    assert_eq!([node.request(long, 0), node.request("get k", 0)], ["$-1\r\n", "$1\r\n2\r\n"]);
}

#[test]
fn a_full_store_refuses_new_keys_and_continues_with_the_old_ones() {
    let mut node = Node { bytes_max: 4000, ..Node::new(Evaluator::standalone()) };
    let stored = (0..)
        .take_while(|key| node.request(&format!("set {key} 9 px 100"), 0) == "+OK\r\n")
        .count();
    assert!((35..50).contains(&stored), "{stored}");
    assert!(node.request("incr new", 1).starts_with("-OOM "));
    assert!(node.request("lua return redis.call('incr', 'new')", 1).starts_with("-OOM "));
    assert_eq!(node.request("lua return redis.call('incr', '0')", 1), ":10\r\n");
    let appended =
        (0..).take_while(|_| node.request("append 1 12345678", 1).starts_with(':')).count();
    assert!((1..100).contains(&appended), "{appended}");
    assert_eq!([node.request("incr 0", 1), node.request("incr new", 101)], [":11\r\n", ":1\r\n"]);
}

/// Regression: the store's limit fell below its size, and `INCR` failed on a counter at 99.
#[test]
fn existing_counters_gain_digits_after_other_data_has_filled_the_budget() {
    const BUDGET: u64 = 40_000_000;
    // With few keys most pages are empty, and with many keys no page is.
    for (keys, value_bytes) in [(500, 1000), (10_000, 1)] {
        let mut node = Node::new(Evaluator::standalone());
        node.state.set_memory_max(BUDGET, Default::default());
        let used = |node: &Node| node.state.headroom(&node.state.table()).used();
        let request = |node: &mut Node, line: &str| {
            node.bytes_max = node.state.headroom(&node.state.table()).store_bytes_max();
            node.request(line, 0)
        };
        for key in 0..keys {
            let line = format!("set {key} {}", "v".repeat(value_bytes));
            assert_eq!(request(&mut node, &line), "+OK\r\n");
        }
        request(&mut node, "set counter 99;hset bucket tokens 9");

        // Records count twice, so the usage rises to 96%.
        node.state.budget().set_record_bytes((BUDGET / 100 * 96 - used(&node)) / 2);
        assert_eq!(request(&mut node, "incr counter"), ":100\r\n");
        assert_eq!(request(&mut node, "hincrby bucket tokens 1"), ":10\r\n");
        assert!(request(&mut node, "incr new").starts_with("-OOM "));
        assert!(request(&mut node, &format!("append 0 {}", "v".repeat(99))).starts_with("-OOM "));

        // Small growth cannot take the memory for billing and operators.
        let append = |turn| format!("append {} {}", turn % keys, "v".repeat(16));
        assert!((0..100_000).any(|turn| request(&mut node, &append(turn)).starts_with("-OOM ")));
        assert!(used(&node).abs_diff(BUDGET / 100 * 98) < 1000, "{}", used(&node));
        assert_eq!(request(&mut node, "incr counter"), ":101\r\n");
    }
}

#[test]
fn exec_runs_only_if_it_is_proven_that_no_watched_key_has_changed() {
    for (between, millis, incarnations) in [
        ("get k", 0, true),
        ("incr other", 50, true),
        ("del missing", 0, true),
        ("select 1;flushdb", 0, true),
        ("set k 1 px 50", 0, false),
        ("incr missing;del missing", 0, false),
        ("flushall", 0, false),
        ("get k", 51, false),
        ("watch a b c d e f g h i j l m n o p q r s t", 0, false),
    ] {
        let mut node = Node::new(Evaluator::standalone());
        node.request("set k 1 px 50", 0);
        let answer =
            node.evaluate(&unit("watch k missing", b""), at(0), EvaluationMode::Fast).unwrap();
        let Some(ResponsePart::Watched(watched)) = ResponsePart::decode_all(&answer).next() else {
            panic!()
        };
        node.request(between, 0);
        let exec = unit("ping;incr z", watched);
        let reply = replies(&node.evaluate(&exec, at(millis), EvaluationMode::Fast).unwrap());
        assert_eq!(
            reply,
            if incarnations { "*2\r\n+PONG\r\n:1\r\n" } else { "*-1\r\n" },
            "{between}"
        );
        let mut other = Node::new(Evaluator::standalone());
        other.evaluator.watches = Watches::new(2);
        other.request("watch k missing", 0);
        assert_eq!(
            replies(&other.evaluate(&exec, at(0), EvaluationMode::Fast).unwrap()),
            "*-1\r\n"
        );
    }
}

#[test]
fn a_script_is_kept_while_it_is_used() {
    const DAY: u64 = 86_400_000;
    let mut node = Node::new(Evaluator::standalone());
    let by_hash = "evalsha e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0";
    let mut send = |line, day: u64| node.request(line, day * DAY + day)[..3].to_owned();
    let found =
        [(by_hash, 0), ("lua return 1", 0), (by_hash, 1), ("lua return 1", 1), ("flushall", 1)];
    assert_eq!(found.map(|(line, day)| send(line, day)), ["-NO", ":1\r", "-NO", ":1\r", "+OK"]);
    assert_eq!([1, 80, 160, 251].map(|day| send(by_hash, day)), [":1\r", ":1\r", ":1\r", "-NO"]);
}

#[test]
fn a_leader_refuses_what_does_not_fit_an_entry() {
    let mut leader = Node::new(Evaluator::for_leader(1));
    let lines = [
        "get k",
        "lua redis.call('set', 'k', string.rep('x', 1.5e6))",
        "incr l;get k;get k",
        "lua redis.call('set', 'l', string.rep('x', 1.6e6))",
        "exists l",
    ];
    let found = lines.map(|line| {
        let bytes = leader.evaluate(&unit(line, b""), at(0), EvaluationMode::Slow).unwrap();
        let record = EffectsRecord::decode(&bytes).unwrap();
        assert!(leader.state.store_mut().apply(&record, at(0).time));
        replies(record.reply).split(':').next().unwrap().to_owned()
    });
    assert_eq!(found, ["", "$-1\r\n", "-ERR over budget", "-ERR over budget", ""]);
    assert_eq!(leader.state.store().size().keys.iter().sum::<u64>(), 1);
}

/// Scripts of one pipeline or transaction saw the same time, so a log that names its members by the
/// time counted them once.
#[test]
fn each_call_of_time_gets_another_microsecond() {
    let mut node = Node::new(Evaluator::standalone());
    let add = "lua local function t() return table.concat(redis.call('time')) end \
               return redis.call('sadd', 'k', t(), t())";
    let request = [unit(add, b""), unit(&[add; 2].join(";"), b""), unit(add, b"")].concat();
    let (nanos, mut answer) = (core::cell::Cell::new(0), Vec::new());
    let now = || at(0).after(Nanos::new(nanos.replace(nanos.get() + 1)));
    node.evaluator.evaluate(
        &node.state,
        &request,
        &|| u64::MAX,
        &now,
        EvaluationMode::Fast,
        &mut answer,
    );
    assert_eq!(replies(&answer), ":2\r\n*2\r\n:2\r\n:2\r\n:2\r\n");
}

/// Regression: scripts took all the capacity of a small store, and no key could be added for a day.
#[test]
fn scripts_leave_capacity_for_keys() {
    let mut node = Node { bytes_max: 1_000_000, ..Node::new(Evaluator::standalone()) };
    for number in 0..60 {
        let reply = node.request(&format!("lua return {number} --{}", "x".repeat(20_000)), 0);
        assert_eq!(reply, format!(":{number}\r\n"));
    }
    assert_eq!(node.request("incr k", 0), ":1\r\n");
    assert!((40_000..125_000).contains(&node.state.store().size().bytes));
}
