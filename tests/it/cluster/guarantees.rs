//! Tests the README's guarantees on clusters of real processes: shared limits, failover, restarts,
//! policy changes and membership changes.

// Some of these tests print measurements.
#![allow(clippy::print_stdout)]

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use tollkeeper_protocol::client::{Answer, CheckArgs, Client, ClientError, Handle};
use tollkeeper_protocol::request::Form;
use tollkeeper_protocol::status::{Code, Decision};
use tollkeeper_protocol::{PermitId, RequestId};
use tollkeeper_testkit::{
    Fleet, WAIT_TIMEOUT, check_under_load, command, connect, error_code, eventually_async,
    lock_exclusive, until,
};

use crate::support::background_load::{self, Traffic};

/// Limits that refill too slowly for any test to notice.
const POLICY: &str = r#"
schema = 1
[api.shop]
subject.account = ["token", "key"]
[api.shop.limit]
buy    = { on = "/buy", per = ["user"], bucket = "60/day burst 60", when_unavailable = "deny" }
own    = { on = "/own", per = ["account"], bucket = "60/day burst 60", when_unavailable = "deny" }
three  = { on = "/three", per = ["user"], bucket = "30/day burst 30", when_unavailable = "deny" }
region = { on = "/three", per = ["region"], sliding = "80/hour", when_unavailable = "deny" }
day    = { on = "/three", per = ["team"], fixed = "50/day", align = "first", when_unavailable = "deny" }
job    = { on = "/job", per = ["user"], concurrent = 1, lease = "10min", when_unavailable = "deny" }
open   = { on = "/open", per = ["user"], bucket = "60/day burst 60", when_unavailable = "allow" }
"#;

/// Longest time for an answer while the cluster has a majority.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

/// Runs a test, but no longer than `PATIENCE`.
pub(crate) fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, test).await.unwrap() });
}

fn post(path: &str, user: &str) -> CheckArgs {
    let args = CheckArgs::new().value("method", "POST").value("path", path.to_owned());
    args.value("user", user).value("region", "r").value("team", "t")
}

/// A request for policies with the single limit `day`.
fn day() -> CheckArgs {
    CheckArgs::new().value("method", "POST").value("path", "/day").value("user", "u")
}

async fn prepared(fleet: &Fleet, node: usize) -> (Client, Handle) {
    let client = fleet.client(node).await;
    let handle = client.prepare("shop", None).await.unwrap();
    (client, handle)
}

/// The remaining units of each limit that applies, by name.
fn left(handle: &Handle, answer: &Answer) -> HashMap<String, u64> {
    let description = handle.description();
    let limits = &answer.numbers.as_ref().unwrap().limits;
    let named = limits
        .iter()
        .map(|limit| (description.limits[usize::from(limit.index)].name.clone(), limit.remaining));
    named.collect()
}

/// Retries until there is a decision. Returns the decision, and the number of attempts that may
/// have been charged.
async fn check_until_decided(client: &Client, handle: &Handle, args: &CheckArgs) -> (Answer, u64) {
    let mut unknown = 0;
    let answer = eventually_async(async || {
        let answer = client.check(handle, args).await;
        unknown += u64::from(answer.as_ref().is_err_and(|error| !error.charged_nothing()));
        answer
    })
    .await;
    (answer, unknown)
}

