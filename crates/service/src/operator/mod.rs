//! Changes [records] for operators: the policy, overrides, identities, principals and emergency
//! answers. It owns the lock under which they change, and the queue that takes them to the disk. It
//! decides no request, and a check never waits for it.
//!
//! 1. An operator asks in rows (`rows.rs`), which must fit the policy (`record_rules.rs`) and the
//!    memory (`admission.rs`). Another billing day may have to wait (`transitions.rs`).
//! 2. `submit.rs` makes the changes on this node, or sends them through the log to all nodes. It
//!    also tells the audit log (`audit_text.rs`).
//! 3. Each node changes a copy of the policy in force, and swaps it in (`records.rs`). A new policy
//!    is swapped in likewise (`policies.rs`).
//! 4. On a single node, the changes wait in a queue until they are on disk (`change_queue.rs`).
//!
//! Operators also set emergency answers (`emergency.rs`), repair the clock (`clock_repair.rs`),
//! forgive write-offs (`write_offs.rs`), and ask for snapshots (`snapshots.rs`). Sellers grant
//! prepaid credits (`billing/credits.rs`), and hear when those run low (`billing/low_balances.rs`).
//!
//! [records]: crate::operator::Records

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

use super::{
    ChangeQueue, ChangeReply, LoadedPolicy, OutageOverrides, Reloads, RequestSnapshot, Service,
};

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

/// What the service keeps for operators, besides the policy in force.
pub(super) struct OperatorContext {
    /// Its lock admits one change at a time. Whoever also locks `change_queue` must lock this
    /// first.
    state: Mutex<ChangeState>,
    change_queue: ChangeQueue,
    reloads: Reloads,
    outage_overrides: OutageOverrides,
    low_balances: billing::low_balances::LowBalanceSendQueue,
    /// Set if the node has a data directory.
    snapshots: OnceLock<RequestSnapshot>,
    /// Set on a node that runs alone.
    apply_policy: OnceLock<ApplyPolicy>,
}

/// Puts a policy in force on a node that runs alone. It gets the policy's origin, and its files by
/// name.
pub type ApplyPolicy = Box<dyn Fn(String, Vec<(String, String)>) -> ChangeReply + Send + Sync>;

struct ChangeState {
    /// The numbers of limits, APIs and handles. A name keeps its number across policies.
    ids: IdRegistry,
    rule_metric_ids: RuleMetricIds,
}

impl OperatorContext {
    /// Begins with the first policy of a service, and numbers its limits, APIs, handles and rules.
    pub(super) fn new(loaded: &mut LoadedPolicy) -> Result<Self, IdAllocationError> {
        let mut ids = IdRegistry::default();
        let mut rule_metric_ids = RuleMetricIds::default();
        // The policy is not shared yet, so this always succeeds.
        if let Some(policy) = Arc::get_mut(&mut loaded.policy) {
            ids.assign(policy)?;
            rule_metric_ids.assign(policy);
        }

        let state = Mutex::new(ChangeState { ids, rule_metric_ids });
        Ok(Self {
            state,
            reloads: Reloads::default(),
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
    /// Operator changes that wait to be saved.
    pub fn change_queue(&self) -> &ChangeQueue {
        &self.operator.change_queue
    }

    /// Counts of policy reloads.
    pub fn reloads(&self) -> &Reloads {
        &self.operator.reloads
    }

    /// What an operator wants answered while the cluster has no majority.
    pub fn outage_overrides(&self) -> &OutageOverrides {
        &self.operator.outage_overrides
    }

    /// Replaces the policy.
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

    /// The overrides, identities and principals at this node.
    pub fn records(&self) -> Records<'_> {
        Records { core: &self.core, operator: &self.operator, change_queue: self.change_queue() }
    }

    /// Makes one change on all nodes.
    pub fn submitter(&self) -> Submitter<'_> {
        Submitter {
            core: &self.core,
            records: self.records(),
            memory: self.memory(),
            audit: self.audit(),
        }
    }

    /// Makes many changes on all nodes.
    pub fn bulk_rows(self: &Arc<Self>) -> BulkRows<'_> {
        BulkRows { service: self, submitter: self.submitter() }
    }

    /// Grants and revokes prepaid credits.
    pub fn credit_submitter(&self) -> CreditSubmitter<'_> {
        CreditSubmitter {
            core: &self.core,
            submitter: self.submitter(),
            memory: self.memory(),
            change_queue: self.change_queue(),
        }
    }

    /// The prepaid balances that have become low.
    pub fn low_balances(&self) -> LowBalances<'_> {
        LowBalances { core: &self.core, queue: &self.operator.low_balances }
    }

    /// Asks for snapshots.
    pub fn snapshots(&self) -> Snapshots<'_> {
        Snapshots { core: &self.core, request: &self.operator.snapshots }
    }

    /// The wall time of a single node.
    pub fn wall_time(&self) -> WallTime<'_> {
        WallTime { core: &self.core }
    }

    /// Erases customers.
    pub fn eraser(&self) -> Eraser<'_> {
        Eraser { core: &self.core, snapshots: self.snapshots() }
    }

    /// The write-offs of lost shareholders.
    pub fn write_offs(&self) -> WriteOffs<'_> {
        WriteOffs { core: &self.core, snapshots: self.snapshots() }
    }

    /// What `--for-tests` allows.
    pub fn test_controls(&self) -> TestControls<'_> {
        TestControls { core: &self.core, records: self.records() }
    }
}
