//! The `USAGE` request and its response, which report a customer's limits and usage.
//!
//! These messages are decoded separately from [`Request`](crate::Request) and
//! [`Response`](crate::Response), because a new variant would break programs that match those enums
//! exhaustively.

use alloc::vec::Vec;

use crate::codec::{List, Reader, Sparse, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::ANSWER_BYTES_MAX;
use crate::request::{Check, Form, Intent};

/// A `USAGE` request, which returns a customer's limits across all routes without charging them.
///
/// Unrelated to [`reservation::Usage`](crate::reservation::Usage), the amount with which a
/// reservation is settled.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Usage<'a> {
    /// The handle from `PREPARE`.
    pub handle: u32,
    /// The layout hash from `PREPARE`.
    pub layout: u64,
    /// The attribute values that identify the customer, indexed by slot. The method and the
    /// route are ignored, but attributes may be read from the path's query string.
    pub values: Sparse<'a>,
}

impl<'a> Usage<'a> {
    /// Decodes a message whose op is [`Op::USAGE`].
    ///
    /// # Errors
    ///
    /// Returns the error to send to the client.
    pub fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let Check { handle, layout, values, .. } = Check::decode(message, Intent::Peek)?;
        Ok(Self { handle, layout, values })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let check = Check {
            intent: Intent::Peek,
            form: Form::TERSE,
            tied: false,
            no_forward: false,
            handle: self.handle,
            layout: self.layout,
            id: None,
            deadline_nanos: None,
            costs: List::EMPTY,
            values: self.values,
        };
        check.write(Writer::begin(out, envelope, Op::USAGE, Flags::default()))
    }
}

/// The response to `USAGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageAnswer<'a> {
    /// A JSON document for the customer, the same as that of `GET /v1/rate-limit/API`.
    pub json: &'a [u8],
}

impl<'a> UsageAnswer<'a> {
    /// Decodes a response to `USAGE`. The caller must check the op first.
    ///
    /// # Errors
    ///
    /// Fails if the response is truncated.
    pub fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(message.body, message.offset);
        let length = reader.u32("length")?;
        Ok(Self { json: reader.take(length as usize, "json")? })
    }

    /// Appends the response to `out`.
    ///
    /// # Errors
    ///
    /// Fails if the document is too long for a frame. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::USAGE.answer(), Flags::default());
        writer.u32(self.json.len() as u32);
        writer.raw(self.json);
        writer.finish(ANSWER_BYTES_MAX)
    }
}