/// Three nodes enforce limits together. A permit, an override or an identity from one node works at
/// the others.
#[test]
fn three_nodes_enforce_limits_together() {
    let fleet = Fleet::plan("cluster-one", POLICY, 3).started(3);
    run(async {
        let mut tasks = Vec::new();
        for node in (0..3).cycle().take(12) {
            let (client, handle) = prepared(&fleet, node).await;
            tasks.push(tokio::spawn(async move {
                let (mut buys, mut threes) = (0, 0);
                for _ in 0..15 {
                    let bought = check_under_load(&client, &handle, &post("/buy", "u")).await;
                    buys += u64::from(bought.is_allowed());
                    let three = check_under_load(&client, &handle, &post("/three", "u")).await;
                    threes += u64::from(three.is_allowed());
                }
                (buys, threes)
            }));
        }
        let (mut buys, mut threes) = (0, 0);
        for task in tasks {
            let (bought, three) = task.await.unwrap();
            (buys, threes) = (buys + bought, threes + three);
        }
        assert_eq!((buys, threes), (60, 30));

        // A check charges all its limits or none: the 150 checks that one limit denied must not be
        // charged to the other two. So these have only the 30 charges of `u` and those of `other`.
        let mut all = Vec::new();
        for node in 0..3 {
            all.push(prepared(&fleet, node).await);
        }
        for (client, handle) in &all {
            let args = post("/three", "other").form(Form::NUMBERS);
            let (answer, _) = check_until_decided(client, handle, &args).await;
            let left = left(handle, &answer);
            assert_eq!(left["region"] + 30 + (30 - left["three"]), 80, "{left:?}");
            assert_eq!(left["day"] + 30 + (30 - left["three"]), 50, "{left:?}");
        }

        // A permit from one node can be released at another.
        let [(one, at_one), (two, at_two), (three, at_three)] = &all[..] else { unreachable!() };
        let job = post("/job", "u");
        let permit = one.check(at_one, &job).await.unwrap().permit.unwrap();
        assert_eq!(three.check(at_three, &job).await.unwrap().decision, Decision::Deny);
        assert_eq!(two.release(permit.id).await.unwrap().units, 1);
        assert_eq!(one.release(permit.id).await.unwrap().units, 0);
        fleet.await_caught_up(2, 1);
        assert!(three.check(at_three, &job).await.unwrap().is_allowed());
        assert!(!two.check(at_two, &job).await.unwrap().is_allowed());
    });

    // Overrides and identities that are set at one node apply at the others.
    let output =
        fleet.node(0).admin_command(&["override", "set", "shop.buy", "user=w", "90/day burst 90"]);
    assert_eq!(output.code, 0, "{output:?}");
    let output = fleet.node(1).admin_command(&["identity", "put", "token=k", "account=v"]);
    assert_eq!(output.code, 0, "{output:?}");
    let output = fleet.node(1).admin_command(&["identity", "put", "key=k", "account=v"]);
    assert_eq!(output.code, 0, "{output:?}");
    let remaining_at = |node: usize, path: &str, word: &str| {
        let output = fleet.node(node).client_command(&["check", "shop", path, word, "--json"]);
        output.json().remove(0)["limits"][0]["remaining"].as_u64()
    };
    fleet.wait_for("the override applies at the third node", |_| {
        let list = fleet.node(2).admin_command(&["override", "list", "--json"]).json().remove(0);
        (list["overrides"].as_array().map(Vec::len) == Some(1)).then_some(())
    });
    assert_eq!(remaining_at(2, "POST /buy", "user=w"), Some(89));
    assert_eq!(remaining_at(1, "POST /buy", "user=w"), Some(88));
    fleet.wait_for("the identities apply at all nodes", |_| {
        let get =
            |node: usize| fleet.node(node).admin_command(&["identity", "get", "key=k"]).code == 0;
        (0..3).all(get).then_some(())
    });
    assert_eq!(remaining_at(0, "POST /own", "token=k"), Some(59));
    assert_eq!(remaining_at(2, "POST /own", "key=k"), Some(58));
    assert_eq!(fleet.status(0).unwrap()["diverged"], false);
}

