//! The `ERROR` response and its machine-readable details.

use alloc::vec::Vec;

use crate::codec::{Reader, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::header::{Envelope, Flags, Op};
use crate::limits::{ANSWER_BYTES_MAX, FOUND_BYTES_MAX, MESSAGE_BYTES_MAX};
use crate::status::{Capabilities, Code};

const NO_OFFSET: u32 = u32::MAX;

/// Machine-readable information about an error.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Detail<'a> {
    /// No further information.
    #[default]
    None,
    /// For `UNSUPPORTED_VERSION`, the protocol versions that the server supports.
    Versions {
        /// The oldest version.
        min: u16,
        /// The newest version.
        max: u16,
    },
    /// A field with an invalid value. See [`DecodeError`].
    Range {
        /// The name of the field in `SPEC.md`.
        field: &'a str,
        /// The value found.
        found: u64,
        /// The minimum allowed value. Greater than `max` if the allowed values are not a range.
        min: u64,
        /// The maximum allowed value.
        max: u64,
    },
    /// For `BAD_ATTRIBUTE`, the attribute that is missing or invalid.
    Attribute {
        /// The limit that needs the attribute, or empty if the error is not specific to one limit.
        limit: &'a str,
        /// The name of the attribute.
        attribute: &'a str,
        /// The value, truncated to [`FOUND_BYTES_MAX`] bytes, or `None` if the attribute was
        /// missing.
        found: Option<&'a [u8]>,
    },
    /// For `STALE_HANDLE`, the body of the current `PREPARE` response. Decode it with
    /// [`PrepareAnswer::decode_body`](crate::response::PrepareAnswer::decode_body).
    Layout(&'a [u8]),
    /// For `FORBIDDEN`, the permissions that the request needs.
    Capability(Capabilities),
    /// For `NOT_LEADER`, the current leader.
    Leader {
        /// The leader's Raft node id, as in
        /// [`HelloAnswer::node`](crate::response::HelloAnswer::node).
        node: u64,
    },
    /// A kind of detail that this crate does not know. Its contents are skipped.
    Unknown(u8),
}

const KIND_NONE: u8 = 0;
const KIND_VERSIONS: u8 = 1;
const KIND_RANGE: u8 = 2;
const KIND_ATTRIBUTE: u8 = 3;
const KIND_LAYOUT: u8 = 4;
const KIND_CAPABILITY: u8 = 5;
const KIND_LEADER: u8 = 6;

impl<'a> Detail<'a> {
    fn kind(self) -> u8 {
        match self {
            Self::None => KIND_NONE,
            Self::Versions { .. } => KIND_VERSIONS,
            Self::Range { .. } => KIND_RANGE,
            Self::Attribute { .. } => KIND_ATTRIBUTE,
            Self::Layout(_) => KIND_LAYOUT,
            Self::Capability(_) => KIND_CAPABILITY,
            Self::Leader { .. } => KIND_LEADER,
            Self::Unknown(kind) => kind,
        }
    }

    fn read(kind: u8, mut body: Reader<'a>) -> Result<Self, DecodeError> {
        Ok(match kind {
            KIND_NONE => Self::None,
            KIND_VERSIONS => Self::Versions {
                min: body.u16("lowest version")?,
                max: body.u16("highest version")?,
            },
            KIND_RANGE => Self::Range {
                found: body.u64("found")?,
                min: body.u64("lowest")?,
                max: body.u64("highest")?,
                field: body.name("field")?,
            },
            KIND_ATTRIBUTE => {
                let limit = body.name("limit")?;
                let attribute = body.name("attribute")?;
                let present = body.u8("found")? != 0;
                let found = body.bytes16("found", FOUND_BYTES_MAX)?;
                Self::Attribute { limit, attribute, found: present.then_some(found) }
            }
            KIND_LAYOUT => Self::Layout(body.rest()),
            KIND_CAPABILITY => Self::Capability(Capabilities(body.u32("capability")?)),
            KIND_LEADER => Self::Leader { node: body.u64("leader")? },
            other => Self::Unknown(other),
        })
    }

    /// Returns the number of bytes that `write` produces.
    fn encoded_bytes(self) -> usize {
        let name = |name: &str| 1 + name.len();
        match self {
            Self::None | Self::Unknown(_) => 0,
            Self::Versions { .. } => 2 * size_of::<u16>(),
            Self::Range { field, .. } => 3 * size_of::<u64>() + name(field),
            Self::Attribute { limit, attribute, found } => {
                let found = found.unwrap_or_default().len().min(FOUND_BYTES_MAX);
                name(limit) + name(attribute) + size_of::<u8>() + size_of::<u16>() + found
            }
            Self::Layout(body) => body.len(),
            Self::Capability(_) => size_of::<u32>(),
            Self::Leader { .. } => size_of::<u64>(),
        }
    }

    fn write(self, writer: &mut Writer<'_>) {
        match self {
            Self::None | Self::Unknown(_) => {}
            Self::Versions { min, max } => {
                writer.u16(min);
                writer.u16(max);
            }
            Self::Range { field, found, min, max } => {
                writer.u64(found);
                writer.u64(min);
                writer.u64(max);
                writer.name("field", field);
            }
            Self::Attribute { limit, attribute, found } => {
                writer.name("limit", limit);
                writer.name("attribute", attribute);
                writer.u8(u8::from(found.is_some()));
                let found = found.unwrap_or_default();
                let truncated = found.get(..FOUND_BYTES_MAX).unwrap_or(found);
                writer.bytes16("found", truncated, FOUND_BYTES_MAX);
            }
            Self::Layout(body) => writer.raw(body),
            Self::Capability(capability) => writer.u32(capability.0),
            Self::Leader { node } => writer.u64(node),
        }
    }
}

/// An `ERROR` response. A denial is not an error, but an [`Answer`](crate::response::Answer).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ErrorAnswer<'a> {
    /// The error code. An unknown code decodes as [`Code::Internal`].
    pub code: Code,
    /// Whether the server closes the connection after this response.
    pub closes: bool,
    /// The offset of the invalid field from the start of the request frame, or `None` if the error
    /// is not about a field.
    pub offset: Option<u32>,
    /// How long to wait before retrying, or 0 if the server gives no hint.
    pub retry_nanos: u64,
    /// A human-readable explanation.
    pub message: &'a str,
    /// Machine-readable information about the error.
    pub detail: Detail<'a>,
}

