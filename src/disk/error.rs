//! What can be wrong with a data directory. Each message tells the operator what to do.

use core::fmt;
use std::io;

use super::change_file::ChangeFileDamage;
use super::instance::{self, format_id};
use super::layout::Damage;

/// Why a data directory, or a file in it, cannot be used. Nothing was loaded.
#[derive(Debug)]
pub enum DiskError {
    /// Operator: another process uses the directory.
    Locked {
        /// The directory.
        path: String,
    },
    /// Operator: the directory has files, but no instance wrote them.
    Foreign {
        /// The directory.
        path: String,
        /// One of the files.
        found: String,
    },
    /// Operator: the directory must be empty, because a new instance begins there.
    NotEmpty {
        /// The directory.
        path: String,
        /// One of the files.
        found: String,
    },
    /// Operator: the file with the identity of the instance is damaged.
    Identity {
        /// The file.
        path: String,
        /// What is wrong with it.
        what: String,
    },
    /// Operator: the file belongs to another instance.
    OtherInstance {
        /// The file.
        path: String,
        /// The instance that wrote the file.
        found: [u8; 16],
        /// The instance that owns the directory.
        expected: [u8; 16],
    },
    /// Operator: a snapshot is damaged.
    Damaged {
        /// The file.
        path: String,
        /// Where it is damaged, and how.
        damage: Damage,
        /// The snapshot before it, if there is one.
        previous: Option<String>,
    },
    /// Operator: the file of operator changes is damaged.
    Changes {
        /// The file.
        path: String,
        /// Where it is damaged, and how.
        damage: ChangeFileDamage,
    },
    /// Operator: there is no snapshot before the last one.
    NoPrevious {
        /// The directory.
        path: String,
    },
    /// Operator: the log is damaged in a part that was synced.
    LogDamaged {
        /// The file.
        path: String,
        /// Offset in the file at which the damaged part begins.
        offset: u64,
        /// What was found, and what was expected.
        what: String,
    },
    /// Operator: a file of the log is missing.
    LogGone {
        /// The file.
        path: String,
        /// Why the file should be there.
        what: String,
    },
    /// Operator: another version of the program wrote the file.
    OtherVersion {
        /// The file.
        path: String,
        /// Version of the file.
        found: u32,
        /// The version that this program reads.
        supported: u32,
    },
    /// Operator: the operating system reports an error.
    Io {
        /// What the program tried to do, as in "cannot read".
        doing: &'static str,
        /// The file or directory.
        path: String,
        /// The error.
        source: io::Error,
    },
}

/// What to do about a log that has lost acknowledged records.
const REJOIN: &str = "The log has lost records that this node had acknowledged, so the node must \
                      not use it any more: remove the node from the cluster, move its log away, \
                      and add it again under a new number";

impl DiskError {
    /// Makes [`DiskError::Io`] of an error of the operating system, for `map_err`.
    pub(super) fn io(
        doing: &'static str,
        path: impl fmt::Display,
    ) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { doing, path: path.to_string(), source }
    }
}

impl fmt::Display for DiskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Locked { path } => {
                write!(f, "another process uses {path}; each instance needs its own directory")
            }
            Self::Foreign { path, found } => write!(
                f,
                "{path} is not a data directory, but is not empty: it has `{found}` and no file \
                 `{}`; point --data at an empty directory, or restore that file from a copy",
                instance::FILE_NAME
            ),
            Self::NotEmpty { path, found } => write!(
                f,
                "{path} must be empty, but has `{found}`; point --data at an empty directory"
            ),
            Self::Identity { path, what } => write!(
                f,
                "{path} is damaged: {what}; restore it from a copy. It has the seed of all keys, \
                 so no snapshot in the directory can be used without it"
            ),
            Self::OtherInstance { path, found, expected } => write!(
                f,
                "{path} belongs to instance {}, but the directory belongs to {}; move the file \
                 away",
                format_id(*found),
                format_id(*expected)
            ),
            Self::Damaged { path, damage, previous } => {
                write!(f, "{path} is damaged: {damage}; nothing was loaded. ")?;
                match previous {
                    Some(previous) => write!(
                        f,
                        "Start with `--restore previous` to use {previous}, which lacks all later \
                         charges, or move the damaged file away"
                    ),
                    None => f.write_str(
                        "There is no snapshot before it; move the file away to start with fresh \
                         counters",
                    ),
                }
            }
            Self::Changes { path, damage } => write!(
                f,
                "{path} is damaged: {damage}; nothing was loaded. Restore it from a copy, or move \
                 it away to start without overrides, without identities, and without the counters \
                 that operators have set since the snapshot"
            ),
            Self::NoPrevious { path } => write!(
                f,
                "{path} has no snapshot before the last one; start without `--restore previous`"
            ),
            Self::LogDamaged { path, offset, what } => {
                write!(f, "{path} is damaged at offset {offset}: {what}. {REJOIN}")
            }
            Self::LogGone { path, what } => write!(f, "{path} is missing: {what}. {REJOIN}"),
            Self::OtherVersion { path, found, supported } => write!(
                f,
                "{path} has format version {found}, but this program reads {supported}; start the \
                 program that wrote it"
            ),
            Self::Io { doing, path, source } => write!(f, "cannot {doing} {path}: {source}"),
        }
    }
}

impl std::error::Error for DiskError {}
