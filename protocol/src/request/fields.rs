//! Fields that several requests share.

use crate::codec::{List, Reader, Sparse, Writer};
use crate::error::DecodeError;
use crate::framing::Message;
use crate::header::{Envelope, Flags};
use crate::limits::{
    COST_MAX, LONG_VALUE_BYTES_MAX, METERS_MAX, SLOTS_MAX, VALUE_BYTES_MAX, WINDOW_NANOS_MIN,
};
use crate::status::Code;

/// The wire encoding of an absent limit index. It means all applicable limits in `SET` and
/// `ADJUST`, and no limit in a response.
pub const NO_LIMIT: u16 = 0xFFFF;

/// Returns a reader over the body, after checking that the op allows all of the message's
/// must-understand flags.
#[inline(always)]
pub(crate) fn body_reader<'a>(message: &Message<'a>) -> Result<Reader<'a>, DecodeError> {
    let allowed = message.op.flags_allowed();
    let needed = message.flags.0 & Flags::MUST_UNDERSTAND.0;
    if Flags(needed).without(allowed) == Flags::default() {
        Ok(Reader::new(message.body, message.offset))
    } else {
        Err({ *message }.unsupported_flag(allowed))
    }
}

/// Whether the server responds to a request. Checks always get a response, so they have no such
/// field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Reply {
    /// The server responds.
    #[default]
    Wanted,
    /// The server sends neither a result nor an error, unless the error closes the connection.
    /// Ignored when encoding a batch item.
    None,
}

impl Reply {
    #[inline]
    pub(crate) fn from_flags(flags: Flags) -> Self {
        if flags.contains(Flags::NO_REPLY) { Self::None } else { Self::Wanted }
    }

    pub(crate) fn to_flags(self, envelope: Envelope) -> Flags {
        let in_frame = matches!(envelope, Envelope::Call(_));
        Flags::NO_REPLY.only_if(in_frame && self == Self::None)
    }
}

/// An idempotency key. A request that is retried with the same key is applied at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId {
    /// The session id from a `SESSION` response.
    pub session: u64,
    /// The number of the request within the session, starting at 1.
    pub sequence: u64,
}

impl RequestId {
    #[inline(always)]
    pub(super) fn read(reader: &mut Reader<'_>, flags: Flags) -> Result<Option<Self>, DecodeError> {
        if !flags.contains(Flags::REQUEST_ID) {
            return Ok(None);
        }
        let session = reader.u64("session")?;
        let at = *reader;
        let sequence = reader.u64("sequence")?;
        if sequence == 0 {
            return Err(at.out_of_range(Code::BadFrame, "sequence", 0, 1, u64::MAX));
        }
        Ok(Some(Self { session, sequence }))
    }

    pub(super) fn write(id: Option<Self>, writer: &mut Writer<'_>) {
        if let Some(Self { session, sequence }) = id {
            writer.u64(session);
            writer.u64(sequence);
        }
    }
}

pub(super) fn change_flags(id: Option<RequestId>, reply: Reply, envelope: Envelope) -> Flags {
    Flags::REQUEST_ID.only_if(id.is_some()).union(reply.to_flags(envelope))
}

/// Whether a check charges its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Intent {
    /// Charge the limits if the request is allowed.
    Charge,
    /// Return the decision without charging.
    Peek,
}

/// The optional blocks that the response to a check should include.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Form {
    /// Whether to include per-limit [`Numbers`](crate::response::Numbers).
    pub numbers: bool,
    /// Whether to include a [`Rendered`](crate::response::Rendered) HTTP response. Not available
    /// for inline limits.
    pub rendered: bool,
}

impl Form {
    /// Only the decision summary.
    pub const TERSE: Self = Self { numbers: false, rendered: false };
    /// The summary and the per-limit numbers.
    pub const NUMBERS: Self = Self { numbers: true, rendered: false };
    /// The summary and the rendered HTTP response.
    pub const RENDERED: Self = Self { numbers: false, rendered: true };
    /// The summary and both optional blocks.
    pub const FULL: Self = Self { numbers: true, rendered: true };

    #[inline]
    pub(super) fn from_flags(flags: Flags) -> Self {
        Self { numbers: flags.contains(Flags::NUMBERS), rendered: flags.contains(Flags::RENDERED) }
    }

    /// Returns the flags for these blocks, which are the same in requests and responses.
    #[inline]
    pub const fn to_flags(self) -> Flags {
        Flags::NUMBERS.only_if(self.numbers).union(Flags::RENDERED.only_if(self.rendered))
    }
}

