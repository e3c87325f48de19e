//! Captures a host's state and records for a snapshot, and restores them. Standalone nodes, Raft,
//! backups and recovery all use this module.
//!
//! A *capture* fixes the contents of a snapshot. The file is written afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use tollkeeper_disk::{Format, LastApplied, PendingSnapshot, VerifiedSnapshot};
use tollkeeper_engine::state::StateContents;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};

use crate::formats::wire::Members;
use crate::host::{Host, LoadedRecords, SavedRecords};
use crate::storage::section::{ClusterSection, decode_cluster_section, encode_cluster_section};
use crate::types::{LeaderId, LogId, Member, Membership, NodeId, SnapshotMeta};

/// The time and log position at which a snapshot is taken.
pub struct SnapshotPoint {
    pub(crate) now: Now,
    pub(crate) wall: UtcTime,
    pub(crate) applied: LastApplied,
    pub(crate) meta: SnapshotMeta,
    pub(crate) removed: BTreeSet<NodeId>,
}

impl SnapshotPoint {
    /// Returns the point for a standalone node whose counters reflect the operator changes up to
    /// `last_change`.
    pub fn standalone(now: Now, wall: UtcTime, last_change: u64) -> Self {
        Self {
            now,
            wall,
            applied: LastApplied { index: last_change, term: 0 },
            meta: SnapshotMeta::default(),
            removed: BTreeSet::new(),
        }
    }

    /// Turns this into the point of the first snapshot of a one-node cluster. That snapshot
    /// replaces the membership entry with which a cluster normally begins.
    ///
    /// # Errors
    ///
    /// Fails if openraft rejects the membership.
    pub fn for_new_cluster(self, node: NodeId, peer: String) -> io::Result<Self> {
        let last_log_id = Some(LogId { leader_id: LeaderId { term: 0, node_id: node }, index: 0 });
        let member = Member { peer, clients: String::new() };
        let members = Members::new(vec![[node].into()], BTreeMap::from([(node, member)]));
        let last_membership = Membership::new(last_log_id, members.map_err(io::Error::other)?);
        Ok(Self { meta: SnapshotMeta { last_log_id, last_membership }, ..self })
    }
}

/// Captures everything that goes into a snapshot.
///
/// `point` is called just before the capture, and may return a lock guard that is held until the
/// state is captured. See [`State::capture`](tollkeeper_engine::state::State::capture).
///
/// # Errors
///
/// Fails if another snapshot is being written.
pub fn capture<L>(
    host: &dyn Host,
    point: impl FnOnce() -> (SnapshotPoint, L),
) -> io::Result<PendingSnapshot> {
    let captured = host.state().capture(point).map(|(state, (point, _))| (state, point));
    let (mut state, SnapshotPoint { now, wall, applied, meta, removed }) =
        captured.ok_or_else(|| io::Error::other("another snapshot is being written"))?;

    // A standalone node may not have recorded the last step of its clock yet.
    state.saved.wall_time_steps.observe(now, Nanos::ZERO);

    // Save the records after the state, so that every captured counter's limit has a name.
    let SavedRecords { policy: policy_version, limits, bytes } = host.save_records();
    let cluster =
        bytes.with_prefix(encode_cluster_section(&meta, &removed, now.window_offset, &[]));
    Ok(PendingSnapshot { state, now, wall, applied, policy_version, limits, cluster })
}

/// A snapshot that is fully loaded, but has not replaced the host's state yet.
pub struct LoadedSnapshot {
    contents: StateContents,
    records: LoadedRecords,
    pub(crate) meta: SnapshotMeta,
    pub(crate) removed: BTreeSet<NodeId>,
    /// The format number that the snapshot is marked with. No member runs a release that predates
    /// this format.
    pub(crate) format: Option<u32>,
    now: Now,
}

impl LoadedSnapshot {
    /// Loads a snapshot for `host`, without changing the host's state.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is damaged.
    pub fn load(verified: &VerifiedSnapshot, host: &dyn Host) -> io::Result<Self> {
        let header = verified.outline().header;
        let ClusterSection { meta, removed, window_offset, records } =
            decode_cluster_section(verified.cluster_section())?;
        // Limit ids need no translation: a limit has the same id on all nodes for the lifetime of
        // the cluster.
        let loaded = verified.load(host.state(), |limit| Some(limit.id));
        let (contents, _) = loaded.map_err(|damage| io::Error::other(damage.to_string()))?;
        let records = host.load_records(records).map_err(io::Error::other)?;

        let now = Now { time: header.time, utc: header.utc, window_offset };
        let format = Format::parse_trailer(verified.cluster_section());
        Ok(Self { contents, records, meta, removed, format, now })
    }

    /// Replaces the state and the records of `host`, and returns the snapshot's time.
    ///
    /// # Errors
    ///
    /// Fails if the records are unusable. The host cannot continue after that.
    pub fn restore(self, host: &dyn Host) -> io::Result<Now> {
        host.set_time(self.now);
        host.restore_records(self.records, self.now).map_err(io::Error::other)?;
        host.state().restore(self.contents);
        host.state().observe_time(self.now);
        Ok(self.now)
    }
}
