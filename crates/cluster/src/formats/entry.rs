//! The encoding of a log entry's payload. `docs/internals/formats/cluster.md` gives the byte
//! offsets.
//!
//! An entry has a timestamp, an apply version and an [`Action`]. Most entries carry command
//! batches, whose bodies stay encoded until [`decode_batch`] reads them.
//!
//! Every node reads every entry, possibly years after it was written. The layout therefore depends
//! on no serialization library, and the meaning of a byte changes only with the format number.

use bytes::Bytes;
use tollkeeper_engine::batch::{ANY_POLICY, COMMANDS_MAX};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::decision::{Refusal, Shortage};
use tollkeeper_engine::time::{Now, Timestamp, UtcTime};

use crate::formats::command_batch::skip_checks;
use crate::formats::malformed::Malformed::Truncated;
use crate::formats::malformed::{malformed, split_bytes};
use crate::formats::versions::{APPLY_VERSION_MAX, apply_version_for_tag};

pub use super::command_batch::{decode_batch, encode_batch};
pub use super::malformed::Malformed;
pub use super::versions::FORMAT;

pub(crate) const HEADER_BYTES: usize = 32;
const BATCH_HEADER_BYTES: usize = 40;
const REFUSAL_BYTES: usize = 16;

/// The maximum size of an encoded batch. Only a batch for the Redis store may be larger, up to a
/// whole entry.
pub const BATCH_BYTES_MAX: usize = 1 << 19;

/// The maximum size of an entry of batches.
pub const ENTRY_BYTES_MAX: usize = 1 << 21;

/// The maximum number of commands that the leader puts in one entry. A larger batch gets an entry
/// of its own.
pub const COMMANDS_PER_ENTRY: usize = 16_384;

/// The maximum number of batches in one entry.
pub const BATCHES_MAX: usize = 8192;

/// The maximum size of a policy change without its metadata. Releases up to 0.5.0 accept no larger
/// change.
pub const POLICY_CHANGE_BYTES_MAX: usize = 800 << 10;

/// The maximum size of a change. A change may hold a whole policy with its metadata, and must fit in
/// one forwarded frame.
pub const CHANGE_BYTES_MAX: usize = POLICY_CHANGE_BYTES_MAX + 1024;

/// The latest time that an entry may have. As wall time this is in the year 2262, where the system
/// clock also ends.
const TIME_NANOS_MAX: u64 = i64::MAX as u64;

/// The payload of a log entry.
#[derive(Clone, Debug)]
pub struct EntryData {
    /// The time at which all nodes apply the entry, assigned by the leader.
    pub now: Now,
    /// The version of the semantics with which all nodes apply the entry.
    pub apply_version: u8,
    pub action: Action,
}

/// What applying an entry does.
#[derive(Clone, Debug)]
pub enum Action {
    Batches(Vec<ProposedBatch>),
    /// Carries only a timestamp. Each leader starts its clock with a fence.
    Fence,
    /// Changes the policy or an operator's records, such as overrides and identities.
    Change {
        id: ProposalId,
        /// In the encoding of the [host](crate::Host).
        change: Bytes,
    },
    /// Makes every node hash its table, so that the hashes can be compared.
    Checksum,
    /// Sets how many seconds windows run ahead of the system clocks. See
    /// [`Now::with_window_offset`].
    WindowOffset(u32),
    /// Sets wall time, and moves windows that would then lie in the future to the present.
    SetClock(UtcTime),
}

/// A proposal's identifier, unique across the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId {
    /// The origin node, which made the proposal and responds to the caller.
    pub node: u64,
    /// A random number that the node picks each time it starts.
    pub incarnation: u64,
    /// Counts from 1 within the incarnation, in order of submission.
    pub sequence: u64,
}

/// A command batch in a log entry, or on its way to one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProposedBatch {
    /// Lets the origin node find the caller that is waiting for the outcomes.
    pub id: ProposalId,
    /// The policy version under which the batch was resolved.
    pub policy: u64,
    /// The commands that the leader refused for lack of capacity, sorted by their position in the
    /// batch. A final element beyond all commands may carry the growth budget (see
    /// `set_growth_budget`).
    pub refused: Vec<(u32, Refusal)>,
    /// The commands, as written by [`encode_batch`].
    pub body: Bytes,
    /// The leader's estimate of how many callers are waiting for the batch. Not stored in the log.
    pub callers: usize,
    /// The origin node's calendar time when the batch, or the oldest batch in its frame, was
    /// submitted. Not stored in the log.
    pub submitted_at: Option<UtcTime>,
}

