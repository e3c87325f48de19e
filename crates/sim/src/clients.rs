//! Simulated clients. Each submits one group after the other, at random nodes. If the answer to a
//! request without an id is missing, the outcome stays unknown. A request with an id is sent again,
//! to any node, until it is answered.

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_engine::billing::credits::Breakdown;
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::group::{AppliedGroup, Command, Group, Operands, Outcome, Undecided};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::session::RequestId;

use super::history::{FinishedCheck, KnownOutcome, RequestedCharges};
use super::limits::{KEYS, Limit, QUEUES};
use super::random::Random;
use super::redis::RedisClient;
use super::streams::Stream;
use super::world::World;

/// The longest pause between an answer and the next request, in ticks.
const THINKS_MAX: u64 = 25;

pub(super) type Answer = oneshot::Receiver<Result<AppliedGroup, Undecided>>;

pub(super) struct Client {
    number: usize,
    random: Random,
    session: Option<u64>,
    /// The number of the next request with an id.
    next: u64,
    /// A request with an id whose outcome is unknown: its number and cost.
    unanswered: Option<(u64, u64)>,
    /// A permit that the client holds.
    permit: Option<PermitId>,
    pending: Option<Pending>,
    next_at: u64,
    /// The first client makes reservations too.
    pub(super) stream: Option<Stream>,
    /// The first ones are Redis clients too.
    redis: Option<RedisClient>,
}

struct Pending {
    node: usize,
    boot: u64,
    called_at: u64,
    policy: u64,
    what: What,
    answer: Answer,
}

enum What {
    Checks(Vec<RequestedCharges>),
    WithId(u64, u64),
    Open,
    /// Releases or renews a permit.
    Permit,
}

/// How many answers of each kind came.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) allowed: u64,
    pub(super) denied: u64,
    pub(super) delayed: u64,
    pub(super) repeated: u64,
    pub(super) unknown: u64,
    pub(super) stale: u64,
    pub(super) refused: u64,
    pub(super) from_memory: u64,
    /// How often a request has waited for shareholders.
    pub(super) waited: u64,
    pub(super) written_off: u64,
    /// Whether write-offs have left a voter without a share.
    pub(super) had_shortage: bool,
    pub(super) local: u64,
    /// Units of local answers that the log has charged.
    pub(super) charged_late: u64,
    /// Private counters that were dropped.
    pub(super) dropped: u64,
    /// Totals that have become final.
    pub(super) finals: u64,
    /// Those of them that have a gap.
    pub(super) with_gaps: u64,
    /// Requests that a later link of a chain has paid.
    pub(super) fallbacks: u64,
    /// Early replies, and writes that were lost after theirs.
    pub(super) early: u64,
    pub(super) lost: u64,
    /// The sum of all prepaid balances.
    pub(super) breakdown: Breakdown,
    /// Answers after which a subscriber's bill was judged.
    pub(super) judged: u64,
    /// Units that fitted no link of a split chain.
    pub(super) overdrawn: u64,
}

impl Client {
    pub(super) fn new(number: usize, mut random: Random) -> Self {
        let stream = (number == 0).then(|| Stream::new(Random::new(random.below(u64::MAX))));
        let redis = (number < 3).then(|| RedisClient::new(random.fork()));
        let next_at = 100 + number as u64;
        Self {
            number,
            random,
            session: None,
            next: 1,
            unanswered: None,
            permit: None,
            pending: None,
            next_at,
            stream,
            redis,
        }
    }

    /// Whether it waits for no answer and has nothing to send again.
    pub(super) fn is_done(&self) -> bool {
        self.pending.is_none()
            && self.unanswered.is_none()
            && self.stream.iter().all(Stream::is_done)
            && self.redis.iter().all(RedisClient::is_done)
    }

    /// Takes an answer, or sends a request. Only starts a new request if `asks` is set.
    pub(super) fn step(&mut self, world: &mut World, asks: bool) {
        if let Some(stream) = &mut self.stream {
            stream.step(world, asks);
        }
        if let Some(redis) = &mut self.redis {
            redis.step(world, asks);
        }
        if let Some(mut pending) = self.pending.take() {
            let is_gone = world.boot(pending.node) != pending.boot;
            match pending.answer.try_recv() {
                Err(TryRecvError::Empty) if !is_gone => {
                    self.pending = Some(pending);
                    return;
                }
                Err(_) => self.answered(world, pending, Err(Undecided::Unknown)),
                Ok(answer) => self.answered(world, pending, answer),
            }
            self.next_at = world.tick + self.random.between(1, THINKS_MAX);
        }
        if world.tick < self.next_at || !(asks || self.unanswered.is_some()) {
            return;
        }
        let Some(node) = world.random_running_node(&mut self.random) else { return };
        let (what, group) = self.choose();
        if let [Command::Release(permit) | Command::Untie { permit, .. }] = group.commands[..] {
            world.oracle.lock().unwrap().permits.released(permit, world.nanos());
        }
        let policy = world.policy_at(node);
        let answer = world.ask(node, &group, policy);
        let (boot, called_at) = (world.boot(node), world.nanos());
        self.pending = Some(Pending { node, boot, called_at, policy, what, answer });
    }

