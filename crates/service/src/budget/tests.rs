//! Tests that floods of keys, records and connections stay within the memory budget.

use proptest::prelude::*;

use crate::headroom::tests::Node;
use crate::{ChangeError, Growth};

use super::*;

const MB: u64 = 1_000_000;

const POLICY: &str = "[api.a.limit]\nring = { per = ['k'], sliding = '3/day', when_unavailable = 'deny' }
[api.b.limit]\nlevel = { per = ['k'], level = 3, when_unavailable = 'deny' }
[api.c.limit]\npermits = { per = ['k'], concurrent = 1000000, lease = '1hour', when_unavailable = 'deny' }";

/// A node with a megabyte for its state.
fn node() -> Node {
    node_with(MB)
}

fn node_with(state: u64) -> Node {
    let node = Node::new(POLICY, 60_000, false);
    let plan = MemoryPlan { state, ..MemoryPlan::new(64 * MB, 1, Topology::SingleNode) };
    node.service.set_budget(plan, "a test".to_owned(), false);
    node
}

/// Sends new keys until one is refused, and returns how many were taken.
fn flood(node: &Node, api: &str, prefix: &str) -> usize {
    (0..50_000).take_while(|key| allows(node, api, &format!("{prefix}{key}"))).count()
}

fn allows(node: &Node, api: &str, key: &str) -> bool {
    node.service.state.table().await_freed_arrays();
    node.check(api, &[("k", key)]) == "allow"
}

proptest! {
    #[test]
    fn the_parts_of_a_plan_fit_its_budget(more in 0..1_u64 << 40, threads in 1..1025_u64, is_cluster: bool) {
        let topology = if is_cluster { Topology::Cluster } else { Topology::SingleNode };
        let plan = MemoryPlan::new(MemoryPlan::minimum(threads, topology).total + more, threads, topology);
        let snapshot = if is_cluster { 0 } else { plan.state / SNAPSHOT_DIVISOR };
        let parts = plan.fixed + plan.connections + 2 * plan.buffers + plan.state + snapshot;
        prop_assert!(parts <= plan.total + 1 && plan.state >= STATE_BYTES_MIN - 3, "{plan:?}");
        prop_assert_eq!(plan.fallback_counters, (plan.total / 128).min(64 << 20));
        prop_assert!(plan.fixed >= PROCESS_BYTES + plan.fallback_counters + plan.log_cache, "{plan:?}");
    }
}

/// Regression: with the default of `--max-keys`, new keys were taken until the process ended.
#[test]
fn a_flood_is_refused_at_the_budget_and_known_customers_are_counted() {
    let node = node_with(STATE_BYTES_MIN);
    assert_eq!(node.check("a", &[("k", "ada")]), "allow");
    assert_eq!(node.service.memory().alarm(), None);
    // The reserves may take 40 % of the two megabytes, and the others' parts leave 54 %. A ring has
    // 184 bytes, and a slot 64. The only shard needs more while it grows.
    let admitted = flood(&node, "a", "");
    assert!((1_080_000 / 300..1_080_000 / 248).contains(&admitted), "{admitted}");
    let ada = [(); 3].map(|()| node.check("a", &[("k", "ada")]));
    assert_eq!(ada, ["allow", "allow", "deny"]);
    assert!(node.service.memory().alarm().unwrap().starts_with("memory is nearly full"));
    assert!(node.service.capacity().full_limits()[0].1.ends_with("raise `--max-memory`"));
    // Another API has a quarter of the reserves, at 96 bytes for a counter, and not the 3,000
    // counters that `--max-keys` gives it.
    assert_eq!(flood(&node, "b", ""), 200_000 / 96);
    let short = node.service.capacity().reserve_shortfall_warning().unwrap();
    assert!(
        short.contains("`c.permits` is guaranteed only 95 counters instead of 3000"),
        "{short}"
    );
    assert!(
        node.service.capacity().full_limits()[1].1.contains("too small for its reserve of 3000")
    );
    let admit =
        |bytes| node.service.submitter().admit_records(Growth { bytes, ..Growth::default() });
    // Operators come before the unused reserves.
    assert!(admit(150_000).is_ok());
    assert!(
        matches!(admit(450_000), Err(ChangeError::TooMany(why)) if why.to_string().contains("--max-memory"))
    );
}

