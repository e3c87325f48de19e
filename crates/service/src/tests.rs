//! Test helpers, including a fake single-node Raft log that applies command batches to the
//! service's own state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::oneshot;
use tollkeeper_engine::batch::{
    ANY_POLICY, AppliedBatch, Command, CommandBatch, CommandDetails, LogHealth, Outcomes,
    SubmitError,
};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};
use tollkeeper_redis::evaluator::{EvaluationMode, Evaluator};

use super::{BatchReply, Consensus, LoadedPolicy, Peers, Service};

/// The log of a cluster with one node. A test can pause it.
pub struct Log {
    service: Weak<Service>,
    state: Mutex<State>,
    evaluator: Mutex<Option<Evaluator>>,
}

#[derive(Default)]
struct State {
    is_paused: bool,
    waiting: Vec<Waiting>,
    batches: usize,
    commands: usize,
    is_catching_up: bool,
    can_time_jump: bool,
    system_clock: UtcTime,
    is_partitioned: bool,
    entry_time: Option<Now>,
    adds_uptime: bool,
    peer: Option<u64>,
}

struct Waiting {
    batch: CommandBatch,
    policy: u64,
    reply: Option<oneshot::Sender<Result<AppliedBatch, SubmitError>>>,
}

impl Log {
    /// Makes this log decide for a service. The time is [`moment`], unless the test sets another on
    /// the service's clock.
    pub fn decides_for(service: &Arc<Service>) -> Arc<Self> {
        service.clock.sync_to_entry(moment());
        let log = Arc::new(Self {
            service: Arc::downgrade(service),
            state: Mutex::default(),
            evaluator: Mutex::default(),
        });
        service.join_log(Arc::clone(&log) as Arc<dyn Consensus>);
        log
    }

    pub fn set_system_clock(&self, time: UtcTime) {
        self.state.lock().unwrap().system_clock = time;
    }

    /// Says whether the node has yet to apply an entry that was created after it started.
    pub fn set_catching_up(&self, is_catching_up: bool) {
        self.state.lock().unwrap().is_catching_up = is_catching_up;
    }

    /// Makes a step of the service's clock stand for a node that catches up, instead of for time
    /// that passes.
    pub fn allow_time_jumps(&self) {
        self.state.lock().unwrap().can_time_jump = true;
    }

    /// Makes the log report that it has no quorum, so that requests fall back without waiting.
    pub fn set_partitioned(&self, is_partitioned: bool) {
        self.state.lock().unwrap().is_partitioned = is_partitioned;
    }

    /// Sets the timestamp of later entries. Applying one sets the service's clock.
    pub fn set_entry_time(&self, now: Now) {
        let mut state = self.state.lock().unwrap();
        (state.entry_time, state.adds_uptime) = (Some(now), false);
    }

    /// Sets the cluster's time at the start of the service. Later entries are dated when they are
    /// applied, as a leader would date them, so they agree with the uptime however slow the test is.
    pub fn set_start_time(&self, started_at: Now) {
        let mut state = self.state.lock().unwrap();
        (state.entry_time, state.adds_uptime) = (Some(started_at), true);
    }

    /// Lists `node` as a member that does not respond.
    pub fn set_absent_peer(&self, node: u64) {
        self.state.lock().unwrap().peer = Some(node);
    }

    /// Returns the number of command batches submitted.
    pub fn batches(&self) -> usize {
        self.state.lock().unwrap().batches
    }

    /// Returns the total number of commands in the submitted batches.
    pub fn commands(&self) -> usize {
        self.state.lock().unwrap().commands
    }

    /// Pauses the log until [`Log::resume`].
    pub fn pause(&self) {
        self.state.lock().unwrap().is_paused = true;
    }

    /// Drops the replies to the waiting batches, so that their outcomes are unknown.
    pub fn lose_replies(&self) {
        self.state.lock().unwrap().waiting.iter_mut().for_each(|waiting| waiting.reply = None);
    }

    /// Like [`Log::lose_replies`], for the batches that do not want late outcomes.
    pub fn time_out(&self) {
        for waiting in &mut self.state.lock().unwrap().waiting {
            waiting.reply.take_if(|_| !waiting.batch.wants_late_outcomes);
        }
    }

    /// Applies the waiting batches. Later batches are applied immediately.
    pub fn resume(&self) {
        let mut state = self.state.lock().unwrap();
        state.is_paused = false;
        let waiting = core::mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(|waiting| self.apply(waiting));
    }

    fn enqueue(&self, waiting: Waiting) {
        let mut state = self.state.lock().unwrap();
        state.batches += 1;
        state.commands += waiting.batch.commands.len();
        if state.is_paused {
            return state.waiting.push(waiting);
        }
        drop(state);
        self.apply(waiting);
    }

