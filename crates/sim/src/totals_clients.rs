//! The clients of the totals scenario, which use every operation that changes a usage total.
//!
//! Each client retries its operations on the limit `paid` until the outcome is known, so it knows
//! exactly what that total must be. It also uses a fallback chain, and calls the service for
//! `fast`, which has quota shares, and `loose`, which has local fallback.

use std::sync::Arc;

use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_engine::batch::{Command, CommandBatch, Operands, Outcome, Outcomes};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::reservation::{
    Amount, Meter, ReservationId, ReservationTerms, Step, UnsettledAction,
};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::{Now, SECOND, Timestamp, UtcTime};
use tollkeeper_policy::{Action, Call, Handle, Request, Scratch, Waiting};
use tollkeeper_service::{Intent, ItemOutcome, RequestBatch, Service};

use super::clients::{ReplyReceiver, Tally};
use super::random::Random;
use super::world::World;

/// Returns policy `number`. The quota of `paid`, and whether `loose` keeps totals, vary with the
/// number.
pub(super) fn policy(number: u64) -> String {
    let (quota, keep) = (5040 - number % 2 * 5000, "keep = '3660day'");
    let loose = if number.is_multiple_of(3) { "" } else { keep };
    format!(
        "[api.till]\nlog_attrs = ['user']\n\
         [api.till.limit.paid]\non = '/paid'\nper = ['user']\ncalendar = '{quota}/day'\n{keep}\n\
         [api.till.limit.fast]\non = '/fast'\nper = ['user']\ncalendar = '100000/day'\n{keep}\n\
         answer = 'memory'\nwhen_unavailable = 'deny'\n\
         [api.till.limit.loose]\non = '/loose'\nper = ['user']\ncalendar = '60/day'\n{loose}\n\
         [api.till.limit.first]\non = '/chain'\nper = ['user']\ncalendar = '30/day'\n{keep}\notherwise = 'bought'\n\
         [api.till.limit.bought]\nper = ['user']\nlevel = 40\notherwise = 'extra'\n\
         [api.till.limit.extra]\ncalendar = '90/day'\n{keep}\n"
    )
}

#[derive(Clone, Debug)]
enum Operation {
    OpenSession,
    Check(u64),
    Amend(Amend, u64),
    Reserve(u64),
    CheckChain(u64),
    ReserveChain(u64),
    /// Ends a reservation, which changes the expected total by the given units.
    Finalize(Step, i64),
}

pub(super) struct TotalsClient {
    pub(super) number: usize,
    random: Random,
    last_id: Option<RequestId>,
    outstanding: Option<Operation>,
    /// The node, its boot count, the call time and the reply.
    pending: Option<(usize, u64, u64, ReplyReceiver)>,
    next_at: u64,
    /// The timestamp and cost of the last allowed check, unless it has been refunded.
    refundable: Option<(Timestamp, u64)>,
    /// The units that the limit `paid` must have, over all days.
    pub(super) expected_total: i64,
}

