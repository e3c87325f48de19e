//! Tests that nodes keep responding while they load a large policy.

// These tests print measurements.
#![allow(clippy::print_stdout)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_testkit::{Daemon, Directory, Fleet, WAIT_TIMEOUT, connect, lock_exclusive};

/// The policy for the checks.
const SHOP: &str = "schema = 1\n[api.shop.limit]\n\
                    all = { per = ['user'], fixed = '1000000/day', when_unavailable = 'deny' }\n";

/// A busy machine delays some responses anyway, so the policy is loaded up to this many times.
const LOADS_MAX: usize = 10;

/// The same with three more APIs, which take three fifths of the steps that a policy may take to
/// compile. Their buckets fill at `rate`.
fn with_large_apis(rate: usize) -> String {
    let classes: String =
        (0..250).map(|class| format!("class.c{class} = ['/c{class}']\n")).collect();
    let limit = |limit| format!("l{limit} = {{ on = {{ u = '{limit}' }}, bucket = '{rate}/s' }}\n");
    let limits: String = (0..64).map(limit).collect();
    let api = |api| format!("[api.large{api}]\n{classes}[api.large{api}.limit]\n{limits}");
    format!("{SHOP}{}", (0..3).map(api).collect::<String>())
}

/// Lets `load` put large policies in force, until no answer takes a third of the shortest load. A server
/// that stops answering while it compiles does so in each of them.
fn assert_answers_go_on(servers: &[SocketAddr], load: impl Fn(&str)) {
    let mut shortest = Duration::MAX;
    assert!((1..=LOADS_MAX).any(|rate| {
        let policy = with_large_apis(rate);
        let slowest = slowest_answer(servers, || {
            let began = Instant::now();
            load(&policy);
            shortest = shortest.min(began.elapsed());
        });
        println!("the slowest answer took {slowest:?}, the shortest load {shortest:?}");
        slowest < shortest / 3
    }));
}

/// Sends checks to all of these servers while `load` runs.
fn slowest_answer(servers: &[SocketAddr], load: impl FnOnce()) -> Duration {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let spawn_client = |server: &SocketAddr| {
        let (server, stop) = (*server, Arc::clone(&stop));
        let client = runtime.block_on(connect(server, WAIT_TIMEOUT));
        let handle = runtime.block_on(client.prepare("shop", None)).unwrap();
        runtime.spawn(async move {
            let request = CheckArgs::new().value("method", "GET").value("path", "/");
            let request = request.value("user", "u");
            let mut slowest = Duration::ZERO;
            while !stop.load(Ordering::Relaxed) {
                let sent_at = Instant::now();
                // On a busy machine, a cluster may elect another leader meanwhile.
                while client.check(&handle, &request).await.is_err() {}
                slowest = slowest.max(sent_at.elapsed());
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            slowest
        })
    };
    let tasks: Vec<_> = servers.iter().map(spawn_client).collect();
    load();
    stop.store(true, Ordering::Relaxed);
    tasks.into_iter().map(|sent_at| runtime.block_on(sent_at).unwrap()).max().unwrap()
}

/// Regression: a policy of 217 kB stopped all answers for 10.8 seconds.
#[test]
fn a_node_responds_while_it_loads_a_large_policy() {
    let _exclusive = lock_exclusive();
    let directory = Directory::new("large-policy");
    let path = directory.write("policy.toml", SHOP);
    let daemon = Daemon::start_with(&["--policy", &path]);
    assert_answers_go_on(&[daemon.address], |policy| {
        directory.write("policy.toml", policy);
        daemon.signal("HUP");
        daemon.wait_for_log("policy reloaded");
    });
}

/// Regression: every node compiled a new policy when it came to its log entry, and decided nothing
/// meanwhile.
#[test]
#[ignore = "slow; .ci/long runs it"]
fn a_cluster_responds_while_it_loads_a_large_policy() {
    let _exclusive = lock_exclusive();
    let fleet = Fleet::plan("large-policy-cluster", SHOP, 3).started(3);
    let servers: Vec<SocketAddr> =
        fleet.node_addresses.iter().map(|addresses| addresses.clients).collect();
    assert_answers_go_on(&servers, |policy| {
        let path = fleet.directory.write("large.toml", policy);
        let applied = fleet.admin_command(1, &["policy", "apply", &path]);
        assert_eq!(applied.code, 0, "{applied:?}");
    });
}
