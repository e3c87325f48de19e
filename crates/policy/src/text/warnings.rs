//! Warnings about settings that are valid but probably do not do what the author intended. They are
//! not errors, because a request can still match them, and because stored policies must still load.

use tollkeeper_engine::charge::ChargeOn;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::time::Nanos;

use super::code::ErrorCode;
use super::comparison::{Comparison, ComparisonForm};
use super::document::{ApiText, LimitText, MatchText};
use super::error::{Errors, did_you_mean};
use super::keywords::Mode;
use super::lookalikes::intended_range;
use super::quota::QuotaText;
use super::tree::Text;

/// Warns about a likely typo in a condition's key, and about a `status` range that is written as a
/// string.
pub(super) fn check_condition(key: &Text, values: &[Comparison], errors: &mut Errors) {
    let name = key.value.as_str();
    let known = ["class", "route", "tier", "method", "path", "limit"];
    if !known.contains(&name)
        && let Some(help) = did_you_mean(name, known)
    {
        let message = format!("only requests with an attribute `{name}` match this");
        errors.warn(ErrorCode::NoMatch, key.span, message, help);
    }

    if name != "status" {
        return;
    }
    for value in
        values.iter().filter_map(Comparison::as_text).filter(|value| is_range(&value.value))
    {
        let message = format!("`{}` is matched literally", value.value);
        let help = match intended_range(&value.value) {
            Some(range) => format!("write `status = {range}`"),
            None => "write a list, in which `*` is a wildcard: [\"401\", \"5*\"]".to_owned(),
        };
        errors.warn(ErrorCode::NoMatch, value.span, message, help);
    }
}

/// Warns if `on` tests for an error status, which is not known when a request is checked.
pub(super) fn check_on(on: &[MatchText], errors: &mut Errors) {
    for entry in on {
        let MatchText::All(all) = entry else { continue };
        for (key, values) in all {
            if key.value == "status"
                && values.iter().any(|value| matches_status_class(value, &['4', '5']))
            {
                let message = "the response status is not known at the time of a check";
                let help = "to count only failures, write `charge = { status = \"401\" }`";
                errors.warn(ErrorCode::NoMatch, key.span, message, help);
            }
        }
    }
}

fn matches_status_class(value: &Comparison, digits: &[char]) -> bool {
    match &value.form {
        ComparisonForm::Text => value.text.value.starts_with(digits),
        ComparisonForm::Range(range) => range.min.to_string().starts_with(digits),
        ComparisonForm::Regex(regex) => regex.value.trim_start_matches('^').starts_with(digits),
    }
}

/// Warns about a meter name that looks like a typo of `requests`.
pub(super) fn check_meter(meter: &Text, errors: &mut Errors) {
    if meter.value != "requests"
        && let Some(help) = did_you_mean(&meter.value, ["requests"])
    {
        let message = format!("a check costs 0 of `{}` unless it specifies an amount", meter.value);
        errors.warn(ErrorCode::UnknownMeter, meter.span, message, help);
    }
}

/// Warns about a segment such as `$id`, which is not a parameter. Other segments that start with
/// `$`, such as OData's `$batch`, may be intentional.
pub(super) fn check_route(route: &Text, errors: &mut Errors) {
    for name in route.value.split('/').filter_map(|segment| segment.strip_prefix('$')) {
        if name.to_ascii_lowercase().ends_with("id") {
            let message = format!("`${name}` is matched literally");
            let help = format!("a path parameter is written as `:{name}`");
            errors.warn(ErrorCode::Route, route.span, message, help);
        }
    }
}

/// Warns about `{ a.remaining }`, and about a template that consists only of `${a.remaining}`.
/// Within a sentence, the `$` may be a currency sign.
pub(crate) fn check_template(text: &Text, errors: &mut Errors) {
    let is_dollar = text.value.starts_with("${") && text.value.ends_with('}');
    for (inner, _) in text.value.split('{').skip(1).filter_map(|rest| rest.split_once('}')) {
        let name = inner.trim();
        let is_name = name.contains(['.', '_'])
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
        let message = match (is_name, inner.starts_with(' ')) {
            (true, true) => "with a space after `{`, this is sent literally",
            (true, false) if is_dollar => "the `$` is sent too",
            _ => continue,
        };
        return errors.warn(ErrorCode::Template, text.span, message, format!("write `{{{name}}}`"));
    }
}

