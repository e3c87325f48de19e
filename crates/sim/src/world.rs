//! One run of the simulation: the nodes, network, clients and faults, advanced in ticks of 1 ms.
//!
//! A run has three phases:
//!
//! 1. Safety: clients send requests while faults are injected.
//! 2. Healing: the faults end, and every node must decide requests again.
//! 3. Convergence: clients finish their requests, and the history is checked against the final
//!    state.
//!
//! Some invariants are also checked after every applied entry. The submodules inject faults, and
//! set up and check the individual scenarios.

mod billing;
mod departures;
mod early_replies;
mod fault_injection;
mod ledger;
mod outages;
mod refunds;
mod subscriptions;
mod waits;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;
use tollkeeper_cluster::{Host, LocalShareHolder};
use tollkeeper_engine::batch::{AppliedBatch, CommandBatch, SubmitError};
use tollkeeper_engine::shares::Lease;
use tollkeeper_engine::table::{DecisionClock, SweepCursor};

use super::clients::{Client, Tally};
use super::clock::{DRIFT_PPM_MAX, TICK_NANOS, TrueTime, initial_cluster_time};
use super::fallback_clients::FallbackClients;
use super::faults::{Fault, FaultLevel, PlannedFault, plan};
use super::history::{Oracle, SharedOracle};
use super::invariants::early_replies::Write;
use super::invariants::{
    all_or_none, lost_charges, over_admission, recovery, redis_sum, request_ids, reservations,
};
use super::ledger_clients::LedgerClients;
use super::limits::{FIRST_POLICY, KEYS, Limit};
use super::network::Network;
use super::node::{Node, RunningNode, id, member};
use super::random::Random;
use super::refund_clients::RefundClients;
use super::share_clients::ShareClients;
use super::share_limits::{self, ShareLimit};
use super::subscribers::Subscriber;
use super::totals_clients::TotalsClient;
use super::tuning::SMALL;
use super::wait_clients::WaitClients;
use super::writers::Writer;
use departures::Departure;
use fault_injection::FaultEnd;

/// The tick at which the safety phase ends, if all planned faults have fired.
const FAULTS_UNTIL: u64 = 5_000;

/// How long the safety phase may be extended. A dense plan keeps the cluster without a leader for
/// most of the phase, which postpones the faults that need one.
const FAULTS_EXTENSION_TICKS_MAX: u64 = 5_000;

/// The first tick with faults. The cluster has formed by then.
const FAULTS_FROM: u64 = 600;

/// The minimum length of the healing phase.
const HEALED_TICKS_MIN: u64 = 1_000;

const CLIENTS: usize = 8;

/// Enough time for a node to write its log to disk.
const DISK_FLUSH_TICKS: u64 = 200;

/// Enough time, without faults or requests, for share holders to replicate what they admitted.
const SHARE_FLUSH_TICKS: u64 = 500;

