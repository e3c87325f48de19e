//! The subject page, which shows what one customer has used, why they are denied, and until when.

use maud::{Html, html};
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
use crate::top::redact_subject;
use crate::usage::usage_report;

use super::components::{key_text, offender, overrides, render_message};
use super::counter::{forms, stats};
use super::presence::Presence;
use super::search::{
    Activity, Candidate, has_accounts, interpret_query, min_denials, primary_attribute, search,
    subject_fields,
};
use super::verdict::{UncheckedLimit, unchecked_limits, verdict};
use super::{PageRequest, PageResult, account, credits, history, suggestions};

/// The maximum number of APIs in the help, and of links in other lists.
const APIS_MAX: usize = 12;

/// The maximum number of hashes to look up for one subject. Each lookup queries all nodes.
const HASHES_MAX: usize = 4;

const COUNTERS_MAX: usize = 50;

pub(super) async fn page(request: &PageRequest<'_>) -> PageResult {
    if request.query.api == redis::API && redis::is_visible(request.port, request.http) {
        return super::redis::subject_page(request).await;
    }

    let loaded = request.port.service.loaded_arc();
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    let apis: Vec<_> = apis.filter(|api| request.http.access.allows_api(api)).collect();
    let search_text = request.query.who.trim();
    let named = apis.iter().copied().find(|api| api.api() == request.query.api);
    let Some(first) = apis.first().copied().filter(|_| !search_text.is_empty()) else {
        return Ok(help(&apis));
    };

    let mut others = search(request, &loaded, &apis, search_text).await?;
    let best = others
        .iter()
        .position(|candidate| named.is_none_or(|api| api.api() == candidate.api.api()));
    let candidate = best.map(|at| others.remove(at)).unwrap_or_else(|| {
        let api = named.unwrap_or(first);
        let attributes = interpret_query(api, search_text).into_iter().next().unwrap_or_default();
        Candidate { api, attributes, activity: Activity::default(), offenders: Vec::new() }
    });

    let choice = html! {
        @if apis.len() > 1 {
            // `data-keep` makes the script pin this choice, so that a refresh cannot switch a form
            // to another API.
            select name="api" aria-label="API" data-keep {
                @for other in &apis {
                    option selected[other.api() == candidate.api.api()] { (other.api()) }
                }
            }
        }
    };

    match candidate_page(request, &loaded, candidate, &others, &choice).await {
        // The operator may have meant another API, so keep offering the alternatives.
        Err(error) if error.report.code == "BAD_ATTRIBUTE" => Ok(html! {
            div .heading { h1 { (search_text) } (choice) }
            p .notice.bad { (render_message(&error.report.message)) "." }
            (other_matches(&others))
        }),
        page => page,
    }
}

fn subject_url(api: &Handle, search_text: &str) -> String {
    let search_text =
        percent_encoding::utf8_percent_encode(search_text, percent_encoding::NON_ALPHANUMERIC);
    format!("#subject?api={}&who={search_text}", api.api())
}

/// Links to other interpretations of the search text that have denials.
fn other_matches(others: &[Candidate<'_>]) -> Html {
    let others: Vec<_> = others.iter().filter(|other| other.activity.has_denials()).collect();
    html! {
        p #elsewhere .notice.warn hidden[others.is_empty()] {
            strong { "Denied elsewhere:" }
            @for (index, Candidate { api, attributes, .. }) in others.iter().take(APIS_MAX).enumerate() {
                @if index > 0 { "," } " "
                a href=(subject_url(api, &key_text(attributes))) { (key_text(attributes)) " in " (api.api()) }
            }
        }
    }
}

fn help(apis: &[&Handle]) -> Html {
    html! {
        h1 { "Subject" }
        section .card.stack {
            p { "Look up a customer's usage, why their requests are denied, and until when." }
            form .row data-go="subject" {
                label {
                    "Name, attributes or offender hash" input name="who" required
                        autocomplete="off" autocapitalize="off";
                }
                button { "Look up" }
                output .suggestions {}
            }
            dl .settings {
                @for api in apis.iter().take(APIS_MAX) {
                    dt { (api.api()) } dd { (primary_attribute(api)) "=…" }
                }
            }
        }
    }
}

/// What the nodes' offender rankings know about a subject.
#[derive(Default)]
struct OffenderMatches {
    hashes: Vec<String>,
    subjects: Vec<Subject>,
    denials: Vec<Offender>,
}