/// Returns whether `value` is meant as several statuses, such as `4xx`, `>=400`, `400-499` or
/// `401,403`.
pub(super) fn is_range(value: &str) -> bool {
    value.starts_with(|c: char| c.is_ascii_digit() || c == '<' || c == '>')
        && !value.chars().all(|c| c.is_ascii_digit() || c == '*')
}

/// Warns if a limit's `delay` interferes with another limit's delay or permits.
pub(super) fn check_delays(limits: &[LimitText], errors: &mut Errors) {
    for (position, limit) in limits.iter().enumerate() {
        let Some(delay) = limit.bucket_delay() else { continue };
        check_other_delays(limit, &limits[..position], errors);
        check_leases(limit, delay, limits, errors);
    }
}

fn check_other_delays(limit: &LimitText, earlier: &[LimitText], errors: &mut Errors) {
    let mut delaying = earlier
        .iter()
        .filter(|other| other.bucket_delay().is_some() && may_both_apply(limit, other));

    if let Some(other) = delaying.clone().find(|other| !other.has_same_per(limit)) {
        let message = format!(
            "a request delayed by this limit or by `{}` holds up the queues of both",
            other.name.value
        );
        let help = "the limits differ in `per`, so one caller can cause others to be delayed or \
                    denied: give only one limit a `delay`";
        errors.warn(ErrorCode::Misplaced, limit.name.span, message, help);
    } else if let Some(other) = delaying.find(|other| other.delay != limit.delay) {
        let (short, long) = if other.delay < limit.delay { (other, limit) } else { (limit, other) };
        let message = format!(
            "while a request is delayed by `{}`, the shorter delay of `{}` can deny the requests \
             behind it",
            long.name.value, short.name.value
        );
        let help = "give both the same `delay`, or give only one a `delay`";
        errors.warn(ErrorCode::Misplaced, limit.name.span, message, help);
    }
}

fn check_leases(limit: &LimitText, delay: Nanos, limits: &[LimitText], errors: &mut Errors) {
    let too_short = limits.iter().find(|other| {
        may_both_apply(limit, other)
            && other.kind == Kind::Concurrent
            && other.quota_context.lease <= delay
    });
    if let Some(other) = too_short {
        let message =
            format!("a permit of `{}` can expire while its request is delayed", other.name.value);
        let help = "make its `lease` longer than the delay plus the processing time";
        errors.warn(ErrorCode::Range, limit.name.span, message, help);
    }
}

/// Returns whether both limits might apply to one request, judging only by `on`.
fn may_both_apply(one: &LimitText, other: &LimitText) -> bool {
    let Some(one) = &one.on else { return true };
    let Some(other) = &other.on else { return true };
    one.iter().any(|one| other.iter().any(|other| may_overlap(one, other)))
}

/// Warns about lockouts that count only reports. Parallel attempts all pass before the first
/// failure is reported, unless a concurrency limit serializes them.
pub(super) fn check_lockouts(limits: &[LimitText], errors: &mut Errors) {
    for limit in limits.iter().filter(|limit| is_reported_lockout(limit)) {
        if !limits.iter().any(|other| admits_one_at_a_time(other, limit)) {
            let message = format!(
                "concurrent attempts all pass `{}`, because it counts them only when they are \
                 reported",
                limit.name.value
            );
            let help = "remove `charge`, so that each attempt counts immediately, and reset the \
                        counter on success: `clear = { status = \"2*\" }`";
            errors.warn(ErrorCode::Misplaced, limit.name.span, message, help);
        }
    }
}

