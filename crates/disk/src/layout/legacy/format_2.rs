//! Reads snapshots of data format 2.
//!
//! Their sessions lack an owner, and their session permits lack an expiry and a reference count.
//! All other records have the current layout.

use tollkeeper_engine::codec::ByteWriter;
use tollkeeper_engine::session::{NEVER, NO_OWNER};

use crate::layout::{SESSION_BYTES, SESSION_PERMIT_BYTES, SectionKind};

/// Returns the default values of the missing fields.
fn missing_words(kind: SectionKind) -> &'static [u64] {
    const PERMIT: [u64; 2] = [NEVER.as_nanos(), 1];
    match kind {
        SectionKind::Sessions => &[NO_OWNER],
        SectionKind::SessionPermits => &PERMIT,
        _ => &[],
    }
}

/// Returns the size of a format 2 record, or `None` if the size has not changed.
pub(in crate::layout) fn legacy_record_bytes(kind: SectionKind) -> Option<usize> {
    let current_bytes = match kind {
        SectionKind::Sessions => SESSION_BYTES,
        SectionKind::SessionPermits => SESSION_PERMIT_BYTES,
        _ => return None,
    };
    Some(current_bytes - 8 * missing_words(kind).len())
}

/// Converts a payload to the current layout. Returns `None` if it is not in the old layout.
pub(in crate::layout) fn widen(kind: SectionKind, records: u32, payload: &[u8]) -> Option<Vec<u8>> {
    let record_bytes = legacy_record_bytes(kind)
        .filter(|record_bytes| record_bytes * records as usize == payload.len())?;
    let mut wide = Vec::new();
    for record in payload.chunks_exact(record_bytes) {
        wide.extend_from_slice(record);
        wide.write_u64s(missing_words(kind));
    }
    Some(wide)
}
