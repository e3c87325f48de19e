//! Finds the API, and the attribute, in which something happens to a customer.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::Now;
use tollkeeper_frontends::http::check_request::CheckRequest;
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{
    ACCOUNT, CounterUsage, HASH, Handle, Mode, Request, Role, Scratch, SlotUse, parse_hash,
};
use tollkeeper_service::LoadedPolicy;
use tollkeeper_service::observe::activity::{Lookback, Offender, Ranking};

use crate::bodies::IdentityReport;
use crate::top::visible;

use super::Visit;
use super::parts::attributes;
use super::traces::{RECORDS_MAX, Traces, among_keys, has_billing};

/// A search stops reading counters after so many. It has read those of the likeliest APIs then.
const COUNTERS_MAX: usize = 5000;

/// The most pairs of API and attribute that a search tries.
const GUESSES_MAX: usize = 256;

/// One way to read what the operator has typed.
pub(super) struct Guess<'a> {
    pub(super) api: &'a Handle,
    pub(super) typed: Map<String, Value>,
    pub(super) signs: Signs,
    /// The customer's keys among those that were denied most in the last hour.
    pub(super) offenders: Vec<Offender>,
}

/// What happens to a customer in one API. Earlier fields weigh more.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Signs {
    denials_of_minute: u64,
    is_denied_now: bool,
    denials_of_hour: u64,
    /// The same for limits in shadow mode.
    would_deny: u64,
    /// Of the fullest counter. `None` if none is in use.
    percent_used: Option<u8>,
    /// Whether it has an account, an override, credits or totals.
    records: Traces,
}

impl Signs {
    pub(super) fn traces(&self) -> Traces {
        let is_active = self.has_denials() || self.would_deny > 0 || self.percent_used.is_some();
        if is_active { Traces::Found } else { self.records }
    }

    pub(super) fn has_denials(&self) -> bool {
        self.is_denied_now || self.denials_of_minute > 0 || self.denials_of_hour > 0
    }
}

/// The attribute by which most limits of an API count.
pub(super) fn main_attribute(api: &Handle) -> &str {
    let keys = || api.limits().iter().flat_map(|limit| limit.keys.names());
    let uses = |name: &&str| keys().filter(|per| per.split('/').next() == Some(name)).count();
    names(api).max_by_key(uses).unwrap_or_default()
}

/// The attributes that may name a customer.
pub(super) fn names(api: &Handle) -> impl Iterator<Item = &str> {
    let slots = api.slots().iter().filter(|slot| slot.slot_use != SlotUse::Route);
    slots.map(|slot| &*slot.name).filter(|name| *name != "tier")
}

/// The fields of `/v1/usage` for what was typed.
pub(super) fn subject_fields(api: &Handle, mut typed: Map<String, Value>) -> Map<String, Value> {
    let mut subject = Map::from_iter([("api".to_owned(), api.api().into())]);
    subject.extend(["method", "path"].into_iter().filter_map(|name| typed.remove_entry(name)));
    subject.insert("attributes".to_owned(), typed.into());
    subject
}

/// Reads `who` as attributes of this API. A value without a name may be that of any attribute.
pub(super) fn readings(api: &Handle, who: &str) -> Vec<Map<String, Value>> {
    if who.contains('=') {
        return vec![attributes(who)];
    }
    let main = main_attribute(api);
    let names = [main].into_iter().chain(names(api).filter(|name| *name != main));
    names.map(|name| attributes(&format!("{name}={who}"))).collect()
}

