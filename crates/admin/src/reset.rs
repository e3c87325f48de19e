//! `POST /v1/reset`, which resets one of the counters that `usage` shows.

use std::sync::Arc;

use serde_json::Value;
use tollkeeper_engine::charge::Amend;
use tollkeeper_frontends::http::checks;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::HttpResult;
use tollkeeper_policy::HASH;
use tollkeeper_policy::maxima::REASON_BYTES_MAX;
use tollkeeper_service::RequestBatch;

use super::AdminPort;
use super::input::{invalid_request, parse_fields, reject_null_attributes};
use super::usage::{SubjectCounters, find_counters};

/// Takes the body of `/v1/usage`, plus the `limit` and `place` of one entry in its response, and a
/// `reason`.
pub(super) async fn reset(port: &AdminPort, request: HttpRequest) -> HttpResult {
    const FIELDS: [&str; 7] = ["api", "method", "path", "attributes", "limit", "place", "reason"];
    let mut fields = parse_fields(&request, &FIELDS)?;
    let name = fields.take_required_text("limit")?;
    let place = fields.take_text("place")?;
    let reason = fields.take_required_text("reason")?;
    let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
    // Without any attribute, the counter would be one that customers share.
    if let Some(Value::Object(attributes)) = fields.0.get("attributes")
        && attributes.values().all(Value::is_null)
    {
        reject_null_attributes(attributes)?;
    }

    let mut batch = RequestBatch::new(&port.decider);
    let loaded = Arc::clone(batch.loaded());
    let SubjectCounters { handle: api, usage, .. } =
        find_counters(port, &request, &loaded, fields).await?;
    let counter = usage.counters.into_iter().filter(|used| used.label == place).find_map(|used| {
        let limit = api.limits().get(usize::from(used.limit))?;
        Some((limit, used.charge.ok().filter(|_| limit.qualified_name() == name)?))
    });
    let Some((limit, charge)) = counter else {
        return Err(invalid_request(format!(
            "no matching counter for limit `{}`; `tollkeeper usage` lists the subject's counters",
            excerpt(&name)
        )));
    };

    let reading = port.service.read_counter(charge, port.service.now());
    let before =
        reading.map(|reading| format!("{} of {} left", reading.remaining(), reading.limit()));
    let target = format!(
        "counter of {}.{name} {HASH}={:016x}",
        api.api(),
        limit.keys.subject_hash(charge.key)
    );
    let item = batch.amend_inline(charge, Amend::Set(0), None);
    let after = format!("asked to reset, reason {}", tollkeeper_policy::printable_quoted(reason));

    // Audit first, because the client may disconnect while the cluster applies the reset.
    request.audit(&port.service, target, before.unwrap_or_default(), after);
    checks::amend(batch, api, &[item]).await
}