/// Charges that were answered survive a kill of the leader, and a kill of all nodes.
#[test]
fn acknowledged_charges_survive_kills() {
    let _exclusive = lock_exclusive();
    let mut fleet = Fleet::plan("cluster-kill", POLICY, 3).started(3);
    let (mut charged, mut unknown) = (0, 0);
    for round in 0..2 {
        let leader = fleet.leader();
        let others: Vec<usize> = (0..3).filter(|&node| node != leader).collect();
        run(async {
            for node in 0..3 {
                let (client, handle) = prepared(&fleet, node).await;
                for _ in 0..4 {
                    assert!(client.check(&handle, &post("/buy", "u")).await.unwrap().is_allowed());
                    charged += 1;
                }
            }
        });
        fleet.kill(leader);
        let killed = Instant::now();
        run(async {
            for &node in &others {
                let (client, handle) = prepared(&fleet, node).await;
                let (answer, unheard) =
                    check_until_decided(&client, &handle, &post("/buy", "u")).await;
                assert!(answer.is_allowed());
                (charged, unknown) = (charged + 1, unknown + unheard);
                assert!(killed.elapsed() < ANSWERED_WITHIN, "{:?}", killed.elapsed());
            }
        });
        if round == 1 {
            others.iter().for_each(|&node| fleet.kill(node));
            fleet.restart(&[0, 1, 2]);
        } else {
            fleet.restart(&[leader]);
        }
        fleet.await_ready();
    }
    run(async {
        for node in 0..3 {
            let (client, handle) = prepared(&fleet, node).await;
            let args = post("/buy", "u").form(Form::NUMBERS);
            let (answer, unheard) = check_until_decided(&client, &handle, &args).await;
            (charged, unknown) = (charged + 1, unknown + unheard);
            let used = 60 - left(&handle, &answer)["buy"];
            assert!((charged..=charged + unknown).contains(&used), "{used}, {charged} + {unknown}");
        }
    });

    // The last of three nodes must answer NO_QUORUM at once, or as the limit's `when_unavailable`
    // says.
    let survivor = fleet.leader();
    for node in (0..3).filter(|&node| node != survivor) {
        fleet.kill(node);
    }
    run(async {
        let (client, handle) = prepared(&fleet, survivor).await;
        // Until the node notices that the others are gone, a request may still be charged.
        fleet.wait_for("no majority", |fleet| fleet.status(survivor)?["leader"].as_null());
        for _ in 0..5 {
            let sent_at = Instant::now();
            let refused = client.check(&handle, &post("/buy", "u")).await.unwrap_err();
            assert_eq!(error_code(&refused), Some(Code::NoQuorum), "{refused}");
            assert!(sent_at.elapsed() < Duration::from_secs(1), "{:?}", sent_at.elapsed());
            let sent_at = Instant::now();
            let open = client.check(&handle, &post("/open", "u")).await.unwrap();
            assert!(open.is_allowed() && open.failed_open);
            assert!(sent_at.elapsed() < Duration::from_secs(1), "{:?}", sent_at.elapsed());
        }
    });
    let others: Vec<usize> = (0..3).filter(|&node| node != survivor).collect();
    fleet.restart(&others[..1]);
    fleet.await_ready();
    run(async {
        let (client, handle) = prepared(&fleet, survivor).await;
        let args = post("/open", "u").form(Form::NUMBERS);
        let answer = decided_answer(&client, &handle, &args).await;
        // Requests that passed without a decision were not charged.
        assert_eq!(left(&handle, &answer)["open"], 59);
    });
}

/// Retries until the cluster really decides, and does not fail open.
async fn decided_answer(client: &Client, handle: &Handle, args: &CheckArgs) -> Answer {
    eventually_async(async || {
        let (answer, _) = check_until_decided(client, handle, args).await;
        if answer.failed_open { Err("it fails open") } else { Ok(answer) }
    })
    .await
}

