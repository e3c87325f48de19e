//! Everything that survives a restart: snapshots, operator changes, the instance's identity and the
//! Raft log.
//!
//! This crate owns the file formats, and the order in which files are written, synced and renamed.
//! `docs/internals/formats/disk.md` specifies the formats by byte offset. The crate is used by
//! `node` and `cluster`, and knows nothing about requests or frontends. Bytes from disk never cause
//! a panic, and no field is used before its checksum has been verified.
//!
//! | term | meaning | file |
//! | --- | --- | --- |
//! | instance | one set of counters, in a standalone node or a cluster | `instance.rs` |
//! | format | the data version, which determines the releases that can read it | `format.rs` |
//! | snapshot | a file with the state at one point in time | `snapshot.rs` |
//! | section | a part of a snapshot, with records of one kind | `layout.rs` |
//! | change | an operator's update, such as setting an override | `change_codec.rs` |
//! | principal | a named caller and its permissions | `change_codec.rs` |
//! | segment | one file of the Raft log | `log/mod.rs` |
//!
//! Modules are declared in reading order. [`Storage`] abstracts the file system: `files` implements
//! it with real files, and `faulty` with a simulated disk that loses, tears and rejects writes.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds compile all the unit test helpers, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]
// Needed for mmap in `files` and for file leases in `removal`.
#![allow(unsafe_code)]

mod storage;

mod removal;

mod files;

mod encoding;

mod format;

mod instance;

mod layout;

mod snapshot;

mod chunks;

mod change_codec;

mod change_file;

mod error;

mod relocate;

mod node_files;

mod data_directory;

mod legacy;

mod full_disk;

pub mod log;

#[cfg(any(test, feature = "testing"))]
pub mod faulty;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

#[cfg(test)]
mod tests;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

pub use change_codec::{
    DecodeChangeError, decode_change, encode_change, encode_records, put_framed_change,
};
pub use change_file::{
    APPENDED_BYTES_MAX, ChangeFile, ChangeFileDamage, ChangeMeta, ChangeRecord, VerifiedChanges,
};
pub use chunks::LazyChunks;
pub use data_directory::{
    DataDirectory, RestoreFrom, SNAPSHOTS_RETAINED, StagedSnapshot, lock, lock_empty,
};
pub use error::{DiskError, replacement_remedy};
pub use files::{Directory, DiskSpace, boot_id, is_disk_full, map_file};
pub use format::Format;
pub use instance::{IdentityError, InstanceFile, InstanceIdentity, format_id};
pub use layout::{
    Damage, LastApplied, LimitName, Section, SectionKind, SnapshotCounts, SnapshotHeader,
    SnapshotOutline, VERSION, verify,
};
pub use legacy::format_2::{BACKUP_DIRECTORY, Upgrade, UpgradedFiles, finish_upgrade};
pub use node_files::{NODE_FILE, delete_node_files, has_log, mark_emptied, move_node_files};
pub use relocate::{
    STAGING_DIRECTORY, has_instance, install_staged, remove_staging, sync_directory,
};
pub use snapshot::{
    LoadCounts, PendingSnapshot, VerifiedSnapshot, WriteError, WrittenSnapshot, pacer,
};
pub use storage::{File, Storage};
