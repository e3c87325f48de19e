//! Tests that local fallback does not bill units to the wrong day.
//!
//! A node that starts without a quorum timestamps its decisions with the system clock, which may be
//! wrong.

use std::time::Duration;

use serde_json::json;
use tollkeeper_testkit::http;

use super::site::Site;
use super::totals::Totals;
use crate::support::link_proxies::{NODES, Wire};

const DAY: i64 = 86_400;

/// Regression: the units were billed on the next day, and today's row lacked them without a gap.
#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn a_clock_that_is_a_day_ahead_moves_no_units_to_tomorrow() {
    answer_a_day_ahead("ledger-clock", 0);
}

/// Regression test: after a restart, the node no longer knew that these decisions had timestamps
/// from its system clock.
#[test]
#[ignore = "takes long; .ci/long runs it"]
fn long_doubts_about_the_clock_survive_a_stop() {
    answer_a_day_ahead("ledger-clock-stop", 1);
}

fn answer_a_day_ahead(name: &str, restarts: usize) {
    let Some(mut site) = Site::start(name, Duration::from_millis(500)) else { return };
    let noon = (site.clock.now().as_second() / DAY + 2) * DAY + DAY / 2;
    site.step_wall_time_to(jiff::Timestamp::from_second(noon).unwrap());
    let node = (site.fleet.leader() + 1) % NODES;
    let address = site.http[node];
    let check = || {
        let body = json!({ "api": "bill", "method": "GET", "path": "/local", "attributes": { "account": "ada" } });
        assert_eq!(http::post(address, "/v1/check", &body.to_string()).json()["decision"], "allow");
    };
    check();
    site.await_no_deferred_writes();
    site.fleet.admin_command(node, &["cluster", "snapshot"]).assert_success();

    site.fleet.stop(node);
    site.wires.around(node, Wire::Cut);
    site.fleet.set_clock(node, site.clock.ahead_seconds + DAY);
    site.fleet.restart(&[node]);
    (0..5).for_each(|_| check());
    for _ in 0..restarts {
        site.fleet.stop(node);
        site.fleet.restart(&[node]);
    }
    site.wires.around(node, Wire::Whole);

    let rows = site.fleet.wait_for("all units are billed", |fleet| {
        let rows = Totals::read(fleet.node_addresses[node].admin).rows;
        (rows.iter().map(|row| row.units).sum::<i64>() >= 6).then_some(rows)
    });
    // After a stop, tomorrow is in doubt too.
    assert_eq!((rows.len(), rows[0].units), (1 + restarts, 6), "{rows:?}");
    assert!(rows[0].gaps.iter().any(|gap| gap.cause == "in_doubt"), "{rows:?}");
}