/// A check that is sent again with its request id is charged once and gets the same permit: at any
/// node, after a kill of the leader, and after a restart from a snapshot.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_check_sent_again_is_charged_once() {
    let mut fleet = Fleet::plan("cluster-again", POLICY, 3).started(3);
    let (mut ids, mut permit) = (Vec::new(), None);
    let again = async |fleet: &Fleet, ids: &[RequestId], permit: Option<PermitId>| {
        for node in fleet.running() {
            let (client, handle) = prepared(fleet, node).await;
            for id in &ids[..3] {
                let args = post("/three", "u").form(Form::NUMBERS).once(*id);
                let (answer, _) = check_until_decided(&client, &handle, &args).await;
                let left = left(&handle, &answer);
                assert_eq!((left["three"], left["region"], left["day"]), (27, 77, 47), "{id:?}");
            }
            let (answer, _) =
                check_until_decided(&client, &handle, &post("/job", "u").once(ids[3])).await;
            assert_eq!(answer.permit.map(|permit| permit.id), permit);
            // The permit is still held, so a check with another id gets none.
            assert!(
                !check_until_decided(&client, &handle, &post("/job", "u")).await.0.is_allowed()
            );
        }
    };
    run(async {
        let (client, handle) = prepared(&fleet, 0).await;
        let session = client.session().await.unwrap();
        for _ in 0..3 {
            ids.push(session.next_id());
            let args = post("/three", "u").once(ids[ids.len() - 1]);
            assert!(check_under_load(&client, &handle, &args).await.is_allowed());
        }
        ids.push(session.next_id());
        let job = client.check(&handle, &post("/job", "u").once(ids[3])).await.unwrap();
        permit = job.permit.map(|permit| permit.id);
        assert!(permit.is_some());
        again(&fleet, &ids, permit).await;
    });
    let leader = fleet.leader();
    fleet.kill(leader);
    run(again(&fleet, &ids, permit));
    fleet.restart(&[leader]);
    // The same after a restart from a snapshot.
    for node in 0..3 {
        let output = fleet.admin_command(node, &["cluster", "snapshot"]);
        assert_eq!(output.code, 0, "{output:?}");
        fleet.kill(node);
        fleet.restart(&[node]);
        fleet.await_ready();
    }
    run(again(&fleet, &ids, permit));
}

/// Restarts the nodes one by one under load, first with SIGTERM, then with a kill. The cluster must
/// decide every request, and charge each allowed one once.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_rolling_restart_loses_no_request() {
    let _exclusive = lock_exclusive();
    let mut fleet = Fleet::plan("cluster-rolling", background_load::POLICY, 3).started(3);
    let traffic = Traffic::start(&fleet);
    for graceful in [true, false] {
        for node in 0..3 {
            if graceful {
                fleet.stop(node);
            } else {
                fleet.kill(node);
            }
            fleet.restart(&[node]);
            fleet.await_ready();
        }
    }
    traffic.finish(&fleet);
}

/// Changes the policy repeatedly under load. All checks after a change in the log must be decided
/// by the new policy, and each answer must name its policy version.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn all_nodes_switch_policy_at_the_same_log_entry() {
    let _exclusive = lock_exclusive();
    let policy = |units: u64| {
        format!(
            "schema = 1\n[api.shop]\n[api.shop.limit]\n\
             day = {{ on = '/day', per = ['user'], fixed = '{units}/day', align = 'first', \
             when_unavailable = 'deny' }}\n"
        )
    };
    let fleet = Fleet::plan("cluster-policies", &policy(1_000_000), 3)
        .with_long_election_timeout()
        .started(3);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let highest = Arc::new(AtomicU64::new(0));
    let tasks: Vec<_> = (0..3)
        .cycle()
        .take(12)
        .map(|node| {
            let (client, handle) = runtime.block_on(prepared(&fleet, node));
            let (stop, highest) = (Arc::clone(&stop), Arc::clone(&highest));
            runtime.spawn(async move {
                let args = day().form(Form::NUMBERS);
                let mut answers = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let answer = check_under_load(&client, &handle, &args).await;
                    assert!(answer.is_allowed() && !answer.failed_open, "{answer:?}");
                    let limit = answer.numbers.as_ref().unwrap().limits[0].limit;
                    highest.fetch_max(limit, Ordering::Relaxed);
                    let provenance = answer.provenance;
                    answers.push((provenance.log_index, provenance.policy_version, limit));
                }
                answers
            })
        })
        .collect();
    let await_answer =
        |limit| until("the policy decides", || highest.load(Ordering::Relaxed) == limit);
    await_answer(1_000_000);
    let limits: Vec<u64> = (1..=10).map(|round| 1_000_000 + round).collect();
    for (round, limit) in limits.iter().enumerate() {
        let file = fleet.directory.write(&format!("policy-{round}.toml"), &policy(*limit));
        let applied = fleet.admin_command(round % 3, &["policy", "apply", &file]);
        assert_eq!(applied.code, 0, "{applied:?}");
        await_answer(*limit);
    }
    stop.store(true, Ordering::Relaxed);
    let mut answers = Vec::new();
    for task in tasks {
        answers.extend(runtime.block_on(task).unwrap());
    }
    answers.sort_unstable();
    // In log order, the limit only grows, and each policy version has one limit.
    assert!(answers.is_sorted_by_key(|&(_, _, limit)| limit));
    let mut versions: Vec<(u64, u64)> =
        answers.iter().map(|&(_, version, limit)| (version, limit)).collect();
    versions.dedup();
    assert_eq!(versions.len(), limits.len() + 1, "{versions:?}");
    let mut names: Vec<u64> = versions.iter().map(|(version, _)| *version).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), versions.len());
    println!("{} answers, {} versions", answers.len(), versions.len());
}

