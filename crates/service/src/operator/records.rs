//! Applies operator changes to this node's overrides, identities, principals and credits.
//!
//! A standalone node applies a change directly. In a cluster, every node applies each committed
//! change, so the result must be deterministic.
//!
//! A change to records modifies a copy of the [`LoadedPolicy`] and then publishes the copy, so a
//! check sees all of the change or none of it. The copy shares the unchanged records, so a change
//! holds the lock only briefly. [`Records::restore`] indexes all overrides under the lock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::credits::CreditChangeOutcome;
use tollkeeper_policy::maxima::PRINCIPALS_MAX;
use tollkeeper_policy::{
    ACCOUNT, Account, ChangeResult, CreditChanges, Identities, OperatorChange, OperatorRecords,
    OverrideError, OverrideIndex, Policy, Principal, PrincipalError, Principals, account_attribute,
    layer_id, override_id,
};

use crate::{Core, LoadedPolicy, NodeError};

use super::OperatorContext;
use super::change_queue::{ChangeBatch, ChangeQueue, NoCapacity, PendingSave};
use super::growth::CapacityError;
use super::legacy::needs_batch;
use super::record_rules::{RecordError, check_identity, check_override, find_api};
use super::rows::{ROWS_MAX, RowError};

/// Bounds the work, in counters, that one step of removing expired overrides does under the lock.
const EXPIRED_PER_STEP: usize = 256;

const STEPS_MAX: usize = 200;
/// Lets other changes take the lock between steps.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// A consistent view of the records and the queued changes that they already include.
pub struct OperatorState {
    pub records: OperatorRecords,
    pub unsaved: ChangeBatch,
}

pub(super) type AppliedChange = (ChangeResult, PendingSave);

/// The reason why a change was refused. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Invalid(#[from] InvalidChange),
    #[error(transparent)]
    TooMany(#[from] CapacityError),
    #[error(transparent)]
    DiskFull(NoCapacity),
}

/// The reason why a change is invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidChange {
    #[error(transparent)]
    Row(RowError),
    #[error("a batch may have at most {ROWS_MAX} rows, but has {0}")]
    TooManyRows(usize),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Override(#[from] OverrideError),
    #[error("counters cannot be set here; send a request that sets them")]
    SetsCounters,
    #[error("a batch may change only overrides, identities and accounts")]
    NotForBatches,
    #[error(transparent)]
    Principal(PrincipalError),
    #[error("`{owner}` already has this token; choose another")]
    TokenTaken { owner: Box<str> },
    #[error(
        "at least one principal must keep the `admin` permission, or principals could no longer \
         be changed: add a principal with `--rights all` first"
    )]
    NoAdminLeft,
    #[error("a new policy has removed the prepaid limit")]
    PrepaidLimitRemoved,
    #[error("this change is valid only in a batch")]
    NeedsBatch,
    #[error(transparent)]
    RefusedByCluster(NodeError),
}

impl From<NoCapacity> for ChangeError {
    fn from(no_capacity: NoCapacity) -> Self {
        match no_capacity {
            NoCapacity::QueueFull => Self::TooMany(CapacityError::Queue(no_capacity)),
            NoCapacity::DiskFull => Self::DiskFull(no_capacity),
        }
    }
}

/// A handle for reading and changing this node's records. To change the records on all nodes, use a
/// [`Submitter`](crate::operator::Submitter).
#[derive(Clone, Copy)]
pub struct Records<'a> {
    pub(super) core: &'a Core,
    pub(super) operator: &'a OperatorContext,
    pub(super) change_queue: &'a ChangeQueue,
}

