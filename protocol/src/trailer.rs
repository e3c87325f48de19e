//! Trailers: optional data after the body of a request or response (section 5.18 of `SPEC.md`).
//!
//! A trailer is followed by its length as a `u32`, so it can be removed without decoding the body.

use alloc::vec::Vec;

use crate::codec::{Reader, Writer, patch_u32};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Flags, Op};

/// The maximum length of the idempotency key in a [`Trailer`].
pub const REQUEST_ID_BYTES_MAX: usize = 255;

/// The trailer of a `CHECK`, `PEEK`, `RESERVE`, `REPORT` or `ADJUST` request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trailer<'a> {
    /// An idempotency key of the caller's choice, which needs no session. Empty for none.
    pub request_id: &'a [u8],
    /// For a refund, the wall time of the original charge, in nanoseconds since the Unix epoch.
    pub charged_wall_nanos: Option<u64>,
}

impl<'a> Trailer<'a> {
    /// Returns `true` if the request has [`Flags::TRAILER`] and its op supports a trailer.
    #[inline]
    pub fn is_in(message: &Message<'_>) -> bool {
        message.flags.contains(Flags::TRAILER)
            && [Op::CHECK, Op::PEEK, Op::RESERVE, Op::REPORT, Op::ADJUST].contains(&message.op)
    }

    /// Removes the trailer and its flag from `message`, which can then be decoded as usual. Call
    /// this only if [`Trailer::is_in`] is true.
    ///
    /// # Errors
    ///
    /// Returns the error to send to the client.
    pub fn take(message: &mut Message<'a>) -> Result<Self, DecodeError> {
        let absent = message.unsupported_flag(message.op.flags_allowed());
        let mut reader = split_off(message, Flags::TRAILER).ok_or(absent)?;
        let charged_wall_nanos = Some(reader.u64("charged wall")?).filter(|nanos| *nanos > 0);
        let request_id = reader.bytes16("request id", REQUEST_ID_BYTES_MAX)?;
        reader.finish()?;
        Ok(Self { request_id, charged_wall_nanos })
    }

    /// Appends the trailer to `frame` and updates the header. `frame` must contain exactly one
    /// encoded request.
    ///
    /// # Errors
    ///
    /// Fails if the idempotency key is too long. `frame` is then unchanged.
    pub fn append(&self, frame: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut bytes = Vec::new();
        let mut writer = Writer::bare(&mut bytes);
        writer.u64(self.charged_wall_nanos.unwrap_or(0));
        writer.bytes16("request id", self.request_id, REQUEST_ID_BYTES_MAX);
        writer.finish_bare()?;
        append(&bytes, Flags::TRAILER, 0, frame);
        Ok(())
    }
}

/// The trailer of the response to a request that had a [`Trailer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnswerTrailer<'a> {
    /// A JSON object with the fields that section 5.18 of `SPEC.md` lists, such as `repeated` (an
    /// idempotent replay) and `changes`.
    pub json: &'a [u8],
}

impl<'a> AnswerTrailer<'a> {
    /// Returns the trailer of a response, or `None` if the trailer is absent or malformed.
    pub fn of(mut message: Message<'a>) -> Option<Self> {
        if !message.flags.contains(Flags::ANSWER_TRAILER) {
            return None;
        }
        Some(Self { json: split_off(&mut message, Flags::ANSWER_TRAILER)?.rest() })
    }

    /// Appends the trailer to the response that starts at `out[start]`, and updates the header.
    /// That response must be the last in `out`.
    pub fn append(&self, start: usize, out: &mut Vec<u8>) {
        append(self.json, Flags::ANSWER_TRAILER, start, out);
    }
}

fn append(trailer: &[u8], flag: Flags, start: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(trailer);
    out.extend((trailer.len() as u32).to_le_bytes());
    let length = out.len().saturating_sub(start);
    patch_u32(out, start, length as u32);
    flag.set_in(out.get_mut(start..).unwrap_or_default());
}

/// Removes the trailer and `flag` from `message`, and returns a reader over the trailer. Returns
/// `None` if the body is too short for the trailer.
fn split_off<'a>(message: &mut Message<'a>, flag: Flags) -> Option<Reader<'a>> {
    let (rest, length) = message.body.split_last_chunk()?;
    let start = rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?;
    let (body, trailer) = rest.split_at(start);
    message.body = body;
    message.flags = message.flags.without(flag);
    Some(Reader::new(trailer, message.offset + start as u32))
}
