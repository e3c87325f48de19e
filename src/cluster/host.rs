//! What a cluster needs from the program around it: the state to which the log is applied, and the
//! clocks. `node` implements the state; a simulation implements both.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use crate::clock::{ClockReading, SystemClock};
use crate::disk::{SnapshotHeader, SnapshotMetadata, Storage};
use crate::engine::group::{AppliedGroup, Group};
use crate::engine::mutant::{Mutant, planted};
use crate::engine::reservation::{Reservation, Reservations};
use crate::engine::session::Sessions;
use crate::engine::table::Table;
use crate::engine::time::Now;
use crate::policy::ChangeResult;

use super::entry::ProposalId;

/// The replicated state. Only the log changes it, so it is equal on all nodes that have applied the
/// log up to the same index.
pub trait Host: Send + Sync + 'static {
    /// The table of counters.
    fn table(&self) -> Arc<Table>;

    /// The sessions, which remember the request ids that were done.
    fn sessions(&self) -> &Mutex<Sessions>;

    /// Locks the reservations. Whoever also needs the sessions must lock those first.
    fn reservations(&self) -> MutexGuard<'_, Reservations>;

    /// The version of the policy in force. A group that was resolved by another version is not
    /// performed, but answered as stale.
    fn policy_version(&self) -> u64;

    /// Sets the time of the cluster: an entry with this time was just applied.
    fn set_time(&self, now: Now);

    /// The slow part of a change, if it has one, such as compiling a policy. A running node does it
    /// on a thread for blocking work, and then calls [`Host::change`]. Without it, that takes longer.
    fn prepare(&self, _change: &Bytes) -> Option<Box<dyn FnOnce() + Send>> {
        None
    }

    /// The number of the rules that a change needs, see `docs/formats/cluster.md`. Older nodes do
    /// not know it.
    fn rules_of(&self, change: &[u8]) -> u8;

    /// Makes a change of the policy, of overrides or of identities. It must come to the same on
    /// every node. The node that proposed the change passes the result on to the caller.
    ///
    /// # Errors
    /// What is wrong with the change, for people. Nothing has changed then.
    fn change(&self, change: &[u8], now: Now) -> Result<ChangeResult, String>;

    /// Checks that a change can be read. The leader does so before it puts the change into the log.
    ///
    /// # Errors
    /// What is wrong with the bytes, for people.
    fn check_change(&self, change: &[u8]) -> Result<(), String>;

    /// Everything in a snapshot except the counters. Completes `header`, and returns policy,
    /// overrides and identities as bytes that only the host understands.
    fn snapshot_metadata(&self, header: SnapshotHeader) -> (SnapshotMetadata, Vec<u8>);

    /// Checks that [`Host::restore`] can use these bytes of a snapshot.
    ///
    /// # Errors
    /// Why not, for people.
    fn check_snapshot(&self, opaque: Bytes) -> Result<(), String>;

    /// Replaces the whole state by that of a snapshot.
    ///
    /// # Errors
    /// Why the snapshot cannot be used, for people. The node cannot continue then.
    fn restore(&self, restored: SnapshotContents) -> Result<(), String>;

    /// Replaces the table by one that was made for the time `now`.
    fn replace_table(&self, table: Table, now: Now);

    /// An empty table, of the same shape as this node's table, into which a snapshot is loaded.
    fn empty_table(&self) -> Table;

    /// Answers what the host of another node asks by [`ask_hosts`](super::ask_hosts). It changes nothing,
    /// and must be quick. `None`: the question is unknown.
    fn answer(&self, _question: &[u8]) -> Option<Bytes> {
        None
    }

    /// Receives the outcome of every group that is applied. Only set while a log is replayed.
    fn audit(&self) -> Option<&dyn Audit> {
        None
    }
}

/// Receives the outcome of every group that is applied, whichever node proposed it.
pub trait Audit: Send + Sync {
    /// A group was performed.
    fn performed(&self, id: &ProposalId, group: &Group, performed: &AppliedGroup);
}

/// The contents of a snapshot.
pub struct SnapshotContents {
    /// Its counters.
    pub table: Table,
    /// How many sessions were ever opened, and those that still exist.
    pub sessions: (u64, Vec<crate::engine::session::SavedSession>),
    /// Its reservations.
    pub reservations: Vec<Arc<Reservation>>,
    /// The bytes that [`Host::snapshot_metadata`] returned.
    pub opaque: Bytes,
    /// The time at which the snapshot was taken.
    pub now: Now,
}

/// A directory of files that several threads use.
pub trait Disk: Storage<File: Send + Sync, Bytes: Send + 'static> + Send + Sync + 'static {}

impl<S: Storage<File: Send + Sync, Bytes: Send + 'static> + Send + Sync + 'static> Disk for S {}

/// The clocks of a node: those of the operating system, or simulated ones.
pub trait Clocks: Send + Sync + 'static {
    /// Reads the clocks.
    fn read(&self) -> ClockReading;
}

/// The clock that drives cluster time. It is the raw monotonic clock, so setting the wall clock
/// does not move cluster time.
pub(super) fn monotonic(reading: ClockReading) -> u64 {
    if planted(Mutant::StampByWall) { reading.wall } else { reading.raw }
}

/// The clocks of the operating system.
pub struct SystemClocks;

impl Clocks for SystemClocks {
    fn read(&self) -> ClockReading {
        SystemClock::read()
    }
}
