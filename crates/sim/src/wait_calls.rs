//! The policy of the `Waits` scenario, and its callers' calls into the service.
//!
//! These functions take the place of the frontends' sockets and codecs. The service does the waiting.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{Action, Call, Handle, Request, Scratch, Waiting};
use tollkeeper_service::{
    Attempt, CheckError, Intent, ItemOutcome, PermitWaits, RequestBatch, Service, SharedDecider,
    Ticket, WaitBound,
};

use super::limits::LEASE;
use super::random::Random;

/// A binary client's timeout for one request.
pub(super) const ATTEMPT_TICKS: u64 = 100;

/// The highest limit of any policy version.
pub(super) const PERMITS_MAX: u64 = 5;

/// A policy version whose lease and delay outlast a run.
pub(super) const STEADY_POLICY: u64 = 1000;

/// What a policy version says about the limit `slots`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) permits: u64,
    pub(super) has_delay: bool,
    pub(super) delay_ticks: u64,
    lease: Nanos,
    /// Whether the API has a further attribute, which changes the layout of its handle.
    has_org: bool,
}

impl Settings {
    pub(super) fn for_version(version: u64) -> Self {
        let first =
            Self { permits: 3, has_delay: true, delay_ticks: 1500, lease: LEASE, has_org: false };
        match version % 6 {
            _ if version == STEADY_POLICY => {
                Self { delay_ticks: 60_000, lease: Nanos::from_secs(60), ..first }
            }
            2 => Self { permits: PERMITS_MAX, ..first },
            3 => Self { permits: 2, ..first },
            4 => Self { has_delay: false, ..first },
            0 => Self { has_org: true, ..first },
            _ => first,
        }
    }

