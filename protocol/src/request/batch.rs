//! `BATCH` requests, which carry several independent requests in one frame.

use alloc::vec::Vec;

use crate::codec::{Element, List, Reader, Writer, patch_u32};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{BATCH_ITEMS_MAX, FRAME_BYTES_MAX, HEADER_BYTES};
use crate::status::Code;

use super::Request;
use super::fields::{Reply, body_reader};

/// A `BATCH` request. Its items are decided in order, and answered in one frame.
///
/// Decoding validates only the item boundaries, so an invalid item does not fail the other items.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Batch<'a> {
    /// Whether the server responds. This applies to all items.
    pub reply: Reply,
    /// The undecoded items, from 1 to [`BATCH_ITEMS_MAX`] of them. Decode each with
    /// [`decode_item`].
    pub items: List<'a, Message<'a>>,
}

impl<'a> Element<'a> for Message<'a> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Self::read_item(reader)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.u32((self.body.len() + crate::limits::ITEM_HEADER_BYTES) as u32);
        writer.u16(self.op.0);
        writer.u16(self.flags.0);
        writer.raw(self.body);
    }
}

impl<'a> Batch<'a> {
    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let at = reader;
        let count = reader.u32("count of items")?;
        let items = count as usize;
        if items == 0 || items > BATCH_ITEMS_MAX {
            let code = if items == 0 { Code::BadFrame } else { Code::TooManyItems };
            let max = BATCH_ITEMS_MAX as u64;
            return Err(at.out_of_range(code, "count of items", u64::from(count), 1, max));
        }

        let items = reader.list(items)?;
        reader.finish()?;
        Ok(Self { reply: Reply::from_flags(message.flags), items })
    }

    /// Appends the request to `out`. To build a batch from typed requests, use [`BatchRequest`].
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::BATCH, self.reply.to_flags(envelope));
        writer.check("count of items", self.items.len() as u64, BATCH_ITEMS_MAX as u64);
        writer.u32(self.items.len() as u32);
        self.items.write(&mut writer);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// Decodes one item of a [`Batch`]: a check, a peek, `SET`, `ADJUST`, their inline forms, `REPORT`,
/// `RELEASE` or `RENEW`.
///
/// # Errors
///
/// Returns the error to send for this item alone. Other ops are rejected. So is
/// [`Flags::NO_REPLY`], because a batch response has one item for each request.
#[inline]
pub fn decode_item<'a>(item: &Message<'a>) -> Result<Request<'a>, DecodeError> {
    match item.op {
        Op::CHECK | Op::PEEK | Op::CHECK_INLINE | Op::PEEK_INLINE => Request::decode(item),
        Op::SET
        | Op::SET_INLINE
        | Op::ADJUST
        | Op::ADJUST_INLINE
        | Op::REPORT
        | Op::RELEASE
        | Op::RENEW => {
            if item.flags.contains(Flags::NO_REPLY) {
                let allowed = item.op.flags_allowed().without(Flags::NO_REPLY);
                return Err(item.unsupported_flag(allowed));
            }
            Request::decode(item)
        }
        _ => Err(item.unsupported_op()),
    }
}

/// A builder that encodes a `BATCH` frame item by item. The frame is invalid until
/// [`BatchRequest::finish`] is called.
#[derive(Debug)]
pub struct BatchRequest<'b> {
    out: &'b mut Vec<u8>,
    start: usize,
    items: usize,
}

impl<'b> BatchRequest<'b> {
    /// Starts a batch with the call id `call` at the end of `out`.
    pub fn begin(call: u64, out: &'b mut Vec<u8>) -> Self {
        let start = out.len();
        let mut writer = Writer::begin(out, Envelope::Call(call), Op::BATCH, Flags::default());
        writer.u32(0);
        Self { out, start, items: 0 }
    }

    /// Appends an item.
    ///
    /// # Errors
    ///
    /// Fails if the item does not fit. The batch is then unchanged, and can still be finished.
    pub fn push(&mut self, item: &Request<'_>) -> Result<(), EncodeError> {
        self.push_with_hints(item, Flags::default())
    }

    /// Appends an item with hint flags, such as [`Flags::CAN_WAIT`].
    ///
    /// # Errors
    ///
    /// Fails like [`BatchRequest::push`].
    pub fn push_with_hints(&mut self, item: &Request<'_>, hints: Flags) -> Result<(), EncodeError> {
        if self.items == BATCH_ITEMS_MAX {
            let max = BATCH_ITEMS_MAX as u64;
            return Err(EncodeError { field: "count of items", found: max + 1, max });
        }

        let end = self.out.len();
        item.encode(Envelope::Item, self.out)?;
        hints.set_in(&mut self.out[end..]);

        let length = self.out.len() - self.start;
        if length > FRAME_BYTES_MAX {
            self.out.truncate(end);
            let found = length as u64;
            let max = FRAME_BYTES_MAX as u64;
            return Err(EncodeError { field: "length", found, max });
        }
        self.items += 1;
        Ok(())
    }

    /// Completes the frame, and returns the number of items. A server rejects an empty batch.
    pub fn finish(self) -> usize {
        let length = (self.out.len() - self.start) as u32;
        patch_u32(self.out, self.start, length);
        patch_u32(self.out, self.start + HEADER_BYTES, self.items as u32);
        self.items
    }
}
