//! Customers of a split chain whose refunds race with a node's corrections.
//!
//! Each customer makes two calls and gets one refund. The second call has a deadline that the log
//! often misses, so its node responds without the log, and must correct the log afterwards.
//! [`crate::invariants::refunds`] compares the totals with what the customer was told.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_cluster::change::Change;
use tollkeeper_engine::billing::credits::{CreditChange, NewGrant};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::time::{Nanos, UtcTime};
use tollkeeper_policy::{
    Action, CreditChanges, Handle, OperatorChange, Request, RequestPart, Scratch, Waiting,
};
use tollkeeper_service::{
    Intent, ItemOutcome, RawIdempotencyKey, RequestBatch, Service, SharedDecider,
};

use super::invariants::refunds::{ByLink, RefundLedger};
use super::random::Random;
use super::world::World;

const PLAN_UNITS: u64 = 10;
const MIDDLE_UNITS: u64 = 4;
const LINKS: [&str; 3] = ["plan", "middle", "overage"];

/// The maximum number of customers that are active at once.
const ACTIVE_MAX: usize = 8;

/// Returns one API for each [`Race`]. With `has_credits`, the middle link is a prepaid balance.
pub(super) fn policy(has_credits: bool) -> String {
    let middle = if has_credits {
        "prepaid = true".to_owned()
    } else {
        format!("calendar = '{MIDDLE_UNITS}/day'")
    };
    let plan = format!("calendar.route = {{ '/paid' = '{PLAN_UNITS}/day', '/free' = '0/day' }}");
    let api = |race: Race, when_unavailable: &str| {
        let name = race.api();
        let common = format!("per = ['user'], when_unavailable = '{when_unavailable}'");
        format!(
            "[api.{name}.limit]\n\
             plan = {{ {common}, {plan}, otherwise = 'middle', split = true }}\n\
             middle = {{ {common}, {middle}, keep = '9day', otherwise = 'overage' }}\n\
             overage = {{ {common}, calendar = '100/day', keep = '9day' }}\n"
        )
    };
    api(Race::Correction, "deny") + &api(Race::LateCharge, "local")
}

/// What a customer's refund may overtake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Race {
    /// The correction of the second call, which was denied. The first call is refunded.
    Correction,
    /// The late charge of the second call, which was allowed locally. That call is refunded.
    LateCharge,
}

