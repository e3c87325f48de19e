//! What happened in a run: the requests with the times of their calls and replies, what the nodes
//! applied, and the trace. The trace is a hash of all events in order.
#![allow(clippy::print_stdout, reason = "the trace of one seed is for people to read")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tollkeeper_disk::log::Vote;
use tollkeeper_engine::time::Now;

use super::invariants::applied_once::AppliedOnce;
use super::invariants::chains::ChainModel;
use super::invariants::cluster_time::ClusterTime;
use super::invariants::delays::Delays;
use super::invariants::local_fallback::FallbackModel;
use super::invariants::permits::Permits;
use super::invariants::policy::Policies;
use super::invariants::redis_sum::Addition;
use super::invariants::same_state::{SameState, StateDigest};
use super::invariants::shares::ShareModel;
use super::invariants::totals::TotalsModel;
use super::invariants::votes::Votes;
use super::limits::Limit;
use super::subscribers::LogTimes;

/// FNV-1a over words.
#[derive(Clone, Copy, Debug)]
pub(super) struct TraceHash(u64);

impl Default for TraceHash {
    fn default() -> Self {
        Self(0xCBF2_9CE4_8422_2325)
    }
}

impl TraceHash {
    pub(super) fn update(&mut self, word: u64) {
        for byte in word.to_le_bytes() {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0100_0000_01B3);
        }
    }

    pub(super) fn value(self) -> u64 {
        self.0
    }
}

/// The charges of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RequestedCharges {
    pub(super) charges: Vec<(Limit, u64)>,
}

impl RequestedCharges {
    pub(super) fn cost_of(&self, limit: Limit) -> u64 {
        self.charges
            .iter()
            .filter(|(charged_limit, _)| *charged_limit == limit)
            .map(|(_, cost)| cost)
            .sum()
    }
}

/// What a client knows about a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KnownOutcome {
    /// It was charged.
    Charged,
    /// It was not charged.
    NotCharged,
    /// It may have been charged.
    Unknown,
}

/// A check whose client has stopped waiting.
#[derive(Clone, Debug)]
pub(super) struct FinishedCheck {
    pub(super) requested: RequestedCharges,
    /// The true time of the call and of the reply, in nanoseconds.
    pub(super) called_at: u64,
    pub(super) replied_at: u64,
    pub(super) outcome: KnownOutcome,
}

/// Collects what all parts of the simulation see, and checks the invariants.
pub(super) struct Oracle {
    /// The true time in nanoseconds.
    pub(super) now: u64,
    pub(super) finished_checks: Vec<FinishedCheck>,
    /// The cost of each request with an id that a client was told is charged, by client and number.
    pub(super) charged_by_id: BTreeMap<(usize, u64), u64>,
    pub(super) additions: Vec<Addition>,
    pub(super) same_state: SameState,
    pub(super) time: ClusterTime,
    pub(super) permits: Permits,
    pub(super) delays: Delays,
    pub(super) policies: Policies,
    pub(super) applied_once: AppliedOnce,
    pub(super) votes: Votes,
    /// Whether some limits are answered from memory.
    pub(super) has_shares: bool,
    pub(super) voters: u64,
    /// Whether write-offs have ever left a voter without a share.
    pub(super) had_shortage: bool,
    pub(super) local_fallback: FallbackModel,
    /// The memory for local answers, if the run has callers.
    pub(super) fallback_bytes: Option<u64>,
    pub(super) shares: ShareModel,
    /// Whether some limits have `keep`.
    pub(super) has_totals_clients: bool,
    /// Whether the callers' ledger judges the run. Only then do nodes keep their arrears on disk.
    pub(super) has_ledger_clients: bool,
    pub(super) has_subscribers: bool,
    pub(super) log_times: LogTimes,
    pub(super) totals: TotalsModel,
    pub(super) chains: ChainModel,
    pub(super) restores: u64,
    /// The first violation of an invariant.
    pub(super) violation: Option<String>,
    pub(super) is_verbose: bool,
    trace: TraceHash,
    pub(super) events: u64,
}

pub(super) type SharedOracle = Arc<Mutex<Oracle>>;

impl Oracle {
    pub(super) fn new(nodes: usize, is_verbose: bool) -> Self {
        Self {
            now: 0,
            finished_checks: Vec::new(),
            charged_by_id: BTreeMap::new(),
            additions: Vec::new(),
            same_state: SameState::default(),
            time: ClusterTime::new(nodes),
            permits: Permits::default(),
            delays: Delays::default(),
            policies: Policies::default(),
            applied_once: AppliedOnce::new(nodes),
            votes: Votes::new(nodes),
            has_shares: false,
            voters: nodes as u64,
            had_shortage: false,
            local_fallback: FallbackModel::default(),
            fallback_bytes: None,
            shares: ShareModel::default(),
            has_totals_clients: false,
            has_ledger_clients: false,
            has_subscribers: false,
            log_times: LogTimes::default(),
            totals: TotalsModel::default(),
            chains: ChainModel::default(),
            restores: 0,
            violation: None,
            is_verbose,
            trace: TraceHash::default(),
            events: 0,
        }
    }

    /// Adds an event to the trace.
    pub(super) fn record_event(&mut self, describe: impl FnOnce() -> String, words: &[u64]) {
        self.events += 1;
        self.trace.update(self.now);
        words.iter().for_each(|word| self.trace.update(*word));
        if self.is_verbose {
            println!("{:>9.3} {}", self.now as f64 / 1e9, describe());
        }
    }

    pub(super) fn trace(&self) -> u64 {
        self.trace.value()
    }

    /// Keeps the error if it is the first violation.
    pub(super) fn require(&mut self, checked: Result<(), String>) {
        if let Err(reason) = checked {
            let now = self.now as f64 / 1e9;
            self.violation.get_or_insert_with(|| format!("at {now:.3} s: {reason}"));
        }
    }

    /// A node applied an entry or restored a snapshot.
    pub(super) fn on_applied(&mut self, node: usize, now: Now, state: StateDigest) {
        let StateDigest { table, sessions, policy } = state;
        let (time, utc) = (now.time.as_nanos(), now.utc.as_nanos());
        let words = [1, node as u64, time, utc, table, sessions, policy];
        let describe = || format!("node {node} is at {time}: {table:x} {sessions:x} {policy}");
        self.record_event(describe, &words);
        let checked = self.same_state.check_at_time(node, now, state);
        self.require(checked);
        let checked = self.time.on_applied(node, now, self.now);
        self.require(checked);
    }

    /// A node has applied the entries up to this index.
    pub(super) fn on_applied_index(&mut self, node: usize, index: u64, state: StateDigest) {
        let checked = self.same_state.check_at_index(node, index, state);
        self.require(checked);
    }

    /// A node restored a snapshot.
    pub(super) fn on_restore(&mut self, node: usize) {
        self.restores += 1;
        self.record_event(|| format!("node {node} takes over a snapshot"), &[2, node as u64]);
    }

    /// A node put a policy in force.
    pub(super) fn on_policy_switch(&mut self, version: u64, now: Now) {
        let checked = self.policies.on_switch(version, now);
        self.require(checked);
    }

    /// The log told a node that this vote is on disk.
    pub(super) fn on_vote_saved(&mut self, node: usize, vote: Option<Vote>) {
        if self.votes.on_saved(node, vote) {
            let words = [3, node as u64, vote.map_or(0, |vote| vote.term)];
            self.record_event(|| format!("node {node} votes {vote:?}"), &words);
        }
    }
}
