//! Operator changes at run time: a new policy, overrides, identities, and principals.
//!
//! Each change works on a copy of the policy in force ([`LoadedPolicy`]), and then puts the whole
//! copy in force. So a check sees the complete change or nothing of it. Changes wait for each other
//! at a lock; checks never take it. The copy shares all records that the change leaves alone, and
//! nothing walks all of them under that lock.
//!
//! - An *identity* maps a value, such as an API key, to an account. An *override* changes a limit
//!   for some keys or all.
//! - A *principal* is a client that is known by name, with its rights.
//! - All three are *records* (`OperatorRecords`). But principals have rules and functions of their
//!   own, so `change_records` and batches cover only the first two.
//! - *Numbers* are ids that names keep across policies. `Numbers` has those of limits, APIs and
//!   handles. Counters and clients use them, so all nodes must agree. `RuleNumbers` has only
//!   indexes in this process's metrics, in which nodes may differ.
//!
//! In the doc of an error, `Caller:` or `Operator:` says who must act on it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tollkeeper_engine::time::UtcTime;
use tollkeeper_policy::maxima::PRINCIPALS_MAX;
use tollkeeper_policy::{
    ACCOUNT, Account, ChangeResult, Identities, Numbers, OperatorChange, OperatorRecords,
    OutOfNumbers, OverrideError, OverrideIndex, OverrideRecords, Policy, Principal, PrincipalError,
    Principals, account_attribute, layer_id, override_id,
};

use crate::{LoadedPolicy, NodeReason, Service, cap_limits, keep_totals, lock};

use super::change_queue::{ChangeBatch, NoCapacity, PendingSave};
use super::growth::CapacityError;
use super::orphans::{OrphanedBalances, check_balances};
use super::record_rules::{
    NeedsUpgrade, RecordError, api_named, check_for_older_nodes, check_identity, check_override,
};
use super::rows::{ROWS_MAX, RowError};

/// One step removes ended overrides until they add up to this many counters.
const ENDED_PER_STEP: usize = 256;

/// The most steps of one call, and the pause after each, in which other changes get the lock.
const STEPS_MAX: usize = 200;
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// A policy with overrides that are compiled for it, ready to be put in force.
pub struct PreparedPolicy {
    policy: Policy,
    overrides: OverrideIndex,
    /// The other records, if all come from a snapshot and replace those in force.
    restored: Option<(Identities, Principals)>,
}

impl PreparedPolicy {
    /// Compiles overrides for a policy, which takes long if there are many. `numbers` should be
    /// those with which it will be put in force, or this work is repeated then.
    ///
    /// # Errors
    /// If there are no numbers left for new names.
    pub fn new(
        mut policy: Policy,
        mut numbers: Numbers,
        overrides: &OverrideRecords,
    ) -> Result<Self, OutOfNumbers> {
        numbers.assign(&mut policy)?;
        Ok(Self { overrides: OverrideIndex::new(overrides, &policy), policy, restored: None })
    }

    /// As [`PreparedPolicy::new`], with the records of a snapshot. They will replace those in
    /// force.
    ///
    /// # Errors
    /// As [`PreparedPolicy::new`].
    pub fn restoring(
        policy: Policy,
        numbers: Numbers,
        OperatorRecords { overrides, identities, principals }: OperatorRecords,
    ) -> Result<Self, OutOfNumbers> {
        let restored = Some((identities, principals));
        Ok(Self { restored, ..Self::new(policy, numbers, &overrides)? })
    }

    /// Takes other numbers. Compiled overrides name limits by number, so they may be compiled again.
    fn renumber(&mut self, numbers: &mut Numbers) -> Result<(), OutOfNumbers> {
        let prepared_ids: Vec<_> = self.policy.limits().iter().map(|limit| limit.id).collect();
        numbers.assign(&mut self.policy)?;
        if !self.policy.limits().iter().map(|limit| limit.id).eq(prepared_ids) {
            self.overrides = OverrideIndex::new(self.overrides.records(), &self.policy);
        }
        Ok(())
    }

    /// The version of the policy.
    pub fn version(&self) -> u64 {
        self.policy.version()
    }
}

/// What operators have recorded, and the changes that are not saved yet.
pub struct OperatorState {
    /// The overrides, identities and principals in force.
    pub records: OperatorRecords,
    /// The changes that waited to be saved. The records include them.
    pub unsaved: ChangeBatch,
}

/// The result of a change, and a future that resolves once it is on disk.
pub(super) type Made = (ChangeResult, PendingSave);