/// The state of a run. Only the clients of the run's scenario are present.
pub(super) struct World {
    pub(super) tick: u64,
    pub(super) oracle: SharedOracle,
    pub(super) tally: Tally,
    now: TrueTime,
    random: Random,
    network: Network,
    nodes: Vec<Node>,
    fault_plan: Vec<PlannedFault>,
    /// Scheduled follow-ups of injected faults, with their ticks.
    fault_ends: Vec<(u64, FaultEnd)>,
    crashes_next_voter: bool,
    crashes_next_share_holder: bool,
    /// `None` unless the scenario is `Shares`.
    fault_level: Option<FaultLevel>,
    share_clients: Option<ShareClients>,
    fallback_clients: Option<FallbackClients>,
    totals_clients: Vec<TotalsClient>,
    ledger_clients: Option<LedgerClients>,
    departure: Option<Departure>,
    subscribers: Vec<Subscriber>,
    refund_clients: Option<RefundClients>,
    wait_clients: Option<WaitClients>,
    writers: Vec<Writer>,
    pub(super) writes: Vec<Write>,
    /// The term of a leader that was paused until its lease expired, unless it has led again since.
    expired_lease_term: Option<u64>,
    /// Whether the faults are so mild that they must leave no gap and lose no write.
    is_mild: bool,
    /// Whether a node was removed after a shutdown that was too soon after a denial to learn its
    /// outcome in the log.
    has_lost_request_in_doubt: bool,
    /// The largest difference seen between the cluster's wall time and the clients'.
    skew: tollkeeper_engine::time::Nanos,
    /// The last policy version that was proposed.
    policy: u64,
    healed_at: Option<u64>,
    /// Whether each node has decided a request that was sent after the faults ended.
    has_decided: Vec<bool>,
    recovered_at: Option<u64>,
    /// How many nodes stopped because a log write failed.
    failed_logs: u64,
    /// How many snapshots a disk error or power failure interrupted.
    failed_snapshots: u64,
    /// How many nodes crashed right after voting.
    voters_lost: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Report {
    pub(super) seed: u64,
    pub(super) nodes: usize,
    /// The hash of all events. The same seed must give the same hash.
    pub(super) trace: u64,
    pub(super) events: u64,
    pub(super) entries: usize,
    pub(super) restores: u64,
    /// The ticks from the end of the faults until every node had decided a request.
    pub(super) recovered_after: Option<u64>,
    pub(super) tally: Tally,
    pub(super) fired: BTreeMap<Fault, u64>,
    pub(super) verdict: Verdict,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Passed,
    /// No invariant was violated, but the named faults had no effect, so the run does not count as
    /// a pass.
    Void(String),
    Violated(String),
}

impl World {
    fn new(seed: u64, is_verbose: bool) -> Self {
        let mut random = Random::new(seed);
        let count = if random.chance_per_mille(250) { 5 } else { 3 };
        let network = Network::new(count, random.fork());
        let nodes = (0..count)
            .map(|number| {
                let drift = random.between(0, 2 * DRIFT_PPM_MAX) as i64 - DRIFT_PPM_MAX as i64;
                Node::new(number, random.fork(), drift)
            })
            .collect();
        let fault_plan = plan(&mut random, FAULTS_FROM, FAULTS_UNTIL);
        let mut oracle = Oracle::new(count, is_verbose);
        oracle.time.initial = initial_cluster_time(seed);
        Self {
            tick: 0,
            oracle: Arc::new(Mutex::new(oracle)),
            tally: Tally::default(),
            now: Arc::new(AtomicU64::new(0)),
            random,
            network,
            nodes,
            fault_plan,
            fault_ends: Vec::new(),
            crashes_next_voter: false,
            crashes_next_share_holder: false,
            fault_level: None,
            share_clients: None,
            fallback_clients: None,
            totals_clients: Vec::new(),
            ledger_clients: None,
            departure: None,
            subscribers: Vec::new(),
            refund_clients: None,
            wait_clients: None,
            writers: Vec::new(),
            writes: Vec::new(),
            expired_lease_term: None,
            is_mild: false,
            has_lost_request_in_doubt: false,
            skew: Default::default(),
            policy: FIRST_POLICY,
            healed_at: None,
            has_decided: vec![false; count],
            recovered_at: None,
            failed_logs: 0,
            failed_snapshots: 0,
            voters_lost: 0,
        }
    }

    fn add_shares(&mut self, fault_level: FaultLevel) {
        self.oracle.lock().unwrap().has_shares = true;
        self.fault_plan = fault_level.plan(&mut self.random, FAULTS_FROM, FAULTS_UNTIL);
        (self.fault_level, self.share_clients) =
            (Some(fault_level), Some(ShareClients::new(self.random.fork())));
        if fault_level == FaultLevel::NoFailures {
            // Keep slow disk writes from causing elections.
            self.nodes.iter_mut().for_each(|node| node.timing.election *= 3);
        }
    }

    /// Returns the true time.
    pub(super) fn nanos(&self) -> u64 {
        self.tick * TICK_NANOS
    }

    /// Returns a count that changes whenever the node starts or crashes.
    pub(super) fn boot(&self, node: usize) -> u64 {
        self.nodes[node].boot
    }

