//! AppendEntries requests and responses.
//!
//! A request frame has an `AppendHeader` followed by the entries. The follower responds with how
//! far its log now matches, with a conflict at the preceding entry, or with a higher vote.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};
use serde::{Deserialize, Serialize};

use crate::types::{EncodedEntry, LeaderId, LogEntry, LogId, TypeConfig, Vote};

use super::error::{WireError, invalid_body};
use super::membership::{check_index, decode_membership, put_membership};
use super::values::{decode, decode_front, encode, expect_end};
use super::{APPEND_BYTES_MAX, ENTRY_BYTES_MAX, FrameKind, RESPONSE_BYTES_MAX, put_frame};

const LABEL: &str = "an AppendEntries request";

pub(super) const APPEND_HEADER_BYTES_MAX: usize = 128;
/// The term, node id, index, kind and payload length that precede each entry's payload.
pub(super) const ENTRY_HEADER_BYTES: usize = 8 + 8 + 8 + 1 + 4;

// The kinds of entry.
const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// The identifier of a request. Requests in one session get their responses in order, and the first
/// error ends the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sequence {
    /// Increases with each session on a connection.
    pub session: u64,
    /// Increases by one with each request in a session.
    pub number: u64,
}

#[derive(Serialize, Deserialize)]
struct AppendHeader {
    sequence: Sequence,
    vote: Vote,
    prev: Option<LogId>,
    commit: Option<LogId>,
    count: u32,
}

/// The fields shared by all frames of one request. A large request is split into several frames.
pub struct Envelope {
    /// The leader's vote.
    pub vote: Vote,
    /// The last entry that the leader has committed.
    pub commit: Option<LogId>,
}

/// Appends a frame with as many of `entries` as fit, and returns their number, which is 0 only if
/// `entries` is empty. `prev` is the entry that precedes them.
///
/// # Errors
///
/// Fails if the first entry alone is too large.
pub fn put_append(
    sequence: Sequence,
    envelope: &Envelope,
    prev: Option<LogId>,
    entries: &[LogEntry],
    out: &mut BytesMut,
) -> Result<usize, WireError> {
    let mut count = 0;
    put_frame(out, FrameKind::Append, |out| {
        let start = out.len();
        let Envelope { vote, commit } = *envelope;
        let head = AppendHeader { sequence, vote, prev, commit, count: 0 };
        encode::<APPEND_HEADER_BYTES_MAX>(LABEL, &head, out)?;
        // The count is the header's last field, and is filled in below.
        let count_at = out.len() - 4;

        for entry in entries {
            let before = out.len();
            put_entry(entry, out)?;
            if out.len() - start > APPEND_BYTES_MAX {
                let found = out.len() - before - ENTRY_HEADER_BYTES;
                out.truncate(before);
                if count == 0 {
                    let what = "an entry of the log";
                    return Err(WireError::Length { what, found, max: ENTRY_BYTES_MAX });
                }
                break;
            }
            count += 1;
        }

        out[count_at..count_at + 4].copy_from_slice(&(count as u32).to_le_bytes());
        Ok(())
    })?;

    debug_assert!(count > 0 || entries.is_empty(), "each frame makes progress");
    Ok(count)
}

fn put_entry(entry: &LogEntry, out: &mut BytesMut) -> Result<(), WireError> {
    let LogId { leader_id, index } = entry.log_id;
    out.put_u64_le(leader_id.term);
    out.put_u64_le(leader_id.node_id);
    out.put_u64_le(index);

    match &entry.payload {
        EntryPayload::Blank => {
            out.put_u8(BLANK);
            out.put_u32_le(0);
        }
        EntryPayload::Normal(EncodedEntry(bytes)) => {
            let found = bytes.len();
            if found > ENTRY_BYTES_MAX {
                let what = "an entry of the log";
                return Err(WireError::Length { what, found, max: ENTRY_BYTES_MAX });
            }
            out.put_u8(NORMAL);
            out.put_u32_le(found as u32);
            out.put_slice(bytes);
        }
        EntryPayload::Membership(members) => {
            out.put_u8(MEMBERSHIP);
            let length_at = out.len();
            out.put_u32_le(0);
            put_membership(members, out)?;
            let length = (out.len() - length_at - 4) as u32;
            out[length_at..length_at + 4].copy_from_slice(&length.to_le_bytes());
        }
    }
    Ok(())
}