/// All ways to read `who` that fit an API, the one with the most signs first.
pub(super) async fn search<'a>(
    visit: &Visit<'_>,
    loaded: &LoadedPolicy,
    apis: &[&'a Handle],
    who: &str,
) -> Result<Vec<Guess<'a>>, HttpError> {
    let service = &visit.port.service;
    let denied = |span| service.surveys().offenders(span, Ranking::Denied, None);
    let (minute, hour) = tokio::join!(denied(Lookback::Minute), denied(Lookback::Hour));

    let hash = who.strip_prefix(HASH).and_then(|rest| rest.strip_prefix('=')).unwrap_or(who);
    let seen = match parse_hash(hash.as_bytes()) {
        Ok(hash) => service.surveys().find_subject(hash).await.found,
        Err(_) => Vec::new(),
    };
    let who = if seen.is_empty() { who.to_owned() } else { format!("{HASH}={hash}") };

    let mut apis = apis.to_vec();
    apis.retain(|api| {
        seen.is_empty() || seen.iter().any(|subject| api.limit(subject.limit()).is_some())
    });
    apis.sort_by_cached_key(|api| {
        let denies =
            hour.found.iter().any(|offender| api.limit(offender.subject.limit()).is_some());
        let is_idle =
            api.limits().iter().all(|limit| service.state().table().keys_of(limit.id) == 0);
        (api.api() != visit.query.api, !denies, is_idle)
    });

    let all =
        apis.iter().flat_map(|api| readings(api, &who).into_iter().map(|typed| (*api, typed)));
    let fitting = all.filter(|(api, typed)| typed.keys().all(|name| fits(api, name)));

    let mut search =
        Search { visit, loaded, minute: minute.found, hour: hour.found, counters_read: 0 };
    let mut guesses = Vec::new();
    for (api, typed) in fitting.take(GUESSES_MAX) {
        let (signs, offenders) = search.look(api, &typed).unwrap_or_default();
        guesses.push(Guess { api, typed, signs, offenders });
    }
    find_accounts(visit, &mut guesses).await?;
    guesses.cold_sort_by_key(|guess| core::cmp::Reverse(guess.signs));
    Ok(guesses)
}

/// If a name has no trace so far, looks for keys that belong to an account of that name.
async fn find_accounts(visit: &Visit<'_>, guesses: &mut [Guess<'_>]) -> Result<(), HttpError> {
    if guesses.iter().any(|guess| guess.signs.traces() == Traces::Found) {
        return Ok(());
    }

    let mut left = RECORDS_MAX;
    for guess in guesses.iter_mut().filter(|guess| has_accounts(guess.api)) {
        let Some(Value::String(account)) = guess.typed.get(ACCOUNT).cloned() else { continue };
        let loaded = visit.port.service.loaded_arc();
        let api = guess.api.api().to_owned();
        let search = visit
            .port
            .searching
            .run(move || (among_keys(&loaded, &api, &account, &mut left), left));
        (guess.signs.records, left) = search.await?;
    }
    Ok(())
}

/// Whether an operator may name a customer of the API by this attribute.
fn fits(api: &Handle, name: &str) -> bool {
    name == HASH || api.slot(name).is_some() || (name == ACCOUNT && has_accounts(api))
}

/// Whether operators can record identities and tiers for the API.
pub(super) fn has_accounts(api: &Handle) -> bool {
    api.identities().next().is_some()
}

struct Search<'a> {
    visit: &'a Visit<'a>,
    loaded: &'a LoadedPolicy,
    minute: Vec<Offender>,
    hour: Vec<Offender>,
    counters_read: usize,
}