impl OffenderMatches {
    async fn find(
        service: &Service,
        loaded: &LoadedPolicy,
        subject: &Map<String, Value>,
    ) -> Result<Self, HttpError> {
        let mut check = CheckRequest::from_subject_fields(Fields(subject.clone()))?;
        let named = check.take_hash()?;
        let prepared = check.prepare(&loaded.policy)?;
        let context = loaded.context(service.now());
        let hashes =
            named.into_iter().chain(prepared.handle.hashes_of(&prepared.request(), &context));

        let mut offender_matches = Self::default();
        for hash in hashes.take(HASHES_MAX) {
            let (seen, denials) = tokio::join!(
                service.cluster_query().find_subject(hash),
                service.cluster_query().subject_denials(Lookback::Hour, hash)
            );
            offender_matches.hashes.push(format!("{hash:016x}"));
            offender_matches.subjects.extend(seen.value);
            offender_matches.denials.extend(denials);
        }
        Ok(offender_matches)
    }
}

/// Returns the ids that overrides of these counters typically have, so that the page finds them
/// without a full scan.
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
                let canonical = loaded.policy.canonical_key(api.api(), limit, key);
                ids.push(override_id(api.api(), limit, Some(&canonical)));
            }
            ids.push(override_id(api.api(), limit, None));
        }
    }
    ids
}

/// Returns the keys by which an override may name `counter`.
fn likely_keys(counter: &LimitState, hashes: &[String]) -> Vec<Vec<(String, String)>> {
    let mut whole = Vec::new();
    for (name, value) in &counter.key {
        // The attribute of a key part such as `ip/64` is `ip`.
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

/// Returns whether the override is for this subject or for all keys.
fn is_for_subject(
    set: &OverrideRecord,
    loaded: &LoadedPolicy,
    usage: &UsageReport,
    hashes: &[String],
) -> bool {
    let key = set.key.as_deref().unwrap_or_default();
    loaded.policy.canonical_key(&set.api, &set.limit, key).iter().all(|(name, value)| {
        let mut own_values = usage.limits.iter().filter_map(|state| state.key.get(name));
        hashes.contains(value) || own_values.any(|candidate| candidate == value)
    })
}

async fn candidate_page(
    request: &PageRequest<'_>,
    loaded: &LoadedPolicy,
    Candidate { api, attributes, offenders, activity }: Candidate<'_>,
    others: &[Candidate<'_>],
    choice: &Html,
) -> PageResult {
    let mut title = key_text(&attributes);
    let is_hashed = attributes.contains_key(HASH);
    let named_account =
        attributes.get(ACCOUNT).and_then(Value::as_str).filter(|_| has_accounts(api));
    if let Some(account) = named_account.filter(|_| !api.reads_account()) {
        let card = account::card(request, loaded, api, account).await?;
        return Ok(account_without_counters(&title, choice, &card));
    }

    let needs_tier = !is_hashed && !attributes.contains_key("tier") && api.slot("tier").is_some();
    let mut subject = subject_fields(api, attributes.clone());
    let OffenderMatches { hashes, mut subjects, mut denials } =
        OffenderMatches::find(&request.port.service, loaded, &subject).await?;
    denials.retain(|offender| api.limit(offender.subject.limit()).is_some());
    // These keys have more attributes than were typed, such as a route or an address.
    let mut compound_key_offenders = offenders;
    compound_key_offenders.retain(|offender| denials.iter().all(|known| known.key != offender.key));
    subjects.extend(compound_key_offenders.iter().map(|offender| offender.subject));
    let (usage, account) =
        usage_in_tier(request, loaded, api, &mut subject, &subjects, needs_tier).await?;

    let counters = sorted_counters(api, &usage, &denials);
    if let Some(first) = counters.iter().find(|counter| is_hashed && !counter.key.is_empty()) {
        title = key_text(&first.key);
    }
    let all_denials = enforced_denials(api, &usage, denials.iter().chain(&compound_key_offenders));
    let unchecked = unchecked_limits(&usage, |counter| {
        unspecified_attribute(api, counter, &attributes, account.as_deref())
    });
    let applies =
        |set: &OverrideRecord| set.api == api.api() && is_for_subject(set, loaded, &usage, &hashes);

    let history = history::customer_history(request, api, attributes.clone()).await?;
    let likely = likely_overrides(loaded, api, &usage.limits, &hashes);
    let presence = if history.has_entries || !subjects.is_empty() {
        Presence::Found
    } else {
        others
            .iter()
            .map(|other| other.activity.presence())
            .fold(activity.presence(), Presence::max)
    };

    Ok(html! {
        div .heading {
            h1 { (title) }
            div .row { (tiers(api, &usage, needs_tier)) (choice) }
        }
        (verdict(request, &usage, all_denials, &unchecked, presence))
        @if presence != Presence::Found { (suggestions::similar(request).await?) }
        (other_matches(others))
        @if let Some(account) = &account { (account::card(request, loaded, api, account).await?) }
        (compound_keys_card(request, api, &compound_key_offenders))
        (counter_cards(request, api, &subject, &counters, &denials))
        (credits::statements(request, loaded, api, &subject).await?)
        (history.cards)
        (overrides(request, &likely, &applies))
        (unchecked_limits_card(&unchecked))
        @if counters.len().max(unchecked.len()) > COUNTERS_MAX {
            p .muted { code { "tollkeeper usage" } " shows more." }
        }
    })
}

fn account_without_counters(title: &str, choice: &Html, card: &Html) -> Html {
    html! {
        div .heading { h1 { (title) } (choice) }
        p .muted { "No limit of this API counts by account. Look up a key to see its counters." }
        (card)
    }
}

/// Returns the subject's usage and account.
///
/// If `needs_tier` is set, adds to `subject` the tier that the operator chose, or else the tier
/// seen in its requests unless the account records one.
async fn usage_in_tier(
    request: &PageRequest<'_>,
    loaded: &LoadedPolicy,
    api: &Handle,
    subject: &mut Map<String, Value>,
    seen: &[Subject],
    needs_tier: bool,
) -> Result<(UsageReport, Option<String>), HttpError> {
    let mut usage = usage_report(request.port, request.http, Fields(subject.clone())).await?;
    let account = usage.account.clone().filter(|_| has_accounts(api));

    // Operators rarely know the tier, and the wrong one would falsify every figure. A recorded tier
    // beats an observed one, because the offender rankings may predate it.
    let is_recorded =
        account.as_ref().is_some_and(|name| account::tier(loaded, api, name).is_some());
    let chosen = api.tiers().find(|tier| *tier == request.query.tier);
    let tier = chosen.or(api.observed_tier(seen).filter(|_| !is_recorded));
    if let Some(tier) = tier.filter(|tier| needs_tier && usage.tier.as_deref() != Some(tier)) {
        subject["attributes"]["tier"] = tier.into();
        usage = usage_report(request.port, request.http, Fields(subject.clone())).await?;
    }
    Ok((usage, account))
}

/// Returns the counters that could be read: exhausted ones first, then recently denied ones. Shared
/// counters follow the customer's own.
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
            counter_denials(api, denials, counter) == 0,
            counter.key.is_empty(),
        )
    });
    counters
}

