//! Responses to checks: a fixed-size decision summary, followed by the optional blocks that the
//! flags announce.

use alloc::vec::Vec;

use crate::codec::{Element, List, Reader, Sparse, Writer};
use crate::decimal::write_decimal16;
use crate::error::{DecodeError, EncodeError};
use crate::header::{Envelope, Flags, Op};
use crate::limits::{
    ANSWER_BYTES_MAX, BODY_BYTES_MAX, CHECK_LIMITS_MAX, HEADER_VALUE_BYTES_MAX, TERSE_BYTES,
};
use crate::permit::{Permit, PermitId};
use crate::request::{NO_LIMIT, index_or_none};
use crate::status::{Code, Decision, Retry};

use super::provenance::Provenance;
use super::reservation::Receipt;

/// The value of a duration that is unknown or does not apply.
pub const NO_TIME: u64 = u64::MAX;
/// The value of a quota that is unlimited.
pub const UNLIMITED: u64 = u64::MAX;
/// The body length that encodes `None`, as distinct from an empty body.
const NO_BODY: u32 = u32::MAX;

/// The decision summary that starts every response to a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Terse {
    /// Whether the request is allowed.
    pub decision: Decision,
    /// Whether the request was allowed because no limit applies to it.
    pub unmatched: bool,
    /// Whether the server had no exact decision, and `when_unavailable` allowed the request.
    pub failed_open: bool,
    /// The limit that denied the request, or else the limit with the smallest fraction remaining.
    /// This is an index into the handle's limits or the request's inline limits. `None` if there is
    /// no such limit.
    pub binding: Option<u16>,
    /// For a denial, when to retry. For an allowed request, see [`Terse::delay_nanos`].
    pub retry: Retry,
    /// When the decision was made, and under which policy.
    pub provenance: Provenance,
}

impl Terse {
    /// Returns how long the caller must delay an allowed request. This is 0 for a denial, and for a
    /// check without [`Flags::CAN_WAIT`].
    pub const fn delay_nanos(&self) -> u64 {
        self.retry.delay_nanos(self.decision)
    }

    #[inline]
    fn to_flags(self) -> Flags {
        Flags::UNMATCHED.only_if(self.unmatched).union(Flags::FAILED_OPEN.only_if(self.failed_open))
    }

    #[inline]
    fn to_bytes(self) -> [u8; TERSE_BYTES] {
        let (retry_kind, retry_nanos) = self.retry.to_wire();
        let mut bytes = [0; TERSE_BYTES];
        bytes[0] = self.decision.to_wire();
        bytes[1] = retry_kind;
        bytes[2..4].copy_from_slice(&self.binding.unwrap_or(NO_LIMIT).to_le_bytes());
        bytes[4..8].copy_from_slice(&self.provenance.position.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.provenance.policy_version.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.provenance.log_index.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.provenance.cluster_nanos.to_le_bytes());
        bytes[32..40].copy_from_slice(&retry_nanos.to_le_bytes());
        bytes
    }

    #[inline]
    fn read(reader: &mut Reader<'_>, flags: Flags) -> Result<Self, DecodeError> {
        let at = *reader;
        let decision = reader.u8("decision")?;
        let retry_kind = reader.u8("retry kind")?;
        let binding = index_or_none(reader.u16("binding limit")?);
        let provenance = Provenance::read(reader)?;
        let retry_nanos = reader.u64("retry")?;

        let Some(decision) = Decision::from_wire(decision) else {
            return Err(at.unknown("decision", u64::from(decision)));
        };
        let Some(retry) = Retry::from_wire(retry_kind, retry_nanos) else {
            return Err(at.unknown("retry kind", u64::from(retry_kind)));
        };

        Ok(Self {
            decision,
            unmatched: flags.contains(Flags::UNMATCHED),
            failed_open: flags.contains(Flags::FAILED_OPEN),
            binding,
            retry,
            provenance,
        })
    }

    /// Appends a response that consists of this summary alone. `request` is the op being answered.
    #[inline(always)]
    pub fn encode(&self, request: Op, envelope: Envelope, out: &mut Vec<u8>) {
        // A summary has a fixed size, so it exceeds no maximum.
        let _ = AnswerWriter::begin(self, request, envelope, out).finish();
    }
}

