//! An open-loop client: sends each check at its scheduled time without waiting for earlier
//! responses, and records the outcome.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tollkeeper_protocol::client::{CheckArgs, Client, Handle, OnUnavailable, Options};

use crate::traffic::Check;

/// The single node gets each check this much later than the cluster.
const SINGLE_NODE_DELAY: Duration = Duration::from_millis(500);

/// Longer than any answer takes, so that the slowest is measured.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

/// How often a node is queried until it decides from its quota share, and the pause in between.
const JOIN_ATTEMPTS_MAX: usize = 100;
const JOIN_PAUSE: Duration = Duration::from_millis(100);

/// What came of a check. Its times count from the start of the run.
pub(crate) struct Outcome {
    pub(crate) subject: usize,
    pub(crate) sent_after: Duration,
    pub(crate) answered_after: Duration,
    pub(crate) verdict: Verdict,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Verdict {
    FromMemory,
    Allowed,
    Denied,
    /// With the reason.
    Undecided(String),
}

impl Outcome {
    pub(crate) fn is_allowed(&self) -> bool {
        matches!(self.verdict, Verdict::FromMemory | Verdict::Allowed)
    }
}

/// Returns the outcomes of the cluster and of the single node. Each node of the cluster gets
/// `connections` connections, and the single node three times as many.
pub(crate) fn send(
    checks: &[Check],
    (cluster, single): ([SocketAddr; 3], SocketAddr),
    connections: u64,
) -> [Vec<Outcome>; 2] {
    let mut checks = checks.to_vec();
    checks.sort_by_key(|check| check.due_after);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let cluster = connect(cluster, connections).await;
        let single = connect([single; 3], connections).await;
        for pool in &cluster {
            pool[0].wait_until_it_holds_shares().await;
        }
        let now = Instant::now();
        tokio::join!(play(&checks, &cluster, now), play(&checks, &single, now + SINGLE_NODE_DELAY))
            .into()
    })
}

/// The connections to one node. Each check in flight has a clone of its connection.
type Pool = Vec<Arc<Connection>>;

async fn connect(addresses: [SocketAddr; 3], connections: u64) -> [Pool; 3] {
    let mut pools = <[Pool; 3]>::default();
    for (address, pool) in addresses.into_iter().zip(&mut pools) {
        for _ in 0..connections {
            let (deadline, on_unavailable) = (ANSWER_TIME_MAX, OnUnavailable::Report);
            let options = Options { deadline, on_unavailable, ..Options::default() };
            let client = Client::connect(address.to_string(), options).await.expect("a client");
            let handle = client.prepare("bench", None).await.expect("a handle");
            pool.push(Arc::new(Connection { client, handle }));
        }
    }
    pools
}

/// Each check takes the connection of its node that has the fewest in flight.
async fn play(checks: &[Check], pools: &[Pool; 3], began_at: Instant) -> Vec<Outcome> {
    let mut tasks = Vec::with_capacity(checks.len());
    for &Check { due_after, subject, node } in checks {
        sleep_until(began_at + due_after).await;
        let connection = pools[node].iter().min_by_key(|client| Arc::strong_count(client));
        let connection = Arc::clone(connection.expect("a connection"));
        tasks.push(tokio::spawn(async move {
            let sent_after = began_at.elapsed();
            let verdict = connection.check(subject.to_string()).await;
            Outcome { subject, sent_after, answered_after: began_at.elapsed(), verdict }
        }));
    }
    let mut outcomes = Vec::with_capacity(tasks.len());
    for task in tasks {
        outcomes.push(task.await.expect("a check does not panic"));
    }
    outcomes
}

struct Connection {
    client: Client,
    handle: Handle,
}

impl Connection {
    async fn check(&self, subject: String) -> Verdict {
        let route = CheckArgs::new().value("method", "GET").value("path", "/");
        match self.client.check(&self.handle, &route.value("subject", subject)).await {
            Err(error) => Verdict::Undecided(error.to_string()),
            Ok(answer) if answer.failed_open => Verdict::Undecided("it failed open".into()),
            Ok(answer) if !answer.is_allowed() => Verdict::Denied,
            Ok(answer) if answer.is_from_memory() => Verdict::FromMemory,
            Ok(_) => Verdict::Allowed,
        }
    }

    async fn wait_until_it_holds_shares(&self) {
        for attempt in 1.. {
            let verdict = self.check(format!("warm-up {attempt}")).await;
            if verdict == Verdict::FromMemory {
                return;
            }
            assert!(attempt < JOIN_ATTEMPTS_MAX, "a node does not answer from memory: {verdict:?}");
            sleep(JOIN_PAUSE).await;
        }
    }
}
