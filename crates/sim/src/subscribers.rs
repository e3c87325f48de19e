//! Simulated customers of a split chain with a balance. Each sends a request or an order again, to any
//! node, until it is answered. So it knows what it has used and bought.

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_cluster::ChangeRefusal;
use tollkeeper_cluster::change::Change;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::credits::{NewGrant, Order};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::group::{Command, Group, Outcome, Outcomes, Undecided};
use tollkeeper_engine::reservation::ReservationId;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{ChangeResult, CreditOrders, OperatorChange};

use super::clients::{Answer, Tally};
use super::invariants::price_list::{Purchases, amount_of};
use super::payers::{charges_of, conclusion, reserve};
use super::random::Random;
use super::world::World;

pub(super) const POLICY: &str = "
[api.till.limit]
plan    = { per = ['user'], calendar = '30/day', keep = '9day', when_unavailable = 'deny', otherwise = 'credits', split = true }
credits = { per = ['user'], prepaid = true, keep = '9day', when_unavailable = 'deny', otherwise = 'overage', low = 9 }
overage = { per = ['user'], calendar = '90/day', keep = '9day', when_unavailable = 'deny' }
";

const LINKS: u16 = 3;

/// A subscriber's orders have so few numbers that they repeat.
const ORDERS: u64 = 8;

/// More than all links together ever have.
const UNPAYABLE: u64 = 1000;

#[derive(Clone, Copy, Debug)]
enum Request {
    OpenSession,
    Check(u64),
    Reserve(u64),
    /// Settles at this cost, or cancels if it is 0.
    Conclude(ReservationId, u64),
    /// These two have the number of an order.
    Grant(u64),
    Revoke(u64),
}

enum Reply {
    Group(Answer),
    Order(oneshot::Receiver<Result<Result<ChangeResult, ChangeRefusal>, Undecided>>),
}

struct Attempt {
    node: usize,
    boot: u64,
    called_at: u64,
    reply: Reply,
}

pub(super) struct Subscriber {
    pub(super) number: usize,
    random: Random,
    /// Some grants expire around this second.
    midnight: u32,
    last_id: Option<RequestId>,
    unanswered: Option<Request>,
    attempt: Option<Attempt>,
    next_at: u64,
    reservations: Vec<ReservationId>,
    pub(super) purchases: Purchases,
}

