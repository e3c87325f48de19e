//! Background load that runs while a test changes a cluster. No request may fail, and each must be
//! charged exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_testkit::Fleet;

/// A limit that does not refill.
pub(crate) const POLICY: &str = r#"
schema = 1
[api.shop.limit]
buy = { on = "/buy", per = ["user"], level = "1000000", when_unavailable = "deny" }
"#;

/// The units that `user=u` has used, by the table of a node.
pub(crate) fn used(fleet: &Fleet, node: usize) -> u64 {
    let peeked = fleet
        .node(node)
        .client_command(&["peek", "shop", "POST /buy", "user=u", "--json"])
        .assert_success();
    1_000_000 - peeked.json()[0]["limits"][0]["remaining"].as_u64().unwrap()
}

/// Twenty clients. Each returns how many requests it has sent, and the time of the slowest.
pub(crate) struct Traffic {
    runtime: Runtime,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<(u64, Duration)>>,
}

impl Traffic {
    pub(crate) fn start(fleet: &Fleet) -> Self {
        let (runtime, stop) = (Runtime::new().unwrap(), Arc::new(AtomicBool::new(false)));
        let cluster = runtime.block_on(fleet.cluster_client(Duration::from_secs(10)));
        let handle = runtime.block_on(cluster.prepare("shop", None)).unwrap();
        let client = |_| {
            let (cluster, handle, stop) = (cluster.clone(), handle.clone(), Arc::clone(&stop));
            let args =
                CheckArgs::new().value("method", "POST").value("path", "/buy").value("user", "u");
            runtime.spawn(async move {
                let (mut sent, mut slowest) = (0, Duration::ZERO);
                while !stop.load(Ordering::Relaxed) {
                    let sent_at = Instant::now();
                    let answer = cluster.check(&handle, &args).await.unwrap();
                    assert!(answer.is_allowed() && !answer.failed_open, "{answer:?}");
                    (sent, slowest) = (sent + 1, slowest.max(sent_at.elapsed()));
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                (sent, slowest)
            })
        };
        let clients = (0..20).map(client).collect();
        Self { runtime, stop, clients }
    }

    /// Stops the clients, and compares their requests with the counter at each node.
    #[allow(clippy::print_stdout, reason = "its figures are worth reading")]
    pub(crate) fn finish(self, fleet: &Fleet) {
        self.stop.store(true, Ordering::Relaxed);
        let (mut sent, mut slowest) = (0, Duration::ZERO);
        for client in self.clients {
            let (by_one, slowest_of_one) = self.runtime.block_on(client).unwrap();
            (sent, slowest) = (sent + by_one, slowest.max(slowest_of_one));
        }
        println!("{sent} requests, the slowest took {slowest:?}");
        assert!(sent > 100);
        for node in fleet.running() {
            let all = |fleet: &Fleet| Some(used(fleet, node)).filter(|used| *used >= sent);
            assert_eq!(fleet.wait_for("the node has all charges", all), sent);
        }
    }
}