    /// Returns a random node that is neither down nor paused.
    pub(super) fn random_running_node(&self, random: &mut Random) -> Option<usize> {
        let process =
            self.nodes.iter().filter(|node| node.process.is_some() && node.paused_until.is_none());
        let process: Vec<usize> = process.map(|node| node.number).collect();
        random.pick(&process)
    }

    pub(super) fn lease(&self) -> Lease {
        LocalShareHolder::lease_for(self.nodes[0].timing, &SMALL)
    }

    /// Crashes the node if `CrashShareHolder` is armed, and returns whether it did.
    pub(super) fn on_share_admission(&mut self, node: usize) -> bool {
        let crashes = core::mem::take(&mut self.crashes_next_share_holder);
        if crashes {
            let down = self.random.pick(&[20, 100, 300, 3000]).unwrap();
            self.crash(node, down);
        }
        crashes
    }

    pub(super) fn running_node(&self, node: usize) -> &RunningNode {
        self.nodes[node].process.as_ref().unwrap()
    }

    pub(super) fn policy_at(&self, node: usize) -> u64 {
        self.running_node(node).host.policy_version()
    }

    pub(super) fn submit(
        &self,
        node: usize,
        batch: &CommandBatch,
        policy: u64,
    ) -> oneshot::Receiver<Result<AppliedBatch, SubmitError>> {
        self.running_node(node).cluster_node.proposals.submit(batch, policy, None)
    }

    /// Records that `node` has decided a request through the log, for the recovery invariant.
    pub(super) fn record_decision(&mut self, node: usize, called_at: u64) {
        if self.healed_at.is_some_and(|healed_at| called_at >= healed_at * TICK_NANOS) {
            self.has_decided[node] = true;
            if !self.has_decided.contains(&false) {
                self.recovered_at.get_or_insert(self.tick);
            }
        }
    }

    fn record_event(&self, words: &[u64], describe: impl FnOnce() -> String) {
        self.oracle.lock().unwrap().record_event(describe, words);
    }

    fn start(&mut self, node: usize) {
        let started = self.nodes[node].start(&self.network, &self.now, &self.oracle);
        self.record_event(&[5, node as u64], || format!("node {node} starts"));
        self.oracle.lock().unwrap().require(started);
        if self.departure.is_some() {
            self.spawn_member_sync(node);
        }
    }

    /// Cuts the node's power for `down` ticks.
    fn crash(&mut self, node: usize, down: u64) {
        self.record_event(&[6, node as u64], || format!("node {node} loses power for {down} ms"));
        if self.oracle.lock().unwrap().has_ledger_clients {
            self.nodes[node].save_deferred_writes();
        }
        self.count_priority_transfers(node);
        self.nodes[node].crash(&self.network);
        self.nodes[node].down_until = self.tick + down;
    }

    /// Moves the node's count of transfers to the tally, because a crash would lose it.
    fn count_priority_transfers(&mut self, node: usize) {
        if let Some(process) = &self.nodes[node].process {
            let count = &process.cluster_node.stats.counts.priority_transfers;
            self.tally.priority_transfers += count.swap(0, Ordering::Relaxed);
        }
    }

    /// Gives the nodes random priorities, with some ties. The first node, which usually leads
    /// first, has the lowest.
    fn add_priorities(&mut self) {
        for node in &mut self.nodes[1..] {
            node.leader_priority = self.random.between(1, 3) as u8;
        }
    }

    /// Returns an unpaused node that considers itself the leader.
    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |node: &&Node| {
            node.paused_until.is_none()
                && node
                    .process
                    .as_ref()
                    .is_some_and(|process| process.cluster_node.raft.is_leader())
        };
        self.nodes.iter().find(leads).map(|node| node.number)
    }

    fn is_in_safety_phase(&self) -> bool {
        let is_fault_pending = self.fault_plan.iter().any(|planned| !planned.has_fired);
        self.tick < FAULTS_UNTIL + if is_fault_pending { FAULTS_EXTENSION_TICKS_MAX } else { 0 }
    }

    fn has_violation(&self) -> bool {
        self.oracle.lock().unwrap().violation.is_some()
    }

