//! Finds the prepaid balance that an operator refers to.
//!
//! To grant credits, an operator identifies a customer by attributes, such as `account=acme`.
//! [`PrepaidLimit::resolve_customer`] converts these to the key that the customer's requests
//! charge.

use alloc::collections::BTreeMap;

use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::key::Key;

use crate::compile::overrides::{OverrideError, OverrideText};
use crate::compiled::Policy;
use crate::runtime::bytes::lossy_text;
use crate::runtime::handle::Handle;
use crate::runtime::identities::{ACCOUNT, Identities};
use crate::runtime::key::matches_name;
use crate::runtime::limit::Limit;
use crate::runtime::name::append;
use crate::runtime::request::Request;
use crate::runtime::subject::HASH;
use crate::text::keywords::Mode;

#[derive(Clone, Copy)]
pub struct PrepaidLimit<'p> {
    policy: &'p Policy,
    pub api: &'p Handle,
    pub limit: &'p Limit,
}

/// Why a set of attributes does not identify exactly one balance.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CustomerError {
    /// The attributes do not match the limit's `per`.
    #[error("{0}")]
    Mismatch(OverrideError),
    #[error(
        "the attributes do not identify exactly one customer: specify one value for each of {0}"
    )]
    Ambiguous(String),
    #[error("`{0}` is empty")]
    Empty(String),
    #[error("this `{0}` is not recorded for any account: specify the account")]
    NotRecorded(String),
    /// A hash does not determine the whole key.
    #[error("a new grant needs the attributes of its customer, not `@hash`")]
    Hash,
}

impl Policy {
    pub fn prepaid_limits(&self) -> impl Iterator<Item = PrepaidLimit<'_>> {
        let prepaid = self.api_limits().filter(|(_, limit)| limit.is_prepaid());
        prepaid.map(move |(api, limit)| PrepaidLimit { policy: self, api, limit })
    }

    pub fn prepaid_by_series(&self) -> BTreeMap<SeriesId, PrepaidLimit<'_>> {
        self.prepaid_limits().map(|prepaid| (prepaid.limit.series(), prepaid)).collect()
    }

    pub fn low_balance_thresholds(&self) -> BTreeMap<SeriesId, u64> {
        self.prepaid_limits()
            .filter_map(|prepaid| {
                Some((prepaid.limit.series(), prepaid.limit.alerts.low_balance_threshold?))
            })
            .collect()
    }
}

impl PrepaidLimit<'_> {
    /// Returns `API.LIMIT`.
    pub fn qualified_name(&self) -> String {
        format!("{}.{}", self.api.api(), self.limit.name)
    }

    /// Returns the key of a customer's balance, and the name to store with it.
    ///
    /// `attributes` are as in an override's key. If the limit is per account, a recorded identity
    /// such as `api_key` may be given instead of the account.
    pub fn resolve_customer(
        &self,
        mut attributes: Vec<(String, String)>,
        identities: &Identities,
    ) -> Result<(Key, Box<[u8]>), CustomerError> {
        if let Some((name, _)) = attributes.iter().find(|(_, value)| value.is_empty()) {
            return Err(CustomerError::Empty(name.clone()));
        }

        let lacks_account =
            self.is_in_key(ACCOUNT) && attributes.iter().all(|(name, _)| name != ACCOUNT);
        let identity =
            attributes.iter_mut().find(|(name, _)| self.is_identity(name) && !self.is_in_key(name));
        if let Some((name, value)) = identity.filter(|_| lacks_account) {
            let account = self.account_of(name, value, identities);
            *value = account.ok_or_else(|| CustomerError::NotRecorded(name.clone()))?;
            *name = ACCOUNT.to_owned();
        }

        let attributes = self.policy.canonical_key(self.api.api(), &self.limit.name, &attributes);
        Ok((self.key_of(&attributes)?, self.name_of(&attributes)))
    }

    /// Returns the key that has these values for the limit's `per`.
    pub fn key_of(&self, attributes: &[(String, String)]) -> Result<Key, CustomerError> {
        if attributes.iter().any(|(name, _)| name == HASH) {
            return Err(CustomerError::Hash);
        }

        let pairs: Vec<(&str, &[u8])> =
            attributes.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        let text = OverrideText {
            api: self.api.api(),
            limit: &self.limit.name,
            key: Some(pairs.as_slice()),
            quota: None,
            mode: Some(Mode::Off),
            until: None,
        };
        let targets = text.targets(self.policy).map_err(CustomerError::Mismatch)?;

        let mut keys = targets
            .iter()
            .filter(|target| target.network.is_none())
            .filter_map(|target| target.key);
        match (keys.next(), keys.next()) {
            (Some(key), None) => Ok(key),
            _ => Err(CustomerError::Ambiguous(self.limit.keys.names().join(", "))),
        }
    }

    /// Builds the readable name of a balance. It contains only the account, and loggable attributes
    /// that are not identities, because any other attribute may be a secret.
    fn name_of(&self, attributes: &[(String, String)]) -> Box<[u8]> {
        let mut name = Vec::new();
        for (position, per) in (0..u16::BITS).zip(self.limit.keys.names()) {
            let attribute = per.split('/').next().unwrap_or_default();
            let may_be_logged = (self.limit.keys.shown_parts >> position) & 1 == 1;
            let is_shown = may_be_logged && !self.is_identity(attribute);
            let given = attributes.iter().find(|(given, _)| matches_name(per, given));
            if let Some((_, value)) = given.filter(|_| is_shown || attribute == ACCOUNT) {
                append(&mut name, 0, attribute, value.as_bytes());
            }
        }
        name.into()
    }

    fn account_of(&self, attribute: &str, value: &str, identities: &Identities) -> Option<String> {
        let value = self.policy.normalize_text(self.api.api(), attribute, value);
        let mut values = vec![None; self.api.slots().len()];
        values[self.api.slot(attribute)?] = Some(value.as_bytes());
        let request = Request { values: &values, costs: &[] };
        let account = self.api.account_and_tier(&request, identities).account;
        account.map(lossy_text)
    }

    fn is_in_key(&self, attribute: &str) -> bool {
        self.limit.keys.names().iter().any(|part| matches_name(part, attribute))
    }

    fn is_identity(&self, attribute: &str) -> bool {
        self.api.identities().any(|identity| identity == attribute)
    }
}