    fn choose(&mut self) -> (What, Group) {
        let mut group = Group::default();
        let Some(session) = self.session else {
            group.commands.push(Command::Open { owner: self.number as u64 });
            return (What::Open, group);
        };
        let again = self.unanswered.or_else(|| {
            let cost = self.random.between(1, 3);
            self.random.in_thousand(250).then(|| {
                self.next += 1;
                (self.next - 1, cost)
            })
        });
        if let Some((sequence, cost)) = again {
            self.unanswered = again;
            group.charges.push(Limit::TotalById.charge(cost));
            let id = Some(RequestId::Numbered { session, sequence });
            group.commands.push(Command::Check { charges: 1, id });
            return (What::WithId(sequence, cost), group);
        }
        if self.permit.is_some()
            && self.random.in_thousand(300)
            && let Some(permit) = self.permit.take()
        {
            let id = RequestId::Numbered { session, sequence: self.next };
            let commands = [
                Command::Release(permit),
                Command::Untie { permit, id },
                Command::Renew(permit, None),
            ];
            group.commands.extend(self.random.pick(&commands));
            if let [Command::Renew(..)] = group.commands[..] {
                self.permit = Some(permit);
            }
            return (What::Permit, group);
        }
        if self.random.in_thousand(150) {
            return self.amend();
        }
        let count = self.random.between(1, 4);
        let asked: Vec<RequestedCharges> = (0..count).map(|_| self.check()).collect();
        for check in &asked {
            group.charges.extend(check.charges.iter().map(|(limit, cost)| limit.charge(*cost)));
            group.commands.push(Command::Check { charges: check.charges.len() as u16, id: None });
        }
        (What::Checks(asked), group)
    }

    fn amend(&mut self) -> (What, Group) {
        let (mut group, cost) = (Group::default(), self.random.between(1, 3));
        let amend = Command::Amend { charges: 1, amend: Amend::Add(cost), id: None };
        group.push(amend, Operands { charges: &[Limit::Amended.charge(0)], ..Operands::default() });
        (What::Checks(vec![RequestedCharges { charges: vec![(Limit::Amended, cost)] }]), group)
    }

    fn check(&mut self) -> RequestedCharges {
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

    fn answered(
        &mut self,
        world: &mut World,
        pending: Pending,
        answer: Result<AppliedGroup, Undecided>,
    ) {
        let Pending { node, called_at, policy, what, .. } = pending;
        let mut words = vec![4, self.number as u64, node as u64, called_at];
        match &answer {
            Ok(performed) => {
                words.extend([performed.index, performed.outcomes.now.time.as_nanos()]);
                words.extend(performed.outcomes.list.iter().map(code));
            }
            Err(why) => words.push(100 + *why as u64),
        }
        let oracle = world.oracle.clone();
        let mut oracle = oracle.lock().unwrap();
        oracle.note(
            || {
                let client = self.number;
                match &answer {
                    Ok(done) => {
                        let list = &done.outcomes.list;
                        format!(
                            "client {client} hears from node {node}: entry {}: {list:?}",
                            done.index
                        )
                    }
                    Err(why) => format!("client {client} hears from node {node}: {why:?}"),
                }
            },
            &words,
        );
        if let Ok(performed) = &answer {
            oracle.policies.performed(policy, performed.outcomes.now);
            world.decided(node, called_at);
        }
        match &answer {
            Err(Undecided::Unknown) => world.tally.unknown += 1,
            Err(Undecided::Stale) => world.tally.stale += 1,
            Err(_) => world.tally.refused += 1,
            Ok(_) => {}
        }
        let replied_at = world.nanos();
        match what {
            What::Open => {
                if let Ok(performed) = answer
                    && let [Outcome::Opened(name)] = performed.outcomes.list[..]
                {
                    self.session = Some(name);
                }
            }
            // It does not matter whether the permit was still held.
            What::Permit => {}
            What::WithId(sequence, cost) => {
                let Ok(performed) = answer else { return };
                match &performed.outcomes.list[..] {
                    [Outcome::Decided(decision)] if decision.verdict == Verdict::Allow => {
                        world.tally.allowed += 1;
                    }
                    [Outcome::Repeated(_)] => world.tally.repeated += 1,
                    other => {
                        let client = self.number;
                        let why = format!("client {client}, request {sequence}: {other:?}");
                        oracle.require(Err(why));
                    }
                }
                self.unanswered = None;
                oracle.once.insert((self.number, sequence), cost);
            }
            What::Checks(asked) => {
                for (place, asked) in asked.into_iter().enumerate() {
                    let known = match &answer {
                        Err(Undecided::Unknown) => KnownOutcome::Unknown,
                        Err(_) => KnownOutcome::NotCharged,
                        Ok(performed) => match &performed.outcomes.list[place] {
                            Outcome::Decided(decision) => match decision.verdict {
                                Verdict::Allow => {
                                    world.tally.allowed += 1;
                                    world.tally.delayed += u64::from(decision.delay.get() > 0);
                                    oracle.turns.allowed(&asked, decision, (called_at, replied_at));
                                    if let Some(permit) = decision.permit {
                                        let units = asked.cost_of(Limit::Permits);
                                        oracle
                                            .permits
                                            .given(permit.id, units, called_at, replied_at);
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
                    oracle.done.push(FinishedCheck { asked, called_at, replied_at, known });
                }
            }
        }
    }
}

fn code(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Decided(decision) if decision.verdict == Verdict::Allow => 1,
        Outcome::Decided(_) => 2,
        Outcome::Repeated(_) => 3,
        Outcome::Opened(name) => *name,
        _ => 4,
    }
}

/// Encodes the change that puts a policy in force.
pub(super) fn policy_change(version: u64) -> Bytes {
    Bytes::copy_from_slice(&version.to_le_bytes())
}
