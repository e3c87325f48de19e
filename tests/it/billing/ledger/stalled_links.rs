//! Tests proposals that wait in a stalled link, and reach the leader in the next window.
//!
//! Regression: if their node had crashed or stopped by then, they were billed in that window
//! without a gap, even if their callers had been denied.

use std::net::SocketAddr;
use std::thread::{scope, sleep};
use std::time::Duration;

use jiff::Timestamp;
use tollkeeper_testkit::until;

use super::callers::{Clock, Reply, request, with_id};
use super::model::{CallerOutcome, Entry, Ledger};
use super::site::Site;
use super::totals::Totals;
use crate::support::link_proxies::{NODES, Wire};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

/// The stall begins this long before midnight. That is enough for a graceful shutdown, and less
/// than the time for which the leader keeps a silent connection.
const STALL: Duration = Duration::from_millis(4500);

/// The route and limit of each request.
const REQUESTS: [(&str, &str); 4] = [
    ("/v1/check", "closed"),
    ("/v1/check", "open"),
    ("/v1/check", "local"),
    ("/v1/report", "reported"),
];

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_delayed_proposal_of_a_running_node_is_billed_in_its_own_window() {
    stall_across_midnight("ledger-stalled-running", |_, _, _| {});
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_delayed_proposal_of_a_stopped_node_is_not_billed_in_the_next_window() {
    stall_across_midnight("ledger-stalled-stopped", |site, node, _| _ = site.fleet.stop(node));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_delayed_proposal_of_a_crashed_node_is_not_billed_in_the_next_window() {
    stall_across_midnight("ledger-stalled-crashed", |site, node, ledger| {
        site.fleet.kill(node);
        // The node may die before its disk has recorded a gap for the requests' own window.
        ledger.entries.iter_mut().for_each(|entry| entry.outcome = CallerOutcome::Nothing);
    });
}

/// Sends requests to a follower whose links are stalled, and calls `fault` once they are answered.
/// The links recover just after midnight.
fn stall_across_midnight(name: &str, fault: impl FnOnce(&mut Site, usize, &mut Ledger)) {
    let Some(mut site) = Site::start(name, SECOND / 2) else { return };
    let today = site.clock.now().as_second() as u64 / DAY.as_secs();
    let midnight = Timestamp::UNIX_EPOCH + DAY * (today as u32 + 2);
    site.step_wall_time_to(midnight - STALL - 3 * SECOND);
    until("the stall is due", || site.clock.now() > midnight - STALL);

    let node = (site.fleet.leader() + 1) % NODES;
    let (address, clock) = (site.http[node], site.clock);
    // This request restarts the idle timer of the connection to the leader.
    let mut entries = vec![send(address, clock, REQUESTS[0], "eve", false)];
    site.wires.around(node, Wire::Stalled);
    scope(|scope| {
        let callers = [("ada", false), ("bob", true)].map(|(customer, has_id)| {
            REQUESTS
                .map(|target| scope.spawn(move || send(address, clock, target, customer, has_id)))
        });
        entries.extend(callers.into_iter().flatten().map(|caller| caller.join().unwrap()));
    });
    let mut ledger = Ledger { entries };
    fault(&mut site, node, &mut ledger);

    until("midnight has passed", || site.clock.now() > midnight + SECOND / 8);
    site.wires.around(node, Wire::Whole);
    // Let the leader read the old connection before the node opens a new one.
    sleep(SECOND / 4);
    if site.fleet.nodes[node].is_none() {
        site.fleet.restart(&[node]);
    }
    site.fleet.await_ready();
    site.await_no_deferred_writes();

    let totals = Totals::read(site.fleet.node_addresses[site.fleet.leader()].admin);
    let differences = ledger.differences(&totals);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Sends one request, and returns what its caller was told.
fn send(
    address: SocketAddr,
    clock: Clock,
    (route, limit): (&str, &'static str),
    customer: &'static str,
    has_id: bool,
) -> Entry {
    let began = clock.now();
    let mut entry = Entry::new(customer, limit, 5, clock.since(began));
    let body = request(&entry, "cost");
    let body = if has_id { with_id(body) } else { body };
    entry.outcome = match Reply::to(address, route, &body) {
        Reply::Allowed(_) => CallerOutcome::Yes,
        Reply::Denied | Reply::DeniedLocally(_) | Reply::Unavailable => CallerOutcome::No,
        Reply::Lost => CallerOutcome::Nothing,
    };
    entry.sent = clock.since(began);
    entry.posted = entry.sent;
    entry
}
