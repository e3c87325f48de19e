//! Splits a byte stream into length-prefixed frames.
//!
//! Use [`next_frame`] with your own buffer, or [`Assembler`] to have partial frames buffered for
//! you.

use alloc::vec::Vec;
use core::fmt;

use crate::codec::{Reader, Redacted};
use crate::error::{DecodeError, FrameError};
use crate::header::{FLAGS_FIELD, Flags, Header, OP_FIELD, Op};
use crate::limits::{HEADER_BYTES, ITEM_HEADER_BYTES};
use crate::status::Code;

/// A complete frame whose body has not been decoded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The decoded header.
    pub header: Header,
    /// The bytes after the header.
    pub body: &'a [u8],
}

impl fmt::Debug for Frame<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hidden = Redacted(self.body);
        let body: &dyn fmt::Debug = if self.header.op == Op::HELLO { &hidden } else { &self.body };
        f.debug_struct("Frame").field("header", &self.header).field("body", body).finish()
    }
}

impl<'a> Frame<'a> {
    /// Returns the frame's message, which [`Request`](crate::Request) or
    /// [`Response`](crate::Response) can decode.
    #[inline]
    pub fn message(&self) -> Message<'a> {
        Message {
            op: self.header.op,
            flags: self.header.flags,
            body: self.body,
            offset: HEADER_BYTES as u32,
        }
    }
}

/// An undecoded request or response, from either a frame or a batch item.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Message<'a> {
    /// The operation.
    pub op: Op,
    /// The flags from the frame or item header.
    pub flags: Flags,
    /// The bytes after the header.
    pub body: &'a [u8],
    /// The offset of `body` from the start of the frame, for error reports.
    pub offset: u32,
}

impl fmt::Debug for Message<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hidden = Redacted(self.body);
        let body: &dyn fmt::Debug = if self.op == Op::HELLO { &hidden } else { &self.body };
        f.debug_struct("Message")
            .field("op", &self.op)
            .field("flags", &self.flags)
            .field("body", body)
            .field("offset", &self.offset)
            .finish()
    }
}

impl<'a> Message<'a> {
    #[inline]
    pub(crate) fn read_item(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let at = *reader;
        let length = reader.u32("item length")? as usize;
        let op = Op(reader.u16("item op")?);
        let flags = Flags(reader.u16("item flags")?);

        let Some(rest) = length.checked_sub(ITEM_HEADER_BYTES) else {
            let min = ITEM_HEADER_BYTES as u64;
            let max = u64::from(u32::MAX);
            let code = Code::BadFrame;
            return Err(at.out_of_range(code, "item length", length as u64, min, max));
        };

        let offset = reader.offset();
        let body = reader.take(rest, "item length")?;
        Ok(Self { op, flags, body, offset })
    }

    /// Returns `false` if the request has [`Flags::NO_REPLY`] and its op allows that flag.
    ///
    /// The server then sends neither a result nor an error, unless the error closes the connection.
    #[inline]
    pub fn wants_reply(&self) -> bool {
        let no_reply = Flags::NO_REPLY;
        !(self.flags.contains(no_reply) && self.op.flags_allowed().contains(no_reply))
    }

    /// Returns the error for a must-understand flag that is not in `allowed`.
    #[cold]
    pub fn unsupported_flag(&self, allowed: Flags) -> DecodeError {
        let offset = self.offset_in_frame(FLAGS_FIELD.start);
        let found = u64::from(self.flags.0);
        let max = u64::from(allowed.0);
        let code = Code::UnsupportedFlag;
        DecodeError { code, field: "flags", offset, found, min: 0, max }
    }

    /// Returns the error for an op that is unknown, or not valid in this context.
    #[cold]
    pub fn unsupported_op(&self) -> DecodeError {
        let offset = self.offset_in_frame(OP_FIELD.start);
        let found = u64::from(self.op.0);
        DecodeError::without_range(Code::UnsupportedOp, "op", offset, found)
    }

