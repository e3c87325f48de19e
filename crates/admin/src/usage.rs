//! `POST /v1/usage`, which reads all counters of one subject without charging them.

use hyper::StatusCode;
use serde_json::{Map, Value};
use tollkeeper_engine::charge::Charge;
use tollkeeper_frontends::http::check_request::CheckRequest;
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{
    CounterRole, DenyingRules, Handle, Permissions, Request, Scratch, Subject, Usage, version_text,
};
use tollkeeper_service::LoadedPolicy;
use tollkeeper_service::observe::activity::ClusterResult;

use super::bodies::{LimitState, UsageReport};
use super::limit_state::reserved_units;
use super::top::redact_subject;
use super::{AdminPort, redis};

pub(super) async fn usage(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let subject = Fields::parse(&request.body)?;
    let is_redis = subject.0.get("api").is_some_and(|api| api == redis::API);
    let attributes = subject.0.get("attributes").filter(|found| !found.is_null());
    Ok(respond_json(&match attributes.unwrap_or(&Map::new().into()) {
        Value::Object(attributes) if is_redis && redis::is_visible(port, &request) => {
            redis::usage(port, &request, attributes).await?
        }
        _ => usage_report(port, &request, subject).await?,
    }))
}

pub(super) struct SubjectCounters<'l> {
    pub(super) handle: &'l Handle,
    pub(super) usage: Usage,
    rules: DenyingRules,
}

/// Resolves a subject, given by attributes or by hash, to its counters. Requires the `peek`
/// permission.
pub(super) async fn find_counters<'l>(
    port: &AdminPort,
    request: &HttpRequest,
    loaded: &'l LoadedPolicy,
    subject: Fields,
) -> Result<SubjectCounters<'l>, HttpError> {
    let mut check = CheckRequest::from_subject_fields(subject)?;
    let hash = check.take_hash()?;
    let handle = check.handle(&loaded.policy)?;
    request.authorize(Permissions::PEEK, handle)?;
    check.reject_unknown_attributes(handle)?;

    let context = loaded.context(port.service.now());
    let Some(hash) = hash else {
        let prepared = check.prepare(&loaded.policy)?;
        let usage = handle.usage(&prepared.request(), &context, &mut Scratch::default());
        let rules = handle.denying_rules(&prepared.request(), &context);
        return Ok(SubjectCounters { handle, usage, rules });
    };

    let seen = subjects_with_hash(port, request, handle, hash).await?;
    let rules = handle
        .denying_rules(&Request { values: &handle.observed_values(&seen), costs: &[] }, &context);
    Ok(SubjectCounters { handle, usage: handle.usage_of(&seen, &context), rules })
}

/// Looks up `hash` among the offenders of all nodes. Fails if none in this API has the hash.
async fn subjects_with_hash(
    port: &AdminPort,
    request: &HttpRequest,
    handle: &Handle,
    hash: u64,
) -> Result<Vec<Subject>, HttpError> {
    let ClusterResult { value, unresponsive } =
        port.service.cluster_query().find_subject(hash).await;
    let seen = value.into_iter().filter(|subject| handle.limit(subject.limit()).is_some());
    let seen: Vec<_> = seen.map(|subject| redact_subject(subject, request)).collect();
    if !seen.is_empty() {
        return Ok(seen);
    }

    if let Some(node) = unresponsive.first() {
        let message = format!("node {node} is not responding, and no other node knows this hash");
        return Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "NO_ANSWER", message));
    }
    let message = format!(
        "no current offender of `{}` has the hash {hash:016x}: query by the subject's attributes",
        handle.api()
    );
    Err(HttpError::bad_request("BAD_ATTRIBUTE", message))
}

pub(super) async fn usage_report(
    port: &AdminPort,
    request: &HttpRequest,
    subject: Fields,
) -> Result<UsageReport, HttpError> {
    let loaded = port.service.loaded_arc();
    let SubjectCounters { handle, usage, rules } =
        find_counters(port, request, &loaded, subject).await?;
    let now = port.service.now();

    let mut limits = Vec::new();
    let mut readings = Vec::new();
    for found in usage.counters.iter().cloned() {
        let limit = &handle.limits()[usize::from(found.limit)];
        // A cost of 1 shows whether one more request would fit.
        let charge = found.charge.clone().ok().map(|charge| Charge { cost: 1, ..charge });
        // If the engine refuses the read, the limit is listed without numbers.
        let reading = charge.and_then(|charge| port.service.read_counter(charge, now));
        let forecast = charge.zip(reading).map(|(charge, reading)| {
            port.service.activity().forecast(charge.key, &reading, now.time)
        });

        let state =
            LimitState::new(handle, limit, found.key, found.active_override, reading.as_ref());
        let written_off =
            charge.map_or(0, |charge| port.service.write_offs().written_off_units(&charge, now));
        let state = LimitState { reserved: reserved_units(port, charge), written_off, ..state };
        let applies = found.charge.is_ok();
        let (reason, needs) = match found.charge {
            Ok(_) => ("may apply".to_owned(), Vec::new()),
            Err(unknown) => (unknown.reason, unknown.needs),
        };
        limits.push(LimitState {
            applies,
            why: reason,
            needs,
            place: found.label,
            forecast,
            ..state
        });
        readings.push(reading);
    }

    for (state, role) in limits.iter_mut().zip(handle.limits().roles(&usage.counters, &readings)) {
        state.pays = role == CounterRole::Pays;
        state.standby = role == CounterRole::Standby;
    }
    Ok(UsageReport {
        api: handle.api().to_owned(),
        tier: usage.tier,
        account: usage.account,
        denied_by: rules.denies_all,
        may_deny: rules.may_deny,
        policy_version: version_text(loaded.policy.version()),
        limits,
    })
}
