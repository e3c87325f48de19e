//! Kuadrant's service for token limits, `kuadrant.service.ratelimit.v1.RateLimitService`.
//! Kuadrant's RFC 0021 defines `Reserve` and `Commit`.
//!
//! The first descriptor of a call is the request. Kuadrant sends metric labels in a second
//! descriptor, which is ignored.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::quota::UNITS_MAX;
use tollkeeper_engine::reservation::{
    Amount, LIFETIME_MAX, Meter, ReservationId, ReservationState, Step,
};
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_policy::{Handle, Permissions, REQUESTS, RequestPart};
use tollkeeper_service::{Author, CheckError, Intent, ItemOutcome, RequestBatch, SharedDecider};

use crate::access::Access;

use super::grpc::{CallError, Code, decode, frame, unframe};
use super::parse;
use super::proto::{
    CommitRequest, CommitResponse, RateLimitDescriptor, RateLimitRequest, RateLimitResponse,
    ReserveRequest, ReserveResponse, WindowFormat,
};
use super::reply::{self, OutcomeIndex};

/// The common prefix of the methods' paths.
pub(super) const SERVICE: &str = "/kuadrant.service.ratelimit.v1.RateLimitService/";

pub(super) const METHODS: [&str; 4] = ["CheckRateLimit", "Report", "Reserve", "Commit"];

pub(super) struct KuadrantCall<'a> {
    pub(super) decider: &'a Arc<SharedDecider>,
    pub(super) access: &'a Access,
    pub(super) client_ip: IpAddr,
    pub(super) deadline: Option<Timestamp>,
}

#[derive(Clone, Copy)]
struct RequestWithCost<'a> {
    domain: &'a str,
    descriptors: &'a [RateLimitDescriptor],
    amount: u64,
}

