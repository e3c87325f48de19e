//! The changes that operators make at run time, and their results. Changes are persisted, and
//! replicated in a cluster.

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

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorChange {
    /// Replaces any override for the same limit, key and layer.
    SetOverride(OverrideRecord),
    RemoveOverride {
        api: String,
        /// The limit's name at the time that the override was set.
        limit: String,
        /// Sorted by attribute. `None` means all keys.
        key: Option<Vec<(String, String)>>,
        /// Self-reported by the operator.
        author: String,
        /// See [`OverrideRecord::layer`].
        layer: u8,
    },
    PutIdentity(Identity),
    RemoveIdentity {
        api: Box<str>,
        attribute: Box<str>,
        /// The hash of the identity's value.
        value: Box<[u8]>,
    },
    SetCounters(SetCounters),
    /// Replaces any principal with the same name.
    PutPrincipal(Principal),
    RemovePrincipal(Box<str>),
    /// Changes to overrides, identities and accounts, applied atomically. Requires data format 4.
    Batch(Vec<Self>),
    /// Grants, revokes or deletes prepaid credits. Requires data format 6.
    Credits(CreditChanges),
}

/// Changes to prepaid credits, each of which succeeds or fails independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreditChanges {
    /// When the changes were made, in seconds of calendar time. A cluster uses the time of the log
    /// entry instead.
    pub at: u32,
    /// At most [`CreditChanges::MAX`].
    pub changes: Vec<CreditChange>,
}

impl CreditChanges {
    pub const MAX: usize = 1024;
}

/// The maximum [weight](OperatorChange::weight) of a batch with more than one change. Checks wait
/// while a cluster applies a batch, which takes a millisecond or two.
const BATCH_WEIGHT_MAX: usize = 96 << 10;

/// The weight of one identity or counter, excluding its strings.
const ENTRY_WEIGHT: usize = 160;

/// The weight of one override, excluding its strings and counters.
const OVERRIDE_WEIGHT: usize = 512;

/// The weight of one attribute in a removed override's key, excluding its strings.
const ATTRIBUTE_WEIGHT: usize = 8;

/// Groups changes, each paired with its weight, into batches of bounded weight, in order.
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
    /// Returns whether this contains a credit change that release 0.4.0 cannot read.
    pub fn has_format_7_credit_changes(&self) -> bool {
        let Self::Credits(credits) = self else { return false };
        credits.changes.iter().any(CreditChange::needs_format_7)
    }

    /// Estimates the size and work of a change that affects `counters` counters, for [`batches`].
    ///
    /// The weight exceeds the change's size in bytes. A change to anything but an override or an
    /// identity weighs as much as a full batch.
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

    /// Returns whether this sets or removes an account's tier or another of its attributes.
    pub fn is_account_change(&self) -> bool {
        let (Self::PutIdentity(Identity { attribute, .. })
        | Self::RemoveIdentity { attribute, .. }) = self
        else {
            return false;
        };
        is_account_record(attribute)
    }

    /// Returns the changes in a batch, or else this change alone.
    pub fn parts(&self) -> &[Self] {
        if let Self::Batch(changes) = self { changes } else { core::slice::from_ref(self) }
    }

    /// Returns whether this stores a principal with the bit for `permission`. A permission that is
    /// only implied by `admin` does not count.
    pub fn grants_permission(&self, permission: Permissions) -> bool {
        matches!(self, Self::PutPrincipal(principal) if principal.permissions.without_implied().contains(permission))
    }

    /// Returns whether this sets an override or a counter for a calendar quarter or year.
    pub fn has_long_period(&self) -> bool {
        self.parts().iter().any(|part| match part {
            Self::SetOverride(record) => record.has_long_period(),
            Self::SetCounters(set) => {
                set.counters.iter().any(|counter| counter.quota.has_long_period())
            }
            _ => false,
        })
    }

    pub fn sets_allow_override(&self) -> bool {
        self.parts()
            .iter()
            .any(|part| matches!(part, Self::SetOverride(record) if record.is_allow()))
    }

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

/// The records that must be restored after a restart, and sent to a node that joins.
#[derive(Clone, Debug, Default)]
pub struct OperatorRecords {
    pub overrides: OverrideRecords,
    /// Also holds the tiers and attributes of accounts.
    pub identities: Identities,
    pub principals: Principals,
}

impl OperatorRecords {
    /// Reapplies a change that was accepted earlier, without validating it again. Counters and
    /// credits are stored elsewhere, so changes to them are ignored.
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

    /// Returns the changes that rebuild these records when replayed. Overrides and identities after
    /// the first [`FORMAT_3_OVERRIDES_MAX`] are batched, which halves their size.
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

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeResult {
    /// The override's [`OverrideRecord::counter_count`].
    OverrideSet(usize),
    /// Whether the override existed.
    OverrideRemoved(bool),
    IdentityPut {
        api: Box<str>,
        /// The account that the identity previously belonged to.
        before: Option<Account>,
    },
    IdentityRemoved {
        api: Box<str>,
        /// `None` if the identity was not recorded.
        removed: Option<Account>,
    },
    /// The principal that was replaced, if any.
    PrincipalPut(Option<Principal>),
    /// `None` if the principal did not exist.
    PrincipalRemoved(Option<Principal>),
    Batch(Vec<Self>),
    /// The version of the policy that is now active.
    Policy(u64),
    Credits(Vec<Result<CreditChangeOutcome, CreditChangeError>>),
}

impl ChangeResult {
    pub fn has_changed_overrides(&self) -> bool {
        match self {
            Self::Batch(results) => results.iter().any(Self::has_changed_overrides),
            _ => matches!(self, Self::OverrideSet(_) | Self::OverrideRemoved(true)),
        }
    }
}

/// A change that sets several counters to the same usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetCounters {
    pub now: Now,
    pub used: u64,
    /// The idempotency key, if the client may retry.
    pub id: Option<RequestId>,
    pub counters: Vec<SetCounter>,
}

/// A counter to set, with the quota that it had when the change was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetCounter {
    pub key: Key,
    pub quota: Quota,
    /// Empty for an inline limit.
    pub api: Box<str>,
    pub limit: Box<str>,
    pub window: Box<str>,
}

impl SetCounter {
    /// Returns `None` if the charge has no counter.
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

    /// Returns a zero-cost charge that addresses the counter under `policy`. If the policy no
    /// longer has the limit, the counter is treated as an inline limit's, as it is in snapshots.
    pub fn to_charge(&self, policy: &Policy) -> Charge {
        let is_same = |limit: &&LimitInfo| {
            (limit.kind, &*limit.api, &*limit.name, &*limit.window)
                == (self.quota.kind(), &*self.api, &*self.limit, &*self.window)
        };
        let limit = policy.limits().iter().find(is_same).map_or(LimitId::INLINE, |limit| limit.id);
        Charge::new(self.key, self.quota, 0, limit)
    }
}
