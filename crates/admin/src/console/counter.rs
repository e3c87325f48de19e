//! The card of one counter on the subject page.

use maud::{Html, html};
use serde_json::{Map, Value, json};
use tollkeeper_policy::{Handle, Permissions};
use tollkeeper_service::observe::activity::Forecast;

use crate::bodies::{LimitState, OverrideSelector};
use crate::humanize::{duration, thousands};

use super::PageRequest;
use super::amounts::{format_amount, format_counter_quota};
use super::components::{gauge, mode_badge, override_selector};
use super::verdict::time_after;

/// Renders the counter's usage. `denials` covers the last hour.
pub(super) fn stats(
    request: &PageRequest<'_>,
    api: &Handle,
    counter: &LimitState,
    denials: u64,
) -> Html {
    let used = counter.used.unwrap_or_default();
    let percent =
        counter.of.map_or(0, |quota| used.saturating_mul(100).checked_div(quota).unwrap_or(100));

    html! {
        div .heading {
            h3 {
                a .name href={ "#limits?limit=" (api.api()) "." (counter.limit) } {
                    (counter.limit)
                }
                @if let Some(place) = &counter.place { " " span .tag { (place) } }
                @if counter.key.is_empty() { " " span .tag { "all callers together" } }
                @if counter.overridden.is_some() { " " span .tag.warn { "override" } }
                @if counter.pays { " " span .tag.good { "pays" } }
                @if let Some(next) = &counter.otherwise { " " span .tag { "otherwise " (next) } }
                (mode_badge(&counter.mode))
            }
            span .muted { (counter.kind) " " (format_counter_quota(counter)) }
        }
        (gauge(percent))
        dl .facts {
            div {
                dt { "Used" }
                dd { (format_amount(used, counter)) }
                @if counter.reserved > 0 {
                    dd .muted { (format_amount(counter.reserved, counter)) " reserved" }
                }
                @if counter.written_off > 0 {
                    dd .muted {
                        (format_amount(counter.written_off, counter)) " written off after crashes"
                    }
                }
            }
            div {
                dt { "Remaining" }
                dd {
                    (counter.remaining.map_or("unlimited".to_owned(), |left| format_amount(left, counter)))
                }
            }
            div {
                dt {
                    @if counter.mode == "shadow" { "Would deny" } @else { "Denied" } ", last hour"
                }
                dd { @if denials > 0 { (thousands(denials)) } @else { "–" } }
            }
            div {
                dt { "Resets" }
                dd {
                    @match counter.full_ns.filter(|_| used > 0) {
                        Some(nanos) => (time_after(request, nanos)),
                        None => "–",
                    }
                }
            }
            div {
                dt { "At this rate" }
                @match counter.forecast.unwrap_or_default() {
                    Forecast::Unknown => dd .muted { "measuring…" },
                    Forecast::Lasts => dd { "will not run out" },
                    Forecast::RunsOutNs(0) => dd .text.bad { "exhausted" },
                    Forecast::RunsOutNs(nanos) => dd .text.warn {
                        "runs out in " (duration(nanos))
                    },
                }
            }
        }
    }
}

/// Renders the override and reset forms that the caller may use. A prepaid balance can only be
/// blocked.
pub(super) fn forms(
    request: &PageRequest<'_>,
    api: &Handle,
    subject: &Map<String, Value>,
    counter: &LimitState,
) -> Html {
    let key = Some(counter.key.clone()).filter(|key| !key.is_empty());
    let set = json!(OverrideSelector {
        on_top: true,
        ..override_selector(request, api.api(), &counter.limit, key)
    });
    let is_balance = counter.kind == "prepaid";
    let mut reset = json!(subject);
    reset["limit"] = json!(counter.limit);
    reset["place"] = json!(counter.place);
    let reason = html! { label { "Reason" input name="reason" required maxlength="200"; } };

    html! {
        div .actions {
            @if request.has_permissions(Permissions::ADMIN) {
                details {
                    summary { @if is_balance { "Block" } @else { "Override" } }
                    @if let Some(next) = counter.otherwise.as_ref().filter(|_| !is_balance) {
                        p .text.warn {
                            "Lowering this quota does not throttle the customer: the excess is \
                             charged to " (next)
                            ". To throttle this customer, "
                            "override a limit outside the chain, or enter " code { "block" } "."
                        }
                    }
                    form .row data-post="v1/overrides" data-with=(set)
                        data-done="Override set." {
                        @if is_balance {
                            input type="hidden" name="quota" value="block";
                        } @else {
                            label {
                                "Quota, block or unlimited" input name="quota" required
                                    placeholder=[&counter.quota] autocapitalize="off";
                            }
                        }
                        (reason)
                        label .short { "Duration" input name="for" required value="1h"; }
                        button { "Set override" }
                    }
                }
            }
            @if request.has_permissions(Permissions::ADJUST) && !is_balance {
                details {
                    summary { "Reset" }
                    form .row data-post="v1/reset" data-with=(reset)
                        data-done="Counter reset." {
                        (reason)
                        button { "Reset counter" }
                    }
                }
            }
        }
    }
}
