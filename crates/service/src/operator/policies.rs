//! Puts another policy in force while checks go on.
//!
//! The slow work comes first, without a lock, and makes a [`PreparedPolicy`]. Then the policy is
//! swapped in under the lock for operator changes. Its limits, APIs and handles keep their
//! [`Numbers`]: counters and clients use those, so all nodes must agree on them. The numbers of
//! rules are only indexes in this process's metrics, in which nodes may differ.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::metrics::cells::Cells;
use tollkeeper_policy::{
    IdAllocationError, IdRegistry, Identities, OperatorRecords, OverrideIndex, OverrideRecords,
    Policy, Principals,
};

use crate::headroom::RefusedKeys;
use crate::observe::activity::Activity;
use crate::{
    AuditLog, ChangeReply, ClusterError, Core, LoadedPolicy, cap_limits, configure_totals, lock,
};

use super::billing::orphans::{OrphanedBalances, check_balances};
use super::{ApplyPolicy, OperatorContext};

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
        mut numbers: IdRegistry,
        overrides: &OverrideRecords,
    ) -> Result<Self, IdAllocationError> {
        numbers.assign(&mut policy)?;
        Ok(Self { overrides: OverrideIndex::new(overrides, &policy), policy, restored: None })
    }

    /// As [`PreparedPolicy::new`], with the records of a snapshot. They will replace those in
    /// force.
    ///
    /// # Errors
    /// As [`PreparedPolicy::new`].
    pub fn from_snapshot(
        policy: Policy,
        numbers: IdRegistry,
        OperatorRecords { overrides, identities, principals }: OperatorRecords,
    ) -> Result<Self, IdAllocationError> {
        let restored = Some((identities, principals));
        Ok(Self { restored, ..Self::new(policy, numbers, &overrides)? })
    }

    /// Takes other numbers. Compiled overrides name limits by number, so they may be compiled
    /// again.
    fn renumber(&mut self, numbers: &mut IdRegistry) -> Result<(), IdAllocationError> {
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

/// Operator: why a policy that compiles was not put in force.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    /// There are no numbers left for new names.
    #[error(transparent)]
    Ids(#[from] IdAllocationError),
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
    pub fn record_failure(&self, reason: String, at: UtcTime) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        *lock(&self.last) = Some((reason, at));
    }

    fn record_success(&self) {
        self.succeeded.fetch_add(1, Ordering::Relaxed);
        *lock(&self.last) = None;
    }

    /// Why and when the last reload failed. `None` if it succeeded.
    pub fn last_failure(&self) -> Option<(String, UtcTime)> {
        lock(&self.last).clone()
    }
}

/// How often to look whether a replaced policy is still in use.
const DROP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Frees a replaced policy with its overrides, on a thread of its own. Otherwise the thread that
/// uses it last would do so, and let its clients wait.
fn drop_in_background(loaded: Arc<LoadedPolicy>) {
    // Without a thread, `loaded` is dropped here.
    let _ = std::thread::Builder::new()
        .name("free policy".to_owned())
        .spawn(move || wait_until_unused(&loaded));
}

fn wait_until_unused(loaded: &Arc<LoadedPolicy>) {
    while Arc::strong_count(loaded) > 1 || Arc::strong_count(&loaded.policy) > 1 {
        std::thread::sleep(DROP_POLL_INTERVAL);
    }
}

