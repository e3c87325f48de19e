//! Finds the hashes and names in the history that belong to the customer of a query.

use std::collections::BTreeSet;

use tollkeeper_frontends::http::check_request::attribute_text;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{ACCOUNT, Context, HASH, Handle, Request, did_you_mean, parse_hash};
use tollkeeper_service::LoadedPolicy;
use tollkeeper_service::observe::denial_spans::CustomerFilter;

use crate::bodies::HistoryQuery;

/// Parts of keys that many customers share.
const SHARED_ATTRIBUTES: [&str; 4] = ["tier", "class", "route", "method"];

/// How a query names a customer.
pub(super) enum CustomerSelector {
    Hash(u64),
    Attributes(Vec<(String, String)>),
}

impl CustomerSelector {
    pub(super) fn from_query(
        loaded: &LoadedPolicy,
        handle: Option<&Handle>,
        query: &HistoryQuery,
    ) -> Result<Option<Self>, HttpError> {
        let bad = |message: String| HttpError::bad_request("BAD_ATTRIBUTE", message);
        let mut attributes = Vec::new();
        for (name, value) in &query.attributes {
            let value = attribute_text(value.clone())
                .map_err(|_| bad(format!("the value of `{}` must be a string", excerpt(name))))?;
            if name == HASH && query.attributes.len() == 1 {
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

    /// Whether it has only attributes that many customers share, and so names none of them.
    pub(super) fn is_shared_only(&self) -> bool {
        matches!(self, Self::Attributes(given) if given.iter().all(is_shared))
    }

    /// All keys that a request with these attributes has, those of its account too.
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

    /// The account whose recorded key this is, if it is nothing else.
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

    /// Only the keys that have all of these attributes.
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