/// Why a change was not made.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// Caller: the change is not valid.
    #[error(transparent)]
    Invalid(#[from] InvalidChange),
    /// Operator: a maximum is reached.
    #[error(transparent)]
    TooMany(#[from] CapacityError),
    /// Operator: the node has started on a full disk.
    #[error(transparent)]
    DiskFull(NoCapacity),
}

/// Why a change is not valid. An `obstacle` comes from [`crate::Peers::obstacle_to`].
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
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
    #[error("`{owner}` has this token already; choose another")]
    TokenTaken { owner: Box<str> },
    #[error(
        "one principal must keep the right `admin`, or nobody could change principals any more: \
         add one with `--rights all` first"
    )]
    NoAdminLeft,
    #[error("a new policy has removed the prepaid limit")]
    PrepaidLimitRemoved,
    #[error(transparent)]
    NeedsUpgrade(NeedsUpgrade),
    #[error("{cause}: {obstacle}")]
    RowNeedsUpgrade { cause: NeedsUpgrade, obstacle: String },
    #[error("prepaid credits need version 0.4.0 on all nodes: {obstacle}")]
    CreditsNeedUpgrade { obstacle: String },
    #[error("{obstacle}")]
    OlderMember { obstacle: String },
    #[error(transparent)]
    RefusedByCluster(NodeReason),
}

impl From<NoCapacity> for ChangeError {
    fn from(no_capacity: NoCapacity) -> Self {
        match no_capacity {
            NoCapacity::InQueue => Self::TooMany(CapacityError::Queue(no_capacity)),
            NoCapacity::OnDisk => Self::DiskFull(no_capacity),
        }
    }
}

/// Operator: why a policy that compiles was not put in force.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    /// There are no numbers left for new names.
    #[error(transparent)]
    Numbers(#[from] OutOfNumbers),
    /// The policy has no limit for some prepaid balances.
    #[error(transparent)]
    Orphans(#[from] OrphanedBalances),
}

/// Counts of policy reloads, and the last failure.
#[derive(Debug, Default)]
pub struct Reloads {
    succeeded: AtomicU64,
    failed: AtomicU64,
    /// Why and when the last reload failed. A success clears it.
    last: Mutex<Option<(String, UtcTime)>>,
}

impl Reloads {
    /// How many reloads put a policy in force.
    pub fn succeeded(&self) -> u64 {
        self.succeeded.load(Ordering::Relaxed)
    }

    /// How many reloads failed.
    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// Counts a reload that failed, and remembers why.
    pub fn note_failure(&self, reason: String, at: UtcTime) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        *lock(&self.last) = Some((reason, at));
    }

    fn note_success(&self) {
        self.succeeded.fetch_add(1, Ordering::Relaxed);
        *lock(&self.last) = None;
    }

    /// Why and when the last reload failed. `None` if it succeeded.
    pub fn last_failure(&self) -> Option<(String, UtcTime)> {
        lock(&self.last).clone()
    }
}

/// How often to look whether a replaced policy is still in use.
const FREE_EVERY: Duration = Duration::from_millis(10);

/// Frees a replaced policy with its overrides, on a thread of its own. Otherwise the thread that
/// uses it last would do so, and let its clients wait.
fn drop_in_background(loaded: Arc<LoadedPolicy>) {
    let work = move || {
        while Arc::strong_count(&loaded) > 1 || Arc::strong_count(&loaded.policy) > 1 {
            std::thread::sleep(FREE_EVERY);
        }
    };
    // Without a thread, `loaded` is dropped here.
    let _ = std::thread::Builder::new().name("free policy".to_owned()).spawn(work);
}

impl Service {
    /// Puts another policy in force.
    ///
    /// The caller must serialise reloads: the numbers are copied before `replace` takes the lock,
    /// so two reloads at once could give one number to two names. A single node holds a lock for
    /// this in `node/applied_policy.rs`. In a cluster, the log orders the calls of `replace`.
    ///
    /// # Errors
    /// See [`ReplaceError`]. The old policy then stays in force.
    pub fn reload(&self, policy: Policy, origin: String, now: UtcTime) -> Result<(), ReplaceError> {
        self.replace(self.prepare_policy(policy, self.numbers())?, origin, now, self.numbers())
    }

    /// The slow part of [`Service::reload`], which changes no decision.
    ///
    /// # Errors
    /// As [`Service::reload`].
    pub fn prepare_policy(
        &self,
        policy: Policy,
        mut numbers: Numbers,
    ) -> Result<PreparedPolicy, OutOfNumbers> {
        let overrides = self.policy.load().overrides().records().clone();
        self.make_room(&mut numbers, &policy)?;
        let prepared = PreparedPolicy::new(policy, numbers, &overrides)?;
        self.disown_counters(&prepared.policy);
        Ok(prepared)
    }

