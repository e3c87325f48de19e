//! Moves traffic to the Raft leader, which saves a network hop on each replicated decision.
//!
//! While decisions go through the log, an occasional check is sent with `NO_FORWARD` as a probe. A
//! follower refuses the probe with `NOT_LEADER` and names the leader. The client then finds the
//! leader in the background, so no request waits for the search, and no connection is closed.
//! `clients/BEHAVIOUR.md` specifies the rule.

use core::sync::atomic::Ordering::{Relaxed, Release};
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use core::time::Duration;

use tokio::time::{Instant, timeout};

use super::Cluster;
use crate::client::address::socket_path;
use crate::client::{Answer, Client, ClientError};

/// Probing starts after this many decisions through the log, with no decision from a quota share
/// among them.
const LOG_DECISIONS_MIN: u32 = 16;
/// The initial interval between probes, which doubles with each `NOT_LEADER`.
const PROBE_BACKOFF_MILLIS_MIN: u64 = 1_000;
const PROBE_BACKOFF_MILLIS_MAX: u64 = 32_000;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// A switch delays checks by at most the deadline divided by this.
const DRAIN_MAX_DIVISOR: u32 = 8;
const PINGS: usize = 5;
/// The leader is close enough if its round-trip time is at most twice the preferred node's, plus
/// this margin.
const RTT_MARGIN: Duration = Duration::from_millis(2);

/// The schedule for leader probes. All accesses are `Relaxed`, because a stale value only shifts
/// one probe.
#[derive(Debug)]
pub(super) struct LeaderPreference {
    is_enabled: AtomicBool,
    log_decisions: AtomicU32,
    started_at: Instant,
    /// When the next probe is due, relative to `started_at`.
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

    /// Returns whether the caller should send its check as a probe. Only the first caller in each
    /// interval gets `true`.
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
    /// Stops this client and all its clones from moving to the leader. Requests then stay on one
    /// node for as long as it responds.
    #[must_use]
    pub fn ignore_leader(self) -> Self {
        self.0.leader_preference.is_enabled.store(false, Relaxed);
        self
    }

    /// Returns the probe's outcome, unless it is `NOT_LEADER`. In that case, starts the search for
    /// the leader and returns `None`, and the caller must resend the check without `NO_FORWARD`.
    pub(super) fn handle_probe_outcome<T>(
        &self,
        outcome: Result<T, ClientError>,
    ) -> Option<Result<T, ClientError>> {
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

    /// Makes `leader` the preferred node if it is known and close, unless a failover happens first.
    async fn switch_to_leader(self, leader: u64) {
        let from = self.0.preferred.load(Relaxed);
        let Ok(Some(to)) = timeout(SEARCH_TIMEOUT, self.find_leader(from, leader)).await else {
            return;
        };
        // Pairs with the `Acquire` in `Cluster::attempts`.
        let switch = || self.0.preferred.compare_exchange(from, to, Release, Relaxed).is_ok();
        self.0.drain.switch_and_drain(self.0.deadline / DRAIN_MAX_DIVISOR, switch).await;
    }

    /// Returns the leader's index, unless the leader is not in the node list, is unreachable, or is
    /// much further away than the node `from`.
    async fn find_leader(&self, from: usize, leader: u64) -> Option<usize> {
        let nodes = &self.0.nodes;
        let to = nodes.iter().position(|node| node.state.node_id() == Some(leader))?;
        // `measure_rtt` opens its own connection, so also test the one that requests will use.
        nodes[to].ping().await.ok()?;
        let (current_rtt, leader_rtt) =
            tokio::join!(measure_rtt(&nodes[from]), measure_rtt(&nodes[to]));
        (leader_rtt? <= 2 * current_rtt? + RTT_MARGIN).then_some(to)
    }
}

/// Returns the shortest of several round-trip times. Uses a new connection, because on a busy one a
/// ping waits behind replicated requests.
async fn measure_rtt(node: &Client) -> Option<Duration> {
    let client = Client::connect(node.addr(), node.state.quiet_options()?).await.ok()?;
    let mut shortest = SEARCH_TIMEOUT;
    for _ in 0..PINGS {
        shortest = shortest.min(client.ping().await.ok()?);
    }
    Some(shortest)
}