#[inline]
fn read_entry(rest: &mut Bytes) -> Result<LogEntry, WireError> {
    let short = |_| invalid_body(LABEL, "the message is truncated");
    let term = rest.try_get_u64_le().map_err(short)?;
    let node_id = rest.try_get_u64_le().map_err(short)?;
    let index = rest.try_get_u64_le().map_err(short)?;
    let kind = rest.try_get_u8().map_err(short)?;
    let length = rest.try_get_u32_le().map_err(short)? as usize;
    if length > rest.len() {
        return Err(invalid_body(LABEL, "an entry extends past the end of the request"));
    }

    let bytes = rest.split_to(length);
    let payload = match kind {
        BLANK if bytes.is_empty() => EntryPayload::Blank,
        NORMAL => EntryPayload::Normal(EncodedEntry(bytes)),
        MEMBERSHIP => EntryPayload::Membership(decode_membership(&bytes)?),
        _ => return Err(invalid_body(LABEL, format_args!("an entry has the unknown kind {kind}"))),
    };
    let log_id = LogId { leader_id: LeaderId { term, node_id }, index };
    Ok(LogEntry { log_id, payload })
}

/// Decodes a request, and validates what openraft relies on: the vote is a leader's, the entries
/// are consecutive, and none is newer than the leader.
pub(crate) fn read_append(
    body: &Bytes,
) -> Result<(Sequence, AppendEntriesRequest<TypeConfig>), WireError> {
    let (head, consumed): (AppendHeader, usize) =
        decode_front::<APPEND_HEADER_BYTES_MAX, _>(LABEL, body)?;
    let AppendHeader { sequence, vote, prev, commit, count } = head;
    // In openraft, a vote is `committed` once a quorum has granted it, so only a leader's vote is.
    if !vote.committed {
        return Err(invalid_body(LABEL, "the sender is not a leader"));
    }

    let mut rest = body.slice(consumed..);
    let count = count as usize;
    if count > rest.len() / ENTRY_HEADER_BYTES {
        return Err(invalid_body(
            LABEL,
            format_args!("{count} entries cannot fit into the request"),
        ));
    }

    let mut entries = Vec::with_capacity(count);
    let mut last = prev;
    for _ in 0..count {
        let entry = read_entry(&mut rest)?;
        let log_id = entry.log_id;
        let index = log_id.index;
        let is_next = match last {
            None => index == 0,
            Some(last) => {
                Some(index) == last.index.checked_add(1) && last.leader_id <= log_id.leader_id
            }
        };
        if !is_next || log_id.leader_id > vote.leader_id {
            return Err(invalid_body(
                LABEL,
                format_args!("entry {log_id} cannot follow the one before it"),
            ));
        }
        last = Some(log_id);
        entries.push(entry);
    }

    if prev.is_some_and(|prev| prev.leader_id > vote.leader_id) {
        return Err(invalid_body(LABEL, "the preceding entry is from a later leader"));
    }
    expect_end(LABEL, &rest)?;
    check_index(LABEL, prev)?;
    check_index(LABEL, last)?;
    check_index(LABEL, commit)?;

    let request = AppendEntriesRequest { vote, prev_log_id: prev, entries, leader_commit: commit };
    Ok((sequence, request))
}

/// Returns the id of a request's last entry, or `prev` if it has no entries.
pub(crate) fn last_log_id(prev: Option<LogId>, entries: &[LogEntry]) -> Option<LogId> {
    entries.last().map(|entry| entry.log_id).or(prev)
}

#[derive(Serialize, Deserialize)]
enum AppendResult {
    Matched(Option<LogId>),
    Conflict(LogId),
    HigherVote(Vote),
}

pub(crate) fn put_append_response(
    sequence: Sequence,
    result: &StreamAppendResult<TypeConfig>,
    out: &mut BytesMut,
) -> Result<(), WireError> {
    let result = match *result {
        Ok(matched) => AppendResult::Matched(matched),
        Err(StreamAppendError::Conflict(log_id)) => AppendResult::Conflict(log_id),
        Err(StreamAppendError::HigherVote(vote)) => AppendResult::HigherVote(vote),
    };
    put_frame(out, FrameKind::AppendAnswer, |out| {
        encode::<RESPONSE_BYTES_MAX>("an answer", &(sequence, result), out)
    })
}

pub(crate) fn read_append_response(
    body: &[u8],
) -> Result<(Sequence, StreamAppendResult<TypeConfig>), WireError> {
    let (sequence, result) = decode::<RESPONSE_BYTES_MAX, (Sequence, _)>("an answer", body)?;
    let result = match result {
        AppendResult::Matched(matched) => Ok(matched),
        AppendResult::Conflict(log_id) => Err(StreamAppendError::Conflict(log_id)),
        AppendResult::HigherVote(vote) => Err(StreamAppendError::HigherVote(vote)),
    };
    Ok((sequence, result))
}
