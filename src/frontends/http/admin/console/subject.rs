//! The page of one subject: whether it is denied and until when, each of its counters, and the forms
//! that override and reset them.

use maud::{Markup, html};
use serde_json::{Map, Value, json};

use crate::engine::time::Nanos;
use crate::frontends::http::admin::explain::usage_report;
use crate::frontends::http::admin::{LimitState, UsageReport, redis};
use crate::frontends::http::check_request::CheckRequest;
use crate::frontends::http::json::Fields;
use crate::frontends::http::response::HttpError;
use crate::frontends::http::words::{duration, grouped};
use crate::policy::{
    HASH, Handle, OverrideId, OverrideRecord, Rights, Subject, override_id, parse_hash,
};
use crate::service::activity::{Forecast, Lookback, Offender};
use crate::service::{LoadedPolicy, Service};

use super::parts::{attributes, gauge, key_text, mode, override_fields, overrides, prose, time};
use super::{Page, Visit};

/// The most APIs that the help lists.
const APIS_MAX: usize = 12;

/// The page asks the nodes about at most this many hashes of one subject.
const HASHES_MAX: usize = 4;

/// The most counters on the page.
const COUNTERS_MAX: usize = 50;

pub(super) async fn page(visit: &Visit<'_>) -> Page {
    if visit.query.api == redis::API && redis::is_visible(visit.port, visit.request) {
        return super::redis::subject(visit).await;
    }
    let loaded = visit.port.service.policy.load_full();
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    let apis: Vec<_> = apis.filter(|api| visit.request.access.may_use(api)).collect();
    let who = visit.query.who.trim();
    let typed = attributes(who);
    let named = apis.iter().find(|api| api.api() == visit.query.api);
    let fitting = apis.iter().find(|api| typed.keys().all(|name| api.slot(name).is_some()));
    let Some(api) = named.or(fitting).or(apis.first()).filter(|_| !who.is_empty()) else {
        return Ok(help(&apis));
    };
    let choice = html! {
        @if apis.len() > 1 {
            select name="api" aria-label="API" {
                @for other in &apis { option selected[other.api() == api.api()] { (other.api()) } }
            }
        }
    };
    let typed = match who.contains('=') {
        true => typed,
        false => {
            let listed = match parse_hash(who.as_bytes()) {
                Ok(hash) => visit.port.service.find_subject(hash).await.found,
                Err(_) => Vec::new(),
            };
            attributes(&format!(
                "{}={who}",
                if listed.is_empty() { main_attribute(api) } else { HASH }
            ))
        }
    };
    match found(visit, &loaded, api, typed, &choice).await {
        // The operator may have meant another API.
        Err(error) if error.report.code == "BAD_ATTRIBUTE" => Ok(html! {
            div .heading { h1 { (who) } (choice) }
            p .notice.bad { (prose(&error.report.message)) "." }
        }),
        page => page,
    }
}

/// The attribute by which most limits of an API count. If an operator types a value without a name,
/// it is taken as a value of this attribute.
fn main_attribute(api: &Handle) -> &str {
    let keys = || api.limits().iter().flat_map(|limit| limit.per());
    let uses = |name: &&str| keys().filter(|per| per.split('/').next() == Some(name)).count();
    api.slots().iter().map(|slot| &*slot.name).max_by_key(uses).unwrap_or_default()
}

fn help(apis: &[&Handle]) -> Markup {
    html! {
        h1 { "Subject" }
        section .card.stack {
            p { "See what one customer has used, why they are denied, and until when." }
            form .row data-go="subject" {
                label { "Attributes, or a hash from a list of offenders" input name="who" required autocapitalize="off"; }
                button { "Look up" }
            }
            dl .settings {
                @for api in apis.iter().take(APIS_MAX) {
                    dt { (api.api()) } dd { (main_attribute(api)) "=…" }
                }
            }
        }
    }
}

/// What the lists of offenders know of a subject.
#[derive(Default)]
struct Listed {
    hashes: Vec<String>,
    seen: Vec<Subject>,
    denials: Vec<Offender>,
}

impl Listed {
    async fn find(
        service: &Service,
        loaded: &LoadedPolicy,
        subject: &Map<String, Value>,
    ) -> Result<Self, HttpError> {
        let mut check = CheckRequest::of_subject(Fields(subject.clone()))?;
        let named = check.take_hash()?;
        let (prepared, context) =
            (check.prepare(&loaded.policy)?, loaded.context(service.clock.now()));
        let hashes =
            named.into_iter().chain(prepared.handle.hashes_of(&prepared.request(), &context));
        let mut listed = Self::default();
        for hash in hashes.take(HASHES_MAX) {
            let (seen, denials) =
                tokio::join!(service.find_subject(hash), service.denials_of(Lookback::Hour, hash));
            listed.hashes.push(format!("{hash:016x}"));
            listed.seen.extend(seen.found);
            listed.denials.extend(denials);
        }
        Ok(listed)
    }
}