/// Sends one CL.THROTTLE and returns its five numbers.
fn throttle(address: &str, key: &str) -> Vec<i64> {
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    write!(stream, "CL.THROTTLE {key} 29 30 86400 1\r\n").unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert_eq!(lines.next().as_deref(), Some("*5"));
    lines.take(5).map(|line| line.trim_start_matches(':').parse().unwrap()).collect()
}

/// A check with NO_FORWARD is decided only by the leader. Other nodes name the leader and charge
/// nothing.
#[test]
fn a_check_with_no_forward_learns_the_leader() {
    let fleet =
        Fleet::plan("cluster-no-forward", POLICY, 3).with_long_election_timeout().started(3);
    let leader = fleet.leader();
    run(async {
        for node in fleet.running() {
            let (client, handle) = prepared(&fleet, node).await;
            assert_eq!(client.server().node, node as u64 + 1);
            let result = client.check(&handle, &post("/three", "u").no_forward()).await;
            if node == leader {
                assert!(result.unwrap().is_allowed());
                continue;
            }
            let error = result.unwrap_err();
            assert!(error.charged_nothing(), "{error}");
            let ClientError::Refused(refused) = error else { panic!("{error:?}") };
            assert_eq!((refused.code, refused.leader), (Code::NotLeader, Some(leader as u64 + 1)));
        }
        let (client, handle) = prepared(&fleet, leader).await;
        let (answer, _) =
            check_until_decided(&client, &handle, &post("/three", "u").form(Form::NUMBERS)).await;
        assert_eq!(left(&handle, &answer)["three"], 28);
    });
}

/// All frontends of all nodes use the same counters.
#[test]
fn redis_and_http_share_counters_across_the_cluster() {
    let fleet = Fleet::plan("cluster-frontends", POLICY, 3)
        .with_flags(&["--resp", "127.0.0.1:0", "--http", "127.0.0.1:0"])
        .with_long_election_timeout()
        .started(3);
    let frontends: Vec<(String, String)> = (0..3)
        .map(|node| {
            let ready_line = &fleet.node(node).ready_line;
            let address = |word: &str| {
                let (_, rest) =
                    ready_line.split_once(word).unwrap_or_else(|| panic!("{ready_line}"));
                rest.split_whitespace().next().unwrap().to_owned()
            };
            (address(" resp "), address(" http "))
        })
        .collect();
    // One CL.THROTTLE counter with burst 30, used at each node in turn.
    let mut remaining = Vec::new();
    for (resp, _) in frontends.iter().cycle().take(30) {
        let reply = throttle(resp, "k");
        assert_eq!((reply[0], reply[1]), (0, 30), "{reply:?}");
        remaining.push(reply[2]);
    }
    assert_eq!(remaining, (0..30).rev().collect::<Vec<i64>>());
    for (resp, _) in &frontends {
        assert_eq!(throttle(resp, "k")[0], 1);
    }
    // One limit of the policy, used at each node through each frontend in turn.
    let body = r#"{"api":"shop","method":"POST","path":"/buy","attributes":{"user":"u"}}"#;
    let mut allowed = 0;
    for index in 0..90 {
        let (resp, http) = &frontends[index % 3];
        allowed += u64::from(match index % 2 {
            0 => {
                let mut stream = std::net::TcpStream::connect(resp).unwrap();
                stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
                write!(stream, "TOLL.CHECK shop POST /buy user u\r\n").unwrap();
                let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
                lines.find(|line| line == "allow" || line == "deny").unwrap() == "allow"
            }
            _ => {
                let url = format!("http://{http}/v1/check");
                let sent = ureq::post(&url).header("Content-Type", "application/json").send(body);
                let answer = sent.unwrap().body_mut().read_to_string().unwrap();
                let answer: Value = serde_json::from_str(&answer).unwrap();
                answer["decision"] == "allow"
            }
        });
    }
    assert_eq!(allowed, 60);
    run(async {
        let (client, handle) = prepared(&fleet, 1).await;
        assert!(!client.check(&handle, &post("/buy", "u")).await.unwrap().is_allowed());
    });
}

