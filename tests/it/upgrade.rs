//! Two builds in one cluster. `TOLLKEEPER_TEST_OLD` is the path of the older one.

use crate::fleet::Fleet;
use crate::support::{BINARY, skipped};
use crate::traffic::{POLICY, Traffic};

/// Under load, each node is upgraded and later downgraded. Both builds lead, and read each other's
/// snapshots and logs.
#[test]
fn a_cluster_is_upgraded_node_by_node_and_back() {
    let Ok(old) = std::env::var("TOLLKEEPER_TEST_OLD") else {
        return skipped("TOLLKEEPER_TEST_OLD does not name the binary of the version before");
    };
    let mut fleet = Fleet::plan("upgrade", POLICY, 3);
    fleet.binaries.fill(old.clone());
    fleet.init(3);
    let traffic = Traffic::start(&fleet);
    for binary in [BINARY, &old] {
        for node in 0..3 {
            fleet.admin_command(node, &["cluster", "snapshot"]).ok();
            fleet.stop(node);
            fleet.binaries[node] = binary.to_owned();
            fleet.restart(&[node]);
            fleet.await_ready();
            fleet.make_leader(node);
            if node == 1 {
                assert_tables_are_equal(&fleet);
            }
        }
    }
    traffic.finish(&fleet);
}

/// Waits until all nodes have hashed their tables at the same new entry, and compares the hashes.
fn assert_tables_are_equal(fleet: &Fleet) {
    let since = fleet.status(0).unwrap()["applied"].as_u64();
    let nodes = fleet.until("all nodes have a new hash", |fleet| {
        let nodes = fleet.status(0)?["nodes"].take();
        let at = [0, 1, 2].map(|node| nodes[node]["state_hash_at"].as_u64());
        (at[0] > since && at == [at[0]; 3]).then_some(nodes)
    });
    assert!(
        [1, 2].iter().all(|node| nodes[node]["state_hash"] == nodes[0]["state_hash"]),
        "{nodes}"
    );
}
