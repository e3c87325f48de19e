//! The page of one subject: whether it is denied and until when, and each of its counters.

use maud::{Markup, html};
use serde_json::{Map, Value};
use tollkeeper_frontends::http::check_request::CheckRequest;
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{
    ACCOUNT, HASH, Handle, Limit, OverrideId, OverrideRecord, Subject, override_id,
};
use tollkeeper_service::observe::activity::{Lookback, Offender};
use tollkeeper_service::{LoadedPolicy, Service};

use crate::bodies::{LimitState, OffenderRow, UsageReport};
use crate::redis;
use crate::top::visible;
use crate::usage::usage_report;

use super::counter::{forms, stats};
use super::parts::{key_text, offender, overrides, prose};
use super::search::{
    Guess, Signs, certain_denials, has_accounts, main_attribute, readings, search, subject_fields,
};
use super::traces::Traces;
use super::verdict::{Unchecked, unchecked, verdict};
use super::{Page, Visit, account, credits, history, suggestions};

/// The most APIs that the help lists, and the most links in other lists.
const APIS_MAX: usize = 12;

/// The page asks the nodes about at most this many hashes of one subject.
const HASHES_MAX: usize = 4;

/// The most counters on the page.
const COUNTERS_MAX: usize = 50;

pub(super) async fn page(visit: &Visit<'_>) -> Page {
    if visit.query.api == redis::API && redis::is_visible(visit.port, visit.request) {
        return super::redis::subject(visit).await;
    }

    let loaded = visit.port.service.loaded_arc();
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    let apis: Vec<_> = apis.filter(|api| visit.request.access.may_use(api)).collect();
    let who = visit.query.who.trim();
    let named = apis.iter().copied().find(|api| api.api() == visit.query.api);
    let Some(first) = apis.first().copied().filter(|_| !who.is_empty()) else {
        return Ok(help(&apis));
    };

    let mut others = search(visit, &loaded, &apis, who).await?;
    let best = others.iter().position(|guess| named.is_none_or(|api| api.api() == guess.api.api()));
    let guess = best.map(|at| others.remove(at)).unwrap_or_else(|| {
        let api = named.unwrap_or(first);
        let typed = readings(api, who).into_iter().next().unwrap_or_default();
        Guess { api, typed, signs: Signs::default(), offenders: Vec::new() }
    });

    let choice = html! {
        @if apis.len() > 1 {
            // The script keeps this choice, so that no form changes its API under the operator's
            // hands.
            select name="api" aria-label="API" data-keep {
                @for other in &apis {
                    option selected[other.api() == guess.api.api()] { (other.api()) }
                }
            }
        }
    };

    match found(visit, &loaded, guess, &others, &choice).await {
        // The operator may have meant another API.
        Err(error) if error.report.code == "BAD_ATTRIBUTE" => Ok(html! {
            div .heading { h1 { (who) } (choice) }
            p .notice.bad { (prose(&error.report.message)) "." }
            (elsewhere(&others))
        }),
        page => page,
    }
}

/// The address of a subject's page.
fn address_of(api: &Handle, who: &str) -> String {
    let who = percent_encoding::utf8_percent_encode(who, percent_encoding::NON_ALPHANUMERIC);
    format!("#subject?api={}&who={who}", api.api())
}

/// Leads to the other APIs and attributes under which the customer is denied.
fn elsewhere(others: &[Guess<'_>]) -> Markup {
    let others: Vec<_> = others.iter().filter(|other| other.signs.has_denials()).collect();
    html! {
        p #elsewhere .notice.warn hidden[others.is_empty()] {
            strong { "Denied elsewhere:" }
            @for (index, Guess { api, typed, .. }) in others.iter().take(APIS_MAX).enumerate() {
                @if index > 0 { "," } " "
                a href=(address_of(api, &key_text(typed))) { (key_text(typed)) " in " (api.api()) }
            }
        }
    }
}

