//! Tests a full disk and a power failure on one node of three.
//!
//! The tests are skipped if the system does not permit mount namespaces.

use std::time::{Duration, Instant};

use tollkeeper_testkit::{Fleet, MountNamespace, lock_exclusive};

const UNITS: u64 = 1_000_000;

fn policy(padding: usize) -> String {
    let mut text = format!(
        "schema = 1\n[api.shop]\n[api.shop.limit]\n\
         day = {{ on = '/day', per = ['user'], fixed = '{UNITS}/day', align = 'first', \
         when_unavailable = 'deny' }}\n"
    );
    for _ in 0..padding / 1024 {
        text.push('#');
        text.extend(std::iter::repeat_n('.', 1022));
        text.push('\n');
    }
    text
}

/// Charges one unit at a node. Returns how long that took.
fn charge(fleet: &Fleet, node: usize) -> Duration {
    let began = Instant::now();
    let output = fleet.node(node).client_command(&["check", "shop", "POST /day", "user=u"]);
    assert_eq!(output.code, 0, "{output:?}");
    began.elapsed()
}

fn used(fleet: &Fleet, node: usize) -> u64 {
    let peeked =
        fleet.node(node).client_command(&["peek", "shop", "POST /day", "user=u", "--json"]);
    UNITS - peeked.json()[0]["limits"][0]["remaining"].as_u64().unwrap()
}

/// Operator changes are appended to the log even when it has no capacity for requests. If a write
/// then fails, the node must exit with a dedicated exit code.
#[test]
#[ignore = "slow; .ci/long runs it"]
#[allow(clippy::print_stdout, reason = "its figures are worth reading")]
fn a_node_with_a_full_disk_stops_and_the_others_continue() {
    /// With this size, three policies fill a segment.
    const PADDING: usize = 700 << 10;
    let _exclusive = lock_exclusive();
    let mut fleet = Fleet::plan("power-full", &policy(0), 3);
    let (full, data) = (2, fleet.data_directory(2));
    let mount = format!("mkdir -p {data} && mount -t tmpfs -o size=96m none {data}");
    fleet.namespaces[full] = MountNamespace::new(&mount);
    if fleet.namespaces[full].is_none() {
        return;
    }
    fleet.init(3);
    fleet.make_leader(0);
    // The node must keep what it had before the failed write.
    (0..3).for_each(|node| _ = charge(&fleet, node));
    let mut charged = 3;
    fleet.fill_disk(full);
    let mut fill = |fleet: &mut Fleet| {
        let text = policy(PADDING);
        let body = serde_json::json!({
            "origin": "padded",
            "files": [{ "name": "padded.toml", "text": text }],
        });
        let (body, began) = (body.to_string(), Instant::now());
        let mut changes = 0;
        while !fleet.nodes[full].as_mut().unwrap().has_exited() {
            changes += 1;
            assert!(changes < 250, "the disk never filled");
            let url = format!("http://{}/v1/policy", fleet.node_addresses[0].admin);
            let sent = ureq::post(&url).header("content-type", "application/json").send(&body);
            assert!(sent.is_ok(), "{sent:?}");
        }
        let (status, log) = fleet.nodes[full].take().unwrap().wait();
        println!("stopped after {changes} changes, {:?}", began.elapsed());
        assert_eq!(status.code(), Some(3), "{log}");
        assert!(log.contains("cannot write the Raft log"), "{log}");
        assert!(log.contains("No space left on device"), "{log}");
        // The other nodes decide at once, or after they have elected a new leader.
        for node in [0, 1] {
            let took = charge(fleet, node);
            charged += 1;
            assert!(took < Duration::from_secs(3), "{took:?}");
        }
        charged
    };
    let back = |fleet: &mut Fleet, charged: u64| {
        fleet.restart(&[full]);
        fleet.await_ready();
        // A peek reads the node's own table, which may not have the last entries yet.
        fleet.wait_for("the node has all charges", |fleet| {
            (used(fleet, full) == charged).then_some(())
        });
        assert_eq!(fleet.status(full).unwrap()["diverged"], false);
    };
    let charged = fill(&mut fleet);
    fleet.clear_disk(full);
    back(&mut fleet, charged);
}

/// With `--fsync os`, a node that lost power may have forgotten votes and charges. So it must not
/// start with its old number. It says what to do instead, and that must work.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn with_fsync_os_a_node_that_lost_power_needs_a_new_raft_node_id() {
    let mut fleet = Fleet::plan("power-weak", &policy(0), 4).with_flags(&["--fsync", "os"]);
    let boot = |fleet: &Fleet, number: u8| {
        let id = format!("0000000{number}-0000-4000-8000-000000000000\n");
        fleet.directory.write("boot-id", &id)
    };
    let file = boot(&fleet, 1);
    let lost = 2;
    fleet.namespaces[lost] =
        MountNamespace::new(&format!("mount --bind {file} /proc/sys/kernel/random/boot_id"));
    if fleet.namespaces[lost].is_none() {
        return;
    }
    fleet.init(3);
    (0..3).for_each(|node| _ = charge(&fleet, node));
    // After a kill, the page cache still has everything.
    fleet.kill(lost);
    fleet.restart(&[lost]);
    fleet.await_ready();
    fleet.wait_for("the node has all charges", |fleet| (used(fleet, lost) == 3).then_some(()));
    // A power failure after a clean stop does no harm.
    let daemon = fleet.nodes[lost].take().unwrap();
    daemon.terminate();
    assert!(daemon.wait().0.success());
    boot(&fleet, 2);
    fleet.restart(&[lost]);
    fleet.await_ready();
    // After a power failure while it runs, the node must refuse to start.
    fleet.kill(lost);
    boot(&fleet, 3);
    for _ in 0..2 {
        let Err(log) = fleet.start(lost).try_wait_ready() else {
            panic!("it started with its old number")
        };
        for words in ["must not rejoin with the same Raft node id", "cluster replace 3 NEW"] {
            assert!(log.contains(words), "{words}: {log}");
        }
    }
    fleet.await_ready();
    charge(&fleet, 0);
    // Do what the message says.
    let starting = fleet.start(3);
    let replaced = fleet.leader_command(&["cluster", "replace", "3", &fleet.member_arg(3)]);
    assert_eq!(replaced.code, 0, "{replaced:?}");
    fleet.nodes[3] = Some(starting.wait_ready());
    fleet.await_ready();
    fleet.wait_for("the new node has all charges", |fleet| (used(fleet, 3) == 4).then_some(()));
}