/// Regression: memory was full before the table, and an API had a fifth of its reserve.
#[test]
fn an_api_has_its_whole_reserve_when_memory_is_full() {
    let policy = "[api.a.limit]\nl = { per = ['k'], sliding = '3/day', when_unavailable = 'deny' }
        [api.b.limit]\nl = { per = ['k'], sliding = '99999/day', when_unavailable = 'deny' }";
    let node = Node::new(policy, 15_000, false);
    let plan = MemoryPlan { state: 2_300_000, ..MemoryPlan::new(64 * MB, 1, Topology::SingleNode) };
    node.service.set_budget(plan, "a test".to_owned(), false);
    assert_eq!(node.service.capacity().reserve_shortfall_warning(), None);
    assert!(flood(&node, "a", "") < 6000);
    assert_eq!(flood(&node, "b", ""), 1000);
}

/// Regression: an import took all the capacity, and its customers then passed uncounted.
#[test]
fn records_leave_capacity_for_counters() {
    let node = node();
    let admit = |bytes| {
        node.service.submitter().admit_records(Growth { bytes, ..Growth::default() }).is_ok()
    };
    assert_eq!([250_000, 250_001].map(admit), [true, false]);
}

#[test]
fn permits_of_a_known_customer_get_memory_for_longer_but_not_for_ever() {
    let node = node();
    node.service.state.set_reserves(Vec::new());
    assert_eq!(node.check("c", &[("k", "ada")]), "allow");
    flood(&node, "c", "");
    let permits = (0..20_000).take_while(|_| allows(&node, "c", "ada")).count();
    // Four fifths of the megabyte were charged in advance, at 128 bytes for a permit.
    assert!((4000..900_000 / 128).contains(&permits), "{permits}");
    assert!(node.service.memory().stats().used <= 900_000);
}

#[test]
fn the_smallest_member_and_memory_that_nothing_counts_lower_the_maximum() {
    let Node { service, .. } = node();
    service.state.set_reserves(Vec::new());
    service.memory().restore_member_budgets(&[(2, 3 * MB), (3, MB / 2)].into());
    let stats = service.memory().stats();
    assert_eq!((stats.max, stats.smallest_node), (400_000, Some(3)));
    let fixed = service.budget.local.get().unwrap().plan.fixed + stats.idle;
    service.memory().record_resident(fixed + 3 * MB / 4);
    assert_eq!(
        (service.memory().stats().max, service.memory().local_budget().max),
        (200_000, MB / 4)
    );
    service.memory().record_resident(fixed);
    assert_eq!(service.memory().stats().max, 400_000);
}

#[test]
fn connections_keep_to_their_part_and_leave_each_port_some() {
    let Node { service, .. } = node();
    let open = |protocol| {
        std::iter::from_fn(|| service.connections(protocol).try_acquire()).collect::<Vec<_>>()
    };
    Protocol::ALL.into_iter().for_each(|protocol| service.connections(protocol).set_max(10_000));
    let http = open(Protocol::Http);
    assert_eq!((http.len() as u64, open(Protocol::Binary).len()), (8 * MB / (32 << 10), 32));
    drop(http);
    assert_eq!(open(Protocol::Binary).len() as u64, 8 * MB / (12 << 10));
    // There are 2.67 MB to borrow, and long buffers get 2 MB of them.
    let port = service.connections(Protocol::Http);
    assert!(
        port.try_resize_buffer(0, 3 * MB, 3 * MB) && port.try_resize_buffer(3 * MB, 2 * MB, 2 * MB)
    );
    assert!(
        port.is_memory_low()
            && port.try_resize_buffer(0, 1000, 1000)
            && !port.try_resize_buffer(0, 20_000, 20_000)
    );
}
