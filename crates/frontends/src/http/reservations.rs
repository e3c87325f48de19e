//! The JSON handlers for reservations.
//!
//! A caller that does not yet know a cost reserves an estimate, such as 1,000 tokens, and may
//! extend (`prolong`) the reservation while it works. Finally it either settles at the actual cost,
//! such as 640, or cancels. These three later steps are called *follow-ups*.

use std::sync::Arc;

use hyper::StatusCode;
use serde_json::{Map, Value, json};
use tollkeeper_engine::reservation::{Amount, Meter, Receipt, ReservationId, Step};
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{Permissions, follow_up_amounts};
use tollkeeper_service::{CheckError, ItemOutcome};

use crate::error_subject::ErrorSubject;

use super::check_request::{CheckRequest, FIELDS, take_costs, unknown_meter};
use super::checks::{HasDecider, set_idempotency_key, take_idempotency_key};
use super::json::{Fields, excerpt, invalid_field};
use super::report::CheckReport;
use super::request::HttpRequest;
use super::response::{HttpError, HttpResult, respond_json};

/// Decides a check whose costs are estimates. The response is that of a check, plus a `reservation`
/// field.
pub(super) async fn reserve<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    let known = [&FIELDS[..], &["at_least", "lease_ms", "request_id"]].concat();
    let mut fields = Fields::parse(&request.body)?.reject_unknown(&known)?;
    let minimums = take_costs(&mut fields, "at_least")?;
    let lease = lease(&mut fields)?;
    let id = take_idempotency_key(&mut fields)?;
    let check = CheckRequest::from_fields(fields)?;

    let mut batch = request.new_batch(port.decider());
    let loaded = Arc::clone(batch.loaded());
    let prepared = check.prepare(&loaded.policy)?;
    let handle = prepared.handle;
    request.authorize(Permissions::CHECK, handle)?;

    let at_least =
        handle.meters().minimums(&minimums).map_err(|name| unknown_meter(handle, name))?;
    let index = batch.reserve(handle, &prepared.request(), &at_least, lease, None);
    set_idempotency_key(&mut batch, &request, handle, id.as_deref());
    batch.decide().await;

    let mut report = json!(CheckReport::new(&batch, index)?);
    let meters = handle.meters().iter().map(|meter| &**meter);
    report["reservation"] =
        batch.item(index).receipt().map(|receipt| receipt_json(receipt, meters)).into();
    Ok(respond_json(&report))
}

/// Renews a reservation's lease, and raises the reservation to the totals in `cost`.
pub(super) async fn prolong<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    let (id, mut fields) = parse(&request, &["reservation", "cost", "at_least", "lease_ms"])?;
    let named_costs = take_costs(&mut fields, "cost")?;
    let totals = amounts(&named_costs, &take_costs(&mut fields, "at_least")?)?;
    let step = Step::Prolong { id, totals, lease: lease(&mut fields)? };
    update_reservation(port, &request, step, &named_costs).await
}

/// Replaces a reservation's estimate with the actual `cost`.
pub(super) async fn settle<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    let (id, mut fields) = parse(&request, &["reservation", "cost"])?;
    let named_costs = take_costs(&mut fields, "cost")?;
    let step = Step::Settle { id, amounts: amounts(&named_costs, &[])? };
    update_reservation(port, &request, step, &named_costs).await
}

/// Ends a reservation and returns its units.
pub(super) async fn cancel<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    let (id, _) = parse(&request, &["reservation"])?;
    update_reservation(port, &request, Step::Cancel(id), &[]).await
}

fn parse(request: &HttpRequest, known: &[&str]) -> Result<(ReservationId, Fields), HttpError> {
    let mut fields = Fields::parse(&request.body)?.reject_unknown(known)?;
    let found = fields.take("reservation").unwrap_or_default();
    let id = found.as_str().and_then(|text| ReservationId::parse(text.as_bytes()));
    Ok((id.ok_or_else(|| invalid_field("reservation", &found, "32 hexadecimal digits"))?, fields))
}

pub(super) fn lease(fields: &mut Fields) -> Result<Option<Nanos>, HttpError> {
    let Some(found) = fields.take("lease_ms") else { return Ok(None) };
    let millis =
        found.as_u64().ok_or_else(|| invalid_field("lease_ms", &found, "a whole number"))?;
    Ok(Some(Nanos::from_millis(millis)))
}

fn amounts(costs: &[(String, u64)], at_least: &[(String, u64)]) -> Result<Vec<Amount>, HttpError> {
    follow_up_amounts(costs, at_least).map_err(|name| {
        let message = format!("`at_least` has `{}`, but `cost` does not", excerpt(name));
        HttpError::bad_request("BAD_COST", message)
    })
}

async fn update_reservation(
    port: &impl HasDecider,
    request: &HttpRequest,
    step: Step,
    named_costs: &[(String, u64)],
) -> HttpResult {
    let mut batch = request.new_batch(port.decider());
    let index = request.access.update_reservation(&mut batch, step);
    batch.decide().await;
    let outcome = batch.item(index).outcome();
    let ItemOutcome::Reservation(receipt) = outcome else { return Err(update_error(&outcome)) };

    let mut body = receipt_json(receipt, named_costs.iter().map(|(name, _)| &**name));
    for payment in &receipt.paid {
        // The limit may since have been removed from the policy, but the totals still have its
        // name.
        if let Some(series) =
            batch.service().state().totals().lock_head().series.get(&payment.series)
        {
            let name = series.limit.split_once('.').map_or(&*series.limit, |(name, _window)| name);
            body["paid"][name] = payment.units.into();
        }
    }
    Ok(respond_json(&body))
}

/// Returns the error for a reservation or permit operation that was not applied.
pub(super) fn update_error(outcome: &ItemOutcome<'_>) -> HttpError {
    let ItemOutcome::Failed(error) = outcome else {
        return HttpError::bad_request("INTERNAL", "nothing was changed");
    };
    let status = match error {
        CheckError::OtherApi => StatusCode::FORBIDDEN,
        _ if error.is_caller_error() => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    HttpError::new(status, error.code(), error.to_string()).with_subject(ErrorSubject::Outcome)
}

fn receipt_json<'a>(receipt: &Receipt, meters: impl Iterator<Item = &'a str>) -> Value {
    let amount =
        |name: &str| (name.into(), receipt.amount(Meter::from_name(name.as_bytes())).into());
    json!({
        "id": receipt.id.to_string(),
        "state": receipt.state.name(),
        "granted": meters.map(amount).collect::<Map<_, _>>(),
        "expires_after_ms": receipt.expires_after.get() / 1_000_000,
    })
}
