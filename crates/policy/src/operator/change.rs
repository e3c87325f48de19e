//! Changes that operators make while a policy is in force: overrides, identities, and counters set
//! to a value. They are saved, and a cluster replicates them.

use tollkeeper_engine::billing::credits::{CreditChange, CreditChangeError, CreditChangeOutcome};
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::Now;

use crate::compiled::{LimitInfo, Policy};
use crate::maxima::FORMAT_3_OVERRIDES_MAX;
use crate::runtime::identities::{Account, Identities, Identity, is_account_record};

use super::override_records::{OverrideRecord, OverrideRecords, layer_id, override_id};
use super::principals::{Permissions, Principal, Principals};

/// A change that an operator made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorChange {
    /// An override was set. It replaces the one for the same limit and key in its layer.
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
        author: String,
        /// See [`OverrideRecord::layer`].
        layer: u8,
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
    /// Changes of overrides, identities and accounts, all or none. It needs format 4.
    Batch(Vec<Self>),
    /// Prepaid credits were granted, revoked or given up. It needs format 6.
    Credits(CreditChanges),
}

/// Orders for prepaid credits. Each has its own outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreditChanges {
    /// The second of the calendar in which they were made. A cluster uses that of their entry.
    pub at: u32,
    /// At most [`CreditChanges::MAX`].
    pub changes: Vec<CreditChange>,
}

impl CreditChanges {
    /// The most orders of one change.
    pub const MAX: usize = 1024;
}

/// The most [weight](OperatorChange::weight) of a batch with several changes. Checks wait while a
/// cluster applies one, which takes a millisecond or two.
const BATCH_WEIGHT_MAX: usize = 96 << 10;

/// The weight of one identity or one counter, without its texts.
const ENTRY_WEIGHT: usize = 160;

/// The weight of one override, without its texts and counters.
const OVERRIDE_WEIGHT: usize = 512;

/// The weight of one attribute in the key of a removed override, without its texts.
const ATTRIBUTE_WEIGHT: usize = 8;

/// Joins changes, each with its weight, to batches in the same order.
pub fn batches(
    changes: impl IntoIterator<Item = (OperatorChange, usize)>,
) -> impl Iterator<Item = Vec<OperatorChange>> {
    let mut changes = changes.into_iter().peekable();
    core::iter::from_fn(move || {
        let (first, mut total) = changes.next()?;
        let mut batch = vec![first];
        while let Some((next, weight)) =
            changes.next_if(|(_, weight)| total + weight <= BATCH_WEIGHT_MAX)
        {
            total += weight;
            batch.push(next);
        }
        Some(batch)
    })
}

impl OperatorChange {
    /// Whether it has an order for credits that 0.4.0 cannot read.
    pub fn has_format_7_credit_changes(&self) -> bool {
        let Self::Credits(credits) = self else { return false };
        credits.changes.iter().any(CreditChange::needs_format_7)
    }

    /// An estimate of the size and work of a change that concerns so many counters, by which
    /// [`batches`] are cut. It exceeds the bytes of the change: an identity weighs 160 plus its
    /// texts. A change of anything but an override or an identity weighs as much as a whole batch.
    pub fn weight(&self, counters: usize) -> usize {
        let base = match self {
            Self::SetOverride(record) => OVERRIDE_WEIGHT + record.text_bytes(),
            Self::RemoveOverride { api, limit, key, author, .. } => {
                let key = key
                    .iter()
                    .flatten()
                    .map(|(name, value)| ATTRIBUTE_WEIGHT + name.len() + value.len());
                OVERRIDE_WEIGHT + api.len() + limit.len() + author.len() + key.sum::<usize>()
            }
            Self::PutIdentity(Identity { api, attribute, account, .. }) => {
                ENTRY_WEIGHT + api.len() + attribute.len() + account.account.len()
            }
            Self::RemoveIdentity { api, attribute, .. } => {
                ENTRY_WEIGHT + api.len() + attribute.len()
            }
            _ => BATCH_WEIGHT_MAX,
        };
        base + ENTRY_WEIGHT * counters
    }

    /// Whether it sets or removes the tier or another attribute of an account.
    pub fn is_account_change(&self) -> bool {
        let (Self::PutIdentity(Identity { attribute, .. })
        | Self::RemoveIdentity { attribute, .. }) = self
        else {
            return false;
        };
        is_account_record(attribute)
    }

    /// The changes of a batch, or else this one.
    pub fn parts(&self) -> &[Self] {
        if let Self::Batch(changes) = self { changes } else { core::slice::from_ref(self) }
    }

