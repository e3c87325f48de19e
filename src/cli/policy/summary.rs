//! What `tollkeeper policy check` says about a policy, as text and as JSON.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::cli::text::table;
use crate::engine::billing::credits::Balance;
use crate::frontends::http::api::default_header_for;
use crate::node;
use crate::policy::{
    AnswerFrom, AttributeSlot, Handle, Limit, NoShareReason, Origin, Policy, Requirement,
    RetainedSize, SlotUse, version_text,
};

use super::loading::{PolicyError, finding_as_json};

/// A line for each API after `prefix`, its details, and the memory for so many customers.
pub(super) fn as_text(prefix: &str, policy: &Policy, customers: u32) -> String {
    let mut text = String::new();
    for (line, api) in policy.summary().lines().zip(apis(policy)) {
        text += &format!("{prefix}{line}\n{}", details(api));
    }
    text.extend(memory_text(policy, customers));
    text
}

pub(super) fn as_json(name: &str, policy: &Policy, customers: u32) -> Value {
    let mut summary = json!({
        "policy": name,
        "version": version_text(policy.version()),
        "apis": apis(policy).map(|api| api_as_json(policy, api)).collect::<Vec<_>>(),
        "errors": [],
        "warnings": policy.warnings().iter().map(finding_as_json).collect::<Vec<_>>(),
    });
    if let Some(bytes) = node::memory_for_customers(policy, customers) {
        summary["max_memory_bytes"] = bytes.into();
    }
    summary
}

/// The same fields for a policy that does not load.
pub(super) fn error_as_json(name: &str, error: &PolicyError) -> Value {
    let errors = error.as_json();
    json!({ "policy": name, "version": null, "apis": [], "errors": errors, "warnings": [] })
}

fn api_as_json(policy: &Policy, handle: &Handle) -> Value {
    let api = handle.api();
    let attributes = request_attributes(handle).map(|slot| attribute_as_json(handle, slot));
    let limits = handle.limits().iter().map(limit_as_json);
    json!({
        "name": api,
        "classes": policy.classes(api).collect::<Vec<_>>(),
        "attributes": attributes.collect::<Vec<_>>(),
        "limits": limits.collect::<Vec<_>>(),
        "tests": policy.tests().iter().filter(|test| test.api() == api).count(),
    })
}

fn attribute_as_json(handle: &Handle, slot: &AttributeSlot) -> Value {
    // An identity may stand for an attribute that was recorded for it.
    let recorded = slot.requirement == Requirement::Recorded;
    json!({
        "name": slot.name,
        "needed": slot.requirement != Requirement::Optional,
        "or": handle.identities().filter(|_| recorded).collect::<Vec<_>>(),
        "header": header_for(handle, slot),
    })
}

fn limit_as_json(limit: &Limit) -> Value {
    let answer = limit.share.map_or(AnswerFrom::Log, |_| AnswerFrom::Memory);
    let left = limit
        .unmet_share_request()
        .map(|reason| json!({ "why": reason.reason, "help": reason.help }));
    json!({
        "name": limit.name,
        "window": Some(&*limit.window).filter(|window| !window.is_empty()),
        "kind": limit.kind().name(),
        "mode": limit.mode.name(),
        "answer": answer.name(),
        "share": limit.share.map(|share| share.units),
        "left_on_log": left,
        "customer": limit.keys.customer_names().collect::<Vec<_>>(),
    })
}

/// The handles of all APIs.
fn apis(policy: &Policy) -> impl Iterator<Item = &Handle> {
    policy.handles().iter().filter(|handle| handle.class().is_none())
}

/// The attributes that requests of an API bring besides method and path.
fn request_attributes(api: &Handle) -> impl Iterator<Item = &AttributeSlot> {
    api.slots().iter().filter(|slot| slot.slot_use != SlotUse::Route && !slot.is_carrier())
}

/// The header from which forward-auth takes an attribute.
fn header_for(api: &Handle, slot: &AttributeSlot) -> String {
    let origin = api.slot(&slot.name).and_then(|index| api.slots().origin(index));
    match origin {
        Some(Origin::Header(name)) => name.to_string(),
        _ => default_header_for(origin.and_then(Origin::carrier).unwrap_or(&slot.name)),
    }
}

