//! USAGE: a caller's own limits. [`Request`](crate::Request) and [`Response`](crate::Response) do not
//! have it, because programs match all their variants.

use alloc::vec::Vec;

use crate::codec::{List, Reader, Sparse, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::ANSWER_BYTES_MAX;
use crate::request::{Check, Form, Intent};

/// Asks for the limits of the caller with these values, on all routes. It charges nothing.
///
/// This is the request USAGE. It is unrelated to [`reservation::Usage`](crate::reservation::Usage),
/// the amount with which a reservation is settled. Both names are released, so they stay.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Usage<'a> {
    /// The handle's number.
    pub handle: u32,
    /// The layout that came with the handle.
    pub layout: u64,
    /// Values by slot. Method and path are ignored.
    pub values: Sparse<'a>,
}

impl<'a> Usage<'a> {
    /// Decodes the request.
    ///
    /// # Errors
    /// The error to answer with.
    pub fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let Check { handle, layout, values, .. } = Check::decode_any(message, Intent::Peek)?;
        Ok(Self { handle, layout, values })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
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

/// The answer to [`Usage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageAnswer<'a> {
    /// A document for the caller, as `GET /v1/rate-limit/API` gives it.
    pub json: &'a [u8],
}

impl<'a> UsageAnswer<'a> {
    /// Decodes the answer.
    ///
    /// # Errors
    /// It is damaged.
    pub fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(message.body, message.offset);
        let length = reader.u32("length")?;
        Ok(Self { json: reader.take(length as usize, "json")? })
    }

    /// Appends the answer.
    ///
    /// # Errors
    /// It is too long for a frame. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::USAGE.answer(), Flags::default());
        writer.u32(self.json.len() as u32);
        writer.raw(self.json);
        writer.finish(ANSWER_BYTES_MAX)
    }
}