    /// Whether it stores a principal with the bit of this right.
    pub fn grants_permission(&self, right: Permissions) -> bool {
        matches!(self, Self::PutPrincipal(principal) if principal.permissions.without_implied().contains(right))
    }

    /// Whether it sets an override or a counter for a calendar quarter or year.
    pub fn has_long_period(&self) -> bool {
        self.parts().iter().any(|part| match part {
            Self::SetOverride(record) => record.has_long_period(),
            Self::SetCounters(set) => {
                set.counters.iter().any(|counter| counter.quota.has_long_period())
            }
            _ => false,
        })
    }

    /// Whether it sets or removes an override that is on top.
    pub fn is_stacked_override(&self) -> bool {
        self.parts().iter().any(|part| {
            matches!(
                part,
                Self::SetOverride(OverrideRecord { layer: 1.., .. })
                    | Self::RemoveOverride { layer: 1.., .. }
            )
        })
    }
}

/// What operators have recorded. A restart, or a node that joins, must know it again.
#[derive(Clone, Debug, Default)]
pub struct OperatorRecords {
    /// All overrides.
    pub overrides: OverrideRecords,
    /// All identities, and the tiers of accounts.
    pub identities: Identities,
    /// All principals.
    pub principals: Principals,
}

impl OperatorRecords {
    /// Records a change that was in force before. It must be valid, and is not checked again.
    /// Counters and credits are not recorded here.
    pub fn replay(&mut self, change: OperatorChange) {
        match change {
            OperatorChange::SetOverride(record) => _ = self.overrides.put(&record),
            OperatorChange::RemoveOverride { api, limit, key, layer, .. } => {
                self.overrides.remove(layer_id(override_id(&api, &limit, key.as_deref()), layer));
            }
            OperatorChange::PutIdentity(identity) => self.identities.put(&identity),
            OperatorChange::RemoveIdentity { api, attribute, value } => {
                self.identities.remove(&api, &attribute, &value);
            }
            OperatorChange::Batch(changes) => {
                for change in changes {
                    self.replay(change);
                }
            }
            OperatorChange::PutPrincipal(principal) => _ = self.principals.put(principal),
            OperatorChange::RemovePrincipal(name) => _ = self.principals.remove(&name),
            OperatorChange::SetCounters(_) | OperatorChange::Credits(_) => {}
        }
    }

    /// The changes that lead to these records. Many come in batches, which take half the space.
    pub fn changes(&self) -> impl Iterator<Item = OperatorChange> {
        let overrides =
            self.overrides.oldest_first().map(|stored| OperatorChange::SetOverride(stored.record));
        let mut records = overrides.chain(self.identities.iter().map(OperatorChange::PutIdentity));
        let unbatched: Vec<_> = records.by_ref().take(FORMAT_3_OVERRIDES_MAX).collect();

        let weighed = records.map(|change| {
            let weight = change.weight(0);
            (change, weight)
        });

        let principals = self.principals.iter().cloned().map(OperatorChange::PutPrincipal);
        unbatched.into_iter().chain(batches(weighed).map(OperatorChange::Batch)).chain(principals)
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
    /// The result of each change of a batch.
    Batch(Vec<Self>),
    /// The policy with this version is in force.
    Policy(u64),
    /// The outcome of each order for credits.
    Credits(Vec<Result<CreditChangeOutcome, CreditChangeError>>),
}

impl ChangeResult {
    /// Whether an override was set or removed.
    pub fn has_changed_overrides(&self) -> bool {
        match self {
            Self::Batch(results) => results.iter().any(Self::has_changed_overrides),
            _ => matches!(self, Self::OverrideSet(_) | Self::OverrideRemoved(true)),
        }
    }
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
    pub fn from_charge(charge: &Charge, policy: &Policy) -> Option<Self> {
        if charge.quota.storage() == CounterStorage::None {
            return None;
        }

        let named = policy.limit(charge.limit);
        let name = |field: fn(&LimitInfo) -> &str| named.map(field).unwrap_or_default().into();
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
    pub fn to_charge(&self, policy: &Policy) -> Charge {
        let is_same = |limit: &&LimitInfo| {
            (limit.kind, &*limit.api, &*limit.name, &*limit.window)
                == (self.quota.kind(), &*self.api, &*self.limit, &*self.window)
        };
        let limit = policy.limits().iter().find(is_same).map_or(LimitId::INLINE, |limit| limit.id);
        Charge::new(self.key, self.quota, 0, limit)
    }
}