/// The lines below the summary of an API.
fn details(api: &Handle) -> String {
    [
        attributes_table(api),
        inferred_customer_text(api),
        log_only_limits_text(api),
        totals_text(api),
        billing_text(api),
    ]
    .concat()
}

/// The attributes of an API as a table, or nothing if it reads none.
fn attributes_table(api: &Handle) -> String {
    let identities: Vec<&str> = api.identities().collect();
    let mut rows = vec![["", "attribute", "needed", "forward-auth header"].map(str::to_owned)];
    for slot in request_attributes(api) {
        let requirement = match slot.requirement {
            Requirement::Required => "yes".to_owned(),
            Requirement::Recorded => format!("yes, or {}", identities.join(" or ")),
            Requirement::Optional => "no".to_owned(),
        };
        rows.push([String::new(), slot.name.to_string(), requirement, header_for(api, slot)]);
    }
    if rows.len() > 1 { table(&rows, &[]) } else { String::new() }
}

/// Who is shown a counter as their own, if the policy leaves that to a guess. Otherwise nothing.
fn inferred_customer_text(api: &Handle) -> String {
    let limits = api.limits().iter().filter(|limit| limit.keys.is_customer_guessed);
    let names: BTreeSet<&str> = limits.flat_map(|limit| limit.keys.customer_names()).collect();
    if names.is_empty() {
        return String::new();
    }

    let names = Vec::from_iter(names).join("` and `");
    let remedy = match api.identities().next() {
        None => "name the customer in `subject.account`",
        Some(_) => "rename it",
    };
    format!(
        "  callers with the same `{names}` count as one customer, and can be shown each other's usage; \
         if that is wrong, {remedy}\n"
    )
}

/// The limits that stay on the log although their API has `answer = "memory"`, or nothing.
fn log_only_limits_text(api: &Handle) -> String {
    let mut rows = Vec::new();
    for limit in api.limits() {
        if let Some(NoShareReason { reason: why, help }) = limit.unmet_share_request() {
            let reason = format!("{why}; {help}");
            rows.push([String::new(), String::new(), limit.qualified_name(), reason]);
        }
    }
    if rows.is_empty() {
        return String::new();
    }

    let title = "these limits stay on the log, and so does every request that they apply to";
    format!("  {title}:\n{}", table(&rows, &[]))
}

/// The line with the memory that a policy needs, if it keeps totals.
fn memory_text(policy: &Policy, customers: u32) -> Option<String> {
    let megabytes = node::memory_for_customers(policy, customers)? / 1_000_000;
    Some(format!(
        "--max-memory {megabytes}MB on each node keeps the totals of {customers} customers for each API\n"
    ))
}

/// What the totals of an API's limits cost, or nothing.
fn totals_text(api: &Handle) -> String {
    let mut text = String::new();
    for limit in api.limits() {
        if let Some(RetainedSize { totals, bytes }) =
            limit.retention.configured_keep().and(limit.retained_size())
        {
            let name = limit.qualified_name();
            text += &format!(
                "  {name} keeps up to {totals} totals in about {bytes} bytes for each customer\n"
            );
        }
    }
    text
}

/// What the balances and split chains of an API cost, and which chains should split.
fn billing_text(api: &Handle) -> String {
    let mut lines = Vec::new();
    for limit in api.limits() {
        let name = limit.qualified_name();
        if limit.is_prepaid() {
            lines.push(format!(
                "  {name} is a prepaid balance of {} bytes for each customer and {} for each grant, \
                 plus names, ids and reasons\n",
                Balance::BYTES,
                Balance::GRANT_BYTES
            ));
        }

        if limit.retention.configured_keep().is_none()
            && let Some(RetainedSize { bytes, .. }) = limit.retained_size()
        {
            lines.push(format!(
                "  {name} remembers what it has paid in about {bytes} bytes for each customer\n"
            ));
        }
    }

    for name in api.limits().unsplit_billed_chains() {
        lines.push(format!(
            "  advice: one link of the chain of {name} pays a whole request, so large costs and \
             estimates change the bill; with `split = true` each link pays what it has\n"
        ));
    }
    lines.concat()
}