    /// Converts an offset within this message's header to an offset within the frame.
    fn offset_in_frame(&self, offset_in_header: usize) -> u32 {
        let is_item = self.offset as usize != HEADER_BYTES;
        let header_bytes = if is_item { ITEM_HEADER_BYTES } else { HEADER_BYTES };
        self.offset.saturating_sub((header_bytes - offset_in_header) as u32)
    }
}

/// Returns the first frame in `bytes` and its length, or `None` if the frame is incomplete.
///
/// # Errors
///
/// Fails if the declared length is less than [`HEADER_BYTES`] or greater than `max`. The rest of
/// the stream is then unreadable. The length is checked as soon as its four bytes have arrived, so
/// the caller never allocates for an oversized frame.
#[inline]
pub fn next_frame(bytes: &[u8], max: usize) -> Result<Option<(Frame<'_>, usize)>, FrameError> {
    let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return match bytes.first_chunk() {
            Some(length) => check_length(u32::from_le_bytes(*length), max).map(|_| None),
            None => Ok(None),
        };
    };
    let [l0, l1, l2, l3, o0, o1, f0, f1, c0, c1, c2, c3, c4, c5, c6, c7] = *header;
    let length = u32::from_le_bytes([l0, l1, l2, l3]);
    let body_bytes = check_length(length, max)?;
    let Some(body) = rest.get(..body_bytes) else { return Ok(None) };

    let header = Header {
        length,
        op: Op(u16::from_le_bytes([o0, o1])),
        flags: Flags(u16::from_le_bytes([f0, f1])),
        call: u64::from_le_bytes([c0, c1, c2, c3, c4, c5, c6, c7]),
    };
    Ok(Some((Frame { header, body }, length as usize)))
}

/// Validates a frame length, and returns the length of the body.
#[inline]
fn check_length(length: u32, max: usize) -> Result<usize, FrameError> {
    let frame_bytes = length as usize;
    if frame_bytes > max {
        return Err(FrameError::TooLong { length, max: max as u32 });
    }
    frame_bytes.checked_sub(HEADER_BYTES).ok_or(FrameError::TooShort { length })
}

/// A buffer that reassembles frames from arbitrary chunks of a stream.
///
/// If the caller drains all frames after each [`Assembler::extend`], the buffer holds at most one
/// incomplete frame plus the latest chunk.
#[derive(Clone)]
pub struct Assembler {
    bytes: Vec<u8>,
    /// The length of the prefix of `bytes` that has already been returned as frames.
    consumed: usize,
    frame_bytes_max: usize,
}

impl fmt::Debug for Assembler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Assembler")
            .field("bytes", &Redacted(&self.bytes))
            .field("consumed", &self.consumed)
            .field("frame_bytes_max", &self.frame_bytes_max)
            .finish()
    }
}

impl Assembler {
    /// Creates an empty assembler that accepts frames of up to `frame_bytes_max` bytes.
    pub fn new(frame_bytes_max: usize) -> Self {
        Self { bytes: Vec::new(), consumed: 0, frame_bytes_max }
    }

    /// Changes the maximum frame size, which increases after the handshake.
    pub fn allow_frame_bytes(&mut self, max: usize) {
        self.frame_bytes_max = max;
    }

    /// Appends bytes received from the stream.
    pub fn extend(&mut self, bytes: &[u8]) {
        if self.consumed > 0 {
            self.bytes.drain(..self.consumed);
            self.consumed = 0;
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next complete frame, or `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// Fails like [`next_frame`]. Later calls fail too, because the invalid length stays in the
    /// buffer.
    pub fn next_frame(&mut self) -> Result<Option<Frame<'_>>, FrameError> {
        let rest = self.bytes.get(self.consumed..).unwrap_or_default();
        match next_frame(rest, self.frame_bytes_max)? {
            Some((frame, consumed)) => {
                self.consumed += consumed;
                Ok(Some(frame))
            }
            None => Ok(None),
        }
    }

    /// Returns the number of buffered bytes that have not been returned as frames.
    pub fn waiting(&self) -> usize {
        self.bytes.len() - self.consumed
    }
}