/// Adds a fourth node, which must vote after it has caught up, and removes one of the others.
#[test]
fn nodes_can_be_added_and_removed() {
    let mut fleet = Fleet::plan("cluster-grow", POLICY, 4).with_long_election_timeout().started(3);
    run(async {
        let (client, handle) = prepared(&fleet, 1).await;
        for _ in 0..10 {
            assert!(client.check(&handle, &post("/buy", "u")).await.unwrap().is_allowed());
        }
    });
    let starting = fleet.start(3);
    let member = fleet.member_arg(3);
    let added = fleet.leader_command(&["cluster", "add", &member]);
    assert_eq!(added.code, 0, "{added:?}");
    fleet.nodes[3] = Some(starting.wait_ready());
    fleet.await_ready();
    let voters = |fleet: &Fleet, node: usize| -> Option<Vec<u64>> {
        let nodes = fleet.status(node)?["nodes"].as_array()?.clone();
        let voters = nodes.iter().filter(|node: &&Value| node["role"] == "voter");
        Some(voters.filter_map(|node| node["node"].as_u64()).collect())
    };
    let leader = fleet.leader();
    assert_eq!(voters(&fleet, leader), Some(vec![1, 2, 3, 4]));
    run(async {
        let (client, handle) = prepared(&fleet, 3).await;
        let answer = client.check(&handle, &post("/buy", "u").form(Form::NUMBERS)).await.unwrap();
        assert_eq!(left(&handle, &answer)["buy"], 49);
    });
    // A number in use cannot be added again.
    assert_eq!(fleet.leader_command(&["cluster", "add", &member]).code, 2);
    let removed_node = (leader + 1) % 3;
    let removed =
        fleet.admin_command(leader, &["cluster", "remove", &(removed_node + 1).to_string()]);
    assert_eq!(removed.code, 0, "{removed:?}");
    fleet.kill(removed_node);
    let mut rest: Vec<u64> = (1..=4).collect();
    rest.retain(|&node| node != removed_node as u64 + 1);
    assert_eq!(voters(&fleet, leader), Some(rest));
    // The new node's vote counts: when the leader is gone too, two of three nodes still decide.
    fleet.kill(leader);
    run(async {
        let (client, handle) = prepared(&fleet, 3).await;
        let args = post("/buy", "u").form(Form::NUMBERS);
        let (answer, unknown) = check_until_decided(&client, &handle, &args).await;
        let left = left(&handle, &answer)["buy"];
        assert!((48 - unknown..=48).contains(&left), "{left}, {unknown} not known");
    });
}

/// In a cluster of one node, answered charges survive a kill.
#[test]
fn a_cluster_of_one_node_survives_a_kill() {
    let mut fleet = Fleet::plan("cluster-alone", POLICY, 1).started(1);
    for left in [40, 20] {
        let many = fleet.node(0).client_command(&[
            "check",
            "shop",
            "POST /buy",
            "user=u",
            "--count",
            "20",
        ]);
        assert_eq!(many.code, 0, "{many:?}");
        fleet.kill(0);
        fleet.restart(&[0]);
        fleet.await_ready();
        let peeked =
            fleet.node(0).client_command(&["peek", "shop", "POST /buy", "user=u", "--json"]);
        assert_eq!(peeked.json()[0]["limits"][0]["remaining"], left, "{peeked:?}");
    }
    run(async {
        let client = connect(fleet.node_addresses[0].clients, ANSWERED_WITHIN).await;
        let handle = client.prepare("shop", None).await.unwrap();
        // After this time without contact, a node of a larger cluster refuses requests. A cluster's
        // only node must not.
        tokio::time::sleep(Duration::from_millis(400)).await;
        let answer: Result<Answer, ClientError> = client.check(&handle, &post("/buy", "u")).await;
        assert!(answer.unwrap().is_allowed());
    });
}

