//! Converts the outcomes of a call into a `RateLimitResponse`: a status per descriptor, plus the
//! policy's headers, the body and the dynamic metadata. No I/O.

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::decision::{Decision, Reading, Retry, Verdict, binding_index};
use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{Nanos, SECOND};
use tollkeeper_policy::{Handle, RenderedReply, RuleEffect, window_secs};
use tollkeeper_service::{CheckError, ItemOutcome, PartOutcome, RequestBatch};

use super::grpc::{self, CallError};
use super::proto::{
    DescriptorStatus, Duration, HeaderValue, RateLimit, RateLimitResponse, ResponseCode,
    StringStruct, UInt32Value, UNITS, Unit, WindowFormat,
};

/// The location of a descriptor's outcome in the request batch.
#[derive(Clone, Copy, Debug)]
pub(super) enum OutcomeIndex {
    /// One part of the check at index `check`.
    Part { check: usize, part: usize },
    /// The index of an adjustment or a permit release.
    Request(usize),
    /// The descriptor produced no request.
    Skipped,
}

/// Builds the response, and returns it with the permit that its metadata contains, if any.
///
/// If the call contains a check, a failed adjustment does not fail the call. The failure is stored
/// in `warning` instead, unless a warning is already set.
pub(super) fn build_response(
    batch: &RequestBatch,
    handle: &Handle,
    outcomes: &[OutcomeIndex],
    window_format: WindowFormat,
    warning: &mut Option<String>,
) -> Result<(RateLimitResponse, Option<PermitId>), CallError> {
    let mut response =
        RateLimitResponse { overall_code: ResponseCode::Ok as i32, ..RateLimitResponse::default() };
    let check = deciding_check(batch, outcomes);
    response.statuses.reserve_exact(outcomes.len());
    for outcome in outcomes {
        response.statuses.push(match *outcome {
            OutcomeIndex::Part { check, part } => {
                part_status(batch, check, part, handle, window_format)
            }
            OutcomeIndex::Request(index) => match batch.item(index).outcome() {
                ItemOutcome::Amended(..) | ItemOutcome::Released(_) => ok(),
                ItemOutcome::Failed(problem) if check.is_some() => {
                    warning.get_or_insert_with(|| describe(problem, handle));
                    ok()
                }
                ItemOutcome::Failed(problem) => {
                    return Err(caller_error(problem, handle).unwrap_or_else(|| {
                        let message = problem.describe(handle, missing_attribute_hint);
                        CallError::new(grpc::Code::Unavailable, message)
                    }));
                }
                _ => return Err(outcome_mismatch()),
            },
            OutcomeIndex::Skipped => ok(),
        });
    }

    let mut permit = None;
    let mut metadata_fields = None;
    let mut error = None;
    if let Some(index) = check {
        let (verdict, decision, problem) = match batch.item(index).outcome() {
            ItemOutcome::Decided { decision, .. } => {
                (decision.verdict, Some(decision), batch.item(index).fallback_allow_cause())
            }
            ItemOutcome::FailedOpen(CheckError::Undecided(SubmitError::DeadlineExceeded))
            | ItemOutcome::Failed(CheckError::Undecided(SubmitError::DeadlineExceeded)) => {
                return Err(CallError::deadline_exceeded());
            }
            ItemOutcome::FailedOpen(problem) => (Verdict::Allow, None, Some(problem)),
            // Deny even if the caller is at fault, as with an excessive cost. A gRPC error would
            // make the proxy fail open.
            ItemOutcome::Failed(problem) => (Verdict::Deny, None, Some(problem)),
            _ => return Err(outcome_mismatch()),
        };
        if verdict == Verdict::Deny {
            response.overall_code = ResponseCode::OverLimit as i32;
        }

        let mut rendered = RenderedReply::default();
        batch.render(index, &mut rendered).ok_or_else(outcome_mismatch)?;
        response.response_headers_to_add = headers(handle, &rendered);
        response.raw_body = rendered.body().unwrap_or_default().as_bytes().to_vec();

        permit = decision.and_then(|decision| decision.permit).map(|permit| permit.id);
        metadata_fields = Some(metadata(batch, index, handle, verdict, decision, &rendered));
        error = problem.map(|problem| describe(problem, handle));
        error = error.map(|text| {
            if decision.is_some() { CheckError::to_fallback_message(&text) } else { text }
        });
    }

    if let Some(error) = error.as_ref().or(warning.as_ref()) {
        metadata_fields.get_or_insert_default().put("error", error);
    }
    response.dynamic_metadata = metadata_fields.map(StringStruct::into_bytes);
    Ok((response, permit))
}