    fn step_scenario_clients(&mut self, may_send: bool) {
        if let Some(mut share_clients) = self.share_clients.take() {
            share_clients.step(self, may_send);
            self.share_clients = Some(share_clients);
        }
        if let Some(mut fallback_clients) = self.fallback_clients.take() {
            fallback_clients.step(self, may_send);
            self.fallback_clients = Some(fallback_clients);
        }
        if let Some(mut ledger_clients) = self.ledger_clients.take() {
            self.record_skew();
            if ledger_clients.has_memory_pressure {
                self.vary_memory();
            }
            ledger_clients.step(self, may_send);
            self.ledger_clients = Some(ledger_clients);
        }
        let mut totals_clients = core::mem::take(&mut self.totals_clients);
        totals_clients.iter_mut().for_each(|totals_client| totals_client.step(self, may_send));
        self.totals_clients = totals_clients;
        self.step_subscribers(may_send);
        if let Some(mut refund_clients) = self.refund_clients.take() {
            self.record_skew();
            refund_clients.step(self, may_send);
            self.refund_clients = Some(refund_clients);
        }
        if let Some(mut wait_clients) = self.wait_clients.take() {
            wait_clients.step(self, may_send);
            self.wait_clients = Some(wait_clients);
        }
        let mut writers = core::mem::take(&mut self.writers);
        writers.iter_mut().for_each(|writer| writer.step(self, may_send));
        self.writers = writers;
    }

    /// Advances the network, faults, clients and nodes by one tick.
    fn step(&mut self, clients: &mut [Client], may_send: bool) {
        self.tick += 1;
        self.now.store(self.nanos(), Ordering::Relaxed);
        self.oracle.lock().unwrap().now = self.nanos();
        self.network.tick(self.tick);
        self.end_faults();
        if self.healed_at.is_none() {
            self.inject_faults();
        }
        for client in clients {
            client.step(self, may_send);
        }
        self.step_scenario_clients(may_send);
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        self.random.shuffle(&mut order);
        for number in order {
            let votes = self.oracle.lock().unwrap().votes.last_saved(number);
            let node = &mut self.nodes[number];
            let Some(process) = &node.process else {
                if node.down_until <= self.tick {
                    self.start(number);
                }
                continue;
            };
            match node.paused_until {
                Some(until) if until > self.tick => {
                    node.missed_ticks += 1;
                    continue;
                }
                _ => node.paused_until = None,
            }
            process.run(core::mem::take(&mut node.missed_ticks));
            // Sweep at different times on each node, which must not affect the logical state.
            if self.random.chance_per_mille(4) {
                let now = process.cluster_node.proposals.applied().now;
                process.host.state().sweep(&mut SweepCursor::default(), || now);
            }
            if let (Some(log_id), Some(state)) =
                (process.cluster_node.proposals.applied().log_id, process.host.last_state())
            {
                self.oracle.lock().unwrap().on_applied_index(number, log_id.index, state);
            }
            self.failed_snapshots += u64::from(node.data_disk.take_fault_fired());
            if node.data_disk.has_lost_power() || process.has_left.load(Ordering::Relaxed) {
                let down = self.random.between(1, 500);
                self.crash(number, down);
                continue;
            }
            if process.has_failed.load(Ordering::Relaxed) {
                self.failed_logs += 1;
                let down = self.random.between(50, 500);
                self.crash(number, down);
                continue;
            }
            let voted = self.oracle.lock().unwrap().votes.last_saved(number);
            let voted_for_other = voted != votes
                && voted.is_some_and(|vote| vote.node != id(number) && !vote.is_committed);
            if self.crashes_next_voter && voted_for_other {
                self.crashes_next_voter = false;
                self.voters_lost += 1;
                let down = self.random.between(1, 30);
                self.crash(number, down);
            }
        }
    }

