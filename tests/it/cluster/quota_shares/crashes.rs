//! Tests that a share holder that disappears without a final report costs each customer exactly one
//! share.

use std::ops::RangeInclusive;
use std::time::Instant;

use tollkeeper_testkit::{Daemon, Fleet, WAIT_TIMEOUT, command};

use super::{
    Caller, Callers, HOLDERS, KINDS, LARGE_SHARE, Load, POLICY, QUOTA, SHARE, WRITE_OFFS,
    await_metric, begin, request, run, used_by_load,
};

/// What [`spend`] takes.
const SPENT: u64 = 3 * (30 + SHARE + 1);

/// Lets the customer `ann` take units at each node, and makes sure that the log has them. The first
/// node has applied them all.
async fn spend(callers: &Callers) {
    for limit in KINDS {
        for caller in callers.0.iter().rev() {
            // The second cost needs the log, and the node reports the first one before it.
            for cost in [30, SHARE + 1] {
                assert!(caller.check(&request(limit, "ann", cost)).await.is_allowed());
            }
        }
    }
}

/// Asserts that each customer has lost the given number of shares. The log has `reported` units of
/// the load.
async fn assert_written_off(callers: &Callers, shares: u64, reported: &RangeInclusive<u64>) {
    callers.assert_rest("ann", QUOTA - SPENT - shares * SHARE).await;
    callers.assert_rest("new", QUOTA - shares * SHARE).await;
    let used = used_by_load(callers).await - shares * LARGE_SHARE;
    assert!(reported.contains(&used), "{used} is not in {reported:?}");
}

/// Returns how many units of a load the log must have if `lost` holders were lost with their
/// pending units.
fn reported(counted: &RangeInclusive<u64>, lost: u64) -> RangeInclusive<u64> {
    counted.start().saturating_sub(lost * LARGE_SHARE)..=*counted.end()
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_killed_node_that_starts_again_costs_each_customer_one_share() {
    run(async {
        let (mut fleet, callers) = begin("memory-kill", POLICY, &[]).await;
        let (follower, load) = ((fleet.leader() + 1) % 3, Load::start(&callers));
        spend(&callers).await;
        // The node cannot report these units, or only just.
        let last = callers.0[follower].check(&request("sliding", "last", SHARE)).await;
        fleet.kill(follower);
        assert!(last.is_from_memory(), "{last:?}");
        fleet.restart(&[follower]);
        fleet.await_ready();
        await_metric(&fleet, WRITE_OFFS, 1);
        let callers = Callers::for_fleet(&fleet).await;
        callers.await_memory().await;
        await_metric(&fleet, HOLDERS, 3);

        assert_written_off(&callers, 1, &reported(&load.finish().await, 1)).await;
        let rest = callers.take_rest("sliding", "last").await;
        assert!([QUOTA - SHARE, QUOTA - 2 * SHARE].contains(&rest), "{rest}");

        // A reset gives the share back.
        for limit in KINDS {
            let Caller { client, handle } = callers.at(0);
            client.set(handle, &request(limit, "ann", 1), None, 0, None).await.unwrap();
        }
        (1..3).for_each(|node| fleet.await_caught_up(node, 0));
        callers.assert_rest("ann", QUOTA).await;
    });
}

/// This cluster has the default election timeout, so that the write-off comes after ten seconds. A
/// holder that stalls may then cause a denial, so a customer retries if it got too little.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_killed_node_that_stays_away_costs_each_customer_one_share() {
    async fn assert_gets(callers: &Callers, user: &str, units: u64) {
        for limit in ["sliding", "bucket", "fixed"] {
            let (began, mut allowed) = (Instant::now(), 0);
            while allowed < units && began.elapsed() < WAIT_TIMEOUT {
                for cost in (0..15).rev().map(|power| 1 << power) {
                    let answer = callers.at(allowed).check(&request(limit, user, cost)).await;
                    allowed += cost * u64::from(answer.is_allowed());
                }
            }
            assert_eq!(allowed, units, "{limit}, {user}");
            callers.assert_denied(limit, user).await;
        }
    }
    run(async {
        let mut fleet = Fleet::plan("memory-gone", POLICY, 3).started(3);
        let callers = Callers::for_fleet(&fleet).await;
        callers.await_memory().await;
        spend(&callers).await;
        fleet.kill(fleet.leader());
        fleet.leader();
        fleet.await_ready();
        let callers = Callers::for_fleet(&fleet).await;
        // The share is held back until the write-off, and counts as spent from then on.
        assert_gets(&callers, "early", QUOTA - SHARE).await;
        await_metric(&fleet, WRITE_OFFS, 1);
        await_metric(&fleet, HOLDERS, 2);
        assert_gets(&callers, "early", 0).await;
        assert_gets(&callers, "ann", QUOTA - SPENT - SHARE).await;
        assert_gets(&callers, "new", QUOTA - SHARE).await;
        callers.await_memory().await;
    });
}

