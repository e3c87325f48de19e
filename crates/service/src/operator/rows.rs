//! Rows: what an operator asks for about one identity, account or override. A [`RowPlan`] checks
//! rows, and finds the changes that they need. Pure: it changes nothing.
//!
//! A [record] is *respelled* if it is stored under another spelling of the same value, such as an
//! address. A row replaces it by one in the usual spelling.
//!
//! [record]: crate::operator::Records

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

/// The most rows in one call.
pub const ROWS_MAX: usize = 10_000;

/// The value of an identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentityValue {
    /// The value itself, such as an API key.
    Plain(String),
    /// The value's hash, as lists show it: see
    /// [`IdentityHasher::format_id`](tollkeeper_policy::IdentityHasher::format_id).
    Id(String),
}

/// Names an identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityName {
    /// `None`: the only API in which the attribute identifies accounts.
    pub api: Option<String>,
    /// The attribute, such as `api_key`.
    pub attribute: String,
    /// Its value.
    pub value: IdentityValue,
}

/// What an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Row {
    /// Records an identity. If the name is that of an attribute of accounts, it gives the account
    /// that value, or removes it if the value is empty.
    PutIdentity {
        /// The identity.
        name: IdentityName,
        /// The account that it belongs to.
        account: String,
        /// Sets the account's tier. `None` leaves it as it is.
        tier: Option<String>,
        /// The tier that an earlier release has recorded with this one identity.
        key_tier: Option<String>,
    },
    /// Removes an identity. Its account keeps its tier.
    RemoveIdentity(IdentityName),
    /// Sets the tier of an account.
    PutAccount {
        /// `None`: the only API with identities.
        api: Option<String>,
        /// Name of the account.
        account: String,
        /// Its tier.
        tier: String,
    },
    /// Removes the tier of an account. Its identities stay.
    RemoveAccount {
        /// `None`: the only API with identities.
        api: Option<String>,
        /// Name of the account.
        account: String,
    },
    /// Sets an override. Its key need not be sorted.
    SetOverride(OverrideRecord, LayerSelector),
    /// Removes an override. The record has its limit, its key and its layer, and who removes it.
    RemoveOverride(OverrideRecord, LayerSelector),
}

impl Row {
    /// Whether it may give an account another anchor or zone.
    pub(super) fn may_move_windows(&self, policy: &Policy) -> bool {
        let (Self::PutIdentity { name, .. } | Self::RemoveIdentity(name)) = self else {
            return false;
        };
        policy.handles().iter().any(|handle| handle.moves_windows(&name.attribute))
    }
}

/// Which overrides of a limit and a key a row means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LayerSelector {
    /// The override in the layer that the row's record names. Others that are on top stay there.
    Own,
    /// The overrides in all layers.
    All,
    /// A new one on top of the others. For a removal, the latest of those on top.
    Top,
}

/// What a row does to the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowEffect {
    /// It adds a record.
    New,
    /// It changes a record.
    Changed,
    /// The record is already as the row says.
    Unchanged,
    /// It removes a record.
    Removed,
    /// There is no record to remove.
    Absent,
}

impl RowEffect {
    /// Its name in answers.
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

/// Caller: what is wrong with a row.
#[derive(Debug, thiserror::Error)]
pub enum RowError {
    #[error("`{attribute}` identifies accounts in no API of the policy")]
    NoApi { attribute: String },
    #[error("`{attribute}` identifies accounts in {}: say which `api`", apis.join(", "))]
    SeveralApis { attribute: String, apis: Vec<String> },
    #[error("{0}")]
    BadId(&'static str),
    #[error("`{field}` must have 1 to {KEY_VALUE_BYTES_MAX} bytes, but has {bytes}")]
    ValueLength { field: &'static str, bytes: usize },
    #[error("`{ACCOUNT}` is not an identity; to set a tier, give only the account and the tier")]
    AccountAsIdentity,
    #[error("an attribute of an account needs a `value`, and no `hash`")]
    HashedAttribute,
    #[error("{LAYERS_MAX} overrides are on top already; remove one with --on-top")]
    NoFreeLayer,
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Override(#[from] OverrideError),
}

/// A row that is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowReport {
    /// The id of its record, as lists show it.
    pub id: String,
    /// The id of the account's record, if the row of an identity has a tier.
    pub account_id: Option<String>,
    /// What the row does to the records as they were before all rows.
    pub effect: RowEffect,
    /// What the row probably does not mean as it is written, or when it takes effect.
    pub warning: Option<String>,
}

/// What rows do.
#[derive(Debug, Default)]
pub struct RowsReport {
    /// For each row what it does, or what is wrong with it.
    pub rows: Vec<Result<RowReport, RowError>>,
    /// What the rows add to the records.
    pub growth: Growth,
}

impl RowsReport {
    /// Whether all rows are valid.
    pub fn is_valid(&self) -> bool {
        self.rows.iter().all(Result::is_ok)
    }
}

/// An identity by its hashes.
pub struct HashedIdentity {
    /// Name of the API.
    pub api: Box<str>,
    /// The attribute, such as `api_key`.
    pub attribute: Box<str>,
    /// The hash of the value in its usual spelling.
    pub canonical: Box<[u8]>,
    /// The hash of an address as it was spelled, if that differs. Data of format 3 can have it.
    pub as_sent: Option<Box<[u8]>>,
}

impl IdentityName {
    /// The record of an account.
    pub fn for_account(api: Option<String>, account: String) -> Self {
        Self { api, attribute: ACCOUNT.to_owned(), value: IdentityValue::Plain(account) }
    }

    /// Finds the API, and hashes the value.
    ///
    /// # Errors
    /// What is wrong with the name.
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
        Ok(HashedIdentity {
            api: api.into(),
            attribute: attribute.into(),
            canonical,
            as_sent: verbatim,
        })
    }
}

/// The API of an identity that names none. The attribute must identify accounts in one API only.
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

/// Which changes a plan has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PlanMode {
    /// Only those that make a difference.
    ChangedOnly,
    /// Also those that make none here. This node may be behind its cluster.
    All,
}

/// The changes that some rows need.
pub(super) struct RowPlan<'a> {
    loaded: &'a LoadedPolicy,
    mode: PlanMode,
    /// Each change with its *weight*, which estimates its bytes and work. Weights bound a batch.
    pub(super) changes: Vec<(OperatorChange, usize)>,
    pub(super) growth: Growth,
    /// What the changes make of identities and accounts, by their hashes.
    identities: HashMap<Box<[u8]>, Option<Account>>,
    /// The overrides that the changes concern.
    overrides: HashSet<OverrideId>,
    /// The subjects of the overrides that are set.
    subjects: HashSet<OverrideId>,
    /// The overrides that the changes replace or remove, if the row is the only one.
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

