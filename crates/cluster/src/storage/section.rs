//! Encodes and decodes the cluster section of a snapshot, which only this crate reads.
//!
//! Standalone nodes write the section too, so that any snapshot can be restored as either a cluster
//! or a standalone node. Integers are little-endian.
//!
//! ```text
//! u32    length of the metadata, with the two flags below in its top bits
//! bytes  Raft's snapshot metadata: the last log id and the membership
//! if HAS_REMOVED_NODES:
//!   u32  number of removed nodes, followed by a u64 id for each
//! if HAS_WINDOW_OFFSET:
//!   u32  seconds
//!   u32  calendar_paused_at
//! bytes  the host's records
//! ```
//!
//! The [`WindowOffset`] is how far windows run ahead of wall time after the clocks were set back.

use std::collections::BTreeSet;
use std::io;

use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::time::WindowOffset;

use crate::formats::wire;
use crate::types::{NodeId, SnapshotMeta};

/// A flag in the length word. The metadata is never long enough to need the top two bits.
const HAS_REMOVED_NODES: u32 = 1 << 31;

const HAS_WINDOW_OFFSET: u32 = 1 << 30;

pub(crate) fn encode_cluster_section(
    meta: &SnapshotMeta,
    removed: &BTreeSet<NodeId>,
    window_offset: WindowOffset,
    records: &[u8],
) -> Vec<u8> {
    // Cannot fail, because a membership in the log has at most `MEMBERSHIP_BYTES_MAX` bytes.
    let meta = wire::encode_snapshot_meta(meta).unwrap_or_default();

    let mut out = Vec::with_capacity(4 + meta.len() + records.len());
    let mut length_and_flags = meta.len() as u32;
    if !removed.is_empty() {
        length_and_flags |= HAS_REMOVED_NODES;
    }
    if window_offset != WindowOffset::NONE {
        length_and_flags |= HAS_WINDOW_OFFSET;
    }
    out.write_u32(length_and_flags);
    out.extend_from_slice(&meta);

    if !removed.is_empty() {
        out.write_u32(removed.len() as u32);
        for node in removed {
            out.write_u64(*node);
        }
    }
    if window_offset != WindowOffset::NONE {
        out.write_u32s(&[window_offset.seconds, window_offset.calendar_paused_at]);
    }
    out.extend_from_slice(records);
    out
}

#[derive(Debug, PartialEq)]
pub(crate) struct ClusterSection<'a> {
    pub(crate) meta: SnapshotMeta,
    pub(crate) removed: BTreeSet<NodeId>,
    pub(crate) window_offset: WindowOffset,
    /// The operators' records, in an encoding that only the host understands.
    pub(crate) records: &'a [u8],
}

pub(crate) fn decode_cluster_section(mut bytes: &[u8]) -> io::Result<ClusterSection<'_>> {
    let damaged = || io::Error::other("the snapshot's cluster section is truncated");
    let length_and_flags = bytes.read_u32().ok_or_else(damaged)?;
    let meta_length = (length_and_flags & !(HAS_REMOVED_NODES | HAS_WINDOW_OFFSET)) as usize;
    let meta = bytes.read_slice(meta_length).ok_or_else(damaged)?;
    let meta = wire::decode_snapshot_meta(meta).map_err(io::Error::other)?;

    let mut removed = BTreeSet::new();
    if length_and_flags & HAS_REMOVED_NODES != 0 {
        removed.extend(bytes.read_list(ByteReader::read_u64).ok_or_else(damaged)?);
    }

    let mut window_offset = WindowOffset::NONE;
    if length_and_flags & HAS_WINDOW_OFFSET != 0 {
        let mut number = || bytes.read_u32().ok_or_else(damaged);
        window_offset = WindowOffset { seconds: number()?, calendar_paused_at: number()? };
    }
    Ok(ClusterSection { meta, removed, window_offset, records: bytes })
}

/// Returns the window offset in a snapshot's cluster section, or no offset if the section cannot be
/// decoded. Old standalone snapshots have no cluster section.
pub fn saved_window_offset(section: &[u8]) -> WindowOffset {
    decode_cluster_section(section).map_or(WindowOffset::NONE, |section| section.window_offset)
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The bytes of the host may begin with anything.
        #[test]
        fn the_cluster_section_is_read_as_it_was_written(
            removed in btree_set(any::<NodeId>(), 0..5),
            opaque in vec(any::<u8>(), 0..20),
            seconds in 0..3_u32,
        ) {
            let meta = SnapshotMeta::default();
            let window_offset = WindowOffset { seconds, calendar_paused_at: 7 * seconds };
            let section = encode_cluster_section(&meta, &removed, window_offset, &opaque);
            let read = decode_cluster_section(&section).unwrap();
            prop_assert_eq!(read, ClusterSection { meta, removed, window_offset, records: &opaque });
        }
    }
}