/// The state of one limit after a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LimitNumbers {
    /// The index of the limit in the handle, or in the inline request.
    pub index: u16,
    /// This limit's own decision.
    pub verdict: Decision,
    /// Whether the limit is in shadow mode, so that its verdict was not enforced.
    pub shadow: bool,
    /// When this limit would allow the request.
    pub retry: Retry,
    /// The burst of a bucket, the quota of any other kind, or [`UNLIMITED`].
    pub limit: u64,
    /// The units remaining after this decision, or [`UNLIMITED`]. A cap always reports all of its
    /// units.
    pub remaining: u64,
    /// The time until one more unit is available. For permits, the time until the first one
    /// expires.
    ///
    /// 0 if no units are used or the quota is unlimited. [`NO_TIME`] if units never return over
    /// time, as for levels and caps.
    pub next_nanos: u64,
    /// The time until the quota has fully refilled (bucket, sliding) or the window ends (fixed,
    /// calendar). [`NO_TIME`] for other kinds.
    pub full_nanos: u64,
}

impl<'a> Element<'a> for LimitNumbers {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let at = *reader;
        let index = reader.u16("limit index")?;
        let verdict = reader.u8("verdict")?;
        let retry_kind = reader.u8("retry kind")?;
        let bits = reader.u32("limit bits")?;
        let limit = reader.u64("limit")?;
        let remaining = reader.u64("remaining")?;
        let retry_nanos = reader.u64("retry")?;
        let next_nanos = reader.u64("next unit")?;
        let full_nanos = reader.u64("full or window end")?;

        let Some(verdict) = Decision::from_wire(verdict) else {
            return Err(at.unknown("verdict", u64::from(verdict)));
        };
        let Some(retry) = Retry::from_wire(retry_kind, retry_nanos) else {
            return Err(at.unknown("retry kind", u64::from(retry_kind)));
        };
        let shadow = bits & 1 != 0;
        Ok(Self { index, verdict, shadow, retry, limit, remaining, next_nanos, full_nanos })
    }

    #[inline(always)]
    fn write(&self, writer: &mut Writer<'_>) {
        let (retry_kind, retry_nanos) = self.retry.to_wire();
        let [index_low, index_high] = self.index.to_le_bytes();
        let head = [
            index_low,
            index_high,
            self.verdict.to_wire(),
            retry_kind,
            self.shadow.into(),
            0,
            0,
            0,
        ];
        let words = [self.limit, self.remaining, retry_nanos, self.next_nanos, self.full_nanos];
        let [limit, remaining, retry, next, full] = words.map(u64::to_le_bytes);
        // One write needs only one capacity check.
        writer.raw([head, limit, remaining, retry, next, full].as_flattened());
    }
}

/// The per-limit numbers of a decision, for clients that build their own headers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Numbers<'a> {
    /// The node's wall time, in nanoseconds since the Unix epoch.
    pub wall_nanos: u64,
    /// The limits that applied to the request, at most [`CHECK_LIMITS_MAX`].
    pub limits: List<'a, LimitNumbers>,
}

impl<'a> Numbers<'a> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let wall_nanos = reader.u64("wall time")?;

        let at = *reader;
        let count = usize::from(reader.u16("count of limits")?);
        if count > CHECK_LIMITS_MAX {
            let found = count as u64;
            let max = CHECK_LIMITS_MAX as u64;
            return Err(at.out_of_range(Code::TooManyItems, "count of limits", found, 0, max));
        }
        Ok(Self { wall_nanos, limits: reader.list(count)? })
    }
}

/// The HTTP status, headers and body that the policy specifies for a decision.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rendered<'a> {
    /// The HTTP status of a denial. For an allowed request this is 200, and the gateway should send
    /// the upstream's status instead.
    pub status: u16,
    /// The header values, indexed like
    /// [`PrepareAnswer::headers`](crate::response::PrepareAnswer::headers). Do not send a header
    /// that has no value.
    pub headers: Sparse<'a>,
    /// The content type of the body, or empty if there is no body.
    pub content_type: &'a str,
    /// The body of a denial. Encoding omits a body longer than [`BODY_BYTES_MAX`].
    pub body: Option<&'a [u8]>,
}

impl<'a> Rendered<'a> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let status = reader.u16("status")?;
        let presence = reader.u64("header presence")?;
        let headers = reader.sparse(presence, "header value", HEADER_VALUE_BYTES_MAX)?;
        let content_type = reader.text16("content type", HEADER_VALUE_BYTES_MAX)?;

        let at = *reader;
        let length = reader.u32("body length")?;
        let body = if length == NO_BODY {
            None
        } else if length as usize > BODY_BYTES_MAX {
            let found = u64::from(length);
            let max = BODY_BYTES_MAX as u64;
            return Err(at.out_of_range(Code::TooLarge, "body", found, 0, max));
        } else {
            Some(reader.take(length as usize, "body")?)
        };
        Ok(Self { status, headers, content_type, body })
    }
}