impl Records<'_> {
    /// Applies `change` on this node only, and queues it to be saved. After an error, nothing has
    /// changed.
    ///
    /// The caller must have checked the capacity with
    /// [`admit_records`](crate::operator::Submitter::admit_records).
    pub fn apply_change(self, change: OperatorChange) -> Result<AppliedChange, ChangeError> {
        match change {
            OperatorChange::PutPrincipal(principal) => self.put_principal(principal),
            OperatorChange::RemovePrincipal(name) => self.remove_principal(name),
            OperatorChange::Credits(credit_changes) => self.apply_credit_changes(credit_changes),
            change => self.change_records(change),
        }
    }

    fn change_records(self, mut change: OperatorChange) -> Result<AppliedChange, ChangeError> {
        let _guard = self.operator.lock();
        let loaded = self.core.policy.load_full();

        let mut changed = loaded.copy();
        let mut overrides = None;
        let mut apply = |change: &mut OperatorChange| {
            change_record(&loaded, &mut changed.identities, &mut overrides, change)
        };
        let result = match &mut change {
            OperatorChange::Batch(changes) => {
                ChangeResult::Batch(changes.iter_mut().map(apply).collect::<Result<_, _>>()?)
            }
            change => {
                let result = apply(change)?;
                if needs_batch(&loaded, change) {
                    return Err(InvalidChange::NeedsBatch.into());
                }
                result
            }
        };
        if let ChangeResult::OverrideRemoved(false)
        | ChangeResult::IdentityRemoved { removed: None, .. } = result
        {
            return Ok((result, PendingSave::default()));
        }

        self.change_queue.check_capacity()?;
        if let Some(overrides) = overrides {
            changed.set_overrides(overrides);
        }
        self.record_new_identities(&result);
        self.core.policy.store(Arc::new(changed));
        Ok((result, self.change_queue.push(change)))
    }

    /// Tells the usage totals which APIs have gained an identity.
    fn record_new_identities(self, result: &ChangeResult) {
        let results = match result {
            ChangeResult::Batch(results) => results.as_slice(),
            single => std::slice::from_ref(single),
        };

        let mut apis = BTreeSet::new();
        for result in results {
            if let ChangeResult::IdentityPut { api, before: None } = result {
                apis.insert(api);
            }
        }
        for api in apis {
            self.core.state.apply_billing(BillingCommand::RecordIdentity { api });
        }
    }

    /// Replaces all records, without saving them. Overrides that do not match the policy are kept,
    /// but have no effect.
    pub fn restore(self, records: OperatorRecords) {
        let OperatorRecords { overrides, identities, principals } = records;
        let _guard = self.operator.lock();
        let mut changed = self.core.policy.load().copy();
        changed.set_overrides(OverrideIndex::new(&overrides, &changed.policy));
        changed.identities = identities;
        changed.principals = Arc::new(principals);
        self.core.policy.store(Arc::new(changed));
    }

    /// Drains the change queue and captures the records under one lock.
    ///
    /// The caller must save both together, because the writer thread will not see the drained
    /// changes. Use [`Self::current`] to only read the records.
    pub fn drain_for_saving(self) -> OperatorState {
        let _guard = self.operator.lock();
        let unsaved = self.change_queue.lock().map(|mut lock| lock.drain()).unwrap_or_default();
        OperatorState { records: self.current(), unsaved }
    }

    /// Returns a cheap copy of the records, which shares their data.
    pub fn current(self) -> OperatorRecords {
        let loaded = self.core.policy.load();
        let overrides = loaded.overrides().records().clone();
        let principals = Principals::clone(&loaded.principals);
        OperatorRecords { overrides, identities: loaded.identities.clone(), principals }
    }

    /// Removes expired overrides, which checks and listings already ignore, in short steps. A large
    /// number may need several calls.
    pub async fn remove_expired_overrides(self) {
        for _ in 0..STEPS_MAX {
            if !self.remove_some_expired() {
                return;
            }
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }

    /// Runs one step. Returns `false` if no override had expired.
    pub(super) fn remove_some_expired(self) -> bool {
        let now = self.core.now().utc;
        if self.core.policy.load().overrides().records().expired(now).next().is_none() {
            return false;
        }

        let _guard = self.operator.lock();
        let loaded = self.core.policy.load_full();
        let mut overrides = loaded.overrides().clone();
        let mut work = 0;
        for id in loaded.overrides().records().expired(now) {
            // An override without counters counts as 1, so that the step stays bounded.
            work += overrides.remove(id, &loaded.policy).unwrap_or_default().max(1);
            if work >= EXPIRED_PER_STEP {
                break;
            }
        }

        let mut changed = loaded.copy();
        changed.set_overrides(overrides);
        self.core.policy.store(Arc::new(changed));
        true
    }

    fn put_principal(self, principal: Principal) -> Result<AppliedChange, ChangeError> {
        let _guard = self.operator.lock();
        let loaded = self.core.policy.load_full();
        principal.validate().map_err(InvalidChange::Principal)?;
        for api in &principal.apis {
            find_api(&loaded.policy, api).map_err(InvalidChange::Record)?;
        }

        let mut principals = Principals::clone(&loaded.principals);
        let token_owner =
            principal.token.as_ref().and_then(|token| principals.find_by_token(token));
        if let Some(other) = token_owner.filter(|other| other.name != principal.name) {
            return Err(InvalidChange::TokenTaken { owner: other.name.clone() }.into());
        }

        let before = principals.put(principal.clone());
        if principals.iter().len() > PRINCIPALS_MAX {
            return Err(CapacityError::Principals.into());
        }

        let save = self.replace_principals(principals, OperatorChange::PutPrincipal(principal))?;
        Ok((ChangeResult::PrincipalPut(before), save))
    }

    fn remove_principal(self, name: Box<str>) -> Result<AppliedChange, ChangeError> {
        let _guard = self.operator.lock();
        let mut principals = Principals::clone(&self.core.policy.load().principals);
        let Some(removed) = principals.remove(&name) else {
            return Ok((ChangeResult::PrincipalRemoved(None), PendingSave::default()));
        };
        let save = self.replace_principals(principals, OperatorChange::RemovePrincipal(name))?;
        Ok((ChangeResult::PrincipalRemoved(Some(removed)), save))
    }

    /// Publishes `principals` and queues `change`. The caller must hold the operator lock.
    fn replace_principals(
        self,
        principals: Principals,
        change: OperatorChange,
    ) -> Result<PendingSave, ChangeError> {
        // Removing the last principal is allowed. The ports then admit clients as they did before
        // the first principal was added.
        if !principals.is_empty() && !principals.have_admin() {
            return Err(InvalidChange::NoAdminLeft.into());
        }

        self.change_queue.check_capacity()?;
        let mut changed = self.core.policy.load().copy();
        changed.principals = Arc::new(principals);
        self.core.policy.store(Arc::new(changed));
        Ok(self.change_queue.push(change))
    }

    fn apply_credit_changes(self, change: CreditChanges) -> Result<AppliedChange, ChangeError> {
        let CreditChanges { at, mut changes } = change;
        let _guard = self.operator.lock();
        let loaded = self.core.policy.load_full();
        let prepaid = loaded.policy.prepaid_by_series();
        if changes.iter().any(|credit_change| !prepaid.contains_key(&credit_change.series())) {
            return Err(InvalidChange::PrepaidLimitRemoved.into());
        }
        self.change_queue.check_capacity()?;

        // Under this lock, a snapshot has both the credit changes and their sequence number, or
        // neither.
        let queue = self.change_queue.lock();
        let mut credits = self.core.state.credits_mut();
        // Collect earlier events first, so that only the events from this change are filtered
        // below.
        self.operator.low_balances.collect(&mut credits);
        let mut outcomes = Vec::with_capacity(changes.len());
        changes.retain(|credit_change| {
            let outcome = credits.apply(credit_change, at);
            outcomes.push(outcome);
            matches!(outcome, Ok(CreditChangeOutcome::Applied | CreditChangeOutcome::UnknownId))
        });
        self.operator
            .low_balances
            .collect_still_low(&mut credits, &loaded.policy.low_balance_thresholds());
        drop(credits);

        // Queue the change even if it is empty. A retry must wait for the disk too, because the
        // first attempt may not be durable yet.
        let change = OperatorChange::Credits(CreditChanges { at, changes });
        let saved = queue.map(|mut queue| queue.push(change)).unwrap_or_default();
        Ok((ChangeResult::Credits(outcomes), saved))
    }
}

