//! Inline limits, which a request defines itself instead of referring to the server's policy.
//!
//! Inline counters have their own namespace, so they never collide with a policy's counters.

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

/// The kind and parameters of an inline limit.
///
/// Units and bursts range from [`UNITS_MIN`] to [`UNITS_MAX`], and durations from
/// [`WINDOW_NANOS_MIN`] to [`WINDOW_NANOS_MAX`]. Decoding checks both bounds, and encoding checks
/// the maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum InlineQuota {
    /// A token bucket (GCRA).
    Bucket {
        /// The units that refill in each window.
        units: u64,
        /// The length of the window.
        window_nanos: u64,
        /// The capacity of the bucket.
        burst: u64,
    },
    /// A fixed window.
    Fixed {
        /// The quota for each window.
        units: u64,
        /// The length of the window.
        window_nanos: u64,
        /// When a window starts.
        align: Align,
    },
    /// A sliding window.
    Sliding {
        /// The maximum units in any interval of the window's length.
        units: u64,
        /// The length of the window.
        window_nanos: u64,
    },
    /// A concurrency limit. An allowed check returns a permit.
    Concurrent {
        /// The maximum units held at once.
        units: u64,
        /// How long a permit lasts unless it is renewed.
        lease_nanos: u64,
    },
    /// A gauge-style quota, such as storage. Checks raise the level, and `ADJUST` lowers it.
    Level {
        /// The maximum level.
        units: u64,
    },
    /// A maximum on the cost of a single request. A cap has no counter.
    Cap {
        /// The maximum cost.
        units: u64,
    },
}

/// A limit that is defined in the request instead of in a policy, such as 100 units per minute for
/// the key `user:7`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct InlineLimit<'a> {
    /// The cost in a [`CheckInline`], or the used units in a
    /// [`SetInline`](crate::request::SetInline). At most [`COST_MAX`]. Must be 0 in an
    /// [`AdjustInline`](crate::request::AdjustInline).
    pub cost: u64,
    /// The kind and parameters of the limit.
    pub quota: InlineQuota,
    /// The counter's key: up to [`INLINE_KEY_BYTES_MAX`] arbitrary bytes.
    ///
    /// Two inline limits share a counter if they have the same key and kind and, where applicable,
    /// the same window and alignment.
    pub key: &'a [u8],
}

/// A field whose valid range depends on the limit's kind. The kind may come later in the frame, so
/// the field is read first and validated afterwards.
struct UncheckedField<'a> {
    /// A reader positioned at the field, which supplies the offset for an error.
    at: Reader<'a>,
    name: &'static str,
    value: u64,
}

impl UncheckedField<'_> {
    #[inline]
    fn require_in_range(&self, min: u64, max: u64) -> Result<u64, DecodeError> {
        require_in_range(&self.at, self.name, self.value, min, max)?;
        Ok(self.value)
    }

    #[inline]
    fn require_zero(&self) -> Result<(), DecodeError> {
        require_in_range(&self.at, self.name, self.value, 0, 0)
    }
}

/// An [`InlineQuota`] as laid out on the wire. Fields that the kind does not use are 0.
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
            // A calendar limit needs a time zone, which only a policy can specify.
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

/// A `CHECK_INLINE` or `PEEK_INLINE` request. All of its limits are charged, or none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CheckInline<'a> {
    /// Whether to charge the limits if the request is allowed.
    pub intent: Intent,
    /// The optional blocks to include in the response. `rendered` is ignored, because rendering
    /// needs a policy.
    pub form: Form,
    /// Whether a granted permit is released when the connection closes. Ignored for a peek.
    pub tied: bool,
    /// Whether a follower fails with `NOT_LEADER` instead of forwarding the request. Ignored for a
    /// peek.
    pub no_forward: bool,
    /// The idempotency key, if any. Ignored for a peek.
    pub id: Option<RequestId>,
    /// The deadline. See [`Check::deadline_nanos`](crate::request::Check::deadline_nanos).
    pub deadline_nanos: Option<u64>,
    /// The limits, from 1 to [`INLINE_LIMITS_MAX`] of them.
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

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let op = match self.intent {
            Intent::Charge => Op::CHECK_INLINE,
            Intent::Peek => Op::PEEK_INLINE,
        };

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
