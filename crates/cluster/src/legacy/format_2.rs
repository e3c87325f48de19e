//! Upgrades log entries and the cluster section of snapshots from data format 2.
//!
//! The conversion is deterministic, because Raft requires identical entries on all nodes. No I/O.

use std::io;

use bytes::Bytes;
use tollkeeper_disk::log::Entry;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::session::NO_OWNER;

use crate::formats::command_batch::{
    CHARGE_BYTES, OP_AMEND, OP_CHECK, OP_OPEN_SESSION, OP_RELEASE, OP_RENEW, WITH_ID,
};
use crate::formats::entry::{Action, EntryData, Malformed};
use crate::formats::malformed::Malformed::Truncated;
use crate::formats::malformed::malformed;
use crate::formats::template::TEMPLATE_BYTES;
use crate::storage::log_store::NORMAL;
use crate::storage::section::{ClusterSection, decode_cluster_section, encode_cluster_section};

/// Converts the command batches in `entry`, and then calls `host`, which may convert a change.
///
/// A malformed entry or batch is left as it is, and every node skips it.
pub fn upgrade_entry(entry: Entry, host: impl FnOnce(&mut Action)) -> Entry {
    if entry.kind != NORMAL {
        return entry;
    }
    let Ok(mut data) = EntryData::decode(entry.payload.clone()) else { return entry };

    if let Action::Batches(batches) = &mut data.action {
        for batch in batches {
            if let Ok(body) = add_owners(&batch.body) {
                batch.body = body;
            }
        }
    }
    host(&mut data.action);
    Entry { payload: data.encode(), ..entry }
}

/// Converts the cluster section of a snapshot. The `host` callback converts the records.
pub fn upgrade_section(
    section: &[u8],
    host: impl FnOnce(&[u8]) -> io::Result<Vec<u8>>,
) -> io::Result<Vec<u8>> {
    if section.is_empty() {
        return Ok(Vec::new());
    }
    let ClusterSection { meta, removed, window_offset, records } = decode_cluster_section(section)?;
    Ok(encode_cluster_section(&meta, &removed, window_offset, &host(records)?))
}

/// Returns the host's records from the cluster section of a snapshot.
pub fn host_bytes(section: &[u8]) -> io::Result<&[u8]> {
    decode_cluster_section(section).map(|section| section.records)
}

/// Adds the owner field, which format 2 lacks, to each command in a batch that opens a session.
fn add_owners(mut old: &[u8]) -> Result<Bytes, Malformed> {
    let mut new = Vec::with_capacity(old.len());

    let mut header = copy(&mut old, &mut new, 8)?;
    let records = header.read_u32().ok_or(Truncated)?;
    let templates = header.read_u16().ok_or(Truncated)?;
    copy(&mut old, &mut new, usize::from(templates) * TEMPLATE_BYTES)?;

    for _ in 0..records {
        let [op, charges] = copy(&mut old, &mut new, 4)?.read_array().ok_or(Truncated)?;
        let id_bytes = if op & WITH_ID == 0 { 0 } else { 16 };
        let field_bytes = match op & !WITH_ID {
            OP_CHECK | OP_OPEN_SESSION => 0,
            OP_AMEND => 9,
            OP_RELEASE => 16,
            OP_RENEW => 24,
            other => return Err(malformed("the op of a command", other)),
        };

        copy(&mut old, &mut new, id_bytes + field_bytes + CHARGE_BYTES * usize::from(charges))?;
        if op == OP_OPEN_SESSION {
            new.write_u64(NO_OWNER);
        }
    }

    if old.is_empty() { Ok(new.into()) } else { Err(Malformed::TrailingBytes(old.len())) }
}

/// Moves `count` bytes from `old` to `new`, and returns those bytes.
fn copy<'a>(old: &mut &'a [u8], new: &mut Vec<u8>, count: usize) -> Result<&'a [u8], Malformed> {
    let bytes = old.read_slice(count).ok_or(Truncated)?;
    new.extend_from_slice(bytes);
    Ok(bytes)
}
