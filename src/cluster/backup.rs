//! Makes the cluster section for the snapshots that no running cluster writes: those of a node that
//! runs alone, and the first one of a new cluster. All snapshots have the same layout, so each can
//! be restored as a cluster or as a single node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Deref;

use crate::disk::VerifiedSnapshot;
use crate::engine::time::{Lead, Now};

use super::host::Host;
use super::state_machine::{encode_cluster_section, load_verified};
use super::types::{LeaderId, LogId, Member, Membership, NodeId, SnapshotMeta};
use super::wire::Members;

/// The section for a snapshot of a node that runs alone. `state` is as in
/// [`Host::snapshot_metadata`].
pub fn standalone_section(state: &[u8]) -> Vec<u8> {
    encode_cluster_section(&SnapshotMeta::default(), &BTreeSet::new(), Lead::NONE, state)
}

/// The section for the first snapshot of a cluster with a single node. The snapshot takes the place
/// of the log entry with which other clusters begin.
///
/// # Errors
/// openraft refuses the membership.
pub fn first_section(node: NodeId, peer: String, state: &[u8]) -> io::Result<Vec<u8>> {
    let log_id = LogId { leader_id: LeaderId { term: 0, node_id: node }, index: 0 };
    let member = Member { peer, clients: String::new() };
    let members = Members::new(vec![[node].into()], BTreeMap::from([(node, member)]));
    let members = members.map_err(io::Error::other)?;
    let last_membership = Membership::new(Some(log_id), members);
    let meta = SnapshotMeta { last_log_id: Some(log_id), last_membership };
    Ok(encode_cluster_section(&meta, &BTreeSet::new(), Lead::NONE, state))
}

/// Replaces the state of `host` by that of any snapshot. Returns the time at which it was taken.
///
/// # Errors
/// The snapshot is damaged, or has no policy.
pub fn restore_host<B>(verified: &VerifiedSnapshot<B>, host: &dyn Host) -> io::Result<Now>
where
    B: Deref<Target = [u8]> + Sync,
{
    let (contents, _, now) = load_verified(verified, host)?;
    host.restore(contents).map_err(io::Error::other)?;
    Ok(now)
}
