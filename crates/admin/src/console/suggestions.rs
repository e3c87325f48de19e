//! Suggests customer names for a prefix or a mistyped name.
//!
//! Counters have no names, so names come from offenders, overrides, accounts and totals. None of
//! these is sorted by name, so a search scans a bounded number of each. Only admins get
//! suggestions, and attributes that may be secrets are never suggested.

use core::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maud::{Html, html};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tollkeeper_engine::billing::totals::PAGES;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{ACCOUNT, Handle, Origin, Permissions, is_transition, name_attributes};
use tollkeeper_service::observe::activity::{Lookback, Offender, Ranking};
use tollkeeper_service::{LoadedPolicy, Service};

use super::presence::RECORDS_MAX;
use super::search::{customer_attributes, has_accounts};
use super::{PageRequest, PageResult};

const SUGGESTIONS_MAX: usize = 8;

/// How many trailing characters of the search text a similar name may differ in.
const TYPO_CHARS_MAX: usize = 2;

/// How many leading characters a similar name must share with the search text.
const PREFIX_CHARS_MIN: usize = 3;

/// An attribute whose name contains one of these words is treated as a secret, even if it is in
/// `log_attrs`.
const SECRET_WORDS: [&str; 9] = [
    "key",
    "token",
    "secret",
    "password",
    "session",
    "cookie",
    "authorization",
    "bearer",
    "credential",
];

/// Renders completions for the search box.
pub(super) async fn list(request: &PageRequest<'_>) -> PageResult {
    let found = NameSearch::new(&request.query.who).run(request).await?;
    Ok(html! {
        @for suggestion in &found.best { (suggestion.link()) }
        @if found.is_partial {
            p .muted { "There are too many customers to search them all. Enter the full name for \
                an exact match." }
        }
    })
}

/// Renders alternatives to a name that was not found.
pub(super) async fn similar(request: &PageRequest<'_>) -> PageResult {
    let mut search = NameSearch::new(&request.query.who);
    let typed = search.prefix.len();
    search.prefix_len_min = typed.saturating_sub(TYPO_CHARS_MAX).max(PREFIX_CHARS_MIN).min(typed);

    let found = search.run(request).await?;
    Ok(html! {
        @if !found.best.is_empty() {
            p #similar .card.row {
                strong { "Similar names" }
                @for suggestion in &found.best { (suggestion.link()) }
            }
        }
    })
}

/// A suggested name. Names that share a longer prefix with the search text sort first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Suggestion {
    prefix_len: Reverse<usize>,
    value: String,
    attribute: String,
}

impl Suggestion {
    fn link(&self) -> Html {
        let search_text = format!("{}={}", self.attribute, self.value);
        html! { a .name href={ "#subject?who=" (utf8_percent_encode(&search_text, NON_ALPHANUMERIC)) } { (search_text) } }
    }
}

#[derive(Default)]
struct NameSearch {
    attribute: Option<String>,
    /// The search text in lower case.
    prefix: Vec<char>,
    prefix_len_min: usize,
    /// The attributes that may be suggested, for each API that the caller may see.
    public_attributes: BTreeMap<String, Vec<String>>,
    best: BTreeSet<Suggestion>,
    /// Whether a scan stopped at its bound.
    is_partial: bool,
}

impl NameSearch {
    fn new(typed: &str) -> Self {
        let (attribute, value) = match typed.split_once('=') {
            Some((attribute, value)) => (Some(attribute.trim().to_owned()), value),
            None => (None, typed),
        };
        let prefix: Vec<char> = value.trim().chars().flat_map(char::to_lowercase).collect();
        Self { attribute, prefix_len_min: prefix.len(), prefix, ..Self::default() }
    }

    async fn run(mut self, request: &PageRequest<'_>) -> Result<Self, HttpError> {
        if !request.has_permissions(Permissions::ADMIN) || self.prefix.is_empty() {
            return Ok(self);
        }

        let service = Arc::clone(&request.port.service);
        let loaded = service.loaded_arc();
        let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
        for api in apis.filter(|api| request.http.access.allows_api(api)) {
            self.public_attributes.insert(api.api().to_owned(), public_attributes(api));
        }

        // The day's worst offenders may have displaced those that are denied right now.
        for span in [Lookback::Minute, Lookback::Day] {
            let (denied, nearest) = tokio::join!(
                service.cluster_query().offenders(span, Ranking::Denied, None),
                service.cluster_query().offenders(span, Ranking::Nearest, None)
            );
            self.scan_offenders(&loaded, &[denied.value, nearest.value].concat());
        }

        let search = request.port.search_queue.run(move || {
            self.scan_overrides(&loaded);
            self.scan_accounts(&loaded);
            self.scan_totals(&service);
            self
        });
        search.await
    }

