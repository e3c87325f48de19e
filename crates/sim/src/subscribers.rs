//! The clients of the subscription scenario.
//!
//! A subscriber mixes checks, overlapping reservations, grants and revocations. It sends one
//! request at a time and retries until the outcome is known, so its reference model sees them in
//! log order.

use std::collections::BTreeMap;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_cluster::ChangeRefusal;
use tollkeeper_cluster::change::Change;
use tollkeeper_engine::batch::{Command, CommandBatch, Outcome, Outcomes, SubmitError};
use tollkeeper_engine::billing::credits::{CreditChange, NewGrant};
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::reservation::{
    self, Amount, Meter, Receipt, ReservationId, ReservationState, Step, UnsettledAction,
};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{ChangeResult, CreditChanges, OperatorChange};

use super::clients::ReplyReceiver;
use super::invariants::billing_model::{CallTerms, Quotas};
use super::invariants::bills::{CustomerModel, grant_amount};
use super::pricing::{MODELS, Model, PRICE_MAX, Product, TIERS, price};
use super::random::Random;
use super::totals_clients::{final_step, resolve_charges};
use super::world::World;

/// Few enough that grants and revocations repeat.
const GRANT_IDS: u64 = 8;

/// More than all links together can ever pay.
const UNPAYABLE: u64 = 1000;

const OPEN_CALLS_MAX: usize = 6;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Behavior {
    /// Never uses more than the plan includes, and upgrades its tier when needed.
    WithinPlan,
    /// Never underestimates, changes product or revokes a grant, so its debt bound is tight.
    Conservative,
    Unrestricted,
}

/// When the log first applied each request. A subscriber cannot tell this from the reply to a
/// retry.
#[derive(Default)]
pub(super) struct LogTimes {
    /// By session and sequence number.
    admissions: BTreeMap<(u64, u64), Admission>,
    /// Unix time in seconds, by encoded change.
    credit_changes: BTreeMap<Vec<u8>, u32>,
}

#[derive(Clone, Copy)]
struct Admission {
    second: u32,
    policy: u64,
}

impl LogTimes {
    pub(super) fn record_batch(&mut self, batch: &CommandBatch, outcomes: &Outcomes, policy: u64) {
        let second = to_epoch_secs(outcomes.now.calendar());
        for (command, outcome) in batch.commands.iter().zip(&outcomes.list) {
            if let Command::Check { id, .. } | Command::Reservation { id, .. } = *command
                && let Some(RequestId::Numbered { session, sequence }) = id
                && let Outcome::Decided(decision) = outcome
                && decision.verdict == Verdict::Allow
            {
                self.admissions.entry((session, sequence)).or_insert(Admission { second, policy });
            }
        }
    }

