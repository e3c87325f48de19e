//! The encoding of memberships and snapshot metadata, in frames, log entries and snapshot files.
//!
//! A membership lists the voters and learners. A snapshot's metadata is its last entry and the
//! membership at that entry. Encoding fails if a value exceeds its maximum size. Decoding fails if
//! the bytes are corrupt, or if a voter is not a member.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use crate::types::{LogId, Member, Membership, NodeId, SnapshotMeta};

use super::error::{WireError, invalid_body};
use super::values::{decode, encode};
use super::{INDEX_MAX, MEMBERSHIP_BYTES_MAX, SNAPSHOT_META_BYTES_MAX};

/// The voters and learners in a membership entry.
pub type Members = openraft::Membership<NodeId, Member>;

/// Encodes a membership for a log entry, in at most [`MEMBERSHIP_BYTES_MAX`] bytes.
pub fn encode_membership(members: &Members) -> Result<Bytes, WireError> {
    let mut out = BytesMut::new();
    put_membership(members, &mut out)?;
    Ok(out.freeze())
}

pub fn decode_membership(bytes: &[u8]) -> Result<Members, WireError> {
    let decoded: Members = decode::<MEMBERSHIP_BYTES_MAX, _>("a membership", bytes)?;
    validate(&decoded)
}

/// Encodes a membership together with the id of its log entry, in at most
/// [`SNAPSHOT_META_BYTES_MAX`] bytes.
pub fn encode_stored_membership(membership: &Membership) -> Result<Bytes, WireError> {
    let mut out = BytesMut::new();
    encode::<SNAPSHOT_META_BYTES_MAX>("a membership", membership, &mut out)?;
    Ok(out.freeze())
}

pub fn decode_stored_membership(bytes: &[u8]) -> Result<Membership, WireError> {
    let decoded: Membership = decode::<SNAPSHOT_META_BYTES_MAX, _>("a membership", bytes)?;
    validate_stored(&decoded)?;
    Ok(decoded)
}

pub fn encode_snapshot_meta(meta: &SnapshotMeta) -> Result<Bytes, WireError> {
    let mut out = BytesMut::new();
    encode::<SNAPSHOT_META_BYTES_MAX>("a snapshot's meta", meta, &mut out)?;
    Ok(out.freeze())
}

pub fn decode_snapshot_meta(bytes: &[u8]) -> Result<SnapshotMeta, WireError> {
    let decoded: SnapshotMeta = decode::<SNAPSHOT_META_BYTES_MAX, _>("a snapshot's meta", bytes)?;
    validate_stored(&decoded.last_membership)?;
    Ok(decoded)
}

pub(super) fn put_membership(members: &Members, out: &mut BytesMut) -> Result<(), WireError> {
    encode::<MEMBERSHIP_BYTES_MAX>("a membership", members, out)
}

/// Checks that every voter is a member, which openraft relies on.
fn validate(members: &Members) -> Result<Members, WireError> {
    let voters: Vec<BTreeSet<NodeId>> = members.get_joint_config().clone();
    let nodes: BTreeMap<NodeId, Member> =
        members.nodes().map(|(id, member)| (*id, member.clone())).collect();
    Members::new(voters, nodes).map_err(|error| invalid_body("a membership", error))
}

/// Like [`validate`], but accepts the empty membership of a node that has not joined a cluster. No
/// log entry may contain that membership.
pub(super) fn validate_stored(membership: &Membership) -> Result<(), WireError> {
    if *membership == Membership::default() {
        return Ok(());
    }
    validate(membership.membership()).map(drop)
}

/// Rejects an index above [`INDEX_MAX`].
pub(super) fn check_index(what: &'static str, log_id: Option<LogId>) -> Result<(), WireError> {
    match log_id {
        Some(LogId { index, .. }) if index > INDEX_MAX => Err(invalid_body(
            what,
            format_args!("an index must be at most {INDEX_MAX}, but is {index}"),
        )),
        _ => Ok(()),
    }
}
