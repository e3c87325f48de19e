//! Changes that operators make while a policy is in force: overrides, identities, and counters set
//! to a value. They are saved, and a cluster replicates them.

use crate::engine::charge::{Charge, LimitId};
use crate::engine::key::{Key, Seed};
use crate::engine::kinds::CounterStorage;
use crate::engine::quota::Quota;
use crate::engine::session::RequestId;
use crate::engine::time::{Now, UtcTime};

use super::compile::overrides::OverrideText;
use super::compiled::Policy;
use super::principals::{Principal, Principals};
use super::runtime::identities::{Account, Identities, Identity, IdentityHasher, is_hash};
use super::runtime::overrides::Overrides;
use super::text::words::Mode;

/// A change that an operator made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorChange {
    /// An override was set. It replaces the one for the same limit and key.
    SetOverride(OverrideRecord),
    /// The override for this limit and key was removed.
    RemoveOverride {
        /// Name of the API.
        api: String,
        /// Name of the limit, as it was when the override was set.
        limit: String,
        /// The key, sorted by name. `None` is every key.
        key: Option<Vec<(String, String)>>,
        /// Who removed it, as the operator says.
        who: String,
    },
    /// The account of an identity was recorded.
    PutIdentity(Identity),
    /// An identity was removed.
    RemoveIdentity {
        /// Name of the API.
        api: Box<str>,
        /// The attribute.
        attribute: Box<str>,
        /// The hash of its value.
        value: Box<[u8]>,
    },
    /// The usage of counters was set.
    SetCounters(SetCounters),
    /// A principal was added, or replaced the one with its name.
    PutPrincipal(Principal),
    /// The principal with this name was removed.
    RemovePrincipal(Box<str>),
}

impl OperatorChange {
    /// Converts a change of data format 2, which has the value of an identity in place of its hash.
    #[must_use]
    pub fn with_hashed_identity(mut self, seed: &Seed) -> Self {
        if let Self::PutIdentity(Identity { api, attribute, value, .. })
        | Self::RemoveIdentity { api, attribute, value } = &mut self
            && !is_hash(value)
        {
            *value = IdentityHasher::new(seed, api, attribute).hash(value).into();
        }
        self
    }
}

/// What operators have recorded. A restart, or a node that joins, must know it again.
#[derive(Clone, Debug, Default)]
pub struct OperatorRecords {
    /// All overrides. The latest is last.
    pub overrides: Vec<OverrideRecord>,
    /// All identities.
    pub identities: Identities,
    /// All principals.
    pub principals: Principals,
}

impl OperatorRecords {
    /// Records a change that was in force before. It must be valid, and is not checked again.
    /// Counters are not recorded here.
    pub fn replay(&mut self, change: OperatorChange) {
        match change {
            OperatorChange::SetOverride(record) => {
                self.forget_override(&record.api, &record.limit, record.key.as_deref());
                self.overrides.push(record);
            }
            OperatorChange::RemoveOverride { api, limit, key, .. } => {
                self.forget_override(&api, &limit, key.as_deref());
            }
            // This cannot exceed the maximum, because all of them were in force together.
            OperatorChange::PutIdentity(identity) => _ = self.identities.put(identity),
            OperatorChange::RemoveIdentity { value, .. } => _ = self.identities.remove(&value),
            OperatorChange::PutPrincipal(principal) => _ = self.principals.put(principal),
            OperatorChange::RemovePrincipal(name) => _ = self.principals.remove(&name),
            OperatorChange::SetCounters(_) => {}
        }
    }

    fn forget_override(&mut self, api: &str, limit: &str, key: Option<&[(String, String)]>) {
        self.overrides.retain(|other| !other.is_for(api, limit, key));
    }

    /// The changes that lead to these records.
    pub fn changes(&self) -> impl Iterator<Item = OperatorChange> {
        let overrides = self.overrides.iter().cloned().map(OperatorChange::SetOverride);
        let identities = self.identities.iter().cloned().map(OperatorChange::PutIdentity);
        let principals = self.principals.iter().cloned().map(OperatorChange::PutPrincipal);
        overrides.chain(identities).chain(principals)
    }
}