/// The ids that overrides of these counters usually have: with or without the window and the route,
/// by the subject's hash, or for everybody.
fn likely_overrides<'a>(
    loaded: &LoadedPolicy,
    api: &Handle,
    counters: &[LimitState],
    hashes: impl IntoIterator<Item = &'a String> + Copy,
) -> Vec<OverrideId> {
    let mut ids = vec![override_id(api.api(), "*", None)];
    for counter in counters.iter().take(COUNTERS_MAX) {
        // The attribute of `ip/64` is `ip`.
        let pair = |(name, value): (&String, &Value)| {
            Some((name.split('/').next()?.to_owned(), value.as_str()?.to_owned()))
        };
        let whole: Vec<_> = counter.key.iter().filter_map(pair).collect();
        let mut short = whole.clone();
        short.retain(|(name, _)| !matches!(&**name, "route" | "class"));
        let by_hash = hashes.into_iter().map(|hash| vec![(HASH.to_owned(), hash.clone())]);
        let of_all_entries = [&whole, &short].map(|key| {
            let mut key = key.clone();
            key.retain(|(name, _)| !counter.key.contains_key(&format!("{name}/entry")));
            key
        });
        let keys: Vec<_> =
            [whole, short].into_iter().chain(of_all_entries).chain(by_hash).collect();
        for limit in counter.limit.split('.').take(1).chain([&*counter.limit]) {
            let usual = keys.iter().map(|key| Some(loaded.policy.usual_key(api.api(), limit, key)));
            ids.extend(
                usual.chain([None]).map(|key| override_id(api.api(), limit, key.as_deref())),
            );
        }
    }
    ids
}

async fn found(
    visit: &Visit<'_>,
    loaded: &LoadedPolicy,
    api: &Handle,
    mut typed: Map<String, Value>,
    choice: &Markup,
) -> Page {
    let (mut title, is_hashed) = (key_text(&typed), typed.contains_key(HASH));
    let mut subject = Map::from_iter([("api".to_owned(), api.api().into())]);
    subject.extend(["method", "path"].into_iter().filter_map(|name| typed.remove_entry(name)));
    let asks_tier = !is_hashed && !typed.contains_key("tier") && api.slot("tier").is_some();
    subject.insert("attributes".to_owned(), typed.into());
    let Listed { hashes, seen, denials } =
        Listed::find(&visit.port.service, loaded, &subject).await?;
    // Operators rarely know the tier, and with the wrong tier all figures would be wrong.
    let chosen = api.tiers().find(|tier| *tier == visit.query.tier);
    if let Some(tier) = chosen.or(api.tier_in(&seen)).filter(|_| asks_tier) {
        subject["attributes"]["tier"] = tier.into();
    }
    let usage = usage_report(visit.port, visit.request, Fields(subject.clone())).await?;
    let (mut counters, others): (Vec<_>, Vec<_>) = usage
        .limits
        .iter()
        .filter(|limit| limit.kind != "cap")
        .partition(|limit| limit.fits.is_some());
    let denials_by = |counter: &LimitState| {
        let is_its = |id| api.limit(id).is_some_and(|limit| limit.full_name() == counter.limit);
        let listed = denials.iter().find(|of| is_its(of.subject.limit()));
        listed.map_or(0, |of| of.score.saturating_sub(of.error))
    };
    counters.sort_by_cached_key(|counter| (denials_by(counter) == 0, counter.key.is_empty()));
    if let Some(first) = counters.iter().find(|counter| is_hashed && !counter.key.is_empty()) {
        title = key_text(&first.key);
    }
    let was_denied = counters.iter().any(|of| of.mode == "enforce" && denials_by(of) > 0);
    let is_theirs = |(name, value): &(String, String)| {
        hashes.contains(value)
            || usage.limits.iter().any(|of| of.key.get(name).is_some_and(|is| is == value))
    };
    let is_meant = |set: &OverrideRecord| {
        let key = set.key.as_deref().unwrap_or_default();
        set.api == api.api()
            && loaded.policy.usual_key(&set.api, &set.limit, key).iter().all(is_theirs)
    };
    Ok(html! {
        div .heading {
            h1 { (title) }
            div .row { (tiers(api, &usage, asks_tier)) (choice) }
        }
        @if let Some(limit) = denying(&counters) {
            p #verdict .notice.bad { strong { "Denied by " (limit.limit) "." } " " (wait(visit, limit)) }
        } @else if was_denied {
            p #verdict .notice.warn {
                strong { "Denied in the last hour." } " Right now, these limits have at least one unit left."
            }
        } @else if others.iter().any(|limit| limit.mode == "enforce") {
            p #verdict .notice.warn {
                strong { "No denial was found," } " but some limits have no figures. The list below says why."
            }
        } @else {
            p #verdict .notice.good { strong { "All limits have room." } }
        }
        div .stack {
            @for counter in counters.iter().take(COUNTERS_MAX) {
                section .card.counter id={ (counter.limit) "/" (counter.place.as_deref().unwrap_or_default()) } {
                    (figures(visit, api, counter, denials_by(counter)))
                    (forms(visit, api, &subject, counter))
                }
            }
        }
        (overrides(visit, &likely_overrides(loaded, api, &usage.limits, &hashes), &is_meant))
        section .card hidden[others.is_empty()] {
            h3 { "Limits without figures" }
            dl .settings.words {
                @for limit in others.iter().take(COUNTERS_MAX) { dt { (limit.limit) } dd { (prose(&limit.why)) } }
            }
        }
        @if counters.len().max(others.len()) > COUNTERS_MAX { p .muted { code { "tollkeeper usage" } " shows more." } }
    })
}

