//! Requests: decoding and encoding. Those of reservations are in [`crate::reservation`].
//!
//! A decoded request borrows from its frame and allocates nothing. Its lengths and ranges are
//! checked; its names are not looked up yet.

use alloc::vec::Vec;

use crate::codec::{Element, List, Reader, Sparse, Writer, patch_u32};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{
    BATCH_ITEMS_MAX, COST_MAX, CREDENTIAL_BYTES_MAX, FRAME_BYTES_MAX, HANDSHAKE_FRAME_BYTES_MAX,
    HEADER_BYTES, INLINE_KEY_BYTES_MAX, INLINE_LIMITS_MAX, METERS_MAX, PING_BYTES_MAX, SLOTS_MAX,
    UNITS_MAX, UNITS_MIN, VALUE_BYTES_MAX, WINDOW_NANOS_MAX, WINDOW_NANOS_MIN,
};
use crate::permit::PermitId;
use crate::reservation::{FollowUp, Reserve};
use crate::status::{Align, Code, Kind};

/// The first four bytes of the body of HELLO.
pub const MAGIC: [u8; 4] = *b"TOLL";
/// The limit index that means all limits that apply (in SET and ADJUST) or no limit (in an answer).
pub const NO_LIMIT: u16 = 0xFFFF;

/// Any request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Request<'a> {
    /// The handshake.
    Hello(Hello<'a>),
    /// Asks for an immediate answer.
    Ping(Ping<'a>),
    /// Asks for a handle.
    Prepare(Prepare<'a>),
    /// CHECK or PEEK by handle.
    Check(Check<'a>),
    /// CHECK or PEEK of inline limits.
    CheckInline(CheckInline<'a>),
    /// SET by handle.
    Set(Set<'a>),
    /// SET of an inline limit.
    SetInline(SetInline<'a>),
    /// ADJUST by handle.
    Adjust(Adjust<'a>),
    /// ADJUST of an inline limit.
    AdjustInline(AdjustInline<'a>),
    /// Reports a request that was answered.
    Report(Report<'a>),
    /// Gives a permit back.
    Release(Release),
    /// Extends a permit.
    Renew(Renew),
    /// Opens a reservation.
    Reserve(Reserve<'a>),
    /// PROLONG, SETTLE or CANCEL.
    FollowUp(FollowUp<'a>),
    /// Opens a session for request ids. It has no fields.
    Session,
    /// Several requests.
    Batch(Batch<'a>),
}

impl<'a> Request<'a> {
    /// Decodes the message of a frame or of a batch item.
    ///
    /// # Errors
    /// The error to answer with. Later frames can still be read, except after a HELLO with the
    /// wrong magic.
    #[inline]
    pub fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        Ok(match message.op {
            Op::CHECK => Self::Check(Check::decode(message, Intent::Charge)?),
            Op::PEEK => Self::Check(Check::decode(message, Intent::Peek)?),
            Op::CHECK_INLINE => Self::CheckInline(CheckInline::decode(message, Intent::Charge)?),
            Op::PEEK_INLINE => Self::CheckInline(CheckInline::decode(message, Intent::Peek)?),
            Op::BATCH => Self::Batch(Batch::decode(message)?),
            Op::HELLO => Self::Hello(Hello::decode(message)?),
            Op::PING => Self::Ping(Ping::decode(message)?),
            Op::PREPARE => Self::Prepare(Prepare::decode(message)?),
            Op::SET => Self::Set(Set::decode(message)?),
            Op::SET_INLINE => Self::SetInline(SetInline::decode(message)?),
            Op::ADJUST => Self::Adjust(Adjust::decode(message)?),
            Op::ADJUST_INLINE => Self::AdjustInline(AdjustInline::decode(message)?),
            Op::REPORT => Self::Report(Report::decode(message)?),
            Op::RELEASE => Self::Release(Release::decode(message)?),
            Op::RENEW => Self::Renew(Renew::decode(message)?),
            Op::RESERVE => Self::Reserve(Reserve::decode(message)?),
            Op::PROLONG | Op::SETTLE | Op::CANCEL => Self::FollowUp(FollowUp::decode(message)?),
            Op::SESSION => {
                open(message)?.finish()?;
                Self::Session
            }
            _ => return Err(message.unsupported_op()),
        })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        match self {
            Self::Hello(request) => request.encode(envelope, out),
            Self::Ping(request) => request.encode(envelope, out),
            Self::Prepare(request) => request.encode(envelope, out),
            Self::Check(request) => request.encode(envelope, out),
            Self::CheckInline(request) => request.encode(envelope, out),
            Self::Set(request) => request.encode(envelope, out),
            Self::SetInline(request) => request.encode(envelope, out),
            Self::Adjust(request) => request.encode(envelope, out),
            Self::AdjustInline(request) => request.encode(envelope, out),
            Self::Report(request) => request.encode(envelope, out),
            Self::Release(request) => request.encode(envelope, out),
            Self::Renew(request) => request.encode(envelope, out),
            Self::Reserve(request) => request.encode(envelope, out),
            Self::FollowUp(request) => request.encode(envelope, out),
            Self::Session => {
                let writer = Writer::begin(out, envelope, Op::SESSION, Flags::default());
                writer.finish(FRAME_BYTES_MAX)
            }
            Self::Batch(request) => request.encode(envelope, out),
        }
    }
}

/// Checks that the op allows the message's must-understand flags, and returns a reader of its body.
#[inline]
pub(crate) fn open<'a>(message: &Message<'a>) -> Result<Reader<'a>, DecodeError> {
    let allowed = message.op.flags_allowed();
    let needed = message.flags.0 & Flags::MUST_UNDERSTAND.0;
    if Flags(needed).without(allowed) == Flags::default() {
        Ok(Reader::new(message.body, message.offset))
    } else {
        Err(message.unsupported_flag(allowed))
    }
}

/// Whether a request wants an answer. Requests that always get one, such as checks, have no such
/// field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Reply {
    /// An answer is wanted.
    #[default]
    Wanted,
    /// Neither a result nor an error is sent, except an error that closes the connection. This is
    /// for frames only; a batch item is encoded without it.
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

/// Identifies a request, so that the server performs it only once even if it is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId {
    /// The session, from the answer to SESSION.
    pub session: u64,
    /// The number that the client gave the request in this session, from 1.
    pub sequence: u64,
}

impl RequestId {
    #[inline]
    fn read(reader: &mut Reader<'_>, flags: Flags) -> Result<Option<Self>, DecodeError> {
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

    fn write(id: Option<Self>, writer: &mut Writer<'_>) {
        if let Some(Self { session, sequence }) = id {
            writer.u64(session);
            writer.u64(sequence);
        }
    }
}

/// The flags of a request that changes counters.
fn change_flags(id: Option<RequestId>, reply: Reply, envelope: Envelope) -> Flags {
    Flags::REQUEST_ID.only_if(id.is_some()).union(reply.to_flags(envelope))
}

/// Whether a check charges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Intent {
    /// Charge, if the request is allowed.
    Charge,
    /// Only decide.
    Peek,
}

/// Which blocks an answer has beside the terse part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Form {
    /// The numbers of each limit.
    pub numbers: bool,
    /// Status, header values and body for the caller. Only for checks by handle.
    pub rendered: bool,
}

impl Form {
    /// Only the terse part: decision, binding limit and retry.
    pub const TERSE: Self = Self { numbers: false, rendered: false };
    /// Also the numbers of each limit.
    pub const NUMBERS: Self = Self { numbers: true, rendered: false };
    /// Also status, header values and body.
    pub const RENDERED: Self = Self { numbers: false, rendered: true };
    /// Everything.
    pub const FULL: Self = Self { numbers: true, rendered: true };

    #[inline]
    fn from_flags(flags: Flags) -> Self {
        Self { numbers: flags.contains(Flags::NUMBERS), rendered: flags.contains(Flags::RENDERED) }
    }

    /// The flags for these blocks, in a request or an answer.
    #[inline]
    pub const fn to_flags(self) -> Flags {
        Flags::NUMBERS.only_if(self.numbers).union(Flags::RENDERED.only_if(self.rendered))
    }
}

/// HELLO: the client, and the versions that it speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello<'a> {
    /// Lowest version that the client speaks.
    pub version_min: u16,
    /// Highest version that the client speaks.
    pub version_max: u16,
    /// The client's name and version, for people.
    pub client: &'a str,
    /// The kind of credential: 0 if there is none, [`Hello::TOKEN`] for a token.
    pub credential_scheme: u8,
    /// The credential, which proves who the client is; may be empty.
    pub credential: &'a [u8],
}

impl<'a> Hello<'a> {
    /// The credential is the token of a principal.
    pub const TOKEN: u8 = 1;

    fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
        let at = reader;
        let magic = reader.u32("magic")?;
        if magic != u32::from_le_bytes(MAGIC) {
            let expected = u64::from(u32::from_le_bytes(MAGIC));
            let found = u64::from(magic);
            return Err(at.out_of_range(Code::BadFrame, "magic", found, expected, expected));
        }
        let version_min = reader.u16("lowest version")?;
        let at = reader;
        let version_max = reader.u16("highest version")?;
        if version_max < version_min {
            let (found, min) = (u64::from(version_max), u64::from(version_min));
            return Err(at.out_of_range(Code::BadFrame, "highest version", found, min, 0xFFFF));
        }
        let client = reader.name("client")?;
        let credential_scheme = reader.u8("credential scheme")?;
        let credential = reader.bytes16("credential", CREDENTIAL_BYTES_MAX)?;
        // More bytes are allowed here: a later version may add fields, and its HELLO must still be
        // readable, so that the server can refuse the version.
        Ok(Self { version_min, version_max, client, credential_scheme, credential })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::HELLO, Flags::default());
        writer.raw(&MAGIC);
        writer.u16(self.version_min);
        writer.u16(self.version_max);
        writer.name("client", self.client);
        writer.u8(self.credential_scheme);
        writer.bytes16("credential", self.credential, CREDENTIAL_BYTES_MAX);
        writer.finish(HANDSHAKE_FRAME_BYTES_MAX)
    }
}

/// PING: asks for an immediate answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping<'a> {
    /// Repeated in the answer.
    pub payload: &'a [u8],
}

impl<'a> Ping<'a> {
    fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
        let payload = reader.bytes16("payload", PING_BYTES_MAX)?;
        reader.finish()?;
        Ok(Self { payload })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::PING, Flags::default());
        writer.bytes16("payload", self.payload, PING_BYTES_MAX);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// PREPARE: the API, and the class if the caller knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prepare<'a> {
    /// The API's name.
    pub api: &'a str,
    /// The class's name; `None` lets the server find the class by method and path.
    pub class: Option<&'a str>,
}

impl<'a> Prepare<'a> {
    fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
        let api = reader.name("api")?;
        let class = reader.name("class")?;
        reader.finish()?;
        Ok(Self { api, class: Some(class).filter(|class| !class.is_empty()) })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::PREPARE, Flags::default());
        writer.name("api", self.api);
        writer.name("class", self.class.unwrap_or_default());
        writer.finish(FRAME_BYTES_MAX)
    }
}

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
    /// Decodes a CHECK (to charge) or a PEEK. [`Request::decode`] does the same; this is faster for
    /// a server that already knows the op.
    ///
    /// # Errors
    /// The error to answer with.
    #[inline]
    pub fn decode(message: &Message<'a>, intent: Intent) -> Result<Self, DecodeError> {
        // Most checks have neither costs nor options, and are valid. `plain` decodes them fast.
        // `decode_general` decodes all others and finds what is wrong.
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
        let (fixed, rest) = message.body.split_first_chunk::<17>()?;
        let (handle, fixed) = fixed.split_first_chunk()?;
        let (presence, fixed) = fixed.split_first_chunk()?;
        let (layout, costs) = fixed.split_first_chunk()?;
        if costs != [0] {
            return None;
        }
        let presence = u32::from_le_bytes(*presence);
        let values = Sparse::whole(u64::from(presence), rest, VALUE_BYTES_MAX)?;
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
    fn decode_any(message: &Message<'a>, intent: Intent) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
        let flags = message.flags;
        let handle = reader.u32("handle")?;
        let presence = reader.u32("presence")?;
        let layout = reader.u64("layout")?;
        let costs = usize::from(reader.u8("count of costs")?);
        let deadline_nanos = read_deadline(&mut reader, flags)?;
        let id = RequestId::read(&mut reader, flags)?;
        let costs = if costs == 0 { List::EMPTY } else { read_costs(&mut reader, costs, "cost")? };
        let values = reader.sparse(u64::from(presence), "value", VALUE_BYTES_MAX)?;
        reader.finish()?;
        let (form, tied) = (Form::from_flags(flags), flags.contains(Flags::TIED));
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

    pub(crate) fn flags(&self) -> Flags {
        options(self.deadline_nanos, self.id)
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
        self.values.write(&mut writer, "value", VALUE_BYTES_MAX);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// The flags of the optional fields in a check's body.
#[inline]
fn options(deadline_nanos: Option<u64>, id: Option<RequestId>) -> Flags {
    let deadline = Flags::DEADLINE.only_if(deadline_nanos.is_some());
    deadline.union(Flags::REQUEST_ID.only_if(id.is_some()))
}

#[inline]
fn read_deadline(reader: &mut Reader<'_>, flags: Flags) -> Result<Option<u64>, DecodeError> {
    if flags.contains(Flags::DEADLINE) { reader.u64("deadline").map(Some) } else { Ok(None) }
}

pub(crate) fn read_costs<'a>(
    reader: &mut Reader<'a>,
    count: usize,
    field: &'static str,
) -> Result<List<'a, u64>, DecodeError> {
    if count > METERS_MAX {
        let max = METERS_MAX as u64;
        return Err(reader.out_of_range(Code::BadCost, "count of costs", count as u64, 0, max));
    }
    let mut walk = *reader;
    for _ in 0..count {
        read_cost(&mut walk, field)?;
    }
    reader.list(count)
}

#[inline]
pub(crate) fn read_cost(reader: &mut Reader<'_>, field: &'static str) -> Result<u64, DecodeError> {
    let at = *reader;
    let cost = reader.u64(field)?;
    if cost > COST_MAX {
        return Err(at.out_of_range(Code::BadCost, field, cost, 0, COST_MAX));
    }
    Ok(cost)
}

fn write_presence(writer: &mut Writer<'_>, values: &Sparse<'_>) {
    let presence = values.presence();
    let slots = u64::from(u64::BITS - presence.leading_zeros());
    writer.check("slot", slots, SLOTS_MAX as u64);
    writer.u32(presence as u32);
}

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
    /// At most this many units held at once, as permits.
    Concurrent {
        /// Units, [`UNITS_MIN`] to [`UNITS_MAX`].
        units: u64,
        /// Nanoseconds until a permit ends if it is not renewed, [`WINDOW_NANOS_MIN`] to
        /// [`WINDOW_NANOS_MAX`].
        lease_nanos: u64,
    },
    /// At most this many units held. Checks raise the level, ADJUST lowers it.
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

/// One inline limit and the key of its counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct InlineLimit<'a> {
    /// The cost of a check, or the used units in SET: at most [`COST_MAX`]. 0 in ADJUST.
    pub cost: u64,
    /// Kind and numbers.
    pub quota: InlineQuota,
    /// Addresses the counter, together with the kind and, for limits with windows, window and
    /// alignment.
    pub key: &'a [u8],
}

