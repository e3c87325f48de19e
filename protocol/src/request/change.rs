//! The requests that change counters or permits without a decision.

use alloc::vec::Vec;

use crate::codec::{Element, List, Reader, Sparse, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{COST_MAX, FRAME_BYTES_MAX, WINDOW_NANOS_MAX};
use crate::permit::PermitId;
use crate::status::Code;

use super::check::Check;
use super::fields::{
    Form, Intent, NO_LIMIT, Reply, RequestId, body_reader, change_flags, index_or_none, read_cost,
    read_lease, read_values, write_lease, write_presence, write_values,
};
use super::inline::{InlineLimit, InlineQuota};

/// SET by handle: sets how many units are used. SET 0 resets.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Set<'a> {
    /// The handle's number.
    pub handle: u32,
    /// The layout that came with the handle.
    pub layout: u64,
    /// The units that count as used from now on, at most [`COST_MAX`].
    pub used: u64,
    /// The limit's index in the handle, or `None` for every limit that applies.
    pub limit: Option<u16>,
    /// With a request id, the request is performed at most once.
    pub id: Option<RequestId>,
    /// Whether to answer.
    pub reply: Reply,
    /// Values by slot.
    pub values: Sparse<'a>,
}

impl<'a> Set<'a> {
    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let handle = reader.u32("handle")?;
        let presence = reader.u32("presence")?;
        let layout = reader.u64("layout")?;
        let used = read_cost(&mut reader, "used")?;
        let limit = index_or_none(reader.u16("limit")?);
        let id = RequestId::read(&mut reader, message.flags)?;
        let values = read_values(&mut reader, presence, message.flags)?;
        reader.finish()?;

        let reply = Reply::from_flags(message.flags);
        Ok(Self { handle, layout, used, limit, id, reply, values })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let flags = change_flags(self.id, self.reply, envelope);
        let mut writer = Writer::begin(out, envelope, Op::SET, flags);
        writer.u32(self.handle);
        write_presence(&mut writer, &self.values);
        writer.u64(self.layout);
        writer.check("used", self.used, COST_MAX);
        writer.u64(self.used);
        writer.u16(self.limit.unwrap_or(NO_LIMIT));
        RequestId::write(self.id, &mut writer);
        write_values(&mut writer, &self.values);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// SET of an inline limit's counter. The limit's `cost` is the number of used units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetInline<'a> {
    /// With a request id, the request is performed at most once.
    pub id: Option<RequestId>,
    /// Whether to answer.
    pub reply: Reply,
    /// The limit, its key, and in `cost` the used units. For a concurrency limit they must be 0.
    pub limit: InlineLimit<'a>,
}

impl<'a> SetInline<'a> {
    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let id = RequestId::read(&mut reader, message.flags)?;
        let at = reader;
        let limit = InlineLimit::read(&mut reader)?;
        reader.finish()?;

        if limit.cost > Self::used_max(&limit.quota) {
            return Err(at.out_of_range(Code::BadCost, "cost", limit.cost, 0, 0));
        }
        Ok(Self { id, reply: Reply::from_flags(message.flags), limit })
    }

    /// SET can give back all permits of a counter, but it cannot acquire any.
    fn used_max(quota: &InlineQuota) -> u64 {
        if matches!(quota, InlineQuota::Concurrent { .. }) { 0 } else { COST_MAX }
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let flags = change_flags(self.id, self.reply, envelope);
        let mut writer = Writer::begin(out, envelope, Op::SET_INLINE, flags);
        RequestId::write(self.id, &mut writer);
        writer.check("cost", self.limit.cost, Self::used_max(&self.limit.quota));
        self.limit.write(&mut writer);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// ADJUST by handle: adds to the used units, or subtracts from them. It is never refused. The
/// result is at least 0 and at most twice the limit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Adjust<'a> {
    /// The handle's number.
    pub handle: u32,
    /// The layout that came with the handle.
    pub layout: u64,
    /// Units to charge, or to give back if negative; at most [`COST_MAX`] in both directions.
    pub units: i64,
    /// The cluster time of the answer that charged the units. With it, the server gives back only
    /// what still counts.
    pub charged_at: Option<u64>,
    /// The limit's index in the handle, or `None` for every limit that applies.
    pub limit: Option<u16>,
    /// With a request id, the request is performed at most once.
    pub id: Option<RequestId>,
    /// Whether to answer.
    pub reply: Reply,
    /// Values by slot.
    pub values: Sparse<'a>,
}

impl<'a> Adjust<'a> {
    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let handle = reader.u32("handle")?;
        let presence = reader.u32("presence")?;
        let layout = reader.u64("layout")?;
        let units = read_amount(&mut reader)?;
        let limit = index_or_none(reader.u16("limit")?);
        let id = RequestId::read(&mut reader, message.flags)?;
        let charged_at = read_charged_at(&mut reader, message.flags)?;
        let values = read_values(&mut reader, presence, message.flags)?;
        reader.finish()?;

        let reply = Reply::from_flags(message.flags);
        Ok(Self { handle, layout, units, charged_at, limit, id, reply, values })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let flags = change_flags(self.id, self.reply, envelope)
            .union(Flags::CHARGED_AT.only_if(self.charged_at.is_some()));
        let mut writer = Writer::begin(out, envelope, Op::ADJUST, flags);