    fn apply(&self, Waiting { mut batch, policy, reply }: Waiting) {
        let service = self.service.upgrade().expect("a service asks");
        let state = self.state.lock().unwrap();
        if let Some(now) = state.entry_time {
            let now = if state.adds_uptime { now.after(service.uptime()) } else { now };
            service.clock.sync_to_entry(now);
        }
        drop(state);
        if let [Command::Evaluate { bytes_max, .. }] = batch.commands[..] {
            let (state, mut record) = (&service.state, Vec::new());
            let now = || service.clock.sweep_time(0);
            let mut evaluator = self.evaluator.lock().unwrap();
            let evaluator = evaluator.get_or_insert_with(|| Evaluator::for_leader(1));
            evaluator.evaluate(
                state,
                &batch.payload,
                &|| bytes_max,
                &now,
                EvaluationMode::Slow,
                &mut record,
            );
            batch =
                CommandBatch::for_store(Command::Effects { bytes: record.len() as u32 }, record);
        }
        let result = if policy == ANY_POLICY && batch.commands.is_empty() {
            // A leader accepts that version only for Redis requests.
            Err(SubmitError::UnsupportedByMember)
        } else if [service.policy.load().policy.log_version(), ANY_POLICY].contains(&policy) {
            let (mut outcomes, now) = (Outcomes::default(), service.clock.sweep_time(0));
            let details = &mut CommandDetails::default();
            service.state.apply_batch(&batch, now, &[], Some(&mut outcomes), details);
            Ok(AppliedBatch { outcomes, index: 7, position: 0 })
        } else {
            Err(SubmitError::StalePolicy)
        };
        if let Some(reply) = reply {
            // The caller may have disconnected.
            let _ = reply.send(result);
        }
    }
}

/// This is node 0, so its response to HELLO equals that of a standalone node.
impl Peers for Log {
    fn connectivity(&self) -> BTreeMap<u64, bool> {
        self.state.lock().unwrap().peer.into_iter().map(|node| (node, false)).collect()
    }
}

impl Consensus for Log {
    fn can_time_jump(&self) -> bool {
        self.state.lock().unwrap().can_time_jump
    }

    fn system_clock(&self) -> UtcTime {
        self.state.lock().unwrap().system_clock
    }

    fn has_caught_up(&self) -> bool {
        !self.state.lock().unwrap().is_catching_up
    }

    fn log_health(&self, _: Option<Nanos>) -> LogHealth {
        if self.state.lock().unwrap().is_partitioned {
            LogHealth::Stalled(SubmitError::NoQuorum)
        } else {
            LogHealth::Healthy
        }
    }

    fn try_allow(&self, _: &[Charge], _: u64, _: Now, _: &mut Vec<Reading>) -> Option<Decision> {
        None
    }

    fn submit(
        &self,
        batch: &CommandBatch,
        policy: u64,
        deadline_nanos: Option<u64>,
        _: Option<FlushWait>,
    ) -> BatchReply {
        let (reply, answer) = oneshot::channel();
        if deadline_nanos.is_some_and(|nanos| nanos < 1000) {
            reply.send(Err(SubmitError::DeadlineExceeded)).unwrap();
            return answer;
        }
        self.enqueue(Waiting { batch: batch.clone(), policy, reply: Some(reply) });
        answer
    }

    fn submit_without_reply(&self, batch: &CommandBatch, policy: u64) {
        self.enqueue(Waiting { batch: batch.clone(), policy, reply: None });
    }

    fn count_shortcuts(&self, _: u64) {}
}

/// The time at which the log applies everything, unless a test sets another on the service's clock.
pub fn moment() -> Now {
    Now::new(Timestamp::from_nanos(5_000_000_000), UtcTime::from_nanos(1_714_752_900_000_000_000))
}

/// Puts a policy in force.
pub fn reload(service: &Service, text: &str) {
    let seed = tollkeeper_engine::key::Seed::new([7; 16]);
    let source = tollkeeper_policy::Source { name: "p", text };
    let policy = tollkeeper_policy::Policy::compile(&[source], &seed).unwrap();
    service.policies().reload(policy, "a test".to_owned(), service.now().utc).unwrap();
}

impl Service {
    /// A service with an empty table, under the policy of `loaded`.
    pub fn new(
        keys_max: u64,
        connections_max: u64,
        id: [u8; 16],
        seed: &tollkeeper_engine::key::Seed,
        clock: Arc<tollkeeper_platform::clock::Clock>,
        loaded: LoadedPolicy,
    ) -> Result<Arc<Self>, tollkeeper_policy::IdAllocationError> {
        Self::with_state(
            tollkeeper_engine::state::State::new(keys_max, seed),
            connections_max,
            id,
            clock,
            loaded,
        )
    }
}
