//! Tests that CPU starvation increases latency but causes no election.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::Value;
use tollkeeper_testkit::{Fleet, command, lock_exclusive, run};

const POLICY: &str = r#"
schema = 1
[api.shop]
answer = "memory"
class.read = ["GET *"]
limit.calls = { on = "read", per = ["key"], bucket = "600000/min burst 1000000" }
"#;

/// The number of threads per CPU that only consume CPU time.
const NEIGHBOURS: usize = 8;

/// Lets the neighbours end, also if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Regression: Raft's thread applied large entries at once, and waited for locks held by frontend
/// threads that had been preempted. Each such load caused several elections.
#[test]
#[ignore = "takes all processors for 20 seconds, and needs an optimized program; .ci/long runs it"]
fn a_flood_on_a_busy_machine_causes_no_election() {
    let _exclusive = lock_exclusive();
    let fleet = Fleet::plan("memory-overload", POLICY, 3).started(3);
    let servers = [0, 1, 2].map(|node| fleet.node(node).address.to_string()).join(",");
    let term = || fleet.node(0).metric("tollkeeper_cluster_term");
    let (before, is_over) = (term(), AtomicBool::new(false));
    let bench = thread::scope(|scope| {
        let _stop = Stop(&is_over);
        for _ in 0..NEIGHBOURS * thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop()
                }
            });
        }
        let load =
            "--api shop --class read --keys 100000 --connections 100 --in-flight 256 --seconds 20";
        run(command(["bench", "--json", "--server", &servers]).args(load.split(' ')))
    });
    let stats: Value = serde_json::from_str(bench.stdout.lines().next().unwrap()).unwrap();
    assert_eq!(term(), before, "{stats}");
    assert!(stats["allowed"].as_u64() > Some(100 * 256), "{stats}");
    assert!(fleet.node(0).metric("tollkeeper_checks_from_memory_total{api=\"shop\"}") > 0);
}
