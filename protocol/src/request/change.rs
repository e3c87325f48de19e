//! Requests that change counters or permits without asking for a decision.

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

/// A `SET` request, which overwrites the used units of a handle's counters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Set<'a> {
    /// The handle from `PREPARE`.
    pub handle: u32,
    /// The layout hash from `PREPARE`.
    pub layout: u64,
    /// The new number of used units, at most [`COST_MAX`]. 0 resets the counters.
    pub used: u64,
    /// The index of one of the handle's limits, or `None` for all that apply.
    pub limit: Option<u16>,
    /// The idempotency key, if any.
    pub id: Option<RequestId>,
    /// Whether the server responds.
    pub reply: Reply,
    /// The attribute values, indexed by slot.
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

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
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

/// A `SET_INLINE` request, which overwrites the used units of an inline limit's counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetInline<'a> {
    /// The idempotency key, if any.
    pub id: Option<RequestId>,
    /// Whether the server responds.
    pub reply: Reply,
    /// The limit and key. Its `cost` is the new number of used units, and must be 0 for a
    /// `concurrent` limit.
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

    /// Returns the maximum for the used units. A `concurrent` limit can only be reset, because its
    /// units belong to permits.
    fn used_max(quota: &InlineQuota) -> u64 {
        if matches!(quota, InlineQuota::Concurrent { .. }) { 0 } else { COST_MAX }
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let flags = change_flags(self.id, self.reply, envelope);
        let mut writer = Writer::begin(out, envelope, Op::SET_INLINE, flags);
        RequestId::write(self.id, &mut writer);
        writer.check("cost", self.limit.cost, Self::used_max(&self.limit.quota));
        self.limit.write(&mut writer);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// An `ADJUST` request, which charges or refunds units after the fact.
///
/// An adjustment is never denied. The resulting usage is clamped between 0 and twice the limit: the
/// burst of a bucket, or the quota of any other kind.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Adjust<'a> {
    /// The handle from `PREPARE`.
    pub handle: u32,
    /// The layout hash from `PREPARE`.
    pub layout: u64,
    /// The units to charge, or to refund if negative. The magnitude is at most [`COST_MAX`].
    pub units: i64,
    /// For a refund, the cluster time from the response that charged the units. With this time, the
    /// server refunds only the units that still count against the limit.
    pub charged_at: Option<u64>,
    /// The index of one of the handle's limits, or `None` for all that apply.
    pub limit: Option<u16>,
    /// The idempotency key, if any.
    pub id: Option<RequestId>,
    /// Whether the server responds.
    pub reply: Reply,
    /// The attribute values, indexed by slot.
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

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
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

/// An `ADJUST_INLINE` request: an [`Adjust`] for an inline limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdjustInline<'a> {
    /// The units to charge, or to refund if negative. The magnitude is at most [`COST_MAX`].
    pub units: i64,
    /// For a refund, the cluster time of the original charge. See [`Adjust::charged_at`].
    pub charged_at: Option<u64>,
    /// The idempotency key, if any.
    pub id: Option<RequestId>,
    /// Whether the server responds.
    pub reply: Reply,
    /// The limit and key. Its `cost` must be 0.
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

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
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

/// A `REPORT` request, which charges the limits that count a request only after it has been served.
/// Its body has the format of a [`Check`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Report<'a> {
    /// The handle from `PREPARE`.
    pub handle: u32,
    /// The layout hash from `PREPARE`.
    pub layout: u64,
    /// The idempotency key, if any.
    pub id: Option<RequestId>,
    /// Whether the server responds.
    pub reply: Reply,
    /// The cost for each meter, as in [`Check::costs`].
    pub costs: List<'a, u64>,
    /// The attribute values, indexed by slot. They may include the outcome of the request, such as
    /// its status.
    pub values: Sparse<'a>,
}

impl<'a> Report<'a> {
    pub(super) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let Check { handle, layout, id, costs, values, .. } =
            Check::decode(message, Intent::Charge)?;
        Ok(Self { handle, layout, id, reply: Reply::from_flags(message.flags), costs, values })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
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

/// Reads a signed amount. An error reports the magnitude, because its fields are unsigned.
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

/// A `RELEASE` request, which frees the units of a permit. It is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// The permit to release.
    pub permit: PermitId,
    /// Whether the server responds.
    pub reply: Reply,
}

impl Release {
    pub(super) fn decode(message: &Message<'_>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let permit = PermitId(reader.bytes("permit")?);
        reader.finish()?;
        Ok(Self { permit, reply: Reply::from_flags(message.flags) })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Never fails, because the request has a fixed size.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::RELEASE, self.reply.to_flags(envelope));
        writer.raw(&self.permit.0);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// A `RENEW` request, which restarts the lease of a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renew {
    /// The permit to renew.
    pub permit: PermitId,
    /// The new lease, from [`WINDOW_NANOS_MIN`](crate::limits::WINDOW_NANOS_MIN) to
    /// [`WINDOW_NANOS_MAX`]. With `None`, each limit uses the lease with which the permit was
    /// acquired.
    pub lease_nanos: Option<u64>,
    /// Whether the server responds.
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

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::RENEW, self.reply.to_flags(envelope));
        writer.raw(&self.permit.0);
        write_lease(&mut writer, self.lease_nanos, WINDOW_NANOS_MAX);
        writer.finish(FRAME_BYTES_MAX)
    }
}