impl<'a> ErrorAnswer<'a> {
    /// Creates an error that leaves the connection open, and has no offset, retry time or detail.
    /// `message` is truncated to [`MESSAGE_BYTES_MAX`] bytes at a character boundary.
    pub fn new(code: Code, message: &'a str) -> Self {
        let message =
            message.get(..message.floor_char_boundary(MESSAGE_BYTES_MAX)).unwrap_or_default();
        Self { code, closes: false, offset: None, retry_nanos: 0, message, detail: Detail::None }
    }

    /// Creates the response to a request that could not be decoded.
    pub fn from_decode(error: &DecodeError, message: &'a str) -> Self {
        let DecodeError { field, found, min, max, .. } = *error;
        Self {
            offset: Some(error.offset),
            detail: Detail::Range { field, found, min, max },
            ..Self::new(error.code, message)
        }
    }

    /// Marks the error as closing the connection.
    pub fn closing(mut self) -> Self {
        self.closes = true;
        self
    }

    /// Sets the detail.
    pub fn with_detail(mut self, detail: Detail<'a>) -> Self {
        self.detail = detail;
        self
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let code = reader.u16("code")?;
        let closes = reader.u8("closes")? & 1 != 0;
        let kind = reader.u8("detail kind")?;
        let offset = reader.u32("offset")?;
        let retry_nanos = reader.u64("retry")?;
        let message = reader.text16("message", MESSAGE_BYTES_MAX)?;

        let length = reader.u32("detail length")? as usize;
        let offset_of_detail = reader.offset();
        let body = Reader::new(reader.take(length, "detail")?, offset_of_detail);
        let detail = Detail::read(kind, body)?;

        // A later version may have added the code. INTERNAL is the safe default, because it implies
        // that the request may have been charged.
        let code = Code::from_wire(code).unwrap_or(Code::Internal);
        let offset = Some(offset).filter(|offset| *offset != NO_OFFSET);
        Ok(Self { code, closes, offset, retry_nanos, message, detail })
    }

    /// Appends the response to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::ERROR, Flags::default());
        writer.u16(self.code.to_wire());
        writer.u8(u8::from(self.closes));
        writer.u8(self.detail.kind());
        writer.u32(self.offset.unwrap_or(NO_OFFSET));
        writer.u64(self.retry_nanos);
        writer.bytes16("message", self.message.as_bytes(), MESSAGE_BYTES_MAX);

        writer.u32(self.detail.encoded_bytes() as u32);
        self.detail.write(&mut writer);
        writer.finish(ANSWER_BYTES_MAX)
    }
}