/// The result of a change, for whoever made it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeResult {
    /// An override is in force, on this number of counters' limits.
    OverrideSet(usize),
    /// Whether there was an override to remove.
    OverrideRemoved(bool),
    /// An identity is recorded.
    IdentityPut {
        /// Name of the API.
        api: Box<str>,
        /// The account that it belonged to before.
        before: Option<Account>,
    },
    /// An identity is removed.
    IdentityRemoved {
        /// Name of the API.
        api: Box<str>,
        /// The account that it belonged to. `None`: it was not recorded.
        removed: Option<Account>,
    },
    /// A principal is recorded. It replaced this one.
    PrincipalPut(Option<Principal>),
    /// This principal was removed. `None`: there was none.
    PrincipalRemoved(Option<Principal>),
    /// The policy with this version is in force.
    Policy(u64),
}

/// Counters that were set to the same usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetCounters {
    /// When they were set.
    pub now: Now,
    /// The units that they had used from then on.
    pub used: u64,
    /// The id of the request, if the client may send it again.
    pub id: Option<RequestId>,
    /// The counters.
    pub counters: Vec<SetCounter>,
}

/// A counter that was set, with the quota that it had then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetCounter {
    /// The counter's key.
    pub key: Key,
    /// The quota by which it was set.
    pub quota: Quota,
    /// Name of the limit's API. Empty if the caller brought the limit.
    pub api: Box<str>,
    /// Name of the limit.
    pub limit: Box<str>,
    /// Name of the window.
    pub window: Box<str>,
}

impl SetCounter {
    /// The counter of a charge, with the names that `policy` gives to its limit. `None` for a
    /// charge without a counter.
    pub fn of(charge: &Charge, policy: &Policy) -> Option<Self> {
        if charge.quota.storage() == CounterStorage::None {
            return None;
        }
        let named = policy.limit(charge.limit);
        let name = |of: fn(&super::LimitInfo) -> &str| named.map(of).unwrap_or_default().into();
        Some(Self {
            key: charge.key,
            quota: charge.quota,
            api: name(|limit| &limit.api),
            limit: name(|limit| &limit.name),
            window: name(|limit| &limit.window),
        })
    }

    /// A charge that finds the counter under `policy`. If the policy does not have the limit any
    /// more, the counter is kept with those of limits that callers bring, as in snapshots.
    pub fn charge(&self, policy: &Policy) -> Charge {
        let is_same = |limit: &&super::LimitInfo| {
            (limit.kind, &*limit.api, &*limit.name, &*limit.window)
                == (self.quota.kind(), &*self.api, &*self.limit, &*self.window)
        };
        let limit = policy.limits().iter().find(is_same).map_or(LimitId::INLINE, |limit| limit.id);
        Charge::new(self.key, self.quota, 0, limit)
    }
}

/// An override as an operator set it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverrideRecord {
    /// Name of the API.
    pub api: String,
    /// Name of the limit, or of one of its windows. `*` is every limit of the API.
    pub limit: String,
    /// The key: a value for each entry of the limit's `per`, sorted by name. `None` is every key.
    pub key: Option<Vec<(String, String)>>,
    /// The new quota, written as in a policy.
    pub quota: Option<String>,
    /// The new mode.
    pub mode: Option<Mode>,
    /// When the override ends by itself.
    pub until: Option<UtcTime>,
    /// When it was set.
    pub set_at: UtcTime,
    /// Who set it, as the operator says.
    pub who: String,
    /// Why it was set.
    pub reason: String,
}

impl OverrideRecord {
    /// Compiles the override for a policy, and adds it: see [`Overrides::add`].
    ///
    /// # Errors
    /// What is wrong with the override, in words.
    pub fn add_to(&self, overrides: &mut Overrides, policy: &Policy) -> Result<usize, String> {
        let key: Option<Vec<(&str, &[u8])>> = self
            .key
            .as_ref()
            .map(|key| key.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect());
        let text = OverrideText {
            api: &self.api,
            limit: &self.limit,
            key: key.as_deref(),
            quota: self.quota.as_deref(),
            mode: self.mode,
            until: self.until,
        };
        overrides.add(policy, &text)
    }

    /// Whether it is for this limit and key.
    pub fn is_for(&self, api: &str, limit: &str, key: Option<&[(String, String)]>) -> bool {
        self.api == api && self.limit == limit && self.key.as_deref() == key
    }

    /// The key in words, for people.
    pub fn whom(&self) -> String {
        let Some(key) = &self.key else { return "*".to_owned() };
        let parts: Vec<String> =
            key.iter().map(|(name, value)| format!("{name}={value}")).collect();
        parts.join(" ")
    }
}