fn help(apis: &[&Handle]) -> Markup {
    html! {
        h1 { "Subject" }
        section .card.stack {
            p { "See what one customer has used, why they are denied, and until when." }
            form .row data-go="subject" {
                label {
                    "A name, attributes, or the hash of an offender" input name="who" required
                        autocomplete="off" autocapitalize="off";
                }
                button { "Look up" }
                output .suggestions {}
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
        let prepared = check.prepare(&loaded.policy)?;
        let context = loaded.context(service.now());
        let hashes =
            named.into_iter().chain(prepared.handle.hashes_of(&prepared.request(), &context));

        let mut listed = Self::default();
        for hash in hashes.take(HASHES_MAX) {
            let (seen, denials) = tokio::join!(
                service.surveys().find_subject(hash),
                service.surveys().denials_of(Lookback::Hour, hash)
            );
            listed.hashes.push(format!("{hash:016x}"));
            listed.seen.extend(seen.found);
            listed.denials.extend(denials);
        }
        Ok(listed)
    }
}

/// The ids that overrides of these counters usually have: with or without the window and the route,
/// by the subject's hash, or for everybody.
fn likely_overrides(
    loaded: &LoadedPolicy,
    api: &Handle,
    counters: &[LimitState],
    hashes: &[String],
) -> Vec<OverrideId> {
    let mut ids = vec![override_id(api.api(), "*", None)];
    for counter in counters.iter().take(COUNTERS_MAX) {
        let keys = likely_keys(counter, hashes);
        let without_window = counter.limit.split('.').next().unwrap_or_default();
        for limit in [without_window, &counter.limit] {
            for key in &keys {
                let usual = loaded.policy.usual_key(api.api(), limit, key);
                ids.push(override_id(api.api(), limit, Some(&usual)));
            }
            ids.push(override_id(api.api(), limit, None));
        }
    }
    ids
}

/// The keys by which an override may name a counter.
fn likely_keys(counter: &LimitState, hashes: &[String]) -> Vec<Vec<(String, String)>> {
    let mut whole = Vec::new();
    for (name, value) in &counter.key {
        // The attribute of `ip/64` is `ip`.
        if let Some(attribute) = name.split('/').next()
            && let Some(value) = value.as_str()
        {
            whole.push((attribute.to_owned(), value.to_owned()));
        }
    }
    let mut of_all_routes = whole.clone();
    of_all_routes.retain(|(name, _)| !matches!(&**name, "route" | "class"));

    let mut keys = vec![whole.clone(), of_all_routes.clone()];
    for mut of_all_entries in [whole, of_all_routes] {
        of_all_entries.retain(|(name, _)| !counter.key.contains_key(&format!("{name}/entry")));
        keys.push(of_all_entries);
    }
    keys.extend(hashes.iter().map(|hash| vec![(HASH.to_owned(), hash.clone())]));
    keys
}

/// Whether an override is for the subject with this usage and these hashes, or for everybody.
fn is_for_subject(
    set: &OverrideRecord,
    loaded: &LoadedPolicy,
    usage: &UsageReport,
    hashes: &[String],
) -> bool {
    let key = set.key.as_deref().unwrap_or_default();
    loaded.policy.usual_key(&set.api, &set.limit, key).iter().all(|(name, value)| {
        let mut own_values = usage.limits.iter().filter_map(|state| state.key.get(name));
        hashes.contains(value) || own_values.any(|own| own == value)
    })
}

async fn found(
    visit: &Visit<'_>,
    loaded: &LoadedPolicy,
    Guess { api, typed, offenders, signs }: Guess<'_>,
    others: &[Guess<'_>],
    choice: &Markup,
) -> Page {
    let mut title = key_text(&typed);
    let is_hashed = typed.contains_key(HASH);
    let named_account = typed.get(ACCOUNT).and_then(Value::as_str).filter(|_| has_accounts(api));
    if let Some(account) = named_account.filter(|_| !api.reads_account()) {
        let card = account::card(visit, loaded, api, account).await?;
        return Ok(account_without_counters(&title, choice, &card));
    }

    let asks_tier = !is_hashed && !typed.contains_key("tier") && api.slot("tier").is_some();
    let mut subject = subject_fields(api, typed.clone());
    let Listed { hashes, mut seen, mut denials } =
        Listed::find(&visit.port.service, loaded, &subject).await?;
    denials.retain(|offender| api.limit(offender.subject.limit()).is_some());
    // Keys that have more than the typed attributes, such as a route or an address.
    let mut wider = offenders;
    wider.retain(|offender| denials.iter().all(|known| known.key != offender.key));
    seen.extend(wider.iter().map(|offender| offender.subject));
    let (usage, account) =
        usage_in_tier(visit, loaded, api, &mut subject, &seen, asks_tier).await?;

    let counters = sorted_counters(api, &usage, &denials);
    if let Some(first) = counters.iter().find(|counter| is_hashed && !counter.key.is_empty()) {
        title = key_text(&first.key);
    }
    let all_denials = enforced_denials(api, &usage, denials.iter().chain(&wider));
    let unchecked =
        unchecked(&usage, |counter| unnamed_attribute(api, counter, &typed, account.as_deref()));
    let is_meant =
        |set: &OverrideRecord| set.api == api.api() && is_for_subject(set, loaded, &usage, &hashes);

    let history = history::of_customer(visit, api, typed.clone()).await?;
    let likely = likely_overrides(loaded, api, &usage.limits, &hashes);
    let traces = if history.has_entries || !seen.is_empty() {
        Traces::Found
    } else {
        others.iter().map(|other| other.signs.traces()).fold(signs.traces(), Traces::max)
    };

    Ok(html! {
        div .heading {
            h1 { (title) }
            div .row { (tiers(api, &usage, asks_tier)) (choice) }
        }
        (verdict(visit, &usage, all_denials, &unchecked, traces))
        @if traces != Traces::Found { (suggestions::similar(visit).await?) }
        (elsewhere(others))
        @if let Some(account) = &account { (account::card(visit, loaded, api, account).await?) }
        (wider_card(visit, api, &wider))
        (counter_cards(visit, api, &subject, &counters, &denials))
        (credits::statements(visit, loaded, api, &subject).await?)
        (history.cards)
        (overrides(visit, &likely, &is_meant))
        (unchecked_card(&unchecked))
        @if counters.len().max(unchecked.len()) > COUNTERS_MAX {
            p .muted { code { "tollkeeper usage" } " shows more." }
        }
    })
}

fn account_without_counters(title: &str, choice: &Markup, card: &Markup) -> Markup {
    html! {
        div .heading { h1 { (title) } (choice) }
        p .muted { "No limit of this API counts by account. Look up a key to see its counters." }
        (card)
    }
}

/// The subject's usage and its account. With `asks_tier`, the usage is for the tier that the
/// operator has chosen or in which the subject was `seen`, and `subject` gets that tier.
async fn usage_in_tier(
    visit: &Visit<'_>,
    loaded: &LoadedPolicy,
    api: &Handle,
    subject: &mut Map<String, Value>,
    seen: &[Subject],
    asks_tier: bool,
) -> Result<(UsageReport, Option<String>), HttpError> {
    let mut usage = usage_report(visit.port, visit.request, Fields(subject.clone())).await?;
    let account = usage.account.clone().filter(|_| has_accounts(api));

    // Operators rarely know the tier, and with the wrong tier all stats would be wrong. The lists
    // of offenders may be older than the tier of an account.
    let is_recorded =
        account.as_ref().is_some_and(|name| account::tier(loaded, api, name).is_some());
    let chosen = api.tiers().find(|tier| *tier == visit.query.tier);
    let tier = chosen.or(api.tier_in(seen).filter(|_| !is_recorded));
    if let Some(tier) = tier.filter(|tier| asks_tier && usage.tier.as_deref() != Some(tier)) {
        subject["attributes"]["tier"] = tier.into();
        usage = usage_report(visit.port, visit.request, Fields(subject.clone())).await?;
    }
    Ok((usage, account))
}

/// The counters to show: first those that deny now, then those that denied in the last hour.
fn sorted_counters<'a>(
    api: &Handle,
    usage: &'a UsageReport,
    denials: &[Offender],
) -> Vec<&'a LimitState> {
    let mut counters: Vec<_> =
        usage.limits.iter().filter(|limit| limit.kind != "cap" && limit.fits.is_some()).collect();
    counters.sort_by_cached_key(|counter| {
        (
            counter.fits != Some(false),
            denials_by(api, denials, counter) == 0,
            counter.key.is_empty(),
        )
    });
    counters
}

/// How often the limit of a counter has denied the subject.
fn denials_by(api: &Handle, denials: &[Offender], counter: &LimitState) -> u64 {
    let is_its = |id| api.limit(id).is_some_and(|limit| limit.qualified_name() == counter.limit);
    denials.iter().find(|offender| is_its(offender.subject.limit())).map_or(0, certain_denials)
}

/// The sum of the denials, without those of limits that are not enforced for the subject.
fn enforced_denials<'a>(
    api: &Handle,
    usage: &UsageReport,
    denials: impl Iterator<Item = &'a Offender>,
) -> u64 {
    denials
        .filter(|offender| is_enforced(api, usage, offender))
        .map(certain_denials)
        .fold(0, u64::saturating_add)
}