    /// Adds the changes of a row.
    ///
    /// # Errors
    /// What is wrong with the row. The plan is unchanged then.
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

    /// The API, if a name is that of an attribute of its accounts. An attribute of an earlier
    /// policy counts too, while it has records.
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
        let is_of_accounts = is_declared
            || (!is_identity
                && identities.has_identity_index(&api, &account_record_name(attribute)));
        is_of_accounts.then_some(api)
    }

    /// Gives an attribute of an account the value in `name`, and the account a tier.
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
        let hashed = HashedIdentity { api, attribute, canonical, as_sent: None };
        match tier {
            None if value.is_empty() => Ok(self.remove_identity(hashed)),
            tier => self.put_identity(hashed, account, tier),
        }
    }

    /// Adds a change. `counters` is how many counters an override concerns, and 0 for other
    /// records.
    fn push(&mut self, change: OperatorChange, counters: usize) {
        let weight = change.weight(counters);
        self.changes.push((change, weight));
    }

    fn record_id(&self, api: &str, attribute: &str, hash: &[u8]) -> String {
        self.loaded.policy.identity_hasher(api, attribute).format_id(hash)
    }

    fn put_identity(
        &mut self,
        HashedIdentity { api, attribute, canonical, as_sent }: HashedIdentity,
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
        if tier.is_none() && identity.account.tier.is_none() {
            // A row without a tier also leaves the one that an earlier release has stored with the
            // key.
            let stored =
                stored(&identity).filter(|stored| stored.account == identity.account.account);
            identity.account.tier = stored.and_then(|stored| stored.tier);
        }

        // A record that stays as it is need not fit today's policy. So any export can be imported.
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

        let respelled =
            as_sent.map(|hash| (identity.api.clone(), identity.attribute.clone(), hash));
        let identity_effect = self.plan_put(identity);
        let was_respelled = match respelled {
            Some((api, attribute, hash)) => self.remove(api, attribute, hash),
            None => false,
        };
        let has_new_tier = match tier_record {
            Some(record) => self.plan_put(record) != RowEffect::Unchanged,
            None => false,
        };

        let is_changed = was_respelled || (identity_effect == RowEffect::Unchanged && has_new_tier);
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

    /// Whether an identity comes without a tier, and its account has one. A tier that is stored
    /// with the identity does not count then.
    fn inherits_account_tier(&self, Identity { api, account, .. }: &Identity) -> bool {
        let accounts = self.loaded.policy.identity_hasher(api, ACCOUNT);
        account.tier.is_none()
            && self.loaded.identities.find(&accounts, account.account.as_bytes()).is_some()
    }

    fn remove_identity(&mut self, identity: HashedIdentity) -> RowReport {
        let HashedIdentity { api, attribute, canonical, as_sent } = identity;
        let id = self.record_id(&api, &attribute, &canonical);
        let planned = self.changes.len();

        let mut effect = RowEffect::Absent;
        for hash in [canonical.clone()].into_iter().chain(as_sent) {
            if self.remove(api.clone(), attribute.clone(), hash) {
                effect = RowEffect::Removed;
            }
        }

        if self.mode == PlanMode::All && self.changes.len() == planned {
            self.push(OperatorChange::RemoveIdentity { api, attribute, value: canonical }, 0);
        }
        RowReport { id, account_id: None, effect, warning: None }
    }

    /// Plans the removal of one record. Returns whether it existed before all rows.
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
