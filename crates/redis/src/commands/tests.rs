//! Tests of the commands against simple models, and of their cost in steps and log bytes.
//! `tests/redis/commands.py` compares the replies with those of Redis.

use std::collections::{BTreeMap, BTreeSet};

use tollkeeper_engine::key::Seed;
use tollkeeper_engine::state::State;
use tollkeeper_engine::store::{PAGES, ValueKind};
use tollkeeper_engine::time::{Nanos, Now};

use crate::budget::{ExceededResource, WorkBudget};
use crate::staged_writes::with_staged_writes;

use super::values::{bulk, number};
use super::*;

/// A store, and seeded random numbers.
struct Bench {
    state: State,
    random: u64,
}

impl Bench {
    fn new() -> Self {
        Self { state: State::new(16, &Seed::new([7; 16])), random: 1 }
    }

    fn below(&mut self, end: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) as usize % end
    }

    fn with_staged<T>(&self, run: impl FnOnce(&mut StagedWrites) -> T) -> T {
        with_staged_writes(&self.state, Now::default().after(Nanos::new(1 << 40)), |staged| {
            staged.budget = WorkBudget::with_steps(crate::budget::STEPS_MAX);
            run(staged)
        })
    }

    /// The reply to a line of words, and its steps.
    fn measure(&self, line: &str) -> (Reply, u64) {
        self.with_staged(|staged| {
            (run(staged, line).unwrap_or_else(Reply::Error), staged.budget.spent())
        })
    }

    fn run(&self, line: &str) -> Reply {
        self.measure(line).0
    }

    #[track_caller]
    fn check(&self, line: &str, expected: Reply) {
        assert_eq!(self.run(line), expected, "{line}");
    }

    fn kind(&self, name: &str) -> Option<ValueKind> {
        self.with_staged(|staged| {
            let key = staged.open(name.as_bytes());
            staged.kind(key)
        })
    }

    /// Sends a command with the words that each of some numbers gives.
    fn fill(&self, start: &str, count: usize, words: impl Fn(usize) -> String) {
        let words: Vec<_> = (0..count).map(words).collect();
        words.chunks(1000).for_each(|part| _ = self.run(&format!("{start} {}", part.join(" "))));
    }

    /// One call of a scan: its next cursor, and what it shows.
    fn scan(&self, line: &str) -> (String, Vec<String>) {
        let Reply::Array(parts) = self.run(line) else { panic!("{line}") };
        (texts(&parts[0]).concat(), texts(&parts[1]))
    }
}