    fn scan_offenders(&mut self, loaded: &LoadedPolicy, offenders: &[Offender]) {
        for (api, limit) in loaded.policy.api_limits() {
            for offender in offenders.iter().filter(|offender| offender.subject.limit() == limit.id)
            {
                for (attribute, value) in offender.subject.attributes(limit) {
                    self.add_candidate(api.api(), attribute, value);
                }
            }
        }
    }

    fn scan_overrides(&mut self, loaded: &LoadedPolicy) {
        let records = loaded.overrides().records();
        for set in records.newest_first().take(RECORDS_MAX) {
            for (attribute, value) in set.record.key.iter().flatten() {
                self.add_candidate(&set.record.api, attribute, value);
            }
        }
        self.is_partial |= records.count() > RECORDS_MAX;
    }

    fn scan_accounts(&mut self, loaded: &LoadedPolicy) {
        let mut indexes = loaded.identities.identity_indexes();
        indexes.retain(|index| {
            self.public_attributes.contains_key(&*index.api) && !is_transition(&index.attribute)
        });
        // Smallest first, so that one API with many keys cannot use up the budget for the others.
        indexes.sort_by_cached_key(|index| index.count());

        let mut left = RECORDS_MAX;
        for index in indexes {
            for (_, identity) in index.iter_from(0).take(left) {
                self.add_candidate(&index.api, ACCOUNT, &String::from_utf8_lossy(identity.account));
            }
            self.is_partial |= index.count() > left;
            left = left.saturating_sub(index.count());
        }
    }

    fn scan_totals(&mut self, service: &Service) {
        let totals = service.state().totals();
        let apis: BTreeMap<_, _> = totals
            .lock_head()
            .series
            .iter()
            .map(|(id, series)| (*id, series.api.clone()))
            .collect();

        let mut left = RECORDS_MAX;
        for page in (0..PAGES).filter_map(|number| totals.page(number)) {
            for customer in page.values() {
                if left == 0 {
                    self.is_partial = true;
                    return;
                }
                left -= 1;

                let Some(api) = apis.get(&customer.series) else { continue };
                for (attribute, value) in name_attributes(&customer.name) {
                    self.add_candidate(api, &attribute, &value);
                }
            }
        }
    }

    fn add_candidate(&mut self, api: &str, attribute: &str, value: &str) {
        let characters = value.chars().flat_map(char::to_lowercase);
        let shared = characters
            .zip(&self.prefix)
            .take_while(|(character, typed)| character == *typed)
            .count();
        let is_match = shared >= self.prefix_len_min
            && self.attribute.as_ref().is_none_or(|typed| typed == attribute)
            && self
                .public_attributes
                .get(api)
                .is_some_and(|all| all.iter().any(|name| name == attribute));
        if !is_match {
            return;
        }

        self.best.insert(Suggestion {
            prefix_len: Reverse(shared),
            value: value.to_owned(),
            attribute: attribute.to_owned(),
        });
        if self.best.len() > SUGGESTIONS_MAX {
            self.best.pop_last();
        }
    }
}

fn public_attributes(api: &Handle) -> Vec<String> {
    let logged = customer_attributes(api).filter(|name| is_public(api, name));
    logged.chain(has_accounts(api).then_some(ACCOUNT)).map(str::to_owned).collect()
}

/// Returns whether `attribute` is in `log_attrs` and does not look like a credential.
fn is_public(api: &Handle, attribute: &str) -> bool {
    let Some(slot) = api.slot(attribute) else { return false };
    let is_secret = api.identities().any(|identity| identity == attribute)
        || matches!(api.slots().origin(slot), Some(Origin::Bearer | Origin::Cookie(_)))
        || SECRET_WORDS.iter().any(|word| attribute.to_lowercase().contains(word));
    !is_secret && api.slots().logged().any(|logged| logged == slot)
}