fn counter_denials(api: &Handle, denials: &[Offender], counter: &LimitState) -> u64 {
    let is_counter_limit =
        |id| api.limit(id).is_some_and(|limit| limit.qualified_name() == counter.limit);
    denials
        .iter()
        .find(|offender| is_counter_limit(offender.subject.limit()))
        .map_or(0, min_denials)
}

fn enforced_denials<'a>(
    api: &Handle,
    usage: &UsageReport,
    denials: impl Iterator<Item = &'a Offender>,
) -> u64 {
    denials
        .filter(|offender| is_enforced(api, usage, offender))
        .map(min_denials)
        .fold(0, u64::saturating_add)
}

fn is_enforced(api: &Handle, usage: &UsageReport, offender: &Offender) -> bool {
    let limit = api.limit(offender.subject.limit()).map(Limit::qualified_name);
    let mut states = usage.limits.iter().filter(|state| Some(&state.limit) == limit.as_ref());
    states.all(|state| state.mode == "enforce")
}

/// Returns an attribute on which the counter's quota depends, but whose value is unknown.
fn unspecified_attribute<'a>(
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

fn compound_keys_card(
    request: &PageRequest<'_>,
    api: &Handle,
    compound_key_offenders: &[Offender],
) -> Html {
    html! {
        section #wider .card hidden[compound_key_offenders.is_empty()] {
            h3 { "Denied in the last hour on keys with additional attributes" }
            ol .ranking {
                @for denied in compound_key_offenders.iter().take(APIS_MAX) {
                    @if let Some(limit) = api.limit(denied.subject.limit()) {
                        @let subject = redact_subject(denied.subject, request.http);
                        @let row = OffenderRow::new(
                            api, limit, &subject, denied.score, denied.error, &request.port.service,
                        );
                        (offender(&row, &row.denials_text(), &Html::default()))
                    }
                }
            }
        }
    }
}

fn counter_cards(
    request: &PageRequest<'_>,
    api: &Handle,
    subject: &Map<String, Value>,
    counters: &[&LimitState],
    denials: &[Offender],
) -> Html {
    html! {
        div .stack {
            @for counter in counters.iter().take(COUNTERS_MAX) {
                section .card.counter
                    id={ (counter.limit) "/" (counter.place.as_deref().unwrap_or_default()) } {
                    (stats(request, api, counter, counter_denials(api, denials, counter)))
                    (forms(request, api, subject, counter))
                }
            }
        }
    }
}

fn unchecked_limits_card(unchecked: &[UncheckedLimit]) -> Html {
    html! {
        section #unchecked .card hidden[unchecked.is_empty()] {
            h3 { "Not checked" }
            dl .settings.words {
                @for entry in unchecked.iter().take(COUNTERS_MAX) {
                    dt { (entry.name) } dd { (render_message(&entry.reason)) }
                }
            }
        }
    }
}

fn tiers(api: &Handle, usage: &UsageReport, can_choose: bool) -> Html {
    html! {
        @if can_choose {
            span .muted { "Show for tier" }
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
