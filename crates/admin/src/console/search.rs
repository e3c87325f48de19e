//! Works out which customer a search text refers to.
//!
//! An operator often has only a bare value, without its API or attribute. The search tries the
//! value as each attribute of each API, and ranks these candidates by their activity.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::Now;
use tollkeeper_frontends::http::check_request::CheckRequest;
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{
    ACCOUNT, CounterRole, CounterUsage, HASH, Handle, Mode, Request, Scratch, SlotUse, parse_hash,
};
use tollkeeper_service::LoadedPolicy;
use tollkeeper_service::observe::activity::{Lookback, Offender, Ranking};

use crate::bodies::IdentityReport;
use crate::top::redact_subject;

use super::PageRequest;
use super::components::parse_attributes;
use super::presence::{Presence, RECORDS_MAX, find_account_key, has_billing};

/// Once a search has read this many counters, it ranks the remaining candidates by their denials
/// alone.
const COUNTERS_MAX: usize = 5000;

const CANDIDATES_MAX: usize = 256;

/// One interpretation of the search text.
pub(super) struct Candidate<'a> {
    pub(super) api: &'a Handle,
    pub(super) attributes: Map<String, Value>,
    pub(super) activity: Activity,
    /// The candidate's entries among the most denied keys of the last hour.
    pub(super) offenders: Vec<Offender>,
}

/// The rank of a candidate. Fields are compared in order.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Activity {
    denials_last_minute: u64,
    is_denied_now: bool,
    denials_last_hour: u64,
    /// Shadow-mode denials in the last hour.
    would_deny: u64,
    /// The usage of the fullest counter. `None` if all are unused.
    percent_used: Option<u8>,
    /// Whether the candidate has an account, an override, credits or totals.
    records: Presence,
}

impl Activity {
    pub(super) fn presence(&self) -> Presence {
        let is_active = self.has_denials() || self.would_deny > 0 || self.percent_used.is_some();
        if is_active { Presence::Found } else { self.records }
    }

    pub(super) fn has_denials(&self) -> bool {
        self.is_denied_now || self.denials_last_minute > 0 || self.denials_last_hour > 0
    }
}

/// Returns the attribute that the API's limits use most often in their keys.
pub(super) fn primary_attribute(api: &Handle) -> &str {
    let keys = || api.limits().iter().flat_map(|limit| limit.keys.names());
    let uses = |name: &&str| keys().filter(|per| per.split('/').next() == Some(name)).count();
    customer_attributes(api).max_by_key(uses).unwrap_or_default()
}

/// Returns the attributes that may identify a customer.
pub(super) fn customer_attributes(api: &Handle) -> impl Iterator<Item = &str> {
    let slots = api.slots().iter().filter(|slot| slot.slot_use != SlotUse::Route);
    slots.map(|slot| &*slot.name).filter(|name| *name != "tier")
}

/// Builds the body of a usage request from typed attributes.
pub(super) fn subject_fields(api: &Handle, mut typed: Map<String, Value>) -> Map<String, Value> {
    let mut subject = Map::from_iter([("api".to_owned(), api.api().into())]);
    subject.extend(["method", "path"].into_iter().filter_map(|name| typed.remove_entry(name)));
    subject.insert("attributes".to_owned(), typed.into());
    subject
}

/// Returns the attribute sets that `search_text` could mean, most likely first.
pub(super) fn interpret_query(api: &Handle, search_text: &str) -> Vec<Map<String, Value>> {
    if search_text.contains('=') {
        return vec![parse_attributes(search_text)];
    }
    let main = primary_attribute(api);
    let names = [main].into_iter().chain(customer_attributes(api).filter(|name| *name != main));
    names.map(|name| parse_attributes(&format!("{name}={search_text}"))).collect()
}

