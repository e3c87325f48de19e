//! The summary that `tollkeeper policy check` prints, as text or JSON.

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

/// Returns the summary, with `prefix` before each API's first line and a memory estimate for this
/// many `customers`.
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

/// Returns the same fields as `as_json`, for a policy that fails to load.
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
    // A request may send an identity instead of an attribute that is recorded for that identity.
    let recorded = slot.requirement == Requirement::Recorded;
    json!({
        "name": slot.name,
        "needed": slot.requirement != Requirement::Optional,
        "or": handle.identities().filter(|_| recorded).collect::<Vec<_>>(),
        "header": header_for(handle, slot),
        "needs_http_headers": needs_mapping(handle, slot),
    })
}

fn limit_as_json(limit: &Limit) -> Value {
    let answer = limit.share.map_or(AnswerFrom::Log, |_| AnswerFrom::Memory);
    let unmet_reason = limit
        .unmet_share_request()
        .map(|reason| json!({ "why": reason.reason, "help": reason.help }));
    json!({
        "name": limit.name,
        "window": Some(&*limit.window).filter(|window| !window.is_empty()),
        "kind": limit.kind().name(),
        "mode": limit.mode.name(),
        "answer": answer.name(),
        "share": limit.share.map(|share| share.units),
        "left_on_log": unmet_reason,
        "customer": limit.keys.customer_names().collect::<Vec<_>>(),
    })
}

/// Returns one handle for each API.
fn apis(policy: &Policy) -> impl Iterator<Item = &Handle> {
    policy.handles().iter().filter(|handle| handle.class().is_none())
}

/// Returns the attributes that a caller supplies, other than the route.
fn request_attributes(api: &Handle) -> impl Iterator<Item = &AttributeSlot> {
    api.slots().iter().filter(|slot| slot.slot_use != SlotUse::Route && !slot.is_carrier())
}

/// Returns the header from which forward-auth reads the attribute.
fn header_for(api: &Handle, slot: &AttributeSlot) -> String {
    let origin = api.slot(&slot.name).and_then(|index| api.slots().origin(index));
    match origin {
        Some(Origin::Header(name)) => name.to_string(),
        _ => default_header_for(origin.and_then(Origin::carrier).unwrap_or(&slot.name)),
    }
}

/// Returns whether forward-auth ignores the attribute's header unless `--http-headers` names it.
fn needs_mapping(api: &Handle, slot: &AttributeSlot) -> bool {
    let origin = api.slot(&slot.name).and_then(|index| api.slots().origin(index));
    !matches!(origin, Some(Origin::Header(_))) && header_for(api, slot).starts_with("X-Toll-")
}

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

fn attributes_table(api: &Handle) -> String {
    let identities: Vec<&str> = api.identities().collect();
    let mut rows = vec![["", "attribute", "needed", "forward-auth header"].map(str::to_owned)];
    let mut example = None;
    for slot in request_attributes(api) {
        let requirement = match slot.requirement {
            Requirement::Required => "yes".to_owned(),
            Requirement::Recorded => format!("yes, or {}", identities.join(" or ")),
            Requirement::Optional => "no".to_owned(),
        };
        let mut header = header_for(api, slot);
        if needs_mapping(api, slot) {
            example.get_or_insert_with(|| format!("{}={header}", slot.name));
            header += " *";
        }
        rows.push([String::new(), slot.name.to_string(), requirement, header]);
    }

    let mut text = if rows.len() > 1 { table(&rows, &[]) } else { String::new() };
    if let Some(example) = example {
        text +=
            &format!("  * ignored unless the server names it, as in `--http-headers {example}`\n");
    }
    text
}

/// Returns a note if the attributes that identify a customer were inferred rather than declared.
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

/// Lists the limits that cannot use quota shares despite `answer = "memory"`, with the reasons.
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

    let title = "these limits cannot use quota shares, so every request that they apply to goes \
                 through the Raft log";
    format!("  {title}:\n{}", table(&rows, &[]))
}

/// Returns the memory estimate, or `None` if the policy keeps no totals.
fn memory_text(policy: &Policy, customers: u32) -> Option<String> {
    let megabytes = node::memory_for_customers(policy, customers)? / 1_000_000;
    Some(format!(
        "--max-memory {megabytes}MB on each node keeps the totals of {customers} customers for each API\n"
    ))
}

/// Describes the memory that each limit's retained totals use.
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

/// Describes the memory that balances and split chains use, and lists chains that should split.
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
                "  {name} tracks the units charged to it in about {bytes} bytes for each customer\n"
            ));
        }
    }

    for name in api.limits().unsplit_billed_chains() {
        lines.push(format!(
            "  advice: the fallback chain of {name} charges each request to a single limit, so \
             large costs and estimates change the bill; with `split = true`, each limit is \
             charged up to its remaining quota\n"
        ));
    }
    lines.concat()
}
