//! Parses the `[[test]]` tables of a policy. `test_runner` runs the tests.

use tollkeeper_engine::time::{Nanos, UtcTime};

use crate::datetime;
use crate::maxima::{LIST_ENTRIES_MAX, TEST_CHECKS_MAX};

use super::code::ErrorCode;
use super::document::{
    ActionText, AmountsText, IdentityText, ReservationOp, ReservationText, StepText, TestText,
};
use super::error::Errors;
use super::table_reader::{
    Hints, TableReader, read_duration, read_entries, read_integer, read_table,
    read_table_with_help, read_text, report_expected_with_help, report_if_too_many,
};
use super::tree::{Text, TomlEntry, TomlNode, TomlValue};

/// The default start time, 2000-01-01T00:00:00Z.
const TEST_START: UtcTime = UtcTime::from_nanos(946_684_800 * tollkeeper_engine::time::SECOND);

pub(super) fn read_test(node: &TomlNode, errors: &mut Errors) -> Option<TestText> {
    let mut table_reader = TableReader::new(read_table(node, errors)?);
    let name = table_reader.lookup("name").and_then(|entry| read_text(&entry.node, errors));
    let api = table_reader.lookup("api");
    let start = table_reader.lookup("start").and_then(|entry| read_start_time(&entry.node, errors));
    let identities = table_reader
        .lookup("identities")
        .map_or_else(Vec::new, |entry| read_identities(&entry.node, errors));
    let steps = table_reader.lookup("steps");
    table_reader.finish(errors);

    let steps = read_steps(node, steps, errors);
    let Some(api) = api else {
        errors.push(ErrorCode::Missing, node.span, "the test has no `api`");
        return None;
    };
    Some(TestText {
        span: node.span,
        name: name.map(|text| text.value.clone()),
        api: read_text(&api.node, errors)?.clone(),
        start: start.unwrap_or(TEST_START),
        identities,
        steps,
    })
}

fn read_start_time(node: &TomlNode, errors: &mut Errors) -> Option<UtcTime> {
    let written = match &node.value {
        TomlValue::Datetime(written) => written.as_str(),
        _ => read_text(node, errors)?.value.as_str(),
    };

    let start = datetime::parse_rfc3339(written);
    if start.is_none() {
        let help = "write a time as \"2024-05-03T15:28:20Z\"";
        let message = format!("`{written}` is not an RFC 3339 timestamp");
        errors.push_with_help(ErrorCode::Moment, node.span, message, help);
    }
    start
}