/// The response to `CHECK`, `PEEK`, their inline forms, or `RESERVE`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Answer<'a> {
    /// The decision summary.
    pub terse: Terse,
    /// The per-limit numbers, if requested. A batch response omits them if it runs out of space.
    pub numbers: Option<Numbers<'a>>,
    /// The rendered HTTP response, if requested. A batch response omits it if it runs out of space.
    pub rendered: Option<Rendered<'a>>,
    /// Whether the rendered body was omitted because of its size.
    pub body_omitted: bool,
    /// The permit, if the check took units from a `concurrent` limit. Never omitted to save space.
    pub permit: Option<Permit>,
    /// The reservation, if a `RESERVE` created one. Never omitted to save space.
    pub receipt: Option<Receipt<'a>>,
}

impl<'a> From<Terse> for Answer<'a> {
    fn from(terse: Terse) -> Self {
        Self {
            terse,
            numbers: None,
            rendered: None,
            body_omitted: false,
            permit: None,
            receipt: None,
        }
    }
}

impl<'a> Answer<'a> {
    #[inline]
    pub(super) fn decode(reader: &mut Reader<'a>, flags: Flags) -> Result<Self, DecodeError> {
        let terse = Terse::read(reader, flags)?;

        let numbers = flags.contains(Flags::NUMBERS).then(|| Numbers::read(reader)).transpose()?;
        let rendered =
            flags.contains(Flags::RENDERED).then(|| Rendered::read(reader)).transpose()?;
        let mut permit = None;
        if flags.contains(Flags::PERMIT) {
            let id = PermitId(reader.bytes("permit")?);
            permit = Some(Permit { id, expires_nanos: reader.u64("expires")? });
        }
        let receipt =
            flags.contains(Flags::RESERVATION).then(|| Receipt::read(reader)).transpose()?;

        let body_omitted = flags.contains(Flags::BODY_OMITTED);
        Ok(Self { terse, numbers, rendered, body_omitted, permit, receipt })
    }

    /// Appends the response to `out`. `request` is the op being answered. A rendered body that is
    /// too long is omitted, and [`Flags::BODY_OMITTED`] is set.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(
        &self,
        request: Op,
        envelope: Envelope,
        out: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        let mut writer = AnswerWriter::begin(&self.terse, request, envelope, out);
        if let Some(Numbers { wall_nanos, limits }) = self.numbers {
            writer.begin_numbers(wall_nanos);
            limits.iter().for_each(|limit| writer.limit(&limit));
            writer.end_numbers();
        }
        if let Some(Rendered { status, headers, content_type, body }) = self.rendered {
            writer.begin_rendered(status);
            headers.write(&mut writer.writer, "header value", HEADER_VALUE_BYTES_MAX);
            writer.presence = headers.presence();
            writer.end_rendered(content_type, body);
        }
        if let Some(permit) = &self.permit {
            writer.permit(permit);
        }
        if let Some(receipt) = &self.receipt {
            writer.receipt(receipt);
        }
        writer.flags = writer.flags.union(Flags::BODY_OMITTED.only_if(self.body_omitted));
        writer.finish()
    }

    /// Returns this response without the numbers and the rendered block. The permit and receipt are
    /// kept, because the caller needs them to return the units.
    pub fn shortest(&self) -> Self {
        Self { permit: self.permit, receipt: self.receipt, ..self.terse.into() }
    }
}

/// An encoder that appends an [`Answer`] block by block, for a server that computes each value as it
/// writes the value.
///
/// Every block is optional. The order is numbers, the rendered response, the permit and the receipt.
#[derive(Debug)]
pub struct AnswerWriter<'b> {
    writer: Writer<'b>,
    /// The flags of the blocks that have been written.
    flags: Flags,
    /// The position of the open block's count of limits, or of its presence bitmap.
    pending_field: usize,
    limit_count: usize,
    presence: u64,
}

impl<'b> AnswerWriter<'b> {
    /// Starts a response at the end of `out`. `request` is the op being answered.
    #[inline(always)]
    pub fn begin(terse: &Terse, request: Op, envelope: Envelope, out: &'b mut Vec<u8>) -> Self {
        let writer =
            Writer::begin_with(out, envelope, request.answer(), terse.to_flags(), terse.to_bytes());
        Self { writer, flags: Flags::default(), pending_field: 0, limit_count: 0, presence: 0 }
    }

