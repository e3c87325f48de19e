//! Tests of a session without sockets. `CL.THROTTLE` must reply as redis-cell does, and any input
//! must get complete replies, wherever the stream is split.

#[cfg(test)]
mod stored;

use std::collections::HashMap;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::test_effort::test_effort;
use tollkeeper_engine::time::{Now, SECOND, Timestamp, UtcTime};
use tollkeeper_platform::clock::Clock;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_platform::tls::sha256;
use tollkeeper_policy::{Policy, Principal, Source};
use tollkeeper_service::fuzz::{self, ServiceKind, block_on};
use tollkeeper_service::{LoadedPolicy, SharedDecider};

use crate::port_access::PortAccess;
use crate::redis::{CHECKS_MAX, COMMAND_BYTES_MAX, COMMANDS_MAX};

use super::*;

const POLICY: &str = "schema = 1
[api.media]
[api.media.limit]
team = { per = ['team'], bucket = '60/min burst 120' }
slots = { per = ['user'], concurrent = 2, lease = '1min', missing = 'skip' }
logins = { on = '/login', per = ['user'], sliding = '5/10min', charge = { status = '401' } }
[api.media.headers]
preset = 'x-ratelimit'
[api.media.denied]
body = '{\"error\": \"{binding.name}\"}'
";

fn service() -> Arc<Service> {
    let seed = Seed::new([7; 16]);
    let policy = Policy::compile(&[Source { name: "p", text: POLICY }], &seed).unwrap();
    let loaded = LoadedPolicy::new(policy, "a test".to_owned(), UtcTime::from_nanos(0));
    Service::new(100_000, 10, [9; 16], &seed, Clock::start(), loaded).unwrap()
}

/// A client and its session on the server. Time passes only when the test says so.
struct TestClient {
    service: Arc<Service>,
    decider: Arc<SharedDecider>,
    session: Session,
    command: RedisCommand,
    queue: ReplyQueue,
    unread: Vec<u8>,
    nanos: u64,
    closed: bool,
}

impl TestClient {
    fn new(password: Option<&str>) -> Self {
        Self::with_service(service(), password)
    }

    fn with_service(service: Arc<Service>, password: Option<&str>) -> Self {
        let decider = SharedDecider::new(Protocol::Resp, &service);
        let own = password.into_iter().map(|text| Principal {
            name: "default".into(),
            token: Some(sha256(text.as_bytes())),
            permissions: Permissions::ALL,
            apis: Box::default(),
        });
        let anonymous_permissions =
            if password.is_some() { Permissions::NONE } else { Permissions::ALL };
        let port_access = PortAccess::new(None, true, anonymous_permissions, own.collect());
        let session = Session::new(
            1,
            Client::new(
                Arc::new(port_access),
                crate::endpoints::Peer::Tcp([127, 0, 0, 1].into()),
                None,
            ),
        );
        Self {
            service,
            decider,
            session,
            command: RedisCommand::default(),
            queue: ReplyQueue::default(),
            unread: Vec::new(),
            nanos: 1_000_000_000,
            closed: false,
        }
    }

    /// Sends bytes and returns the replies. The session handles the bytes as a connection would
    /// after one read.
    fn send(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.unread.extend_from_slice(bytes);
        let mut out = Vec::new();
        let mut more = !self.closed;
        while more {
            let mut batch = RequestBatch::new(&self.decider);
            let Self { service, unread, command, queue, .. } = self;
            let progress = self.session.parse(service, unread, command, &mut batch, queue);
            assert!(progress.consumed <= unread.len());
            unread.drain(..progress.consumed);
            let now = Now::new(
                Timestamp::from_nanos(self.nanos),
                UtcTime::from_nanos(1_714_752_900_000_000_000 + self.nanos),
            );
            if service.is_in_cluster() {
                block_on(batch.decide());
            } else {
                batch.decide_at(&mut DecisionClock::new(|| now));
            }
            let (commands, before) = (self.queue.commands, out.len());
            let errors = loop {
                if !self.queue.store.is_complete() {
                    block_on(self.session.query_store(
                        &self.service,
                        &self.decider,
                        &mut self.queue.store,
                        || now,
                    ));
                }
                if let Some(errors) = self.queue.write(&batch, &mut out) {
                    break errors;
                }
            };
            // The reply to a long `DEL` comes with its last part.
            let is_silent = commands == 0 || self.session.del_keys_remaining > 0;
            assert!(errors <= commands && (out.len() > before || is_silent));
            assert!(commands > 0 || out.len() == before);
            self.queue.clear();
            self.closed = progress.should_close;
            more = progress.has_more && !progress.should_close;
        }
        out
    }

