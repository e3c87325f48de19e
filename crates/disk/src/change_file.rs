//! The change file: a standalone node's write-ahead log of operator changes.
//!
//! A standalone node may lose recent charges in a crash, but must not lose an acknowledged operator
//! change, such as an override, an identity or a counter that was set. [`ChangeFile`] therefore
//! appends and syncs each change before the response, and periodically compacts the file by
//! rewriting it. [`VerifiedChanges`] reads the file.
//!
//! After a power failure, the file may end in an incomplete write. This *torn tail* is safe to
//! drop, but corruption of synced records is an error. To distinguish the two, each record stores
//! how many bytes had been synced when it was written. Each group of changes is followed by a *sync
//! marker*, a record without a payload, which reports that the group was synced.
//!
//! For example, suppose that the record at offset 500 is invalid. If a later record reports 600
//! synced bytes, the file is corrupt. If none reports more than 500, the torn tail starts at 500.
//!
//! `docs/internals/formats/disk.md` gives the byte layout.

mod read;

mod write;

use tollkeeper_engine::time::{Timestamp, UtcTime};
use tollkeeper_policy::OperatorChange;

pub use read::{ChangeFileDamage, VerifiedChanges};
pub use write::{APPENDED_BYTES_MAX, ChangeFile};

pub(super) const FILE_NAME: &str = "changes";

const MAGIC: [u8; 8] = *b"TKHAND\r\n";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 40;
const RECORD_MAGIC: [u8; 4] = *b"CHNG";
const RECORD_HEADER_BYTES: usize = 64;

/// The offset of a record header's own checksum, which can be verified without the preceding
/// records.
const HEADER_CHECKSUM_OFFSET: usize = RECORD_HEADER_BYTES - 8;
/// The offset of the checksum that chains a record header to all preceding headers.
const CHAIN_OFFSET: usize = RECORD_HEADER_BYTES - 4;

/// The record kind of a sync marker.
const SYNC_MARKER: u16 = 255;

/// An operator change, with the fields of its [`ChangeMeta`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeRecord {
    /// The change's sequence number. A rewrite gives all overrides and identities the number of the
    /// last change.
    pub number: u64,
    pub time: Timestamp,
    pub wall: UtcTime,
    pub change: OperatorChange,
}

/// The sequence number and timestamps of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangeMeta {
    pub number: u64,
    /// When the record was written, in cluster time.
    pub time: Timestamp,
    /// When the record was written, by the system clock.
    pub wall: UtcTime,
}