        writer.u32(self.handle);
        write_presence(&mut writer, &self.values);
        writer.u64(self.layout);
        write_amount(&mut writer, self.units);
        writer.u16(self.limit.unwrap_or(NO_LIMIT));
        RequestId::write(self.id, &mut writer);
        if let Some(nanos) = self.charged_at {
            writer.u64(nanos);
        }
        write_values(&mut writer, &self.values);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// ADJUST of an inline limit's counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdjustInline<'a> {
    /// Units to charge, or to give back if negative; at most [`COST_MAX`] in both directions.
    pub units: i64,
    /// The cluster time of the answer that charged the units. With it, the server gives back only
    /// what still counts.
    pub charged_at: Option<u64>,
    /// With a request id, the request is performed at most once.
    pub id: Option<RequestId>,
    /// Whether to answer.
    pub reply: Reply,
    /// The limit and its key; its `cost` is 0.
    pub limit: InlineLimit<'a>,
}

impl<'a> AdjustInline<'a> {
    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let units = read_amount(&mut reader)?;
        let id = RequestId::read(&mut reader, message.flags)?;
        let charged_at = read_charged_at(&mut reader, message.flags)?;
        let at = reader;
        let limit = InlineLimit::read(&mut reader)?;
        reader.finish()?;

        if limit.cost != 0 {
            return Err(at.out_of_range(Code::BadCost, "cost", limit.cost, 0, 0));
        }
        Ok(Self { units, charged_at, id, reply: Reply::from_flags(message.flags), limit })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let flags = change_flags(self.id, self.reply, envelope)
            .union(Flags::CHARGED_AT.only_if(self.charged_at.is_some()));
        let mut writer = Writer::begin(out, envelope, Op::ADJUST_INLINE, flags);

        write_amount(&mut writer, self.units);
        RequestId::write(self.id, &mut writer);
        if let Some(nanos) = self.charged_at {
            writer.u64(nanos);
        }
        writer.check("cost", self.limit.cost, 0);
        self.limit.write(&mut writer);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// REPORT: a request was answered. Charges the limits that count it only then.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Report<'a> {
    /// The handle's number.
    pub handle: u32,
    /// The layout that came with the handle.
    pub layout: u64,
    /// With a request id, the request is performed at most once.
    pub id: Option<RequestId>,
    /// Whether to answer.
    pub reply: Reply,
    /// The cost of each meter, as in [`Check::costs`].
    pub costs: List<'a, u64>,
    /// Values by slot. Here they may also say how the request was answered.
    pub values: Sparse<'a>,
}

impl<'a> Report<'a> {
    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        // A report has the fields of a check.
        let Check { handle, layout, id, costs, values, .. } =
            Check::decode_any(message, Intent::Charge)?;
        Ok(Self { handle, layout, id, reply: Reply::from_flags(message.flags), costs, values })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let Self { handle, layout, id, reply, costs, values } = *self;
        let check = Check {
            intent: Intent::Charge,
            form: Form::TERSE,
            tied: false,
            no_forward: false,
            handle,
            layout,
            id,
            deadline_nanos: None,
            costs,
            values,
        };
        check.write(Writer::begin(out, envelope, Op::REPORT, change_flags(id, reply, envelope)))
    }
}

fn read_charged_at(reader: &mut Reader<'_>, flags: Flags) -> Result<Option<u64>, DecodeError> {
    flags.contains(Flags::CHARGED_AT).then(|| reader.u64("charged at")).transpose()
}

/// Reads a signed number. An error has it without its sign, because errors have unsigned numbers.
fn read_amount(reader: &mut Reader<'_>) -> Result<i64, DecodeError> {
    let at = *reader;
    let amount = reader.u64("units")?.cast_signed();
    let size = amount.unsigned_abs();
    if size > COST_MAX {
        return Err(at.out_of_range(Code::BadCost, "units", size, 0, COST_MAX));
    }
    Ok(amount)
}

fn write_amount(writer: &mut Writer<'_>, amount: i64) {
    writer.check("units", amount.unsigned_abs(), COST_MAX);
    writer.u64(amount.cast_unsigned());
}

/// RELEASE: gives a permit back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// The permit.
    pub permit: PermitId,
    /// Whether to answer.
    pub reply: Reply,
}

impl Release {
    pub(super) fn decode(message: &Message<'_>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let permit = PermitId(reader.bytes("permit")?);
        reader.finish()?;
        Ok(Self { permit, reply: Reply::from_flags(message.flags) })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// None: the permit always fits.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::RELEASE, self.reply.to_flags(envelope));
        writer.raw(&self.permit.0);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// RENEW: starts the lease of a permit again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renew {
    /// The permit.
    pub permit: PermitId,
    /// The new lease in nanoseconds, [`WINDOW_NANOS_MIN`](crate::limits::WINDOW_NANOS_MIN) to
    /// [`WINDOW_NANOS_MAX`]. `None` means the lease with which it was acquired, for each limit its
    /// own.
    pub lease_nanos: Option<u64>,
    /// Whether to answer.
    pub reply: Reply,
}

impl Renew {
    pub(super) fn decode(message: &Message<'_>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let permit = PermitId(reader.bytes("permit")?);
        let lease_nanos = read_lease(&mut reader, WINDOW_NANOS_MAX)?;
        reader.finish()?;
        Ok(Self { permit, lease_nanos, reply: Reply::from_flags(message.flags) })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::RENEW, self.reply.to_flags(envelope));
        writer.raw(&self.permit.0);
        write_lease(&mut writer, self.lease_nanos, WINDOW_NANOS_MAX);
        writer.finish(FRAME_BYTES_MAX)
    }
}