    /// Checks the final invariants of the basic scenario.
    fn check_all(&self, clients: &[Client]) -> Result<(), String> {
        let oracle = self.oracle.lock().unwrap();
        oracle.policies.check()?;
        oracle.permits.check()?;
        oracle.delays.check()?;
        let keys = (0..KEYS).map(Limit::PerKey);
        let bounded = [Limit::Hot, Limit::Sliding, Limit::DayBucket, Limit::Day];
        for limit in bounded.into_iter().chain(keys) {
            over_admission::check(limit, &oracle.finished_checks)?;
        }
        for node in &self.nodes {
            let Some(process) = &node.process else { continue };
            let (table, now) =
                (process.host.state().table(), process.cluster_node.proposals.applied().now);
            let used = |limit: Limit| {
                let mut readings = Vec::new();
                let charges = [limit.charge(0)];
                let peeked =
                    table.pin().peek(&charges, &mut DecisionClock::new(|| now), &mut readings);
                peeked.map_err(|refused| refused.to_string())?;
                readings[0].fill.used().ok_or_else(|| "the counter counts nothing".to_owned())
            };
            all_or_none::check(used(Limit::TwinBefore)?, used(Limit::TwinAfter)?)?;
            for limit in [Limit::Total, Limit::TwinBefore, Limit::TwinAfter, Limit::Day] {
                lost_charges::check(limit, used(limit)?, &oracle.finished_checks)?;
            }
            lost_charges::check(Limit::Amended, used(Limit::Amended)?, &oracle.finished_checks)?;
            redis_sum::check(&process.host.state().store(), now.time, &oracle.additions)?;
            request_ids::check(used(Limit::TotalById)?, &oracle.charged_by_id)?;
            let settled =
                clients.iter().flat_map(|of| &of.reservation_client).map(|client| client.settled);
            reservations::check(used(Limit::Budget)?, settled.sum())?;
        }
        Ok(())
    }

    fn check_shares(&mut self, fault_level: FaultLevel) -> Result<(), String> {
        (0..SHARE_FLUSH_TICKS).for_each(|_| self.step(&mut [], false));
        let oracle = self.oracle.lock().unwrap();
        oracle.shares.check_bound()?;
        let running = || self.nodes.iter().flat_map(|node| &node.process);
        let up = running().max_by_key(|up| up.cluster_node.proposals.applied().log_id).unwrap();
        let (state, now) = (up.host.state(), up.cluster_node.proposals.applied().now);
        let registry = state.share_registry().clone();
        (self.tally.written_off, self.tally.had_shortage) =
            (registry.written_off(), oracle.had_shortage);
        if fault_level != FaultLevel::Severe && registry.written_off() > 0 {
            return Err(format!("{:?} were written off without a fault", registry.losses()));
        }
        let is_running = |id| running().any(|up| up.cluster_node.share_holder.id() == Some(id));
        let lost_holders =
            registry.holders().iter().filter(|share_holder| !is_running(share_holder.id)).count();
        let lost = registry.written_off() + lost_holders as u64;
        oracle.shares.check_flood(lost)?;
        oracle.shares.check_total(state, now, lost > 0)?;
        if fault_level == FaultLevel::NoFailures {
            oracle.shares.check_exact(state, now)?;
        }
        // Nothing is pending now, so each share holder must have its whole share available.
        let has_share = |id| {
            let share_holder =
                registry.holders().iter().filter(|share_holder| Some(share_holder.id) == id);
            share_holder
                .flat_map(|share_holder| share_holder.shares())
                .any(|share| share.limit == ShareLimit::Total.id())
        };
        let share_holders = running().filter(|up| up.cluster_node.share_holder.is_active());
        for up in share_holders.filter(|up| has_share(up.cluster_node.share_holder.id())) {
            let (policy, now) = (up.host.policy_version(), up.now().unwrap());
            let share = share_limits::shares(policy)
                .into_iter()
                .find(|candidate| candidate.limit == ShareLimit::Total.id());
            let charge = ShareLimit::Total.charge((0, 0), share.unwrap().units, policy, now);
            if up
                .cluster_node
                .share_holder
                .try_allow(&[charge], policy, now, &mut Vec::new())
                .is_none()
            {
                return Err("a shareholder has units pending that the log has long had".to_owned());
            }
        }
        Ok(())
    }

    fn has_open_reservations(&self) -> bool {
        self.nodes
            .iter()
            .flat_map(|node| &node.process)
            .any(|up| up.host.state().reservations().counts().open > 0)
    }

