//! The clients of the outage scenario, which exercise local fallback.
//!
//! Requests go through the service, under a real policy. The load is open-loop: a new request does
//! not wait for earlier ones. Callers differ in their deadlines and in how they retry.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{Action, Handle, Request, RequestPart, Scratch, Waiting};
use tollkeeper_service::{Attempt, Intent, ItemOutcome, RequestBatch, Service, SharedDecider};

use super::invariants::local_fallback::{Call, CallResponse, Caller, DecidedBy, Route};
use super::random::Random;
use super::world::World;

/// The limit `once` has a counter per request, which shows how often the log charged that request.
pub(super) const POLICY: &str = "
[api.shop.limit]
once    = { on = ['/bucket', '/sliding', '/fixed', '/day', '/tiny'], per = ['request'], calendar = '9/day' }
bucket  = { on = '/bucket', per = ['user'], bucket = '6/s burst 6' }
sliding = { on = '/sliding', per = ['user'], sliding = '6/s' }
fixed   = { on = '/fixed', per = ['user'], fixed = '6/s' }
day     = { on = '/day', per = ['user'], calendar = '30/day' }
job     = { on = '/day', per = ['user'], concurrent = 1000, lease = '10s' }
tiny    = { on = '/tiny', per = ['user'], calendar = '3/day' }
memory  = { on = '/memory', per = ['user'], sliding = '16/s', answer = 'memory' }
";

const LEGACY_ATTEMPTS: u64 = 8;

/// How many attempts of a retrying client require an exact decision.
const EXACT_ATTEMPTS: u64 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientBehavior {
    /// Makes one attempt without an idempotency key, with a deadline in milliseconds.
    Gateway(u64),
    /// Makes one attempt without an idempotency key or a deadline.
    NoDeadline,
    /// An older released client, which retries a fail-open response with the same idempotency key.
    Legacy,
    /// Retries with an idempotency key, and accepts a local decision only on its last attempt.
    Retrying,
    /// Resets a counter.
    Operator,
}

struct PendingRequest {
    call: Call,
    behavior: ClientBehavior,
    attempts: u64,
    /// The node, its boot count and the reply of the current attempt.
    in_flight: Option<(usize, u64, oneshot::Receiver<CallResponse>)>,
}

pub(super) struct FallbackClients {
    random: Random,
    session: Option<u64>,
    pending_session: Option<oneshot::Receiver<Option<u64>>>,
    requests: u64,
    /// The sequence number of the last idempotency key.
    sequence: u64,
    /// The node that gets most requests for a while, as it would from a gateway.
    preferred_node: usize,
    pending: Vec<PendingRequest>,
}

impl FallbackClients {
    pub(super) fn new(random: Random) -> Self {
        let (session, pending_session, pending) = (None, None, Vec::new());
        Self {
            random,
            session,
            pending_session,
            requests: 0,
            sequence: 0,
            preferred_node: 0,
            pending,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        if world.tick.is_multiple_of(300) && self.random.chance_per_mille(400) {
            self.preferred_node = world.random_running_node(&mut self.random).unwrap_or_default();
        }
        if self.session.is_none() {
            self.open_session(world);
        } else if may_send {
            due_requests(world.tick)
                .into_iter()
                .for_each(|(route, user)| self.start_request(route, user));
        }
        let mut pending_requests = core::mem::take(&mut self.pending);
        pending_requests.retain_mut(|request| self.advance(world, request));
        self.pending = pending_requests;
    }

    /// Picks a running node. Returns `None` if that node would not have opened its ports yet.
    fn pick_node(&mut self, world: &World, is_sticky: bool) -> Option<usize> {
        let node = world.random_running_node(&mut self.random)?;
        let node = if is_sticky && world.is_running(self.preferred_node) {
            self.preferred_node
        } else {
            node
        };
        world.running_node(node).now().map(|_| node)
    }

    fn open_session(&mut self, world: &World) {
        match self.pending_session.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => {}
            Some(opened) => (self.session, self.pending_session) = (opened.ok().flatten(), None),
            None => {
                let Some(node) = self.pick_node(world, false) else { return };
                let (mut batch, (sender, receiver)) =
                    (RequestBatch::new(&world.running_node(node).decider), oneshot::channel());
                world.running_node(node).spawn(async move {
                    let index = batch.open_session(1);
                    batch.decide().await;
                    let opened =
                        if let ItemOutcome::SessionOpened(name) = batch.item(index).outcome() {
                            Some(name)
                        } else {
                            None
                        };
                    let _ = sender.send(opened);
                });
                self.pending_session = Some(receiver);
            }
        }
    }

