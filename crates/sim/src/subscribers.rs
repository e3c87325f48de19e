//! Simulated customers of a split chain with a balance. Each sends a request or an order again, to
//! any node, until it is answered. So it knows what it has used and bought, and in which order.

use std::collections::BTreeMap;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_cluster::ChangeRefusal;
use tollkeeper_cluster::change::Change;
use tollkeeper_engine::billing::credits::{NewGrant, Order};
use tollkeeper_engine::billing::totals::seconds_of;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::group::{Command, Group, Outcome, Outcomes, Undecided};
use tollkeeper_engine::reservation::{
    self, Amount, Meter, Receipt, ReservationId, ReservationState, Step, Unsettled,
};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{ChangeResult, CreditOrders, OperatorChange};

use super::clients::Answer;
use super::invariants::calculator::{Quotas, Terms};
use super::invariants::price_list::{Purchases, amount_of};
use super::payers::{charges_of, conclusion};
use super::random::Random;
use super::tariff::{MODELS, Model, PRICE_MAX, Product, TIERS, price};
use super::world::World;

/// A subscriber's orders have so few numbers that they repeat.
const ORDERS: u64 = 8;

/// More than all links together ever have.
const UNPAYABLE: u64 = 1000;

const OPEN_CALLS_MAX: usize = 6;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Habit {
    /// Stays within the plan, and upgrades when that is used up.
    Modest,
    /// Never estimates too little, changes its product or revokes. So its bound of debt is tight.
    Careful,
    /// Does everything.
    Restless,
}

/// When the log has performed requests. The answer to a repeat does not say that.
#[derive(Default)]
pub(super) struct LogTimes {
    /// By session and sequence.
    admissions: BTreeMap<(u64, u64), Admission>,
    /// The second in which each change came first.
    orders: BTreeMap<Vec<u8>, u32>,
}

#[derive(Clone, Copy)]
struct Admission {
    second: u32,
    policy: u64,
}

impl LogTimes {
    pub(super) fn note_group(&mut self, group: &Group, outcomes: &Outcomes, policy: u64) {
        let second = seconds_of(outcomes.now.calendar());
        for (command, outcome) in group.commands.iter().zip(&outcomes.list) {
            if let Command::Check { id, .. } | Command::Reservation { id, .. } = *command
                && let Some(RequestId::Numbered { session, sequence }) = id
                && let Outcome::Decided(decision) = outcome
                && decision.verdict == Verdict::Allow
            {
                self.admissions.entry((session, sequence)).or_insert(Admission { second, policy });
            }
        }
    }

    pub(super) fn note_order(&mut self, change: &[u8], now: Now) {
        self.orders.entry(change.to_vec()).or_insert(seconds_of(now.calendar()));
    }
}

#[derive(Clone, Copy, Debug)]
enum Request {
    OpenSession,
    Check(u64),
    Reserve {
        estimate: u64,
        used: u64,
    },
    /// Settles with this amount, or cancels if it is 0.
    Conclude(ReservationId, u64),
    /// These two have the number of an order.
    Grant(u64),
    Revoke(u64),
}

enum Reply {
    Group(Answer),
    /// The change, and its answer.
    Order(Vec<u8>, oneshot::Receiver<Result<Result<ChangeResult, ChangeRefusal>, Undecided>>),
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
    pub(super) midnight: u32,
    habit: Habit,
    product: Product,
    /// The real costs of the calls that were admitted, by day. Open calls count too.
    spent: BTreeMap<usize, u64>,
    last_id: Option<RequestId>,
    unanswered: Option<Request>,
    attempt: Option<Attempt>,
    next_at: u64,
    /// Each with the amount that its call will use.
    reservations: Vec<(ReservationId, u64)>,
    pub(super) purchases: Purchases,
}

