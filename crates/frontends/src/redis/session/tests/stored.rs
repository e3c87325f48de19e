//! Tests of counters, scripts and transactions that `tests/redis/replies.py` cannot compare with a
//! real Redis.

use tollkeeper_engine::batch;

use super::*;
use crate::redis::WORDS_MAX;

/// `EVALSHA` and the hash of the newest script that has this program.
fn script(program: &str) -> String {
    let mut lines = include_str!("../../../../../redis/src/known/scripts.txt").lines();
    let line = lines.rfind(|line| line.split(' ').nth(1) == Some(program)).unwrap();
    format!("EVALSHA {}", &line[..40])
}

proptest! {
    #[test]
    fn the_clock_of_a_caller_changes_no_decision(steps in vec((0..SECOND, any::<u32>()), 1..20)) {
        let mut clients = [TestClient::new(None), TestClient::new(None)];
        for (passed, wrong) in steps {
            clients.iter_mut().for_each(|client| client.nanos += passed);
            for (program, rest) in [
                ("traefik", "1 a 0.000001 3 9 NOW000000 500000"),
                ("spring", "2 b c 1 3 NOW 1"),
                ("moving", "1 d NOW 3 5 1"),
            ] {
                let call = |now: u32| format!("{} {rest}", script(program)).replace("NOW", &now.to_string());
                let reply = clients[0].request(&call(1));
                prop_assert!(!reply.starts_with('-'), "{}", reply);
                prop_assert_eq!(reply, clients[1].request(&call(wrong)));
            }
        }
    }
}

#[test]
fn a_time_in_a_reply_is_on_the_clock_of_the_caller() {
    let mut client = TestClient::new(None);
    client.request(&format!("{} 1 k 77 5 60 2", script("moving")));
    client.nanos += 10 * SECOND;
    // For this caller it is 1060.5, so the request came at 1050.5.
    let reply = client.request(&format!("{} 1 k 1000.5 5", script("moving-read")));
    assert_eq!(reply, "*2\r\n$6\r\n1050.5\r\n:2\r\n");
}

#[test]
fn increx_counts_up_to_its_bound_and_keeps_its_first_expiry() {
    let mut client = TestClient::new(None);
    for (line, expected) in [
        ("INCREX k BYINT 2 UBOUND 3 EX 600 ENX", "*2 :2 :2 "),
        ("INCREX k BYINT 2 UBOUND 3 EX 600 ENX", "*2 :2 :0 "),
        ("INCREX k BYINT 2 UBOUND 3 SATURATE EX 9000 ENX", "*2 :3 :1 "),
        ("TTL k", ":600 "),
        ("INCREX money BYFLOAT 2.5", "*2 $3 2.5 $3 2.5 "),
        ("EVAL \"return redis.call('INCREX', 'f', 'BYFLOAT', 0.1)\" 0", "*2 $3 0.1 $3 0.1 "),
        ("COMMAND GETKEYS INCREX k BYINT 2", "*1 $1 k "),
    ] {
        assert_eq!(client.request(line).replace("\r\n", " "), expected, "{line}");
    }
}

#[test]
fn what_a_rate_limiter_cannot_do_gets_an_error_that_says_so() {
    let mut client = TestClient::new(None);
    for (line, expected) in [
        ("EVALSHA e0e1 0", "-NOSCRIPT"),
        ("SUBSCRIBE k", "Tollkeeper is a rate limiter, and has no publish"),
        (&format!("INCR {}", "k".repeat(65_536)), "a key name of more than 65535"),
        (&format!("{} 1 k nan 1 1 1 1", script("traefik")), "ARGV[1] must be a number"),
        (&format!("{} 1 k inf 1 1 1 1", script("traefik")), "check the limiter's settings"),
        (&format!("{} 1 k 9", script("express").replace(' ', "_RO ")), "read-only"),
        (&format!("{} 1 a*b*", script("clear")), "pattern must be PREFIX*"),
        ("MULTI\nINCR k\nCL.THROTTLE k 1 1 1\nEXEC", "by itself\r\n-EXECABORT"),
        (&format!("MULTI\nINCR k\n{} 1 a*\nEXEC", script("clear")), "by itself\r\n-EXECABORT"),
        (&format!("MULTI\n{}EXEC", "INCR k\n".repeat(COMMANDS_MAX + 1)), "split it\r\n-EXECABORT"),
        ("MULTI\nINCR k\nRESET\nEXEC", "-ERR EXEC without MULTI"),
    ] {
        let reply = client.request(line);
        assert!(reply.contains(expected), "{line}: {reply}");
        assert_eq!(client.request("EXISTS k"), ":0\r\n", "{line}");
    }
}

