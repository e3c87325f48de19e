//! The file of operator changes: overrides, identities, and counters that an operator has set.
//! `docs/internals/formats/disk.md` describes it by byte offset.
//!
//! [`ChangeFile`] appends changes and syncs them before the operator gets an answer. Now and then
//! it rewrites the file with only the changes that still matter. [`VerifiedChanges`] reads the
//! file.
//!
//! After a power failure the file may end in the middle of a write. Such an *unfinished end* is
//! ignored, but damage in synced bytes is an error. Records tell the two apart: each says how many
//! bytes were synced before it was written.
//!
//! For example, the record at offset 500 is unreadable. If a later record says that 600 bytes were
//! synced, the file is damaged. If none says more than 500, the file ends there. A *sync marker* is
//! a record that only gives this number. The *chain* is a checksum that each record continues from
//! the one before.

mod read;

mod write;

use tollkeeper_engine::time::{Timestamp, UtcTime};
use tollkeeper_policy::OperatorChange;

pub use read::{ChangeFileDamage, VerifiedChanges};
pub use write::{APPENDED_BYTES_MAX, ChangeFile};

/// Name of the file.
pub(super) const FILE_NAME: &str = "changes";

const MAGIC: [u8; 8] = *b"TKHAND\r\n";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 40;
const RECORD_MAGIC: [u8; 4] = *b"CHNG";
const RECORD_HEADER_BYTES: usize = 64;

// The header of a record ends with its own checksum, and then the chain.
const HEADER_CHECKSUM_OFFSET: usize = RECORD_HEADER_BYTES - 8;
const CHAIN_OFFSET: usize = RECORD_HEADER_BYTES - 4;

/// The kind of a record that has no change, and only says how many bytes are synced.
const SYNC_MARKER: u16 = 255;

/// An operator change with its number and time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeRecord {
    /// Number of the change. When the file is rewritten, overrides and identities get the number of
    /// the last change.
    pub number: u64,
    /// When the record was written, in cluster time.
    pub time: Timestamp,
    /// When the record was written, on the system's wall clock.
    pub wall: UtcTime,
    /// The change.
    pub change: OperatorChange,
}

/// The number and time of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangeMeta {
    /// Number of the change.
    pub number: u64,
    /// When the record was written, in cluster time.
    pub time: Timestamp,
    /// When the record was written, on the system's wall clock.
    pub wall: UtcTime,
}
