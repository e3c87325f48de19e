//! Responses that concern the connection: `HELLO`, `PING`, `SESSION` and `GOAWAY`.

use alloc::vec::Vec;

use crate::codec::{Reader, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::header::{Envelope, Flags, Op};
use crate::limits::{ANSWER_BYTES_MAX, MESSAGE_BYTES_MAX, PING_BYTES_MAX};
use crate::status::{Capabilities, Code};

/// The protocol limits that a server announces in the handshake. The limit with wire code `n` is at
/// index `n - 1`.
///
/// Decoding ignores unknown codes, and uses the default from [`crate::limits`] for a missing code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Maxima(pub [u64; Maxima::COUNT]);

macro_rules! maxima {
    ($($(#[$meta:meta])* $name:ident = $code:literal: $default:expr,)+) => {
        impl Maxima {
            /// The number of protocol limits that this crate knows.
            pub const COUNT: usize = [$($code,)+].len();
            const DEFAULTS: Self = Self([$($default as u64,)+]);
            /// The names of the protocol limits, in the order of their codes.
            pub const NAMES: [&'static str; Self::COUNT] = [$(stringify!($name),)+];

            $($(#[$meta])* pub const fn $name(&self) -> u64 { self.0[$code - 1] })+
        }
    };
}

maxima! {
    /// Returns the maximum size of a frame during the handshake.
    handshake_frame_bytes = 1: crate::limits::HANDSHAKE_FRAME_BYTES_MAX,
    /// Returns the maximum size of a request frame.
    frame_bytes = 2: crate::limits::FRAME_BYTES_MAX,
    /// Returns the maximum size of a response frame.
    answer_bytes = 3: crate::limits::ANSWER_BYTES_MAX,
    /// Returns the maximum number of items in a batch.
    batch_items = 4: crate::limits::BATCH_ITEMS_MAX,
    /// Returns the maximum number of unanswered frames on a connection.
    in_flight = 5: crate::limits::IN_FLIGHT_MAX,
    /// Returns the number of unsent response bytes at which the server stops reading.
    write_buffer_bytes = 6: crate::limits::WRITE_BUFFER_BYTES_MAX,
    /// Returns the maximum number of connections to the server.
    connections = 7: crate::limits::CONNECTIONS_MAX,
    /// Returns the time allowed from accepting a connection to receiving a complete `HELLO`.
    handshake_millis = 8: crate::limits::HANDSHAKE_MILLIS_MAX,
    /// Returns the time allowed between the first and last byte of a frame.
    frame_millis = 9: crate::limits::FRAME_MILLIS_MAX,
    /// Returns how long a client may go without reading pending responses.
    stall_millis = 10: crate::limits::STALL_MILLIS_MAX,
    /// Returns how long a connection may go without a frame while no request is in flight.
    idle_millis = 11: crate::limits::IDLE_MILLIS_MAX,
    /// Returns the number of protocol errors at which the server closes a connection.
    protocol_errors = 12: crate::limits::PROTOCOL_ERRORS_MAX,
    /// Returns the maximum number of slots in a handle.
    slots = 13: crate::limits::SLOTS_MAX,
    /// Returns the maximum length of a slot value without [`Flags::LONG_VALUES`].
    value_bytes = 14: crate::limits::VALUE_BYTES_MAX,
    /// Returns the maximum number of inline limits in a check.
    inline_limits = 15: crate::limits::INLINE_LIMITS_MAX,
    /// Returns the maximum length of an inline limit's key.
    inline_key_bytes = 16: crate::limits::INLINE_KEY_BYTES_MAX,
    /// Returns the maximum length of a name.
    name_bytes = 17: crate::limits::NAME_BYTES_MAX,
    /// Returns the maximum length of a credential.
    credential_bytes = 18: crate::limits::CREDENTIAL_BYTES_MAX,
    /// Returns the maximum number of meters in a handle.
    meters = 19: crate::limits::METERS_MAX,
    /// Returns the maximum number of limits in a handle.
    handle_limits = 20: crate::limits::HANDLE_LIMITS_MAX,
    /// Returns the maximum number of limits that apply to one check.
    check_limits = 21: crate::limits::CHECK_LIMITS_MAX,
    /// Returns the maximum number of header names in a handle.
    headers = 22: crate::limits::HEADERS_MAX,
    /// Returns the maximum number of static headers in a handle.
    static_headers = 23: crate::limits::STATIC_HEADERS_MAX,
    /// Returns the maximum length of a header value.
    header_value_bytes = 24: crate::limits::HEADER_VALUE_BYTES_MAX,
    /// Returns the maximum length of a rendered body.
    body_bytes = 25: crate::limits::BODY_BYTES_MAX,
    /// Returns the maximum length of an error message.
    message_bytes = 26: crate::limits::MESSAGE_BYTES_MAX,
    /// Returns the maximum length of an attribute value quoted in an error.
    found_bytes = 27: crate::limits::FOUND_BYTES_MAX,
    /// Returns the maximum length of a `PING` payload.
    ping_bytes = 28: crate::limits::PING_BYTES_MAX,
    /// Returns the maximum cost.
    cost = 29: crate::limits::COST_MAX,
    /// Returns the maximum quota per window, which is also the maximum burst.
    units = 30: crate::limits::UNITS_MAX,
    /// Returns the shortest window or lease.
    window_nanos_min = 31: crate::limits::WINDOW_NANOS_MIN,
    /// Returns the longest window or permit lease.
    window_nanos = 32: crate::limits::WINDOW_NANOS_MAX,
    /// Returns the maximum number of permits tied to one connection.
    tied_permits = 33: crate::limits::TIED_PERMITS_MAX,
    /// Returns the number of sequence numbers that a session remembers.
    session_window = 34: crate::limits::SESSION_WINDOW_MAX,
    /// Returns the maximum number of sessions that the server remembers.
    sessions = 35: crate::limits::SESSIONS_MAX,
    /// Returns the longest lease of a reservation, which is also its longest total lifetime.
    reservation_nanos = 36: crate::limits::RESERVATION_NANOS_MAX,
}

impl Default for Maxima {
    fn default() -> Self {
        Self::DEFAULTS
    }
}

impl Maxima {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut maxima = Self::default();
        for _ in 0..reader.u16("count of maxima")? {
            let code = usize::from(reader.u16("maximum code")?);
            let number = reader.u64("maximum")?;
            if let Some(known) = code.checked_sub(1).and_then(|index| maxima.0.get_mut(index)) {
                *known = number;
            }
        }
        Ok(maxima)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.u16(Self::COUNT as u16);
        for (code, number) in (1..).zip(self.0) {
            writer.u16(code);
            writer.u64(number);
        }
    }

    /// Returns a copy in which the protocol limit with wire code `code` is `number`. An unknown
    /// code is ignored.
    pub fn with(mut self, code: usize, number: u64) -> Self {
        if let Some(known) = code.checked_sub(1).and_then(|index| self.0.get_mut(index)) {
            *known = number;
        }
        self
    }
}

/// The response to `HELLO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HelloAnswer<'a> {
    /// The negotiated protocol version.
    pub version: u16,
    /// The principal's permissions.
    pub capabilities: Capabilities,
    /// The extensions that the server supports, such as [`HelloAnswer::LOCAL_ANSWERS`]. Ignore
    /// unknown bits.
    pub features: u64,
    /// The id of the server's counter state. It changes when a server starts without its previous
    /// counters.
    pub instance: [u8; 16],
    /// The Raft node id of the server, or 0 for a standalone node.
    pub node: u64,
    /// The name under which the client is authenticated.
    pub principal: &'a str,
    /// The name and version of the server software.
    pub server: &'a str,
    /// The server's protocol limits.
    pub maxima: Maxima,
}

impl<'a> HelloAnswer<'a> {
    /// The feature bit for local fallback. The server supports [`Flags::RETRIES`] and
    /// [`Flags::LAST_TRY`], and responds immediately to a final attempt during an outage.
    pub const LOCAL_ANSWERS: u64 = 1;

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let version = reader.u16("version")?;
        reader.u16("reserved")?;
        let capabilities = Capabilities(reader.u32("capabilities")?);
        let features = reader.u64("features")?;
        let instance = reader.bytes("instance")?;
        let node = reader.u64("node")?;
        let principal = reader.name("principal")?;
        let server = reader.name("server")?;
        let maxima = Maxima::read(reader)?;
        Ok(Self { version, capabilities, features, instance, node, principal, server, maxima })
    }

    /// Appends the response to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::HELLO.answer(), Flags::default());
        writer.u16(self.version);
        writer.u16(0);
        writer.u32(self.capabilities.0);
        writer.u64(self.features);
        writer.raw(&self.instance);
        writer.u64(self.node);
        writer.name("principal", self.principal);
        writer.name("server", self.server);
        self.maxima.write(&mut writer);
        writer.finish(crate::limits::HANDSHAKE_FRAME_BYTES_MAX)
    }
}

/// The response to `PING`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PingAnswer<'a> {
    /// The node's cluster time.
    pub cluster_nanos: u64,
    /// The node's wall time, in nanoseconds since the Unix epoch.
    pub wall_nanos: u64,
    /// The payload of the request.
    pub payload: &'a [u8],
}

impl<'a> PingAnswer<'a> {
    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(Self {
            cluster_nanos: reader.u64("cluster time")?,
            wall_nanos: reader.u64("wall time")?,
            payload: reader.bytes16("payload", PING_BYTES_MAX)?,
        })
    }

    /// Appends the response to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::PING.answer(), Flags::default());
        writer.u64(self.cluster_nanos);
        writer.u64(self.wall_nanos);
        writer.bytes16("payload", self.payload, PING_BYTES_MAX);
        writer.finish(ANSWER_BYTES_MAX)
    }
}

