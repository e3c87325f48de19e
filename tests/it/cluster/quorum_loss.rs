//! Tests that a node without a quorum still responds in time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_protocol::request::Form;
use tollkeeper_protocol::status::Code;
use tollkeeper_testkit::{Fleet, error_code, lock_exclusive, until};

const UNITS: u64 = 1_000_000;

/// The README's promise for a request that was forwarded to a leader and got no answer: an election
/// timeout until it is forwarded, and three seconds.
const UNKNOWN_WITHIN: Duration = Duration::from_millis(300 + 3000);

/// The promise for a request that was not forwarded: an election timeout.
const REFUSED_WITHIN: Duration = Duration::from_millis(300);

/// Extra time allowed, because three nodes and their clients share two CPUs.
const SLACK: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reply {
    Allowed,
    Unknown,
    NoQuorum,
}

#[allow(clippy::print_stdout, reason = "its figures are worth reading")]
fn test_lost_majority(name: &str, survivor_leads: bool) {
    let _exclusive = lock_exclusive();
    let policy = format!(
        "schema = 1\n[api.shop]\n[api.shop.limit]\n\
         day = {{ on = '/day', per = ['user'], fixed = '{UNITS}/day', align = 'first', \
         when_unavailable = 'deny' }}\n"
    );
    let fleet = Fleet::plan(name, &policy, 3).started(3);
    let args = CheckArgs::new().value("method", "POST").value("path", "/day").value("user", "u");
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.unwrap();
    let leader = fleet.leader();
    let survivor = if survivor_leads { leader } else { (leader + 1) % 3 };
    let began = Instant::now();
    let stop = Arc::new(AtomicBool::new(false));
    let allows = Arc::new(AtomicU64::new(0));
    let tasks: Vec<_> = (0..20)
        .map(|_| {
            let client = runtime.block_on(fleet.client(survivor));
            let (args, stop) = (args.clone(), Arc::clone(&stop));
            let allows = Arc::clone(&allows);
            runtime.spawn(async move {
                let handle = client.prepare("shop", None).await.unwrap();
                let mut answers = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let called = began.elapsed();
                    let reply = match client.check(&handle, &args).await {
                        Ok(answer) => {
                            assert!(answer.is_allowed() && !answer.failed_open, "{answer:?}");
                            allows.fetch_add(1, Ordering::Relaxed);
                            Reply::Allowed
                        }
                        Err(error) => match error_code(&error) {
                            Some(Code::UnknownOutcome) => Reply::Unknown,
                            Some(Code::NoQuorum) => Reply::NoQuorum,
                            _ => panic!("{error:?}"),
                        },
                    };
                    answers.push((called, began.elapsed() - called, reply));
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                answers
            })
        })
        .collect();
    await_more(&allows);
    let others: Vec<usize> = (0..3).filter(|&node| node != survivor).collect();
    others.iter().for_each(|&node| fleet.node(node).pause());
    let lost = began.elapsed();
    std::thread::sleep(UNKNOWN_WITHIN + Duration::from_secs(1));
    let back = began.elapsed();
    others.iter().for_each(|&node| fleet.node(node).signal("CONT"));
    fleet.await_ready();
    await_more(&allows);
    stop.store(true, Ordering::Relaxed);
    let answers: Vec<(Duration, Duration, Reply)> =
        tasks.into_iter().flat_map(|task| runtime.block_on(task).unwrap()).collect();

    let with_reply = |reply: Reply| answers.iter().filter(move |(_, _, actual)| *actual == reply);
    let slowest =
        |reply: Reply| with_reply(reply).map(|(_, took, _)| *took).max().unwrap_or_default();
    let count = |reply: Reply| with_reply(reply).count() as u64;
    let (allowed, unknown) = (count(Reply::Allowed), count(Reply::Unknown));
    println!(
        "survivor leads: {survivor_leads}; {allowed} allowed, slowest {:?}; {unknown} of unknown \
         outcome, slowest {:?}; {} without a majority, slowest {:?}",
        slowest(Reply::Allowed),
        slowest(Reply::Unknown),
        count(Reply::NoQuorum),
        slowest(Reply::NoQuorum),
    );
    assert!(allowed > 0 && unknown > 0 && count(Reply::NoQuorum) > 0);
    assert!(slowest(Reply::Unknown) <= UNKNOWN_WITHIN + SLACK);
    assert!(slowest(Reply::NoQuorum) <= REFUSED_WITHIN + SLACK);
    // Once the node knows that the majority is lost, it must refuse new requests, and never leave
    // their outcome unknown.
    let known = lost + REFUSED_WITHIN + SLACK;
    let late = answers.iter().filter(|(called, _, _)| *called > known && *called < back - SLACK);
    let late: Vec<_> = late.filter(|(_, _, reply)| *reply != Reply::NoQuorum).collect();
    assert!(late.is_empty(), "lost at {lost:?}, back at {back:?}: {late:?}");

    let left = runtime.block_on(async {
        let client = fleet.client(survivor).await;
        let handle = client.prepare("shop", None).await.unwrap();
        let peeked = client.peek(&handle, &args.form(Form::NUMBERS)).await.unwrap();
        peeked.numbers.unwrap().limits[0].remaining
    });
    let used = UNITS - left;
    assert!((allowed..=allowed + unknown).contains(&used), "{used}, {allowed} + {unknown}");
}

/// Waits until the callers have been allowed some more requests each.
fn await_more(allows: &AtomicU64) {
    let goal = allows.load(Ordering::Relaxed) + 200;
    until("requests are allowed", || allows.load(Ordering::Relaxed) >= goal);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_leader_without_a_quorum_responds_in_time() {
    test_lost_majority("quorum-leader", true);
}

#[test]
fn a_follower_without_any_other_node_responds_in_time() {
    test_lost_majority("quorum-follower", false);
}
