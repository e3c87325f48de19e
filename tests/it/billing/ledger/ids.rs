//! Tests that an idempotency key sent to three nodes at once is charged once, even across
//! elections.

use std::net::SocketAddr;
use std::sync::Barrier;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{TryRecvError, channel};
use std::thread::scope;

use serde_json::{Value, json};
use tollkeeper_testkit::{Fleet, eventually};

use super::callers::{POLICY, Reply};
use super::totals::Totals;

const COST: i64 = 7;

#[test]
#[ignore = "slow; .ci/run runs it"]
fn an_id_at_three_nodes_at_once_is_charged_once_also_across_elections() {
    let mut fleet = Fleet::plan("ledger-ids", &format!("schema = 1{POLICY}"), 3).started(3);
    let nodes: Vec<SocketAddr> =
        fleet.node_addresses.iter().map(|addresses| addresses.admin).collect();

    let sent = AtomicI64::new(0);
    let send_until = |is_done: &dyn Fn() -> bool| {
        while !is_done() {
            let id = sent.fetch_add(1, Ordering::Relaxed);
            assert!(first_answers(&nodes, id) <= 1, "two nodes took id {id} for new");
        }
    };
    send_until(&|| sent.load(Ordering::Relaxed) == 10);
    scope(|scope| {
        // The channel closes at the end of this block, also if the test fails.
        let (_running, ended) = channel::<()>();
        scope.spawn(move || send_until(&|| ended.try_recv() == Err(TryRecvError::Disconnected)));

        fleet.make_leader((fleet.leader() + 1) % 3);
        let leader = fleet.leader();
        fleet.kill(leader);
        fleet.leader();
        fleet.restart(&[leader]);
        fleet.await_ready();
    });

    let ids = sent.into_inner();
    for id in 0..ids {
        assert_eq!(first_answers(&nodes, id), 0, "id {id} is forgotten");
    }
    for node in nodes {
        eventually(|| {
            let units: i64 = Totals::read(node).rows.iter().map(|row| row.units).sum();
            if units == ids * COST { Ok(()) } else { Err((units, ids * COST)) }
        });
    }
}

/// Sends an id to all nodes at once, until each allows it. Returns how many do not call it a repeat.
fn first_answers(nodes: &[SocketAddr], id: i64) -> usize {
    let body = json!({
        "api": "bill",
        "method": "GET",
        "path": "/closed",
        "attributes": { "account": "ada" },
        "cost": COST,
        "request_id": id.to_string(),
    });
    let start = Barrier::new(nodes.len());
    let send = |node| -> Value {
        start.wait();
        eventually(|| match Reply::to(node, "/v1/check", &body) {
            Reply::Allowed(answer) => Ok(answer),
            other => Err(other),
        })
    };

    scope(|scope| {
        let threads: Vec<_> = nodes.iter().map(|&node| scope.spawn(move || send(node))).collect();
        let answers = threads.into_iter().map(|thread| thread.join().unwrap());
        answers.filter(|answer| answer["repeated"] != true).count()
    })
}