    fn request(&mut self, line: &str) -> String {
        let reply = self.send(format!("{line}\r\n").as_bytes());
        String::from_utf8(reply).unwrap()
    }

    fn integers(&mut self, line: &str) -> Vec<i64> {
        let reply = self.request(line);
        let numbers = reply.split("\r\n").filter_map(|line| line.strip_prefix(':'));
        numbers.map(|number| number.parse().unwrap()).collect()
    }
}

/// redis-cell's arithmetic, with its own terms. The emission interval is the time for one unit, in
/// whole nanoseconds. The tolerance is one interval for each unit of the burst. Each key has a
/// theoretical arrival time, which is forgotten once it has passed.
#[derive(Default)]
struct RedisCell {
    arrivals: HashMap<String, i128>,
}

impl RedisCell {
    fn throttle(&mut self, key: &str, numbers: [i64; 3], quantity: i64, now: i128) -> [i64; 5] {
        let [max_burst, count, period] = numbers.map(i128::from);
        let interval = period * 1_000_000_000 / count;
        let tolerance = interval * (max_burst + 1);
        let increment = interval * i128::from(quantity);
        let arrival = self.arrivals.get(key).copied().unwrap_or(now).max(now);
        let new_arrival = arrival + increment;
        let ahead = now - (new_arrival - tolerance);
        let mut retry_after = -1_000_000_000;
        let limited = ahead < 0;
        let left = if limited {
            if increment <= tolerance {
                retry_after = -ahead;
            }
            arrival - now
        } else {
            self.arrivals.insert(key.to_owned(), new_arrival);
            new_arrival - now
        };
        let next = tolerance - left;
        let micros = |nanos: i128| nanos / 1000;
        let remaining = if next > -interval { micros(next) / micros(interval) } else { 0 };
        let seconds =
            |nanos: i128| nanos / 1_000_000_000 + i128::from(nanos % 1_000_000_000 / 1_000_000 > 0);
        [limited.into(), max_burst + 1, remaining, seconds(retry_after), seconds(left)]
            .map(|number| number as i64)
    }
}

/// Random numbers that are the same in every run.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

/// Arguments for `CL.THROTTLE` whose emission interval is a whole number of microseconds, which
/// redis-cell does not round. They range from a million per second to one per year.
fn numbers(random: &mut Random) -> [i64; 3] {
    const COUNTS: [u64; 16] =
        [1, 2, 3, 5, 7, 10, 30, 60, 100, 120, 600, 1000, 1200, 10_000, 50_000, 1_000_000];
    const PERIODS: [u64; 12] =
        [1, 2, 7, 10, 60, 90, 3600, 86_400, 2 * 86_400, 604_800, 2_592_000, 31_536_000];
    loop {
        let count = COUNTS[random.below(16) as usize];
        let period = PERIODS[random.below(12) as usize];
        if (period * 1_000_000).is_multiple_of(count) {
            let burst = [0, 1, 4, 14, 99, 999][random.below(6) as usize];
            // Our reply tells times up to 584 years only.
            if (burst + 1) as u64 * period / count < 500 * 31_536_000 {
                return [burst, count as i64, period as i64];
            }
        }
    }
}

