//! What can be wrong with a data directory. Each message tells the operator what to do.
//!
//! "Operator:" before the description of an error says that the operator must act.

use core::fmt;
use std::io;

use super::change_file::ChangeFileDamage;
use super::files::is_disk_full;
use super::instance::{FILE_NAME, IdentityError, format_id};
use super::layout::Damage;

/// Why a data directory, or a file in it, cannot be used. Nothing was loaded.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// Operator: another process uses the directory.
    #[error("another process uses {path}; each instance needs its own directory")]
    Locked {
        /// The directory.
        path: String,
    },
    /// Operator: the directory has files, but no instance wrote them.
    #[error(
        "{path} is not a data directory, but is not empty: it has `{found}` and no file \
         `{FILE_NAME}`; point --data at an empty directory, or restore that file from a copy"
    )]
    Foreign {
        /// The directory.
        path: String,
        /// One of the files.
        found: String,
    },
    /// Operator: the directory must be empty, because a new instance begins there.
    #[error("{path} must be empty, but has `{found}`; point --data at an empty directory")]
    NotEmpty {
        /// The directory.
        path: String,
        /// One of the files.
        found: String,
    },
    /// Operator: the file with the identity of the instance is damaged.
    #[error(
        "{path} is damaged: {reason}; restore it from a copy. It has the seed of all keys, \
         so no snapshot in the directory can be used without it"
    )]
    Identity {
        /// The file.
        path: String,
        /// What is wrong with it.
        reason: IdentityError,
    },
    /// Operator: the file belongs to another instance.
    #[error(
        "{path} belongs to instance {}, but the directory belongs to {}; move the file away",
        format_id(*.found), format_id(*.expected)
    )]
    InstanceMismatch {
        /// The file.
        path: String,
        /// The instance that wrote the file.
        found: [u8; 16],
        /// The instance that owns the directory.
        expected: [u8; 16],
    },
    /// Operator: a snapshot is damaged.
    #[error("{path} is damaged: {damage}; nothing was loaded. {}", remedy(.previous.as_deref()))]
    SnapshotDamaged {
        /// The file.
        path: String,
        /// Where it is damaged, and how.
        damage: Damage,
        /// The snapshot before it, if there is one.
        previous: Option<String>,
    },
    /// Operator: the file of operator changes is damaged.
    #[error(
        "{path} is damaged: {damage}; nothing was loaded. Restore it from a copy, or move \
         it away to start without overrides, without identities, and without the counters \
         that operators have set since the snapshot"
    )]
    ChangeFileDamaged {
        /// The file.
        path: String,
        /// Where it is damaged, and how.
        damage: ChangeFileDamage,
    },
    /// Operator: there is no snapshot before the last one.
    #[error("{path} has no snapshot before the last one; start without `--restore previous`")]
    NoPreviousSnapshot {
        /// The directory.
        path: String,
    },
    /// Operator: the log is damaged in a part that was synced.
    #[error(
        "{path} is damaged at offset {offset}: {detail}. {DATA_LOSS_REMEDY}; {}",
        replacement_remedy("OLD")
    )]
    LogDamaged {
        /// The file.
        path: String,
        /// Offset in the file at which the damaged part begins.
        offset: u64,
        /// What was found, and what was expected.
        detail: String,
    },
    /// Operator: a file of the log is missing.
    #[error("{path} is missing: {detail}. {DATA_LOSS_REMEDY}; {}", replacement_remedy("OLD"))]
    LogFileMissing {
        /// The file.
        path: String,
        /// Why the file should be there.
        detail: String,
    },
    /// Operator: the snapshots and the log of a cluster's node together lack entries that it has
    /// had.
    #[error("{detail}, and the log cannot make up for it; {}", replacement_remedy(.node))]
    StateLost {
        /// What is wrong with the last snapshot.
        detail: String,
        /// The node's number.
        node: u64,
    },
    /// Operator: another version of the program wrote the file.
    #[error(
        "{path} has format version {found}, but this program reads {supported}; start the \
         program that wrote it"
    )]
    UnsupportedVersion {
        /// The file.
        path: String,
        /// Version of the file.
        found: u32,
        /// The version that this program reads.
        supported: u32,
    },
    /// Operator: the operating system reports an error.
    #[error("cannot {operation} {path}: {source}")]
    Io {
        /// What the program tried to do, as in "cannot read".
        operation: &'static str,
        /// The file or directory.
        path: String,
        /// The error.
        source: io::Error,
    },
}

/// What to do about a log that has lost acknowledged records.
const DATA_LOSS_REMEDY: &str = "The log has lost records that this node had acknowledged, so the node must not \
                    use it any more";

/// What to do with a node of a cluster whose data cannot be trusted. `node` is its number.
pub fn replacement_remedy(node: impl fmt::Display) -> String {
    format!(
        "replace this node: start it with an empty --data and a --node-id NEW that was never used, \
         and run `tollkeeper cluster replace {node} NEW` at the leader. With --self-replace, only \
         empty its --data and start it again"
    )
}

impl DiskError {
    /// Whether the operation has failed only because the disk is full.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_disk_full(source))
    }

    /// Whether a node of a cluster has lost a part of its state for good, and must be replaced.
    pub fn is_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Identity { .. }
                | Self::LogDamaged { .. }
                | Self::LogFileMissing { .. }
                | Self::StateLost { .. }
        )
    }

    /// What is wrong, for a node that has a remedy of its own.
    pub fn message_without_remedy(&self) -> String {
        match self {
            Self::SnapshotDamaged { path, damage, .. } => format!("{path} is damaged: {damage}"),
            Self::Identity { path, reason: detail } => format!("{path} is damaged: {detail}"),
            Self::LogDamaged { path, offset, detail } => {
                format!("{path} is damaged at offset {offset}: {detail}")
            }
            Self::LogFileMissing { path, detail } => format!("{path} is missing: {detail}"),
            Self::StateLost { detail, .. } => {
                format!("{detail}, and the log cannot make up for it")
            }
            other => other.to_string(),
        }
    }

    /// Makes [`DiskError::Io`] of an error of the operating system, for `map_err`.
    pub(super) fn io(
        operation: &'static str,
        path: impl fmt::Display,
    ) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { operation, path: path.to_string(), source }
    }
}

/// What to do about a damaged snapshot, given the one before it.
fn remedy(previous: Option<&str>) -> String {
    match previous {
        Some(previous) => format!(
            "Start with `--restore previous` to use {previous}, which lacks all later charges, or \
             move the damaged file away"
        ),
        None => "There is no snapshot before it; move the file away to start with fresh counters"
            .to_owned(),
    }
}