    fn start_request(&mut self, route: Route, user: Caller) {
        let behaviors = [
            ClientBehavior::Gateway(20),
            ClientBehavior::Gateway(250),
            ClientBehavior::NoDeadline,
            ClientBehavior::Legacy,
            ClientBehavior::Retrying,
        ];
        let behavior = match user {
            Caller::Operator => ClientBehavior::Operator,
            Caller::ResetTarget | Caller::Bursting(_) => behaviors[0],
            _ => self.random.pick(&behaviors).unwrap(),
        };
        let has_id = matches!(behavior, ClientBehavior::Legacy | ClientBehavior::Retrying);
        (self.requests, self.sequence) = (self.requests + 1, self.sequence + u64::from(has_id));
        let id = self
            .session
            .filter(|_| has_id)
            .map(|session| RequestId::Numbered { session, sequence: self.sequence });
        self.pending.push(PendingRequest {
            call: Call::new(self.requests, route, user, id),
            behavior,
            attempts: 0,
            in_flight: None,
        });
    }

    /// Polls the current attempt or sends the next. Returns false once the request is finished.
    fn advance(&mut self, world: &mut World, request: &mut PendingRequest) -> bool {
        if let Some((node, boot, receiver)) = &mut request.in_flight {
            let answer = match receiver.try_recv() {
                Err(TryRecvError::Empty) if world.boot(*node) == *boot => return true,
                answer => answer
                    .unwrap_or(CallResponse { verdict: None, decided_by: DecidedBy::Undecided }),
            };
            let is_final = match (request.behavior, answer.decided_by, answer.verdict) {
                (
                    ClientBehavior::Legacy,
                    DecidedBy::LocalFallback | DecidedBy::Undecided,
                    None | Some(Verdict::Allow),
                ) => request.attempts == LEGACY_ATTEMPTS,
                (ClientBehavior::Retrying, _, None) => request.attempts > EXACT_ATTEMPTS,
                _ => true,
            };
            request.call.is_last_attempt = request.behavior != ClientBehavior::Legacy;
            world.record_response(&request.call, (*node, *boot), answer, is_final);
            request.in_flight = None;
            return !is_final;
        }
        let is_sticky =
            matches!(request.call.user, Caller::Bursting(_)) || self.random.chance_per_mille(700);
        let Some(node) = self.pick_node(world, is_sticky) else { return request.attempts > 0 };
        request.attempts += 1;
        let (attempt, millis) = match request.behavior {
            ClientBehavior::Gateway(millis) => (Attempt::Unmarked, Some(millis)),
            ClientBehavior::Retrying if request.attempts > EXACT_ATTEMPTS => {
                (Attempt::Last, Some(60))
            }
            ClientBehavior::Retrying => (Attempt::NotLast, Some(60)),
            _ => (Attempt::Unmarked, None),
        };
        let (up, (sender, receiver)) = (world.enter(node), oneshot::channel());
        request.call.record_attempt(
            up.host.service(),
            world.nanos(),
            up.cluster_node.proposals.has_caught_up(),
        );
        world.oracle.lock().unwrap().local_fallback.on_call(&request.call);
        let answer = send_attempt(Arc::clone(&up.decider), request.call.clone(), attempt, millis);
        up.spawn(async move { _ = sender.send(answer.await) });
        request.in_flight = Some((node, world.boot(node), receiver));
        true
    }
}