    pub(super) fn record_credit_change(&mut self, change: &[u8], now: Now) {
        self.credit_changes.entry(change.to_vec()).or_insert(to_epoch_secs(now.calendar()));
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
    /// Settles a reservation with the amount used, or cancels it if that is 0.
    Finalize(ReservationId, u64),
    /// Adds the grant with this number.
    Grant(u64),
    /// Revokes the grant with this number.
    Revoke(u64),
}

enum Reply {
    Batch(ReplyReceiver),
    /// The encoded change, and its reply.
    CreditChange(
        Vec<u8>,
        oneshot::Receiver<Result<Result<ChangeResult, ChangeRefusal>, SubmitError>>,
    ),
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
    /// The Unix time at which the run's second day begins.
    pub(super) midnight: u32,
    behavior: Behavior,
    product: Product,
    /// The actual cost of the calls admitted on each day, including open calls.
    spent: BTreeMap<usize, u64>,
    last_id: Option<RequestId>,
    outstanding: Option<Request>,
    attempt: Option<Attempt>,
    next_at: u64,
    /// The open reservations, with the amount that each will use.
    reservations: Vec<(ReservationId, u64)>,
    pub(super) model: CustomerModel,
}

impl Subscriber {
    pub(super) fn new(number: usize, mut random: Random, midnight: u32) -> Self {
        let behavior = match number {
            0 => Behavior::WithinPlan,
            1 | 2 => Behavior::Conservative,
            _ => Behavior::Unrestricted,
        };
        let is_prepaid = behavior == Behavior::Conservative && random.chance_per_mille(500);
        let model = if is_prepaid { Model::Prepaid } else { Model::Small };
        let mut customer_model = CustomerModel::default();
        customer_model.stays_within_plan = behavior == Behavior::WithinPlan;
        Self {
            number,
            random,
            midnight,
            behavior,
            product: Product { tier: 0, model },
            spent: BTreeMap::new(),
            last_id: None,
            outstanding: Some(Request::Grant(0)),
            attempt: None,
            next_at: 500,
            reservations: Vec::new(),
            model: customer_model,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.outstanding.is_none() && self.reservations.is_empty()
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        if let Some(attempt) = self.attempt.take() {
            return self.poll(world, attempt);
        }
        if world.tick < self.next_at {
            return;
        }
        if self.outstanding.is_none() {
            self.outstanding =
                if may_send { self.choose_request() } else { self.finalize_reservation() };
        }

        let Some(request) = self.outstanding else { return };
        let Some(node) = world.random_running_node(&mut self.random) else { return };
        let Some(now) = world.running_node(node).now() else { return };
        let reply = self.send(request, world, node, now);
        self.attempt =
            Some(Attempt { node, boot: world.boot(node), called_at: world.nanos(), reply });
    }

    fn choose_request(&mut self) -> Option<Request> {
        let Some(id) = &mut self.last_id else { return Some(Request::OpenSession) };
        *id = id.next_in_session();
        if self.reservations.len() == OPEN_CALLS_MAX {
            return self.finalize_reservation();
        }
        if self.behavior == Behavior::Unrestricted {
            self.product.model = self.random.pick(&MODELS).unwrap();
            if self.random.chance_per_mille(100) {
                self.product.tier = self.random.below(TIERS.len() as u64) as usize;
            }
        }

        match self.random.below(16) {
            0 | 1 => Some(Request::Grant(self.random.below(GRANT_IDS))),
            2 if self.behavior != Behavior::Conservative => {
                Some(Request::Revoke(self.random.below(GRANT_IDS)))
            }
            3 => Some(Request::Check(UNPAYABLE)),
            4..=6 => Some(Request::Check(self.choose_amount(7))),
            7..=12 => {
                let is_cancelled = self.random.chance_per_mille(200);
                let used = if is_cancelled { 0 } else { self.choose_amount(12) };
                let min_units = if self.behavior == Behavior::Conservative { used } else { 0 };
                let wild = self.random.between(min_units, 60);
                let estimate = self.random.pick(&[min_units, used, 2 * used, wild]).unwrap();
                Some(Request::Reserve { estimate, used })
            }
            _ => self.finalize_reservation(),
        }
    }

    /// Returns a call's usage. For `WithinPlan`, the amount fits the plan at any price.
    fn choose_amount(&mut self, max_amount: u64) -> u64 {
        let amount = self.random.between(1, max_amount);
        if self.behavior != Behavior::WithinPlan {
            return amount;
        }
        let spent = self.spent.values().next_back().unwrap_or(&0);
        let affordable = (TIERS[self.product.tier] - spent) / PRICE_MAX;
        if affordable == 0 && self.product.tier + 1 < TIERS.len() {
            self.product.tier += 1;
        }
        amount.min(affordable)
    }

    fn finalize_reservation(&mut self) -> Option<Request> {
        self.random.shuffle(&mut self.reservations);
        self.reservations.pop().map(|(id, used)| Request::Finalize(id, used))
    }

    fn send(&self, request: Request, world: &World, node: usize, now: Now) -> Reply {
        let service = world.running_node(node).host.service();
        let links = resolve_charges(service, &self.product.path(), self.number, now);
        let charges = links.len() as u16;
        let each = links[0].cost;
        let costing =
            |amount: u64| links.iter().map(move |link| Charge { cost: amount * each, ..*link });
        let series = service.state().totals().series_of(links[1].limit).unwrap();

        let mut batch = CommandBatch::default();
        match request {
            Request::OpenSession => {
                batch.commands.push(Command::OpenSession { owner: self.number as u64 })
            }
            Request::Check(amount) => {
                batch.charges.extend(costing(amount));
                batch.commands.push(Command::Check { charges, id: self.last_id });
            }
            Request::Reserve { estimate, .. } => {
                let amounts = vec![Amount::exactly(Meter(1), estimate)];
                let terms =
                    vec![
                        reservation::ReservationTerms::plain(0, each, UnsettledAction::Kept);
                        links.len()
                    ];
                batch.charges.extend(costing(estimate));
                batch.commands.push(Command::Reservation { charges, id: self.last_id });
                batch.steps.push(Step::Reserve { amounts, terms, lease: None });
            }
            Request::Finalize(id, used) => {
                batch.commands.push(Command::Reservation { charges: 0, id: None });
                batch.steps.push(final_step(id, used));
            }
            Request::Grant(grant_number) => {
                let grant = NewGrant {
                    series,
                    key: links[1].key,
                    name: Box::default(),
                    id: self.grant_id(grant_number),
                    amount: grant_amount(grant_number),
                    used: 0,
                    debt: 0,
                    expires_at: self.grant_expiry(grant_number),
                    reason: Box::default(),
                };
                return submit_credit_change(world, node, CreditChange::Grant(grant));
            }
            Request::Revoke(grant_number) => {
                return submit_credit_change(
                    world,
                    node,
                    CreditChange::Revoke(series, self.grant_id(grant_number)),
                );
            }
        }
        Reply::Batch(world.submit(node, &batch, world.policy_at(node)))
    }

    fn grant_id(&self, grant_number: u64) -> Box<str> {
        format!("{}-{grant_number}", self.number).into()
    }

    /// Returns when a grant expires. Odd grants expire around midnight, during the run.
    fn grant_expiry(&self, grant_number: u64) -> Option<u32> {
        (grant_number % 2 == 1).then_some(self.midnight - 1 + grant_number as u32 / 2)
    }

    fn poll(&mut self, world: &mut World, mut attempt: Attempt) {
        let polled = match &mut attempt.reply {
            Reply::Batch(answer) => answer.try_recv().map(|answer| {
                if let Ok(applied) = answer {
                    world.record_decision(attempt.node, attempt.called_at);
                    self.handle_outcomes(&applied.outcomes, world);
                }
            }),
            Reply::CreditChange(change, answer) => answer.try_recv().map(|answer| {
                if let Ok(Ok(result)) = answer {
                    self.handle_credit_result(change, &result, world);
                }
            }),
        };
        let is_same_boot = world.boot(attempt.node) == attempt.boot;
        if polled == Err(TryRecvError::Empty) && is_same_boot {
            self.attempt = Some(attempt);
            return;
        }
        if self.outstanding.is_none() && is_same_boot {
            world.check_bill(self, attempt.node);
        }
        world.tally.unknown += u64::from(self.outstanding.is_some());
        self.next_at = world.tick + self.random.between(1, 30);
    }

    fn handle_outcomes(&mut self, outcomes: &Outcomes, world: &mut World) {
        let request = self.outstanding.take().unwrap();
        match (request, outcomes.list[0], outcomes.receipt(0)) {
            (_, Outcome::SessionOpened(session), _) => {
                self.last_id = Some(RequestId::Numbered { session, sequence: 0 });
            }
            (_, Outcome::Refused(_), _) => self.outstanding = Some(request),
            (_, Outcome::Decided(decision), _) if decision.verdict == Verdict::Deny => {
                world.tally.denied += 1;
            }
            (Request::Check(used @ ..UNPAYABLE), Outcome::Decided(_) | Outcome::Replayed(_), _) => {
                let terms = self.admit(used, world);
                self.model.charge(terms, used);
            }
            (Request::Reserve { estimate, used }, _, Some(receipt)) => {
                let terms = self.admit(used, world);
                self.model.reserve(receipt.id, terms, estimate);
                self.reservations.push((receipt.id, used));
            }
            (Request::Finalize(id, used), Outcome::ReservationUpdated, Some(receipt)) => {
                let today = self.day_index(to_epoch_secs(outcomes.now.calendar()));
                let is_late = self.model.billing.open[&id].quotas.day < today;
                world.tally.charged_late += u64::from(is_late && used > 0);
                self.handle_finalized(receipt, used, world);
            }
            (_, outcome, _) => panic!("{request:?} was answered {outcome:?}"),
        }
    }

    fn day_index(&self, second: u32) -> usize {
        usize::from(second >= self.midnight)
    }

    /// Records that the last request was allowed, and returns the terms that applied.
    fn admit(&mut self, used: u64, world: &mut World) -> CallTerms {
        let Some(RequestId::Numbered { session, sequence }) = self.last_id else { unreachable!() };
        let Admission { second, policy } =
            world.oracle.lock().unwrap().log_times.admissions[&(session, sequence)];
        let day = self.day_index(second);
        *self.spent.entry(day).or_default() += used * price(policy);
        world.tally.allowed += 1;

        let included = self.product.included(policy);
        let quotas = Quotas { day, included, ceiling: self.product.ceiling() };
        CallTerms { quotas, price: price(policy), second }
    }

    /// Settles the call in the model, and checks that the receipt names the same parts.
    fn handle_finalized(&mut self, receipt: &Receipt, used: u64, world: &World) {
        let paid = self.model.settle(receipt.id, used);
        let parts = [paid.plan, paid.credits, paid.overage].into_iter().filter(|units| *units > 0);
        let is_right = parts.eq(receipt.paid.iter().map(|link| link.units));
        // The receipt of an idempotent replay lists no links.
        if !is_right && receipt.state == ReservationState::Closed {
            world.oracle.lock().unwrap().require(Err(format!("{receipt:?} should have {paid:?}")));
        }
    }

    fn handle_credit_result(&mut self, change: &[u8], result: &ChangeResult, world: &World) {
        let ChangeResult::Credits(outcomes) = result else { panic!("an order got {result:?}") };
        let checked = match (self.outstanding.take(), outcomes[0]) {
            (Some(Request::Grant(grant_number)), Ok(ordered)) => {
                let second = world.oracle.lock().unwrap().log_times.credit_changes[change];
                self.model.grant(grant_number, ordered, self.grant_expiry(grant_number), second)
            }
            (Some(Request::Revoke(grant_number)), Ok(ordered)) => {
                self.model.revoke(grant_number, ordered)
            }
            (request, outcome) => panic!("{request:?} was answered {outcome:?}"),
        };
        world.oracle.lock().unwrap().require(checked.map_err(|wrong| wrong.0));
    }
}

fn submit_credit_change(world: &World, node: usize, credit_change: CreditChange) -> Reply {
    // The change takes its time from its log entry.
    let changes = CreditChanges { at: 0, changes: vec![credit_change] };
    let change = Change::encode_operator(&OperatorChange::Credits(changes));
    Reply::CreditChange(
        change.to_vec(),
        world.running_node(node).cluster_node.proposals.submit_change(change),
    )
}
