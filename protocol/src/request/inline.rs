//! [`InlineLimit`]s, and their CHECK and PEEK.

use alloc::vec::Vec;

use crate::codec::{Element, List, Reader, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{
    COST_MAX, FRAME_BYTES_MAX, INLINE_KEY_BYTES_MAX, INLINE_LIMITS_MAX, UNITS_MAX, UNITS_MIN,
    WINDOW_NANOS_MAX, WINDOW_NANOS_MIN,
};
use crate::status::{Align, Code, Kind};

use super::fields::{
    Form, Intent, RequestId, body_reader, optional_field_flags, read_cost, read_deadline,
    read_ranged, require_in_range,
};

/// The kind and the numbers of an inline limit. Their ranges are checked when they are decoded and
/// encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum InlineQuota {
    /// Token bucket.
    Bucket {
        /// Units that return in each window, [`UNITS_MIN`] to [`UNITS_MAX`].
        units: u64,
        /// Nanoseconds, [`WINDOW_NANOS_MIN`] to [`WINDOW_NANOS_MAX`].
        window_nanos: u64,
        /// Most units at one instant, [`UNITS_MIN`] to [`UNITS_MAX`].
        burst: u64,
    },
    /// At most this many units in each window.
    Fixed {
        /// Units, [`UNITS_MIN`] to [`UNITS_MAX`].
        units: u64,
        /// Nanoseconds, [`WINDOW_NANOS_MIN`] to [`WINDOW_NANOS_MAX`].
        window_nanos: u64,
        /// Where windows begin.
        align: Align,
    },
    /// At most this many units in any window, wherever it begins.
    Sliding {
        /// Units, [`UNITS_MIN`] to [`UNITS_MAX`].
        units: u64,
        /// Nanoseconds, [`WINDOW_NANOS_MIN`] to [`WINDOW_NANOS_MAX`].
        window_nanos: u64,
    },
    /// At most this many units in use at once, as permits.
    Concurrent {
        /// Units, [`UNITS_MIN`] to [`UNITS_MAX`].
        units: u64,
        /// Nanoseconds until a permit ends if it is not renewed, [`WINDOW_NANOS_MIN`] to
        /// [`WINDOW_NANOS_MAX`].
        lease_nanos: u64,
    },
    /// At most this many units in use. Checks raise the level, ADJUST lowers it.
    Level {
        /// Units, [`UNITS_MIN`] to [`UNITS_MAX`].
        units: u64,
    },
    /// At most this many units in one check. A cap has no counter.
    Cap {
        /// Units, [`UNITS_MIN`] to [`UNITS_MAX`].
        units: u64,
    },
}

/// A limit that the request states itself, so that no policy needs to have it: for example, 100
/// units a minute for the key `user:7`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct InlineLimit<'a> {
    /// In a [`CheckInline`], the cost. In a [`SetInline`](super::SetInline), the units that count
    /// as used. Both are at most [`COST_MAX`]. In an [`AdjustInline`](super::AdjustInline), it is
    /// 0.
    pub cost: u64,
    /// Kind and numbers.
    pub quota: InlineQuota,
    /// Names the counter. Two inline limits use the same counter if they have the same key and kind
    /// and, where the kind has them, the same window and alignment.
    pub key: &'a [u8],
}

/// A number whose range depends on the kind of the limit. The kind may come later in the frame, so
/// the number is read first and checked afterwards.
struct UncheckedField<'a> {
    /// A reader that stands before the field, for the offset in an error.
    at: Reader<'a>,
    name: &'static str,
    value: u64,
}

impl UncheckedField<'_> {
    #[inline(always)]
    fn require_in_range(&self, min: u64, max: u64) -> Result<u64, DecodeError> {
        require_in_range(&self.at, self.name, self.value, min, max)?;
        Ok(self.value)
    }

    /// Every kind has all fields on the wire. Those that it does not use must be 0.
    #[inline(always)]
    fn require_zero(&self) -> Result<(), DecodeError> {
        require_in_range(&self.at, self.name, self.value, 0, 0)
    }
}