impl Subscriber {
    pub(super) fn new(number: usize, random: Random, midnight: u32) -> Self {
        Self {
            number,
            random,
            midnight,
            last_id: None,
            unanswered: Some(Request::Grant(0)),
            attempt: None,
            next_at: 500,
            reservations: Vec::new(),
            purchases: Purchases { is_steady: number.is_multiple_of(3), ..Purchases::default() },
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.unanswered.is_none() && self.reservations.is_empty()
    }

    /// Takes an answer, or sends a request. Unless `asks` is set, it only ends what it has begun.
    pub(super) fn step(&mut self, world: &mut World, asks: bool) {
        if let Some(attempt) = self.attempt.take() {
            return self.poll(world, attempt);
        }
        if world.tick < self.next_at {
            return;
        }
        if self.unanswered.is_none() {
            self.unanswered = if asks { self.choose() } else { self.conclude() };
        }

        let Some(request) = self.unanswered else { return };
        let Some(node) = world.random_running_node(&mut self.random) else { return };
        let Some(now) = world.up(node).now() else { return };
        let reply = self.send(request, world, node, now);
        self.attempt =
            Some(Attempt { node, boot: world.boot(node), called_at: world.nanos(), reply });
    }

    fn choose(&mut self) -> Option<Request> {
        let Some(id) = &mut self.last_id else { return Some(Request::OpenSession) };
        *id = id.following();
        let is_steady = self.purchases.is_steady;
        if is_steady && !self.reservations.is_empty() {
            return self.conclude();
        }

        match self.random.below(16) {
            0..=2 if is_steady => Some(Request::Grant(0)),
            0 | 1 => Some(Request::Grant(self.random.below(ORDERS))),
            2 => Some(Request::Revoke(self.random.below(ORDERS))),
            3 => Some(Request::Check(UNPAYABLE)),
            4..=6 => Some(Request::Check(self.random.between(1, 9))),
            7..=11 => Some(Request::Reserve(self.random.between(1, 16))),
            _ => self.conclude(),
        }
    }

    fn conclude(&mut self) -> Option<Request> {
        self.random.shuffle(&mut self.reservations);
        let id = self.reservations.pop()?;
        Some(Request::Conclude(id, self.random.below(18).saturating_sub(2)))
    }

    fn send(&self, request: Request, world: &World, node: usize, now: Now) -> Reply {
        let service = world.up(node).host.service();
        let links = charges_of(service, "/", self.number, now);
        let loaded = service.loaded();
        let series = loaded.policy.prepaid_limits().next().unwrap().limit.series();

        let mut group = Group::default();
        match request {
            Request::OpenSession => {
                group.commands.push(Command::Open { owner: self.number as u64 })
            }
            Request::Check(cost) => {
                group.charges.extend(links.into_iter().map(|link| Charge { cost, ..link }));
                group.commands.push(Command::Check { charges: LINKS, id: self.last_id });
            }
            Request::Reserve(cost) => {
                group.charges.extend(links.into_iter().map(|link| Charge { cost, ..link }));
                group.commands.push(Command::Reservation { charges: LINKS, id: self.last_id });
                group.steps.push(reserve(cost, LINKS.into()));
            }
            Request::Conclude(id, used) => {
                group.commands.push(Command::Reservation { charges: 0, id: None });
                group.steps.push(conclusion(id, used));
            }
            Request::Grant(order) => {
                let grant = NewGrant {
                    series,
                    key: links[1].key,
                    name: Box::default(),
                    id: self.id_of(order),
                    amount: amount_of(order),
                    used: 0,
                    expires_at: (order % 2 == 1).then_some(self.midnight - 1 + order as u32 / 2),
                    reason: Box::default(),
                };
                return place(world, node, Order::Grant(grant));
            }
            Request::Revoke(order) => {
                return place(world, node, Order::Revoke(series, self.id_of(order)));
            }
        }
        Reply::Group(world.ask(node, &group, world.policy_at(node)))
    }

    fn id_of(&self, order: u64) -> Box<str> {
        format!("{}-{order}", self.number).into()
    }

    fn poll(&mut self, world: &mut World, mut attempt: Attempt) {
        let polled = match &mut attempt.reply {
            Reply::Group(answer) => answer.try_recv().map(|answer| {
                if let Ok(performed) = answer {
                    world.decided(attempt.node, attempt.called_at);
                    self.handle_outcomes(&performed.outcomes, &mut world.tally);
                }
            }),
            Reply::Order(answer) => answer.try_recv().map(|answer| {
                if let Ok(Ok(result)) = answer {
                    self.handle_receipt(&result, world);
                }
            }),
        };
        if polled == Err(TryRecvError::Empty) && world.boot(attempt.node) == attempt.boot {
            self.attempt = Some(attempt);
            return;
        }
        world.tally.unknown += u64::from(self.unanswered.is_some());
        self.next_at = world.tick + self.random.between(1, 30);
    }

    fn handle_outcomes(&mut self, outcomes: &Outcomes, tally: &mut Tally) {
        let request = self.unanswered.take().unwrap();
        match (request, outcomes.list[0], outcomes.receipt(0)) {
            (_, Outcome::Opened(session), _) => {
                self.last_id = Some(RequestId::Numbered { session, sequence: 0 });
            }
            (_, Outcome::Refused(_), _) => self.unanswered = Some(request),
            (_, Outcome::Decided(decision), _) if decision.verdict == Verdict::Deny => {
                tally.denied += 1;
            }
            (Request::Check(cost @ ..UNPAYABLE), Outcome::Decided(_) | Outcome::Repeated(_), _) => {
                tally.allowed += 1;
                self.purchases.used += cost;
            }
            (Request::Reserve(_), _, Some(receipt)) => self.reservations.push(receipt.id),
            (Request::Conclude(_, used), Outcome::FollowedUp, _) => self.purchases.used += used,
            (_, outcome, _) => panic!("{request:?} was answered {outcome:?}"),
        }
    }

    fn handle_receipt(&mut self, result: &ChangeResult, world: &World) {
        let ChangeResult::Credits(outcomes) = result else { panic!("an order got {result:?}") };
        let held = match (self.unanswered.take(), outcomes[0]) {
            (Some(Request::Grant(order)), Ok(ordered)) => self.purchases.grant(order, ordered),
            (Some(Request::Revoke(order)), Ok(ordered)) => self.purchases.revoke(order, ordered),
            (request, outcome) => panic!("{request:?} was answered {outcome:?}"),
        };
        world.oracle.lock().unwrap().require(held.map_err(|wrong| wrong.0));
    }
}

fn place(world: &World, node: usize, order: Order) -> Reply {
    // The order gets the time of its entry.
    let orders = CreditOrders { at: 0, orders: vec![order] };
    let change = Change::encode_operator(&OperatorChange::Credits(orders));
    Reply::Order(world.up(node).running.proposals.change(change))
}
