//! The frames that begin and end a snapshot transfer.
//!
//! The leader sends `SnapshotBegin` with the length, then the chunks, then `SnapshotEnd` with their
//! checksum. The follower's final response is `SnapshotDone` with its vote, or `SnapshotFailed`
//! with a reason.

use bytes::{Buf, BufMut, BytesMut};
use openraft::LogIdOptionExt;
use serde::{Deserialize, Serialize};

use crate::types::{SnapshotMeta, Vote};

use super::error::{WireError, invalid_body};
use super::membership::{check_index, validate_stored};
use super::values::{decode, encode, expect_end, put_text};
use super::{FrameKind, RESPONSE_BYTES_MAX, put_frame};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotBegin {
    /// The leader's vote.
    pub vote: Vote,
    /// The total size of all chunks, in bytes.
    pub length: u64,
    pub meta: SnapshotMeta,
}

pub fn put_snapshot_begin(begin: &SnapshotBegin, out: &mut BytesMut) -> Result<(), WireError> {
    const MAX: usize = FrameKind::SnapshotBegin.body_bytes_max();
    put_frame(out, FrameKind::SnapshotBegin, |out| encode::<MAX>("a snapshot", begin, out))
}

pub(crate) fn read_snapshot_begin(body: &[u8]) -> Result<SnapshotBegin, WireError> {
    const MAX: usize = FrameKind::SnapshotBegin.body_bytes_max();
    let begin: SnapshotBegin = decode::<MAX, _>("a snapshot", body)?;
    let last = begin.meta.last_log_id;
    let membership = &begin.meta.last_membership;

    validate_stored(membership)?;
    check_index("a snapshot", last)?;
    if !begin.vote.committed {
        return Err(invalid_body("a snapshot", "the sender is not a leader"));
    }
    if last.is_some_and(|last| last.leader_id > begin.vote.leader_id) {
        return Err(invalid_body("a snapshot", "the snapshot is newer than its leader"));
    }
    if membership.log_id().index() > last.index() {
        return Err(invalid_body("a snapshot", "its membership is newer than its last entry"));
    }
    Ok(begin)
}

/// Appends the frame that ends a snapshot. `checksum` is the CRC-32C of all chunks.
pub fn put_snapshot_end(checksum: u32, out: &mut BytesMut) -> Result<(), WireError> {
    put_frame(out, FrameKind::SnapshotEnd, |out| {
        out.put_u64_le(u64::from(checksum));
        Ok(())
    })
}

pub(crate) fn read_snapshot_end(mut body: &[u8]) -> Result<u32, WireError> {
    let checksum = body.try_get_u64_le().ok().and_then(|checksum| u32::try_from(checksum).ok());
    let checksum =
        checksum.ok_or_else(|| invalid_body("a snapshot's end", "the message is truncated"))?;
    expect_end("a snapshot's end", body)?;
    Ok(checksum)
}

pub(crate) fn put_snapshot_done(vote: Vote, out: &mut BytesMut) -> Result<(), WireError> {
    put_frame(out, FrameKind::SnapshotDone, |out| {
        encode::<RESPONSE_BYTES_MAX>("a vote", &vote, out)
    })
}

pub(crate) fn read_snapshot_done(body: &[u8]) -> Result<Vote, WireError> {
    decode::<RESPONSE_BYTES_MAX, _>("a vote", body)
}

pub(crate) fn put_snapshot_failed(reason: &str, out: &mut BytesMut) -> Result<(), WireError> {
    put_frame(out, FrameKind::SnapshotFailed, |out| {
        put_text(reason, out);
        Ok(())
    })
}
