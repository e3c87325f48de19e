//! One call without its socket: the method's path and the body in, the reply or an error out.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;

use crate::engine::charge::Amend;
use crate::engine::permit::PermitId;
use crate::engine::time::Timestamp;
use crate::frontends::access::Access;
use crate::policy::{RequestPart, Rights};
use crate::service::{Author, Batch, Intent, SharedDecider};

use super::grpc::{CallError, Code, decode, frame, unframe};
use super::health;
use super::kuadrant::{self, Caller};
use super::parse::{self, DescriptorAction};
use super::proto::RateLimitRequest;
use super::reply::{self, OutcomeIndex};

pub(super) const SHOULD_RATE_LIMIT: &str =
    "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// The reply to a call.
#[derive(Debug)]
pub(super) struct CallReply {
    /// The message with its prefix.
    pub(super) body: Vec<u8>,
    /// The permit in the message. It must be released if the client does not get the reply.
    pub(super) permit: Option<PermitId>,
}

/// Answers a call from this address. A check is not performed once `late_at` has passed.
pub(super) async fn answer(
    decider: &Arc<SharedDecider>,
    access: &Access,
    from: IpAddr,
    path: &str,
    body: &Bytes,
    late_at: Option<Timestamp>,
) -> Result<CallReply, CallError> {
    if let Some(method) = path.strip_prefix(kuadrant::SERVICE) {
        let caller = Caller { decider, access, from, late_at };
        // Boxed, so that other calls do not reserve this space.
        return Ok(CallReply { body: Box::pin(caller.answer(method, body)).await?, permit: None });
    }
    match path {
        SHOULD_RATE_LIMIT => should_rate_limit(decider, access, from, body, late_at).await,
        health::CHECK => health::check(decider, body).map(|body| CallReply { body, permit: None }),
        _ => {
            let (check, watch) = (health::CHECK, health::WATCH);
            let message =
                format!("the method must be one of {SHOULD_RATE_LIMIT}, {check}, {watch}");
            Err(CallError::new(Code::Unimplemented, message))
        }
    }
}

async fn should_rate_limit(
    decider: &Arc<SharedDecider>,
    access: &Access,
    from: IpAddr,
    body: &Bytes,
    late_at: Option<Timestamp>,
) -> Result<CallReply, CallError> {
    let message: RateLimitRequest = decode(body.slice_ref(unframe(body)?))?;
    let mut batch = Batch::new(decider);
    let loaded = Arc::clone(batch.loaded());
    let call = parse::call(&message, &loaded.policy)?;
    let needed = call.descriptors.iter().map(|descriptor| match descriptor.action {
        DescriptorAction::Check | DescriptorAction::Amend(Amend::AddCost) => Rights::CHECK,
        DescriptorAction::Amend(_) => Rights::ADJUST,
        DescriptorAction::Release(_) => Rights::PERMITS,
    });
    let rates = call.descriptors.iter().filter_map(|descriptor| descriptor.rate);
    let needed = needed.chain(rates.map(|_| Rights::INLINE)).fold(Rights::NONE, Rights::union);
    access
        .check(needed, call.handle)
        .map_err(|message| CallError::new(Code::PermissionDenied, message))?;
    if needed.contains(Rights::ADJUST) {
        batch.set_author(Author { who: Arc::clone(&access.name), from });
    }
    let values: Vec<Vec<Option<&[u8]>>> =
        call.descriptors.iter().map(parse::Descriptor::values).collect();
    let parts = call.descriptors.iter().zip(&values);
    let parts: Vec<RequestPart<'_>> =
        parts.map(|(descriptor, values)| descriptor.part(values)).collect();
    let (mut checked, mut outcomes) = (Vec::new(), Vec::with_capacity(parts.len()));
    // Adjustments and releases come before the check in the batch, so the check sees their effect.
    for (descriptor, part) in call.descriptors.iter().zip(&parts) {
        outcomes.push(match descriptor.action {
            DescriptorAction::Check => {
                checked.push(*part);
                OutcomeIndex::Part(checked.len() - 1)
            }
            DescriptorAction::Amend(amend) => {
                OutcomeIndex::Request(batch.amend(call.handle, part, None, amend))
            }
            DescriptorAction::Release(permit) => OutcomeIndex::Request(batch.release(permit)),
        });
    }
    let check =
        (!checked.is_empty()).then(|| batch.check_together(call.handle, &checked, Intent::Charge));
    for (descriptor, outcome) in call.descriptors.iter().zip(&outcomes) {
        match (descriptor.rate, *outcome, check) {
            (Some(rate), OutcomeIndex::Part(part), Some(check)) => {
                batch.set_rate(check, part, rate)
            }
            (Some(rate), OutcomeIndex::Request(index), _) => batch.set_rate(index, 0, rate),
            _ => {}
        }
    }
    // Only the check has a deadline. Adjustments and releases are performed however late they are,
    // because the proxy would not send them again. So are costs that were already spent.
    if let (Some(late_at), Some(check)) = (late_at, check)
        && !call.may_charge_afterwards()
    {
        batch.set_deadline(check, late_at);
    }
    batch.decide().await;
    let (response, permit) = reply::write(&batch, call.handle, check, &outcomes)?;
    Ok(CallReply { body: frame(&response), permit })
}

/// Releases a permit whose reply the client did not get.
pub(super) async fn release(decider: &Arc<SharedDecider>, permit: PermitId) {
    let mut batch = Batch::new(decider);
    batch.release(permit);
    batch.decide().await;
}
