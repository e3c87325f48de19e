//! Memberships and the meta of snapshots. Log entries and snapshot files contain them too.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use crate::types::{LogId, Member, Membership, NodeId, SnapshotMeta};

use super::error::{WireError, wrong};
use super::values::{decode, encode};
use super::{INDEX_MAX, MEMBERSHIP_BYTES_MAX, SNAPSHOT_META_BYTES_MAX};

/// The voters and learners in a membership entry.
pub type Members = openraft::Membership<NodeId, Member>;

/// Encodes a membership for a log entry.
///
/// # Errors
/// It is longer than [`MEMBERSHIP_BYTES_MAX`].
pub fn encode_membership(members: &Members) -> Result<Bytes, WireError> {
    let mut out = BytesMut::new();
    put_membership(members, &mut out)?;
    Ok(out.freeze())
}

/// Decodes what [`encode_membership`] wrote.
///
/// # Errors
/// The bytes are damaged, or a voter is not a member.
pub fn decode_membership(bytes: &[u8]) -> Result<Members, WireError> {
    let read: Members = decode::<MEMBERSHIP_BYTES_MAX, _>("a membership", bytes)?;
    valid(&read)
}

/// Encodes a membership together with the position of its log entry.
///
/// # Errors
/// It is longer than [`SNAPSHOT_META_BYTES_MAX`].
pub fn encode_stored_membership(membership: &Membership) -> Result<Bytes, WireError> {
    let mut out = BytesMut::new();
    encode::<SNAPSHOT_META_BYTES_MAX>("a membership", membership, &mut out)?;
    Ok(out.freeze())
}

/// Decodes what [`encode_stored_membership`] wrote.
///
/// # Errors
/// The bytes are damaged, or a voter is not a member.
pub fn decode_stored_membership(bytes: &[u8]) -> Result<Membership, WireError> {
    let read: Membership = decode::<SNAPSHOT_META_BYTES_MAX, _>("a membership", bytes)?;
    valid_stored(&read)?;
    Ok(read)
}

/// Encodes the meta of a snapshot.
///
/// # Errors
/// It is longer than [`SNAPSHOT_META_BYTES_MAX`].
pub fn encode_snapshot_meta(meta: &SnapshotMeta) -> Result<Bytes, WireError> {
    let mut out = BytesMut::new();
    encode::<SNAPSHOT_META_BYTES_MAX>("a snapshot's meta", meta, &mut out)?;
    Ok(out.freeze())
}

/// Decodes what [`encode_snapshot_meta`] wrote.
///
/// # Errors
/// The bytes are damaged, or a voter is not a member.
pub fn decode_snapshot_meta(bytes: &[u8]) -> Result<SnapshotMeta, WireError> {
    let read: SnapshotMeta = decode::<SNAPSHOT_META_BYTES_MAX, _>("a snapshot's meta", bytes)?;
    valid_stored(&read.last_membership)?;
    Ok(read)
}

pub(super) fn put_membership(members: &Members, out: &mut BytesMut) -> Result<(), WireError> {
    encode::<MEMBERSHIP_BYTES_MAX>("a membership", members, out)
}

/// openraft relies on every voter being a member.
fn valid(members: &Members) -> Result<Members, WireError> {
    let voters: Vec<BTreeSet<NodeId>> = members.get_joint_config().clone();
    let nodes: BTreeMap<NodeId, Member> =
        members.nodes().map(|(id, member)| (*id, member.clone())).collect();
    Members::new(voters, nodes).map_err(|error| wrong("a membership", error))
}

/// A node that has not joined a cluster has an empty membership. No log entry may contain one.
pub(super) fn valid_stored(membership: &Membership) -> Result<(), WireError> {
    if *membership == Membership::default() {
        return Ok(());
    }
    valid(membership.membership()).map(drop)
}

/// Refuses an index above [`INDEX_MAX`].
pub(super) fn bounded(what: &'static str, log_id: Option<LogId>) -> Result<(), WireError> {
    match log_id {
        Some(LogId { index, .. }) if index > INDEX_MAX => {
            Err(wrong(what, format_args!("an index must be at most {INDEX_MAX}, but is {index}")))
        }
        _ => Ok(()),
    }
}
