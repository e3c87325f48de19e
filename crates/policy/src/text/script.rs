//! Reads `[[test]]`: steps, and what is expected of them.

use tollkeeper_engine::time::{Nanos, UtcTime};

use crate::datetime;
use crate::maxima::{LIST_ENTRIES_MAX, TEST_CHECKS_MAX};

use super::code::ErrorCode;
use super::document::{
    ActionText, AmountsText, IdentityText, ReservationText, StepText, TestText, Verb,
};
use super::error::Errors;
use super::keys::{
    Hints, Keys, entries, expected_with_help, integer, read_duration, report_if_too_many, table,
    table_or, text,
};
use super::tree::{Text, TomlEntry, TomlNode, TomlValue};

/// When a test starts if it does not say: 2000-01-01T00:00:00Z.
const TEST_START: UtcTime = UtcTime::from_nanos(946_684_800 * tollkeeper_engine::time::SECOND);

pub(super) fn test(node: &TomlNode, errors: &mut Errors) -> Option<TestText> {
    let mut keys = Keys::new(table(node, errors)?);
    let name = keys.take("name").and_then(|entry| text(&entry.node, errors));
    let api = keys.take("api");
    let start = keys.take("start").and_then(|entry| start_time(&entry.node, errors));
    let identities =
        keys.take("identities").map_or_else(Vec::new, |entry| identities(&entry.node, errors));
    let steps = keys.take("steps");
    keys.finish(errors);

    let steps = read_steps(node, steps, errors);
    let Some(api) = api else {
        errors.push(ErrorCode::Missing, node.span, "the test has no `api`");
        return None;
    };
    Some(TestText {
        span: node.span,
        name: name.map(|text| text.value.clone()),
        api: text(&api.node, errors)?.clone(),
        start: start.unwrap_or(TEST_START),
        identities,
        steps,
    })
}

fn start_time(node: &TomlNode, errors: &mut Errors) -> Option<UtcTime> {
    let written = match &node.value {
        TomlValue::Datetime(written) => written.as_str(),
        _ => text(node, errors)?.value.as_str(),
    };

    let start = datetime::parse_rfc3339(written);
    if start.is_none() {
        let help = "write a time as \"2024-05-03T15:28:20Z\"";
        let message = format!("`{written}` is not a time");
        errors.push_with_help(ErrorCode::Moment, node.span, message, help);
    }
    start
}

/// Reads the entry `steps` of a test.
fn read_steps(test: &TomlNode, entry: Option<&TomlEntry>, errors: &mut Errors) -> Vec<StepText> {
    let Some(entry) = entry else {
        errors.push(ErrorCode::Missing, test.span, "the test has no `steps`");
        return Vec::new();
    };
    let nodes = match &entry.node.value {
        TomlValue::List(nodes) if !nodes.is_empty() => nodes,
        _ => {
            let message = "`steps` is a list of at least one table";
            errors.push(ErrorCode::Type, entry.node.span, message);
            return Vec::new();
        }
    };

    let mut steps = Vec::new();
    let mut at = Nanos::ZERO;
    let mut checks = 0u64;
    for node in nodes {
        let Some(step) = step(node, at, errors) else { continue };
        at = step.at;
        checks = checks.saturating_add(step.times);
        steps.push(step);
    }

    if checks > TEST_CHECKS_MAX {
        let message =
            format!("{checks} checks in a test, but at most {TEST_CHECKS_MAX} are allowed");
        errors.push(ErrorCode::Maximum, test.span, message);
    }
    steps
}

/// Reads the identities that are recorded while the test runs.
fn identities(node: &TomlNode, errors: &mut Errors) -> Vec<IdentityText> {
    let TomlValue::List(nodes) = &node.value else {
        errors.push(ErrorCode::Type, node.span, "`identities` is a list of tables");
        return Vec::new();
    };
    report_if_too_many("identities", nodes.len(), LIST_ENTRIES_MAX, node.span, errors);
    nodes.iter().take(LIST_ENTRIES_MAX).filter_map(|node| identity(node, errors)).collect()
}

fn identity(node: &TomlNode, errors: &mut Errors) -> Option<IdentityText> {
    let mut account = None;
    let mut tier = None;
    let mut values = Vec::new();
    for entry in &table(node, errors)?.entries {
        let value = text(&entry.node, errors)?.value.clone();
        match entry.key.value.as_str() {
            "account" => account = Some(value),
            "tier" => tier = Some(value),
            _ => values.push((entry.key.clone(), value)),
        }
    }

    let Some(account) = account.filter(|_| !values.is_empty()) else {
        let help = "as in `{ api_key = \"k1\", account = \"a1\", tier = \"pro\" }`";
        let message = "an identity needs one attribute and its `account`";
        errors.push_with_help(ErrorCode::Identity, node.span, message, help);
        return None;
    };
    Some(IdentityText { values, account, tier })
}

const STEP_HINTS: Hints = Hints {
    words: &[
        ("request url path", "write `send = \"GET /orders user=u\"`"),
        ("after wait sleep delay", "write `at = \"60s\"`, counted from the start of the test"),
    ],
    others: None,
};

