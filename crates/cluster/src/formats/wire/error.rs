//! The error for invalid frames and values, whether they come from a peer or from a file.

use core::fmt;

use super::VERSION;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("the frame's version must be {VERSION}, but is {0}")]
    Version(u8),
    /// The frame's kind is unknown or unexpected here, or its padding is not zero.
    #[error("a frame of kind {0} is not expected here")]
    Kind(u8),
    #[error("{what} must have at most {max} bytes, but has {found}")]
    Length { what: &'static str, found: usize, max: usize },
    #[error("the frame's checksum does not match its bytes")]
    Checksum,
    /// The frame is intact, but its content is invalid.
    #[error("{what}: {reason}")]
    Body { what: &'static str, reason: String },
}

impl From<WireError> for std::io::Error {
    fn from(error: WireError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

pub(super) fn invalid_body(what: &'static str, reason: impl fmt::Display) -> WireError {
    WireError::Body { what, reason: reason.to_string() }
}
