//! Two builds in one cluster. `TOLLKEEPER_TEST_OLD` is the path of the older one.

use crate::fleet::Fleet;
use crate::support::{BINARY, skipped};
use crate::traffic::{POLICY, Traffic};

/// Under load, two nodes are upgraded and go back, and then all three do. Both builds lead, and read
/// each other's snapshots and logs. The first round must pass in every version. The second needs to
/// go back only as long as there is no format newer than the old build's.
#[test]
fn a_cluster_is_upgraded_node_by_node_and_back() {
    let Ok(old) = std::env::var("TOLLKEEPER_TEST_OLD") else {
        return skipped("TOLLKEEPER_TEST_OLD does not name the binary of the version before");
    };
    let mut fleet = Fleet::plan("upgrade", POLICY, 3);
    fleet.binaries.fill(old.clone());
    fleet.init(3);
    let traffic = Traffic::start(&fleet);
    for (binary, nodes) in [(BINARY, 2), (&old, 2), (BINARY, 3), (&old, 3)] {
        for node in 0..nodes {
            fleet.admin_command(node, &["cluster", "snapshot"]).ok();
            fleet.stop(node);
            fleet.binaries[node] = binary.to_owned();
            fleet.restart(&[node]);
            fleet.await_ready();
            fleet.make_leader(node);
            if (node, nodes) == (1, 3) {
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
