//! The sentence at the top of the subject page that says whether the customer is denied.
//!
//! The page reports that requests pass only if it could check everything that can deny, and found
//! evidence that the subject exists.

use maud::{Html, html};
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::maxima::OVERRIDE_COUNTERS_MAX;

use crate::bodies::{LimitState, UsageReport};
use crate::humanize::{duration, thousands};

use super::PageRequest;
use super::amounts::{format_amount, format_counter_quota};
use super::components::time;
use super::presence::Presence;

const NO_RECORDS: &str = "No usage or record of this name was found.";

/// A limit or rule whose effect on the subject is unknown.
pub(super) struct UncheckedLimit {
    pub(super) name: String,
    pub(super) reason: String,
    pub(super) can_deny: bool,
}

/// Returns what could not be checked. `unnamed` returns an unknown attribute on which a limit's
/// quota depends.
pub(super) fn unchecked_limits<'a>(
    usage: &UsageReport,
    unnamed: impl Fn(&LimitState) -> Option<&'a str>,
) -> Vec<UncheckedLimit> {
    let mut all = Vec::new();
    for rule in &usage.may_deny {
        let reason =
            "denies some requests, depending on their route or other attributes".to_owned();
        all.push(UncheckedLimit { name: format!("rule {rule}"), reason, can_deny: true });
    }

    for limit in &usage.limits {
        let reason = match (limit.fits, unnamed(limit)) {
            _ if limit.kind == "cap" => "denies requests that are too large".to_owned(),
            (None, _) => limit.why.clone(),
            (_, Some(name)) => format!("its quota depends on `{name}`: add {name}=…"),
            _ => continue,
        };
        all.push(UncheckedLimit {
            name: limit.limit.clone(),
            reason,
            can_deny: limit.mode == "enforce",
        });
    }

    if usage.limits.len() >= OVERRIDE_COUNTERS_MAX {
        let reason = "there are too many counters to read them all".to_owned();
        all.push(UncheckedLimit { name: "others".to_owned(), reason, can_deny: true });
    }
    all
}

/// Renders the verdict. `denials` counts the enforced denials of the last hour.
pub(super) fn verdict(
    request: &PageRequest<'_>,
    usage: &UsageReport,
    denials: u64,
    unchecked: &[UncheckedLimit],
    presence: Presence,
) -> Html {
    let denying =
        usage.limits.iter().filter(|limit| limit.kind != "cap" && limit.mode == "enforce");
    // Report the limit with the longest wait.
    let denying = denying
        .filter(|limit| limit.fits == Some(false) && !limit.standby)
        .max_by_key(|limit| limit.retry_after_ns.unwrap_or(u64::MAX));
    let may_be_denied = unchecked.iter().any(|entry| entry.can_deny);
    let payer =
        usage.limits.iter().find(|limit| limit.pays && chain_links(&usage.limits, limit).len() > 1);

    html! {
        @if let Some(rule) = &usage.denied_by {
            p #verdict .notice.bad {
                strong { "Denied by the rule " (rule) "." } " Retrying later will not help."
            }
        } @else if let Some(limit) = denying {
            p #verdict .notice.bad {
                strong { "Denied by " (limit.limit) "." }
                " " (retry_hint(request, limit)) (chain_summary(&usage.limits, limit))
                @if presence == Presence::Absent { " " (NO_RECORDS) }
            }
        } @else if denials > 0 {
            p #verdict .notice.warn {
                strong {
                    "Denied "
                    @if denials == 1 { "once" } @else { (thousands(denials)) " times" }
                    " in the last hour."
                }
                @if let Some(payer) = payer { (chain_summary(&usage.limits, payer)) }
                @if may_be_denied { " Some limits or rules could not be checked: see the list \
                    below." }
                @else if payer.is_none() { " Right now, each limit has at least one unit left." }
            }
        } @else if may_be_denied {
            p #verdict .notice.warn {
                strong { "No denials were found," }
                " but some limits or rules could not be checked: see the list below."
            }
        } @else if presence != Presence::Found {
            (unknown_subject_verdict(presence))
        } @else if usage.limits.is_empty() {
            p #verdict .notice.good { strong { "No limit applies." } }
        } @else if let Some((used_up, payer)) = active_fallback(usage) {
            p #verdict .notice.good {
                strong { "Requests are allowed." }
                " " (used_up.limit) " is exhausted, so " (payer.limit) " is charged."
            }
        } @else {
            p #verdict .notice.good {
                strong {
                    "All limits have capacity"
                    @if let Some(tier) = &usage.tier { " in tier " (tier) } "."
                }
            }
        }
    }
}