/// Applies one change to `identities` or `overrides`. `overrides` is cloned from `loaded` on first
/// use. After an error, the caller must discard both copies.
fn change_record(
    loaded: &LoadedPolicy,
    identities: &mut Identities,
    overrides: &mut Option<OverrideIndex>,
    change: &mut OperatorChange,
) -> Result<ChangeResult, InvalidChange> {
    let policy = &*loaded.policy;
    let copy = || loaded.overrides().clone();

    Ok(match change {
        OperatorChange::SetOverride(record) => {
            if let Some(key) = &mut record.key {
                key.sort_unstable();
            }
            check_override(record)?;
            ChangeResult::OverrideSet(overrides.get_or_insert_with(copy).set(record, policy)?)
        }
        OperatorChange::RemoveOverride { api, limit, key, layer, .. } => {
            if let Some(key) = key {
                key.sort_unstable();
            }
            let id = layer_id(override_id(api, limit, key.as_deref()), *layer);
            let removed = overrides.get_or_insert_with(copy).remove(id, policy);
            ChangeResult::OverrideRemoved(removed.is_some())
        }
        OperatorChange::PutIdentity(identity) => {
            check_identity(policy, identity)?;
            let before = recorded_account(
                policy,
                identities,
                &identity.api,
                &identity.attribute,
                &identity.value,
            );
            identities.put(identity);
            ChangeResult::IdentityPut { api: identity.api.clone(), before }
        }
        OperatorChange::RemoveIdentity { api, attribute, value } => {
            let removed = recorded_account(policy, identities, api, attribute, value);
            identities.remove(api, attribute, value);
            ChangeResult::IdentityRemoved { api: api.clone(), removed }
        }
        OperatorChange::SetCounters(_) => return Err(InvalidChange::SetsCounters),
        _ => return Err(InvalidChange::NotForBatches),
    })
}

/// Returns the account that is recorded under `attribute` and `hash`, with its effective tier.
///
/// An account attribute's record, such as `account:zone`, is returned as stored, because its `tier`
/// field holds the attribute's value.
fn recorded_account(
    policy: &Policy,
    identities: &Identities,
    api: &str,
    attribute: &str,
    hash: &[u8],
) -> Option<Account> {
    let stored = identities.get(api, attribute, hash)?;
    if account_attribute(attribute).is_some() {
        return Some(stored.into());
    }
    Some(Account::from(identities.with_tier(&policy.identity_hasher(api, ACCOUNT), stored)))
}
