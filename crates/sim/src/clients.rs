//! The clients of the basic scenario, which submit resolved command batches directly to the log.
//!
//! Each client submits one batch at a time, at a random node, and reports the result to the oracle.
//! A request with an idempotency key is retried until it gets a reply. For any other request, a
//! lost reply leaves the outcome unknown.

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_engine::batch::{
    AppliedBatch, Command, CommandBatch, Operands, Outcome, SubmitError,
};
use tollkeeper_engine::billing::credits::Breakdown;
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::session::RequestId;

use super::history::{FinishedCheck, KnownOutcome, RequestedCharges};
use super::invariants::waits::WaitTally;
use super::limits::{KEYS, Limit, PERMITS, QUEUES};
use super::random::Random;
use super::redis::RedisClient;
use super::reservation_clients::ReservationClient;
use super::world::World;

/// The longest pause between a reply and the client's next request.
const THINK_TICKS_MAX: u64 = 25;

pub(super) type ReplyReceiver = oneshot::Receiver<Result<AppliedBatch, SubmitError>>;

pub(super) struct Client {
    number: usize,
    random: Random,
    session: Option<u64>,
    next_sequence: u64,
    /// The sequence number and cost of a check with an idempotency key, which is retried until its
    /// outcome is known.
    in_doubt: Option<(u64, u64)>,
    permit: Option<PermitId>,
    pending: Option<PendingRequest>,
    /// The tick at which the next request is due.
    next_at: u64,
    /// Only client 0 makes reservations.
    pub(super) reservation_client: Option<ReservationClient>,
    /// Only the first three clients send Redis commands.
    redis: Option<RedisClient>,
}

struct PendingRequest {
    node: usize,
    /// The node's boot count when the request was sent. A change means that the reply is lost.
    boot: u64,
    called_at: u64,
    policy: u64,
    kind: RequestKind,
    reply: ReplyReceiver,
}

enum RequestKind {
    Checks(Vec<RequestedCharges>),
    /// A check with an idempotency key: its sequence number and cost.
    WithId(u64, u64),
    OpenSession,
    /// Releases or renews a permit.
    Permit,
}

/// Statistics of one run, which let tests assert that a scenario exercised what it is meant to.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) allowed: u64,
    pub(super) denied: u64,
    pub(super) delayed: u64,
    /// Leadership transfers to a node of higher priority.
    pub(super) priority_transfers: u64,
    /// Idempotent replays.
    pub(super) replayed: u64,
    pub(super) unknown: u64,
    /// Batches that were rejected because the policy had changed.
    pub(super) stale: u64,
    pub(super) refused: u64,
    pub(super) from_share: u64,
    /// How often a request waited for share holders to flush.
    pub(super) flush_waits: u64,
    pub(super) written_off: u64,
    /// Whether write-offs ever kept a node from getting a quota share.
    pub(super) had_shortage: bool,
    pub(super) local_fallbacks: u64,
    /// Charges made after the fact. In `Outages`, the local fallback units that the log has
    /// charged.
    pub(super) charged_late: u64,
    /// Evicted local fallback counters.
    pub(super) evicted: u64,
    pub(super) final_totals: u64,
    /// Final totals that have a gap.
    pub(super) with_gaps: u64,
    /// Requests that were paid by a link other than the first of their chain.
    pub(super) chain_fallbacks: u64,
    pub(super) early_replies: u64,
    /// Writes that were lost after an early reply.
    pub(super) lost_writes: u64,
    /// The sum of all subscribers' credit statements.
    pub(super) breakdown: Breakdown,
    pub(super) bills_checked: u64,
    /// Units that no link of a split chain had capacity for.
    pub(super) overdrawn: u64,
    /// Refunds that overtook the correction of a denied call, and whose totals have no gap.
    pub(super) overtaken_corrections: u64,
    /// Refunds that overtook the late charge of their call.
    pub(super) overtaken_late_charges: u64,
    pub(super) waits: WaitTally,
}

