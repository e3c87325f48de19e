//! `CHECK` and `PEEK` requests on a prepared handle.

use alloc::vec::Vec;

use crate::codec::{List, Sparse, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{COST_MAX, FRAME_BYTES_MAX, METERS_MAX};

use super::fields::{
    Form, Intent, RequestId, body_reader, optional_field_flags, read_costs, read_deadline,
    read_values, write_presence, write_values,
};

/// A `CHECK` or `PEEK` request, which asks for a decision on a handle's limits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Check<'a> {
    /// Whether to charge the limits if the request is allowed.
    pub intent: Intent,
    /// The optional blocks to include in the response, such as the rendered HTTP response.
    pub form: Form,
    /// Whether a granted permit is released when the connection closes. Ignored for a peek.
    pub tied: bool,
    /// Whether a follower fails with `NOT_LEADER` instead of forwarding the request. Ignored for a
    /// peek.
    pub no_forward: bool,
    /// The handle from `PREPARE`.
    pub handle: u32,
    /// The layout hash from `PREPARE`. If it is outdated, the request fails with `STALE_HANDLE`.
    pub layout: u64,
    /// The idempotency key, if any. Ignored for a peek.
    pub id: Option<RequestId>,
    /// The deadline, relative to the request's arrival at the server. The server does not decide
    /// the request after the deadline.
    pub deadline_nanos: Option<u64>,
    /// The cost for each meter in the handle's order, each at most [`COST_MAX`]. Omitted meters
    /// cost 0, except that an empty list charges 1 on the first meter.
    pub costs: List<'a, u64>,
    /// The attribute values, indexed by slot.
    pub values: Sparse<'a>,
}

impl<'a> Check<'a> {
    /// Decodes and validates a check. `intent` must correspond to the message's op.
    ///
    /// This is faster than [`Request::decode`](crate::Request::decode) for a server that already
    /// knows the op.
    ///
    /// # Errors
    ///
    /// Returns the error to send to the client.
    #[inline(always)]
    pub fn decode(message: &Message<'a>, intent: Intent) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let flags = message.flags;
        let handle = reader.u32("handle")?;
        let presence = reader.u32("presence")?;
        let layout = reader.u64("layout")?;
        let cost_count = usize::from(reader.u8("count of costs")?);
        let deadline_nanos = read_deadline(&mut reader, flags)?;
        let id = RequestId::read(&mut reader, flags)?;
        let costs = read_costs(&mut reader, cost_count, "cost")?;
        let values = read_values(&mut reader, presence, flags)?;
        reader.finish()?;

        let form = Form::from_flags(flags);
        let tied = flags.contains(Flags::TIED);
        let no_forward = flags.contains(Flags::NO_FORWARD);
        Ok(Self {
            intent,
            form,
            tied,
            no_forward,
            handle,
            layout,
            id,
            deadline_nanos,
            costs,
            values,
        })
    }

    /// Decodes a check that has no costs, and no flags other than those of a [`Form`].
    ///
    /// Returns `None` for any other check, valid or not. [`Check::decode`] accepts all checks.
    pub fn plain(message: &Message<'a>, intent: Intent) -> Option<Self> {
        let check = Self::decode(&Message { op: Op::CHECK, ..*message }, intent).ok()?;
        (message.flags == check.form.to_flags() && check.costs.is_empty()).then_some(check)
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let (op, check) = match self.intent {
            Intent::Charge => (Op::CHECK, *self),
            Intent::Peek => (Op::PEEK, Self { id: None, tied: false, no_forward: false, ..*self }),
        };
        check.write(Writer::begin(out, envelope, op, check.flags()))
    }

    /// Appends the request like [`Check::encode`], and sets [`Flags::MAY_FORGET_ID`] if it is a
    /// `CHECK` with an idempotency key. The server may then decide from a quota share and ignore
    /// the key. Use this only for the first attempt with that key, because a retry with the flag
    /// could be charged again although the log has already charged the request.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode_first_try(
        &self,
        envelope: Envelope,
        out: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        if self.intent == Intent::Peek || self.id.is_none() {
            return self.encode(envelope, out);
        }
        let flags = self.flags().union(Flags::MAY_FORGET_ID);
        self.write(Writer::begin(out, envelope, Op::CHECK, flags))
    }

    pub(crate) fn flags(&self) -> Flags {
        optional_field_flags(self.deadline_nanos, self.id)
            .union(self.form.to_flags())
            .union(Flags::TIED.only_if(self.tied))
            .union(Flags::NO_FORWARD.only_if(self.no_forward))
    }

    /// Writes the body and finishes the message. The header's flags must match the optional fields.
    pub(crate) fn write(&self, mut writer: Writer<'_>) -> Result<(), EncodeError> {
        writer.u32(self.handle);
        write_presence(&mut writer, &self.values);
        writer.u64(self.layout);
        writer.check("count of costs", self.costs.len() as u64, METERS_MAX as u64);
        writer.u8(self.costs.len() as u8);

        if let Some(nanos) = self.deadline_nanos {
            writer.u64(nanos);
        }
        RequestId::write(self.id, &mut writer);

        for cost in self.costs {
            writer.check("cost", cost, COST_MAX);
            writer.u64(cost);
        }
        write_values(&mut writer, &self.values);
        writer.finish(FRAME_BYTES_MAX)
    }
}
