//! Protocol limits: maximum sizes, counts and timeouts.
//!
//! The codec never accepts more than these values. A server may have lower limits, which it
//! announces during the handshake as [`Maxima`](crate::response::Maxima). A test checks that
//! `SPEC.md` lists the same names and values.

/// The oldest protocol version that this crate supports.
pub const VERSION_MIN: u16 = 1;
/// The newest protocol version that this crate supports.
pub const VERSION_MAX: u16 = 1;

/// The size of a frame header.
pub const HEADER_BYTES: usize = 16;
/// The size of a batch item's header.
pub const ITEM_HEADER_BYTES: usize = 8;
/// The size of the decision summary ([`Terse`](crate::response::Terse)) that starts every response
/// to a check.
pub const TERSE_BYTES: usize = 40;
/// The size of a permit in a response: its id and its expiry.
pub const PERMIT_BYTES: usize = 24;

/// The maximum size of a frame, including its header, until the handshake is complete.
pub const HANDSHAKE_FRAME_BYTES_MAX: usize = 4 * 1024;
/// The maximum size of a request frame, including its header.
pub const FRAME_BYTES_MAX: usize = 64 * 1024;
/// The maximum size of a response frame, including its header.
pub const ANSWER_BYTES_MAX: usize = 256 * 1024;
/// The maximum number of items in a batch.
pub const BATCH_ITEMS_MAX: usize = 1_024;
/// The maximum number of unanswered requests on a connection. A batch counts as one. At this number
/// the server stops reading.
pub const IN_FLIGHT_MAX: usize = 256;
/// The number of unsent response bytes at which the server stops reading from a connection.
pub const WRITE_BUFFER_BYTES_MAX: usize = 256 * 1024;
/// The maximum number of connections to a server.
pub const CONNECTIONS_MAX: usize = 10_000;

/// The time allowed from accepting a connection to receiving a complete `HELLO`.
pub const HANDSHAKE_MILLIS_MAX: u64 = 5_000;
/// The time allowed between the first and last byte of a frame.
pub const FRAME_MILLIS_MAX: u64 = 10_000;
/// How long a client may go without reading any of its pending responses.
pub const STALL_MILLIS_MAX: u64 = 10_000;
/// How long a connection may go without a frame while no request is in flight.
pub const IDLE_MILLIS_MAX: u64 = 600_000;
/// The number of [protocol errors](crate::Code::is_protocol_error) at which the server closes a
/// connection.
pub const PROTOCOL_ERRORS_MAX: usize = 16;

/// The maximum number of slots in a handle.
pub const SLOTS_MAX: usize = 32;
/// The maximum length of a slot value.
pub const VALUE_BYTES_MAX: usize = 1_024;
/// The maximum length of a slot value in a request with
/// [`Flags::LONG_VALUES`](crate::Flags::LONG_VALUES).
pub const LONG_VALUE_BYTES_MAX: usize = 8_192;
/// The maximum number of inline limits in a check.
pub const INLINE_LIMITS_MAX: usize = 16;
/// The maximum length of an inline limit's key.
pub const INLINE_KEY_BYTES_MAX: usize = 512;
/// The maximum length of the name of an API, class, slot, meter, limit, window, header, client,
/// server or principal.
pub const NAME_BYTES_MAX: usize = 64;
/// The maximum length of the credential in `HELLO`.
pub const CREDENTIAL_BYTES_MAX: usize = 2_048;
/// The maximum number of meters in a handle, and therefore of costs in a request.
pub const METERS_MAX: usize = 16;
/// The maximum number of limits in a handle, across all of its routes.
pub const HANDLE_LIMITS_MAX: usize = 512;
/// The maximum number of limits that apply to one check.
pub const CHECK_LIMITS_MAX: usize = 64;
/// The maximum number of header names in a handle.
pub const HEADERS_MAX: usize = 64;
/// The maximum number of [static headers](crate::response::StaticHeader) in a handle.
pub const STATIC_HEADERS_MAX: usize = 16;
/// The maximum length of a header value or content type.
pub const HEADER_VALUE_BYTES_MAX: usize = 1_024;
/// The maximum length of a rendered body. A longer body is omitted.
pub const BODY_BYTES_MAX: usize = 64 * 1024;
/// The maximum length of the message in an error or `GOAWAY`.
pub const MESSAGE_BYTES_MAX: usize = 256;
/// The maximum length of an attribute value quoted in an error. A longer value is truncated.
pub const FOUND_BYTES_MAX: usize = 64;
/// The maximum length of a `PING` payload.
pub const PING_BYTES_MAX: usize = 64;

/// The maximum number of permits [tied](crate::Flags::TIED) to one connection.
pub const TIED_PERMITS_MAX: usize = 1_024;
/// The number of sequence numbers that a server remembers for a session, up to and including the
/// highest seen.
pub const SESSION_WINDOW_MAX: usize = 1_024;
/// The maximum number of sessions that a server remembers.
pub const SESSIONS_MAX: usize = 10_000;

