//! Tests that every frontend decides from quota shares, with the same response as for a decision
//! through the log.

use std::time::Instant;

use serde_json::json;
use tollkeeper_protocol::client::Answer;
use tollkeeper_protocol::request::Form;
use tollkeeper_testkit::{Daemon, Directory, Fleet, WAIT_TIMEOUT, avoid_midnight, http, until};

use super::{Caller, Callers, KINDS, POLICY, QUOTA, begin, remaining, request, run};
use crate::support::grpc_client::{Call, Connection, OK, descriptor};

#[derive(Clone, Copy, Debug)]
enum Frontend {
    Binary,
    /// The Rust client of a whole cluster, which gives each check a request id.
    Cluster,
    Redis,
    Json,
    ForwardAuth,
    Envoy,
}

impl Frontend {
    const ALL: [Self; 6] =
        [Self::Binary, Self::Cluster, Self::Redis, Self::Json, Self::ForwardAuth, Self::Envoy];

    /// Sends a request that must be allowed. Returns what its customer sees. A response that can
    /// have the `from_memory` flag must have it if and only if the API is `shop`.
    async fn send(self, fleet: &Fleet, node: usize, [api, limit, user]: [&str; 3]) -> String {
        let (daemon, path) = (fleet.node(node), format!("/{limit}"));
        let args = request(limit, user, 1).form(Form::RENDERED);
        let seen = |answer: Answer| {
            assert!(answer.is_allowed(), "{answer:?}");
            assert_eq!(answer.is_from_memory(), api == "shop", "{self:?}: {answer:?}");
            let headers = answer.rendered.unwrap().headers.into_iter();
            headers.map(|(name, is)| name + ": " + str::from_utf8(&is).unwrap() + "\n").collect()
        };
        match self {
            Self::Binary => {
                let client = fleet.client(node).await;
                let handle = client.prepare(api, None).await.unwrap();
                seen(client.check(&handle, &args).await.unwrap())
            }
            Self::Cluster => {
                let cluster = fleet.cluster_client(WAIT_TIMEOUT).await;
                let handle = cluster.prepare(api, None).await.unwrap();
                seen(cluster.check(&handle, &args).await.unwrap())
            }
            Self::Redis => {
                let command = format!("TOLL.CHECK {api} POST {path} user {user}\r\nQUIT\r\n");
                let reply = http::send(daemon.address_for("resp"), command.as_bytes());
                assert!(reply.contains("decision\r\n$5\r\nallow\r\n"), "{reply}");
                reply
            }
            Self::Json => {
                let attributes = json!({"user": user});
                let check =
                    json!({"api": api, "method": "POST", "path": path, "attributes": attributes});
                let report =
                    http::post(daemon.address_for("http"), "/v1/check", &check.to_string());
                let report = report.json();
                assert_eq!(report["decision"], "allow");
                assert_eq!(report.get("from_memory"), (api == "shop").then_some(&json!(true)));
                format!("{} {}", report["headers"], report["limits"][0]["remaining"])
            }
            Self::ForwardAuth => {
                let (uri, user) = (format!("x-forwarded-uri: {path}"), format!("x-user: {user}"));
                let headers = ["x-forwarded-method: POST", &uri, &user];
                let response = daemon.request("GET", &format!("/v1/authorize/{api}"), &headers, "");
                assert_eq!(response.status, 200, "{response:?}");
                response.head
            }
            Self::Envoy => {
                let entries = descriptor(&[("method", "POST"), ("path", &path), ("user", user)]);
                let call = Call { domain: api.into(), descriptors: vec![entries], hits_addend: 0 };
                let answer = Connection::open(daemon).await.call(&call).await.unwrap();
                assert_eq!(answer.code, OK);
                format!("{:?} {:?}", answer.headers, answer.remaining())
            }
        }
    }
}