/// An [`InlineQuota`] as the fields that every kind has on the wire.
struct WireQuota {
    kind: Kind,
    units: u64,
    window_nanos: u64,
    burst: u64,
    align: u8,
}

impl WireQuota {
    fn from_quota(quota: InlineQuota) -> Self {
        match quota {
            InlineQuota::Bucket { units, window_nanos, burst } => {
                Self { window_nanos, burst, ..Self::new(Kind::Bucket, units) }
            }
            InlineQuota::Fixed { units, window_nanos, align } => {
                Self { window_nanos, align: align.to_wire(), ..Self::new(Kind::Fixed, units) }
            }
            InlineQuota::Sliding { units, window_nanos } => {
                Self { window_nanos, ..Self::new(Kind::Sliding, units) }
            }
            InlineQuota::Concurrent { units, lease_nanos } => {
                Self { window_nanos: lease_nanos, ..Self::new(Kind::Concurrent, units) }
            }
            InlineQuota::Level { units } => Self::new(Kind::Level, units),
            InlineQuota::Cap { units } => Self::new(Kind::Cap, units),
        }
    }

    fn new(kind: Kind, units: u64) -> Self {
        Self { kind, units, window_nanos: 0, burst: 0, align: 0 }
    }
}

impl<'a> Element<'a> for InlineLimit<'a> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let cost = read_cost(reader, "cost")?;
        let units = read_ranged(reader, "units", UNITS_MIN, UNITS_MAX)?;
        let window = UncheckedField { at: *reader, name: "window", value: reader.u64("window")? };
        let burst = UncheckedField { at: *reader, name: "burst", value: reader.u64("burst")? };
        let kind_at = *reader;
        let kind = reader.u8("kind")?;
        let align =
            UncheckedField { at: *reader, name: "align", value: reader.u8("align")?.into() };

        let quota = match Kind::from_wire(kind) {
            Some(Kind::Bucket) => {
                let window_nanos = window.require_in_range(WINDOW_NANOS_MIN, WINDOW_NANOS_MAX)?;
                let burst = burst.require_in_range(UNITS_MIN, UNITS_MAX)?;
                align.require_zero()?;
                InlineQuota::Bucket { units, window_nanos, burst }
            }
            Some(Kind::Fixed) => {
                let window_nanos = window.require_in_range(WINDOW_NANOS_MIN, WINDOW_NANOS_MAX)?;
                burst.require_zero()?;
                let UncheckedField { at, name, value } = align;
                let Some(align) = Align::from_wire(value as u8) else {
                    return Err(at.out_of_range(Code::BadLimit, name, value, 0, 1));
                };
                InlineQuota::Fixed { units, window_nanos, align }
            }
            Some(Kind::Sliding) => {
                let window_nanos = window.require_in_range(WINDOW_NANOS_MIN, WINDOW_NANOS_MAX)?;
                burst.require_zero()?;
                align.require_zero()?;
                InlineQuota::Sliding { units, window_nanos }
            }
            Some(Kind::Concurrent) => {
                let window_nanos = window.require_in_range(WINDOW_NANOS_MIN, WINDOW_NANOS_MAX)?;
                burst.require_zero()?;
                align.require_zero()?;
                InlineQuota::Concurrent { units, lease_nanos: window_nanos }
            }
            Some(Kind::Level) => {
                window.require_zero()?;
                burst.require_zero()?;
                align.require_zero()?;
                InlineQuota::Level { units }
            }
            Some(Kind::Cap) => {
                window.require_zero()?;
                burst.require_zero()?;
                align.require_zero()?;
                InlineQuota::Cap { units }
            }
            // A calendar limit needs a time zone, which only a policy can name.
            Some(Kind::Calendar) | None => {
                let offset = kind_at.offset();
                return Err(DecodeError::without_range(
                    Code::BadLimit,
                    "kind",
                    offset,
                    kind.into(),
                ));
            }
        };

        let key = reader.bytes16("key", INLINE_KEY_BYTES_MAX)?;
        Ok(Self { cost, quota, key })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        let WireQuota { kind, units, window_nanos, burst, align } =
            WireQuota::from_quota(self.quota);

        writer.check("burst", burst, UNITS_MAX);
        writer.check("cost", self.cost, COST_MAX);
        writer.check("units", units, UNITS_MAX);
        writer.check("window", window_nanos, WINDOW_NANOS_MAX);

        writer.u64(self.cost);
        writer.u64(units);
        writer.u64(window_nanos);
        writer.u64(burst);
        writer.u8(kind.to_wire());
        writer.u8(align);
        writer.bytes16("key", self.key, INLINE_KEY_BYTES_MAX);
    }
}