fn with_request<R>(till: &Handle, path: &str, user: usize, f: impl FnOnce(&Request<'_>) -> R) -> R {
    let (user, mut values) = (user.to_string(), vec![None; till.slots().len()]);
    for (name, value) in [("method", "GET"), ("path", path), ("user", &user)] {
        till.slot(name).into_iter().for_each(|slot| values[slot] = Some(value.as_bytes()));
    }
    f(&Request { values: &values, costs: &[] })
}

pub(super) fn resolve_charge(service: &Service, path: &str, user: usize, now: Now) -> Charge {
    resolve_charges(service, path, user, now)[0]
}

pub(super) fn resolve_charges(service: &Service, path: &str, user: usize, now: Now) -> Vec<Charge> {
    let (loaded, mut charges) = (service.loaded(), Vec::new());
    let (till, context) = (loaded.policy.find_handle("till", None).unwrap(), loaded.context(now));
    with_request(till, path, user, |request| {
        let call = Call::new(*request, Action::Check(Waiting::NONE));
        till.resolve(call, &context, &mut Scratch::default(), &mut charges, &mut Vec::new())
            .unwrap()
    });
    charges
}

pub(super) fn reserve(units: u64, charges: usize) -> Step {
    let terms = vec![ReservationTerms::plain(0, 1, UnsettledAction::Kept); charges];
    Step::Reserve { amounts: vec![Amount::exactly(Meter(1), units)], terms, lease: None }
}

/// Returns the step that settles a reservation, or cancels it if nothing was used.
pub(super) fn final_step(id: ReservationId, used: u64) -> Step {
    let settle = Step::Settle { id, amounts: vec![Amount::exactly(Meter(1), used)] };
    if used == 0 { Step::Cancel(id) } else { settle }
}

impl TotalsClient {
    pub(super) fn new(number: usize, random: Random) -> Self {
        let (last_id, outstanding, pending, refundable) = Default::default();
        Self {
            number,
            random,
            last_id,
            outstanding,
            pending,
            next_at: 100,
            refundable,
            expected_total: 0,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.outstanding.is_none()
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        if may_send && self.random.chance_per_mille(40) {
            self.call_service(world);
        }
        if let Some((node, boot, called_at, answer)) = &mut self.pending {
            match answer.try_recv() {
                Err(TryRecvError::Empty) if world.boot(*node) == *boot => return,
                Ok(Ok(applied)) => {
                    world.record_decision(*node, *called_at);
                    self.on_reply(&applied.outcomes, &mut world.tally);
                }
                _ => world.tally.unknown += 1,
            }
            (self.pending, self.next_at) = (None, world.tick + self.random.between(1, 40));
        }
        let node =
            world.random_running_node(&mut self.random).filter(|_| world.tick >= self.next_at);
        let Some((node, now)) = node.and_then(|node| Some((node, world.running_node(node).now()?)))
        else {
            return;
        };
        if may_send && self.is_done() {
            self.outstanding = Some(self.choose_operation(now));
        }
        if let Some(operation) = &self.outstanding {
            let batch = self.build_batch(operation, world.running_node(node).host.service(), now);
            let answer = world.submit(node, &batch, world.policy_at(node));
            self.pending = Some((node, world.boot(node), world.nanos(), answer));
        }
    }

    /// Sends a check through the service, which may decide it from a share or locally.
    fn call_service(&mut self, world: &World) {
        let node = world.random_running_node(&mut self.random);
        let Some(node) = node.filter(|node| world.running_node(*node).now().is_some()) else {
            return;
        };
        let (up, oracle, user) = (world.enter(node), Arc::clone(&world.oracle), self.number);
        let path = self.random.pick(&["/fast", "/fast", "/loose"]).unwrap();
        let mut batch = RequestBatch::new(&up.decider);
        let loaded = Arc::clone(batch.loaded());
        let till = loaded.policy.find_handle("till", None).unwrap();
        let index =
            with_request(till, path, user, |request| batch.check(till, request, Intent::Charge));
        oracle.lock().unwrap().totals.fast_requested += i64::from(path == "/fast");
        up.spawn(async move {
            batch.decide().await;
            let ItemOutcome::Decided { decision, .. } = batch.item(index).outcome() else { return };
            let totals = &mut oracle.lock().unwrap().totals;
            totals.fast_allowed += i64::from(path == "/fast" && decision.verdict == Verdict::Allow);
        });
    }

    fn choose_operation(&mut self, now: Now) -> Operation {
        let Some(id) = &mut self.last_id else { return Operation::OpenSession };
        *id = id.next_in_session();
        let units = self.random.between(1, 9);
        match (self.random.below(14), self.refundable) {
            (0, _) => Operation::Amend(Amend::Add(units), 0),
            (1, _) => Operation::Amend(Amend::Set(units - 1), 0),
            (2, Some((charged_at, units))) => {
                self.refundable = None;
                Operation::Amend(Amend::refund(units, charged_at), 0)
            }
            (3, _) => {
                let utc = UtcTime::from_nanos(now.calendar().as_nanos() - 14 * 3600 * SECOND);
                Operation::Amend(Amend::Late(Now::new(now.time, utc).into()), units)
            }
            (4..=6, _) => Operation::Reserve(units - 1),
            (10 | 11, _) => Operation::CheckChain(units),
            (12 | 13, _) => Operation::ReserveChain(units),
            _ => Operation::Check(units),
        }
    }

    fn build_batch(&self, operation: &Operation, service: &Service, now: Now) -> CommandBatch {
        let (mut batch, id) = (CommandBatch::default(), self.last_id);
        let mut push = |command, cost, now| {
            let charges = &[Charge { cost, ..resolve_charge(service, "/paid", self.number, now) }];
            batch.push(command, Operands { charges, ..Operands::default() });
        };
        match *operation {
            Operation::OpenSession => {
                batch.commands.push(Command::OpenSession { owner: self.number as u64 })
            }
            Operation::Check(cost) => push(Command::Check { charges: 1, id }, cost, now),
            Operation::Amend(amend, cost) => {
                let then =
                    if let Amend::Late(at) = amend { Now::new(now.time, at.calendar) } else { now };
                push(Command::Amend { charges: 1, amend, id }, cost, then);
            }
            Operation::Reserve(units) => {
                batch.charges.push(resolve_charge(service, "/paid", self.number, now));
                batch.commands.push(Command::Reservation { charges: 1, id });
                batch.steps.push(reserve(units, 1));
            }
            Operation::CheckChain(cost) | Operation::ReserveChain(cost) => {
                let links = resolve_charges(service, "/chain", self.number, now);
                batch.charges.extend(links.into_iter().map(|link| Charge { cost, ..link }));
                if let Operation::CheckChain(_) = operation {
                    batch.commands.push(Command::Check { charges: 3, id });
                } else {
                    batch.commands.push(Command::Reservation { charges: 3, id });
                    batch.steps.push(reserve(cost, 3));
                }
            }
            Operation::Finalize(ref step, _) => {
                batch.commands.push(Command::Reservation { charges: 0, id: None });
                batch.steps.push(step.clone());
            }
        }
        batch
    }

    fn on_reply(&mut self, outcomes: &Outcomes, tally: &mut Tally) {
        if let Outcome::Decided(decision) = outcomes.list[0] {
            tally.allowed += u64::from(decision.verdict == Verdict::Allow);
            tally.denied += u64::from(decision.verdict == Verdict::Deny);
        }
        let Some(operation) = self.outstanding.take() else { return };
        self.expected_total += match (&operation, outcomes.list[0], outcomes.receipt(0)) {
            (_, Outcome::SessionOpened(session), _) => {
                self.last_id = Some(RequestId::Numbered { session, sequence: 0 });
                0
            }
            (_, Outcome::Refused(_), _) => return self.outstanding = Some(operation),
            (_, Outcome::Decided(decision), _) if decision.verdict == Verdict::Deny => 0,
            (Operation::Check(cost), outcome, _) => {
                if let Outcome::Decided(decision) = outcome {
                    self.refundable = Some((decision.now.time, *cost));
                }
                *cost as i64
            }
            (Operation::Amend(Amend::Add(units), _), ..) => *units as i64,
            (Operation::Amend(Amend::Refund { units, .. }, _), ..) => -(*units as i64),
            (Operation::Amend(_, cost), ..) => *cost as i64,
            (Operation::Reserve(estimate), _, Some(receipt)) => {
                let used = self.random.below(12);
                let step = final_step(receipt.id, used);
                self.outstanding = Some(Operation::Finalize(step, used as i64 - *estimate as i64));
                *estimate as i64
            }
            (Operation::CheckChain(_), ..) => 0,
            (Operation::ReserveChain(estimate), _, Some(receipt)) => {
                let step = final_step(receipt.id, self.random.below(estimate + 1));
                self.outstanding = Some(Operation::Finalize(step, 0));
                0
            }
            (Operation::Finalize(_, more), ..) => *more,
            (operation, outcome, _) => panic!("{operation:?} was answered {outcome:?}"),
        };
    }
}
