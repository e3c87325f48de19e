//! Turns operators' input into changes to records. No I/O.
//!
//! A *row* is one requested edit, such as a line of an imported file. Planning validates the row,
//! normalizes and hashes its values, and compares it with the stored records. One row can produce
//! several changes, or none.
//!
//! A record may be stored under a non-canonical spelling of its value, such as an IP address. A row
//! replaces such a record with one in the canonical spelling.

mod overrides;

use std::collections::{HashMap, HashSet};

use tollkeeper_policy::maxima::{KEY_VALUE_BYTES_MAX, LAYERS_MAX};
use tollkeeper_policy::{
    ACCOUNT, Account, Identities, Identity, IdentityHashes, OperatorChange, OverrideError,
    OverrideId, OverrideRecord, Policy, StoredOverride, account_record_name, is_account_record,
    is_placeholder,
};

use crate::LoadedPolicy;

use super::growth::Growth;
use super::record_rules::{RecordError, check_identity};

/// The maximum number of rows in one request.
pub const ROWS_MAX: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentityValue {
    /// The value as clients send it, such as an API key.
    Plain(String),
    /// The value's hash, as formatted by
    /// [`IdentityHasher::format_id`](tollkeeper_policy::IdentityHasher::format_id).
    Id(String),
}

/// A reference to an identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityName {
    /// May be `None` if only one API uses the attribute.
    pub api: Option<String>,
    pub attribute: String,
    pub value: IdentityValue,
}

/// One requested edit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Row {
    /// Records an identity. If `name` refers to an account attribute, sets that attribute instead,
    /// or removes it if the value is empty.
    PutIdentity {
        name: IdentityName,
        account: String,
        /// The tier of the whole account. `None` leaves the tier unchanged.
        tier: Option<String>,
        /// A tier for this identity alone, as earlier releases recorded it.
        key_tier: Option<String>,
    },
    /// Removes an identity. The account keeps its tier.
    RemoveIdentity(IdentityName),
    /// Sets an account's tier.
    PutAccount {
        /// May be `None` if only one API has identities.
        api: Option<String>,
        account: String,
        tier: String,
    },
    /// Removes an account's tier. The account keeps its identities.
    RemoveAccount {
        /// May be `None` if only one API has identities.
        api: Option<String>,
        account: String,
    },
    /// Sets an override. The key need not be sorted.
    SetOverride(OverrideRecord, LayerSelector),
    /// Removes an override. The record supplies the limit, key and layer, and the author of the
    /// removal.
    RemoveOverride(OverrideRecord, LayerSelector),
}

impl Row {
    /// Returns whether the row may change an attribute that determines calendar window boundaries.
    pub(super) fn may_move_windows(&self, policy: &Policy) -> bool {
        let (Self::PutIdentity { name, .. } | Self::RemoveIdentity(name)) = self else {
            return false;
        };
        policy.handles().iter().any(|handle| handle.moves_windows(&name.attribute))
    }
}

/// The layers of a stack of overrides that a row affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LayerSelector {
    /// Only the layer that the record names. Overrides stacked above it stay on top.
    Own,
    /// The whole stack.
    All,
    /// A free layer when setting, and the latest stacked override when removing.
    Top,
}

/// The effect of a row, relative to the records as they were before all rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowEffect {
    New,
    Changed,
    Unchanged,
    Removed,
    /// There is no record to remove.
    Absent,
}

