//! Moves the requests of a [`Cluster`] to the leader while their answers come from the log. No
//! request waits for the search, and no connection closes. The rule is in `clients/BEHAVIOUR.md`.

use core::sync::atomic::Ordering::{Relaxed, Release};
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use core::time::Duration;

use tokio::time::{Instant, timeout};

use super::Cluster;
use crate::client::address::socket_path;
use crate::client::{Answer, Client, ClientError};

/// How many answers must come from the log, with none from memory between them.
const LOG_DECISIONS_MIN: u32 = 16;
/// The pause between two checks with NO_FORWARD doubles with each NOT_LEADER.
const PROBE_BACKOFF_MILLIS_MIN: u64 = 1_000;
const PROBE_BACKOFF_MILLIS_MAX: u64 = 32_000;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// After a move, checks wait for at most the deadline divided by this.
const DRAIN_MAX_DIVISOR: u32 = 8;
const PINGS: usize = 5;
/// The leader is near if its round trip is at most twice that of the node in use, plus this.
const RTT_MARGIN: Duration = Duration::from_millis(2);

/// Says when to ask the node in use whether it leads. All accesses are `Relaxed`, because a stale
/// value only shifts one question.
#[derive(Debug)]
pub(super) struct LeaderPreference {
    is_enabled: AtomicBool,
    log_decisions: AtomicU32,
    started_at: Instant,
    /// This counts from `started_at`.
    probe_at_millis: AtomicU64,
    backoff_millis: AtomicU64,
}

impl LeaderPreference {
    pub(super) fn new(nodes: usize) -> Self {
        Self {
            is_enabled: AtomicBool::new(nodes > 1),
            log_decisions: AtomicU32::new(0),
            started_at: Instant::now(),
            probe_at_millis: AtomicU64::new(0),
            backoff_millis: AtomicU64::new(PROBE_BACKOFF_MILLIS_MIN),
        }
    }

    pub(super) fn record_answer(&self, answer: &Answer) {
        let count = self.log_decisions.load(Relaxed);
        if answer.is_from_memory() && count > 0 {
            self.log_decisions.store(0, Relaxed);
        } else if answer.provenance.log_index != 0 && count < LOG_DECISIONS_MIN {
            self.log_decisions.fetch_add(1, Relaxed);
        }
    }

    /// Whether this request gets NO_FORWARD, which finds out whether its node leads. After each
    /// pause, only the first caller gets true.
    pub(super) fn claim_leader_probe(&self, node: &Client) -> bool {
        if !self.is_enabled.load(Relaxed) || self.log_decisions.load(Relaxed) < LOG_DECISIONS_MIN {
            return false;
        }

        let now = self.now_millis();
        let probe_at = self.probe_at_millis.load(Relaxed);
        let next = now + PROBE_BACKOFF_MILLIS_MIN;
        now >= probe_at
            && self.probe_at_millis.compare_exchange(probe_at, next, Relaxed, Relaxed).is_ok()
            && matches!(socket_path(node.addr()), Ok(None))
    }

    fn back_off(&self) {
        let pause = (2 * self.backoff_millis.load(Relaxed)).min(PROBE_BACKOFF_MILLIS_MAX);
        self.backoff_millis.store(pause, Relaxed);
        self.probe_at_millis.store(self.now_millis() + pause, Relaxed);
    }

    fn now_millis(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}

impl Cluster {
    /// Turns the preference for the leader off, also for all clones. Requests then stay with one
    /// node as long as it answers.
    #[must_use]
    pub fn ignore_leader(self) -> Self {
        self.0.leader_preference.is_enabled.store(false, Relaxed);
        self
    }

    /// Takes the outcome of a request with NO_FORWARD. After NOT_LEADER it starts the search for
    /// the leader and returns `None`. The caller then sends the request again without the flag.
    pub(super) fn handle_probe_outcome(
        &self,
        outcome: Result<Answer, ClientError>,
    ) -> Option<Result<Answer, ClientError>> {
        let leader = match &outcome {
            Ok(_) => {
                self.0.leader_preference.backoff_millis.store(PROBE_BACKOFF_MILLIS_MIN, Relaxed);
                None
            }
            Err(ClientError::Refused(error)) => error.leader,
            Err(_) => None,
        };
        let Some(leader) = leader else { return Some(outcome) };

        self.0.leader_preference.back_off();
        tokio::spawn(self.clone().switch_to_leader(leader));
        None
    }

    /// Moves to the leader if it is in the list and near, unless requests fail over meanwhile.
    async fn switch_to_leader(self, leader: u64) {
        let from = self.0.preferred.load(Relaxed);
        let Ok(Some(to)) = timeout(SEARCH_TIMEOUT, self.find_leader(from, leader)).await else {
            return;
        };
        // This pairs with `Acquire` in `tries`.
        let switch = || self.0.preferred.compare_exchange(from, to, Release, Relaxed).is_ok();
        self.0.drain.switch_and_drain(self.0.deadline / DRAIN_MAX_DIVISOR, switch).await;
    }

    /// The leader's index, if it is in the list and near.
    async fn find_leader(&self, from: usize, leader: u64) -> Option<usize> {
        let nodes = &self.0.nodes;
        let to = nodes.iter().position(|node| node.state.node_id() == Some(leader))?;
        // The connection for requests must work too.
        nodes[to].ping().await.ok()?;
        let (current_rtt, other) = tokio::join!(measure_rtt(&nodes[from]), measure_rtt(&nodes[to]));
        (other? <= 2 * current_rtt? + RTT_MARGIN).then_some(to)
    }
}

/// The shortest round trip to a node. This opens a connection of its own, because on a busy one a
/// PING waits for the log.
async fn measure_rtt(node: &Client) -> Option<Duration> {
    let client = Client::connect(node.addr(), node.state.quiet_options()?).await.ok()?;
    let mut shortest = SEARCH_TIMEOUT;
    for _ in 0..PINGS {
        shortest = shortest.min(client.ping().await.ok()?);
    }
    Some(shortest)
}