fn step(node: &TomlNode, before: Nanos, errors: &mut Errors) -> Option<StepText> {
    let help = "a step is a table, as in `{ send = \"GET /orders user=u\", expect = \"allow\" }`";
    let mut keys = Keys::with_hints(table_or(node, help, errors)?, STEP_HINTS);
    let at = step_time(&mut keys, before, errors);
    let reservation = reservation(&mut keys, errors);
    let action = match &reservation {
        Some((key, ReservationText { verb, name, .. })) if *verb != Verb::Reserve => {
            let cost = if *verb == Verb::Cancel { None } else { keys.take("cost") };
            let said = format!("{key} {}", name.value);
            Some(ActionText::FollowUp { said, costs: amounts(cost, errors) })
        }
        _ => match keys.take("grant") {
            Some(entry) => grant(entry, &mut keys, errors),
            None => action(node, &mut keys, errors),
        },
    };
    let reservation = reservation.map(|(_, reservation)| reservation);

    let times =
        keys.take("times").and_then(|entry| integer(&entry.node, 1, TEST_CHECKS_MAX, errors));
    let expect = expected_decision(&mut keys, errors);
    let status = keys.take("status").and_then(|entry| integer(&entry.node, 100, 599, errors));
    let headers = expected_headers(&mut keys, errors);
    let mut remaining = Vec::new();
    if let Some(entry) = keys.take("remaining") {
        let list = listed("limits", &entry.node, errors);
        remaining.extend(list.iter().map(|entry| (entry.key.clone(), entry.node.clone())));
    }
    let body = keys.take("body").and_then(|entry| match &entry.node.value {
        TomlValue::Boolean(false) => Some(None),
        _ => text(&entry.node, errors).map(|text| Some(text.value.clone())),
    });
    let delay = keys.take("delay").and_then(|entry| read_duration(&entry.node, errors));
    keys.finish(errors);

    let sends = matches!(action, Some(ActionText::Send { .. }));
    let reports = matches!(action, Some(ActionText::Report { .. }));
    let reserves =
        reservation.as_ref().is_some_and(|reservation| reservation.verb == Verb::Reserve);
    let keys_of_requests = [
        ("reserve", reserves),
        ("expect", expect.is_some()),
        ("status", status.is_some()),
        ("body", body.is_some()),
        ("delay", delay.is_some()),
        ("headers", !headers.is_empty()),
        ("remaining", !remaining.is_empty()),
        ("times", times.is_some() && !reports),
    ];
    for (key, given) in keys_of_requests {
        if given && !sends && action.is_some() {
            let message = format!("`{key}` is only for steps that send a request");
            errors.push(ErrorCode::Misplaced, node.span, message);
        }
    }

    Some(StepText {
        span: node.span,
        at,
        action: action?,
        reservation,
        times: times.unwrap_or(1),
        expect,
        status: status.map(|status| status as u16),
        headers,
        remaining,
        body,
        delay,
    })
}

/// Reads `at`. A step without it has the time of the step before.
fn step_time(keys: &mut Keys<'_>, before: Nanos, errors: &mut Errors) -> Nanos {
    let at_entry = keys.take("at");
    let at = at_entry.and_then(|entry| read_duration(&entry.node, errors)).unwrap_or(before);
    if let Some(entry) = at_entry.filter(|_| at < before) {
        let message = "the step is earlier than the one above it";
        errors.push(ErrorCode::StepOrder, entry.node.span, message);
    }
    at
}

fn expected_decision(keys: &mut Keys<'_>, errors: &mut Errors) -> Option<Text> {
    keys.take("expect").and_then(|entry| match entry.node.value {
        TomlValue::Integer(Some(status)) => {
            let help = format!("write `expect = \"deny\"`, and `status = {status}` beside it");
            expected_with_help(&entry.node, "a decision", help, errors);
            None
        }
        _ => text(&entry.node, errors).cloned(),
    })
}

/// Reads `headers`. A header without a value must be absent from the reply.
fn expected_headers(keys: &mut Keys<'_>, errors: &mut Errors) -> Vec<(Text, Option<String>)> {
    let mut headers = Vec::new();
    if let Some(entry) = keys.take("headers") {
        for entry in listed("headers", &entry.node, errors) {
            match &entry.node.value {
                TomlValue::Boolean(false) => headers.push((entry.key.clone(), None)),
                _ => headers.extend(
                    text(&entry.node, errors)
                        .map(|value| (entry.key.clone(), Some(value.value.clone()))),
                ),
            }
        }
    }
    headers
}

/// The entries of a table in a step, but no more than [`LIST_ENTRIES_MAX`].
fn listed<'t>(what: &str, node: &'t TomlNode, errors: &mut Errors) -> &'t [TomlEntry] {
    let list = entries(node, errors);
    report_if_too_many(what, list.len(), LIST_ENTRIES_MAX, node.span, errors);
    &list[..list.len().min(LIST_ENTRIES_MAX)]
}