#[test]
fn ten_thousand_calls_get_the_replies_of_redis_cell() {
    let mut client = TestClient::new(None);
    let (mut cell, mut random) = (RedisCell::default(), Random(0x9E37_79B9_7F4A_7C15));
    let mut keys: Vec<(String, [i64; 3])> = Vec::new();
    let (mut limited, mut refilled) = (0, 0);
    for call in 0..10_000 {
        // Half of the time the clock does not advance. Otherwise it advances by anything from a
        // nanosecond to days.
        match random.below(4) {
            0 | 1 => {}
            2 => client.nanos += random.below(3_000_000_000),
            _ => client.nanos += 1 << random.below(48),
        }
        if keys.len() < 200 && random.below(8) == 0 || keys.is_empty() {
            keys.push((format!("key:{call}"), numbers(&mut random)));
        }
        let (key, numbers) = keys[random.below(keys.len() as u64) as usize].clone();
        let quantity = [1, 1, 1, 0, 2, 5, 100, 1 + numbers[0]][random.below(8) as usize];
        let [burst, count, period] = numbers;
        let line = match quantity {
            1 => format!("CL.THROTTLE {key} {burst} {count} {period}"),
            _ => format!("CL.THROTTLE {key} {burst} {count} {period} {quantity}"),
        };
        let expected = cell.throttle(&key, numbers, quantity, client.nanos.into());
        let found = client.integers(&line);
        assert_eq!(found, expected, "call {call} at {}: {line}", client.nanos);
        limited += expected[0];
        refilled += i64::from(expected[2] == burst + 1 - quantity);
    }
    // The test says little if nearly all calls took the same branch.
    assert!((2000..8000).contains(&limited), "{limited} limited");
    assert!(refilled > 500, "{refilled} of a full bucket");
}

/// redis-cell truncates the emission interval to whole nanoseconds, so a bucket of seven per second
/// allows a little more than seven. Ours does not round, so a few replies differ by one.
#[test]
fn where_redis_cell_rounds_the_interval_few_replies_differ() {
    let mut client = TestClient::new(None);
    let (mut cell, mut random) = (RedisCell::default(), Random(77));
    let (mut calls, mut different) = (0, 0);
    for key in 0..2000 {
        let numbers =
            [random.below(50) as i64, 1 + random.below(900) as i64, 1 + random.below(5000) as i64];
        for _ in 0..5 {
            client.nanos += random.below(2) * random.below(4_000_000_000);
            let quantity = random.below(4) as i64;
            let [burst, count, period] = numbers;
            let key = format!("key:{key}");
            let line = format!("CL.THROTTLE {key} {burst} {count} {period} {quantity}");
            let expected = cell.throttle(&key, numbers, quantity, client.nanos.into());
            let found = client.integers(&line);
            calls += 1;
            if found != expected {
                different += 1;
                assert_eq!((found[0], found[1]), (expected[0], expected[1]), "{line}");
                let near = |a: i64, b: i64| (a - b).abs() <= 1;
                assert!((2..5).all(|place| near(found[place], expected[place])), "{line}");
            }
        }
    }
    assert!(different * 1000 < calls, "{different} of {calls} differ");
}

#[test]
fn a_negative_quantity_gives_units_back_and_del_resets_a_key() {
    let mut client = TestClient::new(None);
    assert_eq!(client.integers("CL.THROTTLE k 9 1 60 4"), [0, 10, 6, -1, 240]);
    assert_eq!(client.integers("CL.THROTTLE k 9 1 60 -3"), [0, 10, 9, -1, 60]);
    assert_eq!(client.integers("CL.THROTTLE k 9 1 60 -9"), [0, 10, 10, -1, 0]);
    assert_eq!(client.integers("CL.THROTTLE k 9 1 60 10"), [0, 10, 0, -1, 600]);
    assert_eq!(client.request("DEL k nobody"), ":1\r\n");
    assert_eq!(client.integers("cl.throttle k 9 1 60 0"), [0, 10, 10, -1, 0]);
}

