//! The interfaces through which the cluster uses the rest of the process.
//!
//! The *host* is the application that the cluster replicates. It owns the engine's [`State`] and
//! the *records*: the policy, overrides, identities and principals. A *change* is an encoded update
//! to the records. The `node` crate implements [`Host`], and the simulator implements both [`Host`]
//! and [`Clocks`].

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

/// The application that a node replicates.
///
/// Only the log may modify the state and the records, so they are identical on all nodes at the
/// same applied index.
pub trait Host: Send + Sync + 'static {
    fn state(&self) -> &State;

    /// Returns the version of the current policy and its id assignments. A batch that was resolved
    /// under another version is rejected as stale.
    fn policy_version(&self) -> u64;

    /// Returns the quota shares of the limits with `answer = "memory"`, in order of limit id.
    fn shares(&self) -> Vec<Share>;

    /// Returns the qualified name of a limit in the current policy, such as `shop.search`.
    fn limit_name(&self, _: LimitId) -> Option<String> {
        None
    }

    /// Sets the host's clock to the time of the entry or snapshot that is being applied.
    fn set_time(&self, now: Now);

    /// Reports that the log has set or reset these counters, so that the host can clear the
    /// corresponding local fallback counters.
    fn record_counters_set(&self, charges: &[Charge]);

    /// Returns the slow part of applying a change, if any, such as compiling a policy.
    ///
    /// A running node calls the closure on a blocking thread first, so that [`Host::apply_change`]
    /// is fast.
    fn prepare(&self, _change: &Bytes) -> Option<Box<dyn FnOnce() + Send>> {
        None
    }

    /// Returns the lowest apply version that supports `change`. See
    /// `docs/internals/formats/cluster.md`.
    fn required_apply_version(&self, change: &[u8]) -> u8;

    /// Applies a committed change. The result must be the same on every node, and an error must
    /// leave everything unmodified.
    ///
    /// The node that proposed the change returns the result to its caller.
    fn apply_change(&self, change: &[u8], now: Now) -> Result<ChangeResult, ChangeRefusal>;

    /// Checks that `change` can be decoded. The leader calls this before it proposes a change.
    fn check_change(&self, change: &[u8]) -> Result<(), ChangeRefusal>;

    /// Captures the records for a snapshot. This must be fast, so serialization is deferred until
    /// the snapshot is written.
    fn save_records(&self) -> SavedRecords;

    /// Decodes the records of a snapshot without installing them. This may be slow.
    fn load_records(&self, bytes: &[u8]) -> Result<LoadedRecords, RestoreError>;

    /// Replaces the current records with the result of [`Host::load_records`]. An error is fatal to
    /// the node.
    fn restore_records(&self, records: LoadedRecords, now: Now) -> Result<(), RestoreError>;

    /// Handles a request that another node sent with [`crate::query_hosts`]. Must be fast and
    /// read-only. Returns `None` for an unknown request.
    fn handle_request(&self, _request: &[u8]) -> Option<Bytes> {
        None
    }

    /// Starts handling a request that is too slow for [`Host::handle_request`]. Returns `None` to
    /// leave the request to that method.
    fn handle_request_async(
        &self,
        _request: &[u8],
    ) -> Option<Pin<Box<dyn Future<Output = Bytes> + Send>>> {
        None
    }

    /// Returns an observer of applied batches. There is one only while a log is being replayed.
    fn audit(&self) -> Option<&dyn Audit> {
        None
    }
}

/// The reason why the host rejected a change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefusal {
    /// The change is invalid, or conflicts with the current records.
    #[error(transparent)]
    Invalid(HostReason),
    /// The change needs a higher apply version than that of its log entry.
    #[error(
        "a node runs an older version that does not support this change; upgrade all nodes first"
    )]
    OutdatedNode,
    /// The host cannot decode the change.
    #[error(transparent)]
    Unreadable(HostReason),
}

/// An error in loading or restoring the records of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The host cannot decode the records.
    #[error(transparent)]
    Unreadable(HostReason),
    /// The host decoded the records, but cannot install them.
    #[error(transparent)]
    Invalid(HostReason),
    /// The [`LoadedRecords`] are not of this host's type.
    #[error("another host has loaded the records")]
    OtherHost,
}

/// An error message from the host. Changes and records are opaque to the cluster, which passes the
/// message on to the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HostReason(String);

impl HostReason {
    pub fn new(error: impl core::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

/// An observer of every applied batch, whichever node proposed it.
pub trait Audit: Send + Sync {
    fn on_batch_applied(&self, id: &ProposalId, batch: &CommandBatch, applied: &AppliedBatch);

    /// Reports the time of an applied entry or snapshot.
    fn on_time_advanced(&self, _now: Now) {}
}

/// The host's part of a snapshot.
pub struct SavedRecords {
    /// The version of the current policy.
    pub policy: u64,
    /// Every limit that was ever assigned an id, because a later policy may restore a removed
    /// limit.
    pub limits: Vec<LimitName>,
    /// The serialized records, which are opaque to the cluster.
    pub bytes: LazyChunks,
}

/// Decoded records, in a type that only the host knows.
pub type LoadedRecords = Box<dyn core::any::Any + Send>;

/// A node's clocks, either real or simulated.
pub trait Clocks: Send + Sync + 'static {
    /// Reads the raw and the system clock. Cluster time advances by the raw clock, so setting the
    /// system clock does not affect it.
    fn read(&self) -> ClockReading;

    /// Returns the *raw* time: this node's monotonic clock, in nanoseconds. Unlike cluster time,
    /// raw time is meaningless on other nodes.
    fn raw(&self) -> u64 {
        self.read().raw
    }

    /// Returns the nanoseconds since boot, including time spent suspended. Leases expire by this
    /// clock.
    fn since_boot(&self) -> u64 {
        self.read().raw
    }

    /// Returns the cluster time at which a new cluster starts. Only the simulator overrides this.
    fn initial_time(&self) -> Timestamp {
        Timestamp::default()
    }
}

/// The operating system's clocks.
pub struct SystemClocks;

impl Clocks for SystemClocks {
    fn read(&self) -> ClockReading {
        SystemClock::read()
    }

    fn raw(&self) -> u64 {
        SystemClock::raw()
    }

    fn since_boot(&self) -> u64 {
        SystemClock::since_boot_nanos()
    }
}