impl<'a> Element<'a> for InlineLimit<'a> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let cost = read_cost(reader, "cost")?;
        let units = read_ranged(reader, "units", UNITS_MIN, UNITS_MAX)?;
        let window_at = *reader;
        let window_nanos = reader.u64("window")?;
        let burst_at = *reader;
        let burst = reader.u64("burst")?;
        let kind_at = *reader;
        let kind = reader.u8("kind")?;
        let align_at = *reader;
        let align = reader.u8("align")?;
        let window = |min, max| in_range(&window_at, "window", window_nanos, min, max);
        let windowed = || window(WINDOW_NANOS_MIN, WINDOW_NANOS_MAX);
        let no_burst = || in_range(&burst_at, "burst", burst, 0, 0);
        let no_align = || in_range(&align_at, "align", u64::from(align), 0, 0);
        let quota = match Kind::from_wire(kind) {
            Some(Kind::Bucket) => {
                windowed()?;
                in_range(&burst_at, "burst", burst, UNITS_MIN, UNITS_MAX)?;
                no_align()?;
                InlineQuota::Bucket { units, window_nanos, burst }
            }
            Some(Kind::Fixed) => {
                windowed()?;
                no_burst()?;
                let found = u64::from(align);
                let Some(align) = Align::from_wire(align) else {
                    return Err(align_at.out_of_range(Code::BadLimit, "align", found, 0, 1));
                };
                InlineQuota::Fixed { units, window_nanos, align }
            }
            Some(Kind::Sliding) => {
                windowed()?;
                no_burst()?;
                no_align()?;
                InlineQuota::Sliding { units, window_nanos }
            }
            Some(Kind::Concurrent) => {
                windowed()?;
                no_burst()?;
                no_align()?;
                InlineQuota::Concurrent { units, lease_nanos: window_nanos }
            }
            Some(Kind::Level) => {
                window(0, 0)?;
                no_burst()?;
                no_align()?;
                InlineQuota::Level { units }
            }
            Some(Kind::Cap) => {
                window(0, 0)?;
                no_burst()?;
                no_align()?;
                InlineQuota::Cap { units }
            }
            // A calendar limit needs a time zone, which only a policy can name.
            Some(Kind::Calendar) | None => {
                return Err(kind_at.out_of_range(Code::BadLimit, "kind", u64::from(kind), 1, 0));
            }
        };
        let key = reader.bytes16("key", INLINE_KEY_BYTES_MAX)?;
        Ok(Self { cost, quota, key })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        let (kind, align, units, window_nanos, burst) = match self.quota {
            InlineQuota::Bucket { units, window_nanos, burst } => {
                writer.check("burst", burst, UNITS_MAX);
                (Kind::Bucket, 0, units, window_nanos, burst)
            }
            InlineQuota::Fixed { units, window_nanos, align } => {
                (Kind::Fixed, align.to_wire(), units, window_nanos, 0)
            }
            InlineQuota::Sliding { units, window_nanos } => {
                (Kind::Sliding, 0, units, window_nanos, 0)
            }
            InlineQuota::Concurrent { units, lease_nanos } => {
                (Kind::Concurrent, 0, units, lease_nanos, 0)
            }
            InlineQuota::Level { units } => (Kind::Level, 0, units, 0, 0),
            InlineQuota::Cap { units } => (Kind::Cap, 0, units, 0, 0),
        };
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