    fn applied(&self) -> Vec<u64> {
        let applied = |node: &Node| {
            let process = node.process.as_ref()?;
            Some(process.cluster_node.proposals.applied().log_id.map_or(0, |log_id| log_id.index))
        };
        self.nodes.iter().map(|node| applied(node).unwrap_or_default()).collect()
    }

    fn start_cluster(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.start(node));
        let members = (0..self.nodes.len()).map(|node| (id(node), member(node))).collect();
        if let Some(process) = &self.nodes[0].process {
            let cluster_node = Arc::clone(&process.cluster_node);
            process.spawn(async move { _ = cluster_node.initialize(members).await });
        }
    }

    fn run(&mut self, clients: &mut [Client]) -> Result<(), String> {
        self.start_cluster();
        let broken = |world: &Self| match &world.oracle.lock().unwrap().violation {
            Some(reason) => Err(reason.clone()),
            None => Ok(()),
        };
        if let Some(departure) = self.departure {
            self.replace_nodes(departure);
        }
        while self.is_in_safety_phase() && !self.has_violation() {
            self.step(clients, true);
        }
        broken(self)?;
        self.heal();
        let healed_at = self.tick;
        while !self.has_violation()
            && self.tick < healed_at + recovery::RECOVERY_TICKS_MAX
            && (self.tick < healed_at + HEALED_TICKS_MIN || self.has_decided.contains(&false))
        {
            self.step(clients, true);
        }
        broken(self)?;
        recovery::check_all_decide(&self.has_decided)?;
        let until = self.tick + recovery::CONVERGENCE_TICKS_MAX;
        let waiting =
            |clients: &[Client]| clients.iter().filter(|client| !client.is_done()).count();
        while !self.has_violation()
            && self.tick < until
            && (recovery::check_converged(&self.applied(), waiting(clients)).is_err()
                || self.has_open_reservations()
                || !self.writers.iter().all(Writer::is_done)
                || !self.totals_clients.iter().all(TotalsClient::is_done)
                || !self.wait_clients.iter().all(WaitClients::is_done)
                || !self.subscribers.iter().all(Subscriber::is_done)
                || self
                    .fallback_clients
                    .as_ref()
                    .is_some_and(|fallback_clients| !fallback_clients.is_done())
                || self.share_clients.as_ref().is_some_and(|customers| !customers.is_done()))
        {
            self.step(clients, false);
        }
        broken(self)?;
        recovery::check_converged(&self.applied(), waiting(clients))?;
        if self.fallback_clients.is_some() {
            self.check_local_fallback().map_err(|violation| violation.0)
        } else if self.wait_clients.is_some() {
            self.check_waits()
        } else if self.ledger_clients.is_some() {
            self.check_ledger().map_err(|wrong| wrong.0)
        } else if !self.subscribers.is_empty() {
            self.check_plans().map_err(|wrong| wrong.0)
        } else if !self.totals_clients.is_empty() {
            self.check_totals().map_err(|wrong| wrong.0)
        } else {
            self.check_all(clients)
        }?;
        if self.refund_clients.is_some() {
            self.check_refunds().map_err(|wrong| wrong.0)?;
        }
        if !self.writers.is_empty() {
            self.check_writes()?;
        }
        self.fault_level.map_or(Ok(()), |fault_level| self.check_shares(fault_level))?;
        self.check_replay()
    }

    /// Checks that an offline replay of a random node's disks reproduces its state.
    fn check_replay(&mut self) -> Result<(), String> {
        let number = self.random.below(self.nodes.len() as u64) as usize;
        // A node applies what a quorum has on disk, so its own disk may need time to catch up.
        let up = self.running_node(number);
        let applied = up.cluster_node.proposals.applied().log_id.map(|log_id| log_id.index);
        let expected = (applied, up.host.last_state());
        (0..DISK_FLUSH_TICKS).for_each(|_| self.step(&mut [], false));
        let replayed = self.nodes[number].replay(applied, &self.oracle)?;
        // Share holders keep reporting, so a snapshot may already be past that entry. In that case
        // the oracle has compared the state.
        if replayed != expected && replayed.0 <= expected.0 {
            return Err(format!(
                "node {number} has {expected:x?}, and its log comes to {replayed:x?}"
            ));
        }
        match &self.oracle.lock().unwrap().violation {
            Some(reason) => Err(reason.clone()),
            None => Ok(()),
        }
    }
}

