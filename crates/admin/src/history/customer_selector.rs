//! Converts the attributes of a history query into a filter for one customer's records.

use std::collections::BTreeSet;

use tollkeeper_frontends::http::check_request::attribute_text;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{ACCOUNT, Context, HASH, Handle, Request, did_you_mean, parse_hash};
use tollkeeper_service::LoadedPolicy;
use tollkeeper_service::observe::denial_spans::CustomerFilter;

use crate::bodies::HistoryQuery;
use crate::input::reject_null_attributes;

/// Attributes that many customers share, and that therefore identify nobody.
const SHARED_ATTRIBUTES: [&str; 4] = ["tier", "class", "route", "method"];

pub(super) enum CustomerSelector {
    Hash(u64),
    Attributes(Vec<(String, String)>),
}

impl CustomerSelector {
    /// Returns `None` if the query has no attributes. A `null` counts as absent only if another
    /// attribute identifies a customer.
    pub(super) fn from_query(
        loaded: &LoadedPolicy,
        handle: Option<&Handle>,
        query: &HistoryQuery,
    ) -> Result<Option<Self>, HttpError> {
        let bad = |message: String| HttpError::bad_request("BAD_ATTRIBUTE", message);
        let present: Vec<_> =
            query.attributes.iter().filter(|(_, value)| !value.is_null()).collect();
        if present.iter().all(|(name, _)| SHARED_ATTRIBUTES.contains(&name.as_str())) {
            reject_null_attributes(&query.attributes)?;
        }

        let mut attributes = Vec::new();
        for &(name, value) in &present {
            let value = attribute_text(value.clone())
                .map_err(|_| bad(format!("the value of `{}` must be a string", excerpt(name))))?;
            if name == HASH && present.len() == 1 {
                return parse_hash(value.as_bytes())
                    .map(|hash| Some(Self::Hash(hash)))
                    .map_err(|error| bad(error.to_string()));
            }

            if let Some(api) = handle
                && api.slot(name).is_none()
                && !SHARED_ATTRIBUTES.contains(&&**name)
            {
                let help = did_you_mean(name, api.slots().iter().map(|slot| &*slot.name));
                let help = help.map_or(String::new(), |help| format!("; {help}"));
                return Err(bad(format!("the API reads no attribute `{}`{help}", excerpt(name))));
            }
            attributes.push((name.clone(), loaded.policy.normalize_text(&query.api, name, &value)));
        }
        Ok((!attributes.is_empty()).then_some(Self::Attributes(attributes)))
    }

    pub(super) fn is_shared_only(&self) -> bool {
        matches!(self, Self::Attributes(given) if given.iter().all(is_shared))
    }

    /// Returns a filter for queries, which also matches the account that an identity belongs to.
    pub(super) fn into_filter_with_account(
        self,
        loaded: &LoadedPolicy,
        handle: Option<&Handle>,
    ) -> CustomerFilter {
        let named_attributes = match self {
            Self::Hash(hash) => {
                return CustomerFilter { hashes: vec![hash], attributes: Vec::new() };
            }
            Self::Attributes(named_attributes) => named_attributes,
        };
        let (shared, specific): (Vec<_>, Vec<_>) =
            named_attributes.iter().cloned().partition(is_shared);
        let Some(api) = handle else {
            return CustomerFilter { hashes: Vec::new(), attributes: vec![named_attributes] };
        };

        let context = Context { identities: Some(&loaded.identities), ..Context::default() };
        // Leave out the counters that the shared attributes alone select.
        let hashes = &subject_hashes(api, &named_attributes, &context)
            - &subject_hashes(api, &shared, &context);

        let values = slot_values(api, &named_attributes);
        let account = api
            .account_and_tier(&Request { values: &values, costs: &[] }, &loaded.identities)
            .account;
        let found = account.filter(|_| specific.iter().all(|(name, _)| name != ACCOUNT));
        let account = found.map(|account| {
            vec![(ACCOUNT.to_owned(), String::from_utf8_lossy(account).into_owned())]
        });
        CustomerFilter {
            hashes: hashes.into_iter().collect(),
            attributes: [named_attributes].into_iter().chain(account).collect(),
        }
    }

    /// Returns the account, if the selector consists only of identities.
    pub(super) fn account(&self, loaded: &LoadedPolicy, handle: Option<&Handle>) -> Option<String> {
        let Self::Attributes(named_attributes) = self else { return None };
        let api = handle?;
        let are_identities = named_attributes
            .iter()
            .all(|(name, _)| api.identities().any(|identity| identity == name));
        if !are_identities {
            return None;
        }

        let values = slot_values(api, named_attributes);
        let account = api
            .account_and_tier(&Request { values: &values, costs: &[] }, &loaded.identities)
            .account;
        Some(String::from_utf8_lossy(account?).into_owned())
    }

    /// Returns a filter for erasure, which matches only keys that involve every given attribute.
    pub(super) fn into_exact_filter(self, handle: Option<&Handle>) -> CustomerFilter {
        let named_attributes = match self {
            Self::Hash(hash) => {
                return CustomerFilter { hashes: vec![hash], attributes: Vec::new() };
            }
            Self::Attributes(named_attributes) => named_attributes,
        };

        let mut hashes = BTreeSet::new();
        if let Some(api) = handle {
            hashes = subject_hashes(api, &named_attributes, &Context::default());
            for left_out in 0..named_attributes.len() {
                let fewer =
                    [&named_attributes[..left_out], &named_attributes[left_out + 1..]].concat();
                hashes = &hashes - &subject_hashes(api, &fewer, &Context::default());
            }
        }
        CustomerFilter { hashes: hashes.into_iter().collect(), attributes: vec![named_attributes] }
    }
}

fn is_shared((name, _): &(String, String)) -> bool {
    SHARED_ATTRIBUTES.contains(&&**name)
}

/// Arranges `attributes` in the order of the API's slots.
pub(super) fn slot_values<'v>(
    api: &Handle,
    attributes: &'v [(String, String)],
) -> Vec<Option<&'v [u8]>> {
    let value_of = |slot: &str| {
        attributes.iter().find(|(name, _)| name == slot).map(|(_, value)| value.as_bytes())
    };
    api.slots().iter().map(|slot| value_of(&slot.name)).collect()
}

fn subject_hashes(
    api: &Handle,
    attributes: &[(String, String)],
    context: &Context<'_>,
) -> BTreeSet<u64> {
    api.hashes_of(&Request { values: &slot_values(api, attributes), costs: &[] }, context)
}