#[test]
fn very_fast_and_very_slow_rates_are_exact() {
    let mut client = TestClient::new(None);
    // 5 million a second. redis-cell would divide by zero: its interval is less than a microsecond.
    let fast = "CL.THROTTLE fast 9 5000000 1 10";
    assert_eq!(client.integers(fast)[..3], [0, 10, 0]);
    client.nanos += 1999;
    assert_eq!(client.integers(fast)[0], 1);
    client.nanos += 1;
    assert_eq!(client.integers(fast)[0], 0);
    let slow = "CL.THROTTLE slow 0 1 31536000";
    assert_eq!(client.integers(slow), [0, 1, 0, -1, 31_536_000]);
    client.nanos += 31_535_999 * SECOND;
    assert_eq!(client.integers(slow), [1, 1, 0, 1, 1]);
    client.nanos += SECOND;
    assert_eq!(client.integers(slow)[0], 0);
}

#[test]
fn wrong_arguments_get_the_errors_of_redis_and_redis_cell() {
    let mut client = TestClient::new(None);
    for (line, expected) in [
        (
            "CL.THROTTLE k 1",
            "-Cell error: Usage: cl.throttle <key> <max_burst> <count per period> <period> [<quantity>]\r\n",
        ),
        ("CL.THROTTLE k 1 x 1", "-Cell error: Couldn't parse as integer: x\r\n"),
        ("CL.THROTTLE k 1 0 60", "-Cell error: Zero rates are not supported\r\n"),
        ("CL.THROTTLE k 1 1 0", "-Cell error: Zero rates are not supported\r\n"),
        (
            "CL.THROTTLE k -1 1 60",
            "-ERR max_burst must be between 0 and 9007199254740991, but is -1\r\n",
        ),
        (
            "CL.THROTTLE k 1 1 31622401",
            "-ERR period must be between 1 and 31622400, but is 31622401\r\n",
        ),
        (
            "CL.THROTTLE k 1 -5 1",
            "-ERR count per period must be between 1 and 9007199254740992, but is -5\r\n",
        ),
        (
            "CL.THROTTLE k 1 1 1 9223372036854775807",
            "-ERR quantity must be between 0 and 9007199254740992, but is 9223372036854775807\r\n",
        ),
        ("CL.THROTTLE k 1 1 1 -9223372036854775808", "-ERR quantity must be between"),
        ("GET", "-ERR wrong number of arguments for 'get' command\r\n"),
        ("ECHO", "-ERR wrong number of arguments for 'echo' command\r\n"),
        ("SELECT 16", "-ERR DB index is out of range\r\n"),
        ("SELECT x", "-ERR value is not an integer or out of range\r\n"),
        ("HELLO 4", "-NOPROTO unsupported protocol version\r\n"),
        ("HELLO 3 BAD", "-ERR Syntax error in HELLO option 'BAD'\r\n"),
        ("CLIENT PAUSE 1", "-ERR unknown subcommand 'PAUSE'. Try CLIENT HELP.\r\n"),
        ("TOLL.CHECK media GET", "-ERR wrong number of arguments for 'toll.check' command\r\n"),
        ("TOLL.CHECK media GET / team", "-ERR syntax error: the last name has no value\r\n"),
        ("TOLL.CHECK m GET /", "-ERR API is 'm', but must be one of media\r\n"),
        ("TOLL.CHECK media GET / @cost.x 1", "-ERR meter is 'x', but must be one of requests\r\n"),
        ("TOLL.CHECK media GET / @cost -1", "-ERR cost must be a whole number from 0 to"),
        ("TOLL.CHECK media GET / a 1 a 2", "-ERR 'a' is given twice\r\n"),
        ("TOLL.RELEASE x", "-ERR permit must be 32 hexadecimal digits, but is 'x'\r\n"),
        ("AUTH x", "-ERR AUTH <password> called without any password configured"),
        ("\"PING", "-ERR Protocol error: unbalanced quotes in request\r\n"),
    ] {
        let found = client.request(line);
        assert!(found.starts_with(expected), "{line}: {found}");
    }
    assert!(client.closed);
}