/// The response to `SESSION`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionAnswer {
    /// The session id, for use in a [`RequestId`](crate::RequestId).
    pub session: u64,
    /// The number of sequence numbers that the server remembers, counting down from the highest
    /// seen.
    pub window: u32,
    /// How long the session may be unused before the server may forget it.
    pub idle_nanos: u64,
}

impl SessionAnswer {
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let session = reader.u64("session")?;
        let window = reader.u32("window")?;
        reader.u32("reserved")?;
        Ok(Self { session, window, idle_nanos: reader.u64("idle")? })
    }

    /// Appends the response to `out`.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) {
        let mut writer = Writer::begin(out, envelope, Op::SESSION.answer(), Flags::default());
        writer.u64(self.session);
        writer.u32(self.window);
        writer.u32(0);
        writer.u64(self.idle_nanos);
        let _ = writer.finish(ANSWER_BYTES_MAX);
    }
}

/// An unsolicited notice that the server will close the connection. Send new requests on another
/// connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GoAway<'a> {
    /// The reason. An unknown code decodes as [`Code::Internal`].
    pub code: Code,
    /// The time until the server closes the connection, even if requests are still in flight.
    pub grace_millis: u32,
    /// A human-readable explanation.
    pub message: &'a str,
}

impl<'a> GoAway<'a> {
    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let code = reader.u16("code")?;
        reader.u16("reserved")?;
        let grace_millis = reader.u32("grace")?;
        let message = reader.text16("message", MESSAGE_BYTES_MAX)?;
        let code = Code::from_wire(code).unwrap_or(Code::Internal);
        Ok(Self { code, grace_millis, message })
    }

    /// Appends the frame to `out`, with call id 0.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let op = Op::GOAWAY.answer();
        let mut writer = Writer::begin(out, Envelope::Call(0), op, Flags::default());
        writer.u16(self.code.to_wire());
        writer.u16(0);
        writer.u32(self.grace_millis);
        writer.bytes16("message", self.message.as_bytes(), MESSAGE_BYTES_MAX);
        writer.finish(ANSWER_BYTES_MAX)
    }
}
