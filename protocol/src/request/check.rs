//! CHECK and PEEK by handle.

use alloc::vec::Vec;

use crate::codec::{List, Sparse, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{COST_MAX, FRAME_BYTES_MAX, METERS_MAX, VALUE_BYTES_MAX};

use super::fields::{
    Form, Intent, RequestId, body_reader, optional_field_flags, read_costs, read_deadline,
    read_values, write_presence, write_values,
};

/// The bytes with which every check begins: handle, presence, layout, and the count of costs.
const FIXED_BYTES: usize = 4 + 4 + 8 + 1;

/// CHECK or PEEK by handle.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Check<'a> {
    /// Whether to charge or only to decide.
    pub intent: Intent,
    /// The blocks that the answer should have.
    pub form: Form,
    /// The server gives back the permit when the connection closes. Ignored in a peek, which gets
    /// no permit.
    pub tied: bool,
    /// A cluster node that is not the leader answers NOT_LEADER instead of forwarding the check.
    /// Ignored in a peek, which is never forwarded.
    pub no_forward: bool,
    /// The handle's number.
    pub handle: u32,
    /// The layout that came with the handle.
    pub layout: u64,
    /// With a request id, the check charges at most once, however often it is sent. Ignored in a
    /// peek.
    pub id: Option<RequestId>,
    /// The deadline, in nanoseconds after the check's arrival. The server does not decide later
    /// than that.
    pub deadline_nanos: Option<u64>,
    /// The cost of each meter in order, each at most [`COST_MAX`]. If this is empty, the first
    /// meter costs 1. Meters without a cost cost 0.
    pub costs: List<'a, u64>,
    /// Values by slot.
    pub values: Sparse<'a>,
}

impl<'a> Check<'a> {
    /// Decodes a CHECK (to charge) or a PEEK. [`Request::decode`](super::Request::decode) does the
    /// same; this is faster for a server that already knows the op.
    ///
    /// # Errors
    /// The error to answer with.
    #[inline]
    pub fn decode(message: &Message<'a>, intent: Intent) -> Result<Self, DecodeError> {
        // Most checks have neither costs nor options, and are valid. `plain` decodes them fast.
        // `decode_any` decodes all others and finds what is wrong.
        match Self::plain(message, intent) {
            Some(check) => Ok(check),
            None => Self::decode_any(message, intent),
        }
    }

    /// Decodes a valid check without costs, deadline, request id, TIED and NO_FORWARD. Returns
    /// `None` for all others, also for valid ones.
    #[inline(always)]
    pub fn plain(message: &Message<'a>, intent: Intent) -> Option<Self> {
        let form = Form::from_flags(message.flags);
        if message.flags != form.to_flags() {
            return None;
        }

        let (fixed, rest) = message.body.split_first_chunk::<FIXED_BYTES>()?;
        let (handle, fixed) = fixed.split_first_chunk()?;
        let (presence, fixed) = fixed.split_first_chunk()?;
        let (layout, cost_count) = fixed.split_first_chunk()?;
        if cost_count != [0] {
            return None;
        }

        let presence = u32::from_le_bytes(*presence);
        let values = Sparse::try_from_exact(u64::from(presence), rest, VALUE_BYTES_MAX)?;
        Some(Self {
            intent,
            form,
            tied: false,
            no_forward: false,
            handle: u32::from_le_bytes(*handle),
            layout: u64::from_le_bytes(*layout),
            id: None,
            deadline_nanos: None,
            costs: List::EMPTY,
            values,
        })
    }

    #[inline(never)]
    pub(crate) fn decode_any(message: &Message<'a>, intent: Intent) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let flags = message.flags;
        let handle = reader.u32("handle")?;
        let presence = reader.u32("presence")?;
        let layout = reader.u64("layout")?;
        let cost_count = usize::from(reader.u8("count of costs")?);
        let deadline_nanos = read_deadline(&mut reader, flags)?;
        let id = RequestId::read(&mut reader, flags)?;
        let costs = if cost_count == 0 {
            List::EMPTY
        } else {
            read_costs(&mut reader, cost_count, "cost")?
        };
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

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let (op, check) = match self.intent {
            Intent::Charge => (Op::CHECK, *self),
            Intent::Peek => (Op::PEEK, Self { id: None, tied: false, no_forward: false, ..*self }),
        };
        check.write(Writer::begin(out, envelope, op, check.flags()))
    }

    /// Appends the request like [`encode`](Self::encode). A CHECK with a request id also gets the
    /// flag [`Flags::MAY_FORGET_ID`]. Use this only for the first try with that id.
    ///
    /// # Errors
    /// Those of [`encode`](Self::encode).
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

    /// Ends a message with the body of this check.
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