#[inline]
fn in_range(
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
fn read_ranged(
    reader: &mut Reader<'_>,
    field: &'static str,
    min: u64,
    max: u64,
) -> Result<u64, DecodeError> {
    let at = *reader;
    let found = reader.u64(field)?;
    in_range(&at, field, found, min, max)?;
    Ok(found)
}

/// CHECK or PEEK of inline limits. All of them are charged, or none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CheckInline<'a> {
    /// Whether to charge or only to decide.
    pub intent: Intent,
    /// The blocks that the answer should have; `rendered` is ignored.
    pub form: Form,
    /// The server gives back the permit when the connection closes. Ignored in a peek, which gets
    /// no permit.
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
    fn decode(message: &Message<'a>, intent: Intent) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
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
        let (form, tied) = (Form::from_flags(flags), flags.contains(Flags::TIED));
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
        let id = self.id.filter(|_| self.intent == Intent::Charge);
        let charging = Flags::TIED
            .only_if(self.tied)
            .union(Flags::NO_FORWARD.only_if(self.no_forward))
            .only_if(self.intent == Intent::Charge);
        let options = charging.union(options(self.deadline_nanos, id));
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
    fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
        let handle = reader.u32("handle")?;
        let presence = reader.u32("presence")?;
        let layout = reader.u64("layout")?;
        let used = read_cost(&mut reader, "used")?;
        let limit = index_or_none(reader.u16("limit")?);
        let id = RequestId::read(&mut reader, message.flags)?;
        let values = reader.sparse(u64::from(presence), "value", VALUE_BYTES_MAX)?;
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
        self.values.write(&mut writer, "value", VALUE_BYTES_MAX);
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
    fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
        let id = RequestId::read(&mut reader, message.flags)?;
        let at = reader;
        let limit = InlineLimit::read(&mut reader)?;
        reader.finish()?;
        if limit.cost > Self::used_max(&limit.quota) {
            return Err(at.out_of_range(Code::BadCost, "cost", limit.cost, 0, 0));
        }
        Ok(Self { id, reply: Reply::from_flags(message.flags), limit })
    }

    /// SET can give back all permits of a counter, but it cannot grant any.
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
    fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
        let handle = reader.u32("handle")?;
        let presence = reader.u32("presence")?;
        let layout = reader.u64("layout")?;
        let units = read_amount(&mut reader)?;
        let limit = index_or_none(reader.u16("limit")?);
        let id = RequestId::read(&mut reader, message.flags)?;
        let charged_at = read_charged_at(&mut reader, message.flags)?;
        let values = reader.sparse(u64::from(presence), "value", VALUE_BYTES_MAX)?;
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
        self.values.write(&mut writer, "value", VALUE_BYTES_MAX);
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
    fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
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
    fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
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
    fn decode(message: &Message<'_>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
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
    /// The new lease in nanoseconds, [`WINDOW_NANOS_MIN`] to [`WINDOW_NANOS_MAX`]. `None` means the
    /// lease with which it was granted, for each limit its own.
    pub lease_nanos: Option<u64>,
    /// Whether to answer.
    pub reply: Reply,
}

impl Renew {
    fn decode(message: &Message<'_>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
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

pub(crate) fn read_lease(reader: &mut Reader<'_>, max: u64) -> Result<Option<u64>, DecodeError> {
    let at = *reader;
    match reader.u64("lease")? {
        0 => Ok(None),
        nanos => in_range(&at, "lease", nanos, WINDOW_NANOS_MIN, max).map(|()| Some(nanos)),
    }
}

pub(crate) fn write_lease(writer: &mut Writer<'_>, lease_nanos: Option<u64>, max: u64) {
    let nanos = lease_nanos.unwrap_or(0);
    writer.check("lease", nanos, max);
    writer.u64(nanos);
}

#[inline]
pub(crate) fn index_or_none(index: u16) -> Option<u16> {
    if index == NO_LIMIT { None } else { Some(index) }
}

/// BATCH: several requests in one frame. They are decided in order and answered in one frame.
///
/// The lengths of the items are checked. [`decode_item`] decodes each item, and can fail for each
/// by itself.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Batch<'a> {
    /// Whether to answer. This holds for all items.
    pub reply: Reply,
    /// The items in order, 1 to [`BATCH_ITEMS_MAX`].
    pub items: List<'a, Message<'a>>,
}

impl<'a> Element<'a> for Message<'a> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Self::read_item(reader)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.u32((self.body.len() + crate::limits::ITEM_HEADER_BYTES) as u32);
        writer.u16(self.op.0);
        writer.u16(self.flags.0);
        writer.raw(self.body);
    }
}