fn tiers(api: &Handle, usage: &UsageReport, can_choose: bool) -> Markup {
    html! {
        @if can_choose {
            div .choice role="group" aria-label="Tier" {
                @for tier in api.tiers() {
                    button name="tier" value=(tier) aria-pressed=(usage.tier.as_deref() == Some(tier)) { (tier) }
                }
            }
        } @else if let Some(tier) = &usage.tier {
            span .tag { "tier " (tier) }
        }
    }
}

/// The limit that holds the subject back longest.
fn denying<'a>(counters: &[&'a LimitState]) -> Option<&'a LimitState> {
    let denying = counters.iter().filter(|of| of.fits == Some(false) && of.mode == "enforce");
    denying.max_by_key(|of| of.retry_after_ns.unwrap_or(u64::MAX)).copied()
}

/// Says when a limit that denies lets the next request pass.
pub(super) fn wait(visit: &Visit<'_>, limit: &LimitState) -> Markup {
    html! {
        @match (limit.retry.as_deref(), limit.retry_after_ns) {
            (Some("after"), Some(nanos)) => {
                "It allows " (limit.quota.as_deref().unwrap_or_default()) ". The next request passes in "
                (duration(nanos)) ", at " (after(visit, nanos)) "."
            },
            (Some("on_others"), _) => "Requests pass again when some units are given back.",
            _ => "Waiting does not help.",
        }
    }
}

fn after(visit: &Visit<'_>, nanos: u64) -> Markup {
    time(visit.port.service.clock.now().utc.after(Nanos::new(nanos)))
}

fn figures(visit: &Visit<'_>, api: &Handle, counter: &LimitState, denials: u64) -> Markup {
    let used = counter.used.unwrap_or_default();
    let percent =
        counter.of.map_or(0, |of| used.saturating_mul(100).checked_div(of).unwrap_or(100));
    html! {
        div .heading {
            h3 {
                a .name href={ "#limits?limit=" (api.api()) "." (counter.limit) } { (counter.limit) }
                @if let Some(place) = &counter.place { " " span .tag { (place) } }
                @if counter.key.is_empty() { " " span .tag { "all callers together" } }
                @if counter.overridden.is_some() { " " span .tag.warn { "override" } }
                (mode(&counter.mode))
            }
            span .muted { (counter.kind) " " (counter.quota.as_deref().unwrap_or_default()) }
        }
        (gauge(percent))
        dl .facts {
            div {
                dt { "Used" }
                dd { (grouped(used)) }
                @if counter.reserved > 0 { dd .muted { (grouped(counter.reserved)) " reserved" } }
            }
            div { dt { "Left" } dd { (counter.remaining.map_or("unlimited".to_owned(), grouped)) } }
            div {
                dt { @if counter.mode == "shadow" { "Would deny" } @else { "Denied" } ", last hour" }
                dd { @if denials > 0 { (grouped(denials)) } @else { "–" } }
            }
            div {
                dt { "Resets" }
                dd { @match counter.full_ns.filter(|_| used > 0) { Some(nanos) => (after(visit, nanos)), None => "–" } }
            }
            div {
                dt { "At this rate" }
                @match counter.forecast.unwrap_or_default() {
                    Forecast::Unknown => dd .muted { "measuring…" },
                    Forecast::Lasts => dd { "it lasts" },
                    Forecast::RunsOutNs(0) => dd .text.bad { "used up" },
                    Forecast::RunsOutNs(nanos) => dd .text.warn { "runs out in " (duration(nanos)) },
                }
            }
        }
    }
}

fn forms(
    visit: &Visit<'_>,
    api: &Handle,
    subject: &Map<String, Value>,
    counter: &LimitState,
) -> Markup {
    let key = Some(counter.key.clone()).filter(|key| !key.is_empty());
    let set = override_fields(visit, api.api(), &counter.limit, key);
    let mut reset = json!(subject);
    (reset["limit"], reset["place"]) = (json!(counter.limit), json!(counter.place));
    let reason = html! { label { "Reason" input name="reason" required maxlength="200"; } };
    html! {
        div .actions {
            @if visit.may(Rights::ADMIN) {
                details {
                    summary { "Override" }
                    form .row data-post="v1/overrides" data-with=(set) data-done="The override is in force." {
                        label { "Quota, block or unlimited" input name="quota" required placeholder=[&counter.quota] autocapitalize="off"; }
                        (reason)
                        label .short { "For" input name="for" required value="1h"; }
                        button { "Set override" }
                    }
                }
            }
            @if visit.may(Rights::ADJUST) {
                details {
                    summary { "Reset" }
                    form .row data-post="v1/reset" data-with=(reset) data-done="The counter is reset." {
                        (reason)
                        button { "Reset to unused" }
                    }
                }
            }
        }
    }
}