    /// Starts the block of [`Numbers`]. Add each [limit](Self::limit), and then call
    /// [`Self::end_numbers`].
    #[inline]
    pub fn begin_numbers(&mut self, wall_nanos: u64) {
        self.flags = self.flags.union(Flags::NUMBERS);
        let mut head = [0; size_of::<u64>() + size_of::<u16>()];
        head[..size_of::<u64>()].copy_from_slice(&wall_nanos.to_le_bytes());
        self.pending_field = self.writer.position() + size_of::<u64>();
        self.writer.raw(&head);
    }

    /// Adds a limit to the block of numbers.
    #[inline]
    pub fn limit(&mut self, limit: &LimitNumbers) {
        self.limit_count += 1;
        limit.write(&mut self.writer);
    }

    /// Completes the block of numbers.
    #[inline]
    pub fn end_numbers(&mut self) {
        self.writer.check("count of limits", self.limit_count as u64, CHECK_LIMITS_MAX as u64);
        self.writer.patch(self.pending_field, (self.limit_count as u16).to_le_bytes());
    }

    /// Starts the [`Rendered`] block. Add each [header](Self::header), and then call
    /// [`Self::end_rendered`].
    #[inline]
    pub fn begin_rendered(&mut self, status: u16) {
        self.flags = self.flags.union(Flags::RENDERED);
        let mut head = [0; size_of::<u16>() + size_of::<u64>()];
        head[..size_of::<u16>()].copy_from_slice(&status.to_le_bytes());
        self.pending_field = self.writer.position() + size_of::<u16>();
        self.writer.raw(&head);
    }

    /// Adds the value of the header at `index`. Indexes must ascend.
    #[inline]
    pub fn header(&mut self, index: usize, value: &[u8]) {
        if self.writer.check("slot", index as u64, u64::from(u64::BITS) - 1) {
            self.presence |= 1 << index;
            self.writer.bytes16("header value", value, HEADER_VALUE_BYTES_MAX);
        }
    }

    /// Like [`Self::header`], with `value` in decimal.
    #[inline(always)]
    pub fn integer_header(&mut self, index: usize, value: u64) {
        if self.writer.check("slot", index as u64, u64::from(u64::BITS) - 1) {
            self.presence |= 1 << index;
            write_decimal16(&mut self.writer, value);
        }
    }

    /// Completes the rendered block. A body longer than [`BODY_BYTES_MAX`] is omitted, and
    /// [`Flags::BODY_OMITTED`] is set.
    #[inline(always)]
    pub fn end_rendered(&mut self, content_type: &str, body: Option<&[u8]>) {
        let writer = &mut self.writer;
        writer.patch(self.pending_field, self.presence.to_le_bytes());
        if content_type.is_empty() && body.is_none() {
            // The empty content type and `NO_BODY`, with one capacity check.
            return writer.raw(&(u64::from(NO_BODY) << 16).to_le_bytes()[..6]);
        }
        writer.bytes16("content type", content_type.as_bytes(), HEADER_VALUE_BYTES_MAX);
        match body {
            Some(body) if body.len() <= BODY_BYTES_MAX => {
                writer.u32(body.len() as u32);
                writer.raw(body);
            }
            _ => {
                writer.u32(NO_BODY);
                self.flags = self.flags.union(Flags::BODY_OMITTED.only_if(body.is_some()));
            }
        }
    }

    /// Adds the permit.
    #[inline(always)]
    pub fn permit(&mut self, permit: &Permit) {
        self.flags = self.flags.union(Flags::PERMIT);
        self.writer.raw(&permit.id.0);
        self.writer.u64(permit.expires_nanos);
    }

    /// Adds the receipt of a reservation.
    #[inline]
    pub fn receipt(&mut self, receipt: &Receipt<'_>) {
        self.flags = self.flags.union(Flags::RESERVATION);
        receipt.write(&mut self.writer);
    }

    /// Completes the response.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeded its maximum. The buffer is then restored to its original length.
    #[inline(always)]
    pub fn finish(mut self) -> Result<(), EncodeError> {
        if self.flags != Flags::default() {
            self.writer.add_flags(self.flags);
        }
        self.writer.finish(ANSWER_BYTES_MAX)
    }
}