/// Returns the candidates in `apis`, most active first.
pub(super) async fn search<'a>(
    request: &PageRequest<'_>,
    loaded: &LoadedPolicy,
    apis: &[&'a Handle],
    search_text: &str,
) -> Result<Vec<Candidate<'a>>, HttpError> {
    let service = &request.port.service;
    let denied = |span| service.cluster_query().offenders(span, Ranking::Denied, None);
    let (minute, hour) = tokio::join!(denied(Lookback::Minute), denied(Lookback::Hour));

    let hash = search_text
        .strip_prefix(HASH)
        .and_then(|rest| rest.strip_prefix('='))
        .unwrap_or(search_text);
    let seen = match parse_hash(hash.as_bytes()) {
        Ok(hash) => service.cluster_query().find_subject(hash).await.value,
        Err(_) => Vec::new(),
    };
    let search_text =
        if seen.is_empty() { search_text.to_owned() } else { format!("{HASH}={hash}") };

    let mut apis = apis.to_vec();
    apis.retain(|api| {
        seen.is_empty() || seen.iter().any(|subject| api.limit(subject.limit()).is_some())
    });
    // The number of candidates is bounded, so try the most likely APIs first.
    apis.sort_by_cached_key(|api| {
        let denies =
            hour.value.iter().any(|offender| api.limit(offender.subject.limit()).is_some());
        let is_idle =
            api.limits().iter().all(|limit| service.state().table().keys_of(limit.id) == 0);
        (api.api() != request.query.api, !denies, is_idle)
    });

    let all = apis.iter().flat_map(|api| {
        interpret_query(api, &search_text).into_iter().map(|attributes| (*api, attributes))
    });
    let fitting = all
        .filter(|(api, attributes)| attributes.keys().all(|name| identifies_customer(api, name)));

    let mut search = Search {
        page_request: request,
        loaded,
        minute_offenders: minute.value,
        hour_offenders: hour.value,
        counters_read: 0,
    };
    let mut candidates = Vec::new();
    for (api, attributes) in fitting.take(CANDIDATES_MAX) {
        let (activity, offenders) = search.evaluate(api, &attributes).unwrap_or_default();
        candidates.push(Candidate { api, attributes, activity, offenders });
    }
    find_accounts(request, &mut candidates).await?;
    candidates.cold_sort_by_key(|candidate| core::cmp::Reverse(candidate.activity));
    Ok(candidates)
}

/// Scans the identities for accounts of the given name, unless a candidate is already known to
/// exist.
async fn find_accounts(
    request: &PageRequest<'_>,
    candidates: &mut [Candidate<'_>],
) -> Result<(), HttpError> {
    if candidates.iter().any(|candidate| candidate.activity.presence() == Presence::Found) {
        return Ok(());
    }

    let mut left = RECORDS_MAX;
    for candidate in candidates.iter_mut().filter(|candidate| has_accounts(candidate.api)) {
        let Some(Value::String(account)) = candidate.attributes.get(ACCOUNT).cloned() else {
            continue;
        };
        let loaded = request.port.service.loaded_arc();
        let api = candidate.api.api().to_owned();
        let search = request
            .port
            .search_queue
            .run(move || (find_account_key(&loaded, &api, &account, &mut left), left));
        (candidate.activity.records, left) = search.await?;
    }
    Ok(())
}

fn identifies_customer(api: &Handle, name: &str) -> bool {
    name == HASH || api.slot(name).is_some() || (name == ACCOUNT && has_accounts(api))
}

pub(super) fn has_accounts(api: &Handle) -> bool {
    api.identities().next().is_some()
}

struct Search<'a> {
    page_request: &'a PageRequest<'a>,
    loaded: &'a LoadedPolicy,
    minute_offenders: Vec<Offender>,
    hour_offenders: Vec<Offender>,
    counters_read: usize,
}