#[test]
fn nothing_runs_before_the_password() {
    let mut client = TestClient::new(Some("secret"));
    assert_eq!(client.request("PING"), "-NOAUTH Authentication required.\r\n");
    assert_eq!(client.request("CL.THROTTLE k 1 1 1"), "-NOAUTH Authentication required.\r\n");
    assert!(client.request("HELLO 3").starts_with("-NOAUTH HELLO"));
    assert!(client.request("AUTH wrong").starts_with("-WRONGPASS"));
    assert!(client.request("AUTH other secret").starts_with("-WRONGPASS"));
    assert!(client.request("HELLO 3 AUTH default secret").starts_with("%7\r\n"));
    assert_eq!(client.request("PING"), "+PONG\r\n");
    assert_eq!(client.request("RESET"), "+RESET\r\n");
    assert_eq!(client.request("AUTH secret"), "+OK\r\n");
}

#[test]
fn a_check_replies_with_the_response_to_send() {
    let mut client = TestClient::new(None);
    for _ in 0..120 {
        let reply = client.request("TOLL.CHECK media GET /x team t1 unknown x");
        assert!(reply.starts_with("*18\r\n$8\r\ndecision\r\n$5\r\nallow\r\n"), "{reply}");
    }
    client.request("HELLO 3");
    let reply = client.request("TOLL.CHECK media GET /x team t1 user u");
    let expected = "%9\r\n$8\r\ndecision\r\n$4\r\ndeny\r\n$6\r\nstatus\r\n:429\r\n$7\r\nbinding\r\n$4\r\nteam\r\n\
                    $9\r\nremaining\r\n:0\r\n$14\r\nretry_after_ms\r\n:1000\r\n$7\r\nheaders\r\n";
    assert!(reply.starts_with(expected), "{reply}");
    assert!(reply.contains("$4\r\nbody\r\n$17\r\n{\"error\": \"team\"}\r\n"), "{reply}");
    assert!(reply.ends_with("$6\r\npermit\r\n_\r\n$5\r\nerror\r\n_\r\n"), "{reply}");
    let reply = client.request("TOLL.CHECK media GET /x team t2 user u @cost 2");
    let permit = reply.split("$6\r\npermit\r\n$32\r\n").nth(1).unwrap()[..32].to_owned();
    assert_eq!(client.request(&format!("TOLL.RENEW {permit} 5000")), ":5000\r\n");
    assert!(client.request(&format!("TOLL.RENEW {permit} 0")).starts_with("-ERR "));
    assert_eq!(client.request(&format!("TOLL.RELEASE {permit}")), ":2\r\n");
    assert_eq!(client.request(&format!("TOLL.RELEASE {permit}")), ":0\r\n");
    assert_eq!(client.request(&format!("TOLL.RENEW {permit}")), ":-1\r\n");
    let missing = client.request("TOLL.CHECK media GET /x");
    let error = "BAD_ATTRIBUTE attribute `team` is missing; limit `team` needs it: \
                 add `team VALUE` to the command";
    assert!(missing.contains("$4\r\ndeny\r\n$6\r\nstatus\r\n:400\r\n"), "{missing}");
    assert!(missing.contains(error), "{missing}");
    // Once, the error only said that the request does not fit the policy.
    assert_eq!(
        client.request("TOLL.REPORT media POST /login status 401"),
        "-ERR attribute `user` is missing; limit `logins` needs it: add `user VALUE` to the command\r\n"
    );
}