impl Race {
    fn api(self) -> &'static str {
        match self {
            Self::Correction => "denied",
            Self::LateCharge => "late",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Account {
    number: usize,
    pub(super) race: Race,
    /// Whether the plan includes nothing, and so has no total.
    is_free: bool,
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Grant,
    First { units: u64 },
    Second { units: u64, deadline: Nanos, has_key: bool },
    Refund { units: u64, charged_at: UtcTime, names_middle: bool },
}

enum Response {
    /// What each link has paid, or has refunded.
    Applied {
        parts: ByLink,
        is_exact: bool,
    },
    Rejected,
}

struct PendingCall {
    call: Call,
    due_tick: u64,
    sent_at: UtcTime,
    reply: Option<oneshot::Receiver<Response>>,
}

pub(super) struct Customer {
    pub(super) account: Account,
    pub(super) ledger: RefundLedger,
    pending: Vec<PendingCall>,
    /// Whether the log has decided the first call, and no units of the plan are left.
    is_plan_exhausted: bool,
}

pub(super) struct RefundClients {
    random: Random,
    has_credits: bool,
    active: Vec<Customer>,
    pub(super) finished: Vec<Customer>,
}

impl RefundClients {
    pub(super) fn new(random: Random, has_credits: bool) -> Self {
        Self { random, has_credits, active: Vec::new(), finished: Vec::new() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.active.is_empty()
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        if may_send
            && self.active.len() < ACTIVE_MAX
            && self.random.chance_per_mille(20)
            && world.has_time()
        {
            self.add_customer(world);
        }
        for customer in &mut self.active {
            customer.step(world, &mut self.random);
        }
        self.finished.extend(self.active.extract_if(.., |customer| customer.pending.is_empty()));
    }

    fn add_customer(&mut self, world: &World) {
        let account = Account {
            number: self.active.len() + self.finished.len(),
            race: self.random.pick(&[Race::Correction, Race::LateCharge]).unwrap(),
            is_free: self.random.chance_per_mille(300),
        };
        let ledger = RefundLedger::new(world.wall_time());
        let mut customer =
            Customer { account, ledger, pending: Vec::new(), is_plan_exhausted: false };
        let call =
            if self.has_credits { Call::Grant } else { account.first_call(&mut self.random) };
        customer.schedule(call, world.tick);
        self.active.push(customer);
    }
}

impl Customer {
    fn schedule(&mut self, call: Call, due_tick: u64) {
        self.pending.push(PendingCall { call, due_tick, sent_at: UtcTime::default(), reply: None });
    }

    fn step(&mut self, world: &World, random: &mut Random) {
        for mut pending in core::mem::take(&mut self.pending) {
            match pending.reply.as_mut().map(oneshot::Receiver::try_recv) {
                None => {
                    if world.tick >= pending.due_tick {
                        pending.sent_at = world.wall_time();
                        pending.reply = self.account.send(pending.call, world, random);
                    }
                    self.pending.push(pending);
                }
                Some(Err(TryRecvError::Empty)) => self.pending.push(pending),
                Some(response) => {
                    self.ledger.ended_at = world.wall_time();
                    self.handle_response(&pending, response.ok(), world.tick, random);
                }
            }
        }
    }

    /// Records a response, and schedules the calls that follow. `response` is `None` if the node
    /// has crashed.
    fn handle_response(
        &mut self,
        pending: &PendingCall,
        response: Option<Response>,
        tick: u64,
        random: &mut Random,
    ) {
        let charged_at = pending.sent_at;
        match (pending.call, response) {
            (Call::Grant, Some(Response::Applied { .. })) => {
                self.schedule(self.account.first_call(random), tick);
            }
            (Call::First { units }, Some(Response::Applied { parts, is_exact })) => {
                self.ledger.record_call(parts);
                self.is_plan_exhausted = is_exact && units >= self.account.included();
                let deadline = Nanos::from_millis(random.between(1, 30));
                let has_key = random.chance_per_mille(500);
                self.schedule(
                    Call::Second { units: random.between(3, 12), deadline, has_key },
                    tick,
                );
                if self.account.race == Race::Correction {
                    let units = random.between(1, units);
                    let refund = Call::Refund { units, charged_at, names_middle: false };
                    self.schedule(refund, tick + random.below(10));
                }
            }
            (Call::Second { units, .. }, Some(Response::Applied { parts, .. })) => {
                if self.account.race == Race::Correction {
                    return self.ledger.record_call(parts);
                }
                self.ledger.record_call_to_refund(parts);
                let names_middle =
                    self.is_plan_exhausted && parts[0] == 0 && random.chance_per_mille(500);
                self.schedule(Call::Refund { units, charged_at, names_middle }, tick);
            }
            (Call::Second { .. }, Some(Response::Rejected)) => self.ledger.has_denial = true,
            (Call::Refund { units, .. }, Some(Response::Applied { parts, .. })) => {
                self.ledger.record_refund(units, parts);
            }
            // Grants and refunds are idempotent, and are retried until they succeed.
            (Call::Grant | Call::Refund { .. }, _) => self.schedule(pending.call, tick + 30),
            (Call::First { .. }, Some(Response::Rejected)) => {}
            (Call::First { .. } | Call::Second { .. }, None) => self.ledger.is_unknown = true,
        }
    }
}

impl Account {
    fn included(self) -> u64 {
        if self.is_free { 0 } else { PLAN_UNITS }
    }

    /// Returns a call that leaves little or nothing of the plan and the middle link.
    fn first_call(self, random: &mut Random) -> Call {
        let most = self.included() + MIDDLE_UNITS;
        Call::First { units: most - random.pick(&[0, 0, 2, 4, 6]).unwrap().min(most - 1) }
    }

    fn with_request<R>(self, handle: &Handle, cost: u64, f: impl FnOnce(Request<'_>) -> R) -> R {
        let user = self.number.to_string();
        let path = if self.is_free { "/free" } else { "/paid" };
        let mut values = vec![None; handle.slots().len()];
        for (name, value) in [("method", "GET"), ("path", path), ("user", &user)] {
            values[handle.slot(name).unwrap()] = Some(value.as_bytes());
        }
        f(Request { values: &values, costs: &[cost] })
    }

    pub(super) fn resolve_links(self, service: &Service) -> Vec<Charge> {
        let loaded = service.loaded();
        let handle = loaded.policy.find_handle(self.race.api(), None).unwrap();
        let context = loaded.context(service.now());
        let mut links = Vec::new();
        self.with_request(handle, 1, |request| {
            let call = tollkeeper_policy::Call::new(request, Action::Check(Waiting::NONE));
            handle
                .resolve(call, &context, &mut Scratch::default(), &mut links, &mut Vec::new())
                .unwrap()
        });
        links
    }

    /// Sends `call` to a random node. Returns `None` if that node is not serving.
    fn send(
        self,
        call: Call,
        world: &World,
        random: &mut Random,
    ) -> Option<oneshot::Receiver<Response>> {
        let node = world.random_running_node(random).filter(|node| world.is_serving(*node))?;
        let process = world.enter(node);
        let (sender, receiver) = oneshot::channel();
        if let Call::Grant = call {
            let change = self.encode_grant(process.host.service());
            let reply = process.cluster_node.proposals.submit_change(change);
            process.spawn(async move {
                if let Ok(Ok(Ok(_))) = reply.await {
                    _ = sender.send(Response::Applied { parts: [0; 3], is_exact: true });
                }
            });
        } else {
            let response = self.decide(call, Arc::clone(&process.decider));
            process.spawn(
                async move { _ = sender.send(response.await.unwrap_or(Response::Rejected)) },
            );
        }
        Some(receiver)
    }

    fn encode_grant(self, service: &Service) -> bytes::Bytes {
        let balance = self.resolve_links(service)[1];
        let grant = NewGrant {
            series: service.state().totals().series_of(balance.limit).unwrap(),
            key: balance.key,
            name: Box::default(),
            id: self.number.to_string().into(),
            amount: MIDDLE_UNITS,
            used: 0,
            debt: 0,
            expires_at: None,
            reason: Box::default(),
        };
        let changes = CreditChanges { at: 0, changes: vec![CreditChange::Grant(grant)] };
        Change::encode_operator(&OperatorChange::Credits(changes))
    }

    /// Sends a check or a refund through the service. Returns `None` for a denial or an error.
    async fn decide(self, call: Call, decider: Arc<SharedDecider>) -> Option<Response> {
        let mut batch = RequestBatch::new(&decider);
        let loaded = Arc::clone(batch.loaded());
        let handle = loaded.policy.find_handle(self.race.api(), None).unwrap();
        let index = match call {
            Call::Grant => unreachable!("a grant is an operator change"),
            Call::First { units } | Call::Second { units, .. } => {
                self.with_request(handle, units, |request| {
                    batch.check(handle, &request, Intent::Charge)
                })
            }
            Call::Refund { units, charged_at, names_middle } => {
                let by = -units.cast_signed();
                let refund = batch.service().idempotency().adjustment(by, Some(charged_at)).ok()?;
                let limit = handle.limits().named(LINKS[1]).next().filter(|_| names_middle);
                self.with_request(handle, units, |request| {
                    batch.amend(handle, &RequestPart { request, limits: None }, limit, refund, None)
                })
            }
        };
        let is_refund = matches!(call, Call::Refund { .. });
        if is_refund || matches!(call, Call::Second { has_key: true, .. }) {
            let text = format!("{}-{is_refund}", self.number);
            let key = RawIdempotencyKey { principal: "shop", text: text.as_bytes() };
            batch.set_last_idempotency_key(handle, key);
        }
        if let Call::Second { deadline, .. } = call {
            batch.respond_before(decider.cluster_time().after(deadline));
        }
        batch.decide().await;

        let item = batch.item(index);
        let mut parts = [0; 3];
        match item.outcome() {
            ItemOutcome::Decided { decision, readings, .. }
                if decision.verdict == Verdict::Allow =>
            {
                for (part, reading) in parts.iter_mut().zip(readings) {
                    *part = if reading.is_payer() { reading.cost } else { 0 };
                }
            }
            ItemOutcome::Amended(..) => {
                for (limit, change) in item.changes(handle)? {
                    let name = limit.qualified_name();
                    let rank = LINKS.iter().position(|link| name.contains(link)).unwrap();
                    parts[rank] = change.posting.map_or(0, |posting| posting.units.unsigned_abs());
                }
            }
            _ => return None,
        }
        Some(Response::Applied { parts, is_exact: item.fallback_cause().is_none() })
    }
}