/// Returns the index of the check that determines the overall code, headers and body.
///
/// A call with very many limits is split into several checks, which are ranked by [`Precedence`].
fn deciding_check(batch: &RequestBatch, outcomes: &[OutcomeIndex]) -> Option<usize> {
    let mut checks = outcomes.iter().filter_map(|outcome| match *outcome {
        OutcomeIndex::Part { check, part: 0 } => Some(check),
        _ => None,
    });
    if outcomes.len() == 1 {
        return checks.next();
    }
    checks.min_by_key(|check| match batch.item(*check).outcome() {
        ItemOutcome::Decided { decision, .. } if decision.verdict == Verdict::Deny => {
            Precedence::Denied
        }
        ItemOutcome::Decided { decision, .. } if decision.permit.is_some() => Precedence::HasPermit,
        ItemOutcome::Decided { .. } | ItemOutcome::FailedOpen(_) => Precedence::Allowed,
        _ => Precedence::Failed,
    })
}

/// The priority of a check's outcome in determining the response, highest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Denied,
    Failed,
    HasPermit,
    Allowed,
}

fn describe(error: CheckError, handle: &Handle) -> String {
    format!("{} {}", error.code(), error.describe(handle, missing_attribute_hint))
}

/// Returns the denial for a call whose message exceeds the maximum size.
pub(super) fn too_long(error: &CallError) -> RateLimitResponse {
    let mut metadata_fields = StringStruct::default();
    metadata_fields.put("decision", "deny");
    metadata_fields.put("status", "400");
    metadata_fields.put("error", &format!("TOO_LARGE {}", error.message));
    RateLimitResponse {
        overall_code: ResponseCode::OverLimit as i32,
        dynamic_metadata: Some(metadata_fields.into_bytes()),
        ..RateLimitResponse::default()
    }
}

/// Returns the error for an outcome of the wrong kind for its request, which indicates a bug.
pub(super) fn outcome_mismatch() -> CallError {
    CallError::new(grpc::Code::Unavailable, "the call was not decided")
}

/// Converts `error` to a gRPC error, or returns `None` if the caller is not at fault.
fn caller_error(error: CheckError, handle: &Handle) -> Option<CallError> {
    if let CheckError::OtherApi = error {
        return Some(CallError::new(grpc::Code::PermissionDenied, error.to_string()));
    }
    error
        .is_caller_error()
        .then(|| CallError::invalid(error.describe(handle, missing_attribute_hint)))
}

fn missing_attribute_hint(attribute: &str) -> String {
    format!("send an entry `{attribute}` in the descriptor")
}

fn headers(handle: &Handle, rendered: &RenderedReply) -> Vec<HeaderValue> {
    let content_type = rendered.content_type().map(|content_type| ("Content-Type", content_type));
    handle
        .headers(rendered)
        .chain(content_type)
        // HTTP/2 requires lower-case header names.
        .map(|(name, value)| HeaderValue {
            key: name.to_ascii_lowercase(),
            value: value.to_owned(),
        })
        .collect()
}

/// Builds the dynamic metadata, which the proxy can log, or send back when the request completes.
/// Only an allowed request has `admitted`, `report` and `permit`.
fn metadata(
    batch: &RequestBatch,
    index: usize,
    handle: &Handle,
    verdict: Verdict,
    decision: Option<&Decision>,
    rendered: &RenderedReply,
) -> StringStruct {
    let mut metadata_fields = StringStruct::default();
    metadata_fields.put("decision", if verdict == Verdict::Allow { "allow" } else { "deny" });
    match rendered.status() {
        200 => metadata_fields.put("status", "200"),
        status => metadata_fields.put("status", &status.to_string()),
    }
    if verdict == Verdict::Allow {
        metadata_fields.put("admitted", "true");
        if handle.counts_reports() {
            metadata_fields.put("report", "true");
        }
    }

    if let Some(limit) = decision.and_then(|decision| binding_limit(batch, index, handle, decision))
    {
        metadata_fields.put("limit", &limit);
    }
    if let ItemOutcome::Decided { decision, readings, limits } = batch.item(index).outcome()
        && let payers @ [_, ..] =
            &handle.limits().payers(limits, decision, readings).collect::<Vec<_>>()[..]
    {
        metadata_fields.put("paid_by", &payers.join(","));
    }
    if let Some(permit) = decision.and_then(|decision| decision.permit) {
        metadata_fields.put("permit", &permit.id.to_string());
    }
    metadata_fields
}

