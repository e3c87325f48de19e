//! Tests that the nodes of a cluster share counters for Envoy's calls.

use std::time::{Duration, Instant};

use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_protocol::request::Form;
use tollkeeper_testkit::{Fleet, until_async};

use crate::support::grpc_client::{
    Answer, Call, Connection, Descriptor, HEALTH, OK, OVER_LIMIT, descriptor, framed,
};

const POLICY: &str = r#"
schema = 1
[api.shop]
[api.shop.limit]
buy  = { on = "/buy", per = ["user"], bucket = "60/day burst 60", when_unavailable = "deny" }
job  = { on = "/job", per = ["user"], concurrent = 1, lease = "10min", when_unavailable = "deny" }
open = { on = "/open", per = ["user"], bucket = "60/day burst 60", when_unavailable = "allow" }
"#;

/// gRPC status codes.
const DEADLINE_EXCEEDED: u16 = 4;
const UNAVAILABLE: u16 = 14;

fn post(path: &str) -> Descriptor {
    descriptor(&[("method", "POST"), ("path", path), ("user", "u")])
}

impl Connection {
    /// Checks one descriptor, with a deadline. Returns the response or the gRPC status.
    async fn check(
        &mut self,
        timeout: &'static str,
        descriptor: Descriptor,
    ) -> Result<Answer, u16> {
        self.timeout = Some(timeout);
        let call =
            Call { domain: "shop".to_owned(), descriptors: vec![descriptor], hits_addend: 0 };
        self.call(&call).await.map_err(|refused| refused.status)
    }

    async fn passes(&mut self, descriptor: Descriptor) -> bool {
        let code = self.check("10S", descriptor).await.unwrap().code;
        assert!([OK, OVER_LIMIT].contains(&code), "{code}");
        code == OK
    }
}

/// Envoy can call any node, and clients of other protocols use the same counters. A permit can be
/// released at any node. A call whose deadline has passed is not charged. A node without a quorum
/// responds to checks according to the limit's `when_unavailable`, and to calls that refund units
/// with UNAVAILABLE.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn three_nodes_count_envoys_calls_together() {
    let mut fleet = Fleet::plan("cluster-rls", POLICY, 3)
        .with_flags(&["--rls", "127.0.0.1:0"])
        .with_long_election_timeout()
        .started(3);
    crate::cluster::guarantees::run(async {
        let mut nodes = Vec::new();
        for node in 0..3 {
            nodes.push(Connection::open(fleet.node(node)).await);
        }
        for node in &mut nodes {
            let late = node.check("1n", post("/buy")).await.unwrap_err();
            assert_eq!(late, DEADLINE_EXCEEDED);
        }
        let client = fleet.client(1).await;
        let handle = client.prepare("shop", None).await.unwrap();
        let args = CheckArgs::new().value("method", "POST").value("path", "/buy");
        let args = args.value("user", "u").form(Form::NUMBERS);
        let mut allowed = 0;
        for index in 0..45 {
            allowed += u64::from(nodes[index % 3].passes(post("/buy")).await);
            allowed += u64::from(client.check(&handle, &args).await.unwrap().is_allowed());
        }
        assert_eq!(allowed, 60);
        for node in &mut nodes {
            assert!(!node.passes(post("/buy")).await);
        }

        let answer = nodes[0].check("10S", post("/job")).await.unwrap();
        let permit = answer.metadata("permit").unwrap();
        assert!(!nodes[1].passes(post("/job")).await);
        let back = || descriptor(&[("permit", permit)]);
        // A release is applied even after the deadline, because Envoy does not repeat it.
        assert_eq!(nodes[2].check("1n", back()).await.unwrap().code, OK);
        fleet.await_caught_up(1, 2);
        assert!(nodes[1].passes(post("/job")).await);
    });

    let survivor = fleet.leader();
    for node in (0..3).filter(|&node| node != survivor) {
        fleet.kill(node);
    }
    crate::cluster::guarantees::run(async {
        let mut node = Connection::open(fleet.node(survivor)).await;
        // Until the node notices that it has lost the others, calls may have an unknown outcome. So
        // wait until it reports that it does not serve.
        let began = Instant::now();
        until_async("it reports that it does not serve", async || {
            node.raw(HEALTH, framed(&[])).await.unwrap()[5..] == [8, 2]
        })
        .await;
        assert!(began.elapsed() < Duration::from_secs(20));
        assert!(node.passes(post("/open")).await);
        assert!(!node.passes(post("/buy")).await);
        let back = Descriptor { is_negative_hits: true, ..post("/buy") };
        assert_eq!(node.check("10S", back).await.unwrap_err(), UNAVAILABLE);
    });
}