impl RowEffect {
    /// Returns the name used in responses.
    pub fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Changed => "changed",
            Self::Unchanged => "same",
            Self::Removed => "removed",
            Self::Absent => "absent",
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RowError {
    #[error("`{attribute}` does not identify accounts in any API of the policy")]
    NoApi { attribute: String },
    #[error("`{attribute}` identifies accounts in {}: specify `api`", apis.join(", "))]
    SeveralApis { attribute: String, apis: Vec<String> },
    #[error("{0}")]
    BadId(&'static str),
    #[error("`{field}` must have 1 to {KEY_VALUE_BYTES_MAX} bytes, but has {bytes}")]
    ValueLength { field: &'static str, bytes: usize },
    #[error("`{ACCOUNT}` is not an identity; to set a tier, give only the account and the tier")]
    AccountAsIdentity,
    #[error("an attribute of an account needs a `value`, and no `hash`")]
    HashedAttribute,
    #[error("{LAYERS_MAX} overrides are already stacked; remove one with --on-top")]
    NoFreeLayer,
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Override(#[from] OverrideError),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowReport {
    /// The record's id, as shown in listings.
    pub id: String,
    /// The id of the account's tier record, if an identity row also sets the tier.
    pub account_id: Option<String>,
    pub effect: RowEffect,
    /// A probable mistake in the row, or a note on when the row takes effect.
    pub warning: Option<String>,
}

#[derive(Debug, Default)]
pub struct RowsReport {
    /// One result per row, in input order.
    pub rows: Vec<Result<RowReport, RowError>>,
    pub growth: Growth,
    /// The voters that did not confirm that they have applied the rows.
    pub unconfirmed: Vec<u64>,
}

impl RowsReport {
    pub fn is_valid(&self) -> bool {
        self.rows.iter().all(Result::is_ok)
    }
}

/// An identity with its API resolved and its value hashed.
pub struct HashedIdentity {
    pub api: Box<str>,
    pub attribute: Box<str>,
    /// The hash of the normalized value.
    pub canonical: Box<[u8]>,
    /// The hash of an address as it was spelled, if that differs. Format 3 data may have a record
    /// under this hash.
    pub verbatim: Option<Box<[u8]>>,
}

impl IdentityName {
    pub fn for_account(api: Option<String>, account: String) -> Self {
        Self { api, attribute: ACCOUNT.to_owned(), value: IdentityValue::Plain(account) }
    }

    pub fn hashed(self, policy: &Policy) -> Result<HashedIdentity, RowError> {
        let Self { api, attribute, value } = self;
        let api = api.map_or_else(|| only_api(policy, &attribute), Ok)?;
        let (canonical, verbatim) = match value {
            IdentityValue::Id(id) => (
                policy.identity_hasher(&api, &attribute).parse_id(&id).map_err(RowError::BadId)?,
                None,
            ),
            IdentityValue::Plain(value) if (1..=KEY_VALUE_BYTES_MAX).contains(&value.len()) => {
                let IdentityHashes { canonical, verbatim } =
                    policy.identity_hashes(&api, &attribute, value.as_bytes());
                let verbatim = (verbatim != canonical).then_some(verbatim);
                (canonical, verbatim)
            }
            IdentityValue::Plain(value) => {
                let field = if attribute == ACCOUNT { ACCOUNT } else { "value" };
                return Err(RowError::ValueLength { field, bytes: value.len() });
            }
        };
        Ok(HashedIdentity { api: api.into(), attribute: attribute.into(), canonical, verbatim })
    }
}

/// Returns the only API that uses `attribute` for accounts.
fn only_api(policy: &Policy, attribute: &str) -> Result<String, RowError> {
    let apis = policy.handles().iter().filter(|handle| handle.class().is_none());
    let predicate = |known: &str| known == attribute || attribute == ACCOUNT;
    let candidates: Vec<&str> = apis
        .filter(|api| api.identities().chain(api.account_attributes()).any(predicate))
        .map(|api| api.api())
        .collect();
    match candidates.as_slice() {
        [api] => Ok((*api).to_owned()),
        [] => Err(RowError::NoApi { attribute: attribute.to_owned() }),
        apis => Err(RowError::SeveralApis {
            attribute: attribute.to_owned(),
            apis: apis.iter().copied().map(str::to_owned).collect(),
        }),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PlanMode {
    /// Omits changes that would have no effect. Requires up-to-date records.
    ChangedOnly,
    /// Plans a change for every row, because this node's records may be stale.
    All,
}

/// The changes for a sequence of rows.
pub(super) struct RowPlan<'a> {
    loaded: &'a LoadedPolicy,
    mode: PlanMode,
    /// The changes in order, each with a *weight* that estimates its size and work. Weights bound
    /// the size of a batch.
    pub(super) changes: Vec<(OperatorChange, usize)>,
    pub(super) growth: Growth,
    /// The planned value of each identity, by hash. `None` is a removal.
    identities: HashMap<Box<[u8]>, Option<Account>>,
    /// The overrides that have a planned change.
    overrides: HashSet<OverrideId>,
    /// The API and key of each override that the plan sets.
    subjects: HashSet<OverrideId>,
    /// The stored overrides that the plan replaces or removes. Accurate only for a single row.
    pub(super) replaced: Vec<StoredOverride>,
}

impl<'a> RowPlan<'a> {
    pub(super) fn new(loaded: &'a LoadedPolicy, mode: PlanMode) -> Self {
        Self {
            loaded,
            mode,
            changes: Vec::new(),
            growth: Growth::default(),
            identities: HashMap::new(),
            overrides: HashSet::new(),
            subjects: HashSet::new(),
            replaced: Vec::new(),
        }
    }

    /// Plans the changes for `row`. After an error, the plan is unchanged.
    pub(super) fn add(&mut self, row: Row) -> Result<RowReport, RowError> {
        let policy = &*self.loaded.policy;
        match row {
            Row::PutIdentity { name, .. } if is_account_record(&name.attribute) => {
                Err(RowError::AccountAsIdentity)
            }
            Row::PutIdentity { name, account, tier, .. }
                if let Some(api) = self.api_of_attribute(&name) =>
            {
                self.put_attribute(&api, name, &account, tier.as_deref())
            }
            Row::RemoveIdentity(name) if let Some(api) = self.api_of_attribute(&name) => {
                let name = IdentityName {
                    api: Some(api),
                    attribute: account_record_name(&name.attribute),
                    ..name
                };
                Ok(self.remove_identity(name.hashed(policy)?))
            }
            Row::PutIdentity { name, account, tier, key_tier } => {
                let account = Account { account: account.into(), tier: key_tier.map(Into::into) };
                self.put_identity(name.hashed(policy)?, account, tier.as_deref())
            }
            Row::PutAccount { api, account, tier } => {
                let name = IdentityName::for_account(api, account.clone());
                let account = Account { account: account.into(), tier: Some(tier.into()) };
                self.put_identity(name.hashed(policy)?, account, None)
            }
            Row::RemoveIdentity(name) => Ok(self.remove_identity(name.hashed(policy)?)),
            Row::RemoveAccount { api, account } => {
                Ok(self.remove_identity(IdentityName::for_account(api, account).hashed(policy)?))
            }
            Row::SetOverride(record, layer_selector) => self.set_override(record, layer_selector),
            Row::RemoveOverride(named, layer_selector) => {
                self.remove_override(named, layer_selector)
            }
        }
    }

    /// Returns the API if the name refers to an account attribute rather than an identity. An
    /// attribute from an earlier policy counts for as long as it has records.
    fn api_of_attribute(
        &self,
        IdentityName { api, attribute, .. }: &IdentityName,
    ) -> Option<String> {
        let LoadedPolicy { policy, identities, .. } = self.loaded;
        let api = api.clone().or_else(|| only_api(policy, attribute).ok())?;
        let handle = policy.find_handle(&api, None);
        let is_identity =
            handle.is_some_and(|handle| handle.identities().any(|known| known == attribute));
        let is_declared = handle
            .is_some_and(|handle| handle.account_attributes().any(|known| known == attribute));
        let is_account_attribute = is_declared
            || (!is_identity
                && identities.has_identity_index(&api, &account_record_name(attribute)));
        is_account_attribute.then_some(api)
    }

    /// Plans to set an account attribute. An empty value without a tier removes the attribute.
    fn put_attribute(
        &mut self,
        api: &str,
        name: IdentityName,
        account: &str,
        tier: Option<&str>,
    ) -> Result<RowReport, RowError> {
        let IdentityValue::Plain(value) = &name.value else {
            return Err(RowError::HashedAttribute);
        };
        let Identity { api, attribute, value: canonical, account } =
            self.loaded.policy.attribute_record(api, account, &name.attribute, value);
        let hashed = HashedIdentity { api, attribute, canonical, verbatim: None };
        match tier {
            None if value.is_empty() => Ok(self.remove_identity(hashed)),
            tier => self.put_identity(hashed, account, tier),
        }
    }

    /// Appends a change. `counters` is the number of counters that an override affects, and 0 for
    /// other records.
    fn push(&mut self, change: OperatorChange, counters: usize) {
        let weight = change.weight(counters);
        self.changes.push((change, weight));
    }

    fn record_id(&self, api: &str, attribute: &str, hash: &[u8]) -> String {
        self.loaded.policy.identity_hasher(api, attribute).format_id(hash)
    }

    fn put_identity(
        &mut self,
        HashedIdentity { api, attribute, canonical, verbatim }: HashedIdentity,
        mut account: Account,
        tier: Option<&str>,
    ) -> Result<RowReport, RowError> {
        let policy = &*self.loaded.policy;
        account.account = policy.normalize_text(&api, ACCOUNT, &account.account).into();
        let tier_record = tier.map(|tier| policy.account_record(&api, &account.account, tier));
        let mut identity = Identity { api, attribute, value: canonical, account };

        let stored = |record: &Identity| {
            let stored = self.loaded.identities.get(&record.api, &record.attribute, &record.value);
            stored.map(Account::from).filter(|_| self.mode == PlanMode::ChangedOnly)
        };
        // A row without a tier preserves a tier that an earlier release stored with the identity.
        if tier.is_none() && identity.account.tier.is_none() {
            let stored =
                stored(&identity).filter(|stored| stored.account == identity.account.account);
            identity.account.tier = stored.and_then(|stored| stored.tier);
        }

        // An unchanged record need not be valid under the current policy, so that any export can be
        // imported.
        for record in [&identity].into_iter().chain(&tier_record) {
            if stored(record).as_ref() != Some(&record.account) {
                check_identity(policy, record)?;
            }
        }

        let id_of =
            |record: &Identity| self.record_id(&record.api, &record.attribute, &record.value);
        let id = id_of(&identity);
        let account_id = tier_record.as_ref().map(id_of);
        let warning = is_placeholder(&identity.account.account).then(|| {
            format!(
                "the account is called `{}`, so all keys without an account may share it",
                identity.account.account
            )
        });

        let noncanonical =
            verbatim.map(|hash| (identity.api.clone(), identity.attribute.clone(), hash));
        let identity_effect = self.plan_put(identity);
        let had_noncanonical = match noncanonical {
            Some((api, attribute, hash)) => self.remove(api, attribute, hash),
            None => false,
        };
        let has_new_tier = match tier_record {
            Some(record) => self.plan_put(record) != RowEffect::Unchanged,
            None => false,
        };

        let is_changed =
            had_noncanonical || (identity_effect == RowEffect::Unchanged && has_new_tier);
        let effect = if is_changed { RowEffect::Changed } else { identity_effect };
        Ok(RowReport { id, account_id, effect, warning })
    }

    fn plan_put(&mut self, identity: Identity) -> RowEffect {
        let Identity { api, attribute, value, account } = &identity;
        let identities = &self.loaded.identities;
        let before = identities.get(api, attribute, value).map(Account::from);
        let effect = match &before {
            None => RowEffect::New,
            Some(before) if before == account => RowEffect::Unchanged,
            Some(before)
                if before.account == account.account && self.inherits_account_tier(&identity) =>
            {
                RowEffect::Unchanged
            }
            Some(_) => RowEffect::Changed,
        };

        let planned = self.identities.get(value);
        let differs = planned
            .map_or(effect != RowEffect::Unchanged, |planned| planned.as_ref() != Some(account));
        if differs || self.mode == PlanMode::All {
            if before.is_none() && planned.is_none() {
                if identity.is_account() {
                    self.growth.accounts += 1;
                } else {
                    self.growth.identities += 1;
                }
            }
            let bytes_before = before.as_ref().map_or(0, Identities::bytes_of);
            self.growth.bytes += Identities::bytes_of(account).saturating_sub(bytes_before);

            self.identities.insert(value.clone(), Some(account.clone()));
            self.push(OperatorChange::PutIdentity(identity), 0);
        }
        effect
    }

    /// Returns whether the identity is given without a tier and its account has one. A tier stored
    /// with the identity is then ignored.
    fn inherits_account_tier(&self, Identity { api, account, .. }: &Identity) -> bool {
        let accounts = self.loaded.policy.identity_hasher(api, ACCOUNT);
        account.tier.is_none()
            && self.loaded.identities.find(&accounts, account.account.as_bytes()).is_some()
    }

    fn remove_identity(&mut self, identity: HashedIdentity) -> RowReport {
        let HashedIdentity { api, attribute, canonical, verbatim } = identity;
        let id = self.record_id(&api, &attribute, &canonical);
        let planned = self.changes.len();

        let mut effect = RowEffect::Absent;
        for hash in [canonical.clone()].into_iter().chain(verbatim) {
            if self.remove(api.clone(), attribute.clone(), hash) {
                effect = RowEffect::Removed;
            }
        }

        if self.mode == PlanMode::All && self.changes.len() == planned {
            self.push(OperatorChange::RemoveIdentity { api, attribute, value: canonical }, 0);
        }
        RowReport { id, account_id: None, effect, warning: None }
    }

    /// Plans a removal if one is needed. Returns whether the record is currently stored.
    fn remove(&mut self, api: Box<str>, attribute: Box<str>, value: Box<[u8]>) -> bool {
        let is_recorded = self.loaded.identities.get(&api, &attribute, &value).is_some();
        if self.identities.get(&value).map_or(is_recorded, Option::is_some) {
            self.identities.insert(value.clone(), None);
            self.push(OperatorChange::RemoveIdentity { api, attribute, value }, 0);
        }
        is_recorded
    }
}

#[cfg(test)]
mod tests;