/// Counts the replies in `out`. Panics if they are not whole.
fn replies(mut out: &[u8]) -> usize {
    fn one(out: &mut &[u8]) {
        let end = out.windows(2).position(|pair| pair == b"\r\n").expect("a line");
        let line = String::from_utf8_lossy(&out[..end]).into_owned();
        *out = &out[end + 2..];
        let number = || line[1..].parse::<i64>().unwrap();
        match line.as_bytes()[0] {
            b'+' | b'-' | b'_' | b':' | b',' | b'#' => {}
            b'$' if number() >= 0 => {
                let (bytes, rest) = out.split_at(number() as usize);
                let _ = bytes;
                *out = rest.strip_prefix(b"\r\n").expect("an end");
            }
            b'$' => {}
            b'*' | b'~' => (0..number()).for_each(|_| one(out)),
            b'%' => (0..2 * number()).for_each(|_| one(out)),
            other => panic!("{other}"),
        }
    }
    let mut count = 0;
    while !out.is_empty() {
        one(&mut out);
        count += 1;
    }
    count
}

/// A command as clients send it, a strange one, or random bytes.
fn piece() -> impl Strategy<Value = Vec<u8>> {
    let words = prop::sample::select(vec![
        "PING",
        "CL.THROTTLE",
        "TOLL.CHECK",
        "TOLL.PEEK",
        "TOLL.RELEASE",
        "TOLL.RENEW",
        "DEL",
        "HELLO",
        "AUTH",
        "CLIENT",
        "SETINFO",
        "SETNAME",
        "GETNAME",
        "COMMAND",
        "DOCS",
        "INFO",
        "CONFIG",
        "INCR",
        "DECRBY",
        "SET",
        "EX",
        "EXPIRE",
        "MULTI",
        "EXEC",
        "EVALSHA",
        "895b92e1712734e1b464999be23953485475357b",
        "GET",
        "SELECT",
        "RESET",
        "ECHO",
        "TIME",
        "QUIT",
        "media",
        "team",
        "user",
        "t",
        "@cost",
        "@cost.x",
        "0",
        "1",
        "3",
        "60",
        "-1",
        "2",
        "k",
        "",
    ]);
    let words = vec(words, 0..8);
    prop_oneof![
        4 => words.clone().prop_map(|words| {
            let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
            for word in words {
                bytes.extend(format!("${}\r\n{word}\r\n", word.len()).bytes());
            }
            bytes
        }),
        3 => words.prop_map(|words| format!("{}\r\n", words.join(" ")).into_bytes()),
        1 => vec(any::<u8>(), 0..40),
        1 => vec(prop::sample::select(b"*$:\r\n0129-\"'\\x ".to_vec()), 0..40),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_effort(256, 60_000)))]

    #[test]
    fn any_bytes_get_whole_replies_wherever_they_are_cut(
        pieces in vec(piece(), 0..20),
        cuts in vec(any::<prop::sample::Index>(), 0..6),
        needs_password in any::<bool>(),
    ) {
        let bytes = pieces.concat();
        let password = needs_password.then_some("1");
        let mut whole = TestClient::new(password);
        let expected = whole.send(&bytes);
        replies(&expected);
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
        cuts.extend([0, bytes.len()]);
        cuts.sort_unstable();
        let mut parts = TestClient::new(password);
        let mut found = Vec::new();
        for pair in cuts.windows(2) {
            if parts.closed {
                break;
            }
            found.extend(parts.send(&bytes[pair[0]..pair[1]]));
        }
        // Only the number of replies is compared: times and permits differ from run to run.
        prop_assert_eq!(replies(&found), replies(&expected));
        prop_assert_eq!(parts.closed, whole.closed);
    }
}

