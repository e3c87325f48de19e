//! Changes records for operators: the policy, overrides, identities, principals and emergency
//! answers. It owns the lock under which they change, and the queue that takes them to the disk. It
//! decides no request, and a check never waits for it.
//!
//! 1. An operator asks in rows (`rows.rs`), which must fit the policy (`record_rules.rs`) and the
//!    memory (`admission.rs`). Another billing day may have to wait (`transitions.rs`).
//! 2. `submit.rs` makes the changes on this node, or sends them through the log to all nodes. It
//!    also tells the audit log (`audit_text.rs`).
//! 3. Each node changes a copy of the policy in force, and swaps it in (`operator_changes.rs`).
//! 4. On a single node, the changes wait in a queue until they are on disk (`change_queue.rs`).
//!
//! Operators also set emergency answers (`emergency.rs`), repair the clock (`clock_repair.rs`),
//! forgive write-offs (`write_offs.rs`), and ask for snapshots (`snapshots.rs`). Sellers grant
//! prepaid credits (`credits.rs`), and hear when those run low (`low_balances.rs`).
//!
//! - An *identity* maps a value, such as an API key, to an account. An *override* changes a limit
//!   for some keys or all. Both are *records*.
//! - A *principal* is a client that is known by name, with its rights.

pub(super) mod rows;

pub(super) mod record_rules;

mod transitions;

pub(super) mod admission;

pub(super) mod growth;

pub(super) mod submit;

pub(super) mod audit_text;

pub(super) mod operator_changes;

mod reuse;

pub(super) mod change_queue;

pub(super) mod credits;

mod order_text;

pub(super) mod orphans;

mod low_balances;

pub(super) mod emergency;

mod clock_repair;

pub(super) mod write_offs;

pub(super) mod erasure;

pub(super) mod for_tests;

pub(super) mod snapshots;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use tollkeeper_policy::{Numbers, OutOfNumbers, RuleNumbers};

use super::{
    ChangeQueue, ChangeReply, ClusterError, Emergencies, LoadedPolicy, Reloads, RequestSnapshot,
    Service,
};

/// What the service keeps for operators, besides the policy in force.
pub(super) struct OperatorPart {
    /// Its lock admits one change at a time. Whoever also locks `change_queue` must lock this
    /// first.
    state: Mutex<ChangeState>,
    change_queue: ChangeQueue,
    reloads: Reloads,
    emergencies: Emergencies,
    low_balances: low_balances::LowBalances,
    /// Set if the node has a data directory.
    snapshots: OnceLock<RequestSnapshot>,
    /// Set on a node that runs alone.
    apply_policy: OnceLock<ApplyPolicy>,
}

/// Puts a policy in force on a node that runs alone. It gets the policy's origin, and its files by
/// name.
pub type ApplyPolicy = Box<dyn Fn(String, Vec<(String, String)>) -> ChangeReply + Send + Sync>;

impl Service {
    /// Says how a node that runs alone applies a policy. Only the first call counts.
    pub fn apply_policies_with(&self, apply: ApplyPolicy) {
        let _ = self.operator.apply_policy.set(apply);
    }

    /// Puts a policy in force, at all nodes if there is a cluster.
    ///
    /// # Errors
    /// The node is in no cluster, and has not said how it applies a policy.
    pub fn apply_policy(
        &self,
        origin: String,
        texts: Vec<(String, String)>,
    ) -> Result<ChangeReply, ClusterError> {
        match self.operator.apply_policy.get() {
            Some(apply) => Ok(apply(origin, texts)),
            None => Ok(self.cluster_control()?.apply_policy(origin, texts)),
        }
    }
}

struct ChangeState {
    /// The numbers of limits, APIs and handles. A name keeps its number across policies.
    numbers: Numbers,
    rule_numbers: RuleNumbers,
}

impl OperatorPart {
    /// Begins with the first policy of a service, and numbers its limits, APIs, handles and rules.
    pub(super) fn begin(loaded: &mut LoadedPolicy) -> Result<Self, OutOfNumbers> {
        let mut numbers = Numbers::default();
        let mut rule_numbers = RuleNumbers::default();
        // The policy is not shared yet, so this always succeeds.
        if let Some(policy) = Arc::get_mut(&mut loaded.policy) {
            numbers.assign(policy)?;
            rule_numbers.assign(policy);
        }

        let state = Mutex::new(ChangeState { numbers, rule_numbers });
        Ok(Self {
            state,
            reloads: Reloads::default(),
            change_queue: ChangeQueue::default(),
            emergencies: Emergencies::default(),
            low_balances: low_balances::LowBalances::default(),
            snapshots: OnceLock::new(),
            apply_policy: OnceLock::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, ChangeState> {
        super::lock(&self.state)
    }
}

impl Service {
    /// Operator changes that wait to be saved.
    pub fn change_queue(&self) -> &ChangeQueue {
        &self.operator.change_queue
    }

    /// Counts of policy reloads.
    pub fn reloads(&self) -> &Reloads {
        &self.operator.reloads
    }

    /// What an operator wants answered while the cluster has no majority.
    pub fn emergencies(&self) -> &Emergencies {
        &self.operator.emergencies
    }
}