impl Client {
    pub(super) fn new(number: usize, mut random: Random) -> Self {
        let reservation_client =
            (number == 0).then(|| ReservationClient::new(Random::new(random.below(u64::MAX))));
        let redis = (number < 3).then(|| RedisClient::new(random.fork()));
        let next_at = 100 + number as u64;
        Self {
            number,
            random,
            session: None,
            next_sequence: 1,
            in_doubt: None,
            permit: None,
            pending: None,
            next_at,
            reservation_client,
            redis,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.pending.is_none()
            && self.in_doubt.is_none()
            && self.reservation_client.iter().all(ReservationClient::is_done)
            && self.redis.iter().all(RedisClient::is_done)
    }

    /// Advances the client by one tick. Unless `may_send` is set, it only finishes outstanding
    /// requests.
    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        if let Some(client) = &mut self.reservation_client {
            client.step(world, may_send);
        }
        if let Some(redis) = &mut self.redis {
            redis.step(world, may_send);
        }
        if let Some(mut pending) = self.pending.take() {
            let has_restarted = world.boot(pending.node) != pending.boot;
            match pending.reply.try_recv() {
                Err(TryRecvError::Empty) if !has_restarted => {
                    self.pending = Some(pending);
                    return;
                }
                Err(_) => self.on_reply(world, pending, Err(SubmitError::UnknownOutcome)),
                Ok(reply) => self.on_reply(world, pending, reply),
            }
            self.next_at = world.tick + self.random.between(1, THINK_TICKS_MAX);
        }
        if world.tick < self.next_at || !(may_send || self.in_doubt.is_some()) {
            return;
        }
        let Some(node) = world.random_running_node(&mut self.random) else { return };
        let (kind, batch) = self.choose_request();
        if let [Command::Release(permit) | Command::ReleaseOnClose { permit, .. }] =
            batch.commands[..]
        {
            world.oracle.lock().unwrap().permits.on_release(permit, world.nanos());
        }
        let policy = world.policy_at(node);
        let reply = world.submit(node, &batch, policy);
        let (boot, called_at) = (world.boot(node), world.nanos());
        self.pending = Some(PendingRequest { node, boot, called_at, policy, kind, reply });
    }

    fn choose_request(&mut self) -> (RequestKind, CommandBatch) {
        let mut batch = CommandBatch::default();
        let Some(session) = self.session else {
            batch.commands.push(Command::OpenSession { owner: self.number as u64 });
            return (RequestKind::OpenSession, batch);
        };
        let again = self.in_doubt.or_else(|| {
            let cost = self.random.between(1, 3);
            self.random.chance_per_mille(250).then(|| {
                self.next_sequence += 1;
                (self.next_sequence - 1, cost)
            })
        });
        if let Some((sequence, cost)) = again {
            self.in_doubt = again;
            batch.charges.push(Limit::TotalById.charge(cost));
            let id = Some(RequestId::Numbered { session, sequence });
            batch.commands.push(Command::Check { charges: 1, id });
            return (RequestKind::WithId(sequence, cost), batch);
        }
        if self.permit.is_some()
            && self.random.chance_per_mille(300)
            && let Some(permit) = self.permit.take()
        {
            let id = RequestId::Numbered { session, sequence: self.next_sequence };
            let commands = [
                Command::Release(permit),
                Command::ReleaseOnClose { permit, id },
                Command::Renew(permit, None),
            ];
            batch.commands.extend(self.random.pick(&commands));
            if let [Command::Renew(..)] = batch.commands[..] {
                self.permit = Some(permit);
            }
            return (RequestKind::Permit, batch);
        }
        if self.random.chance_per_mille(150) {
            return self.random_amend();
        }
        let count = self.random.between(1, 4);
        let requests: Vec<RequestedCharges> = (0..count).map(|_| self.random_check()).collect();
        for check in &requests {
            batch.charges.extend(check.charges.iter().map(|(limit, cost)| limit.charge(*cost)));
            batch.commands.push(Command::Check { charges: check.charges.len() as u16, id: None });
        }
        (RequestKind::Checks(requests), batch)
    }

    fn random_amend(&mut self) -> (RequestKind, CommandBatch) {
        let (mut batch, cost) = (CommandBatch::default(), self.random.between(1, 3));
        let amend = Command::Amend { charges: 1, amend: Amend::Add(cost), id: None };
        batch.push(amend, Operands { charges: &[Limit::Amended.charge(0)], ..Operands::default() });
        (
            RequestKind::Checks(vec![RequestedCharges { charges: vec![(Limit::Amended, cost)] }]),
            batch,
        )
    }

    /// Returns a random check. Most are enclosed in the twin counters, which reveal a partial
    /// charge.
    fn random_check(&mut self) -> RequestedCharges {
        let cost = self.random.between(1, 3);
        let limits: &[Limit] = match self.random.below(10) {
            0 | 1 => &[Limit::Hot],
            2 => &[Limit::Sliding],
            3 => &[Limit::DayBucket],
            4 => &[Limit::Day, Limit::Hot],
            5 => &[Limit::Hot, Limit::Sliding, Limit::DayBucket],
            6 => &[Limit::Permits],
            7 => &[Limit::Permits, Limit::Hot],
            8 => return RequestedCharges { charges: vec![(Limit::Total, cost)] },
            _ if self.number.is_multiple_of(2) => {
                let queues = QUEUES.into_iter().zip([1, 2]).filter(|(_, bit)| cost & bit != 0);
                let charges = queues.map(|(queue, _)| (queue, 1)).chain([(Limit::Total, cost)]);
                return RequestedCharges { charges: charges.collect() };
            }
            _ => {
                let key = Limit::PerKey(self.random.below(KEYS));
                return RequestedCharges { charges: vec![(key, 1), (Limit::Total, cost)] };
            }
        };
        let mut charges = vec![(Limit::TwinBefore, cost)];
        charges.extend(limits.iter().map(|limit| (*limit, cost)));
        charges.push((Limit::TwinAfter, cost));
        RequestedCharges { charges }
    }