/// For the fuzzer: any bytes get whole replies. The replies are the same if the stream is cut
/// elsewhere, and there are as many if a cluster decides. The first byte of the input chooses the
/// options.
pub(crate) fn redis(input: &[u8]) {
    let Some((&first, bytes)) = input.split_first() else { return };
    let password = (first & 7 == 7).then_some("pw");
    let client = |is_clustered| {
        let kind = ServiceKind { is_clustered, is_overridden: first & 8 != 0 };
        TestClient::with_service(fuzz::service(kind, 50), password)
    };
    let whole = client(false).send(bytes);
    let mut cut = client(false);
    let pieces: Vec<u8> =
        bytes.chunks(1 + usize::from(first)).flat_map(|piece| cut.send(piece)).collect();
    let text = bytes.to_ascii_uppercase();
    let returns_time = text.windows(4).any(|word| word == b"TIME" || word == b"INFO");
    if !returns_time {
        let (whole, pieces) = (String::from_utf8_lossy(&whole), String::from_utf8_lossy(&pieces));
        assert_eq!(whole, pieces, "the replies differ if the stream is cut elsewhere");
    }
    assert_eq!(replies(&whole), replies(&pieces));
    assert_eq!(replies(&whole), replies(&client(true).send(bytes)), "if a cluster decides");
}

#[test]
fn the_replies_to_one_read_are_bounded() {
    let mut client = TestClient::new(None);
    let (decider, service) = (Arc::clone(&client.decider), &client.service);
    for (command, max_commands) in [
        ("PING\r\n", COMMANDS_MAX as u64),
        ("INFO\r\n", 200),
        ("TOLL.CHECK media GET / team t\r\n", CHECKS_MAX as u64),
    ] {
        let input = command.repeat(5000);
        let (mut batch, mut queue) = (RequestBatch::new(&decider), ReplyQueue::default());
        let progress = client.session.parse(
            service,
            input.as_bytes(),
            &mut client.command,
            &mut batch,
            &mut queue,
        );
        assert!(
            progress.has_more && queue.commands <= max_commands,
            "{command}: {}",
            queue.commands
        );
    }
}

#[test]
fn invalid_lengths_are_refused_at_once() {
    for (bytes, expected) in [
        ("*8193\r\n$3\r\nGET\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        ("*9999999999999999999999\r\n", "-ERR Protocol error: too big mbulk count string\r\n"),
        ("*1\r\n$262145\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        ("*1\r\n$-1\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        ("*1\r\n:1\r\n", "-ERR Protocol error: expected '$', got ':'\r\n"),
        ("*1\r\n$1\r\nabc", "-ERR Protocol error: expected CRLF after a bulk string\r\n"),
        ("POST / HTTP/1.1\r\nHost: x\r\n", "-ERR this is not an HTTP server\r\n"),
    ] {
        let mut client = TestClient::new(None);
        assert_eq!(String::from_utf8(client.send(bytes.as_bytes())).unwrap(), expected);
        assert!(client.closed);
    }
    let mut client = TestClient::new(None);
    let endless = "x".repeat(COMMAND_BYTES_MAX);
    assert!(
        client.send(endless.as_bytes()).starts_with(b"-ERR Protocol error: a command has at most")
    );
}

/// Regression: a length of 21 digits was neither parsed nor refused, and the connection hung.
#[test]
fn a_length_with_too_many_digits_is_refused_wherever_it_is_cut() {
    let refused = "-ERR Protocol error: too big mbulk count string\r\n";
    for (digits, expected) in [(20, "+PONG\r\n"), (21, refused), (22, refused)] {
        for cut in 1..=digits + 3 {
            let command = format!("*{:0digits$}\r\n$4\r\nPING\r\n", 1);
            let (front, back) = command.as_bytes().split_at(cut);
            let mut client = TestClient::new(None);
            let replies = [client.send(front), client.send(back)].concat();
            assert_eq!(
                String::from_utf8(replies).unwrap(),
                expected,
                "{digits} digits, cut at {cut}"
            );
        }
    }
}