fn read_steps(test: &TomlNode, entry: Option<&TomlEntry>, errors: &mut Errors) -> Vec<StepText> {
    let Some(entry) = entry else {
        errors.push(ErrorCode::Missing, test.span, "the test has no `steps`");
        return Vec::new();
    };
    let nodes = match &entry.node.value {
        TomlValue::List(nodes) if !nodes.is_empty() => nodes,
        _ => {
            let message = "`steps` must be a list of at least one table";
            errors.push(ErrorCode::Type, entry.node.span, message);
            return Vec::new();
        }
    };

    let mut steps = Vec::new();
    let mut at = Nanos::ZERO;
    let mut checks = 0u64;
    for node in nodes {
        let Some(step) = read_step(node, at, errors) else { continue };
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

fn read_identities(node: &TomlNode, errors: &mut Errors) -> Vec<IdentityText> {
    let TomlValue::List(nodes) = &node.value else {
        errors.push(ErrorCode::Type, node.span, "`identities` must be a list of tables");
        return Vec::new();
    };
    report_if_too_many("identities", nodes.len(), LIST_ENTRIES_MAX, node.span, errors);
    nodes.iter().take(LIST_ENTRIES_MAX).filter_map(|node| read_identity(node, errors)).collect()
}

fn read_identity(node: &TomlNode, errors: &mut Errors) -> Option<IdentityText> {
    let mut account = None;
    let mut tier = None;
    let mut values = Vec::new();
    for entry in &read_table(node, errors)?.entries {
        let value = read_text(&entry.node, errors)?.value.clone();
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
    fallback: None,
};

/// Reads one step. `before` is the time of the previous step.
fn read_step(node: &TomlNode, before: Nanos, errors: &mut Errors) -> Option<StepText> {
    let help = "a step is a table, as in `{ send = \"GET /orders user=u\", expect = \"allow\" }`";
    let mut table_reader =
        TableReader::with_hints(read_table_with_help(node, help, errors)?, STEP_HINTS);
    let at = read_step_time(&mut table_reader, before, errors);
    let reservation = read_reservation(&mut table_reader, errors);
    let action = match &reservation {
        Some((key, ReservationText { op, name, .. })) if *op != ReservationOp::Reserve => {
            let cost =
                if *op == ReservationOp::Cancel { None } else { table_reader.lookup("cost") };
            let description = format!("{key} {}", name.value);
            Some(ActionText::FollowUp { description, costs: read_amounts(cost, errors) })
        }
        _ => match table_reader.lookup("grant") {
            Some(entry) => read_grant(entry, &mut table_reader, errors),
            None => read_action(node, &mut table_reader, errors),
        },
    };
    let reservation = reservation.map(|(_, reservation)| reservation);

    let times = table_reader
        .lookup("times")
        .and_then(|entry| read_integer(&entry.node, 1, TEST_CHECKS_MAX, errors));
    let expect = expected_decision(&mut table_reader, errors);
    let status =
        table_reader.lookup("status").and_then(|entry| read_integer(&entry.node, 100, 599, errors));
    let headers = expected_headers(&mut table_reader, errors);
    let mut remaining = Vec::new();
    if let Some(entry) = table_reader.lookup("remaining") {
        let list = read_bounded_entries("limits", &entry.node, errors);
        remaining.extend(list.iter().map(|entry| (entry.key.clone(), entry.node.clone())));
    }
    let body = table_reader.lookup("body").and_then(|entry| match &entry.node.value {
        TomlValue::Boolean(false) => Some(None),
        _ => read_text(&entry.node, errors).map(|text| Some(text.value.clone())),
    });
    let delay = table_reader.lookup("delay").and_then(|entry| read_duration(&entry.node, errors));
    table_reader.finish(errors);

    let sends = matches!(action, Some(ActionText::Send { .. }));
    let reports = matches!(action, Some(ActionText::Report { .. }));
    let reserves =
        reservation.as_ref().is_some_and(|reservation| reservation.op == ReservationOp::Reserve);
    let request_only_keys = [
        ("reserve", reserves),
        ("expect", expect.is_some()),
        ("status", status.is_some()),
        ("body", body.is_some()),
        ("delay", delay.is_some()),
        ("headers", !headers.is_empty()),
        ("remaining", !remaining.is_empty()),
        ("times", times.is_some() && !reports),
    ];
    for (key, given) in request_only_keys {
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

/// Reads `at`, which defaults to the time of the previous step.
fn read_step_time(table_reader: &mut TableReader<'_>, before: Nanos, errors: &mut Errors) -> Nanos {
    let at_entry = table_reader.lookup("at");
    let at = at_entry.and_then(|entry| read_duration(&entry.node, errors)).unwrap_or(before);
    if let Some(entry) = at_entry.filter(|_| at < before) {
        let message = "the step is earlier than the one above it";
        errors.push(ErrorCode::StepOrder, entry.node.span, message);
    }
    at
}

fn expected_decision(table_reader: &mut TableReader<'_>, errors: &mut Errors) -> Option<Text> {
    table_reader.lookup("expect").and_then(|entry| match entry.node.value {
        TomlValue::Integer(Some(status)) => {
            let help = format!("write `expect = \"deny\"`, and `status = {status}` beside it");
            report_expected_with_help(&entry.node, "a decision", help, errors);
            None
        }
        _ => read_text(&entry.node, errors).cloned(),
    })
}

fn expected_headers(
    table_reader: &mut TableReader<'_>,
    errors: &mut Errors,
) -> Vec<(Text, Option<String>)> {
    let mut headers = Vec::new();
    if let Some(entry) = table_reader.lookup("headers") {
        for entry in read_bounded_entries("headers", &entry.node, errors) {
            match &entry.node.value {
                TomlValue::Boolean(false) => headers.push((entry.key.clone(), None)),
                _ => headers.extend(
                    read_text(&entry.node, errors)
                        .map(|value| (entry.key.clone(), Some(value.value.clone()))),
                ),
            }
        }
    }
    headers
}

fn read_bounded_entries<'t>(
    label: &str,
    node: &'t TomlNode,
    errors: &mut Errors,
) -> &'t [TomlEntry] {
    let list = read_entries(node, errors);
    report_if_too_many(label, list.len(), LIST_ENTRIES_MAX, node.span, errors);
    &list[..list.len().min(LIST_ENTRIES_MAX)]
}

/// Reads a single amount, or a table of amounts by meter.
fn read_amounts(entry: Option<&TomlEntry>, errors: &mut Errors) -> AmountsText {
    match entry.map(|entry| &entry.node) {
        Some(node) if matches!(node.value, TomlValue::Table(_)) => {
            let list = read_bounded_entries("meters", node, errors);
            list.iter().map(|entry| (Some(entry.key.clone()), entry.node.clone())).collect()
        }
        node => node.map(|node| (None, node.clone())).into_iter().collect(),
    }
}

/// Reads the step's reservation operation, if any, and returns it with the key that named it. Keys
/// that do not apply to the operation are not looked up, so they are reported as unknown.
fn read_reservation(
    table_reader: &mut TableReader<'_>,
    errors: &mut Errors,
) -> Option<(&'static str, ReservationText)> {
    let reservation_ops = [
        ("reserve", ReservationOp::Reserve),
        ("prolong", ReservationOp::Prolong),
        ("settle", ReservationOp::Settle),
        ("cancel", ReservationOp::Cancel),
    ];
    let (key, op, entry) = reservation_ops
        .into_iter()
        .find_map(|(key, op)| Some((key, op, table_reader.lookup(key)?)))?;

    let requests_units = matches!(op, ReservationOp::Reserve | ReservationOp::Prolong);
    let [at_least, granted] = ["at_least", "granted"].map(|key| {
        read_amounts(if requests_units { table_reader.lookup(key) } else { None }, errors)
    });
    let name = read_text(&entry.node, errors)?.clone();
    Some((key, ReservationText { op, name, at_least, granted }))
}

fn read_grant(
    entry: &TomlEntry,
    table_reader: &mut TableReader<'_>,
    errors: &mut Errors,
) -> Option<ActionText> {
    let expires =
        table_reader.lookup("expires").and_then(|entry| read_duration(&entry.node, errors));
    let Some((send, amount)) = table_reader.lookup("send").zip(table_reader.lookup("amount"))
    else {
        let message = "a grant needs `send` and `amount`";
        let help = "as in `{ grant = \"credits\", send = \"GET / account=a\", amount = 500 }`";
        errors.push_with_help(ErrorCode::Missing, entry.key.span, message, help);
        return None;
    };
    Some(ActionText::Grant {
        limit: read_text(&entry.node, errors)?.clone(),
        send: read_text(&send.node, errors)?.clone(),
        amount: amount.node.clone(),
        expires,
    })
}

/// Reads `only`, which restricts an adjustment to one link of a split chain.
fn read_only_flag(
    table_reader: &mut TableReader<'_>,
    adjusts: bool,
    errors: &mut Errors,
) -> Option<bool> {
    let entry = table_reader.lookup("only")?;
    if !adjusts {
        errors.push(ErrorCode::Misplaced, entry.key.span, "`only` needs `adjust`");
    }
    let TomlValue::Boolean(is_set) = entry.node.value else {
        report_expected_with_help(&entry.node, "a boolean", "write `only = true`", errors);
        return None;
    };
    Some(is_set)
}

fn read_action(
    node: &TomlNode,
    table_reader: &mut TableReader<'_>,
    errors: &mut Errors,
) -> Option<ActionText> {
    let send = table_reader.lookup("send");
    let report = table_reader.lookup("report");
    let cost = table_reader.lookup("cost");
    let permit =
        table_reader.lookup("permit").and_then(|entry| read_text(&entry.node, errors)).cloned();
    let release =
        table_reader.lookup("release").and_then(|entry| read_text(&entry.node, errors)).cloned();
    let adjust =
        table_reader.lookup("adjust").and_then(|entry| read_text(&entry.node, errors)).cloned();
    let by = table_reader.lookup("by");
    let only = read_only_flag(table_reader, adjust.is_some(), errors);

    if let Some(report) = report
        && (send.is_some() || release.is_some() || adjust.is_some())
    {
        let message = "a step can have only one of `send`, `report`, `release` and `adjust`";
        errors.push(ErrorCode::Misplaced, report.key.span, message);
    }
    let request_keys = [("cost", cost.is_some()), ("permit", permit.is_some())];
    for (key, _) in request_keys.into_iter().filter(|(_, given)| *given) {
        if release.is_some() || adjust.is_some() || (report.is_some() && key == "permit") {
            let message = format!("`{key}` is only for steps that send a request");
            errors.push(ErrorCode::Misplaced, node.span, message);
        }
    }

    if let Some(release) = release {
        if send.is_some() || adjust.is_some() {
            let message = "a step can have only one of `send`, `release` and `adjust`";
            errors.push(ErrorCode::Misplaced, release.span, message);
        }
        return Some(ActionText::Release(release));
    }

    let Some(send) = send.or(report).and_then(|entry| read_text(&entry.node, errors)).cloned()
    else {
        let help = "as in `{ send = \"POST /v1/images team=t1\", expect = \"allow\" }`";
        errors.push_with_help(ErrorCode::Missing, node.span, "the step has no `send`", help);
        return None;
    };

    if let Some(limit) = adjust {
        let Some(by) = by else {
            let help = "`by = -5` refunds five units, `by = 5` charges five more";
            let message = "the `adjust` step has no `by`";
            errors.push_with_help(ErrorCode::Missing, limit.span, message, help);
            return None;
        };
        return Some(ActionText::Adjust { limit, send, by: by.node.clone(), only });
    }

    if let Some(by) = by {
        errors.push(ErrorCode::Misplaced, by.key.span, "`by` is only for `adjust`");
    }
    let costs = read_amounts(cost, errors);
    Some(match report {
        Some(_) => ActionText::Report { report: send, costs },
        None => ActionText::Send { send, costs, permit },
    })
}
