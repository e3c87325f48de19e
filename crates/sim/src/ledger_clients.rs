//! Clients that keep their own ledger of what they were served, for comparison with the usage
//! totals.
//!
//! Requests go through the service. There is one path for each `when_unavailable` mode, one for
//! quota shares, and one for a fallback chain.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::time::{Nanos, UtcTime};
use tollkeeper_policy::{Action, Call, Handle, Request, RequestPart, Scratch, Waiting};
use tollkeeper_service::{
    Intent, ItemOutcome, RawIdempotencyKey, RequestBatch, Service, SharedDecider,
};

use super::invariants::ledger::{FinalResponse, LedgerEntry};
use super::random::Random;
use super::world::World;

pub(super) const POLICY: &str = "
[api.bill.limit]
local   = { on = '/local', per = ['user'], calendar = '60/day', keep = '9day' }
deny    = { on = '/deny', per = ['user'], calendar = '900/day', keep = '9day', when_unavailable = 'deny' }
allow   = { on = '/allow', per = ['user'], calendar = '900/day', keep = '9day', when_unavailable = 'allow' }
memory  = { on = '/memory', per = ['user'], calendar = '90000/day', keep = '9day', answer = 'memory' }
plan    = { on = '/chain', per = ['user'], calendar = '9/day', keep = '9day', otherwise = 'overage' }
overage = { per = ['user'], calendar = '20/day', keep = '9day' }
";

pub(super) const PATHS: [&str; 5] = ["/local", "/deny", "/allow", "/memory", "/chain"];

/// A customer, named after how it sends requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum User {
    /// Makes one attempt, without an idempotency key.
    ShortDeadline,
    /// Makes one attempt, without an idempotency key.
    NoDeadline,
    /// Retries an error with the same idempotency key, for up to three attempts. Sometimes requests
    /// a refund.
    Retrying,
    /// Also repeats each allowed request once, as if the response had been lost.
    Replaying,
}

pub(super) const USERS: [User; 4] =
    [User::ShortDeadline, User::NoDeadline, User::Retrying, User::Replaying];

struct PendingRequest {
    /// The request's index in the ledger, which is also its idempotency key.
    number: usize,
    attempts: u64,
    /// The node, call time and reply of the current attempt.
    in_flight: Option<(usize, u64, oneshot::Receiver<Option<Verdict>>)>,
}

pub(super) struct LedgerClients {
    random: Random,
    pending: Vec<PendingRequest>,
    pub(super) ledger: Vec<LedgerEntry>,
    /// Whether nodes run out of memory at times. Nodes then drop idempotency keys, so clients send
    /// none.
    pub(super) has_memory_pressure: bool,
}

impl LedgerClients {
    pub(super) fn new(random: Random) -> Self {
        Self { random, pending: Vec::new(), ledger: Vec::new(), has_memory_pressure: false }
    }