    /// Repeats as much of [`Service::prepare_policy`] as is needed if other numbers are free now.
    ///
    /// # Errors
    /// As [`Service::reload`].
    pub fn prepare_again(
        &self,
        mut prepared: PreparedPolicy,
        mut numbers: Numbers,
    ) -> Result<PreparedPolicy, OutOfNumbers> {
        self.make_room(&mut numbers, &prepared.policy)?;
        prepared.renumber(&mut numbers)?;
        self.disown_counters(&prepared.policy);
        Ok(prepared)
    }

    /// As [`Service::reload`], but names get their numbers from `numbers`, so that all nodes of a
    /// cluster use the same ones. It compiles only the overrides that have changed since the policy
    /// was prepared.
    ///
    /// # Errors
    /// As [`Service::reload`].
    pub fn replace(
        &self,
        mut prepared: PreparedPolicy,
        origin: String,
        now: UtcTime,
        mut numbers: Numbers,
    ) -> Result<(), ReplaceError> {
        let mut state = self.operator.lock();
        // A snapshot brings its own balances and numbers.
        if prepared.restored.is_none() {
            check_balances(&self.state, &prepared.policy)?;
            self.make_room(&mut numbers, &prepared.policy)?;
        }
        prepared.renumber(&mut numbers)?;

        // Nothing fails from here on.
        let PreparedPolicy { mut policy, mut overrides, restored } = prepared;
        let before = self.policy.load_full();
        self.forget_old_limits(&policy);
        for api in numbers.new_apis(&state.numbers) {
            self.cells().restart_api(api);
        }
        for rule in state.rule_numbers.assign(&mut policy) {
            self.cells().restart(|worker| worker.rule(rule));
            self.cells().restart(|worker| worker.rule_skips(rule));
        }

        // Tell the state how many counters each limit may have, and at how many units a prepaid
        // balance is low.
        cap_limits(&self.state, &policy);
        self.state.credits().watch(policy.low_levels());

        // Start the billing totals that the policy asks for. A limit that the old policy had too
        // may have been charged before its totals begin.
        let old_names: BTreeSet<_> =
            before.policy.limits().iter().map(|limit| (&limit.api, &limit.name)).collect();
        // Tests may have moved the clock that dates charges away from `now`.
        let kept_from = if self.clock.is_for_tests() { self.now().calendar() } else { now };
        keep_totals(&self.state, &policy, kept_from, |id| {
            policy.limit(id).is_some_and(|limit| old_names.contains(&(&limit.api, &limit.name)))
        });
        state.numbers = numbers;

        let mut loaded = LoadedPolicy::new(policy, origin, now);
        if let Some((identities, principals)) = restored {
            loaded.identities = identities;
            loaded.principals = Arc::new(principals);
        } else {
            overrides.follow(before.overrides().records(), &loaded.policy);
            loaded.identities = before.identities.clone();
            loaded.principals = Arc::clone(&before.principals);
        }
        loaded.set_overrides(overrides);

        self.policy.store(Arc::new(loaded));
        self.reloads().note_success();
        drop_in_background(before);
        self.audit().policy_replaced.notify_one();
        Ok(())
    }

    /// The numbers of all limits, APIs and handles that are remembered.
    pub fn numbers(&self) -> Numbers {
        self.operator.lock().numbers.clone()
    }

    /// Makes an operator change on this node only. Returns the result, and a future that resolves
    /// once the change is on disk. The caller must have tested the capacity for it: see
    /// [`Service::admit_records`].
    ///
    /// # Errors
    /// If the change is not valid or a maximum is reached. Nothing has changed then.
    pub fn apply_change(&self, change: OperatorChange) -> Result<Made, ChangeError> {
        match change {
            OperatorChange::PutPrincipal(principal) => self.put_principal(principal),
            OperatorChange::RemovePrincipal(name) => self.remove_principal(name),
            OperatorChange::Credits(orders) => self.apply_orders(orders),
            change => self.change_records(change),
        }
    }

