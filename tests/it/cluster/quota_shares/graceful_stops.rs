//! Tests that graceful shutdowns and leader changes forfeit no quota shares and lose no charges.

use tollkeeper_testkit::Fleet;

use super::{
    Callers, HOLDERS, KINDS, Load, POLICY, QUOTA, WRITE_OFFS, await_metric, begin, run,
    used_by_load,
};

/// Starts a load, and lets the customer `ann` take 30 units from the memory of each node.
async fn spend(callers: &Callers) -> Load {
    let load = Load::start(callers);
    for limit in KINDS {
        callers.spend_from_memory(limit, "ann", 30).await;
    }
    load
}

/// Asserts that just those units count that [`spend`] has taken.
async fn assert_nothing_lost(fleet: &Fleet, load: Load) {
    let (counted, callers) = (load.finish().await, Callers::for_fleet(fleet).await);
    callers.assert_rest("ann", QUOTA - 90).await;
    callers.assert_rest("new", QUOTA).await;
    let used = used_by_load(&callers).await;
    assert!(counted.contains(&used), "{used} is not in {counted:?}");
    await_metric(fleet, WRITE_OFFS, 0);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_node_that_stops_gives_its_shares_back() {
    run(async {
        let (mut fleet, callers) = begin("memory-stop", POLICY, &[]).await;
        let leader = fleet.leader();
        let load = spend(&callers).await;
        fleet.stop(leader);
        await_metric(&fleet, HOLDERS, 2);
        load.await_more();
        assert_nothing_lost(&fleet, load).await;
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn new_leaders_and_a_rolling_restart_cost_nothing() {
    run(async {
        let (mut fleet, callers) = begin("memory-rolling", POLICY, &[]).await;
        let load = spend(&callers).await;
        fleet.make_leader((fleet.leader() + 1) % 3);
        load.await_more();
        for node in 0..3 {
            fleet.stop(node);
            fleet.restart(&[node]);
            fleet.await_ready();
            Callers::for_fleet(&fleet).await.await_memory().await;
            load.await_more();
        }
        assert_nothing_lost(&fleet, load).await;
    });
}

/// The last node has no majority for its last report. It must have left before the second one ends.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn stopping_all_nodes_one_after_the_other_costs_nothing() {
    run(async {
        let (mut fleet, callers) = begin("memory-each", POLICY, &[]).await;
        let leader = fleet.leader();
        let load = spend(&callers).await;
        for later in 0..3 {
            fleet.stop((leader + later) % 3);
        }
        fleet.restart(&[0, 1, 2]);
        fleet.await_ready();
        assert_nothing_lost(&fleet, load).await;
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn stopping_all_nodes_at_once_costs_nothing() {
    run(async {
        let (mut fleet, callers) = begin("memory-all", POLICY, &[]).await;
        let load = spend(&callers).await;
        fleet.stop_all();
        fleet.restart(&[0, 1, 2]);
        fleet.await_ready();
        assert_nothing_lost(&fleet, load).await;
    });
}
