//! The control plane: changes that operators make to a running node.
//!
//! Operators replace the policy, grant credits and edit *records*, which are overrides, identities,
//! accounts and principals. Checks read the policy and the records without locking. A change
//! therefore modifies a copy of the [`LoadedPolicy`] and publishes the copy with one swap, while a
//! mutex serializes the writers.
//!
//! An edit of a record passes through these modules:
//!
//! 1. `rows` validates the operator's input and plans the changes.
//! 2. `admission` checks that there is capacity for new records.
//! 3. `submit` proposes the changes to the Raft log, if there is one, and audits them.
//! 4. `records` applies the changes, on every node.
//! 5. `change_queue` passes the changes to the thread that persists them, on a standalone node.
//!
//! Each group of operations is on a small `Copy` handle, such as [`Policies`] or [`Records`], that
//! borrows the parts of the [`Service`] that it needs.

pub(super) mod rows;

pub(super) mod record_rules;

mod transitions;

pub(super) mod admission;

pub(super) mod growth;

pub(super) mod submit;

mod bulk_rows;

pub(super) mod audit_text;

pub(super) mod records;

pub(super) mod policies;

mod reuse;

pub(super) mod change_queue;

pub(super) mod billing;

mod credit_text;

pub(super) mod outage_override;

mod clock_repair;

pub(super) mod write_offs;

pub(super) mod for_tests;

pub(super) mod snapshots;

pub(super) mod legacy;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use tollkeeper_policy::{IdAllocationError, IdRegistry, RuleMetricIds};

use super::loaded_policy::outcome_sample::OutcomeSample;
use super::{
    ChangeQueue, ChangeReply, LoadedPolicy, OutageOverrides, PolicyHistory, PolicySubmission,
    Reloads, RequestSnapshot, Service,
};

pub use super::policy_history::{WatchStatus, printable_label, shorten_label};
pub use billing::credits::CreditSubmitter;
pub use billing::erasure::Eraser;
pub use billing::low_balances::LowBalances;
pub use bulk_rows::BulkRows;
pub use clock_repair::{WallTime, repair_clock};
pub use for_tests::TestControls;
pub use policies::Policies;
pub use records::Records;
pub use snapshots::Snapshots;
pub use submit::Submitter;
pub use write_offs::WriteOffs;

/// The part of the service's state that belongs to the control plane.
pub(super) struct OperatorContext {
    /// Held while the loaded policy is copied, modified and published, so that no update is lost.
    /// Lock order: this mutex comes before `change_queue`.
    state: Mutex<ChangeState>,
    change_queue: ChangeQueue,
    reloads: Reloads,
    policy_history: Mutex<PolicyHistory>,
    outage_overrides: OutageOverrides,
    low_balances: billing::low_balances::LowBalanceSendQueue,
    /// Set if the node has a data directory.
    snapshots: OnceLock<RequestSnapshot>,
    /// Set only on a standalone node.
    apply_policy: OnceLock<ApplyPolicy>,
}

/// A callback that applies a policy on a standalone node.
pub type ApplyPolicy = Box<dyn Fn(PolicySubmission) -> ChangeReply + Send + Sync>;

/// The id assignments that carry over from one policy to the next.
struct ChangeState {
    /// The ids of limits, APIs and handles. A name keeps its id across policies.
    ids: IdRegistry,
    rule_metric_ids: RuleMetricIds,
}

impl OperatorContext {
    /// Creates the context and assigns ids to the initial policy, which must not be shared yet.
    pub(super) fn new(loaded: &mut LoadedPolicy) -> Result<Self, IdAllocationError> {
        let mut ids = IdRegistry::default();
        let mut rule_metric_ids = RuleMetricIds::default();
        if let Some(policy) = Arc::get_mut(&mut loaded.policy) {
            ids.assign(policy)?;
            rule_metric_ids.assign(policy);
        }
        loaded.outcome_sample = OutcomeSample::new(&loaded.policy);

        let state = Mutex::new(ChangeState { ids, rule_metric_ids });
        Ok(Self {
            state,
            reloads: Reloads::default(),
            policy_history: Mutex::default(),
            change_queue: ChangeQueue::default(),
            outage_overrides: OutageOverrides::default(),
            low_balances: billing::low_balances::LowBalanceSendQueue::default(),
            snapshots: OnceLock::new(),
            apply_policy: OnceLock::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, ChangeState> {
        super::lock(&self.state)
    }
}

impl Service {
    pub fn change_queue(&self) -> &ChangeQueue {
        &self.operator.change_queue
    }

    pub fn reloads(&self) -> &Reloads {
        &self.operator.reloads
    }

    pub fn outage_overrides(&self) -> &OutageOverrides {
        &self.operator.outage_overrides
    }

    pub fn policies(&self) -> Policies<'_> {
        Policies {
            core: &self.core,
            operator: &self.operator,
            cells: self.cells(),
            audit: self.audit(),
            activity: self.activity(),
            refused_keys: &self.refused_keys,
        }
    }

    pub fn records(&self) -> Records<'_> {
        Records { core: &self.core, operator: &self.operator, change_queue: self.change_queue() }
    }

    pub fn submitter(&self) -> Submitter<'_> {
        Submitter {
            core: &self.core,
            records: self.records(),
            memory: self.memory(),
            audit: self.audit(),
        }
    }

    pub fn bulk_rows(self: &Arc<Self>) -> BulkRows<'_> {
        BulkRows { service: self, submitter: self.submitter() }
    }

    pub fn credit_submitter(&self) -> CreditSubmitter<'_> {
        CreditSubmitter {
            core: &self.core,
            submitter: self.submitter(),
            memory: self.memory(),
            change_queue: self.change_queue(),
        }
    }

    pub fn low_balances(&self) -> LowBalances<'_> {
        LowBalances { core: &self.core, queue: &self.operator.low_balances }
    }

    pub fn snapshots(&self) -> Snapshots<'_> {
        Snapshots { core: &self.core, request: &self.operator.snapshots }
    }

    pub fn wall_time(&self) -> WallTime<'_> {
        WallTime { core: &self.core }
    }

    pub fn eraser(&self) -> Eraser<'_> {
        Eraser { core: &self.core, snapshots: self.snapshots() }
    }

    pub fn write_offs(&self) -> WriteOffs<'_> {
        WriteOffs { core: &self.core, snapshots: self.snapshots() }
    }

    pub fn test_controls(&self) -> TestControls<'_> {
        TestControls { core: &self.core, records: self.records() }
    }
}