    pub(super) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        if may_send && world.tick > 500 && self.random.chance_per_mille(100) {
            self.start_request(world.wall_time());
        }
        let mut pending_requests = core::mem::take(&mut self.pending);
        pending_requests.retain_mut(|request| self.advance(world, request));
        self.pending = pending_requests;
    }

    fn start_request(&mut self, now: UtcTime) {
        let path = self.random.pick(&PATHS).unwrap();
        let users: &[User] = if self.has_memory_pressure {
            &[User::ShortDeadline, User::NoDeadline]
        } else {
            &USERS
        };
        let user = self.random.pick(users).unwrap();
        let units = self.random.between(1, 9) as i64;
        let mut entry = LedgerEntry {
            path,
            user,
            units,
            charged_at: None,
            sent_at: now,
            replied_at: now,
            response: FinalResponse::Unknown,
            is_contradicted: false,
        };
        let first = self
            .ledger
            .iter()
            .find(|old| (old.path, old.user, old.response) == (path, user, FinalResponse::Allowed));
        if let (Some(first), "/deny" | "/local", User::Retrying) = (first, path, user)
            && units < 3
        {
            entry = LedgerEntry { units: -units, charged_at: Some(first.sent_at), ..entry };
        }
        self.pending.push(PendingRequest {
            number: self.ledger.len(),
            attempts: 0,
            in_flight: None,
        });
        self.ledger.push(entry);
    }

    /// Polls the current attempt or sends the next. Returns false once the request is finished.
    fn advance(&mut self, world: &mut World, request: &mut PendingRequest) -> bool {
        let entry = &mut self.ledger[request.number];
        let Some((node, called_at, receiver)) = &mut request.in_flight else {
            let node =
                world.random_running_node(&mut self.random).filter(|node| world.is_serving(*node));
            if let Some(node) =
                node.filter(|_| request.attempts == 0 || self.random.chance_per_mille(30))
            {
                let (sender, receiver) = oneshot::channel();
                let answer =
                    send_attempt(Arc::clone(&world.enter(node).decider), *entry, request.number);
                world.running_node(node).spawn(async move { _ = sender.send(answer.await) });
                request.attempts += 1;
                request.in_flight = Some((node, world.nanos(), receiver));
            }
            return true;
        };

        let answer = receiver.try_recv();
        match answer {
            Err(TryRecvError::Empty) => return true,
            Ok(Some(verdict)) => {
                world.record_decision(*node, *called_at);
                world.tally.allowed += u64::from(verdict == Verdict::Allow);
                world.tally.denied += u64::from(verdict == Verdict::Deny);
            }
            Ok(None) | Err(TryRecvError::Closed) => world.tally.unknown += 1,
        }
        request.in_flight = None;
        let was_served = entry.response == FinalResponse::Allowed;
        entry.replied_at = world.wall_time();
        entry.is_contradicted = was_served && answer == Ok(Some(Verdict::Deny));
        entry.response = match answer {
            _ if was_served => FinalResponse::Allowed,
            Ok(Some(Verdict::Allow)) => FinalResponse::Allowed,
            Ok(_) => FinalResponse::Denied,
            Err(_) => FinalResponse::Unknown,
        };
        match (entry.user, answer) {
            (User::ShortDeadline | User::NoDeadline, _) => false,
            (User::Replaying, Ok(Some(Verdict::Allow))) => !was_served,
            (_, Ok(Some(_))) => false,
            // Keep retrying after an allow. Otherwise no node could know whether the caller
            // received the allow, and a gap would be justified.
            (_, Ok(None)) => request.attempts < 3 || entry.units < 0 || was_served,
            (_, Err(_)) => true,
        }
    }
}

fn with_request<R>(
    handle: &Handle,
    path: &str,
    user: User,
    cost: u64,
    f: impl FnOnce(Request<'_>) -> R,
) -> R {
    let user = format!("{user:?}");
    let mut values = vec![None; handle.slots().len()];
    for (name, value) in [("method", "GET"), ("path", path), ("user", &user)] {
        values[handle.slot(name).unwrap()] = Some(value.as_bytes());
    }
    f(Request { values: &values, costs: &[cost] })
}

pub(super) fn resolve_charges(service: &Service, path: &str, user: User) -> Vec<Charge> {
    let loaded = service.loaded();
    let handle = loaded.policy.find_handle("bill", None).unwrap();
    let context = loaded.context(service.now());
    let mut charges = Vec::new();
    with_request(handle, path, user, 1, |request| {
        let call = Call::new(request, Action::Check(Waiting::NONE));
        handle
            .resolve(call, &context, &mut Scratch::default(), &mut charges, &mut Vec::new())
            .unwrap()
    });
    charges
}

/// Sends one attempt. Returns `None` for an error response.
async fn send_attempt(
    decider: Arc<SharedDecider>,
    entry: LedgerEntry,
    number: usize,
) -> Option<Verdict> {
    let mut batch = RequestBatch::new(&decider);
    let loaded = Arc::clone(batch.loaded());
    let handle = loaded.policy.find_handle("bill", None).unwrap();
    let refund = batch.service().idempotency().adjustment(entry.units, entry.charged_at).ok()?;
    let index =
        with_request(handle, entry.path, entry.user, entry.units.unsigned_abs(), |request| {
            match entry.units {
                ..0 => {
                    batch.amend(handle, &RequestPart { request, limits: None }, None, refund, None)
                }
                0.. => batch.check(handle, &request, Intent::Charge),
            }
        });
    if matches!(entry.user, User::Retrying | User::Replaying) {
        batch.set_last_idempotency_key(
            handle,
            RawIdempotencyKey { principal: "gateway", text: &number.to_le_bytes() },
        );
    }
    if entry.user != User::NoDeadline {
        batch.respond_before(decider.cluster_time().after(Nanos::from_millis(80)));
    }
    batch.decide().await;
    match batch.item(index).outcome() {
        ItemOutcome::Decided { decision, .. } => Some(decision.verdict),
        ItemOutcome::FailedOpen(_) | ItemOutcome::Amended(..) => Some(Verdict::Allow),
        _ => None,
    }
}
