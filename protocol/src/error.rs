//! Errors from framing, decoding and encoding.
//!
//! Each error holds the field, the value found and the values allowed. The message is formatted
//! only when it is displayed. These are local errors: an error that a server sends is an
//! [`ErrorAnswer`](crate::response::ErrorAnswer).

use core::cmp::Ordering;
use core::fmt;

use crate::status::Code;

/// An invalid field in a received message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecodeError {
    /// The code with which a server reports this error.
    pub code: Code,
    /// The name of the field in `SPEC.md`.
    pub field: &'static str,
    /// The offset of the field from the start of the frame, in bytes.
    pub offset: u32,
    /// The value or length found. For a truncated field, the number of bytes that remained.
    pub found: u64,
    /// The minimum allowed value. Greater than `max` if the allowed values are not a range, as for
    /// an unknown op.
    pub min: u64,
    /// The maximum allowed value. For [`Code::UnsupportedFlag`], the mask of the [must-understand
    /// flags](crate::Flags::MUST_UNDERSTAND) that the op allows.
    pub max: u64,
}

/// The interpretation of a [`DecodeError`]'s `min` and `max`.
enum AllowedValues {
    Flags { mask: u64 },
    Exactly(u64),
    Range { min: u64, max: u64 },
    Unstated,
}

impl DecodeError {
    /// Creates an error for a field whose allowed values are not a range.
    #[cold]
    pub(crate) fn without_range(code: Code, field: &'static str, offset: u32, found: u64) -> Self {
        Self { code, field, offset, found, min: 1, max: 0 }
    }

    fn allowed(&self) -> AllowedValues {
        let Self { code, min, max, .. } = *self;
        if code == Code::UnsupportedFlag {
            return AllowedValues::Flags { mask: max };
        }

        match min.cmp(&max) {
            Ordering::Less => AllowedValues::Range { min, max },
            Ordering::Equal => AllowedValues::Exactly(min),
            Ordering::Greater => AllowedValues::Unstated,
        }
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { field, offset, found, .. } = self;
        if self.code == Code::UnsupportedOp {
            return write!(f, "op {found:#06x} is not supported");
        }

        match self.allowed() {
            AllowedValues::Flags { mask } => {
                write!(f, "flags {found:#06x}: must-understand bits allowed here are {mask:#06x}")
            }
            AllowedValues::Exactly(only) => {
                write!(f, "{field} at byte {offset}: found {found}, allowed {only}")
            }
            AllowedValues::Range { min, max } => {
                write!(f, "{field} at byte {offset}: found {found}, allowed {min} to {max}")
            }
            AllowedValues::Unstated => {
                write!(f, "{field} at byte {offset}: found {found}, which is not allowed")
            }
        }
    }
}

impl core::error::Error for DecodeError {}

/// An invalid frame length. The next frame cannot be located, so the connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The length is less than the size of a header.
    TooShort {
        /// The declared length, in bytes.
        length: u32,
    },
    /// The length exceeds the maximum frame size.
    TooLong {
        /// The declared length, in bytes.
        length: u32,
        /// The maximum frame size, in bytes.
        max: u32,
    },
}

impl FrameError {
    /// Returns the error that a server sends before closing the connection.
    pub fn to_decode_error(self) -> DecodeError {
        let min = crate::limits::HEADER_BYTES as u64;
        let (code, length, max) = match self {
            Self::TooShort { length } => {
                (Code::BadFrame, length, crate::limits::FRAME_BYTES_MAX as u64)
            }
            Self::TooLong { length, max } => (Code::TooLarge, length, u64::from(max)),
        };
        DecodeError { code, field: "length", offset: 0, found: u64::from(length), min, max }
    }
}

impl fmt::Display for FrameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.to_decode_error(), f)
    }
}

impl core::error::Error for FrameError {}

/// A value that exceeds a protocol limit. Nothing was appended to the output buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodeError {
    /// The name of the field in `SPEC.md`.
    pub field: &'static str,
    /// The value, length or count that was given.
    pub found: u64,
    /// The maximum allowed.
    pub max: u64,
}

impl fmt::Display for EncodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: found {}, allowed at most {}", self.field, self.found, self.max)
    }
}

impl core::error::Error for EncodeError {}