/// Returns the requests that start at `tick`.
fn due_requests(tick: u64) -> Vec<(Route, Caller)> {
    let mut due = Vec::new();
    for (offset, route) in (0..).zip([Route::Bucket, Route::Sliding, Route::Fixed, Route::Day]) {
        let time = tick + 13 * offset;
        due.extend(time.is_multiple_of(55).then_some((route, Caller::Greedy)));
        // A third of the quota. For the daily limit, that is ten requests in the whole run.
        let is_due = time.is_multiple_of(500) && (route != Route::Day || tick <= 5_000);
        due.extend(is_due.then_some((route, Caller::Modest)));
    }
    due.extend(tick.is_multiple_of(70).then_some((Route::Tiny, Caller::ResetTarget)));
    due.extend(tick.is_multiple_of(900).then_some((Route::Tiny, Caller::Operator)));
    let is_bursting = tick % 600 < 120 && tick.is_multiple_of(6);
    due.extend(is_bursting.then_some((Route::Memory, Caller::Bursting(tick / 600))));
    due
}

fn with_request<R>(handle: &Handle, call: &Call, f: impl FnOnce(Request<'_>) -> R) -> R {
    let user = if call.user == Caller::Operator { Caller::ResetTarget } else { call.user };
    let path = format!("/{:?}", call.route).to_lowercase();
    let (user, number) = (format!("{user:?}"), call.number.to_string());
    let mut values = vec![None; handle.slots().len()];
    for (name, value) in [("method", "GET"), ("path", &path), ("user", &user), ("request", &number)]
    {
        handle.slot(name).into_iter().for_each(|slot| values[slot] = Some(value.as_bytes()));
    }
    f(Request { values: &values, costs: &[] })
}

/// Returns the call's charges on the limit `once` and on its route's limit.
pub(super) fn resolve_charges(service: &Service, call: &Call) -> [Option<Charge>; 2] {
    let (loaded, mut charges) = (service.loaded(), Vec::new());
    let (handle, context) =
        (loaded.policy.find_handle("shop", None).unwrap(), loaded.context(service.now()));
    with_request(handle, call, |request| {
        let call = tollkeeper_policy::Call::new(request, Action::Check(Waiting::NONE));
        handle
            .resolve(call, &context, &mut Scratch::default(), &mut charges, &mut Vec::new())
            .unwrap()
    });
    ["once".to_owned(), format!("{:?}", call.route).to_lowercase()].map(|name| {
        charges.iter().copied().find(|charge| handle.limit(charge.limit).unwrap().name[..] == name)
    })
}

async fn send_attempt(
    decider: Arc<SharedDecider>,
    call: Call,
    attempt: Attempt,
    millis: Option<u64>,
) -> CallResponse {
    let mut batch = RequestBatch::new(&decider);
    let loaded = Arc::clone(batch.loaded());
    let handle = loaded.policy.find_handle("shop", None).unwrap();
    let index = with_request(handle, &call, |request| match call.user {
        Caller::Operator => {
            let limit = handle.limits().named("tiny").next();
            batch.amend(handle, &RequestPart { request, limits: None }, limit, Amend::Set(0), None)
        }
        _ => batch.check(handle, &request, call.id.map_or(Intent::Charge, Intent::ChargeOnce)),
    });
    batch.item_mut(index).set_attempt(attempt);
    if let Some(millis) = millis {
        let deadline = decider.cluster_time().after(Nanos::from_millis(millis));
        batch.item_mut(index).set_deadline(deadline);
        batch.respond_before(deadline);
    }
    batch.decide().await;
    let verdict = match batch.item(index).outcome() {
        ItemOutcome::Decided { decision, .. } => Some(decision.verdict),
        ItemOutcome::FailedOpen(_) => Some(Verdict::Allow),
        _ => None,
    };
    let decided_by = match batch.item(index).outcome() {
        ItemOutcome::Decided { .. } if batch.item(index).fallback_cause().is_some() => {
            DecidedBy::LocalFallback
        }
        ItemOutcome::Decided { .. } if batch.item(index).is_from_share() => DecidedBy::Share,
        ItemOutcome::Decided { .. } => DecidedBy::Log,
        _ => DecidedBy::Undecided,
    };
    CallResponse { verdict, decided_by }
}