fn is_enforced(api: &Handle, usage: &UsageReport, offender: &Offender) -> bool {
    let limit = api.limit(offender.subject.limit()).map(Limit::qualified_name);
    let mut states = usage.limits.iter().filter(|state| Some(&state.limit) == limit.as_ref());
    states.all(|state| state.mode == "enforce")
}

/// An attribute that chooses the quota of a counter, and whose value the page does not know.
fn unnamed_attribute<'a>(
    api: &'a Handle,
    counter: &LimitState,
    typed: &Map<String, Value>,
    account: Option<&str>,
) -> Option<&'a str> {
    let limit = api.limits().iter().find(|limit| limit.qualified_name() == counter.limit)?;
    api.slots().quota_attributes(limit).find(|name| {
        let is_named = typed.contains_key(*name) || counter.key.contains_key(*name);
        let is_recorded = *name == ACCOUNT && account.is_some();
        !is_named && !is_recorded
    })
}

fn wider_card(visit: &Visit<'_>, api: &Handle, wider: &[Offender]) -> Markup {
    html! {
        section #wider .card hidden[wider.is_empty()] {
            h3 { "Denied in the last hour, by keys with more parts" }
            ol .ranking {
                @for denied in wider.iter().take(APIS_MAX) {
                    @if let Some(limit) = api.limit(denied.subject.limit()) {
                        @let subject = visible(denied.subject, visit.request);
                        @let row = OffenderRow::new(
                            api, limit, &subject, denied.score, denied.error, &visit.port.service,
                        );
                        (offender(&row, &row.denials(), &Markup::default()))
                    }
                }
            }
        }
    }
}

