//! Errors in the bytes of a peer or of a file.

use core::fmt;

use super::VERSION;

/// Why bytes are not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The frame has another version.
    #[error("the frame's version must be {VERSION}, but is {0}")]
    Version(u8),
    /// The kind of the frame is unknown or not expected here.
    #[error("a frame of kind {0} is not expected here")]
    Kind(u8),
    /// The body or value is too long for its kind.
    #[error("{what} must have at most {max} bytes, but has {found}")]
    Length {
        /// What is too long.
        what: &'static str,
        /// The length that it has, in bytes.
        found: usize,
        /// The longest length allowed.
        max: usize,
    },
    /// The checksum does not match.
    #[error("the frame's checksum does not match its bytes")]
    Checksum,
    /// The frame is intact, but its content is invalid.
    #[error("{what}: {reason}")]
    Body {
        /// What is invalid.
        what: &'static str,
        /// What is wrong with it, for people.
        reason: String,
    },
}

impl From<WireError> for std::io::Error {
    fn from(error: WireError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

pub(super) fn invalid_body(what: &'static str, reason: impl fmt::Display) -> WireError {
    WireError::Body { what, reason: reason.to_string() }
}
