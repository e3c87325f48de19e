//! The clients of the `Waits` scenario, whose checks wait for permits of one concurrency limit.
//!
//! Callers arrive at random nodes in bursts that exceed the limit, and some leave before they have a
//! decision. `wait_calls` has the calls of each kind of caller. The invariants are listed in
//! `invariants/waits.rs`.

use std::fmt;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::task::JoinHandle;
use tollkeeper_engine::batch::{Command, CommandBatch, LogHealth, Outcome, SubmitError};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Nanos;
use tollkeeper_service::{Attempt, CheckError, PermitWaits, RequestBatch, Ticket};

use super::clients::ReplyReceiver;
use super::clock::TICK_NANOS;
use super::invariants::waits::{Ending, Situation};
use super::random::Random;
use super::wait_calls::{
    self, ATTEMPT_TICKS, Check, Decided, Frontend, PERMITS_MAX, Reply, Settings,
};
use super::world::World;

/// How long a binary client retries one attempt.
const OVERALL_TICKS: u64 = 600;

const RETRY_PAUSE_TICKS: u64 = 20;

/// How long a waiter may stay parked at a healthy node whose counter has room for it. This covers
/// two scans of the queue, and a binary client's round trip.
const PARKED_WITH_ROOM_TICKS_MAX: u64 = 20;

/// A node counts as healthy if it is in contact, and no proposal has waited for this long.
const HEALTHY_WITHIN: Nanos = Nanos::from_millis(50);

/// How long a silent client's turn may hold up other waiters: until its last WAIT lapses.
const LAPSE_TICKS: u64 = ATTEMPT_TICKS * 3 / 2 + 5;

/// How long a parked check may outlast its delay, not counting a pause of its node. An
/// attempt in the log and the last attempt may each take 250 ms.
const PARKED_MARGIN_TICKS: u64 = 550;

/// How long a binary check may outlast its delay: an attempt that has just begun, a WAIT and the
/// last attempt.
const BINARY_MARGIN_TICKS: u64 = 2 * OVERALL_TICKS + ATTEMPT_TICKS;

/// How long any check may outlast its delay if no node fails. A disk write can take 80 ms.
const MILD_MARGIN_TICKS: u64 = 300;

struct Caller {
    check: Check,
    /// The check's own counter of the limit `once`, which identifies it in the log.
    key: Key,
    arrived_at: u64,
    /// The tick at which the delay or the caller's patience ends.
    wait_ends_at: u64,
    /// The tick by which the caller must have a response.
    overdue_at: u64,
    has_met_pause: bool,
    /// The Raft term and the policy version when the check began to wait.
    waits_since: Option<(u64, u64)>,
    /// For how many consecutive ticks the check has been parked although there was room.
    parked_with_room: u64,
    node: usize,
    boot: u64,
    sent_at: u64,
    /// The request that `node` is serving.
    task: Option<JoinHandle<Reply>>,
    binary: BinaryState,
}

#[derive(Default)]
struct BinaryState {
    sequence: u64,
    ticket: Option<Ticket>,
    gives_up_at: u64,
    /// Whether the client has missed the outcome of an attempt.
    is_in_doubt: bool,
    is_last_try: bool,
    is_in_wait: bool,
    has_moved: bool,
}

/// A binary client that has stopped sending, but whose connection stays open.
struct SilentCaller {
    node: usize,
    cost: u64,
    /// How long its node must still run until the waiter lapses.
    ticks_left: u64,
    /// Owns the waiter.
    _task: JoinHandle<Reply>,
}

pub(super) struct WaitClients {
    random: Random,
    is_mild: bool,
    session: Option<u64>,
    pending_session: Option<ReplyReceiver>,
    checks: u64,
    sequence: u64,
    callers: Vec<Caller>,
    silent: Vec<SilentCaller>,
    /// The permits in use, with the ticks of their releases.
    held: Vec<(u64, PermitId)>,
}