fn binding_limit(
    batch: &RequestBatch,
    index: usize,
    handle: &Handle,
    decision: &Decision,
) -> Option<String> {
    let ItemOutcome::Decided { limits, .. } = batch.item(index).outcome() else { return None };
    let limit = *limits.get(decision.binding?)?;
    handle.limits().get(usize::from(limit)).map(|limit| limit.qualified_name())
}

/// Returns the status of a descriptor that matches no limit, or passes without a decision.
fn ok() -> DescriptorStatus {
    DescriptorStatus { code: ResponseCode::Ok as i32, ..DescriptorStatus::default() }
}

/// Returns the status of a denied descriptor that has no limit to show.
fn over_limit() -> DescriptorStatus {
    DescriptorStatus { code: ResponseCode::OverLimit as i32, ..DescriptorStatus::default() }
}

fn part_status(
    batch: &RequestBatch,
    index: usize,
    part: usize,
    handle: &Handle,
    window_format: WindowFormat,
) -> DescriptorStatus {
    match batch.part(index, part) {
        PartOutcome::Decided { rule: Some(RuleEffect::Deny), .. } => over_limit(),
        PartOutcome::Decided { rule: Some(RuleEffect::Bypass), .. } => {
            DescriptorStatus { limit_remaining: u32::MAX, ..ok() }
        }
        PartOutcome::Decided { readings, limits, rule: None } => {
            let binding = binding_among(readings, batch.item(index).outcome());
            status(handle, limits, readings, binding, window_format)
        }
        PartOutcome::Undecided => match batch.item(index).outcome() {
            ItemOutcome::FailedOpen(_) => ok(),
            _ => over_limit(),
        },
    }
}

/// Returns the position of the check's binding limit in `descriptor_readings`, if it is there.
///
/// In a split chain, the binding limit cannot be derived from the readings alone.
/// `descriptor_readings` must be a subslice of the check's readings.
fn binding_among(descriptor_readings: &[Reading], check: ItemOutcome<'_>) -> Option<usize> {
    let ItemOutcome::Decided { decision, readings, .. } = check else { return None };
    descriptor_readings.element_offset(readings.get(decision.binding?)?)
}

/// Returns a descriptor's status, which shows its binding limit. `known_binding` is the index of
/// that limit, if the decision names it.
fn status(
    handle: &Handle,
    limits: &[u16],
    readings: &[Reading],
    known_binding: Option<usize>,
    window_format: WindowFormat,
) -> DescriptorStatus {
    let passes = readings.iter().all(Reading::passes);
    let verdict = if passes { Verdict::Allow } else { Verdict::Deny };
    // A limit in shadow mode never binds. If all limits are in shadow mode, show the first.
    let index = known_binding.or_else(|| binding_index(verdict, readings)).unwrap_or(0);
    let Some(reading) = readings.get(index) else { return ok() };
    let Some(limit) = limits.get(index) else {
        return ok();
    };

    let mut status = if passes { ok() } else { over_limit() };
    if reading.remaining() == UNLIMITED {
        status.limit_remaining = u32::MAX;
        return status;
    }

    let limit = handle.limits().get(usize::from(*limit));
    status.limit_remaining = to_u32(reading.remaining());
    let (unit, multiplier) = window(&reading.quota, window_format);
    status.current_limit = Some(RateLimit {
        requests_per_unit: to_u32(reading.limit()),
        unit: unit as i32,
        unit_multiplier: (multiplier > 1).then_some(UInt32Value { value: multiplier }),
        name: limit.map(|limit| limit.qualified_name()).unwrap_or_default(),
    });

    let span = match reading.retry() {
        Retry::Now => reading.refilled_after(),
        Retry::After(span) => Some(span),
        Retry::OnOthers(span) => span,
        Retry::Never => None,
    };
    status.duration_until_reset = span.map(ceil_seconds);
    status
}

/// Rounds up to whole seconds. Envoy truncates fractions, so the client would otherwise retry too
/// early and be denied again.
fn ceil_seconds(span: Nanos) -> Duration {
    Duration { seconds: i64::try_from(span.as_secs_ceil()).unwrap_or(i64::MAX) }
}

