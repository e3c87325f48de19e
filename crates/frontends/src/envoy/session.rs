//! Handles one gRPC call, independently of its socket: takes a method path and a body, and returns
//! a reply or an error.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_policy::Permissions;
use tollkeeper_service::{Author, ItemOutcome, RequestBatch, SharedDecider};

use crate::access::Access;

use super::grpc::{CallError, Code, decode, frame, unframe};
use super::kuadrant::{self, KuadrantCall};
use super::proto::{RateLimitRequest, ReserveResponse};
use super::reply::{self, OutcomeIndex};
use super::{costs, health, parse, plan, tail};

pub(super) const SHOULD_RATE_LIMIT: &str =
    "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

#[derive(Debug)]
pub(super) struct CallReply {
    /// The encoded message, including the gRPC prefix.
    pub(super) body: Vec<u8>,
    /// The permit in the message, which must be released if the client does not get the reply.
    pub(super) permit: Option<PermitId>,
    /// Whether the reply was held back for a limit's delay. A client that cancels during the delay
    /// does not count as having missed a decision.
    pub(super) was_parked: bool,
}

impl From<Vec<u8>> for CallReply {
    fn from(body: Vec<u8>) -> Self {
        Self { body, permit: None, was_parked: false }
    }
}

/// Runs the method that `path` names. A check is not charged once `deadline` has passed, and
/// stops waiting for a permit once `cancelled` completes.
pub(super) async fn dispatch(
    decider: &Arc<SharedDecider>,
    access: &Access,
    client_ip: IpAddr,
    path: &str,
    body: &Bytes,
    deadline: Option<Timestamp>,
    cancelled: impl Future<Output = ()>,
) -> Result<CallReply, CallError> {
    if let Some(method) = path.strip_prefix(kuadrant::SERVICE) {
        let call = KuadrantCall { decider, access, client_ip, deadline };
        // Boxed to keep the future small for all other calls.
        return Box::pin(call.dispatch(method, body)).await.map(CallReply::from);
    }
    match path {
        SHOULD_RATE_LIMIT => {
            should_rate_limit(decider, access, client_ip, body, deadline, cancelled).await
        }
        health::CHECK => health::check(decider, body).map(CallReply::from),
        _ => {
            let check = health::CHECK;
            let watch = health::WATCH;
            let message =
                format!("the method must be one of {SHOULD_RATE_LIMIT}, {check}, {watch}");
            Err(CallError::new(Code::Unimplemented, message))
        }
    }
}

/// Returns a framed denial for an oversized message, or `None` if the method cannot deny.
pub(super) fn deny_too_long(path: &str, error: &CallError) -> Option<Vec<u8>> {
    let denial = reply::too_long(error);
    match (path, path.strip_prefix(kuadrant::SERVICE)) {
        (SHOULD_RATE_LIMIT, _) | (_, Some("CheckRateLimit" | "Report")) => Some(frame(&denial)),
        (_, Some("Reserve")) => {
            Some(frame(&ReserveResponse { code: denial.overall_code, reservation_id: None }))
        }
        _ => None,
    }
}

async fn should_rate_limit(
    decider: &Arc<SharedDecider>,
    access: &Access,
    address: IpAddr,
    body: &Bytes,
    deadline: Option<Timestamp>,
    cancelled: impl Future<Output = ()>,
) -> Result<CallReply, CallError> {
    let message: RateLimitRequest = decode(body.slice_ref(unframe(body)?))?;
    let mut batch = RequestBatch::for_client(decider, address);
    let loaded = Arc::clone(batch.loaded());
    let context = parse::context(decider, &loaded);
    let for_api = |error: CallError| error.for_api(&message.domain);
    let mut call = parse::parse_call(&message, &loaded.policy, &context).map_err(for_api)?;
    if plan::authorize(&mut call, access).map_err(for_api)?.contains(Permissions::ADJUST) {
        batch.set_author(Author { principal: Arc::clone(&access.name), address });
    }
    if let Some(warning) = &call.warning {
        let ignored = CallError::invalid(warning).for_api(call.handle.api());
        tail::record_rejection(decider, address, SHOULD_RATE_LIMIT, &ignored);
    }

    let mut outcomes = plan::add(&mut batch, &call, access, &context, deadline);
    outcomes.resize(message.descriptors.len(), OutcomeIndex::Skipped);
    if let Some(deadline) = deadline
        && (0..batch.len()).any(|index| batch.item(index).has_fallback())
    {
        batch.respond_before(deadline);
    }

    let time_left = || deadline.map_or(Nanos::ZERO, |at| at.since(decider.cluster_time()));
    batch.decide_and_park_until(|| Some(max_delay(time_left())), cancelled).await;

    let window_format = message.window_format();
    let (response, permit) =
        reply::build_response(&batch, call.handle, &outcomes, window_format, &mut call.warning)
            .map_err(CallError::for_outcome)?;
    decider.with(|decider| {
        costs::record_checks(&decider.service, &batch, call.handle, &message, &outcomes)
    });
    if call.warning.is_some() {
        decider.count_requests(0, 1);
    }

    let was_parked = call.handle.limits().has_delays()
        && (0..batch.len()).any(|index| is_delayed(&batch, index));
    Ok(CallReply { body: frame(&response), permit, was_parked })
}

fn is_delayed(batch: &RequestBatch, index: usize) -> bool {
    let item = batch.item(index);
    match item.outcome() {
        ItemOutcome::Decided { decision, .. } => {
            decision.delay != Nanos::ZERO || item.has_waited() || item.has_provisional_denial()
        }
        _ => false,
    }
}

/// Returns how long a reply may be held back if `time_left` remains until the call's deadline.
///
/// The margin covers the decision and the return trip. With Envoy's default timeout of 20 ms, the
/// result is zero.
fn max_delay(time_left: Nanos) -> Nanos {
    Nanos::new((time_left.get() / 10 * 9).saturating_sub(Nanos::from_millis(50).get()))
}

/// Releases a permit whose reply did not reach the client.
pub(super) async fn release(decider: &Arc<SharedDecider>, permit: PermitId) {
    let mut batch = RequestBatch::new(decider);
    batch.release(permit);
    batch.decide().await;
}