#[inline]
pub(super) fn optional_field_flags(deadline_nanos: Option<u64>, id: Option<RequestId>) -> Flags {
    let deadline = Flags::DEADLINE.only_if(deadline_nanos.is_some());
    deadline.union(Flags::REQUEST_ID.only_if(id.is_some()))
}

#[inline]
pub(super) fn read_deadline(
    reader: &mut Reader<'_>,
    flags: Flags,
) -> Result<Option<u64>, DecodeError> {
    if flags.contains(Flags::DEADLINE) { reader.u64("deadline").map(Some) } else { Ok(None) }
}

#[inline(always)]
pub(super) fn read_costs<'a>(
    reader: &mut Reader<'a>,
    count: usize,
    field: &'static str,
) -> Result<List<'a, u64>, DecodeError> {
    if count > METERS_MAX {
        let max = METERS_MAX as u64;
        return Err(reader.out_of_range(Code::BadCost, "count of costs", count as u64, 0, max));
    }
    let begin = *reader;
    for _ in 0..count {
        read_cost(reader, field)?;
    }
    Ok(List::validated(count, begin))
}

#[inline]
pub(super) fn read_cost(reader: &mut Reader<'_>, field: &'static str) -> Result<u64, DecodeError> {
    let at = *reader;
    let cost = reader.u64(field)?;
    if cost > COST_MAX {
        return Err(at.out_of_range(Code::BadCost, field, cost, 0, COST_MAX));
    }
    Ok(cost)
}

#[inline]
pub(super) fn read_values<'a>(
    reader: &mut Reader<'a>,
    presence: u32,
    flags: Flags,
) -> Result<Sparse<'a>, DecodeError> {
    reader.sparse(u64::from(presence), "value", value_bytes_max(flags))
}

/// Writes slot values, and sets `LONG_VALUES` in the header if a value needs the flag and may use
/// it.
pub(super) fn write_values(writer: &mut Writer<'_>, values: &Sparse<'_>) {
    let is_long =
        values.may_be_long() && values.iter().any(|(_, value)| value.len() > VALUE_BYTES_MAX);
    let flags = Flags::LONG_VALUES.only_if(is_long);
    writer.add_flags(flags);
    values.write(writer, "value", value_bytes_max(flags));
}

#[inline]
fn value_bytes_max(flags: Flags) -> usize {
    if flags.contains(Flags::LONG_VALUES) { LONG_VALUE_BYTES_MAX } else { VALUE_BYTES_MAX }
}

pub(super) fn write_presence(writer: &mut Writer<'_>, values: &Sparse<'_>) {
    let presence = values.presence();
    let slots = u64::from(u64::BITS - presence.leading_zeros());
    writer.check("slot", slots, SLOTS_MAX as u64);
    writer.u32(presence as u32);
}

/// Fails with `BAD_LIMIT` at the position of `at` unless `found` is in `min..=max`.
#[inline]
pub(super) fn require_in_range(
    at: &Reader<'_>,
    field: &'static str,
    found: u64,
    min: u64,
    max: u64,
) -> Result<(), DecodeError> {
    if (min..=max).contains(&found) {
        return Ok(());
    }
    Err(at.out_of_range(Code::BadLimit, field, found, min, max))
}

#[inline]
pub(super) fn read_ranged(
    reader: &mut Reader<'_>,
    field: &'static str,
    min: u64,
    max: u64,
) -> Result<u64, DecodeError> {
    let at = *reader;
    let found = reader.u64(field)?;
    require_in_range(&at, field, found, min, max)?;
    Ok(found)
}

/// Reads a lease in nanoseconds. 0 decodes as `None`, which selects the default lease.
pub(super) fn read_lease(reader: &mut Reader<'_>, max: u64) -> Result<Option<u64>, DecodeError> {
    let at = *reader;
    match reader.u64("lease")? {
        0 => Ok(None),
        nanos => require_in_range(&at, "lease", nanos, WINDOW_NANOS_MIN, max).map(|()| Some(nanos)),
    }
}

pub(super) fn write_lease(writer: &mut Writer<'_>, lease_nanos: Option<u64>, max: u64) {
    let nanos = lease_nanos.unwrap_or(0);
    writer.check("lease", nanos, max);
    writer.u64(nanos);
}

#[inline]
pub(crate) fn index_or_none(index: u16) -> Option<u16> {
    if index == NO_LIMIT { None } else { Some(index) }
}