/// A policy with the API and class that `tollkeeper bench` uses by default.
const LOADED: &str = r#"
schema = 1
[api.media]
class.read = ["GET *"]
[api.media.limit]
team = { on = "read", per = ["team"], bucket = "60/day burst 1000000", when_unavailable = "deny" }
"#;

/// Runs `tollkeeper bench` and returns its report. `end` is a flag such as `--seconds=5`.
fn load(to: SocketAddr, in_flight: &str, keys: &str, end: &str) -> Value {
    let server = to.to_string();
    let output = tollkeeper_testkit::run(
        command(["bench", "--server", &server, "--connections", "50", "--json"]).args([
            "--in-flight",
            in_flight,
            "--keys",
            keys,
            end,
        ]),
    );
    assert_eq!(output.code, 0, "{output:?}");
    output.json().remove(0)
}

/// The remaining units of a key at a node.
fn left_of(fleet: &Fleet, node: usize, team: &str) -> u64 {
    let peeked = fleet.node(node).client_command(&["peek", "media", "GET /", team, "--json"]);
    peeked.json()[0]["limits"][0]["remaining"].as_u64().unwrap()
}

/// Charges a few keys that the load does not use.
fn charge_marker_keys(fleet: &Fleet, node: usize) {
    for team in ["team=a", "team=b", "team=c"] {
        let marked =
            fleet.node(node).client_command(&["check", "media", "GET /", team, "--count", "7"]);
        assert_eq!(marked.code, 0, "{marked:?}");
    }
}

fn assert_marked(fleet: &Fleet, node: usize) {
    for team in ["team=a", "team=b", "team=c"] {
        assert_eq!(left_of(fleet, node, team), 1_000_000 - 7, "{team} at node {}", node + 1);
    }
}

/// Regression: a restarted node reported that it was ready as soon as it heard from a leader,
/// although it had not received the log entries that it had missed. It must be ready only after it
/// has caught up.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_node_is_ready_once_it_has_caught_up() {
    let _exclusive = lock_exclusive();
    let mut fleet = Fleet::plan("cluster-ready", LOADED, 3).started(3);
    let leader = fleet.leader();
    let away = (leader + 1) % 3;
    fleet.kill(away);
    charge_marker_keys(&fleet, leader);
    load(fleet.node_addresses[leader].clients, "1", "1000", "--seconds=3");
    fleet.restart(&[away]);
    fleet.await_ready();
    assert_marked(&fleet, away);
}