impl<'a> Batch<'a> {
    fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = open(message)?;
        let at = reader;
        let count = reader.u32("count of items")?;
        let items = count as usize;
        if items == 0 || items > BATCH_ITEMS_MAX {
            let code = if items == 0 { Code::BadFrame } else { Code::TooManyItems };
            let max = BATCH_ITEMS_MAX as u64;
            return Err(at.out_of_range(code, "count of items", u64::from(count), 1, max));
        }
        let items = reader.list(items)?;
        reader.finish()?;
        Ok(Self { reply: Reply::from_flags(message.flags), items })
    }

    /// Appends the request.
    ///
    /// # Errors
    /// The field that does not fit. Then nothing is appended.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::BATCH, self.reply.to_flags(envelope));
        writer.check("count of items", self.items.len() as u64, BATCH_ITEMS_MAX as u64);
        writer.u32(self.items.len() as u32);
        self.items.write(&mut writer);
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// Decodes an item of a batch: a check, a peek, or a change of counters or permits. NO_REPLY is not
/// allowed, because the answer to a batch has one item for each.
///
/// # Errors
/// The error to answer this one item with.
#[inline]
pub fn decode_item<'a>(item: &Message<'a>) -> Result<Request<'a>, DecodeError> {
    match item.op {
        Op::CHECK | Op::PEEK | Op::CHECK_INLINE | Op::PEEK_INLINE => Request::decode(item),
        Op::SET
        | Op::SET_INLINE
        | Op::ADJUST
        | Op::ADJUST_INLINE
        | Op::REPORT
        | Op::RELEASE
        | Op::RENEW => {
            if item.flags.contains(Flags::NO_REPLY) {
                let allowed = item.op.flags_allowed().without(Flags::NO_REPLY);
                return Err(item.unsupported_flag(allowed));
            }
            Request::decode(item)
        }
        _ => Err(item.unsupported_op()),
    }
}