/// Warns if a limit retains totals by an attribute whose values are not stored, so that exports
/// show only a hash.
pub(super) fn check_totals_are_named(api: &ApiText, errors: &mut Errors) {
    for limit in api.limits.iter().filter(|limit| limit.keep.is_some()) {
        for part in limit.per.iter().filter(|part| !is_always_named(part) && !api.logs(part)) {
            let attribute = part.value.split('/').next().unwrap_or_default();
            let message = format!(
                "the totals of `{}` will not record the value of `{attribute}`",
                limit.name.value
            );
            let is_path_derived =
                matches!(attribute, "path" | "endpoint") || attribute.starts_with(':');
            let help = if is_path_derived {
                "paths are never stored: count by `route` or `class`".to_owned()
            } else {
                format!(
                    "totals can be looked up by the value, but an export shows only a hash; unless \
                     the value is a secret, add \"{attribute}\" to `log_attrs`"
                )
            };
            errors.warn(ErrorCode::Key, part.span, message, help);
        }
    }
}

/// Returns whether totals store the value of this entry of `per` even without `log_attrs`.
fn is_always_named(part: &Text) -> bool {
    matches!(&*part.value, "tier" | "class" | "route" | "method") || part.value.ends_with("/entry")
}

/// Returns whether the limit is charged by reports, and either has a `block` or counts 4xx
/// statuses.
fn is_reported_lockout(limit: &LimitText) -> bool {
    let has_block = limit.quota_context.block != Nanos::ZERO;
    let counts_failures = limit.reports.iter().flatten().any(matches_client_error);
    limit.charge == ChargeOn::Report && limit.mode != Mode::Off && (has_block || counts_failures)
}

fn matches_client_error(entry: &MatchText) -> bool {
    let MatchText::All(all) = entry else { return false };
    all.iter().any(|(key, values)| {
        key.value == "status" && values.iter().any(|status| matches_status_class(status, &['4']))
    })
}

/// Returns whether `guard` allows only one request at a time for each counter of `lockout`.
fn admits_one_at_a_time(guard: &LimitText, lockout: &LimitText) -> bool {
    let has_one_permit = guard.kind == Kind::Concurrent
        && guard.mode == Mode::Enforce
        && guard.meter.is_none()
        && guard.scale.is_none()
        && guard.quotas.leaves().into_iter().all(is_at_most_one);
    let has_no_finer_key = guard
        .per
        .iter()
        .all(|part| lockout.per.iter().any(|lockout_part| lockout_part.value == part.value));

    has_one_permit
        && has_no_finer_key
        && is_within(&guard.except, &lockout.except)
        && guard.on.as_ref().is_none_or(|wider| {
            lockout.on.as_ref().is_some_and(|narrower| is_within(narrower, wider))
        })
}

fn is_at_most_one(quota: &QuotaText) -> bool {
    match quota {
        QuotaText::Windows(windows) => windows.iter().all(|window| window.quota.limit() == 1),
        _ => *quota != QuotaText::Unlimited,
    }
}

/// Returns whether `outer` is known to match every request that `inner` matches.
fn is_within(inner: &[MatchText], outer: &[MatchText]) -> bool {
    inner.iter().all(|entry| outer.iter().any(|wider| covers(wider, entry)))
}

fn covers(wider: &MatchText, narrower: &MatchText) -> bool {
    match (wider, narrower) {
        (MatchText::Route(wider), MatchText::Route(narrower)) => {
            wider.route.covers(&narrower.route)
        }
        (MatchText::Class(wider), MatchText::Class(narrower)) => wider.value == narrower.value,
        (MatchText::All(wider), MatchText::All(narrower)) => {
            condition_strings(wider) == condition_strings(narrower)
        }
        _ => false,
    }
}

fn condition_strings(all: &[(Text, Vec<Comparison>)]) -> Vec<Vec<String>> {
    let texts = all
        .iter()
        .map(|(key, values)| core::iter::once(key).chain(values.iter().map(|value| &value.text)));
    texts.map(|texts| texts.map(|text| text.value.clone()).collect()).collect()
}

/// Returns false if the entries are disjoint routes or different classes.
fn may_overlap(one: &MatchText, other: &MatchText) -> bool {
    match (one, other) {
        (MatchText::Route(one), MatchText::Route(other)) => {
            one.route.overlap(&other.route).is_some()
        }
        (MatchText::Class(one), MatchText::Class(other)) => one.value == other.value,
        _ => true,
    }
}