#[test]
#[ignore = "fills millions of counters in a release build; .ci/long runs it"]
fn an_empty_node_joins_a_large_cluster_that_serves() {
    let keys = "5000000";
    let target_keys: u64 = keys.parse().unwrap();
    let mut fleet = Fleet::plan("cluster-large", LOADED, 4)
        .with_flags(&["--max-keys", "20000000", "--log-max-bytes", "1GiB"])
        .started(3);
    let leader = fleet.leader();
    let at_leader = fleet.node_addresses[leader].clients;
    charge_marker_keys(&fleet, leader);
    let held = |fleet: &Fleet, node: usize| {
        let status = fleet.node(node).admin_command(&["status", "--json"]).json().remove(0);
        status["keys"]["now"].as_u64().unwrap_or_default()
    };
    let began = Instant::now();
    // This many random choices hit 98.5 % of the keys.
    load(at_leader, "128", keys, "--requests=21000000");
    let counters = held(&fleet, leader);
    println!("{counters} counters after {:?}", began.elapsed());
    assert!(counters >= target_keys * 98 / 100);
    assert!(began.elapsed() < 10 * WAIT_TIMEOUT);
    let baseline = load(at_leader, "16", keys, "--seconds=5");
    println!("load alone: {baseline}");
    let loading = std::thread::scope(|scope| {
        let loading = scope.spawn(|| load(at_leader, "16", keys, "--seconds=40"));
        std::thread::sleep(Duration::from_secs(1));
        let starting = fleet.start(3);
        let began = Instant::now();
        let added = fleet.admin_command(leader, &["cluster", "add", &fleet.member_arg(3)]);
        println!("cluster add took {:?}", began.elapsed());
        assert_eq!(added.code, 0, "{added:?}");
        let daemon = starting.wait_ready();
        let url = format!("http://{}/readyz", fleet.node_addresses[3].admin);
        fleet
            .wait_for("the fourth node is ready", |_| ureq::get(&url).call().is_ok().then_some(()));
        println!("ready after {:?}", began.elapsed());
        (loading.join().unwrap(), daemon)
    });
    let (loaded, daemon) = loading;
    fleet.nodes[3] = Some(daemon);
    println!("load beside it: {loaded}");
    assert_eq!(loaded["errors"].as_u64().unwrap_or_default(), 0);
    assert_marked(&fleet, 3);
    fleet.wait_for("the fourth node has all counters", |fleet| {
        (held(fleet, 3) == held(fleet, leader)).then_some(())
    });
    println!("{} counters at the fourth", held(&fleet, 3));
}

/// A node misses log entries that the leader then deletes. So the node must get a snapshot, and
/// afterwards have the same state as the others.
#[test]
#[ignore = "makes some tens of thousands of log entries in a release build; .ci/long runs it"]
fn a_node_that_missed_deleted_log_entries_gets_a_snapshot() {
    let mut fleet = Fleet::plan("cluster-behind", LOADED, 3).started(3);
    let leader = fleet.leader();
    let at_leader = fleet.node_addresses[leader].clients;
    let behind = (leader + 1) % 3;
    let applied = |fleet: &Fleet, node: usize| {
        fleet.status(leader).unwrap()["nodes"][node]["applied"].as_u64().unwrap_or_default()
    };
    let at = applied(&fleet, leader);
    fleet.kill(behind);
    charge_marker_keys(&fleet, leader);
    // More entries than a leader keeps after a snapshot. That takes minutes, and longer on a busy machine.
    while let before = applied(&fleet, leader)
        && before < at + 60_000
    {
        load(at_leader, "1", "1000", "--seconds=5");
        let new_entries = applied(&fleet, leader) - before;
        println!("{new_entries} entries in 5 s");
        assert!(new_entries >= 500, "the log stands nearly still");
    }
    for node in (0..3).filter(|&node| node != behind) {
        let output = fleet.admin_command(node, &["cluster", "snapshot"]);
        assert_eq!(output.code, 0, "{output:?}");
    }
    println!("{} entries missed", applied(&fleet, leader) - at);
    let log = |node: usize| {
        let log = std::fs::read_dir(format!("{}/log", fleet.data_directory(node))).unwrap();
        let mut names: Vec<String> =
            log.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    println!("segments of the leader's log: {:?}", log(leader));
    let began = Instant::now();
    fleet.restart(&[behind]);
    fleet.await_ready();
    println!("back and ready after {:?}", began.elapsed());
    assert_marked(&fleet, behind);
    fleet.request_hash();
    fleet.wait_for("all nodes have the same state hash at the same index", |fleet| {
        let nodes = fleet.status(leader)?["nodes"].clone();
        let hashed: Vec<_> = (0..3)
            .map(|node| (nodes[node]["state_hash_at"].as_u64(), nodes[node]["state_hash"].clone()))
            .collect();
        let equal = hashed.iter().all(|hash| hash == &hashed[0]);
        (hashed[0].0.is_some_and(|at| at > 0) && equal).then_some(())
    });
    assert_eq!(fleet.status(leader).unwrap()["diverged"], false);
}
