//! Converts what a cluster stored in data format 2: entries of the log, and its section of a
//! snapshot. Pure, so all nodes get the same bytes, as Raft needs.

use std::io;

use crate::disk::log::Entry;

use super::entry::{Action, EntryData, add_owners};
use super::log_store::NORMAL;
use super::section::{decode_cluster_section, encode_cluster_section};

/// Converts the groups of an entry. Then `host` sees what the entry does, and converts a change.
/// What is malformed stays as it is, and all nodes skip it.
pub fn upgrade_entry(entry: Entry, host: impl FnOnce(&mut Action)) -> Entry {
    let (NORMAL, Ok(mut data)) = (entry.kind, EntryData::decode(entry.payload.clone())) else {
        return entry;
    };
    if let Action::Groups(groups) = &mut data.action {
        for group in groups {
            group.body = add_owners(group.body.clone()).unwrap_or_else(|_| group.body.clone());
        }
    }
    host(&mut data.action);
    Entry { payload: data.encode(), ..entry }
}

/// Converts the cluster's section of a snapshot. `host` converts the bytes of the host.
///
/// # Errors
/// The section is malformed.
pub fn upgrade_section(
    section: &[u8],
    host: impl FnOnce(&[u8]) -> io::Result<Vec<u8>>,
) -> io::Result<Vec<u8>> {
    if section.is_empty() {
        return Ok(Vec::new());
    }
    let (meta, removed, lead, opaque) = decode_cluster_section(section)?;
    Ok(encode_cluster_section(&meta, &removed, lead, &host(opaque)?))
}

/// The bytes of the host in the cluster's section of a snapshot.
///
/// # Errors
/// The section is malformed.
pub fn host_bytes(section: &[u8]) -> io::Result<&[u8]> {
    decode_cluster_section(section).map(|(.., opaque)| opaque)
}