/// Reads one amount, or a table of them by meter.
fn amounts(entry: Option<&TomlEntry>, errors: &mut Errors) -> AmountsText {
    match entry.map(|entry| &entry.node) {
        Some(node) if matches!(node.value, TomlValue::Table(_)) => {
            let list = listed("meters", node, errors);
            list.iter().map(|entry| (Some(entry.key.clone()), entry.node.clone())).collect()
        }
        node => node.map(|node| (None, node.clone())).into_iter().collect(),
    }
}

/// Reads what the step says about a reservation, and by which key. Keys that do not go with that
/// one are left, and so they are reported.
fn reservation(
    keys: &mut Keys<'_>,
    errors: &mut Errors,
) -> Option<(&'static str, ReservationText)> {
    let verbs = [
        ("reserve", Verb::Reserve),
        ("prolong", Verb::Prolong),
        ("settle", Verb::Settle),
        ("cancel", Verb::Cancel),
    ];
    let (key, verb, entry) =
        verbs.into_iter().find_map(|(key, verb)| Some((key, verb, keys.take(key)?)))?;

    let asks = matches!(verb, Verb::Reserve | Verb::Prolong);
    let [at_least, granted] = ["at_least", "granted"]
        .map(|key| amounts(if asks { keys.take(key) } else { None }, errors));
    let name = text(&entry.node, errors)?.clone();
    Some((key, ReservationText { verb, name, at_least, granted }))
}

/// Reads a step that grants credits.
fn grant(entry: &TomlEntry, keys: &mut Keys<'_>, errors: &mut Errors) -> Option<ActionText> {
    let expires = keys.take("expires").and_then(|entry| read_duration(&entry.node, errors));
    let Some((send, amount)) = keys.take("send").zip(keys.take("amount")) else {
        let message = "a grant needs `send` and `amount`";
        let help = "as in `{ grant = \"credits\", send = \"GET / account=a\", amount = 500 }`";
        errors.push_with_help(ErrorCode::Missing, entry.key.span, message, help);
        return None;
    };
    Some(ActionText::Grant {
        limit: text(&entry.node, errors)?.clone(),
        send: text(&send.node, errors)?.clone(),
        amount: amount.node.clone(),
        expires,
    })
}

/// Reads `only`, which restricts an adjustment to one link of a split chain.
fn only(keys: &mut Keys<'_>, adjusts: bool, errors: &mut Errors) -> Option<bool> {
    let entry = keys.take("only")?;
    if !adjusts {
        errors.push(ErrorCode::Misplaced, entry.key.span, "`only` needs `adjust`");
    }
    let TomlValue::Boolean(is_set) = entry.node.value else {
        expected_with_help(&entry.node, "a boolean", "write `only = true`", errors);
        return None;
    };
    Some(is_set)
}

/// Reads what the step does.
fn action(node: &TomlNode, keys: &mut Keys<'_>, errors: &mut Errors) -> Option<ActionText> {
    let send = keys.take("send");
    let report = keys.take("report");
    let cost = keys.take("cost");
    let permit = keys.take("permit").and_then(|entry| text(&entry.node, errors)).cloned();
    let release = keys.take("release").and_then(|entry| text(&entry.node, errors)).cloned();
    let adjust = keys.take("adjust").and_then(|entry| text(&entry.node, errors)).cloned();
    let by = keys.take("by");
    let only = only(keys, adjust.is_some(), errors);

    if let Some(report) = report
        && (send.is_some() || release.is_some() || adjust.is_some())
    {
        let message = "a step either sends, reports, releases or adjusts";
        errors.push(ErrorCode::Misplaced, report.key.span, message);
    }
    let asks_more = [("cost", cost.is_some()), ("permit", permit.is_some())];
    for (key, _) in asks_more.into_iter().filter(|(_, given)| *given) {
        if release.is_some() || adjust.is_some() || (report.is_some() && key == "permit") {
            let message = format!("`{key}` is only for steps that send a request");
            errors.push(ErrorCode::Misplaced, node.span, message);
        }
    }

    if let Some(release) = release {
        if send.is_some() || adjust.is_some() {
            let message = "a step either sends, releases or adjusts";
            errors.push(ErrorCode::Misplaced, release.span, message);
        }
        return Some(ActionText::Release(release));
    }

    let Some(send) = send.or(report).and_then(|entry| text(&entry.node, errors)).cloned() else {
        let help = "as in `{ send = \"POST /v1/images team=t1\", expect = \"allow\" }`";
        errors.push_with_help(ErrorCode::Missing, node.span, "the step has no `send`", help);
        return None;
    };

    if let Some(limit) = adjust {
        let Some(by) = by else {
            let help = "`by = -5` gives back five units, `by = 5` takes five more";
            let message = "the step does not say by how much";
            errors.push_with_help(ErrorCode::Missing, limit.span, message, help);
            return None;
        };
        return Some(ActionText::Adjust { limit, send, by: by.node.clone(), only });
    }

    if let Some(by) = by {
        errors.push(ErrorCode::Misplaced, by.key.span, "`by` is only for `adjust`");
    }
    let costs = amounts(cost, errors);
    Some(match report {
        Some(_) => ActionText::Report { report: send, costs },
        None => ActionText::Send { send, costs, permit },
    })
}