impl KuadrantCall<'_> {
    pub(super) async fn dispatch(&self, method: &str, body: &Bytes) -> Result<Vec<u8>, CallError> {
        let message = body.slice_ref(unframe(body)?);
        Ok(match method {
            "CheckRateLimit" => {
                let RateLimitRequest { domain, descriptors, .. } = &decode(message)?;
                frame(&self.peek(RequestWithCost { domain, descriptors, amount: 1 }).await?)
            }
            "Report" => {
                let RateLimitRequest { domain, descriptors, hits_addend } = &decode(message)?;
                let amount = u64::from(*hits_addend).max(1);
                frame(&self.report(RequestWithCost { domain, descriptors, amount }).await?)
            }
            "Reserve" => frame(&self.reserve(&decode(message)?).await?),
            "Commit" => frame(&self.commit(&decode(message)?).await?),
            _ => {
                let message = format!("the method must be one of {}", METHODS.join(", "));
                return Err(CallError::new(Code::Unimplemented, message));
            }
        })
    }

    async fn peek(&self, request: RequestWithCost<'_>) -> Result<RateLimitResponse, CallError> {
        let decided = self.decide(request, Permissions::PEEK, |batch, handle, part| {
            batch.check(handle, &part.request, Intent::Peek)
        });
        let (batch, index) = decided.await?;
        response(&batch, request, OutcomeIndex::Part { check: index, part: 0 })
    }

    async fn report(&self, request: RequestWithCost<'_>) -> Result<RateLimitResponse, CallError> {
        let decided = self.decide(request, Permissions::ADJUST, |batch, handle, part| {
            batch.set_author(Author {
                principal: Arc::clone(&self.access.name),
                address: self.client_ip,
            });
            batch.amend(handle, part, None, Amend::Add(request.amount), None)
        });
        let (batch, index) = decided.await?;
        response(&batch, request, OutcomeIndex::Request(index))
    }

    async fn reserve(&self, message: &ReserveRequest) -> Result<ReserveResponse, CallError> {
        let ReserveRequest { domain, descriptors, amount, ttl } = message;
        // At least one unit must be available, as for `CheckRateLimit`.
        let request = RequestWithCost { domain, descriptors, amount: (*amount).max(1) };
        // Clamp an out-of-range lease, because the proxy would fail open on an error.
        let secs = ttl.map(|ttl| u64::try_from(ttl.seconds).unwrap_or(0));
        let lease = secs.map(|secs| Nanos::from_secs(secs.clamp(1, LIFETIME_MAX.as_secs_ceil())));

        let decided = self.decide(request, Permissions::CHECK, |batch, handle, part| {
            let index = batch.reserve(handle, &part.request, &[], lease, None);
            if let Some(deadline) = self.deadline {
                batch.item_mut(index).set_deadline(deadline);
            }
            index
        });
        let (batch, index) = decided.await?;

        let code =
            response(&batch, request, OutcomeIndex::Part { check: index, part: 0 })?.overall_code;
        let reservation_id = batch.item(index).receipt().map(|receipt| receipt.id.to_string());
        Ok(ReserveResponse { code, reservation_id })
    }

    /// Settles a reservation. If the reservation is unknown, charges the amount as a report.
    async fn commit(&self, message: &CommitRequest) -> Result<CommitResponse, CallError> {
        let CommitRequest { domain, descriptors, reservation_id, actual_amount } = message;
        let request =
            RequestWithCost { domain, descriptors, amount: UNITS_MAX.min(*actual_amount) };
        let state = match ReservationId::parse(reservation_id.as_bytes()) {
            Some(id) => self.settle(id, request).await?,
            None => ReservationState::Unknown,
        };
        if state == ReservationState::Unknown {
            self.report(request).await?;
        }
        Ok(CommitResponse { reservation_released: Some(state == ReservationState::Closed) })
    }

    async fn settle(
        &self,
        id: ReservationId,
        request: RequestWithCost<'_>,
    ) -> Result<ReservationState, CallError> {
        let meter = Meter::from_name(REQUESTS.as_bytes());
        let step = Step::Settle { id, amounts: vec![Amount::exactly(meter, request.amount)] };
        let decided = self.decide(request, Permissions::CHECK, |batch, _, _| {
            self.access.update_reservation(batch, step)
        });
        let (batch, index) = decided.await?;

        let state = match batch.item(index).outcome() {
            ItemOutcome::Reservation(receipt) => Ok(receipt.state),
            ItemOutcome::Failed(error @ CheckError::OtherApi) => {
                Err(CallError::new(Code::PermissionDenied, error.to_string()))
            }
            ItemOutcome::Failed(error) => Err(CallError::new(Code::Unavailable, error.to_string())),
            _ => Err(reply::outcome_mismatch()),
        };
        state.map_err(CallError::for_outcome)
    }

    /// Authorizes the call, and decides the request that `add` creates from the first descriptor.
    /// Returns the batch and the request's index.
    async fn decide(
        &self,
        request: RequestWithCost<'_>,
        required: Permissions,
        add: impl FnOnce(&mut RequestBatch, &Handle, &RequestPart<'_>) -> usize,
    ) -> Result<(RequestBatch, usize), CallError> {
        let mut batch = RequestBatch::for_client(self.decider, self.client_ip);
        let loaded = Arc::clone(batch.loaded());
        let for_api = |error: CallError| error.for_api(request.domain);
        let handle = parse::lookup_handle(request.domain, &loaded.policy).map_err(for_api)?;
        let allowed = self.access.check(required, handle);
        allowed
            .map_err(|error| for_api(CallError::new(Code::PermissionDenied, error.to_string())))?;

        let context = parse::context(self.decider, &loaded);
        let descriptor =
            parse::first_descriptor(request.descriptors, request.amount, handle, &context)
                .map_err(|error| for_api(CallError::invalid(format!("descriptors[0]: {error}"))))?;

        let index = add(&mut batch, handle, &descriptor.part(&descriptor.values()));
        if let Some(deadline) = self.deadline.filter(|_| batch.item(index).has_fallback()) {
            batch.respond_before(deadline);
        }
        batch.decide().await;
        Ok((batch, index))
    }
}

fn response(
    batch: &RequestBatch,
    request: RequestWithCost<'_>,
    outcome: OutcomeIndex,
) -> Result<RateLimitResponse, CallError> {
    let handle = parse::lookup_handle(request.domain, &batch.loaded().policy)?;
    let built = reply::build_response(batch, handle, &[outcome], WindowFormat::Unit, &mut None);
    Ok(built.map_err(CallError::for_outcome)?.0)
}