fn run(staged: &mut StagedWrites, line: &str) -> CommandResult {
    call(staged, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

fn text(text: &impl ToString) -> Reply {
    bulk(text.to_string().as_bytes())
}

fn texts(reply: &Reply) -> Vec<String> {
    match reply {
        Reply::Bulk(bytes) => vec![String::from_utf8(bytes.clone()).unwrap()],
        Reply::Array(all) | Reply::Set(all) | Reply::Map(all) => {
            all.iter().flat_map(texts).collect()
        }
        _ => panic!("{reply:?}"),
    }
}

#[test]
fn each_command_is_found_in_any_case_and_no_other() {
    for command in all() {
        for name in [command.name.to_owned(), command.name.to_uppercase()] {
            assert!(core::ptr::eq(find(name.as_bytes()).unwrap(), command), "{name}");
            assert_eq!(unsupported_family(name.as_bytes()), None);
        }
    }
    assert!(["", "g", "gett", "g\u{5}t", "xadd"].iter().all(|of| find(of.as_bytes()).is_none()));
    assert_eq!(unsupported_family(b"XADD"), Some("streams"));
    assert_eq!(unsupported_family(b"sunsubscribe"), Some("publish and subscribe"));
    assert_eq!(unsupported_family(b""), None);
}

#[test]
fn a_hash_changes_as_a_map_does_and_a_small_one_keeps_its_order() {
    let (mut bench, mut model, mut is_large) = (Bench::new(), Vec::<(String, usize)>::new(), false);
    for iteration in 0..3000 {
        let (field, value) = (format!("f{}", bench.below(250)), bench.below(100));
        let at = model.iter().position(|(name, _)| *name == field);
        let old = at.map(|at| model[at].1);
        bench.check(&format!("hget h {field}"), old.as_ref().map_or(Reply::Null, text));
        let (line, reply, new) = match bench.below(4) {
            0 => (format!("hdel h {field} {field}"), number(at.is_some()), None),
            1 => (format!("hset h {field} {value}"), number(at.is_none()), Some(value)),
            2 => (format!("hsetnx h {field} {value}"), number(at.is_none()), old.or(Some(value))),
            _ => {
                let sum = old.unwrap_or(0) + value;
                (format!("hincrby h {field} {value}"), number(sum), Some(sum))
            }
        };
        bench.check(&line, reply);
        let location = at.map_or(model.len()..model.len(), |at| at..at + 1);
        model.splice(location, new.map(|new| (field, new)));
        is_large |= model.len() > 128;
        if is_large {
            model.sort();
        }
        if iteration % 20 == 0 {
            let all = model.iter().flat_map(|(field, value)| [text(field), text(value)]);
            bench.check("hgetall h", Reply::Map(all.collect()));
        }
    }
    assert_eq!(bench.kind("h"), Some(ValueKind::LargeHash));
}

#[test]
fn a_sorted_set_changes_as_a_sorted_vector_does() {
    let (mut bench, mut model, mut kinds) = (Bench::new(), Vec::<(i64, String)>::new(), Vec::new());
    let pairs = |members: &[(i64, String)]| {
        let pair = |(score, member): &(i64, String)| [text(member), Reply::Double(*score as f64)];
        Reply::Pairs(members.iter().flat_map(pair).collect())
    };
    for _ in 0..6000 {
        let (member, score) = (format!("m{}", bench.below(400)), bench.below(200) as i64 - 100);
        let at = model.iter().position(|(_, members)| *members == member);
        bench.check(&format!("zrank z {member}"), at.map_or(Reply::Null, number));
        let top = score + if bench.below(8) == 0 { 150 } else { 2 };
        let [start, end] =
            [score, top].map(|members| model.partition_point(|(score, _)| *score <= members));
        match bench.below(400) {
            0 => bench.check("zpopmin z 999", pairs(&core::mem::take(&mut model))),
            1..8 => {
                bench.check(&format!("zremrangebyscore z ({score} {top}"), number(end - start));
                model.drain(start..end);
            }
            8..40 => {
                let line = format!("zrange z ({score} {top} byscore withscores");
                bench.check(&line, pairs(&model[start..end]));
            }
            40..80 => {
                bench.check(&format!("zrem z {member}"), number(at.is_some()));
                at.map(|at| model.remove(at));
            }
            _ => {
                let sum = score / 20 + at.map_or(score, |at| model.remove(at).0);
                let more = score / 20 + at.map_or(score, |_| 0);
                bench.check(&format!("zincrby z {more} {member}"), Reply::Double(sum as f64));
                model.push((sum, member));
                model.sort();
            }
        }
        bench.check("zcard z", number(model.len()));
        kinds.push(bench.kind("z"));
    }
    bench.check("zrange z 0 -1 withscores", pairs(&model));
    for kind in [ValueKind::SortedSet, ValueKind::LargeSortedSet] {
        assert!(kinds.iter().filter(|members| **members == Some(kind)).count() > 1000, "{kind:?}");
    }
}

#[test]
fn a_list_changes_as_a_vector_does() {
    let (mut bench, mut model) = (Bench::new(), Vec::<usize>::new());
    for _ in 0..2000 {
        let (value, count, length) = (bench.below(40), bench.below(3) + 1, model.len());
        let found: Vec<_> = (0..length).filter(|at| model[*at] == value).collect();
        let last = found.iter().rev().take(count).copied();
        match bench.below(10) {
            0 => {
                bench.check(&format!("lrem l -{count} {value}"), number(last.len()));
                last.for_each(|at| _ = model.remove(at));
            }
            1 => {
                let line = format!("lpos l {value} rank -1 count {count}");
                bench.check(&line, Reply::Array(last.map(number).collect()));
            }
            2 => bench.check("rpop l", model.pop().as_ref().map_or(Reply::Null, text)),
            3 if length > 0 => {
                model.rotate_right(1);
                bench.check("rpoplpush l l", text(&model[0]));
            }
            4 => {
                bench.check("ltrim l 1 299", Reply::OK);
                model = model.into_iter().take(300).skip(1).collect();
            }
            5 if !found.is_empty() => {
                bench.check(&format!("linsert l after {value} {count}"), number(length + 1));
                model.insert(found[0] + 1, count);
            }
            _ => {
                bench.check(&format!("lpush l {value} {count}"), number(length + 2));
                model.splice(0..0, [count, value]);
            }
        }
        bench.check("lrange l 0 -1", Reply::Array(model.iter().map(text).collect()));
    }
    assert!(model.len() > 256);
}

#[test]
fn sets_change_as_sets_do_and_show_integers_first() {
    let (mut bench, mut models) = (Bench::new(), [(); 2].map(|()| BTreeSet::new()));
    let shown = |member: &(bool, i64)| format!("{}{}", if member.0 { "x" } else { "" }, member.1);
    let set = |members: Vec<&_>| {
        Reply::Set(members.into_iter().map(|members| text(&shown(members))).collect())
    };
    for _ in 0..1500 {
        let (key, value) = (bench.below(2), bench.below(300) as i64);
        let member = if value < 10 { (true, value) } else { (false, value - 150) };
        let (word, [one, other]) = (shown(&member), &models);
        match bench.below(12) {
            0 => bench.check("sunion 0 1", set(one.union(other).collect())),
            1 => bench.check("sinter 0 1", set(one.intersection(other).collect())),
            2 => bench.check("sdiff 0 1", set(one.difference(other).collect())),
            3 | 4 => {
                bench.check(&format!("srem {key} {word}"), number(models[key].remove(&member)))
            }
            _ => bench.check(&format!("sadd {key} {word}"), number(models[key].insert(member))),
        }
    }
    let mut left: BTreeSet<_> = models[0].iter().map(shown).collect();
    while !left.is_empty() {
        let popped = texts(&bench.run("spop 0 7"));
        assert_eq!(popped.len(), left.len().min(7));
        assert!(popped.iter().all(|member| left.remove(member)));
    }
    assert_eq!(bench.kind("0"), None);
}

#[test]
fn damaged_items_cause_no_panic_and_a_failed_command_changes_nothing() {
    let words = "a b 0 0 1 1 2 -1 -2 9223372036854775807 -9223372036854775808 1.5 inf -inf (1 [a - + \
                 nx xx get ex px incr withscores limit rev byscore left after count * ";
    let words: Vec<_> = words.split(' ').collect();
    let (mut bench, mut outcomes) = (Bench::new(), BTreeMap::new());
    let dump =
        |staged: &mut StagedWrites, keys: [_; 2]| format!("{:?}", keys.map(|of| staged.value(of)));
    for command in all().cycle().take(24_000) {
        let mut line = vec![command.name, "a"];
        let length = command.arity.unsigned_abs() as usize + bench.below(2) * bench.below(3);
        line.resize_with(length, || words[bench.below(words.len())]);
        let values = [(); 2].map(|()| {
            let mut item = || ["12345678", ""][bench.below(2)].to_owned() + words[bench.below(9)];
            let mut items = [(); 5].map(|()| item()).to_vec();
            items.truncate(bench.below(6));
            (ValueKind::ALL[bench.below(ValueKind::ALL.len())], items)
        });
        bench.with_staged(|staged| {
            for (name, (kind, items)) in [b"a", b"b"].into_iter().zip(&values) {
                let (key, items) = (staged.open(name), items.iter().map(String::as_bytes));
                values::replace(staged, key, *kind, &items.collect::<Vec<_>>());
            }
            let keys = [b"a", b"b"].map(|name| staged.open(name));
            let before = dump(staged, keys);
            staged.budget = WorkBudget::with_steps(2000);
            let is_ok = run(staged, &line.join(" ")).is_ok();
            let only_reads =
                matches!(command.access, KeyAccess::Read | KeyAccess::List | KeyAccess::None);
            if (only_reads || !is_ok) && staged.budget.exceeded().is_none() {
                assert_eq!(dump(staged, keys), before, "{line:?}");
            }
            *outcomes.entry(is_ok).or_insert(0) += 1;
        });
    }
    assert!(outcomes.values().all(|count| *count > 4000), "{outcomes:?}");
}

#[test]
fn a_command_on_one_element_of_a_large_key_takes_few_steps() {
    let bench = Bench::new();
    bench.fill("zadd z", 20_000, |at| format!("{} m{at}", at * 7 % 20_000));
    bench.fill("hset h", 20_000, |at| format!("m{at} 1"));
    bench.fill("sadd s", 20_000, |at| format!("m{at}"));
    bench.fill("rpush l", 20_000, |at| format!("m{at}"));
    let lines = "zadd z 5 m77,zrem z m78,zrank z m79,zcount z 9 19000,zremrangebyscore z -inf 2,\
                 zpopmax z,hincrby h m77 1,hdel h m78,sadd s x,srem s m7,spop s,lpush l x,\
                 ltrim l 0 99,lrem l 1 x";
    for line in lines.split(',') {
        let (reply, steps) = bench.measure(line);
        assert!(steps < 1500 && !matches!(reply, Reply::Error(_)), "{line}: {reply:?}, {steps}");
    }
    let (Reply::Integer(18_000), steps) = bench.measure("zremrangebyrank z 0 17999") else {
        panic!()
    };
    assert!(steps < 200_000, "{steps}");
}

/// When many members of a sliding window expired at once, their splices were too much for an entry
/// of the log, and so were those of each later call.
#[test]
fn the_log_gets_a_bit_for_each_member_when_scattered_ones_are_removed() {
    let (bench, mut changes) = (Bench::new(), Vec::new());
    bench.fill("zadd z", 4000, |at| format!("{} {at:04}", at % 2));
    bench.with_staged(|staged| {
        assert_eq!(run(staged, "zremrangebyscore z 0 0"), Ok(Reply::Integer(2000)));
        staged.finish(&mut changes)
    });
    assert_eq!(changes[0].splices.as_ref().map(Vec::len), Some(4000 / 8 + 2 * 20));
}

#[test]
fn a_scan_shows_each_key_once_and_is_short_in_a_small_store() {
    let bench = Bench::new();
    bench.run("mset a 1 b 2 c 3");
    assert_eq!(bench.scan("scan 0 match [^ac]"), ("0".to_owned(), vec!["b".to_owned()]));
    bench.fill("mset", 3000, |at| format!("k{at} 1"));
    bench.check("dbsize", Reply::Integer(3003));
    let (mut cursor, mut seen) = ("0".to_owned(), BTreeSet::new());
    for calls in 1..PAGES {
        let names;
        (cursor, names) = bench.scan(&format!("scan {cursor} match k* count 100 type STRING"));
        bench.run(&format!("del x {}", names.join(" ")));
        assert!(names.into_iter().all(|name| seen.insert(name)) && calls <= 31);
        if cursor == "0" {
            break;
        }
    }
    assert_eq!((seen.len(), texts(&bench.run("keys *")).len()), (3000, 3));
}

#[test]
fn a_scan_of_a_large_set_misses_no_member_while_others_come_and_go() {
    let (bench, mut cursor, mut parts) = (Bench::new(), "0".to_owned(), Vec::new());
    bench.fill("sadd s", 8000, |at| format!("m{at:0300}"));
    while parts.is_empty() || cursor != "0" {
        let members;
        (cursor, members) = bench.scan(&format!("sscan s {cursor} match m*"));
        bench.run(&format!("srem s x {}", members[..members.len() / 2].join(" ")));
        bench.fill("sadd s", 100, |at| format!("a{cursor}.{at}"));
        parts.push(members);
    }
    assert!(parts.len() > 1);
    assert_eq!((parts.concat().len(), BTreeSet::from_iter(parts.concat()).len()), (8000, 8000));
}

#[test]
fn a_pattern_with_many_stars_takes_few_steps() {
    let bench = Bench::new();
    bench.run(&format!("sadd s {}", "a".repeat(200)));
    let (reply, steps) = bench.measure(&format!("sscan s 0 match {}b", "*a".repeat(50)));
    assert_eq!((texts(&reply), steps < 1000), (vec!["0".to_owned()], true), "{steps}");
}

#[test]
fn a_reply_or_a_value_that_is_too_large_exceeds_the_budget() {
    let bench = Bench::new();
    bench.check("setrange k 999999 x", Reply::Integer(1_000_000));
    bench.run("sadd s a");
    let many = format!("mget{}", " k".repeat(17));
    for line in [&many, "setrange k 500000000 x", "srandmember s -9223372036854775807"] {
        let found =
            bench.with_staged(|staged| (run(staged, line).is_err(), staged.budget.exceeded()));
        assert_eq!(found, (true, Some(ExceededResource::Memory)), "{line}");
    }
}