#[test]
fn every_frontend_answers_from_memory_as_the_log_would() {
    let twin = POLICY.replace("schema = 1", "").replace("shop", "twin").replace("memory", "log");
    let ports = ["--resp", "127.0.0.1:0", "--http", "127.0.0.1:0", "--rls", "127.0.0.1:0"];
    let flags = [&ports[..], &["--http-trusted", "127.0.0.1", "--http-headers", "user=X-User"]];
    run(async {
        let policy = format!("{POLICY}{twin}");
        let (fleet, _) = begin("memory-frontends", &policy, &flags.concat()).await;
        let metric = "tollkeeper_checks_from_memory_total{api=\"shop\"}";
        let from_memory = || (0..3).map(|node| fleet.node(node).metric(metric)).sum::<u64>();
        // Each node has answered one probe from memory.
        let (mut sent, began) = (3, Instant::now());
        for frontend in Frontend::ALL {
            for limit in KINDS {
                // The headers count seconds, so the two may differ if a second ends between them.
                loop {
                    sent += 1;
                    let (node, user) = (sent as usize % 3, format!("u{sent}"));
                    let logged = frontend.send(&fleet, node, ["twin", limit, &user]).await;
                    let seen = frontend.send(&fleet, node, ["shop", limit, &user]).await;
                    assert!(seen.contains(&format!("r={}", QUOTA - 1)), "{frontend:?}: {seen}");
                    if seen == logged {
                        break;
                    }
                    assert!(began.elapsed() < WAIT_TIMEOUT, "{frontend:?}: {seen}\n{logged}");
                }
            }
            until(&format!("{frontend:?} has answered from memory"), || from_memory() == sent);
        }
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_check_with_the_callers_own_id_uses_the_log_and_is_charged_once() {
    run(async {
        let (fleet, callers) = begin("memory-ids", POLICY, &[]).await;
        let session = callers.at(0).client.session().await.unwrap();
        let cluster = fleet.cluster_client(WAIT_TIMEOUT).await;
        let handle = cluster.prepare("shop", None).await.unwrap();
        for limit in KINDS {
            let args = request(limit, "ann", 7).once(session.next_id());
            let mut answers = vec![cluster.check(&handle, &args).await.unwrap()];
            let args = request(limit, "ann", 10).once(session.next_id());
            for caller in &callers.0 {
                answers.push(caller.check(&args).await);
            }
            for answer in answers {
                assert!(answer.is_allowed() && !answer.is_from_memory(), "{answer:?}");
                assert!(answer.provenance.log_index > 0, "{answer:?}");
            }
            let args = request(limit, "ann", 20);
            assert!(cluster.check(&handle, &args).await.unwrap().is_from_memory());
        }
        callers.assert_rest("ann", QUOTA - 37).await;
    });
}

#[test]
fn a_standalone_node_is_exact_and_loses_nothing_to_shares() {
    avoid_midnight();
    let directory = Directory::new("memory-alone");
    let daemon = Daemon::start_with(&["--policy", &directory.write("shop.toml", POLICY)]);
    run(async {
        let callers = Callers(vec![Caller::connect(daemon.address).await]);
        for limit in KINDS {
            for used in 1..=200 {
                let answer = callers.at(0).check(&request(limit, "ann", 1)).await;
                assert_eq!((answer.is_from_memory(), remaining(&answer)), (false, QUOTA - used));
            }
        }
        callers.assert_rest("ann", QUOTA - 200).await;
    });
}

/// A connection read nothing while a check waited for the log. So one customer near the limit delayed
/// all others, across regions by a second.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_check_that_waits_delays_no_answer_from_memory() {
    run(async {
        let (mut fleet, callers) = begin("memory-overtake", POLICY, &[]).await;
        let leader = fleet.leader();
        fleet.kill((leader + 1) % 3);
        // It waits some seconds for the node that is gone.
        let (caller, all) = (callers.0[leader].clone(), request("fixed", "ann", QUOTA));
        let greedy = tokio::spawn(async move { caller.check(&all).await });
        let waits = || fleet.node(leader).metric("tollkeeper_cluster_recalls_total") > 0;
        until("the check waits", waits);
        let other = callers.0[leader].check(&request("fixed", "bob", 1)).await;
        assert!(other.is_from_memory() && !greedy.is_finished());
        assert!(!greedy.await.unwrap().is_allowed());
    });
}