/// The old cluster may have gone on answering from memory, so each of its three holders is written off.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_backup_has_every_acknowledged_unit_and_counts_the_shares_as_spent() {
    run(async {
        let (mut fleet, callers) = begin("memory-backup", POLICY, &[]).await;
        let (follower, load) = ((fleet.leader() + 1) % 3, Load::start(&callers));
        let path = |name: &str| fleet.directory.0.join(name).to_str().unwrap().to_owned();
        let (backup, standalone_dir) = (path("shop.backup"), path("alone"));
        spend(&callers).await;
        let min_allowed = load.allowed();
        fleet.admin_command(follower, &["backup", &backup]).assert_success();
        let saved = min_allowed..=*load.finish().await.end();
        // The backup costs the running cluster nothing.
        callers.assert_rest("ann", QUOTA - SPENT).await;
        for node in 0..3 {
            fleet.kill(node);
            std::fs::remove_dir_all(fleet.data_directory(node)).unwrap();
        }

        let restore = ["restore", &backup, "--json", "--data"];
        let cluster =
            [&fleet.data_directory(0), "--cluster", "test", "--member", &fleet.member_arg(0)];
        tollkeeper_testkit::run(command(restore).args(cluster)).assert_success();
        fleet.restart(&[0]);
        fleet.await_ready();
        fleet.join(1);
        fleet.await_ready();
        let callers = Callers::for_fleet(&fleet).await;
        // Two voters may have four shares, so three write-offs leave one.
        assert!(
            fleet
                .await_alarm(1, "write_offs")
                .contains("uses the log instead of quota shares on 1 of")
        );
        assert_written_off(&callers, 3, &saved).await;

        let restored = tollkeeper_testkit::run(command(restore).arg(&standalone_dir))
            .assert_success()
            .json()
            .remove(0);
        let serve = ["--policy", restored["policy"].as_str().unwrap(), "--data", &standalone_dir];
        let daemon = Daemon::start_with(&serve);
        assert_written_off(&Callers(vec![Caller::connect(daemon.address).await]), 3, &saved).await;

        // The write-offs outlast a restart.
        daemon.terminate();
        assert!(daemon.wait().0.success());
        let daemon = Daemon::start_with(&serve);
        let callers = Callers(vec![Caller::connect(daemon.address).await]);
        callers.assert_rest("ann", 0).await;
        callers.assert_rest("later", QUOTA - 3 * SHARE).await;

        // So does their end.
        for limit in KINDS {
            daemon
                .admin_command(&["cluster", "forgive", &format!("shop.{limit}")])
                .assert_success();
        }
        drop(daemon);
        let daemon = Daemon::start_with(&serve);
        Callers(vec![Caller::connect(daemon.address).await]).assert_rest("last", QUOTA).await;
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_recovered_cluster_counts_the_shares_of_the_old_one_as_spent() {
    run(async {
        let (mut fleet, callers) = begin("memory-recover", POLICY, &[]).await;
        let load = Load::start(&callers);
        spend(&callers).await;
        (0..3).for_each(|node| fleet.kill(node));
        let counted = load.finish().await;
        let recover = ["cluster", "recover", "--data", &fleet.data_directory(0), "--lost", "2,3"];
        tollkeeper_testkit::run(&mut command(recover)).assert_success();
        fleet.restart(&[0]);
        fleet.await_ready();
        let callers = Callers::for_fleet(&fleet).await;
        assert!(
            fleet
                .await_alarm(0, "write_offs")
                .contains("uses the log instead of quota shares on 1 of 1 nodes")
        );
        assert_written_off(&callers, 3, &reported(&counted, 3)).await;
    });
}