/// Writes a BATCH request item by item.
#[derive(Debug)]
pub struct BatchRequest<'b> {
    out: &'b mut Vec<u8>,
    start: usize,
    items: usize,
}

impl<'b> BatchRequest<'b> {
    /// Begins a batch with this call id.
    pub fn begin(call: u64, out: &'b mut Vec<u8>) -> Self {
        let start = out.len();
        let mut writer = Writer::begin(out, Envelope::Call(call), Op::BATCH, Flags::default());
        writer.u32(0);
        Self { out, start, items: 0 }
    }

    /// Appends an item.
    ///
    /// # Errors
    /// If the item does not fit. The batch is then unchanged and can be finished.
    pub fn push(&mut self, item: &Request<'_>) -> Result<(), EncodeError> {
        if self.items == BATCH_ITEMS_MAX {
            let max = BATCH_ITEMS_MAX as u64;
            return Err(EncodeError { field: "count of items", found: max + 1, max });
        }
        let end = self.out.len();
        item.encode(Envelope::Item, self.out)?;
        let length = self.out.len() - self.start;
        if length > FRAME_BYTES_MAX {
            self.out.truncate(end);
            let (found, max) = (length as u64, FRAME_BYTES_MAX as u64);
            return Err(EncodeError { field: "length", found, max });
        }
        self.items += 1;
        Ok(())
    }

    /// Ends the batch and returns how many items it has.
    pub fn finish(self) -> usize {
        let length = (self.out.len() - self.start) as u32;
        patch_u32(self.out, self.start, length);
        patch_u32(self.out, self.start + HEADER_BYTES, self.items as u32);
        self.items
    }
}