    /// Makes a change of overrides, identities or accounts, or a batch of them.
    fn change_records(&self, mut change: OperatorChange) -> Result<Made, ChangeError> {
        let _state = self.operator.lock();
        let loaded = self.policy.load_full();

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
                // A change outside a batch must suit older nodes too (`record_rules.rs`). It comes
                // alone, so 0 other records count towards their maxima before it.
                check_for_older_nodes(&loaded, change, 0).map_err(InvalidChange::NeedsUpgrade)?;
                result
            }
        };
        if let ChangeResult::OverrideRemoved(false)
        | ChangeResult::IdentityRemoved { removed: None, .. } = result
        {
            return Ok((result, PendingSave::default()));
        }

        self.change_queue().has_capacity()?;
        if let Some(overrides) = overrides {
            changed.set_overrides(overrides);
        }
        self.policy.store(Arc::new(changed));
        Ok((result, self.change_queue().push(change)))
    }

    /// Restores the records of an earlier run. Overrides that do not fit the policy stay in the
    /// list, but are not in force.
    pub fn restore_operator_state(&self, records: OperatorRecords) {
        let OperatorRecords { overrides, identities, principals } = records;
        let _state = self.operator.lock();
        let mut changed = self.policy.load().copy();
        changed.set_overrides(OverrideIndex::new(&overrides, &changed.policy));
        changed.identities = identities;
        changed.principals = Arc::new(principals);
        self.policy.store(Arc::new(changed));
    }

    /// Drains the queue of unsaved changes, and returns them with the records in force. The caller
    /// must save everything together, because nobody else gets these changes any more. To read the
    /// records without this effect, use `operator_records`.
    pub fn operator_state(&self) -> OperatorState {
        // The locked state prevents other changes of records in between.
        let _state = self.operator.lock();
        let unsaved = self.change_queue().lock().map(|mut lock| lock.take()).unwrap_or_default();
        OperatorState { records: self.operator_records(), unsaved }
    }

    /// The records in force. They share their data with the service.
    pub fn operator_records(&self) -> OperatorRecords {
        let loaded = self.policy.load();
        let overrides = loaded.overrides().records().clone();
        let principals = Principals::clone(&loaded.principals);
        OperatorRecords { overrides, identities: loaded.identities.clone(), principals }
    }

    /// Removes overrides that have ended, in small steps. Checks and lists ignore them already.
    pub async fn remove_expired_overrides(&self) {
        for _ in 0..STEPS_MAX {
            if !self.remove_some_expired() {
                return;
            }
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }

    /// One step of [`Service::remove_expired_overrides`]. Returns whether any override had ended.
    pub(super) fn remove_some_expired(&self) -> bool {
        let now = self.now().utc;
        if self.policy.load().overrides().records().ended(now).next().is_none() {
            return false;
        }

        let _state = self.operator.lock();
        let loaded = self.policy.load_full();
        let mut overrides = loaded.overrides().clone();
        let mut work = 0;
        for id in loaded.overrides().records().ended(now) {
            // An override without counters counts as 1, so that each step stays bounded.
            work += overrides.remove(id, &loaded.policy).unwrap_or_default().max(1);
            if work >= ENDED_PER_STEP {
                break;
            }
        }

        let mut changed = loaded.copy();
        changed.set_overrides(overrides);
        self.policy.store(Arc::new(changed));
        true
    }

    /// Adds a principal, or replaces the one with its name.
    fn put_principal(&self, principal: Principal) -> Result<Made, ChangeError> {
        let _state = self.operator.lock();
        let loaded = self.policy.load_full();
        principal.check().map_err(InvalidChange::Principal)?;
        for api in &principal.apis {
            api_named(&loaded.policy, api).map_err(InvalidChange::Record)?;
        }

        let mut principals = Principals::clone(&loaded.principals);
        let token_owner = principal.token.as_ref().and_then(|token| principals.with_token(token));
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

    fn remove_principal(&self, name: Box<str>) -> Result<Made, ChangeError> {
        let _state = self.operator.lock();
        let mut principals = Principals::clone(&self.policy.load().principals);
        let Some(removed) = principals.remove(&name) else {
            return Ok((ChangeResult::PrincipalRemoved(None), PendingSave::default()));
        };
        let save = self.replace_principals(principals, OperatorChange::RemovePrincipal(name))?;
        Ok((ChangeResult::PrincipalRemoved(Some(removed)), save))
    }

    /// Puts other principals in force, unless nobody could change them any more.
    fn replace_principals(
        &self,
        principals: Principals,
        change: OperatorChange,
    ) -> Result<PendingSave, ChangeError> {
        // The only principal may be removed: the ports then admit clients as they did before the
        // first one was added (`frontends/access.rs`).
        if !principals.is_empty() && !principals.have_admin() {
            return Err(InvalidChange::NoAdminLeft.into());
        }

        self.change_queue().has_capacity()?;
        let mut changed = self.policy.load().copy();
        changed.principals = Arc::new(principals);
        self.policy.store(Arc::new(changed));
        Ok(self.change_queue().push(change))
    }
}

/// Makes one change in copies of the records of `loaded`. The overrides are copied when they are
/// needed. After an error the copies must be dropped.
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

/// What is recorded under `attribute` and `hash`.
///
/// For an identity, such as `api_key`, that is the account with the tier in force: `acme` and
/// `pro`. The record of an account's tier, under `account`, gives the same. For another attribute
/// of an account, such as `account:zone`, the field `tier` holds the value: `acme` and
/// `Europe/Paris`. That record is returned as stored, or the tier would replace the value.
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
