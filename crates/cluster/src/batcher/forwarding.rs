//! The frames in which a follower forwards proposals to the leader.
//!
//! These frames are never stored, so their layout may change with the peer protocol version.

use bytes::{Buf, BufMut, Bytes};
use tollkeeper_engine::time::UtcTime;

use crate::formats::entry::{Action, EntryData, Malformed, ProposalId, ProposedBatch};
use crate::proposals::ProposalPayload;

/// `term` (8 bytes), `prev_sequence` (8) and the number of proposals (4).
const FRAME_HEADER_BYTES: usize = 20;

/// The flags (1 byte) and `submitted_at` (8), which follow the proposals.
const FRAME_TRAILER_BYTES: usize = 9;

// The first byte of each proposal in a frame.
const KIND_BATCH: u8 = 1;
const KIND_CHANGE: u8 = 2;

/// The only flag, which is always set. Without the flag, a leader with peer protocol 12 would queue
/// the sender's changes behind its batches.
const CHANGES_MAY_OVERTAKE: u8 = 1;

/// A command batch or a change that has an id, but is not yet in a log entry.
pub(super) enum Proposal {
    Batch(ProposedBatch),
    Change(ProposalId, Bytes),
}

impl Proposal {
    pub(super) fn id(&self) -> &ProposalId {
        match self {
            Self::Batch(batch) => &batch.id,
            Self::Change(id, _) => id,
        }
    }

    pub(super) fn new(
        id: ProposalId,
        payload: ProposalPayload,
        submitted_at: Option<UtcTime>,
    ) -> Self {
        match payload {
            ProposalPayload::Batch { policy, body } => Self::Batch(ProposedBatch {
                id,
                policy,
                refused: Vec::new(),
                body,
                callers: 1,
                submitted_at,
            }),
            ProposalPayload::Change(change) => Self::Change(id, change),
        }
    }

    /// Returns the estimated number of callers that wait for this proposal.
    pub(super) fn callers(&self) -> usize {
        match self {
            Self::Batch(batch) => batch.callers,
            Self::Change(..) => 1,
        }
    }

    /// Returns whether the proposal touches only the Redis store.
    pub(super) fn is_for_redis(&self) -> bool {
        matches!(self, Self::Batch(commands) if commands.policy == tollkeeper_engine::batch::ANY_POLICY)
    }

    /// Returns an upper bound on the encoded size.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Batch(batch) => batch.bytes(),
            Self::Change(_, change) => change.len() + 32,
        }
    }
}

pub(super) struct ForwardFrame {
    /// The only term in which the proposals may be proposed.
    pub(super) term: u64,
    /// The highest sequence number forwarded earlier in this term and on this connection, or 0 in
    /// the first frame. Lets the leader detect lost frames.
    pub(super) prev_sequence: u64,
    pub(super) proposals: Vec<Proposal>,
    /// The sender's calendar time when the oldest of the proposals was submitted, if known.
    pub(super) submitted_at: Option<UtcTime>,
}

impl ForwardFrame {
    pub(super) fn new(term: u64, prev_sequence: u64) -> Self {
        Self { term, prev_sequence, proposals: Vec::new(), submitted_at: None }
    }

    pub(super) fn encode(&self) -> Bytes {
        let bytes: usize = self.proposals.iter().map(|proposal| 1 + proposal.bytes()).sum();
        let mut out = Vec::with_capacity(FRAME_HEADER_BYTES + bytes + FRAME_TRAILER_BYTES);
        out.put_u64_le(self.term);
        out.put_u64_le(self.prev_sequence);
        out.put_u32_le(self.proposals.len() as u32);

        for proposal in &self.proposals {
            match proposal {
                Proposal::Batch(batch) => {
                    out.put_u8(KIND_BATCH);
                    batch.encode(&mut out);
                }
                Proposal::Change(id, change) => {
                    out.put_u8(KIND_CHANGE);
                    id.encode(&mut out);
                    out.put_u32_le(change.len() as u32);
                    out.put_slice(change);
                }
            }
        }
        out.put_u8(CHANGES_MAY_OVERTAKE);
        out.put_u64_le(self.submitted_at.map_or(0, UtcTime::as_nanos));
        out.into()
    }

    pub(super) fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        if bytes.len() < FRAME_HEADER_BYTES {
            return Err(Malformed::Truncated);
        }
        let term = bytes.get_u64_le();
        let prev_sequence = bytes.get_u64_le();
        let count = bytes.get_u32_le();

        let mut proposals = Vec::new();
        for _ in 0..count {
            if bytes.is_empty() {
                return Err(Malformed::Truncated);
            }
            proposals.push(match bytes.get_u8() {
                KIND_BATCH => Proposal::Batch(ProposedBatch::decode(&mut bytes)?),
                KIND_CHANGE => {
                    let id = ProposalId::decode(&mut bytes)?;
                    let length = bytes.try_get_u32_le().map_err(|_| Malformed::Truncated)? as usize;
                    if bytes.len() < length {
                        return Err(Malformed::Truncated);
                    }
                    Proposal::Change(id, bytes.split_to(length))
                }
                other => {
                    let found = other.into();
                    return Err(Malformed::InvalidField {
                        field: "the kind of a forwarded proposal",
                        found,
                    });
                }
            });
        }
        if bytes.len() < FRAME_TRAILER_BYTES {
            return Err(Malformed::Truncated);
        }
        let _flags = bytes.get_u8();
        let submitted_at = Some(bytes.get_u64_le()).filter(|at| *at > 0).map(UtcTime::from_nanos);
        Ok(Self { term, prev_sequence, proposals, submitted_at })
    }
}

impl EntryData {
    /// Recovers the proposals from an entry that Raft did not append.
    pub(super) fn into_proposals(self) -> Vec<Proposal> {
        match self.action {
            Action::Batches(batches) => batches.into_iter().map(Proposal::Batch).collect(),
            Action::Change { id, change } => vec![Proposal::Change(id, change)],
            Action::Fence | Action::Checksum | Action::WindowOffset(_) | Action::SetClock(_) => {
                Vec::new()
            }
        }
    }
}

/// Decodes a frame for the fuzz target, and returns the bodies of its batches. Panics if the frame
/// does not round-trip.
#[cfg(any(test, fuzzing))]
pub(crate) fn forwarded_batches(bytes: Bytes) -> Vec<Bytes> {
    let Ok(read) = ForwardFrame::decode(bytes) else { return Vec::new() };
    let written = read.encode();
    assert!(ForwardFrame::decode(written.clone()).is_ok_and(|again| again.encode() == written));
    let batch = |proposal| match proposal {
        Proposal::Batch(batch) => Some(batch.body),
        Proposal::Change(..) => None,
    };
    read.proposals.into_iter().filter_map(batch).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_ends_with_its_submission_time() {
        let submitted_at = Some(UtcTime::from_nanos(7));
        let bytes = ForwardFrame { submitted_at, ..ForwardFrame::new(1, 2) }.encode();
        assert!(ForwardFrame::decode(bytes.slice(..bytes.len() - 1)).is_err());
        assert_eq!(ForwardFrame::decode(bytes).unwrap().submitted_at, submitted_at);
    }
}