fn to_u32(units: u64) -> u32 {
    u32::try_from(units).unwrap_or(u32::MAX)
}

/// Returns the largest unit and its multiplier that exactly equal the quota's full refill time. The
/// unit is [`Unit::Unknown`] if `format` cannot express that time.
fn window(quota: &Quota, format: WindowFormat) -> (Unit, u32) {
    let multiplier_max = match format {
        WindowFormat::Unit => 1,
        WindowFormat::UnitAndMultiplier => u32::MAX,
    };
    let secs = window_secs(quota).filter(|_| has_whole_second_period(quota)).unwrap_or(0);
    let dividing = UNITS.iter().rfind(|(unit_secs, _)| secs.is_multiple_of(*unit_secs));
    dividing
        .and_then(|(unit_secs, unit)| Some((*unit, u32::try_from(secs / unit_secs).ok()?)))
        .filter(|(_, multiplier)| (1..=multiplier_max).contains(multiplier))
        .unwrap_or((Unit::Unknown, 1))
}

/// Whether the quota's full refill time is a whole number of seconds.
fn has_whole_second_period(quota: &Quota) -> bool {
    match quota {
        Quota::Bucket(bucket) => {
            // A bucket refills completely in `burst * window / units`.
            let (units, window) = bucket.rate();
            let burst_windows = u128::from(bucket.burst()) * u128::from(window.get());
            burst_windows.is_multiple_of(u128::from(units) * u128::from(SECOND))
        }
        Quota::Sliding(sliding) => sliding.window().get().is_multiple_of(SECOND),
        Quota::Fixed(fixed) => fixed.window().get().is_multiple_of(SECOND),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::quota::Align;

    use super::*;

    #[test]
    fn the_unit_is_the_time_in_which_the_whole_limit_returns() {
        let secs = Nanos::from_secs;
        let bucket = |units, window, burst| Quota::bucket(units, secs(window), burst).unwrap();
        let fixed = |window| Quota::fixed(5, window, Align::Clock).unwrap();
        for (quota, expected) in [
            (bucket(60, 60, 60), Unit::Minute),
            (bucket(1, 1, 60), Unit::Minute),
            (bucket(60, 60, 120), Unit::Unknown),
            (bucket(61, 60, 61), Unit::Minute),
            (bucket(61, 60, 60), Unit::Unknown),
            (fixed(secs(1)), Unit::Second),
            (fixed(secs(3600)), Unit::Hour),
            (fixed(secs(86_400)), Unit::Day),
            (fixed(secs(7 * 86_400)), Unit::Week),
            (fixed(secs(30 * 86_400)), Unit::Month),
            (fixed(secs(365 * 86_400)), Unit::Year),
            (fixed(Nanos::new(59_500_000_000)), Unit::Unknown),
            (fixed(secs(300)), Unit::Unknown),
            (Quota::sliding(5, secs(60)).unwrap(), Unit::Minute),
            (Quota::concurrent(5, secs(60)).unwrap(), Unit::Unknown),
            (Quota::level(5).unwrap(), Unit::Unknown),
        ] {
            assert_eq!(window(&quota, WindowFormat::Unit), (expected, 1), "{quota:?}");
        }

        for (quota, expected) in [
            (fixed(secs(60)), (Unit::Minute, 1)),
            (fixed(secs(90)), (Unit::Second, 90)),
            (fixed(secs(300)), (Unit::Minute, 5)),
            (fixed(secs(14 * 86_400)), (Unit::Week, 2)),
            (bucket(60, 60, 120), (Unit::Minute, 2)),
            (bucket(61, 60, 60), (Unit::Unknown, 1)),
            (Quota::level(5).unwrap(), (Unit::Unknown, 1)),
        ] {
            assert_eq!(window(&quota, WindowFormat::UnitAndMultiplier), expected, "{quota:?}");
        }
    }

    #[test]
    fn large_numbers_are_capped_and_times_are_rounded_up() {
        assert_eq!((to_u32(7), to_u32(1 << 40)), (7, u32::MAX));
        assert_eq!(ceil_seconds(Nanos::new(1)).seconds, 1);
        assert_eq!(ceil_seconds(Nanos::from_secs(2)).seconds, 2);
        assert_eq!(ceil_seconds(Nanos::ZERO).seconds, 0);
    }
}
