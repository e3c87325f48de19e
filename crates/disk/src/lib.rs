//! Everything that survives a restart: snapshots of the table, operator changes, the identity of
//! the instance, and the log of a cluster's node.
//!
//! This module owns the file formats (`docs/internals/formats/disk.md` describes them by byte
//! offset) and the order in which files are written, synced and renamed. It makes no decisions
//! about requests and knows no frontend; `node` and `cluster` call it. Bytes from a disk never
//! cause a panic, and no field is used before the checksum that covers it was compared.
//!
//! | term | meaning | file |
//! | --- | --- | --- |
//! | instance | one set of counters: a single node's, or a whole cluster's | `instance.rs` |
//! | format | the version of the data, which decides which releases read it | `format.rs` |
//! | snapshot | a file with the state at one moment | `snapshot.rs` |
//! | section | a part of a snapshot, with records of one kind | `layout.rs` |
//! | change | what an operator sets or removes, such as an override | `change_codec.rs` |
//! | principal | a named caller and its rights | `change_codec.rs` |
//! | segment | one file of a cluster node's log | `log/mod.rs` |
//!
//! Read the files in the order in which they are declared below. `storage` is the interface to the
//! file system, with two implementations: `files` for real files, and in tests `faulty`, a disk
//! that loses, tears and refuses data.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the helpers of unit tests, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]
// Mapping a file and asking for a lease need unsafe code. `files` and `removal` explain why it is
// sound.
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
