//! Formats a request as one line of text. No I/O.

use std::borrow::Cow;
use std::collections::BTreeSet;

use crate::admin::bodies::{TailLimit, TailLine};
use crate::policy::printable_quoted;

/// The position of `HH:MM:SS.mmm` in an RFC 3339 time.
const TIME_OF_DAY: std::ops::Range<usize> = 11..23;

pub(super) fn line_text(line: &TailLine) -> String {
    let time = line.time.get(TIME_OF_DAY).unwrap_or(&line.time);
    let api = line.api.as_deref().map_or("-".into(), quoted_if_needed);
    let mut text = format!("{time} {} {} {api} {}", line.protocol, line.kind, line.outcome);
    let mut add = |name: &str, value: Option<String>| {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            text.extend([" ", name, if name.is_empty() { "" } else { "=" }, &value]);
        }
    };

    let has_plain_method = line.attributes.get("method").is_some_and(|method| {
        !method.is_empty() && method.bytes().all(|byte| byte.is_ascii_uppercase())
    });
    add(if has_plain_method { "" } else { "method" }, attribute_text(line, "method"));
    add("class", line.class.clone());
    add("route", line.route.as_deref().map(|route| quoted_if_needed(route).into_owned()));
    add("path", attribute_text(line, "path"));
    let names: BTreeSet<&String> = line.attributes.keys().chain(line.hashes.keys()).collect();
    for name in names.into_iter().filter(|name| !["method", "path"].contains(&name.as_str())) {
        add(name, attribute_text(line, name));
    }
    add("missing", Some(line.missing.join(",")));

    let costs = line.cost.iter().map(|(meter, amount)| format!("{meter}:{amount}"));
    add("cost", Some(costs.collect::<Vec<_>>().join(",")));
    add("limits", Some(line.limits.iter().map(limit_text).collect::<Vec<_>>().join(",")));
    add("rule", line.rule.as_deref().map(printable_quoted));
    add("descriptor", line.descriptor.map(|(position, count)| format!("{position}/{count}")));
    add("delay", line.delay_ms.map(|millis| format!("{millis}ms")));
    add("waited", line.waited_ms.map(|millis| format!("{millis}ms")));
    add("permit", line.permit.clone());
    add("reservation", line.reservation.clone());
    add("expects", line.expects_report.then(|| "report".to_owned()));
    add("", line.repeated.then(|| "repeated".to_owned()));
    add("error", line.error.clone());
    add("", line.message.as_deref().map(printable_quoted));
    add("from", line.from.map(|address| address.to_string()));
    add("node", line.node.map(|node| node.to_string()));
    text
}

fn attribute_text(line: &TailLine, name: &str) -> Option<String> {
    let value = match line.attributes.get(name) {
        Some(value) => quoted_if_needed(value),
        None => line.hashes.get(name)?.into(),
    };
    Some(match &line.ip_scope {
        Some(scope) if name == "ip" => format!("{value}({scope})"),
        _ => value.into_owned(),
    })
}

fn limit_text(TailLimit { name, remaining, quota, result }: &TailLimit) -> String {
    let numbers = remaining.zip(*quota).map(|(remaining, quota)| format!("{remaining}/{quota}"));
    let details: Vec<&str> = numbers.as_deref().into_iter().chain(result.as_deref()).collect();
    if details.is_empty() { name.clone() } else { format!("{name}({})", details.join(",")) }
}

/// Quotes a caller's text unless it is one word that cannot be mistaken for a hash or another field.
fn quoted_if_needed(text: &str) -> Cow<'_, str> {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"\"\\#=()".contains(&byte);
    match text {
        "" | "-" => printable_quoted(text).into(),
        _ if text.bytes().all(is_plain) => text.into(),
        _ => printable_quoted(text).into(),
    }
}
