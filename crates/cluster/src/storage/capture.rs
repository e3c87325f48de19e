//! Captures a host's state and records for a snapshot, and restores them. Single nodes, Raft,
//! backups and recovery all do it here.
//!
//! To *capture* is to fix what a snapshot will contain. The file is written afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use tollkeeper_disk::{Format, LastApplied, PendingSnapshot, VerifiedSnapshot};
use tollkeeper_engine::state::StateContents;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};

use crate::formats::wire::Members;
use crate::host::{Host, LoadedRecords, SavedRecords};
use crate::storage::section::{ClusterSection, decode_cluster_section, encode_cluster_section};
use crate::types::{LeaderId, LogId, Member, Membership, NodeId, SnapshotMeta};

/// When a snapshot is taken, and where in the log.
pub struct SnapshotPoint {
    pub(crate) now: Now,
    pub(crate) wall: UtcTime,
    pub(crate) applied: LastApplied,
    pub(crate) meta: SnapshotMeta,
    pub(crate) removed: BTreeSet<NodeId>,
}

impl SnapshotPoint {
    /// For a node that runs alone, whose counters include the operator changes up to `last_change`.
    pub fn standalone(now: Now, wall: UtcTime, last_change: u64) -> Self {
        Self {
            now,
            wall,
            applied: LastApplied { index: last_change, term: 0 },
            meta: SnapshotMeta::default(),
            removed: BTreeSet::new(),
        }
    }

    /// Makes it the first snapshot of a cluster with a single node. It takes the place of the log
    /// entry with which other clusters begin.
    ///
    /// # Errors
    /// openraft refuses the membership.
    pub fn for_new_cluster(self, node: NodeId, peer: String) -> io::Result<Self> {
        let last_log_id = Some(LogId { leader_id: LeaderId { term: 0, node_id: node }, index: 0 });
        let member = Member { peer, clients: String::new() };
        let members = Members::new(vec![[node].into()], BTreeMap::from([(node, member)]));
        let last_membership = Membership::new(last_log_id, members.map_err(io::Error::other)?);
        Ok(Self { meta: SnapshotMeta { last_log_id, last_membership }, ..self })
    }
}

/// Captures all that a snapshot has. `point` is called just before, and may return a lock that is
/// held until the state is captured: see
/// [`State::capture`](tollkeeper_engine::state::State::capture).
///
/// # Errors
/// Another snapshot is being written.
pub fn capture<L>(
    host: &dyn Host,
    point: impl FnOnce() -> (SnapshotPoint, L),
) -> io::Result<PendingSnapshot> {
    let captured = host.state().capture(point).map(|(state, (point, _))| (state, point));
    let (mut state, SnapshotPoint { now, wall, applied, meta, removed }) =
        captured.ok_or_else(|| io::Error::other("another snapshot is being written"))?;

    // A single node may not have noted the last step of its clock yet.
    state.saved.wall_time_steps.observe(now, Nanos::ZERO);

    // Read after the state, so that every counter in it has a name.
    let SavedRecords { policy: policy_version, limits, bytes } = host.save_records();
    let cluster =
        bytes.with_prefix(encode_cluster_section(&meta, &removed, now.window_offset, &[]));
    Ok(PendingSnapshot { state, now, wall, applied, policy_version, limits, cluster })
}

/// A snapshot that is loaded completely, and not in force yet.
pub struct LoadedSnapshot {
    contents: StateContents,
    records: LoadedRecords,
    pub(crate) meta: SnapshotMeta,
    pub(crate) removed: BTreeSet<NodeId>,
    /// The number of the format with which it is marked. No member runs a release of an earlier
    /// one.
    pub(crate) format: Option<u32>,
    now: Now,
}

impl LoadedSnapshot {
    /// Loads a snapshot for `host`.
    ///
    /// # Errors
    /// The snapshot is damaged.
    pub fn load(verified: &VerifiedSnapshot, host: &dyn Host) -> io::Result<Self> {
        let header = verified.outline().header;
        let ClusterSection { meta, removed, window_offset, records } =
            decode_cluster_section(verified.cluster_section())?;
        // A limit has the same number on all nodes, for as long as the cluster exists.
        let loaded = verified.load(host.state(), |limit| Some(limit.id));
        let (contents, _) = loaded.map_err(|damage| io::Error::other(damage.to_string()))?;
        let records = host.load_records(records).map_err(io::Error::other)?;

        let now = Now { time: header.time, utc: header.utc, window_offset };
        let format = Format::parse_trailer(verified.cluster_section());
        Ok(Self { contents, records, meta, removed, format, now })
    }

    /// Replaces the state and the records of `host`. Returns the time of the snapshot.
    ///
    /// # Errors
    /// The records cannot be used. The host cannot go on then.
    pub fn restore(self, host: &dyn Host) -> io::Result<Now> {
        host.set_time(self.now);
        host.restore_records(self.records, self.now).map_err(io::Error::other)?;
        host.state().restore(self.contents);
        host.state().observe_time(self.now);
        Ok(self.now)
    }
}