impl Search<'_> {
    /// `None` if the attributes make no request. The page says why.
    fn look(&mut self, api: &Handle, typed: &Map<String, Value>) -> Option<(Signs, Vec<Offender>)> {
        let now = self.visit.port.service.now();
        let subject = Fields(subject_fields(api, typed.clone()));
        let mut check = CheckRequest::of_subject(subject).ok()?;
        let named = check.take_hash().ok()?;
        let prepared = check.prepare(&self.loaded.policy).ok()?;
        let context = self.loaded.context(now);
        let mut hashes = api.hashes_of(&prepared.request(), &context);
        hashes.extend(named);

        let mut signs = Signs::default();
        let mut keys = BTreeSet::new();
        if self.counters_read < COUNTERS_MAX {
            let own = api.usage(&prepared.request(), &context, &mut Scratch::default());
            self.counters_read += own.uses.len();
            // A rule that denies everybody without attributes says nothing about this customer.
            let rule = |request: &Request<'_>| api.denying_rules(request, &context).all;
            let own_rule = rule(&prepared.request());
            signs.is_denied_now = own_rule.is_some() && own_rule != rule(&Request::default());
            let is_recorded = own.account.as_ref().is_some_and(|account| {
                !typed.contains_key(ACCOUNT)
                    || super::account::tier(self.loaded, api, account).is_some()
                    || !IdentityReport::of_account(self.loaded, api.api(), account).is_empty()
            });
            if is_recorded {
                signs.records = Traces::Found;
            }
            self.read_counters(api, own.uses, now, &mut signs, &mut keys)?;
        }

        let customer = Customer { api, typed, hashes, keys };
        let of_minute = customer.among(&self.minute, self.visit);
        let of_hour = customer.among(&self.hour, self.visit);
        signs.denials_of_minute = denials_in_mode(api, &of_minute, Mode::Enforce);
        signs.denials_of_hour = denials_in_mode(api, &of_hour, Mode::Enforce);
        signs.would_deny = denials_in_mode(api, &of_hour, Mode::Shadow);
        Some((signs, of_hour))
    }

    /// Adds what a customer's own counters show to `signs`, and their keys to `keys`.
    fn read_counters(
        &self,
        api: &Handle,
        uses: Vec<CounterUsage>,
        now: Now,
        signs: &mut Signs,
        keys: &mut BTreeSet<u64>,
    ) -> Option<()> {
        let service = &self.visit.port.service;
        let mut readings = Vec::new();
        for found in &uses {
            // If the engine refuses, there is no reading, and so no sign.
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
            let for_all = overrides.and_then(|all| all.find_for_all(limit.id, now.utc));
            let has_override = found.overridden.is_some() && found.overridden != for_all;
            if has_override || has_billing(service, limit, charge.key, &reading) {
                signs.records = Traces::Found;
            }

            // Write-offs and a quota of 0 concern every name that one may type, so they are no
            // signs.
            let unused =
                reading.remaining().saturating_add(service.write_offs().units_of(&charge, now));
            let is_used = unused < reading.limit();
            let denies = !reading.passes() && role != Role::Standby;
            signs.is_denied_now |= denies && (is_used || found.overridden.is_some());
            signs.percent_used = signs.percent_used.max(is_used.then(|| reading.percent_used()));
        }
        Some(())
    }
}

/// All by which a customer is recognized in a list of offenders.
struct Customer<'a> {
    api: &'a Handle,
    typed: &'a Map<String, Value>,
    hashes: BTreeSet<u64>,
    keys: BTreeSet<u64>,
}

impl Customer<'_> {
    fn among(&self, offenders: &[Offender], visit: &Visit<'_>) -> Vec<Offender> {
        offenders.iter().filter(|offender| self.owns(offender, visit)).copied().collect()
    }

    fn owns(&self, offender: &Offender, visit: &Visit<'_>) -> bool {
        let Some(limit) = self.api.limit(offender.subject.limit()) else { return false };
        let subject = visible(offender.subject, visit.request);
        if self.hashes.contains(&subject.hash()) || self.keys.contains(&offender.key) {
            return true;
        }

        // A key may have more attributes than were typed. Then only its name tells whose it is.
        let are_equal: Vec<bool> = subject
            .attributes(limit)
            .filter_map(|(name, value)| Some(self.typed.get(name)? == value))
            .collect();
        !are_equal.is_empty() && !are_equal.contains(&false)
    }
}

/// How often limits in this mode have denied these offenders, at least.
fn denials_in_mode(api: &Handle, offenders: &[Offender], mode: Mode) -> u64 {
    offenders
        .iter()
        .filter(|offender| {
            api.limit(offender.subject.limit()).is_some_and(|limit| limit.mode == mode)
        })
        .map(certain_denials)
        .fold(0, u64::saturating_add)
}

/// An offender's score is an estimate. It was denied at least this often.
pub(super) fn certain_denials(offender: &Offender) -> u64 {
    offender.score.saturating_sub(offender.error)
}