fn unknown_subject_verdict(presence: Presence) -> Html {
    html! {
        p #verdict .notice.warn {
            @if presence == Presence::Absent {
                strong { (NO_RECORDS) }
                " Check the spelling and case. If the name is correct, the customer's quota is \
                 unused."
            } @else {
                strong { "No recent usage was found." }
                " There are too many keys to check quickly whether any belongs to this account."
            }
        }
    }
}

/// Lists what is left in each limit of the fallback chain that contains `limit`, if there is one.
/// An operator who saw only one limit might raise the wrong one.
pub(super) fn chain_summary(limits: &[LimitState], limit: &LimitState) -> Html {
    let links = chain_links(limits, limit);
    // A usage report omits the limits that cannot apply to the subject.
    let absent = links.last().and_then(|link| link.otherwise.as_deref());
    html! {
        @if links.len() > 1 || absent.is_some() {
            " Remaining in the fallback chain:"
            @for (index, link) in links.iter().enumerate() {
                @if index > 0 { ";" } " " (link.limit) " " (remaining_text(link))
            }
            @if let Some(name) = absent { "; " (name) " (does not apply)" }
            "."
        }
    }
}

fn remaining_text(link: &LimitState) -> String {
    let mut quotas = link.overridden.iter().chain(&link.quota);
    if link.mode == "off" {
        "(off)".to_owned()
    } else if quotas.any(|text| text.starts_with("block")) {
        "(blocked)".to_owned()
    } else if link.fits.is_none() {
        format!("({})", link.why)
    } else {
        link.remaining.map_or("unlimited".to_owned(), |left| format_amount(left, link))
    }
}

/// Returns the longest chain that contains `limit`, which must be an element of `limits`.
fn chain_links<'a>(limits: &'a [LimitState], limit: &LimitState) -> Vec<&'a LimitState> {
    let next = |link: &&LimitState| next_link(limits, link, limit);
    let read = limits.iter().filter(|state| state.fits.is_some());
    let chains = read.map(|first| Vec::from_iter(core::iter::successors(Some(first), next)));
    let with_limit = chains.filter(|links| links.iter().any(|link| core::ptr::eq(*link, limit)));
    with_limit.max_by_key(Vec::len).unwrap_or_default()
}

/// Returns the fallback of `link`. Among several windows, picks `preferred`, or else the one with
/// the fewest units left.
fn next_link<'a>(
    limits: &'a [LimitState],
    link: &LimitState,
    preferred: &LimitState,
) -> Option<&'a LimitState> {
    let name = link.otherwise.as_deref()?;
    let windows = limits.iter().filter(|state| state.limit.split('.').next() == Some(name));
    windows.min_by_key(|state| {
        let left = state.remaining.unwrap_or(u64::MAX);
        (!core::ptr::eq(*state, preferred), state.fits.is_none(), left)
    })
}

/// Returns an exhausted limit and the fallback that pays in its place.
fn active_fallback(usage: &UsageReport) -> Option<(&LimitState, &LimitState)> {
    for used_up in usage.limits.iter().filter(|limit| limit.standby && limit.fits == Some(false)) {
        let fallback = used_up.otherwise.as_deref();
        let mut payers = usage.limits.iter().filter(|limit| limit.pays);
        if let Some(payer) = payers.find(|payer| payer.limit.split('.').next() == fallback) {
            return Some((used_up, payer));
        }
    }
    None
}

pub(super) fn retry_hint(request: &PageRequest<'_>, limit: &LimitState) -> Html {
    // A balance has a quota only if it is blocked.
    let needs_grant = limit.kind == "prepaid" && limit.quota.is_none();
    html! {
        @match (limit.retry.as_deref(), limit.retry_after_ns) {
            (Some("after"), Some(nanos)) => {
                "The limit allows " (format_counter_quota(limit))
                ". The next request will be allowed in "
                (duration(nanos)) ", at " (time_after(request, nanos)) "."
            },
            _ if needs_grant => "Requests will be allowed again once credits are granted.",
            (Some("on_others"), _) => "Requests will be allowed again once some units are \
                released.",
            _ => "Retrying later will not help.",
        }
    }
}

/// Renders the time that is `nanos` from now.
pub(super) fn time_after(request: &PageRequest<'_>, nanos: u64) -> Html {
    time(request.port.service.now().utc.after(Nanos::new(nanos)))
}
