//! Waiting for a permit: tickets, and the `WAIT` request and its response (section 6.10 of
//! `SPEC.md`).
//!
//! These messages are decoded separately from [`Request`](crate::Request) and
//! [`Response`](crate::Response), because a new variant would break programs that match those enums
//! exhaustively.

use alloc::vec::Vec;

use crate::codec::{Reader, Writer, patch_u32};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::FRAME_BYTES_MAX;

/// The identity of a check that waits for a permit, and its place in the order of arrival. A ticket
/// is valid at every node of a cluster.
///
/// The ticket is the last 8 bytes of a response with [`Flags::WAITING`], and of a `CHECK` with
/// [`Flags::RESUMED`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(pub u64);

impl Ticket {
    /// Removes the ticket and `flag` from `message`, which can then be decoded as usual. Returns
    /// `None`, and changes nothing, if `flag` is not set or the body is too short.
    #[inline]
    pub fn take(message: &mut Message<'_>, flag: Flags) -> Option<Self> {
        if !message.flags.contains(flag) {
            return None;
        }
        let (body, ticket) = message.body.split_last_chunk()?;
        message.body = body;
        message.flags = message.flags.without(flag);
        Some(Self(u64::from_le_bytes(*ticket)))
    }

    /// Appends the ticket to the frame that starts at `out[start]`, sets `flag`, and updates the
    /// length. That frame must be the last in `out`, and must already have any trailer.
    pub fn append(self, flag: Flags, start: usize, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
        let length = out.len().saturating_sub(start);
        patch_u32(out, start, length as u32);
        flag.set_in(out.get_mut(start..).unwrap_or_default());
    }
}

/// A `WAIT` request, which keeps a check in the queue for permits. It charges nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The ticket from the latest response with [`Flags::WAITING`].
    pub ticket: Ticket,
    /// How long the client waits for the response, in nanoseconds. The server responds within half
    /// of this time. With 0, the check leaves the queue.
    pub timeout_nanos: u64,
}

impl Wait {
    /// Decodes a message whose op is [`Op::WAIT`].
    ///
    /// # Errors
    ///
    /// Returns the error to send to the client.
    pub fn decode(message: &Message<'_>) -> Result<Self, DecodeError> {
        let mut reader = crate::request::body_reader(message)?;
        let ticket = Ticket(reader.u64("ticket")?);
        let timeout_nanos = reader.u64("timeout")?;
        reader.finish()?;
        Ok(Self { ticket, timeout_nanos })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Never fails. The signature is that of the other requests.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::WAIT, Flags::default());
        writer.u64(self.ticket.0);
        writer.u64(self.timeout_nanos);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// The response to `WAIT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitAnswer {
    /// Whether to send the `CHECK` again now. Otherwise, send another `WAIT`.
    pub is_ready: bool,
}

impl WaitAnswer {
    /// Decodes a response to `WAIT`. The caller must check the op first.
    ///
    /// # Errors
    ///
    /// Fails if the response is truncated.
    pub fn decode(message: &Message<'_>) -> Result<Self, DecodeError> {
        Ok(Self { is_ready: Reader::new(message.body, message.offset).u8("ready")? != 0 })
    }

    /// Appends the response to `out`.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) {
        let mut writer = Writer::begin(out, envelope, Op::WAIT.answer(), Flags::default());
        writer.u8(self.is_ready.into());
        // One byte always fits.
        let _ = writer.finish(FRAME_BYTES_MAX);
    }
}