/// The maximum cost of a check, value of a `SET`, or magnitude of an `ADJUST`.
pub const COST_MAX: u64 = 1 << 53;
/// The minimum quota per window, and the minimum burst.
pub const UNITS_MIN: u64 = 1;
/// The maximum quota per window, and the maximum burst.
pub const UNITS_MAX: u64 = 1 << 53;
/// The shortest window or lease: 1 ms.
pub const WINDOW_NANOS_MIN: u64 = 1_000_000;
/// The longest window or permit lease: 366 days.
pub const WINDOW_NANOS_MAX: u64 = 366 * 86_400 * 1_000_000_000;
/// The longest lease of a reservation, and also its longest total lifetime: 12 hours.
pub const RESERVATION_NANOS_MAX: u64 = 12 * 3_600 * 1_000_000_000;

// Other modules rely on each of these relations.
const _: () = {
    assert!(HANDSHAKE_FRAME_BYTES_MAX <= FRAME_BYTES_MAX);
    assert!(FRAME_BYTES_MAX <= ANSWER_BYTES_MAX, "a stale handle's answer holds a PREPARE answer");
    // Any response fits in an empty write buffer, so a connection buffers at most twice the
    // buffer's maximum.
    assert!(ANSWER_BYTES_MAX <= WRITE_BUFFER_BYTES_MAX);
    // The largest HELLO fits in a handshake frame.
    assert!(
        HEADER_BYTES + 8 + (1 + NAME_BYTES_MAX) + 1 + (2 + CREDENTIAL_BYTES_MAX)
            <= HANDSHAKE_FRAME_BYTES_MAX
    );
    // A batch response has space for a decision summary and a permit for every item. A permit whose
    // id was omitted could not be released.
    assert!(
        HEADER_BYTES + 4 + BATCH_ITEMS_MAX * (ITEM_HEADER_BYTES + TERSE_BYTES + PERMIT_BYTES)
            <= ANSWER_BYTES_MAX
    );
    // The largest check fits in a frame, even as a batch item, and with long values for the four
    // parts of an HTTP request.
    assert!(
        HEADER_BYTES
            + 4
            + ITEM_HEADER_BYTES
            + 32
            + METERS_MAX * 8
            + SLOTS_MAX * (2 + VALUE_BYTES_MAX)
            + 4 * (LONG_VALUE_BYTES_MAX - VALUE_BYTES_MAX)
            <= FRAME_BYTES_MAX
    );
    // The largest inline check fits in a batch.
    assert!(
        HEADER_BYTES + 4 + ITEM_HEADER_BYTES + 16 + INLINE_LIMITS_MAX * (36 + INLINE_KEY_BYTES_MAX)
            <= FRAME_BYTES_MAX
    );
    // The largest response to a check fits: numbers, headers, content type, body, permit and
    // receipt.
    assert!(
        HEADER_BYTES
            + TERSE_BYTES
            + 10
            + CHECK_LIMITS_MAX * 48
            + 10
            + (HEADERS_MAX + 1) * (2 + HEADER_VALUE_BYTES_MAX)
            + 4
            + BODY_BYTES_MAX
            + PERMIT_BYTES
            + (25 + METERS_MAX * 8)
            <= ANSWER_BYTES_MAX
    );
    // The largest PREPARE response fits inside a STALE_HANDLE error.
    assert!(
        HEADER_BYTES
            + 24
            + MESSAGE_BYTES_MAX
            + 32
            + 2 * (1 + NAME_BYTES_MAX)
            + SLOTS_MAX * (3 + NAME_BYTES_MAX)
            + METERS_MAX * (1 + NAME_BYTES_MAX)
            + HANDLE_LIMITS_MAX * (12 + 2 * NAME_BYTES_MAX)
            + HEADERS_MAX * (1 + NAME_BYTES_MAX)
            + STATIC_HEADERS_MAX * (3 + NAME_BYTES_MAX + HEADER_VALUE_BYTES_MAX)
            <= ANSWER_BYTES_MAX
    );
    assert!(SLOTS_MAX <= u32::BITS as usize, "the presence bitmap of values is 32 bits");
    assert!(HEADERS_MAX <= u64::BITS as usize, "the presence bitmap of headers is 64 bits");
    assert!(NAME_BYTES_MAX <= u8::MAX as usize);
    assert!(METERS_MAX <= u8::MAX as usize);
    assert!(VALUE_BYTES_MAX <= u16::MAX as usize);
    assert!(HANDLE_LIMITS_MAX < u16::MAX as usize, "0xFFFF stands for no limit");
    assert!(CHECK_LIMITS_MAX <= HANDLE_LIMITS_MAX && INLINE_LIMITS_MAX <= CHECK_LIMITS_MAX);
    assert!(COST_MAX <= i64::MAX as u64, "ADJUST moves by a signed amount");
    assert!(COST_MAX <= UNITS_MAX, "no limit could hold a higher cost");
};