    /// Returns the policy. The limits `once` and `tries` have a counter per check, which shows how
    /// often the log charged that check.
    pub(super) fn policy(self) -> String {
        let Self { permits, has_delay, delay_ticks, lease, has_org } = self;
        let delay = if has_delay { format!(", delay = '{delay_ticks}ms'") } else { String::new() };
        let lease = lease.get() / 1_000_000;
        let window = "fixed = '9999/day', align = 'first'";
        let org =
            if has_org { format!("org = {{ per = ['org'], {window} }}") } else { String::new() };
        format!(
            "[api.work.limit]\n\
             slots = {{ per = ['team'], concurrent = {permits}, lease = '{lease}ms'{delay} }}\n\
             once = {{ per = ['request'], {window} }}\n\
             tries = {{ on = '/tries', per = ['request'], {window}, charge = 'always' }}\n\
             {org}\n"
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frontend {
    Http,
    Envoy,
    Binary,
}

/// A check, and the behavior of its caller.
#[derive(Clone, Copy, Debug)]
pub(super) struct Check {
    pub(super) number: u64,
    pub(super) frontend: Frontend,
    pub(super) cost: u64,
    /// Whether the check also charges the limit `tries`.
    pub(super) counts_denials: bool,
    /// The node's `--http-hold`, or Envoy's timeout.
    pub(super) timeout_ticks: u64,
    pub(super) leaves_after: Option<u64>,
    /// How long the caller holds its permit.
    pub(super) work_ticks: u64,
}

impl Check {
    pub(super) fn random(random: &mut Random) -> Self {
        let frontends = [Frontend::Http, Frontend::Envoy, Frontend::Binary, Frontend::Binary];
        Self {
            number: 0,
            frontend: random.pick(&frontends).unwrap(),
            cost: if random.chance_per_mille(150) { 2 } else { 1 },
            counts_denials: random.chance_per_mille(200),
            timeout_ticks: random.pick(&[300, 5000, 5000]).unwrap(),
            leaves_after: random.chance_per_mille(250).then(|| random.between(1, 300)),
            // Some callers outlive their leases.
            work_ticks: if random.chance_per_mille(30) { 500 } else { random.between(5, 70) },
        }
    }

    /// Returns for how many ticks the node knows the caller to wait.
    pub(super) fn max_wait(self) -> u64 {
        match self.frontend {
            Frontend::Http => self.timeout_ticks,
            Frontend::Envoy => self.timeout_ticks / 10 * 9 - 50,
            Frontend::Binary => u64::MAX,
        }
    }

    fn with_request<R>(self, handle: &Handle, f: impl FnOnce(&Request<'_>) -> R) -> R {
        let (path, number) =
            (if self.counts_denials { "/tries" } else { "/" }, self.number.to_string());
        let mut values = vec![None; handle.slots().len()];
        for (name, value) in
            [("method", "GET"), ("path", path), ("team", "t"), ("org", "o"), ("request", &number)]
        {
            handle.slot(name).into_iter().for_each(|slot| values[slot] = Some(value.as_bytes()));
        }
        f(&Request { values: &values, costs: &[self.cost] })
    }

    /// Returns the check's charge on the limit `name`.
    pub(super) fn charge(self, service: &Service, name: &str) -> Option<Charge> {
        let (loaded, mut charges) = (service.loaded(), Vec::new());
        let (handle, context) =
            (loaded.policy.find_handle("work", None).unwrap(), loaded.context(service.now()));
        self.with_request(handle, |request| {
            let scratch = &mut Scratch::default();
            let call = Call::new(*request, Action::Check(Waiting::NONE));
            handle.resolve(call, &context, scratch, &mut charges, &mut Vec::new()).unwrap()
        });
        charges.into_iter().find(|charge| &handle.limit(charge.limit).unwrap().name[..] == name)
    }

    /// Reads the check's counter of the limit `name` from the node's table.
    pub(super) fn used(self, service: &Service, name: &str) -> Option<u64> {
        Some(service.read_counter(self.charge(service, name)?, service.now())?.used())
    }

    fn batch(self, decider: &Arc<SharedDecider>, intent: Intent) -> RequestBatch {
        let mut batch = RequestBatch::new(decider);
        let loaded = Arc::clone(batch.loaded());
        let handle = loaded.policy.find_handle("work", None).unwrap();
        self.with_request(handle, |request| batch.check(handle, request, intent));
        batch
    }
}

pub(super) enum Reply {
    Decided(Decided),
    Failed {
        error: CheckError,
        has_waited: bool,
    },
    /// A provisional denial in the binary protocol, with the connection's state.
    Provisional(Ticket, PermitWaits),
    /// The response to WAIT.
    Wait {
        is_ready: bool,
        waits: PermitWaits,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Decided {
    pub(super) verdict: Verdict,
    pub(super) permit: Option<PermitId>,
    /// False if the check fell back or failed open.
    pub(super) is_exact: bool,
    /// True if an Envoy caller left the queue.
    pub(super) is_provisional: bool,
    pub(super) is_replay: bool,
    pub(super) is_from_log: bool,
    pub(super) has_waited: bool,
    pub(super) policy: u64,
}

fn reply(batch: &RequestBatch) -> Reply {
    let (item, has_waited) = (batch.item(0), batch.item(0).has_waited());
    let (verdict, permit, is_exact) = match item.outcome() {
        ItemOutcome::Decided { decision, .. } => {
            let permit = decision.permit.map(|permit| permit.id);
            (decision.verdict, permit, item.fallback_cause().is_none())
        }
        ItemOutcome::FailedOpen(_) => (Verdict::Allow, None, false),
        ItemOutcome::Failed(error) => return Reply::Failed { error, has_waited },
        other => panic!("a check has the outcome {other:?}"),
    };
    Reply::Decided(Decided {
        verdict,
        permit,
        is_exact,
        is_provisional: item.has_provisional_denial(),
        is_replay: item.is_replay(),
        is_from_log: item.log_position().is_some(),
        has_waited,
        policy: batch.loaded().origin.parse().unwrap(),
    })
}

pub(super) async fn http(decider: Arc<SharedDecider>, check: Check) -> Reply {
    let mut batch = check.batch(&decider, Intent::Charge);
    batch.decide_and_park(|| Some(Nanos::from_millis(check.max_wait()))).await;
    reply(&batch)
}

pub(super) async fn envoy(decider: Arc<SharedDecider>, check: Check) -> Reply {
    let mut batch = check.batch(&decider, Intent::Charge);
    let deadline = decider.cluster_time().after(Nanos::from_millis(check.timeout_ticks));
    batch.item_mut(0).set_deadline(deadline);
    batch.respond_before(deadline);
    let cancelled = async {
        match check.leaves_after {
            Some(ticks) => sleep(Duration::from_millis(ticks)).await,
            None => pending().await,
        }
    };
    batch.decide_and_park_until(|| Some(Nanos::from_millis(check.max_wait())), cancelled).await;
    reply(&batch)
}

/// Serves a CHECK that is sent now. `resumed` is the ticket in the frame, and `waits` belongs to the
/// connection.
pub(super) fn binary_check(
    decider: &Arc<SharedDecider>,
    check: Check,
    id: RequestId,
    attempt: Attempt,
    resumed: Option<Ticket>,
    mut waits: PermitWaits,
) -> impl Future<Output = Reply> + Send + use<> {
    let (decider, timeout) = (Arc::clone(decider), Nanos::from_millis(ATTEMPT_TICKS));
    let deadline = decider.cluster_time().after(timeout);
    async move {
        let mut batch = check.batch(&decider, Intent::ChargeOnce(id));
        let (service, bound) = (batch.service(), WaitBound::Remote { timeout: Some(timeout) });
        waits.begin_attempt(&service, &mut batch, 0, resumed, bound, decider.cluster_time());
        batch.item_mut(0).set_attempt(attempt);
        batch.item_mut(0).set_deadline(deadline);
        batch.item_mut(0).tie_to_connection();
        batch.respond_before(deadline);
        batch.decide().await;

        match waits.end_attempt(&service, batch.item(0), batch.loaded(), bound) {
            Some(ticket) => Reply::Provisional(ticket, waits),
            None => reply(&batch),
        }
    }
}

pub(super) async fn binary_wait(ticket: Ticket, mut waits: PermitWaits) -> Reply {
    let is_ready = match waits.hold(ticket, Nanos::from_millis(ATTEMPT_TICKS)) {
        Some(ready) => ready.await,
        None => true,
    };
    Reply::Wait { is_ready, waits }
}
