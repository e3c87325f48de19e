//! The JSON handlers that release and renew permits.
//!
//! A request that passes a concurrency limit acquires a permit, whose [`PermitId`] is in the
//! response to the check. The permit counts against the limit until the caller releases it or its
//! lease expires.

use serde_json::{Value, json};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_service::ItemOutcome;

use crate::error_subject::ErrorSubject;

use super::checks::{HasDecider, ITEMS_MAX};
use super::json::{Fields, permit_id};
use super::request::HttpRequest;
use super::reservations::{lease, update_error};
use super::response::{HttpError, HttpResult, respond_json};

/// Releases permits: `{"permit": "…"}` or `{"permits": ["…", …]}`.
pub(super) async fn release<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    let mut fields = Fields::parse(&request.body)?.reject_unknown(&["permit", "permits"])?;
    let permits = match (fields.take("permit"), fields.take("permits")) {
        (Some(single), None) => vec![single],
        (None, Some(Value::Array(several))) if several.len() <= ITEMS_MAX => several,
        (None, Some(Value::Array(several))) => {
            let found = several.len();
            let message = format!("`permits` must have at most {ITEMS_MAX} items, but has {found}");
            return Err(HttpError::bad_request("TOO_MANY_ITEMS", message));
        }
        _ => {
            let message = "a release needs either a `permit`, or an array of `permits`";
            return Err(HttpError::bad_request("BAD_REQUEST", message));
        }
    };
    let ids: Vec<PermitId> = permits.iter().map(permit_id).collect::<Result<_, _>>()?;

    let mut batch = request.new_batch(port.decider());
    let items: Vec<usize> =
        ids.into_iter().map(|id| request.access.release(&mut batch, id)).collect();
    batch.decide().await;

    let units = items.into_iter().map(|item| match batch.item(item).outcome() {
        ItemOutcome::Released(units) => Ok(units),
        other => Err(update_error(&other)),
    });
    Ok(respond_json(&json!({ "units": units.sum::<Result<u64, _>>()? })))
}

/// Restarts the lease of a permit.
pub(super) async fn renew<P: HasDecider>(port: &P, request: HttpRequest) -> HttpResult {
    let mut fields = Fields::parse(&request.body)?.reject_unknown(&["permit", "lease_ms"])?;
    let id = permit_id(&fields.take("permit").unwrap_or_default())?;
    let mut batch = request.new_batch(port.decider());
    let item = request.access.renew(&mut batch, id, lease(&mut fields)?);
    batch.decide().await;
    match batch.item(item).outcome() {
        // `held` says whether the caller still has the permit. The name is part of the released
        // API.
        ItemOutcome::Renewed(left) => Ok(respond_json(&json!({
            "held": left.is_some(),
            "expires_after_ms": left.map_or(0, |left| left.get() / 1_000_000),
        }))),
        ItemOutcome::BadLease(error) => Err(HttpError::bad_request("BAD_LIMIT", error.to_string())
            .with_subject(ErrorSubject::Outcome)),
        other => Err(update_error(&other)),
    }
}
