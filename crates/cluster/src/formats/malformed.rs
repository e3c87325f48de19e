//! What can be wrong with the bytes of an entry, and how to take bytes that may be missing. Pure.

use bytes::Bytes;

use crate::formats::versions::{APPLY_VERSION_MAX, FORMAT};

/// The bytes are not a valid entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// Another version wrote the entry, in a format or for rules that this one does not
    /// know.
    #[error(
        "it has format {format} and needs rules {apply_version}, but this version knows only format \
         {FORMAT} and rules 1 to {APPLY_VERSION_MAX}; start the version that wrote it"
    )]
    UnsupportedVersion {
        /// The number of its layout.
        format: u8,
        /// The number of the rules by which it is applied.
        apply_version: u8,
    },
    /// Fewer bytes than announced.
    #[error("the entry ends too early")]
    Truncated,
    /// More bytes than announced.
    #[error("the entry has {0} bytes too many")]
    TrailingBytes(usize),
    /// A field with an invalid value.
    #[error("{field} has the invalid value {found}")]
    InvalidField {
        /// The field's name, as the message shows it.
        field: &'static str,
        /// The value that the field must not have.
        found: u64,
    },
}

pub(crate) fn malformed(field: &'static str, found: impl Into<u64>) -> Malformed {
    Malformed::InvalidField { field, found: found.into() }
}

/// Takes the first `count` bytes.
pub(crate) fn split_bytes(bytes: &mut Bytes, count: usize) -> Result<Bytes, Malformed> {
    if bytes.len() < count { Err(Malformed::Truncated) } else { Ok(bytes.split_to(count)) }
}

/// Like [`split_bytes`], without the two atomic operations that each part of a `Bytes` costs.
pub(super) fn split_slice<'b>(bytes: &mut &'b [u8], count: usize) -> Result<&'b [u8], Malformed> {
    bytes.split_off(..count).ok_or(Malformed::Truncated)
}