impl WaitClients {
    pub(super) fn new(random: Random, is_mild: bool) -> Self {
        Self {
            random,
            is_mild,
            session: None,
            pending_session: None,
            checks: 0,
            sequence: 0,
            callers: Vec::new(),
            silent: Vec::new(),
            held: Vec::new(),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.callers.is_empty() && self.held.is_empty()
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        let mut callers = core::mem::take(&mut self.callers);
        callers.retain_mut(|caller| self.advance(world, caller));
        self.callers = callers;
        (0..world.node_count()).for_each(|node| self.check_parked(world, node));
        self.release_permits(world);

        let per_mille = if world.tick % 1500 < 700 { 90 } else { 20 };
        if self.session.is_none() {
            self.open_session(world);
        } else if may_send
            && self.random.chance_per_mille(per_mille)
            && let Some(node) = self.pick_node(world)
        {
            let check = Check::random(&mut self.random);
            self.arrive(world, node, check);
        }
    }

    /// Picks a running node. Returns `None` if that node would not have opened its ports yet.
    fn pick_node(&mut self, world: &World) -> Option<usize> {
        let node = world.random_running_node(&mut self.random)?;
        world.running_node(node).now().map(|_| node)
    }

    fn open_session(&mut self, world: &World) {
        if let Some(reply) = &mut self.pending_session {
            let Some(reply) = reply.now_or_never() else { return };
            self.pending_session = None;
            if let Ok(Ok(applied)) = reply
                && let [Outcome::SessionOpened(session)] = applied.outcomes.list[..]
            {
                self.session = Some(session);
            }
        } else if let Some(node) = self.pick_node(world) {
            let mut batch = CommandBatch::default();
            batch.commands.push(Command::OpenSession { owner: 1 });
            self.pending_session = Some(world.submit(node, &batch, world.policy_at(node)));
        }
    }

    fn release_permits(&mut self, world: &World) {
        while let Some(due) = self.held.iter().position(|(at, _)| *at <= world.tick)
            && let Some(node) = self.pick_node(world)
        {
            let (_, permit) = self.held.swap_remove(due);
            world.oracle.lock().unwrap().permits.on_release(permit, world.nanos());
            let mut batch = RequestBatch::new(&world.enter(node).decider);
            batch.release(permit);
            world.running_node(node).spawn(async move { batch.decide().await });
        }
    }

    fn margin(&self, check: Check) -> u64 {
        match check.frontend {
            _ if self.is_mild => MILD_MARGIN_TICKS,
            Frontend::Binary => BINARY_MARGIN_TICKS,
            Frontend::Http | Frontend::Envoy => PARKED_MARGIN_TICKS,
        }
    }

    /// Numbers `check`, and sends it to `node`.
    pub(super) fn arrive(&mut self, world: &World, node: usize, check: Check) {
        self.checks += 1;
        let (check, up) = (Check { number: self.checks, ..check }, world.enter(node));
        let key = check.charge(up.host.service(), "once").unwrap().key;
        world.oracle.lock().unwrap().waits.on_arrival(key, check);

        let wait = Settings::for_version(world.policy_at(node)).delay_ticks.min(check.max_wait());
        let mut caller = Caller {
            check,
            key,
            arrived_at: world.tick,
            wait_ends_at: world.tick + wait,
            overdue_at: world.tick + wait + self.margin(check),
            has_met_pause: false,
            waits_since: None,
            parked_with_room: 0,
            node,
            boot: world.boot(node),
            sent_at: world.tick,
            task: None,
            binary: BinaryState::default(),
        };
        match check.frontend {
            Frontend::Binary => {
                self.begin_attempt(world, &mut caller);
                self.send_check(world, &mut caller, node, None);
            }
            Frontend::Http => {
                caller.send(world, wait_calls::http(Arc::clone(&up.http_decider), check));
            }
            Frontend::Envoy => {
                caller.send(world, wait_calls::envoy(Arc::clone(&up.decider), check));
            }
        }
        self.callers.push(caller);
    }

    /// Handles the caller's response or timeout. Returns false once the caller is finished.
    fn advance(&mut self, world: &mut World, caller: &mut Caller) -> bool {
        let (check, is_lost) = (caller.check, world.boot(caller.node) != caller.boot);
        let reply = caller.task.take_if(|task| task.is_finished());
        let reply = reply.and_then(|task| task.now_or_never()?.ok());
        if let Some(Reply::Decided(decided)) = reply {
            self.on_decision(world, caller, decided);
            return false;
        }

        if check.frontend == Frontend::Binary {
            if !self.advance_binary(world, caller, reply.filter(|_| !is_lost), is_lost) {
                return caller.finish(world, Ending::Unknown);
            }
        } else if let Some(Reply::Failed { error, has_waited: true }) = reply {
            require(world, Err(format!("{check:?} has waited, and gets the error {error:?}")));
            return false;
        } else if is_lost || reply.is_some() {
            return caller.finish(world, Ending::Unknown);
        } else {
            // The first attempt takes as long as any other check, and a paused node cannot respond.
            let is_first = caller.waits_since.is_none() && caller.is_in_log(world);
            if is_first || !world.is_running(caller.node) {
                caller.overdue_at = caller.overdue_at.max(world.tick + self.margin(check));
            } else {
                caller.begin_waiting(world);
            }
        }

        caller.has_met_pause |= !world.is_running(caller.node);
        // Envoy fails open after its timeout.
        let has_timed_out = check.frontend == Frontend::Envoy
            && !caller.has_met_pause
            && world.tick > caller.arrived_at + check.timeout_ticks;
        if world.tick > caller.overdue_at || has_timed_out {
            let waited = world.tick - caller.arrived_at;
            require(world, Err(format!("{check:?} has no response after {waited} ms")));
        }
        // Envoy's frontend notices by itself that its caller has left, and still finishes.
        if check.frontend != Frontend::Envoy && caller.has_left(world) {
            self.leave(world, caller);
            return false;
        }
        true
    }

    /// Follows section 6.10 of `SPEC.md`. Returns false if the client gives up.
    fn advance_binary(
        &mut self,
        world: &World,
        caller: &mut Caller,
        reply: Option<Reply>,
        is_lost: bool,
    ) -> bool {
        match reply {
            Some(Reply::Provisional(ticket, waits)) => {
                caller.binary.ticket = Some(ticket);
                caller.record_event(world, 1, format_args!("is queued"));
                caller.begin_waiting(world);
                caller.send_wait(world, waits);
            }
            Some(Reply::Wait { is_ready: false, waits }) => caller.send_wait(world, waits),
            Some(Reply::Wait { is_ready: true, waits }) => {
                self.begin_attempt(world, caller);
                let other = self.pick_node(world).filter(|_| self.random.chance_per_mille(150));
                let node = other.unwrap_or(caller.node);
                self.send_check(world, caller, node, (node == caller.node).then_some(waits));
            }
            Some(Reply::Failed { error, .. }) => {
                caller.record_event(world, 2, format_args!("gets {error:?}"));
                if matches!(error, CheckError::Undecided(SubmitError::UnknownOutcome)) {
                    caller.on_unknown_outcome(world);
                }
                caller.sent_at = world.tick;
                // Section 9.1 lets a client resend its last try only after these errors.
                caller.binary.is_last_try &= !matches!(
                    error,
                    CheckError::StaleHandle(_) | CheckError::Undecided(SubmitError::Stopping)
                );
            }
            Some(Reply::Decided(_)) => unreachable!("a decision ends the check"),
            None if caller.task.is_some() => {
                if is_lost || world.tick > caller.sent_at + ATTEMPT_TICKS {
                    if !caller.binary.is_in_wait {
                        caller.on_unknown_outcome(world);
                    }
                    caller.disconnect();
                }
            }
            None if caller.binary.is_last_try || world.tick >= caller.binary.gives_up_at => {
                return false;
            }
            None => {
                if world.tick >= caller.sent_at + RETRY_PAUSE_TICKS
                    && let Some(node) = self.pick_node(world)
                {
                    self.send_check(world, caller, node, None);
                }
            }
        }
        if caller.task.is_none() && caller.binary.is_in_wait {
            self.begin_attempt(world, caller);
        }
        true
    }

    fn begin_attempt(&mut self, world: &World, caller: &mut Caller) {
        // An attempt in doubt may have been charged, and only its sequence prevents a second charge.
        if !caller.binary.is_in_doubt {
            self.sequence += 1;
            caller.binary.sequence = self.sequence;
        }
        caller.binary.gives_up_at = world.tick + OVERALL_TICKS - ATTEMPT_TICKS;
        (caller.binary.is_in_wait, caller.binary.is_last_try) = (false, false);
    }

    fn send_check(
        &self,
        world: &World,
        caller: &mut Caller,
        node: usize,
        waits: Option<PermitWaits>,
    ) {
        let BinaryState { sequence, ticket, gives_up_at, .. } = caller.binary;
        caller.binary.has_moved |= ticket.is_some() && node != caller.node;
        (caller.node, caller.boot) = (node, world.boot(node));
        let is_last = ticket.is_none() && world.tick + ATTEMPT_TICKS >= gives_up_at;
        caller.binary.is_last_try = is_last;
        let attempt = if is_last { Attempt::Last } else { Attempt::NotLast };
        let id = RequestId::Numbered { session: self.session.unwrap(), sequence };
        let decider = &world.enter(node).decider;
        let waits = waits.unwrap_or_default();
        let work = wait_calls::binary_check(decider, caller.check, id, attempt, ticket, waits);
        caller.record_event(world, 3, format_args!("is sent with sequence {sequence}"));
        caller.send(world, work);
    }

    fn leave(&mut self, world: &mut World, caller: &mut Caller) {
        if caller.waits_since.is_some() {
            caller.count(world, Situation::Left);
            if caller.is_in_log(world) {
                caller.count(world, Situation::LeftDuringAttempt);
            }
        }
        let is_silent = caller.binary.is_in_wait && self.random.chance_per_mille(500);
        if let Some(task) = caller.task.take_if(|_| is_silent) {
            let (node, cost) = (caller.node, caller.check.cost);
            self.silent.push(SilentCaller { node, cost, ticks_left: LAPSE_TICKS, _task: task });
        }
        caller.finish(world, Ending::Unknown);
    }

    fn on_decision(&mut self, world: &mut World, caller: &mut Caller, decided: Decided) {
        let Decided { verdict, permit, is_exact, is_replay, is_from_log, policy, .. } = decided;
        let (check, is_allowed) = (caller.check, verdict == Verdict::Allow);
        let has_waited = decided.has_waited || caller.binary.ticket.is_some();
        world.tally.allowed += u64::from(is_allowed);
        world.tally.denied += u64::from(!is_allowed);
        if is_from_log {
            world.record_decision(caller.node, caller.arrived_at * TICK_NANOS);
        }

        if has_waited && !is_exact {
            require(world, Err(format!("{check:?} has waited, and falls back: {decided:?}")));
        } else if is_allowed && is_exact != permit.is_some() {
            require(world, Err(format!("{check:?} has the wrong permit: {decided:?}")));
        }
        if let Some(permit) = permit {
            // A replay may return a permit that was issued under an earlier policy.
            let limit = if is_replay { PERMITS_MAX } else { Settings::for_version(policy).permits };
            let mut oracle = world.oracle.lock().unwrap();
            let submitted_at = oracle.waits.record(caller.key).submitted_at;
            let called_at = match check.frontend {
                Frontend::Binary => caller.sent_at * TICK_NANOS,
                Frontend::Http | Frontend::Envoy => submitted_at,
            };
            oracle.permits.on_issued(permit, check.cost, limit, called_at, world.nanos());
            let work_ticks = if caller.has_left(world) { 0 } else { check.work_ticks };
            self.held.push((world.tick + work_ticks, permit));
        }

        let (term, version) = caller.waits_since.unwrap_or_default();
        let has_won = has_waited && is_allowed && caller.waits_since.is_some();
        let is_provisional = decided.is_provisional;
        let has_timed_out = has_waited && !is_allowed && world.tick + 5 >= caller.wait_ends_at;
        for (situation, has_occurred) in [
            (Situation::Allowed, has_won),
            (Situation::AllowedAtFollower, has_won && world.leader() != Some(caller.node)),
            (Situation::AllowedAfterElection, has_won && world.term_at(caller.node) > term),
            (Situation::AllowedAfterPolicyChange, has_won && policy > version),
            (Situation::AllowedAtOtherNode, has_won && caller.binary.has_moved),
            (Situation::TimedOut, has_timed_out && !is_provisional),
            (Situation::Left, is_provisional),
            (Situation::FellBackOnArrival, !is_exact),
        ] {
            if has_occurred {
                caller.count(world, situation);
            }
        }
        let ending = match verdict {
            _ if !is_exact || is_provisional => Ending::Unknown,
            Verdict::Allow => Ending::Allowed(permit),
            Verdict::Deny => Ending::Denied,
        };
        caller.finish(world, ending);
    }

    /// Checks that `node` lets its waiters try once there is room, or once the limit has no `delay`.
    fn check_parked(&mut self, world: &World, node: usize) {
        if !world.is_running(node) {
            return;
        }
        let up = world.enter(node);
        let is_healthy = up.in_runtime(|cluster_node| cluster_node.is_in_contact())
            && up.cluster_node.proposals.log_health(Some(HEALTHY_WITHIN)) == LogHealth::Healthy;
        let settings = Settings::for_version(world.policy_at(node));

        // The node sets units aside for attempts in the log, and for clients that may be silent.
        let mut taken = world.oracle.lock().unwrap().waits.units_in_log(node);
        for silent in self.silent.iter_mut().filter(|silent| silent.node == node) {
            silent.ticks_left = silent.ticks_left.saturating_sub(1);
            taken += if silent.ticks_left > 0 { silent.cost } else { 0 };
        }
        let mut used = None;
        for caller in self.callers.iter_mut().filter(|caller| caller.node == node) {
            let check = caller.check;
            let mut has_room = || {
                let read = || check.used(up.host.service(), "slots").unwrap();
                *used.get_or_insert_with(read) + taken + check.cost <= settings.permits
            };
            let is_parked = caller.task.is_some() && !caller.is_in_log(world);
            let is_stuck = is_healthy && is_parked && (!settings.has_delay || has_room());
            caller.parked_with_room = if is_stuck { caller.parked_with_room + 1 } else { 0 };
            if caller.parked_with_room > PARKED_WITH_ROOM_TICKS_MAX {
                let room = format!("{used:?} units are in use under {settings:?}");
                require(world, Err(format!("{check:?} stays parked at node {node}, but {room}")));
            }
        }
    }
}

fn require(world: &World, checked: Result<(), String>) {
    world.oracle.lock().unwrap().require(checked);
}

impl Caller {
    fn send(&mut self, world: &World, work: impl Future<Output = Reply> + Send + 'static) {
        self.task = Some(world.running_node(self.node).spawn_with_handle(work));
        self.sent_at = world.tick;
    }