impl Search<'_> {
    /// Returns the activity and offender entries of a candidate, or `None` if the attributes are
    /// invalid for `api`.
    fn evaluate(
        &mut self,
        api: &Handle,
        attributes: &Map<String, Value>,
    ) -> Option<(Activity, Vec<Offender>)> {
        let now = self.page_request.port.service.now();
        let subject = Fields(subject_fields(api, attributes.clone()));
        let mut check = CheckRequest::from_subject_fields(subject).ok()?;
        let named = check.take_hash().ok()?;
        let prepared = check.prepare(&self.loaded.policy).ok()?;
        let context = self.loaded.context(now);
        let mut hashes = api.hashes_of(&prepared.request(), &context);
        hashes.extend(named);

        let mut activity = Activity::default();
        let mut keys = BTreeSet::new();
        if self.counters_read < COUNTERS_MAX {
            let subject_usage = api.usage(&prepared.request(), &context, &mut Scratch::default());
            self.counters_read += subject_usage.counters.len();
            let rule = |request: &Request<'_>| api.denying_rules(request, &context).denies_all;
            let own_rule = rule(&prepared.request());
            // A rule that denies everybody says nothing about this candidate.
            activity.is_denied_now = own_rule.is_some() && own_rule != rule(&Request::default());
            let is_recorded = subject_usage.account.as_ref().is_some_and(|account| {
                !attributes.contains_key(ACCOUNT)
                    || super::account::tier(self.loaded, api, account).is_some()
                    || !IdentityReport::for_account(self.loaded, api.api(), account).is_empty()
            });
            if is_recorded {
                activity.records = Presence::Found;
            }
            self.read_counters(api, subject_usage.counters, now, &mut activity, &mut keys)?;
        }

        let customer = CustomerMatcher { api, attributes, hashes, keys };
        let minute_offenders = customer.filter_offenders(&self.minute_offenders, self.page_request);
        let hour_offenders = customer.filter_offenders(&self.hour_offenders, self.page_request);
        activity.denials_last_minute = denials_in_mode(api, &minute_offenders, Mode::Enforce);
        activity.denials_last_hour = denials_in_mode(api, &hour_offenders, Mode::Enforce);
        activity.would_deny = denials_in_mode(api, &hour_offenders, Mode::Shadow);
        Some((activity, hour_offenders))
    }

    /// Adds the state of per-customer counters to `activity`, and their keys to `keys`.
    fn read_counters(
        &self,
        api: &Handle,
        uses: Vec<CounterUsage>,
        now: Now,
        activity: &mut Activity,
        keys: &mut BTreeSet<u64>,
    ) -> Option<()> {
        let service = &self.page_request.port.service;
        let mut readings = Vec::new();
        for found in &uses {
            let charge = found.charge.as_ref().ok().map(|charge| Charge { cost: 1, ..*charge });
            readings.push(charge.and_then(|charge| service.read_counter(charge, now)));
        }

        let roles = api.limits().roles(&uses, &readings);
        for ((found, reading), role) in uses.into_iter().zip(readings).zip(roles) {
            let limit = api.limits().get(usize::from(found.limit))?;
            let Some(charge) = found.charge.ok().filter(|_| limit.keys.is_per_customer()) else {
                continue;
            };
            keys.insert(charge.key.short());
            let Some(reading) = reading else { continue };

            let overrides = self.loaded.context(now).overrides;
            let for_all = overrides.and_then(|all| limit.override_for_all_keys(all, now.utc));
            let has_override = found.active_override.is_some() && found.active_override != for_all;
            if has_override || has_billing(service, limit, charge.key, &reading) {
                activity.records = Presence::Found;
            }

            // Write-offs and a quota of 0 affect every possible name, so neither counts as
            // activity.
            let unused = reading
                .remaining()
                .saturating_add(service.write_offs().written_off_units(&charge, now));
            let is_used = unused < reading.limit();
            let denies = !reading.passes() && role != CounterRole::Standby;
            activity.is_denied_now |= denies && (is_used || found.active_override.is_some());
            activity.percent_used =
                activity.percent_used.max(is_used.then(|| reading.percent_used()));
        }
        Some(())
    }
}

/// A filter for the offender entries that belong to one customer.
struct CustomerMatcher<'a> {
    api: &'a Handle,
    attributes: &'a Map<String, Value>,
    hashes: BTreeSet<u64>,
    keys: BTreeSet<u64>,
}

impl CustomerMatcher<'_> {
    fn filter_offenders(&self, offenders: &[Offender], request: &PageRequest<'_>) -> Vec<Offender> {
        offenders.iter().filter(|offender| self.matches(offender, request)).copied().collect()
    }

    fn matches(&self, offender: &Offender, request: &PageRequest<'_>) -> bool {
        let Some(limit) = self.api.limit(offender.subject.limit()) else { return false };
        let subject = redact_subject(offender.subject, request.http);
        if self.hashes.contains(&subject.hash()) || self.keys.contains(&offender.key) {
            return true;
        }

        // A compound key matches if it agrees on every attribute that it shares with the search.
        let are_equal: Vec<bool> = subject
            .attributes(limit)
            .filter_map(|(name, value)| Some(self.attributes.get(name)? == value))
            .collect();
        !are_equal.is_empty() && !are_equal.contains(&false)
    }
}

fn denials_in_mode(api: &Handle, offenders: &[Offender], mode: Mode) -> u64 {
    offenders
        .iter()
        .filter(|offender| {
            api.limit(offender.subject.limit()).is_some_and(|limit| limit.mode == mode)
        })
        .map(min_denials)
        .fold(0, u64::saturating_add)
}

/// Returns a lower bound on the offender's denials.
pub(super) fn min_denials(offender: &Offender) -> u64 {
    offender.score.saturating_sub(offender.error)
}
