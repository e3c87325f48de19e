//! The oracle, which records what clients and nodes observe during a run.
//!
//! The oracle holds the state of every invariant, and outlives node crashes. It also hashes all
//! events into a trace, which shows whether two runs were identical.

#![allow(clippy::print_stdout, reason = "the trace of one seed is for people to read")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tollkeeper_disk::log::Vote;
use tollkeeper_engine::time::{Nanos, Now};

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
use super::invariants::waits::WaitModel;
use super::limits::Limit;
use super::subscribers::LogTimes;

/// A 64-bit FNV-1a hash.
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

/// The limits that one check charges, with the cost on each.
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

/// What a client knows about whether its check was charged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KnownOutcome {
    Charged,
    NotCharged,
    Unknown,
}

/// A check as its client saw it. Times are true time in nanoseconds.
#[derive(Clone, Debug)]
pub(super) struct FinishedCheck {
    pub(super) requested: RequestedCharges,
    pub(super) called_at: u64,
    pub(super) replied_at: u64,
    pub(super) outcome: KnownOutcome,
}

/// The observer that collects events from all parts of the simulation and checks the invariants.
pub(super) struct Oracle {
    /// True time in nanoseconds.
    pub(super) now: u64,
    pub(super) finished_checks: Vec<FinishedCheck>,
    /// The cost of each acknowledged check with an idempotency key, by client and sequence number.
    pub(super) charged_by_id: BTreeMap<(usize, u64), u64>,
    pub(super) additions: Vec<Addition>,
    pub(super) same_state: SameState,
    pub(super) time: ClusterTime,
    pub(super) permits: Permits,
    pub(super) delays: Delays,
    pub(super) policies: Policies,
    pub(super) applied_once: AppliedOnce,
    pub(super) votes: Votes,
    /// Whether nodes hold shares of the limits in `share_limits`.
    pub(super) has_shares: bool,
    pub(super) voters: u64,
    /// Whether write-offs ever left a voter without a quota share.
    pub(super) had_shortage: bool,
    pub(super) local_fallback: FallbackModel,
    /// The memory budget for local fallback counters. `None` unless clients use a real policy.
    pub(super) fallback_bytes: Option<u64>,
    pub(super) shares: ShareModel,
    pub(super) has_totals_clients: bool,
    /// Only if this is set do nodes persist their deferred writes.
    pub(super) has_ledger_clients: bool,
    pub(super) has_subscribers: bool,
    pub(super) has_refund_clients: bool,
    pub(super) has_waiters: bool,
    pub(super) waits: WaitModel,
    /// The nodes' `--answer-within`.
    pub(super) decision_timeout: Option<Nanos>,
    pub(super) log_times: LogTimes,
    pub(super) totals: TotalsModel,
    pub(super) chains: ChainModel,
    /// How many snapshots the nodes have restored.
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
            has_refund_clients: false,
            has_waiters: false,
            waits: WaitModel::default(),
            decision_timeout: None,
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

    /// Adds `words` to the trace hash, and prints the event in a verbose run.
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

    /// Records an error as the run's violation, unless there already is one.
    pub(super) fn require(&mut self, checked: Result<(), String>) {
        if let Err(reason) = checked {
            let now = self.now as f64 / 1e9;
            self.violation.get_or_insert_with(|| format!("at {now:.3} s: {reason}"));
        }
    }

    /// Checks a node's state and time after it has applied an entry or restored a snapshot.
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

    pub(super) fn on_applied_index(&mut self, node: usize, index: u64, state: StateDigest) {
        let checked = self.same_state.check_at_index(node, index, state);
        self.require(checked);
    }

    pub(super) fn on_restore(&mut self, node: usize) {
        self.restores += 1;
        self.record_event(|| format!("node {node} takes over a snapshot"), &[2, node as u64]);
    }

    pub(super) fn on_policy_switch(&mut self, version: u64, now: Now) {
        let checked = self.policies.on_switch(version, now);
        self.require(checked);
    }

    pub(super) fn on_vote_saved(&mut self, node: usize, vote: Option<Vote>) {
        if self.votes.on_saved(node, vote) {
            let words = [3, node as u64, vote.map_or(0, |vote| vote.term)];
            self.record_event(|| format!("node {node} votes {vote:?}"), &words);
        }
    }
}
