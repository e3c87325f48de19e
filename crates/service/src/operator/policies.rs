//! Replaces the policy of a running node.
//!
//! Replacement has two phases. Preparation does the slow work, such as indexing the overrides,
//! without holding the lock. The switch then catches up with any records that changed in the
//! meantime, and publishes the policy with one swap.
//!
//! Limits, APIs and handles keep their ids in the [`IdRegistry`]. Counters and clients use these
//! ids, so all nodes must agree on them. Rule ids only index this process's metrics, and may differ
//! between nodes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::totals::TotalsEvent;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_engine::time::{Now, UtcTime};
use tollkeeper_platform::metrics::cells::Cells;
use tollkeeper_policy::{
    IdAllocationError, IdRegistry, Identities, OperatorRecords, OverrideIndex, OverrideRecords,
    Policy, Principals,
};

use crate::headroom::RefusedKeys;
use crate::observe::activity::{Activity, OutcomeSample};
use crate::{
    AuditLog, ChangeReply, ClusterError, Core, LoadedPolicy, PolicyHistory, PolicySubmission,
    cap_limits, configure_billing, lock,
};

use super::billing::orphans::{OrphanedBalances, check_balances};
use super::{ApplyPolicy, OperatorContext};

/// A policy with its ids assigned and its overrides indexed, ready for [`Policies::replace`].
pub struct PreparedPolicy {
    policy: Policy,
    overrides: OverrideIndex,
    /// The records from a snapshot. `None` if the current records carry over.
    restored: Option<(Identities, Principals)>,
}

impl PreparedPolicy {
    /// Assigns ids and indexes `overrides`, which is slow if there are many. The indexing is
    /// repeated if the policy is later installed with ids other than `id_registry`.
    pub fn new(
        mut policy: Policy,
        mut id_registry: IdRegistry,
        overrides: &OverrideRecords,
    ) -> Result<Self, IdAllocationError> {
        id_registry.assign(&mut policy)?;
        Ok(Self { overrides: OverrideIndex::new(overrides, &policy), policy, restored: None })
    }

    /// Prepares a policy whose installation also replaces all records with those of a snapshot.
    pub fn from_snapshot(
        policy: Policy,
        id_registry: IdRegistry,
        OperatorRecords { overrides, identities, principals }: OperatorRecords,
    ) -> Result<Self, IdAllocationError> {
        let restored = Some((identities, principals));
        Ok(Self { restored, ..Self::new(policy, id_registry, &overrides)? })
    }

    /// Assigns ids from `id_registry`, and rebuilds the override index if any limit's id changed.
    fn reassign_ids(&mut self, id_registry: &mut IdRegistry) -> Result<(), IdAllocationError> {
        let prepared_ids: Vec<_> = self.policy.limits().iter().map(|limit| limit.id).collect();
        id_registry.assign(&mut self.policy)?;
        if !self.policy.limits().iter().map(|limit| limit.id).eq(prepared_ids) {
            self.overrides = OverrideIndex::new(self.overrides.records(), &self.policy);
        }
        Ok(())
    }

    pub fn version(&self) -> u64 {
        self.policy.version()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    #[error(transparent)]
    Ids(#[from] IdAllocationError),
    #[error(transparent)]
    Orphans(#[from] OrphanedBalances),
}

/// Statistics about policy reloads.
#[derive(Debug, Default)]
pub struct Reloads {
    succeeded: AtomicU64,
    failed: AtomicU64,
    last: Mutex<Option<(String, UtcTime)>>,
}

impl Reloads {
    pub fn succeeded(&self) -> u64 {
        self.succeeded.load(Ordering::Relaxed)
    }

    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    pub fn record_failure(&self, reason: String, at: UtcTime) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        *lock(&self.last) = Some((reason, at));
    }

    fn record_success(&self) {
        self.succeeded.fetch_add(1, Ordering::Relaxed);
        *lock(&self.last) = None;
    }

    /// Returns the reason and time of the latest reload, if that reload failed.
    pub fn last_failure(&self) -> Option<(String, UtcTime)> {
        lock(&self.last).clone()
    }
}

const DROP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Drops `loaded` on a separate thread once it is unused, so that no request pays for freeing a
/// large policy.
fn drop_in_background(loaded: Arc<LoadedPolicy>) {
    // If the thread cannot be spawned, `loaded` is dropped here.
    let _ = std::thread::Builder::new()
        .name("free policy".to_owned())
        .spawn(move || wait_until_unused(&loaded));
}

fn wait_until_unused(loaded: &Arc<LoadedPolicy>) {
    while Arc::strong_count(loaded) > 1 || Arc::strong_count(&loaded.policy) > 1 {
        std::thread::sleep(DROP_POLL_INTERVAL);
    }
}

/// A handle for preparing and replacing the policy.
#[derive(Clone, Copy)]
pub struct Policies<'a> {
    pub(super) core: &'a Core,
    pub(super) operator: &'a OperatorContext,
    pub(super) cells: &'a Cells,
    pub(super) audit: &'a AuditLog,
    pub(super) activity: &'a Activity,
    pub(super) refused_keys: &'a RefusedKeys,
}

impl Policies<'_> {
    /// Prepares and installs `policy` on this node. After an error, the current policy stays in
    /// force.
    ///
    /// The caller must serialize reloads. The id registry is copied before `replace` takes the
    /// lock, so concurrent reloads could assign one id to two names. A standalone node holds a lock
    /// for this in the `node` crate's `applied_policy.rs`. In a cluster, the log orders the calls
    /// to `replace`.
    pub fn reload(self, policy: Policy, origin: String, now: UtcTime) -> Result<(), ReplaceError> {
        self.replace(self.prepare(policy, self.ids())?, origin, now, self.ids())
    }

