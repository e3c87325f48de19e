//! Votes, leadership transfers, peer requests, and frames with opaque bodies.
//!
//! Each request has a number that its response repeats. A field named `last` is the last entry of
//! the sender's log. In openraft, a vote is `committed` once a quorum has granted it, so only a
//! leader's vote is.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::raft::{
    TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::types::{LogId, NodeId, TypeConfig, Vote};

use super::error::{WireError, invalid_body};
use super::membership::check_index;
use super::values::{decode, encode, put_text};
use super::{FrameKind, RESPONSE_BYTES_MAX, put_frame};

#[derive(Serialize, Deserialize)]
struct VoteBody {
    vote: Vote,
    last: Option<LogId>,
    is_transfer: bool,
}

/// Appends a candidate's request. `kind` is [`FrameKind::Vote`] or [`FrameKind::PreVote`].
pub fn put_vote(
    kind: FrameKind,
    number: u64,
    request: &VoteRequest<TypeConfig>,
    out: &mut BytesMut,
) -> Result<(), WireError> {
    let VoteRequest { vote, last_log_id, leadership_transfer_from } = *request;
    let body =
        VoteBody { vote, last: last_log_id, is_transfer: leadership_transfer_from.is_some() };
    put_frame(out, kind, |out| encode::<RESPONSE_BYTES_MAX>("a vote", &(number, body), out))
}

/// Decodes a candidate's request. `local_vote` is the receiver's vote.
///
/// The request says whether leadership was transferred to the candidate, but not by whom. That
/// leader had the term before the candidate's, so the transfer ends the lease of `local_vote`
/// unless `local_vote` is from a later term than that leader's.
pub(crate) fn read_vote(
    body: &[u8],
    local_vote: Vote,
) -> Result<(u64, VoteRequest<TypeConfig>), WireError> {
    let (number, body) = decode::<RESPONSE_BYTES_MAX, (u64, VoteBody)>("a vote", body)?;
    if body.vote.committed {
        return Err(invalid_body("a vote", "the sender must be a candidate, not a leader"));
    }
    check_index("a vote", body.last)?;

    let mut request = VoteRequest::new(body.vote, body.last);
    let ends_lease = body.is_transfer && local_vote.leader_id.term < body.vote.leader_id.term;
    request.leadership_transfer_from = ends_lease.then_some(local_vote);
    Ok((number, request))
}

#[derive(Serialize, Deserialize)]
struct VoteResponseBody {
    vote: Vote,
    is_granted: bool,
    last: Option<LogId>,
}

pub(crate) fn put_vote_response(
    number: u64,
    answer: &VoteResponse<TypeConfig>,
    out: &mut BytesMut,
) -> Result<(), WireError> {
    let VoteResponse { vote, vote_granted, last_log_id } = *answer;
    let body = VoteResponseBody { vote, is_granted: vote_granted, last: last_log_id };
    put_frame(out, FrameKind::VoteAnswer, |out| {
        encode::<RESPONSE_BYTES_MAX>("a vote", &(number, body), out)
    })
}

pub(crate) fn read_vote_response(
    body: &[u8],
) -> Result<(u64, VoteResponse<TypeConfig>), WireError> {
    let (number, body) = decode::<RESPONSE_BYTES_MAX, (u64, VoteResponseBody)>("a vote", body)?;
    check_index("a vote", body.last)?;
    Ok((number, VoteResponse::new(body.vote, body.last, body.is_granted)))
}

#[derive(Serialize, Deserialize)]
struct TransferBody {
    from: Vote,
    to: NodeId,
    last: Option<LogId>,
}

/// Appends a leader's request that another node take over.
pub fn put_transfer(
    number: u64,
    request: &TransferLeaderRequest<TypeConfig>,
    out: &mut BytesMut,
) -> Result<(), WireError> {
    let last = request.last_log_id().copied();
    let body = TransferBody { from: *request.from_leader(), to: *request.to_node_id(), last };
    put_frame(out, FrameKind::Transfer, |out| {
        encode::<RESPONSE_BYTES_MAX>("a transfer", &(number, body), out)
    })
}

pub(crate) fn read_transfer(
    body: &[u8],
) -> Result<(u64, TransferLeaderRequest<TypeConfig>), WireError> {
    let (number, body) = decode::<RESPONSE_BYTES_MAX, (u64, TransferBody)>("a transfer", body)?;
    if !body.from.committed {
        return Err(invalid_body("a transfer", "the sender is not a leader"));
    }
    check_index("a transfer", body.last)?;
    Ok((number, TransferLeaderRequest::new(body.from, body.to, body.last)))
}

#[derive(Serialize, Deserialize)]
enum TransferResult {
    Accepted,
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

pub(crate) fn put_transfer_response(
    number: u64,
    answer: &TransferLeaderResponse<TypeConfig>,
    out: &mut BytesMut,
) -> Result<(), WireError> {
    let result = match *answer {
        Ok(()) => TransferResult::Accepted,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            TransferResult::VoteChanged { expected, actual }
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            TransferResult::LogNotFlushed { expected, actual }
        }
    };
    put_frame(out, FrameKind::TransferAnswer, |out| {
        encode::<RESPONSE_BYTES_MAX>("a transfer", &(number, result), out)
    })
}

pub(crate) fn read_transfer_response(
    body: &[u8],
) -> Result<(u64, TransferLeaderResponse<TypeConfig>), WireError> {
    let (number, result) = decode::<RESPONSE_BYTES_MAX, (u64, _)>("a transfer", body)?;
    let answer = match result {
        TransferResult::Accepted => Ok(()),
        TransferResult::VoteChanged { expected, actual } => {
            Err(TransferLeaderError::VoteChanged { expected, actual })
        }
        TransferResult::LogNotFlushed { expected, actual } => {
            Err(TransferLeaderError::LogNotFlushed { expected, actual })
        }
    };
    Ok((number, answer))
}

/// Appends a frame with a number and opaque bytes, for [`FrameKind::Ask`], [`FrameKind::AskAnswer`]
/// and [`FrameKind::SnapshotChunk`]. A chunk's number is its offset.
pub fn put_numbered(
    kind: FrameKind,
    number: u64,
    bytes: &[u8],
    out: &mut BytesMut,
) -> Result<(), WireError> {
    put_frame(out, kind, |out| {
        out.put_u64_le(number);
        out.put_slice(bytes);
        Ok(())
    })
}

pub(crate) fn read_numbered(mut body: Bytes) -> Result<(u64, Bytes), WireError> {
    let number =
        body.try_get_u64_le().map_err(|_| invalid_body("a frame", "the message is truncated"))?;
    Ok((number, body))
}

pub(crate) fn put_failure(number: u64, reason: &str, out: &mut BytesMut) -> Result<(), WireError> {
    put_frame(out, FrameKind::Failure, |out| {
        out.put_u64_le(number);
        put_text(reason, out);
        Ok(())
    })
}

pub(crate) fn put_empty(kind: FrameKind, out: &mut BytesMut) -> Result<(), WireError> {
    put_frame(out, kind, |_| Ok(()))
}

pub fn put_link(frame: &[u8], out: &mut BytesMut) -> Result<(), WireError> {
    put_frame(out, FrameKind::Link, |out| {
        out.put_slice(frame);
        Ok(())
    })
}
