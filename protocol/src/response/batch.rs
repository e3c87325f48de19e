//! The answer to BATCH.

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

/// The answer to BATCH: one message for each item, in the same order. Each is decoded by itself.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BatchAnswer<'a> {
    /// An answer, or an error, for each item.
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

    /// Appends the answer.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::BATCH.answer(), Flags::default());
        writer.check("count of items", self.items.len() as u64, BATCH_ITEMS_MAX as u64);
        writer.u32(self.items.len() as u32);
        self.items.write(&mut writer);
        writer.finish(ANSWER_BYTES_MAX)
    }
}

/// Writes the answer to a BATCH item by item. It never fails. If there is not enough room, an item
/// keeps its decision and permit, or its error code, and loses the rest.
#[derive(Debug)]
pub struct BatchResponse<'b> {
    out: &'b mut Vec<u8>,
    start: usize,
    items: usize,
    expected: usize,
}

impl<'b> BatchResponse<'b> {
    /// Begins the answer to a batch of `expected` items, at most [`BATCH_ITEMS_MAX`].
    pub fn begin(call: u64, expected: usize, out: &'b mut Vec<u8>) -> Self {
        let start = out.len();
        let op = Op::BATCH.answer();
        let mut writer = Writer::begin(out, Envelope::Call(call), op, Flags::default());
        writer.u32(0);
        Self { out, start, items: 0, expected }
    }

    /// Appends the answer to the next item, a check or peek with this op.
    #[inline]
    pub fn answer(&mut self, request: Op, answer: &Answer<'_>) {
        let before = self.out.len();
        if answer.encode(request, Envelope::Item, self.out).is_err()
            || !self.has_capacity_for_rest()
        {
            self.out.truncate(before);
            // The terse part and the permit always fit.
            let _ = answer.shortest().encode(request, Envelope::Item, self.out);
        }
        self.items += 1;
    }

    /// Appends the answer to the next item, a SET or ADJUST with this op.
    pub fn set(&mut self, request: Op, answer: &SetAnswer) {
        answer.encode(request, Envelope::Item, self.out);
        self.items += 1;
    }

    /// Appends the answer to the next item, a RELEASE.
    pub fn release(&mut self, answer: &ReleaseAnswer) {
        answer.encode(Envelope::Item, self.out);
        self.items += 1;
    }

    /// Appends the answer to the next item, a RENEW.
    pub fn renew(&mut self, answer: &RenewAnswer) {
        answer.encode(Envelope::Item, self.out);
        self.items += 1;
    }

    /// Appends an error as the answer to the next item.
    pub fn error(&mut self, error: &ErrorAnswer<'_>) {
        let before = self.out.len();
        if error.encode(Envelope::Item, self.out).is_err() || !self.has_capacity_for_rest() {
            self.out.truncate(before);
            let bare = ErrorAnswer { message: "", detail: Detail::None, ..*error };
            // Without message and detail, an error is shorter than a terse answer, so it fits.
            let _ = bare.encode(Envelope::Item, self.out);
        }
        self.items += 1;
    }

    /// Whether there is still room for all remaining items, each as a terse answer with a permit.
    /// That is the longest answer, apart from optional blocks and the message and detail of an
    /// error.
    #[inline]
    fn has_capacity_for_rest(&self) -> bool {
        let left = self.expected.saturating_sub(self.items + 1);
        let used = self.out.len() - self.start;
        used + left * (ITEM_HEADER_BYTES + TERSE_BYTES + PERMIT_BYTES) <= ANSWER_BYTES_MAX
    }

    /// Ends the answer.
    pub fn finish(self) {
        let length = (self.out.len() - self.start) as u32;
        patch_u32(self.out, self.start, length);
        patch_u32(self.out, self.start + HEADER_BYTES, self.items as u32);
    }
}