const KIND_BATCHES: u8 = 1;
const KIND_FENCE: u8 = 2;
const KIND_CHANGE: u8 = 3;
const KIND_CHECKSUM: u8 = 4;
const KIND_WINDOW_OFFSET: u8 = 5;
const KIND_SET_CLOCK: u8 = 6;

/// The policy version that the leader gives a batch that some member could not decode. All nodes
/// skip such a batch.
pub(crate) const TOO_NEW: u64 = u64::MAX - 1;

/// Reads a time and checks its range. Time never moves backwards, so one absurd value would be
/// permanent.
fn read_time(header: &mut &[u8], field: &'static str) -> Result<u64, Malformed> {
    let nanos = header.read_u64().ok_or(Truncated)?;
    if nanos > TIME_NANOS_MAX { Err(malformed(field, nanos)) } else { Ok(nanos) }
}

impl EntryData {
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(HEADER_BYTES + self.action.bytes());
        let (kind, parts) = match &self.action {
            Action::Batches(batches) => (KIND_BATCHES, batches.len() as u32),
            Action::Fence => (KIND_FENCE, 0),
            Action::Change { change, .. } => (KIND_CHANGE, change.len() as u32),
            Action::Checksum => (KIND_CHECKSUM, 0),
            Action::WindowOffset(seconds) => (KIND_WINDOW_OFFSET, *seconds),
            Action::SetClock(_) => (KIND_SET_CLOCK, 0),
        };

        out.extend_from_slice(&[FORMAT, self.apply_version, kind, 0]);
        out.write_u32(parts);
        out.write_u64(self.now.time.as_nanos());
        out.write_u64(self.now.utc.as_nanos());
        out.write_u64(if let Action::SetClock(to) = self.action { to.as_nanos() } else { 0 });

        match &self.action {
            Action::Batches(batches) => {
                for batch in batches {
                    batch.encode(&mut out);
                }
            }
            Action::Change { id, change } => {
                id.encode(&mut out);
                out.extend_from_slice(change);
            }
            Action::Fence | Action::Checksum | Action::WindowOffset(_) | Action::SetClock(_) => {}
        }
        out.into()
    }

    /// Checks that this build can apply the entry.
    pub fn check_version(bytes: &[u8]) -> Result<(), Malformed> {
        match *bytes {
            [format, apply_version, ..]
                if format != FORMAT || !(1..=APPLY_VERSION_MAX).contains(&apply_version) =>
            {
                Err(Malformed::UnsupportedVersion { format, apply_version })
            }
            _ => Ok(()),
        }
    }

    /// Decodes an entry, leaving the bodies of its batches encoded.
    pub fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        Self::check_version(&bytes)?;

        let mut header = &split_bytes(&mut bytes, HEADER_BYTES)?[..];
        let [_format, apply_version, kind, _] = header.read_array().ok_or(Truncated)?;
        let parts = header.read_u32().ok_or(Truncated)? as usize;
        let time = Timestamp::from_nanos(read_time(&mut header, "cluster time")?);
        let now = Now::new(time, UtcTime::from_nanos(read_time(&mut header, "wall time")?));

        let action = match kind {
            KIND_BATCHES => {
                if parts > BATCHES_MAX {
                    return Err(malformed("the number of command batches", parts as u64));
                }
                let batches = (0..parts).map(|_| ProposedBatch::decode(&mut bytes));
                Action::Batches(batches.collect::<Result<_, _>>()?)
            }
            KIND_FENCE => Action::Fence,
            KIND_CHANGE => {
                let id = ProposalId::decode(&mut bytes)?;
                Action::Change { id, change: split_bytes(&mut bytes, parts)? }
            }
            KIND_CHECKSUM => Action::Checksum,
            KIND_WINDOW_OFFSET => Action::WindowOffset(parts as u32),
            KIND_SET_CLOCK => {
                Action::SetClock(UtcTime::from_nanos(read_time(&mut header, "the new wall time")?))
            }
            other => return Err(malformed("the entry's kind", other)),
        };

        if !bytes.is_empty() {
            return Err(Malformed::TrailingBytes(bytes.len()));
        }
        Ok(Self { now, apply_version, action })
    }
}

/// Returns whether an encoded entry carries command batches.
pub fn has_batches(entry: &[u8]) -> bool {
    entry.get(2) == Some(&KIND_BATCHES)
}