    fn on_reply(
        &mut self,
        world: &mut World,
        pending: PendingRequest,
        answer: Result<AppliedBatch, SubmitError>,
    ) {
        let PendingRequest { node, called_at, policy, kind, .. } = pending;
        let mut words = vec![4, self.number as u64, node as u64, called_at];
        match &answer {
            Ok(result) => {
                words.extend([result.index, result.outcomes.now.time.as_nanos()]);
                words.extend(result.outcomes.list.iter().map(outcome_code));
            }
            Err(reason) => words.push(100 + *reason as u64),
        }
        let oracle = world.oracle.clone();
        let mut oracle = oracle.lock().unwrap();
        oracle.record_event(
            || {
                let client = self.number;
                match &answer {
                    Ok(applied) => {
                        let list = &applied.outcomes.list;
                        format!(
                            "client {client} hears from node {node}: entry {}: {list:?}",
                            applied.index
                        )
                    }
                    Err(reason) => format!("client {client} hears from node {node}: {reason:?}"),
                }
            },
            &words,
        );
        if let Ok(result) = &answer {
            oracle.policies.on_applied(policy, result.outcomes.now);
            world.record_decision(node, called_at);
        }
        match &answer {
            Err(SubmitError::UnknownOutcome) => world.tally.unknown += 1,
            Err(SubmitError::StalePolicy) => world.tally.stale += 1,
            Err(_) => world.tally.refused += 1,
            Ok(_) => {}
        }
        let replied_at = world.nanos();
        match kind {
            RequestKind::OpenSession => {
                if let Ok(result) = answer
                    && let [Outcome::SessionOpened(name)] = result.outcomes.list[..]
                {
                    self.session = Some(name);
                }
            }
            // The permit may have expired, so any outcome is acceptable.
            RequestKind::Permit => {}
            RequestKind::WithId(sequence, cost) => {
                let Ok(result) = answer else { return };
                match &result.outcomes.list[..] {
                    [Outcome::Decided(decision)] if decision.verdict == Verdict::Allow => {
                        world.tally.allowed += 1;
                    }
                    [Outcome::Replayed(_)] => world.tally.replayed += 1,
                    other => {
                        let client = self.number;
                        let reason = format!("client {client}, request {sequence}: {other:?}");
                        oracle.require(Err(reason));
                    }
                }
                self.in_doubt = None;
                oracle.charged_by_id.insert((self.number, sequence), cost);
            }
            RequestKind::Checks(requested) => {
                for (place, requested) in requested.into_iter().enumerate() {
                    let outcome = match &answer {
                        Err(SubmitError::UnknownOutcome) => KnownOutcome::Unknown,
                        Err(_) => KnownOutcome::NotCharged,
                        Ok(result) => match &result.outcomes.list[place] {
                            Outcome::Decided(decision) => match decision.verdict {
                                Verdict::Allow => {
                                    world.tally.allowed += 1;
                                    world.tally.delayed += u64::from(decision.delay.get() > 0);
                                    oracle.delays.record_allowed(
                                        &requested,
                                        decision,
                                        (called_at, replied_at),
                                    );
                                    if let Some(permit) = decision.permit {
                                        let units = requested.cost_of(Limit::Permits);
                                        oracle.permits.on_issued(
                                            permit.id, units, PERMITS, called_at, replied_at,
                                        );
                                        self.permit = Some(permit.id);
                                    }
                                    KnownOutcome::Charged
                                }
                                Verdict::Deny => {
                                    world.tally.denied += 1;
                                    KnownOutcome::NotCharged
                                }
                            },
                            Outcome::Amended(_) => KnownOutcome::Charged,
                            _ => KnownOutcome::NotCharged,
                        },
                    };
                    oracle.finished_checks.push(FinishedCheck {
                        requested,
                        called_at,
                        replied_at,
                        outcome,
                    });
                }
            }
        }
    }
}

/// Reduces an outcome to one word for the trace hash.
fn outcome_code(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Decided(decision) if decision.verdict == Verdict::Allow => 1,
        Outcome::Decided(_) => 2,
        Outcome::Replayed(_) => 3,
        Outcome::SessionOpened(name) => *name,
        _ => 4,
    }
}

/// Encodes a switch to policy `version`, in the format that `SimHost` applies.
pub(super) fn policy_change(version: u64) -> Bytes {
    Bytes::copy_from_slice(&version.to_le_bytes())
}