fn counter_cards(
    visit: &Visit<'_>,
    api: &Handle,
    subject: &Map<String, Value>,
    counters: &[&LimitState],
    denials: &[Offender],
) -> Markup {
    html! {
        div .stack {
            @for counter in counters.iter().take(COUNTERS_MAX) {
                section .card.counter
                    id={ (counter.limit) "/" (counter.place.as_deref().unwrap_or_default()) } {
                    (stats(visit, api, counter, denials_by(api, denials, counter)))
                    (forms(visit, api, subject, counter))
                }
            }
        }
    }
}

fn unchecked_card(unchecked: &[Unchecked]) -> Markup {
    html! {
        section #unchecked .card hidden[unchecked.is_empty()] {
            h3 { "Not checked" }
            dl .settings.words {
                @for entry in unchecked.iter().take(COUNTERS_MAX) {
                    dt { (entry.name) } dd { (prose(&entry.why)) }
                }
            }
        }
    }
}

fn tiers(api: &Handle, usage: &UsageReport, can_choose: bool) -> Markup {
    html! {
        @if can_choose {
            span .muted { "Show as" }
            div .choice role="group" aria-label="Tier" {
                @for tier in api.tiers() {
                    button name="tier" value=(tier) aria-pressed=(usage.tier.as_deref() == Some(tier)) {
                        (tier)
                    }
                }
            }
        } @else if let Some(tier) = &usage.tier {
            span .tag { "tier " (tier) }
        }
    }
}
