//! Takes a release through failures and clock changes after the
//! scenario's rounds, to produce state that only those events create.
//!
//! This takes a minute, so it runs only when fixtures are recorded.

use std::fs;
use std::path::Path;

use serde_json::Value;
use tollkeeper_testkit::{Daemon, Fleet, command_for, eventually, run};

use super::format_4::{request, with_client};

const HOLDERS: &str = "tollkeeper_cluster_holders";
const WRITE_OFFS: &str = "tollkeeper_cluster_write_offs_total";

/// Waits until three nodes answer from memory.
pub(super) fn await_holders(fleet: &Fleet) {
    for node in 0..3 {
        fleet.wait_for("the node answers from memory", |fleet| {
            let answer = fleet.node(node).client_command(&[
                "check",
                "fast",
                "/fixed",
                "user=probe",
                "--json",
            ]);
            (answer.stdout.contains("\"from_memory\":true")
                && fleet.node(node).metric(HOLDERS) == 3)
                .then_some(())
        });
    }
}

/// Gives the cluster a removed node, a repaired clock, a window offset, a checksum, and holders
/// that leave, are dismissed, become unresponsive and exit. The clocks are
/// `ahead` seconds ahead.
pub(super) fn live_through(fleet: &mut Fleet, ahead: i64) {
    fleet.join(3);
    fleet.await_ready();
    // The log records that a running node is asked to leave, and that it has left.
    fleet.leader_command(&["cluster", "remove", "4"]).assert_success();
    fleet.kill(3);

    set_clocks_back(fleet, ahead - 100);
    fleet.leader_command(&["cluster", "clock", "--repair"]).assert_success();
    set_clocks_back(fleet, ahead - 200);

    fleet.make_leader(2);
    await_holders(fleet);
    fleet.kill(0);
    fleet.wait_for("the silent node is written off", |fleet| {
        (fleet.node(2).metric(WRITE_OFFS) == 1).then_some(())
    });
    fleet.stop(1);
    fleet.restart(&[0, 1]);
    fleet.await_ready();
    await_holders(fleet);
    fleet.kill(2);
    fleet.restart(&[2]);
    fleet.await_ready();
    await_holders(fleet);
    fleet.assert_tables_are_equal();
}

/// Produces late charges, a node that is the second to use its stable node id, and forgiven
/// write-offs. Returns the total number of write-offs.
pub(super) fn live_through_outage(fleet: &mut Fleet) -> u64 {
    fleet.stop(1);
    fleet.stop(2);
    fleet.wait_for("the node knows that it is alone", |fleet| {
        (fleet.node(0).metric("tollkeeper_cluster_in_contact") == 0).then_some(())
    });
    let check = ["check", "paid", "/local", "account=outage", "--cost", "9", "--json"];
    let answer = fleet.node(0).client_command(&check).json().remove(0);
    assert!(answer["decision"] == "allow" && answer["error"].is_object(), "{answer}");
    fleet.restart(&[1, 2]);
    fleet.await_ready();
    fleet.wait_for("the log has the local answer", |fleet| {
        (fleet.node(0).metric("tollkeeper_local_units_open") == 0).then_some(())
    });

    fleet.stop(2);
    fs::remove_dir_all(fleet.data_directory(2)).unwrap();
    fleet.restart(&[2]);
    fleet.await_ready();
    fleet.wait_for("the old number is gone", |fleet| {
        let nodes = fleet.status(0)?["nodes"].take();
        (nodes.as_array()?.len() == 3 && nodes[2]["node"] != 3).then_some(())
    });
    await_holders(fleet);
    fleet.leader_command(&["cluster", "forgive", "swift.forgiven"]).assert_success();
    fleet.node(0).metric(WRITE_OFFS)
}

/// Sets the clocks, and waits until calendar windows are paused.
fn set_clocks_back(fleet: &Fleet, ahead: i64) {
    let await_alarms = |holds: fn(&Value) -> bool| {
        fleet.wait_for("the nodes see the clocks", |fleet| {
            let at =
                |node| fleet.status(node).is_some_and(|status| holds(&status["alarms"]["clock"]));
            (0..3).all(at).then_some(())
        });
    };
    await_alarms(Value::is_null);
    (0..3).for_each(|node| _ = fleet.set_clock(node, ahead));
    await_alarms(|alarm| alarm.as_str().is_some_and(|text| text.contains("are paused")));
}

/// Takes backups under load, until one has a counter that changed while it was written.
pub(super) fn back_up_under_load(binary: &str, daemon: &Daemon, to: &Path) {
    with_client(daemon, async |client| {
        let more = client.prepare("more", None).await.unwrap();
        for _ in 0..64 {
            let (client, more) = (client.clone(), more.clone());
            let args = request("busy", "busy", 1);
            tokio::spawn(async move { while client.check(&more, &args).await.is_ok() {} });
        }
        let (file, admin) = (to.to_str().unwrap(), daemon.admin.to_string());
        eventually(|| {
            let _ = fs::remove_file(to);
            run(&mut command_for(binary, ["backup", file, "--admin", &admin])).assert_success();
            let inspected = run(&mut command_for(binary, ["snapshot", "inspect", "--json", file]));
            let counters = inspected.assert_success().json()[0]["counters"].take();
            (counters["changed_meanwhile"] != 0).then_some(()).ok_or(counters)
        });
    });
}