/// Prepares new policies, and puts them in force.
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
    /// Puts another policy in force.
    ///
    /// The caller must serialise reloads: the numbers are copied before `replace` takes the lock,
    /// so two reloads at once could give one number to two names. A single node holds a lock for
    /// this in `node/applied_policy.rs`. In a cluster, the log orders the calls of `replace`.
    ///
    /// # Errors
    /// See [`ReplaceError`]. The old policy then stays in force.
    pub fn reload(self, policy: Policy, origin: String, now: UtcTime) -> Result<(), ReplaceError> {
        self.replace(self.prepare(policy, self.ids())?, origin, now, self.ids())
    }

    /// The slow part of [`Policies::reload`], which changes no decision.
    ///
    /// # Errors
    /// As [`Policies::reload`].
    pub fn prepare(
        self,
        policy: Policy,
        mut numbers: IdRegistry,
    ) -> Result<PreparedPolicy, IdAllocationError> {
        let overrides = self.core.policy.load().overrides().records().clone();
        self.reclaim_ids(&mut numbers, &policy)?;
        let prepared = PreparedPolicy::new(policy, numbers, &overrides)?;
        self.detach_counters(&prepared.policy);
        Ok(prepared)
    }

    /// Repeats as much of [`Policies::prepare`] as is needed if other numbers are free now.
    ///
    /// # Errors
    /// As [`Policies::reload`].
    pub fn prepare_again(
        self,
        mut prepared: PreparedPolicy,
        mut numbers: IdRegistry,
    ) -> Result<PreparedPolicy, IdAllocationError> {
        self.reclaim_ids(&mut numbers, &prepared.policy)?;
        prepared.renumber(&mut numbers)?;
        self.detach_counters(&prepared.policy);
        Ok(prepared)
    }

    /// As [`Policies::reload`], but names get their numbers from `numbers`, so that all nodes of a
    /// cluster use the same ones. It compiles only the overrides that have changed since the policy
    /// was prepared.
    ///
    /// # Errors
    /// As [`Policies::reload`].
    pub fn replace(
        self,
        mut prepared: PreparedPolicy,
        origin: String,
        now: UtcTime,
        mut numbers: IdRegistry,
    ) -> Result<(), ReplaceError> {
        let mut state = self.operator.lock();
        // A snapshot brings its own balances and numbers.
        if prepared.restored.is_none() {
            check_balances(&self.core.state, &prepared.policy)?;
            self.reclaim_ids(&mut numbers, &prepared.policy)?;
        }
        prepared.renumber(&mut numbers)?;

        // Nothing fails from here on.
        let PreparedPolicy { mut policy, mut overrides, restored } = prepared;
        let before = self.core.policy.load_full();
        self.forget_old_limits(&policy);
        for api in numbers.new_apis(&state.ids) {
            self.cells.reset_api(api);
        }
        for rule in state.rule_metric_ids.assign(&mut policy) {
            self.cells.reset(|worker| worker.rule(rule));
            self.cells.reset(|worker| worker.rule_skips(rule));
        }

        // Tell the state how many counters each limit may have, and at how many units a prepaid
        // balance is low.
        cap_limits(&self.core.state, &policy);
        self.core.state.credits().set_low_thresholds(policy.low_balance_thresholds());

        // Start the billing totals that the policy asks for. A limit that the old policy had too
        // may have been charged before its totals begin.
        let old_names: BTreeSet<_> =
            before.policy.limits().iter().map(|limit| (&limit.api, &limit.name)).collect();
        // Tests may have moved the clock that dates charges away from `now`.
        let kept_from =
            if self.core.clock.is_test_controlled() { self.core.now().calendar() } else { now };
        configure_totals(&self.core.state, &policy, kept_from, |id| {
            policy.limit(id).is_some_and(|limit| old_names.contains(&(&limit.api, &limit.name)))
        });
        state.ids = numbers;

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

        self.core.policy.store(Arc::new(loaded));
        self.operator.reloads.record_success();
        drop_in_background(before);
        self.audit.policy_replaced.notify_one();
        Ok(())
    }

    /// The numbers of all limits, APIs and handles that are remembered.
    pub fn ids(self) -> IdRegistry {
        self.operator.lock().ids.clone()
    }

    /// Says how a node that runs alone applies a policy. Only the first call counts.
    pub fn set_apply_fn(self, apply: ApplyPolicy) {
        let _ = self.operator.apply_policy.set(apply);
    }

    /// Puts a policy in force, at all nodes if there is a cluster.
    ///
    /// # Errors
    /// The node is in no cluster, and has not said how it applies a policy.
    pub fn apply(
        self,
        origin: String,
        texts: Vec<(String, String)>,
    ) -> Result<ChangeReply, ClusterError> {
        match self.operator.apply_policy.get() {
            Some(apply) => Ok(apply(origin, texts)),
            None => Ok(self.core.cluster_control()?.apply_policy(origin, texts)),
        }
    }
}
