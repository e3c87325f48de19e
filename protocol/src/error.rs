//! The errors of decoding and encoding.
//!
//! Each has the field, the number found and the numbers allowed. The text is made only when it is
//! printed.

use core::cmp::Ordering;
use core::fmt;

use crate::status::Code;

/// Bytes that are not a message of this protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecodeError {
    /// The error code to answer with.
    pub code: Code,
    /// The field's name in `SPEC.md`.
    pub field: &'static str,
    /// Where the field begins, in bytes from the start of the frame.
    pub offset: u32,
    /// The number found: a value, or a number of bytes.
    pub found: u64,
    /// Lowest number allowed.
    pub min: u64,
    /// Highest number allowed. There are two exceptions.
    ///
    /// With [`Code::UnsupportedFlag`], this is a mask: it has the bits of the [must-understand
    /// flags](crate::Flags::MUST_UNDERSTAND) that the op allows.
    ///
    /// If the allowed numbers are not a range, as for an unknown op, this is below `min`.
    pub max: u64,
}

/// What the `min` and `max` of a [`DecodeError`] say.
enum AllowedValues {
    Flags {
        mask: u64,
    },
    Exactly(u64),
    Range {
        min: u64,
        max: u64,
    },
    /// The error does not say which numbers are allowed.
    Unstated,
}

impl DecodeError {
    /// The error for a field whose allowed numbers are not a range.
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

/// Why the next bytes of a stream are not a frame. The rest of the stream cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The length is shorter than a header.
    TooShort {
        /// The length found.
        length: u32,
    },
    /// The length is above the maximum.
    TooLong {
        /// The length found.
        length: u32,
        /// The maximum.
        max: u32,
    },
}

impl FrameError {
    /// The error to answer with before closing the connection.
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

/// A value that does not fit its field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodeError {
    /// The field's name in `SPEC.md`.
    pub field: &'static str,
    /// The number found: a value, a number of items or a number of bytes.
    pub found: u64,
    /// Highest number allowed.
    pub max: u64,
}

impl fmt::Display for EncodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: found {}, allowed at most {}", self.field, self.found, self.max)
    }
}

impl core::error::Error for EncodeError {}