    fn send_wait(&mut self, world: &World, waits: PermitWaits) {
        self.binary.is_in_wait = true;
        self.send(world, wait_calls::binary_wait(self.binary.ticket.unwrap(), waits));
    }

    /// Makes the node drop the request, as a frontend does when the connection closes.
    fn disconnect(&mut self) {
        self.task.take().into_iter().for_each(|task| task.abort());
    }

    fn on_unknown_outcome(&mut self, world: &World) {
        self.binary.is_in_doubt = true;
        world.oracle.lock().unwrap().waits.on_unknown_outcome(self.key);
    }

    fn begin_waiting(&mut self, world: &World) {
        self.waits_since
            .get_or_insert_with(|| (world.term_at(self.node), world.policy_at(self.node)));
    }

    fn has_left(&self, world: &World) -> bool {
        self.check.leaves_after.is_some_and(|ticks| world.tick >= self.arrived_at + ticks)
    }

    fn is_in_log(&self, world: &World) -> bool {
        world.oracle.lock().unwrap().waits.record(self.key).in_log_at.contains(&self.node)
    }

    fn record_event(&self, world: &World, code: u64, event: fmt::Arguments<'_>) {
        let (Check { number, frontend, .. }, node) = (self.check, self.node);
        let describe = || format!("{frontend:?} check {number} at node {node} {event}");
        world.oracle.lock().unwrap().record_event(describe, &[20, code, number, node as u64]);
    }

    fn count(&self, world: &mut World, situation: Situation) {
        world.tally.waits.count(situation, self.check.frontend);
    }

    /// Reports what the caller was told. Returns false, because the caller is finished.
    fn finish(&mut self, world: &World, ending: Ending) -> bool {
        self.disconnect();
        let code = 4 + u64::from(matches!(ending, Ending::Allowed(_)));
        self.record_event(world, code, format_args!("ends: {ending:?}"));
        world.oracle.lock().unwrap().waits.on_ending(self.key, ending);
        false
    }
}
