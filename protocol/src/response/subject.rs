//! The optional last block of the response to a check, which identifies the customer.

use alloc::vec::Vec;

use super::Answer;
use crate::codec::{Reader, Writer, patch_u32};
use crate::error::DecodeError;
use crate::framing::Message;
use crate::header::Flags;
use crate::limits::{ANSWER_BYTES_MAX, VALUE_BYTES_MAX};

/// The account and tier that the server resolved for a check. A client opts in with
/// [`Flags::SUBJECTS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Subject<'a> {
    /// The account named in the request, or else the account of the request's identity. Empty if
    /// there is none.
    pub account: &'a [u8],
    /// The tier that selected the quotas. Empty if there is none.
    pub tier: &'a [u8],
}

impl<'a> Subject<'a> {
    /// Decodes the subject from the response to a check. Both fields are empty if the response has
    /// no subject.
    ///
    /// # Errors
    ///
    /// Fails if the response is malformed.
    pub fn decode(answer: &Message<'a>) -> Result<Self, DecodeError> {
        if !answer.flags.contains(Flags::SUBJECT) {
            return Ok(Self::default());
        }

        let mut reader = Reader::new(answer.body, answer.offset);
        Answer::decode(&mut reader, answer.flags)?;
        let account = reader.bytes16("account", VALUE_BYTES_MAX)?;
        Ok(Self { account, tier: reader.bytes16("tier", VALUE_BYTES_MAX)? })
    }

    /// Appends the subject to the response that starts at `out[start]`, and updates the header.
    /// That response must be the last in `out`.
    ///
    /// Does nothing if the subject is empty or does not fit.
    pub fn append(&self, start: usize, out: &mut Vec<u8>) {
        let block_bytes = 2 * size_of::<u16>() + self.account.len() + self.tier.len();
        let length = out.len().saturating_sub(start) + block_bytes;
        if *self == Self::default() || length > ANSWER_BYTES_MAX {
            return;
        }

        let mut writer = Writer::bare(out);
        writer.bytes16("account", self.account, VALUE_BYTES_MAX);
        writer.bytes16("tier", self.tier, VALUE_BYTES_MAX);
        if writer.finish_bare().is_ok() {
            patch_u32(out, start, length as u32);
            Flags::SUBJECT.set_in(out.get_mut(start..).unwrap_or_default());
        }
    }
}
