//! Errors from the data directory. All of them need an operator's attention, so each message gives
//! the remedy where there is one.

use core::fmt;
use std::io;

use super::change_file::ChangeFileDamage;
use super::files::is_disk_full;
use super::instance::{FILE_NAME, IdentityError, format_id};
use super::layout::Damage;

/// An error that makes a data directory, or a file in it, unusable. No data has been loaded.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("another process is using {path}; each instance needs its own directory")]
    Locked { path: String },
    /// The directory has files, but no instance file.
    #[error(
        "{path} is not a data directory, but is not empty: it has `{found}` and no file \
         `{FILE_NAME}`; point --data at an empty directory, or restore that file from a copy"
    )]
    Foreign { path: String, found: String },
    #[error("{path} must be empty, but has `{found}`; point --data at an empty directory")]
    NotEmpty { path: String, found: String },
    /// The instance file is damaged.
    #[error(
        "{path} is damaged: {reason}; restore it from a copy. The file holds the seed for all \
         keys, so no snapshot in the directory can be used without it"
    )]
    Identity { path: String, reason: IdentityError },
    /// A snapshot or a log file belongs to another instance.
    #[error(
        "{path} belongs to instance {}, but the directory belongs to {}; move the file away",
        format_id(*.found), format_id(*.expected)
    )]
    InstanceMismatch { path: String, found: [u8; 16], expected: [u8; 16] },
    #[error("{path} is damaged: {damage}; nothing was loaded. {}", remedy(.previous.as_deref()))]
    SnapshotDamaged {
        path: String,
        damage: Damage,
        /// The path of the previous snapshot, if there is one.
        previous: Option<String>,
    },
    #[error(
        "{path} is damaged: {damage}; nothing was loaded. Restore it from a copy, or move \
         it away to start without overrides, without identities, and without the counters \
         that operators have set since the snapshot"
    )]
    ChangeFileDamaged { path: String, damage: ChangeFileDamage },
    #[error("{path} has no snapshot before the last one; start without `--restore previous`")]
    NoPreviousSnapshot { path: String },
    /// The log is corrupt in a part that had been synced.
    #[error(
        "{path} is damaged at offset {offset}: {detail}. {DATA_LOSS_REMEDY}; {}",
        replacement_remedy("OLD")
    )]
    LogDamaged { path: String, offset: u64, detail: String },
    #[error("{path} is missing: {detail}. {DATA_LOSS_REMEDY}; {}", replacement_remedy("OLD"))]
    LogFileMissing {
        path: String,
        /// Why the file is expected to exist.
        detail: String,
    },
    /// A cluster member's snapshots and log together lack entries that the member once had.
    #[error(
        "{detail}, and the state cannot be recovered from the log; {}",
        replacement_remedy(.node)
    )]
    StateLost {
        /// What is wrong with the latest snapshot.
        detail: String,
        /// The member's Raft node id.
        node: u64,
    },
    /// The file was written by an incompatible release.
    #[error(
        "{path} has format version {found}, but this binary supports {supported}; run the release \
         that wrote the file"
    )]
    UnsupportedVersion { path: String, found: u32, supported: u32 },
    #[error("cannot {operation} {path}: {source}")]
    Io { operation: &'static str, path: String, source: io::Error },
}

const DATA_LOSS_REMEDY: &str = "The log has lost records that this node had acknowledged, so the node must not \
                    use it any more";

/// Returns the instructions for replacing a cluster member whose data cannot be trusted. `node` is
/// its Raft node id.
pub fn replacement_remedy(node: impl fmt::Display) -> String {
    format!(
        "replace this node: start it with an empty --data and a --node-id NEW that was never used, \
         and run `tollkeeper cluster replace {node} NEW` on the leader. With --self-replace, just \
         empty its --data and start it again"
    )
}

impl DiskError {
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_disk_full(source))
    }

    /// Returns whether a cluster member with this error has permanently lost state, and must be
    /// replaced.
    pub fn is_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Identity { .. }
                | Self::LogDamaged { .. }
                | Self::LogFileMissing { .. }
                | Self::StateLost { .. }
        )
    }

    /// Describes only the problem, for callers that have their own remedy.
    pub fn message_without_remedy(&self) -> String {
        match self {
            Self::SnapshotDamaged { path, damage, .. } => format!("{path} is damaged: {damage}"),
            Self::Identity { path, reason: detail } => format!("{path} is damaged: {detail}"),
            Self::LogDamaged { path, offset, detail } => {
                format!("{path} is damaged at offset {offset}: {detail}")
            }
            Self::LogFileMissing { path, detail } => format!("{path} is missing: {detail}"),
            Self::StateLost { detail, .. } => {
                format!("{detail}, and the state cannot be recovered from the log")
            }
            other => other.to_string(),
        }
    }

    /// Returns an adapter for `map_err`. `operation` completes the phrase "cannot ...".
    pub(super) fn io(
        operation: &'static str,
        path: impl fmt::Display,
    ) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { operation, path: path.to_string(), source }
    }
}

fn remedy(previous: Option<&str>) -> String {
    match previous {
        Some(previous) => format!(
            "Start with `--restore previous` to use {previous}, which lacks all later charges, or \
             move the damaged file away"
        ),
        None => "There is no earlier snapshot; move the file away to start with fresh counters"
            .to_owned(),
    }
}