#[test]
fn one_read_may_mix_counters_with_buckets_standalone_and_in_a_cluster() {
    for is_clustered in [false, true] {
        let service = fuzz::service(ServiceKind { is_clustered, is_overridden: false }, 50);
        let lines =
            "INCRBY a 5\nCL.THROTTLE b 0 1 3600\nMULTI\nINCR a\nTTL a\nEXEC\nDEL a b c\nINCR a";
        let numbers = TestClient::with_service(service, None).integers(lines);
        assert_eq!(numbers, [5, 0, 1, 0, -1, 3600, 6, -1, 2, 1]);
    }
}

/// `DEL` adds two requests per key. A long pipeline exceeded the maximum size of a command batch,
/// so a cluster refused all of its commands.
#[test]
fn a_long_pipeline_of_del_is_split_into_batches_that_fit_the_log() {
    let mut client = TestClient::new(None);
    let input = format!("DEL{}\r\n", " k".repeat(WORDS_MAX - 1)).repeat(5);
    let mut batch = RequestBatch::new(&client.decider);
    let TestClient { service, session, command, queue, .. } = &mut client;
    let progress = session.parse(service, input.as_bytes(), command, &mut batch, queue);
    assert!(progress.has_more && batch.len() <= batch::COMMANDS_MAX, "{} requests", batch.len());
    assert_eq!(TestClient::new(None).integers(input.trim_end()), [0; 5]);
}

#[test]
fn select_in_a_transaction_holds_only_if_that_runs() {
    let mut client = TestClient::new(None);
    let reply = client.request("WATCH k\nINCR k\nMULTI\nSELECT 1\nEXEC\nINCR k");
    assert!(reply.ends_with("*-1\r\n:2\r\n"), "{reply}");
    assert_eq!(
        client.integers("MULTI\nSELECT 1\nINCR k\nEXEC\nINCR k\nSELECT 0\nINCR k"),
        [1, 2, 3]
    );
}

#[test]
fn long_replies_and_long_scripts_keep_their_order_standalone_and_in_a_cluster() {
    for is_clustered in [false, true] {
        let service = fuzz::service(ServiceKind { is_clustered, is_overridden: false }, 50);
        let round = "GET big\nINCR k\nPING\nEVAL 'for i = 1, 50000 do end return redis.call(\"incr\", \"k\")' 0\n";
        let lines = format!("SET big {}\n{}", "x".repeat(60_000), round.repeat(3));
        assert_eq!(TestClient::with_service(service, None).integers(&lines), [1, 2, 3, 4, 5, 6]);
    }
}

/// Regression: from 1,024 keys on, a protocol error closed the connection.
#[test]
fn a_del_of_any_length_gets_one_reply() {
    for (count, width) in [(1024, 4), (1200, 4), (9000, 5), (700, 500)] {
        let mut client = TestClient::new(None);
        let names: Vec<String> = (0..count).map(|number| format!("{number:0width$}")).collect();
        names.iter().step_by(100).for_each(|name| _ = client.request(&format!("SET {name} 1")));
        let keys: String = names.iter().map(|name| format!("${width}\r\n{name}\r\n")).collect();
        let input = format!("PING\r\n*{}\r\n$6\r\nunlink\r\n{keys}DBSIZE\r\n", count + 1);
        let replies: Vec<u8> =
            input.as_bytes().chunks(20_011).flat_map(|some| client.send(some)).collect();
        let expected = format!("+PONG\r\n:{}\r\n:0\r\n", names.len().div_ceil(100));
        assert_eq!(String::from_utf8(replies).unwrap(), expected, "{count} keys");
    }
}

#[test]
fn info_counts_the_keys_that_expire() {
    let mut client = TestClient::new(None);
    client.request("SET a 1\nSET b 1 EX 60\nSET c 1\nEXPIRE c 9\nSET d 1 EX 9\nPERSIST d");
    let info = client.request("INFO");
    assert!(info.contains("db0:keys=4,expires=2,"), "{info}");
}
