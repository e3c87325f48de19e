//! What a cluster needs from its *host*, the program around it: the state to which the log is
//! applied, and the clocks. `node` implements the state; a simulation implements both.

use core::pin::Pin;

use bytes::Bytes;
use tollkeeper_disk::{LazyChunks, LimitName};
use tollkeeper_engine::batch::{AppliedBatch, CommandBatch};
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::shares::Share;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Now, Timestamp};
use tollkeeper_platform::clock::{ClockReading, SystemClock};
use tollkeeper_policy::ChangeResult;

use crate::formats::entry::ProposalId;

/// The replicated state, and the operators' records: policy, overrides, identities and principals.
/// Only the log changes them, so they are equal on all nodes that have applied it up to the same
/// index.
pub trait Host: Send + Sync + 'static {
    /// The counters and all else that the commands in the log change.
    fn state(&self) -> &State;

    /// The version of the policy in force, together with its numbers. A group that was resolved by
    /// another version is not performed, but answered as stale.
    fn policy_version(&self) -> u64;

    /// The shares of the limits that the policy in force answers from memory, in the order of their
    /// numbers.
    fn shares(&self) -> Vec<Share>;

    /// The name of a limit of the policy in force, with its API: `shop.search`.
    fn limit_name(&self, _: LimitId) -> Option<String> {
        None
    }

    /// Sets the time of the cluster: that of the entry or snapshot that is applied.
    fn set_time(&self, now: Now);

    /// Notes that the log has set or cleared these counters, which ends what this node has counted
    /// by itself.
    fn record_counters_set(&self, charges: &[Charge]);

    /// The slow part of a change, if it has one, such as compiling a policy. A running node does it
    /// on a thread for blocking work, and then calls [`Host::apply_change`], which is quicker for it.
    fn prepare(&self, _change: &Bytes) -> Option<Box<dyn FnOnce() + Send>> {
        None
    }

    /// The number of the rules that a change needs, see `docs/internals/formats/cluster.md`. Nodes
    /// with older rules do not know the change.
    fn required_apply_version(&self, change: &[u8]) -> u8;

    /// Makes a change of the policy, of overrides or of identities. It must come to the same on
    /// every node. The node that proposed the change passes the result on to the caller.
    ///
    /// # Errors
    /// What is wrong with the change, for people. Nothing has changed then.
    fn apply_change(&self, change: &[u8], now: Now) -> Result<ChangeResult, ChangeRefusal>;

    /// Checks that a change can be read. The leader does so before it puts the change into the log.
    ///
    /// # Errors
    /// What is wrong with the bytes, for people.
    fn check_change(&self, change: &[u8]) -> Result<(), ChangeRefusal>;

    /// The records, for a snapshot. It must be quick: their bytes are made when they are written.
    fn save_records(&self) -> SavedRecords;

    /// Reads the records of a snapshot, which may take long. Changes nothing yet.
    ///
    /// # Errors
    /// Why they cannot be used, for people.
    fn load_records(&self, bytes: &[u8]) -> Result<LoadedRecords, RestoreError>;

    /// Replaces the records by those that this host has loaded.
    ///
    /// # Errors
    /// Why they cannot be used, for people. The node cannot continue then.
    fn restore_records(&self, records: LoadedRecords, now: Now) -> Result<(), RestoreError>;

    /// Answers what the host of another node asks by [`query_hosts`](crate::query_hosts). It changes
    /// nothing, and must be quick. `None`: the peer request is unknown.
    fn handle_request(&self, _request: &[u8]) -> Option<Bytes> {
        None
    }

    /// Begins to answer a peer request from `ask_hosts` that is too slow for `answer`. `None`:
    /// `answer` handles the request.
    fn handle_request_async(
        &self,
        _request: &[u8],
    ) -> Option<Pin<Box<dyn Future<Output = Bytes> + Send>>> {
        None
    }

    /// Receives the outcome of every group that is applied. Only set while a log is replayed.
    fn audit(&self) -> Option<&dyn Audit> {
        None
    }
}

/// Why a change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefusal {
    /// The change is invalid, or does not fit the present records.
    #[error(transparent)]
    Invalid(HostReason),
    /// The change needs newer rules than its log entry has.
    #[error("a node runs an older version that does not know this change; upgrade all nodes first")]
    OutdatedNode,
    /// The host cannot decode the change.
    #[error(transparent)]
    Unreadable(HostReason),
}

/// Why the records of a snapshot cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The host cannot load the records.
    #[error(transparent)]
    Unreadable(HostReason),
    /// The host has loaded the records, but cannot put them in force.
    #[error(transparent)]
    Invalid(HostReason),
    /// The [`LoadedRecords`] have a type that this host does not know.
    #[error("another host has loaded the records")]
    OtherHost,
}

/// What a host says about a change or about records. Only the host understands their bytes, so the
/// cluster passes its words on to the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HostReason(String);

impl HostReason {
    /// Keeps the message of one of the host's own errors.
    pub fn new(error: impl core::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

/// Receives the outcome of every group that is applied, whichever node proposed it.
pub trait Audit: Send + Sync {
    /// A group was performed.
    fn on_batch_applied(&self, id: &ProposalId, batch: &CommandBatch, applied: &AppliedBatch);

    /// An entry or a snapshot with this time was applied.
    fn on_time_advanced(&self, _now: Now) {}
}

/// What a snapshot has of the operators' records.
pub struct SavedRecords {
    /// The version of the policy in force.
    pub policy: u64,
    /// The names of all limits that ever had a number. A later policy may bring one back.
    pub limits: Vec<LimitName>,
    /// The records, as bytes that only the host understands.
    pub bytes: LazyChunks,
}

/// The records of a snapshot, in a form that only the host understands.
pub type LoadedRecords = Box<dyn core::any::Any + Send>;

/// The clocks of a node: those of the operating system, or simulated ones.
pub trait Clocks: Send + Sync + 'static {
    /// Reads the clocks. The raw one drives cluster time, so setting the wall clock does not move
    /// it.
    fn read(&self) -> ClockReading;

    /// The *raw* time: a reading of this node's monotonic clock, in nanoseconds. Unlike cluster
    /// time, it means nothing at another node.
    fn raw(&self) -> u64 {
        self.read().raw
    }

    /// Nanoseconds by a clock that goes on while the machine is suspended. Leases end by it.
    fn since_boot(&self) -> u64 {
        self.read().raw
    }

    /// The cluster time at which a new cluster begins. Only the simulation begins late.
    fn initial_time(&self) -> Timestamp {
        Timestamp::default()
    }
}

/// The clocks of the operating system.
pub struct SystemClocks;

impl Clocks for SystemClocks {
    fn read(&self) -> ClockReading {
        SystemClock::read()
    }

    fn raw(&self) -> u64 {
        SystemClock::raw()
    }

    fn since_boot(&self) -> u64 {
        SystemClock::since_boot()
    }
}
