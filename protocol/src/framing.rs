//! Finds frames in a stream of bytes, however the stream was split into reads.

use alloc::vec::Vec;

use crate::codec::Reader;
use crate::error::{DecodeError, FrameError};
use crate::header::{FLAGS_FIELD, Flags, Header, OP_FIELD, Op};
use crate::limits::{HEADER_BYTES, ITEM_HEADER_BYTES};
use crate::status::Code;

/// A whole frame: its header and its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The first 16 bytes.
    pub header: Header,
    /// All bytes after the header.
    pub body: &'a [u8],
}

impl<'a> Frame<'a> {
    /// The message without length and call id, which [`Request`](crate::Request) and
    /// [`Response`](crate::Response) decode.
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

/// Op, flags and body: the part that a frame and a batch item have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// What the message is.
    pub op: Op,
    /// Its flags.
    pub flags: Flags,
    /// The bytes after its header.
    pub body: &'a [u8],
    /// Where the body begins, in bytes from the start of the frame.
    pub offset: u32,
}

impl<'a> Message<'a> {
    /// Reads one batch item.
    ///
    /// # Errors
    /// `BAD_FRAME` if the item is shorter than its header or longer than the remaining bytes.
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

    /// Whether a frame with this message gets an answer. With NO_REPLY it gets neither a result nor
    /// an error, except an error that closes the connection. If the op does not allow NO_REPLY, the
    /// frame gets an answer.
    #[inline]
    pub fn wants_reply(&self) -> bool {
        let quiet = Flags::NO_REPLY;
        !(self.flags.contains(quiet) && self.op.flags_allowed().contains(quiet))
    }

    /// The error for flags other than `allowed`.
    #[cold]
    pub fn unsupported_flag(&self, allowed: Flags) -> DecodeError {
        let offset = self.offset_in_frame(FLAGS_FIELD.start);
        let found = u64::from(self.flags.0);
        let max = u64::from(allowed.0);
        let code = Code::UnsupportedFlag;
        DecodeError { code, field: "flags", offset, found, min: 0, max }
    }

    /// The error for an op that cannot be decoded here.
    #[cold]
    pub fn unsupported_op(&self) -> DecodeError {
        let offset = self.offset_in_frame(OP_FIELD.start);
        let found = u64::from(self.op.0);
        DecodeError::without_range(Code::UnsupportedOp, "op", offset, found)
    }

    /// Where a byte of this message's header is, counted from the start of the frame.
    fn offset_in_frame(&self, offset_in_header: usize) -> u32 {
        let is_item = self.offset as usize != HEADER_BYTES;
        let header_bytes = if is_item { ITEM_HEADER_BYTES } else { HEADER_BYTES };
        self.offset.saturating_sub((header_bytes - offset_in_header) as u32)
    }
}

/// The first frame in `bytes` and its length, or `None` if it has not arrived completely.
///
/// The length is checked as soon as its four bytes are there. So a frame above `max` is an error
/// before the caller reserves memory for it.
///
/// # Errors
/// If the length is below 16 or above `max`. The rest of the stream cannot be read.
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

/// Checks a frame's length and returns that of its body.
#[inline]
fn check_length(length: u32, max: usize) -> Result<usize, FrameError> {
    let frame_bytes = length as usize;
    if frame_bytes > max {
        return Err(FrameError::TooLong { length, max: max as u32 });
    }
    frame_bytes.checked_sub(HEADER_BYTES).ok_or(FrameError::TooShort { length })
}

/// Collects the bytes that arrive and returns the frames in them, for callers that have no buffer
/// of their own.
///
/// If the caller takes all frames after each [`extend`](Self::extend), it never buffers more than
/// one incomplete frame and the bytes that were appended last.
#[derive(Clone, Debug)]
pub struct Assembler {
    bytes: Vec<u8>,
    taken: usize,
    frame_bytes_max: usize,
}

impl Assembler {
    /// An empty buffer, for frames of at most `frame_bytes_max` bytes.
    pub fn new(frame_bytes_max: usize) -> Self {
        Self { bytes: Vec::new(), taken: 0, frame_bytes_max }
    }

    /// Changes the maximum length of a frame. It is larger after the handshake.
    pub fn allow_frame_bytes(&mut self, max: usize) {
        self.frame_bytes_max = max;
    }

    /// Appends bytes that arrived.
    pub fn extend(&mut self, bytes: &[u8]) {
        if self.taken > 0 {
            self.bytes.drain(..self.taken);
            self.taken = 0;
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// The next whole frame, if there is one.
    ///
    /// # Errors
    /// Those of [`next_frame`]. All later calls then fail too.
    pub fn next_frame(&mut self) -> Result<Option<Frame<'_>>, FrameError> {
        let rest = self.bytes.get(self.taken..).unwrap_or_default();
        match next_frame(rest, self.frame_bytes_max)? {
            Some((frame, consumed)) => {
                self.taken += consumed;
                Ok(Some(frame))
            }
            None => Ok(None),
        }
    }

    /// Number of bytes that have arrived and were not yet returned as a frame.
    pub fn waiting(&self) -> usize {
        self.bytes.len() - self.taken
    }
}