/// The workload and fault plan of a run.
#[derive(Clone, Debug)]
pub(super) enum Scenario {
    /// The basic scenario, in which the log decides every request.
    Log,
    /// The basic scenario with a fixed fault plan.
    Faults(Vec<PlannedFault>),
    /// The basic scenario, plus limits with quota shares.
    Shares,
    /// Local fallback.
    Outages,
    /// Usage totals, compared with the log.
    Totals,
    /// Usage totals, compared with the callers' ledger.
    Bills,
    /// `Bills`, with nodes that run out of memory.
    FullMemory,
    /// `Bills`, with nodes that are removed and replaced.
    Departures,
    /// Subscriptions with prepaid credits and overage.
    Plans,
    /// The basic scenario, plus early replies to Redis clients.
    EarlyReplies,
    /// Nodes with leader priorities: `Log` for odd seeds, and `EarlyReplies` for even seeds.
    Priorities,
    /// Checks that wait for permits.
    Waits,
}

/// Runs `scenario` from `seed` on the current thread.
pub(super) fn run(seed: u64, scenario: Scenario, is_verbose: bool) -> Report {
    super::random::seed_thread(seed);
    let mut world = World::new(seed, is_verbose);
    let count = match scenario {
        Scenario::Shares | Scenario::EarlyReplies => 1,
        Scenario::Outages | Scenario::Totals | Scenario::Bills | Scenario::FullMemory => 0,
        Scenario::Priorities if seed.is_multiple_of(2) => 1,
        Scenario::Departures | Scenario::Waits => 0,
        Scenario::Plans => 0,
        _ => CLIENTS,
    };
    match scenario {
        Scenario::Log => {}
        Scenario::Faults(fault_plan) => world.fault_plan = fault_plan,
        Scenario::Shares => world.add_shares(FaultLevel::from_seed(seed)),
        Scenario::Outages => world.add_fallback_clients(seed),
        Scenario::Totals => world.add_totals_clients(seed),
        Scenario::Bills => {
            world.add_ledger_clients(seed);
            world.add_refund_clients();
        }
        Scenario::FullMemory => world.add_ledger_clients_low_memory(seed),
        Scenario::Departures => world.add_departures(seed),
        Scenario::EarlyReplies => world.add_writers(seed),
        Scenario::Waits => world.add_wait_clients(seed),
        Scenario::Priorities => {
            world.add_priorities();
            if seed.is_multiple_of(2) {
                world.add_writers(seed);
            }
        }
        Scenario::Plans => {
            world.add_subscribers(seed);
            world.add_refund_clients();
        }
    }
    let mut clients: Vec<Client> =
        (0..count).map(|number| Client::new(number, world.random.fork())).collect();
    let result = world.run(&mut clients);
    (0..world.nodes.len()).for_each(|node| world.count_priority_transfers(node));
    let missing = world.unfired_faults();
    let verdict = match result {
        Err(reason) => Verdict::Violated(reason),
        Ok(()) if !missing.is_empty() => Verdict::Void(missing.join(", ")),
        Ok(()) => Verdict::Passed,
    };
    let mut fired = BTreeMap::new();
    for planned in world.fault_plan.iter().filter(|planned| planned.has_fired) {
        *fired.entry(planned.fault).or_default() += 1;
    }
    let oracle = world.oracle.lock().unwrap();
    Report {
        seed,
        nodes: world.nodes.len(),
        trace: oracle.trace(),
        events: oracle.events,
        entries: oracle.same_state.entry_count(),
        restores: oracle.restores,
        recovered_after: world.recovered_at.zip(world.healed_at).map(|(at, from)| at - from),
        tally: world.tally,
        fired,
        verdict,
    }
}