impl Subscriber {
    pub(super) fn new(number: usize, mut random: Random, midnight: u32) -> Self {
        let habit = match number {
            0 => Habit::Modest,
            1 | 2 => Habit::Careful,
            _ => Habit::Restless,
        };
        let is_prepaid = habit == Habit::Careful && random.in_thousand(500);
        let model = if is_prepaid { Model::Prepaid } else { Model::Small };
        let mut purchases = Purchases::default();
        purchases.stays_within_plan = habit == Habit::Modest;
        Self {
            number,
            random,
            midnight,
            habit,
            product: Product { tier: 0, model },
            spent: BTreeMap::new(),
            last_id: None,
            unanswered: Some(Request::Grant(0)),
            attempt: None,
            next_at: 500,
            reservations: Vec::new(),
            purchases,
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
        if self.reservations.len() == OPEN_CALLS_MAX {
            return self.conclude();
        }
        if self.habit == Habit::Restless {
            self.product.model = self.random.pick(&MODELS).unwrap();
            if self.random.in_thousand(100) {
                self.product.tier = self.random.below(TIERS.len() as u64) as usize;
            }
        }

        match self.random.below(16) {
            0 | 1 => Some(Request::Grant(self.random.below(ORDERS))),
            2 if self.habit != Habit::Careful => Some(Request::Revoke(self.random.below(ORDERS))),
            3 => Some(Request::Check(UNPAYABLE)),
            4..=6 => Some(Request::Check(self.choose_amount(7))),
            7..=12 => {
                let is_cancelled = self.random.in_thousand(200);
                let used = if is_cancelled { 0 } else { self.choose_amount(12) };
                let least = if self.habit == Habit::Careful { used } else { 0 };
                let wild = self.random.between(least, 60);
                let estimate = self.random.pick(&[least, used, 2 * used, wild]).unwrap();
                Some(Request::Reserve { estimate, used })
            }
            _ => self.conclude(),
        }
    }

    /// What a call uses. A modest subscriber makes sure that the plan has it at any price.
    fn choose_amount(&mut self, most: u64) -> u64 {
        let amount = self.random.between(1, most);
        if self.habit != Habit::Modest {
            return amount;
        }
        let spent = self.spent.values().next_back().unwrap_or(&0);
        let affordable = (TIERS[self.product.tier] - spent) / PRICE_MAX;
        if affordable == 0 && self.product.tier + 1 < TIERS.len() {
            self.product.tier += 1;
        }
        amount.min(affordable)
    }

    fn conclude(&mut self) -> Option<Request> {
        self.random.shuffle(&mut self.reservations);
        self.reservations.pop().map(|(id, used)| Request::Conclude(id, used))
    }

    fn send(&self, request: Request, world: &World, node: usize, now: Now) -> Reply {
        let service = world.up(node).host.service();
        let links = charges_of(service, &self.product.path(), self.number, now);
        let charges = links.len() as u16;
        let each = links[0].cost;
        let costing =
            |amount: u64| links.iter().map(move |link| Charge { cost: amount * each, ..*link });
        let loaded = service.loaded();
        let series = loaded.policy.prepaid_limits().next().unwrap().limit.series();

        let mut group = Group::default();
        match request {
            Request::OpenSession => {
                group.commands.push(Command::Open { owner: self.number as u64 })
            }
            Request::Check(amount) => {
                group.charges.extend(costing(amount));
                group.commands.push(Command::Check { charges, id: self.last_id });
            }
            Request::Reserve { estimate, .. } => {
                let amounts = vec![Amount::exactly(Meter(1), estimate)];
                let terms = vec![reservation::Terms::plain(0, each, Unsettled::Kept); links.len()];
                group.charges.extend(costing(estimate));
                group.commands.push(Command::Reservation { charges, id: self.last_id });
                group.steps.push(Step::Reserve { amounts, terms, lease: None });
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
                    debt: 0,
                    expires_at: self.expiry_of(order),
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

    /// Every second order is a trial.
    fn expiry_of(&self, order: u64) -> Option<u32> {
        (order % 2 == 1).then_some(self.midnight - 1 + order as u32 / 2)
    }

    fn poll(&mut self, world: &mut World, mut attempt: Attempt) {
        let polled = match &mut attempt.reply {
            Reply::Group(answer) => answer.try_recv().map(|answer| {
                if let Ok(performed) = answer {
                    world.decided(attempt.node, attempt.called_at);
                    self.handle_outcomes(&performed.outcomes, world);
                }
            }),
            Reply::Order(change, answer) => answer.try_recv().map(|answer| {
                if let Ok(Ok(result)) = answer {
                    self.handle_receipt(change, &result, world);
                }
            }),
        };
        let is_same_boot = world.boot(attempt.node) == attempt.boot;
        if polled == Err(TryRecvError::Empty) && is_same_boot {
            self.attempt = Some(attempt);
            return;
        }
        if self.unanswered.is_none() && is_same_boot && world.expects_holds() {
            world.check_step(self, attempt.node);
        }
        world.tally.unknown += u64::from(self.unanswered.is_some());
        self.next_at = world.tick + self.random.between(1, 30);
    }

    fn handle_outcomes(&mut self, outcomes: &Outcomes, world: &mut World) {
        let request = self.unanswered.take().unwrap();
        match (request, outcomes.list[0], outcomes.receipt(0)) {
            (_, Outcome::Opened(session), _) => {
                self.last_id = Some(RequestId::Numbered { session, sequence: 0 });
            }
            (_, Outcome::Refused(_), _) => self.unanswered = Some(request),
            (_, Outcome::Decided(decision), _) if decision.verdict == Verdict::Deny => {
                world.tally.denied += 1;
            }
            (Request::Check(used @ ..UNPAYABLE), Outcome::Decided(_) | Outcome::Repeated(_), _) => {
                let terms = self.admit(used, world);
                self.purchases.book(terms, used);
            }
            (Request::Reserve { estimate, used }, _, Some(receipt)) => {
                let terms = self.admit(used, world);
                self.purchases.reserve(receipt.id, terms, estimate);
                self.reservations.push((receipt.id, used));
            }
            (Request::Conclude(id, used), Outcome::FollowedUp, Some(receipt)) => {
                let today = self.day_of(seconds_of(outcomes.now.calendar()));
                let is_late = self.purchases.calculator.open[&id].quotas.day < today;
                world.tally.charged_late += u64::from(is_late && used > 0);
                self.handle_conclusion(receipt, used, world);
            }
            (_, outcome, _) => panic!("{request:?} was answered {outcome:?}"),
        }
    }

    fn day_of(&self, second: u32) -> usize {
        usize::from(second >= self.midnight)
    }

    /// Counts the call that was just allowed, and returns its terms by the tariff.
    fn admit(&mut self, used: u64, world: &mut World) -> Terms {
        let Some(RequestId::Numbered { session, sequence }) = self.last_id else { unreachable!() };
        let Admission { second, policy } =
            world.oracle.lock().unwrap().log_times.admissions[&(session, sequence)];
        let day = self.day_of(second);
        *self.spent.entry(day).or_default() += used * price(policy);
        world.tally.allowed += 1;

        let included = self.product.included(policy);
        let quotas = Quotas { day, included, ceiling: self.product.ceiling() };
        Terms { quotas, price: price(policy), second }
    }

    fn handle_conclusion(&mut self, receipt: &Receipt, used: u64, world: &World) {
        let paid = self.purchases.conclude(receipt.id, used);
        let parts = [paid.plan, paid.credits, paid.overage].into_iter().filter(|units| *units > 0);
        let is_right = parts.eq(receipt.paid.iter().map(|link| link.units));
        // The answer to a repeat names no links.
        if !is_right && receipt.state == ReservationState::Closed && world.expects_holds() {
            world.oracle.lock().unwrap().require(Err(format!("{receipt:?} should have {paid:?}")));
        }
    }

    fn handle_receipt(&mut self, change: &[u8], result: &ChangeResult, world: &World) {
        let ChangeResult::Credits(outcomes) = result else { panic!("an order got {result:?}") };
        let checked = match (self.unanswered.take(), outcomes[0]) {
            (Some(Request::Grant(order)), Ok(ordered)) => {
                let second = world.oracle.lock().unwrap().log_times.orders[change];
                self.purchases.grant(order, ordered, self.expiry_of(order), second)
            }
            (Some(Request::Revoke(order)), Ok(ordered)) => self.purchases.revoke(order, ordered),
            (request, outcome) => panic!("{request:?} was answered {outcome:?}"),
        };
        world.oracle.lock().unwrap().require(checked.map_err(|wrong| wrong.0));
    }
}

fn place(world: &World, node: usize, order: Order) -> Reply {
    // The order gets the time of its entry.
    let orders = CreditOrders { at: 0, orders: vec![order] };
    let change = Change::encode_operator(&OperatorChange::Credits(orders));
    Reply::Order(change.to_vec(), world.up(node).running.proposals.change(change))
}