/// CHECK or PEEK of inline limits. All of them are charged, or none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CheckInline<'a> {
    /// Whether to charge or only to decide.
    pub intent: Intent,
    /// What the answer should have besides the decision. [`Form::rendered`] is ignored.
    pub form: Form,
    /// Whether the server gives back the [`Permit`](crate::Permit) when the connection closes.
    /// Ignored in a peek, which gets no permit.
    pub tied: bool,
    /// A cluster node that is not the leader answers NOT_LEADER instead of forwarding the check.
    /// Ignored in a peek, which is never forwarded.
    pub no_forward: bool,
    /// With a request id, the check charges at most once, however often it is sent. Ignored in a
    /// peek.
    pub id: Option<RequestId>,
    /// The deadline, in nanoseconds after the check's arrival. The server does not decide later
    /// than that.
    pub deadline_nanos: Option<u64>,
    /// The limits, 1 to [`INLINE_LIMITS_MAX`].
    pub limits: List<'a, InlineLimit<'a>>,
}

impl<'a> CheckInline<'a> {
    pub(super) fn decode(message: &Message<'a>, intent: Intent) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let flags = message.flags;
        let at = reader;
        let count = usize::from(reader.u8("count of limits")?);
        if count == 0 || count > INLINE_LIMITS_MAX {
            let code = if count == 0 { Code::BadFrame } else { Code::TooManyItems };
            let max = INLINE_LIMITS_MAX as u64;
            return Err(at.out_of_range(code, "count of limits", count as u64, 1, max));
        }

        let deadline_nanos = read_deadline(&mut reader, flags)?;
        let id = RequestId::read(&mut reader, flags)?;
        let limits = reader.list(count)?;
        reader.finish()?;

        let form = Form::from_flags(flags);
        let tied = flags.contains(Flags::TIED);
        let no_forward = flags.contains(Flags::NO_FORWARD);
        Ok(Self { intent, form, tied, no_forward, id, deadline_nanos, limits })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let op = match self.intent {
            Intent::Charge => Op::CHECK_INLINE,
            Intent::Peek => Op::PEEK_INLINE,
        };

        // A peek has no id, and neither of the flags for charges.
        let is_charge = self.intent == Intent::Charge;
        let id = self.id.filter(|_| is_charge);
        let tied = Flags::TIED.only_if(is_charge && self.tied);
        let no_forward = Flags::NO_FORWARD.only_if(is_charge && self.no_forward);
        let options = tied.union(no_forward).union(optional_field_flags(self.deadline_nanos, id));
        let form = Form { numbers: self.form.numbers, rendered: false };

        let mut writer = Writer::begin(out, envelope, op, form.to_flags().union(options));
        writer.check("count of limits", self.limits.len() as u64, INLINE_LIMITS_MAX as u64);
        writer.u8(self.limits.len() as u8);
        if let Some(nanos) = self.deadline_nanos {
            writer.u64(nanos);
        }
        RequestId::write(id, &mut writer);
        self.limits.write(&mut writer);
        writer.finish(FRAME_BYTES_MAX)
    }
}