    /// Does the slow part of a replacement. The current policy stays in force.
    pub fn prepare(
        self,
        policy: Policy,
        mut id_registry: IdRegistry,
    ) -> Result<PreparedPolicy, IdAllocationError> {
        let overrides = self.core.policy.load().overrides().records().clone();
        self.reclaim_ids(&mut id_registry, &policy)?;
        let prepared = PreparedPolicy::new(policy, id_registry, &overrides)?;
        self.detach_counters(&prepared.policy);
        Ok(prepared)
    }

    /// Updates a prepared policy for an id registry that may have changed since.
    pub fn prepare_again(
        self,
        mut prepared: PreparedPolicy,
        mut id_registry: IdRegistry,
    ) -> Result<PreparedPolicy, IdAllocationError> {
        self.reclaim_ids(&mut id_registry, &prepared.policy)?;
        prepared.reassign_ids(&mut id_registry)?;
        self.detach_counters(&prepared.policy);
        Ok(prepared)
    }

    /// Installs `prepared` on this node. After an error, the current policy stays in force.
    ///
    /// The ids come from `id_registry`, so that all nodes of a cluster use the same ones.
    pub fn replace(
        self,
        mut prepared: PreparedPolicy,
        origin: String,
        now: UtcTime,
        mut id_registry: IdRegistry,
    ) -> Result<(), ReplaceError> {
        let mut state = self.operator.lock();
        // A snapshot brings its own balances and ids.
        if prepared.restored.is_none() {
            check_balances(&self.core.state, &prepared.policy)?;
            self.reclaim_ids(&mut id_registry, &prepared.policy)?;
        }
        prepared.reassign_ids(&mut id_registry)?;

        // Nothing fails from here on.
        let PreparedPolicy { mut policy, mut overrides, restored } = prepared;
        let before = self.core.policy.load_full();
        self.forget_old_limits(&policy);
        for api in id_registry.new_apis(&state.ids) {
            self.cells.reset_api(api);
        }
        for rule in state.rule_metric_ids.assign(&mut policy) {
            self.cells.reset(|worker| worker.rule(rule));
            self.cells.reset(|worker| worker.rule_skips(rule));
        }

        cap_limits(&self.core.state, &policy);

        // A limit that the old policy also had may have been charged before its totals begin.
        let old_names: BTreeSet<_> =
            before.policy.limits().iter().map(|limit| (&limit.api, &limit.name)).collect();
        // Under test control, the clock that dates charges may differ from `now`.
        let kept_from =
            if self.core.clock.is_test_controlled() { self.core.now().calendar() } else { now };
        configure_billing(&self.core.state, &policy, kept_from, |id| {
            policy.limit(id).is_some_and(|limit| old_names.contains(&(&limit.api, &limit.name)))
        });
        state.ids = id_registry;

        let mut loaded = LoadedPolicy::new(policy, origin, now);
        if let Some((identities, principals)) = restored {
            loaded.identities = identities;
            loaded.principals = Arc::new(principals);
        } else {
            overrides.sync_to(before.overrides().records(), &loaded.policy);
            loaded.identities = before.identities.clone();
            loaded.principals = Arc::clone(&before.principals);
        }
        loaded.set_overrides(overrides);

        if loaded.policy.version() != before.policy.version() {
            lock(&self.activity.policy_traffic).reset(self.cells, &loaded.policy);
        }
        loaded.outcome_sample = OutcomeSample::new(&loaded.policy);
        self.activity.policy_outcomes(&before).switch(self.cells, &loaded);
        self.core.policy.store(Arc::new(loaded));
        self.operator.reloads.record_success();
        drop_in_background(before);
        self.audit.policy_replaced.notify_one();
        Ok(())
    }

    /// Makes each shorter `keep` take effect on this node, without waiting for its grace period.
    pub fn end_grace_periods(self, now: Now) {
        let event = BillingCommand::Event(TotalsEvent::EndGracePeriods, now, GrowthBudget::NONE);
        self.core.state.apply_billing(event);
    }

    /// Returns a copy of the current id registry.
    pub fn ids(self) -> IdRegistry {
        self.operator.lock().ids.clone()
    }

    /// Registers the callback for [`Self::apply`]. Only the first call has an effect.
    pub fn set_apply_fn(self, apply: ApplyPolicy) {
        let _ = self.operator.apply_policy.set(apply);
    }

    /// Submits a policy to the registered callback, or else to the cluster.
    pub fn apply(self, submission: PolicySubmission) -> Result<ChangeReply, ClusterError> {
        match self.operator.apply_policy.get() {
            Some(apply) => Ok(apply(submission)),
            None => Ok(self.core.cluster_control()?.apply_policy(submission)),
        }
    }

    pub fn history(self) -> PolicyHistory {
        lock(&self.operator.policy_history).clone()
    }

    /// Publishes the history after a policy change, which the caller must serialize.
    pub fn set_history(self, history: PolicyHistory) {
        *lock(&self.operator.policy_history) = history;
    }
}