/// Returns whether an encoded entry carries only checks, none of which came from `node`.
pub(crate) fn has_only_remote_checks(entry: &Bytes, node: u64) -> bool {
    if !has_batches(entry) {
        return false;
    }

    let mut batches = entry.clone();
    // An entry too short for its header is also too short for a batch, so the loop ends at once.
    let _ = split_bytes(&mut batches, HEADER_BYTES);
    while let Ok(batch) = ProposedBatch::decode(&mut batches) {
        if batch.id.node == node || skip_checks(&batch.body).is_none() {
            return false;
        }
    }
    true
}

impl Action {
    fn bytes(&self) -> usize {
        match self {
            Self::Batches(batches) => batches.iter().map(ProposedBatch::bytes).sum(),
            Self::Change { change, .. } => ProposalId::BYTES + change.len(),
            Self::Fence | Self::Checksum | Self::WindowOffset(_) | Self::SetClock(_) => 0,
        }
    }
}

impl ProposalId {
    const BYTES: usize = 24;

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.write_u64s(&[self.node, self.incarnation, self.sequence]);
    }

    /// Consumes an id from the front of `bytes`.
    pub fn decode(bytes: &mut Bytes) -> Result<Self, Malformed> {
        let mut id = &split_bytes(bytes, Self::BYTES)?[..];
        let [node, incarnation, sequence] = id.read_u64s().ok_or(Truncated)?;
        Ok(Self { node, incarnation, sequence })
    }
}

impl ProposedBatch {
    /// Returns the encoded size, including the header.
    pub fn bytes(&self) -> usize {
        BATCH_HEADER_BYTES + self.refused.len() * REFUSAL_BYTES + self.body.len()
    }

    /// Returns the number of records in the body. A run of identical checks is one record.
    pub(crate) fn record_count(&self) -> usize {
        self.body.as_ref().read_u32().map_or(0, |count| count as usize)
    }

    /// Returns the apply version that a node needs in order to apply the batch, or to skip it.
    pub(crate) fn required_version(&self) -> u8 {
        let version_tag = match self.body.get(6) {
            Some(&version_tag) if self.policy != TOO_NEW => version_tag,
            _ => 0,
        };
        apply_version_for_tag(version_tag)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        self.id.encode(out);
        out.write_u64(self.policy);
        out.write_u32(self.body.len() as u32);
        out.write_u32(self.refused.len() as u32);

        for (position, refusal) in &self.refused {
            // `TableFull` is the only reason for which the leader refuses a command.
            let (limit, shortage) = match *refusal {
                Refusal::TableFull { limit, shortage } => (limit, shortage),
                _ => (None, Shortage::Memory),
            };
            out.write_u32(*position);
            out.write_u32(limit.map_or(u32::MAX, |limit| u32::from(limit.0)));
            out.write_u64(shortage.to_word());
        }
        out.extend_from_slice(&self.body);
    }

    /// Consumes a batch from the front of `bytes`, leaving its body encoded.
    pub fn decode(bytes: &mut Bytes) -> Result<Self, Malformed> {
        let id = ProposalId::decode(bytes)?;
        let mut header = &split_bytes(bytes, BATCH_HEADER_BYTES - ProposalId::BYTES)?[..];
        let policy = header.read_u64().ok_or(Truncated)?;
        let body_bytes = header.read_u32().ok_or(Truncated)? as usize;
        let refused = header.read_u32().ok_or(Truncated)? as usize;

        let body_bytes_max = if policy == ANY_POLICY { ENTRY_BYTES_MAX } else { BATCH_BYTES_MAX };
        if body_bytes > body_bytes_max {
            return Err(malformed("the size of a command batch", body_bytes as u64));
        }
        // Every command may be refused, and one more element may carry the growth budget.
        if refused > COMMANDS_MAX + 1 {
            return Err(malformed("the number of refused commands", refused as u64));
        }

        let mut records = &split_bytes(bytes, refused * REFUSAL_BYTES)?[..];
        let refused = (0..refused).map(|_| {
            let position = records.read_u32()?;
            let limit = u16::try_from(records.read_u32()?).ok().map(LimitId);
            let shortage = Shortage::from_word(records.read_u64()?);
            Some((position, Refusal::TableFull { limit, shortage }))
        });
        let refused = refused.collect::<Option<_>>().ok_or(Truncated)?;
        let body = split_bytes(bytes, body_bytes)?;
        Ok(Self { id, policy, refused, body, callers: 1, submitted_at: None })
    }
}

#[cfg(test)]
mod tests;
