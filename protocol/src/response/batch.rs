//! Responses to `BATCH` requests.

use alloc::vec::Vec;

use crate::codec::{List, Reader, Writer, patch_u32};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{
    ANSWER_BYTES_MAX, BATCH_ITEMS_MAX, HEADER_BYTES, ITEM_HEADER_BYTES, PERMIT_BYTES, TERSE_BYTES,
};
use crate::status::Code;

use super::change::{ReleaseAnswer, RenewAnswer, SetAnswer};
use super::check::Answer;
use super::error::{Detail, ErrorAnswer};

/// The response to a `BATCH` request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BatchAnswer<'a> {
    /// One response or error for each item, in request order. Decode each with
    /// [`Response::decode`](crate::Response::decode).
    pub items: List<'a, Message<'a>>,
}

impl<'a> BatchAnswer<'a> {
    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let at = *reader;
        let count = reader.u32("count of items")?;
        if count as usize > BATCH_ITEMS_MAX {
            let found = u64::from(count);
            let max = BATCH_ITEMS_MAX as u64;
            return Err(at.out_of_range(Code::TooManyItems, "count of items", found, 1, max));
        }
        Ok(Self { items: reader.list(count as usize)? })
    }

    /// Appends the response to `out`. To build one from typed responses, use [`BatchResponse`].
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::BATCH.answer(), Flags::default());
        writer.check("count of items", self.items.len() as u64, BATCH_ITEMS_MAX as u64);
        writer.u32(self.items.len() as u32);
        self.items.write(&mut writer);
        writer.finish(ANSWER_BYTES_MAX)
    }
}

/// A builder that encodes the response to a `BATCH` item by item.
///
/// The items may already have been charged, so encoding never fails. The builder keeps enough space
/// for a decision summary and a permit for each remaining item. An item that would use that space
/// is reduced to its summary and permit, or to its error code.
#[derive(Debug)]
pub struct BatchResponse<'b> {
    out: &'b mut Vec<u8>,
    start: usize,
    items: usize,
    expected: usize,
}

impl<'b> BatchResponse<'b> {
    /// Starts a response at the end of `out`. `expected` is the number of items in the request, at
    /// most [`BATCH_ITEMS_MAX`].
    pub fn begin(call: u64, expected: usize, out: &'b mut Vec<u8>) -> Self {
        let start = out.len();
        let op = Op::BATCH.answer();
        let mut writer = Writer::begin(out, Envelope::Call(call), op, Flags::default());
        writer.u32(0);
        Self { out, start, items: 0, expected }
    }

    /// Appends the response to a check, or its [shortest form](Answer::shortest) if the whole
    /// response does not fit.
    #[inline]
    pub fn answer(&mut self, request: Op, answer: &Answer<'_>) {
        self.answer_with(
            |out| answer.encode(request, Envelope::Item, out),
            // Space for the summary and the permit was reserved, so this cannot fail.
            |out| _ = answer.shortest().encode(request, Envelope::Item, out),
        );
    }

    /// Like [`Self::answer`], but `encode` appends the whole response as an [item](Envelope::Item).
    /// `encode_shortest` appends the shortest form, which always fits.
    #[inline]
    pub fn answer_with(
        &mut self,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), EncodeError>,
        encode_shortest: impl FnOnce(&mut Vec<u8>),
    ) {
        let before = self.out.len();
        if encode(self.out).is_err() || !self.has_capacity_for_remaining_items() {
            self.out.truncate(before);
            encode_shortest(self.out);
        }
        self.items += 1;
    }

    /// Appends the response to `SET`, `ADJUST`, their inline forms, or `REPORT`.
    pub fn set(&mut self, request: Op, answer: &SetAnswer) {
        answer.encode(request, Envelope::Item, self.out);
        self.items += 1;
    }

    /// Appends the response to `RELEASE`.
    pub fn release(&mut self, answer: &ReleaseAnswer) {
        answer.encode(Envelope::Item, self.out);
        self.items += 1;
    }

    /// Appends the response to `RENEW`.
    pub fn renew(&mut self, answer: &RenewAnswer) {
        answer.encode(Envelope::Item, self.out);
        self.items += 1;
    }

    /// Appends an error, without its message and detail if they do not fit.
    pub fn error(&mut self, error: &ErrorAnswer<'_>) {
        let before = self.out.len();
        if error.encode(Envelope::Item, self.out).is_err()
            || !self.has_capacity_for_remaining_items()
        {
            self.out.truncate(before);
            let bare = ErrorAnswer { message: "", detail: Detail::None, ..*error };
            // A bare error is shorter than a decision summary, so this cannot fail.
            let _ = bare.encode(Envelope::Item, self.out);
        }
        self.items += 1;
    }

    /// Returns whether each remaining item still has space for a decision summary and a permit. No
    /// item needs more once its optional parts are dropped.
    #[inline]
    fn has_capacity_for_remaining_items(&self) -> bool {
        let left = self.expected.saturating_sub(self.items + 1);
        let used = self.out.len() - self.start;
        used + left * (ITEM_HEADER_BYTES + TERSE_BYTES + PERMIT_BYTES) <= ANSWER_BYTES_MAX
    }

    /// Completes the frame by filling in its length and item count.
    pub fn finish(self) {
        let length = (self.out.len() - self.start) as u32;
        patch_u32(self.out, self.start, length);
        patch_u32(self.out, self.start + HEADER_BYTES, self.items as u32);
    }
}
