//! The error for undecodable entries, and a bounds-checked split that returns it.

use bytes::Bytes;

use crate::formats::versions::{APPLY_VERSION_MAX, FORMAT};

/// The reason why bytes are not a valid entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The entry was written by a release with a format or apply version that this one does not
    /// support.
    #[error(
        "the entry has format {format} and needs apply version {apply_version}, but this release \
         supports only format {FORMAT} and apply versions 1 to {APPLY_VERSION_MAX}; run the \
         release that wrote it"
    )]
    UnsupportedVersion { format: u8, apply_version: u8 },
    #[error("the entry is truncated")]
    Truncated,
    #[error("the entry has {0} trailing bytes")]
    TrailingBytes(usize),
    #[error("{field} has the invalid value {found}")]
    InvalidField {
        /// The field's name, as shown in the error message.
        field: &'static str,
        found: u64,
    },
}

pub(crate) fn malformed(field: &'static str, found: impl Into<u64>) -> Malformed {
    Malformed::InvalidField { field, found: found.into() }
}

pub(crate) fn split_bytes(bytes: &mut Bytes, count: usize) -> Result<Bytes, Malformed> {
    if bytes.len() < count { Err(Malformed::Truncated) } else { Ok(bytes.split_to(count)) }
}
