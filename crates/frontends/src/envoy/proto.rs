//! The protobuf messages of Envoy's rate limit service v3, Kuadrant's rate limit service, and the
//! gRPC health service.
//!
//! The messages declare only the fields that this frontend uses. The decoder skips all others.
//! `tests/schema.rs` compares the messages with the descriptors in an Envoy binary.
//!
//! Descriptor keys and values are bytes here, although Envoy defines them as strings. The proxy's
//! clients control these values. With strings, one byte of invalid UTF-8 would fail the whole call,
//! and most proxies fail open.

use bytes::Bytes;
use prost::{Message, encode_length_delimiter, length_delimiter_len};

/// `envoy.service.ratelimit.v3.RateLimitRequest`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct RateLimitRequest {
    #[prost(string, tag = "1")]
    pub(super) domain: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) descriptors: Vec<RateLimitDescriptor>,
    /// The cost. 0 means 1.
    #[prost(uint32, tag = "3")]
    pub(super) hits_addend: u32,
}

impl RateLimitRequest {
    /// Returns the window format that the caller is known to understand. A call does not state the
    /// proxy's version, so the only evidence is a multiplier in the call itself.
    pub(super) fn window_format(&self) -> WindowFormat {
        let mut limits = self.descriptors.iter().filter_map(|descriptor| descriptor.limit);
        if limits.any(|limit| limit.unit_multiplier.is_some()) {
            WindowFormat::UnitAndMultiplier
        } else {
            WindowFormat::Unit
        }
    }
}

/// The fields of [`RateLimit`] with which a response may describe a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WindowFormat {
    Unit,
    UnitAndMultiplier,
}

/// `envoy.extensions.common.ratelimit.v3.RateLimitDescriptor`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct RateLimitDescriptor {
    #[prost(message, repeated, tag = "1")]
    pub(super) entries: Vec<DescriptorEntry>,
    #[prost(message, optional, tag = "2")]
    pub(super) limit: Option<RateLimitOverride>,
    /// Overrides the request's `hits_addend`. Here, 0 means 0.
    #[prost(message, optional, tag = "3")]
    pub(super) hits_addend: Option<UInt64Value>,
    #[prost(bool, tag = "4")]
    pub(super) is_negative_hits: bool,
}

/// `RateLimitDescriptor.Entry`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct DescriptorEntry {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// A slice of the call's body, not a copy.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) value: Bytes,
}

/// `RateLimitDescriptor.RateLimitOverride`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct RateLimitOverride {
    #[prost(uint32, tag = "1")]
    pub(super) requests_per_unit: u32,
    #[prost(enumeration = "Unit", tag = "2")]
    pub(super) unit: i32,
    /// The number of units in the window, since Envoy 1.40. The default is 1.
    #[prost(message, optional, tag = "3")]
    pub(super) unit_multiplier: Option<UInt32Value>,
}

/// `google.protobuf.UInt32Value`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct UInt32Value {
    #[prost(uint32, tag = "1")]
    pub(super) value: u32,
}

/// `google.protobuf.UInt64Value`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct UInt64Value {
    #[prost(uint64, tag = "1")]
    pub(super) value: u64,
}

/// `RateLimitResponse.Code`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(super) enum ResponseCode {
    Unknown = 0,
    Ok = 1,
    OverLimit = 2,
}

/// `envoy.service.ratelimit.v3.RateLimitResponse`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct RateLimitResponse {
    #[prost(enumeration = "ResponseCode", tag = "1")]
    pub(super) overall_code: i32,
    #[prost(message, repeated, tag = "2")]
    pub(super) statuses: Vec<DescriptorStatus>,
    #[prost(message, repeated, tag = "3")]
    pub(super) response_headers_to_add: Vec<HeaderValue>,
    #[prost(bytes = "vec", tag = "5")]
    pub(super) raw_body: Vec<u8>,
    /// An encoded [`StringStruct`].
    #[prost(bytes = "vec", optional, tag = "6")]
    pub(super) dynamic_metadata: Option<Vec<u8>>,
}

/// `RateLimitResponse.DescriptorStatus`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct DescriptorStatus {
    #[prost(enumeration = "ResponseCode", tag = "1")]
    pub(super) code: i32,
    #[prost(message, optional, tag = "2")]
    pub(super) current_limit: Option<RateLimit>,
    #[prost(uint32, tag = "3")]
    pub(super) limit_remaining: u32,
    #[prost(message, optional, tag = "4")]
    pub(super) duration_until_reset: Option<Duration>,
}

/// `RateLimitResponse.RateLimit`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct RateLimit {
    #[prost(uint32, tag = "1")]
    pub(super) requests_per_unit: u32,
    #[prost(enumeration = "Unit", tag = "2")]
    pub(super) unit: i32,
    #[prost(string, tag = "3")]
    pub(super) name: String,
    /// As in [`RateLimitOverride`]. An older Envoy ignores this field, and shows a window of one unit.
    #[prost(message, optional, tag = "4")]
    pub(super) unit_multiplier: Option<UInt32Value>,
}

/// `RateLimitResponse.RateLimit.Unit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(super) enum Unit {
    Unknown = 0,
    Second = 1,
    Minute = 2,
    Hour = 3,
    Day = 4,
    Month = 5,
    Year = 6,
    Week = 7,
}

/// Each unit with its length in seconds. A month is 30 days, and a year is 365 days.
pub(super) const UNITS: [(u64, Unit); 7] = [
    (1, Unit::Second),
    (60, Unit::Minute),
    (3600, Unit::Hour),
    (86_400, Unit::Day),
    (7 * 86_400, Unit::Week),
    (30 * 86_400, Unit::Month),
    (365 * 86_400, Unit::Year),
];

/// `google.protobuf.Duration`, in whole seconds.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Duration {
    #[prost(int64, tag = "1")]
    pub(super) seconds: i64,
}

/// `envoy.config.core.v3.HeaderValue`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct HeaderValue {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
}

/// A `google.protobuf.Struct` whose values are all strings.
///
/// Fields are encoded as they are added, because building a map would allocate more often than the
/// rest of the reply does.
#[derive(Debug, Default)]
pub(super) struct StringStruct(Vec<u8>);

impl StringStruct {
    /// The initial capacity, which fits typical metadata in one allocation.
    const TYPICAL_BYTES: usize = 192;

    /// The protobuf wire type of a length-delimited field.
    const DELIMITED: u8 = 2;

    // The field numbers of `Struct.fields`, of a map entry's key and value, and of
    // `Value.string_value`.
    const FIELDS: u8 = 1;
    const KEY: u8 = 1;
    const VALUE: u8 = 2;
    const STRING_VALUE: u8 = 3;

    pub(super) fn put(&mut self, name: &str, text: &str) {
        let delimited = |length: usize| 1 + length_delimiter_len(length) + length;
        let value = delimited(text.len());
        self.0.reserve(if self.0.is_empty() { Self::TYPICAL_BYTES } else { 0 });

        self.write_field_header(Self::FIELDS, delimited(name.len()) + delimited(value));
        self.write_field_header(Self::KEY, name.len());
        self.0.extend_from_slice(name.as_bytes());
        self.write_field_header(Self::VALUE, value);
        self.write_field_header(Self::STRING_VALUE, text.len());
        self.0.extend_from_slice(text.as_bytes());
    }

    /// Writes the key and length of a length-delimited field.
    fn write_field_header(&mut self, tag: u8, length: usize) {
        let field_key = tag << 3 | Self::DELIMITED;
        if let Ok(short @ ..0x80) = u8::try_from(length) {
            return self.0.extend_from_slice(&[field_key, short]);
        }
        self.0.push(field_key);
        let written = encode_length_delimiter(length, &mut self.0);
        debug_assert!(written.is_ok(), "a vector grows as needed");
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }
}

/// `kuadrant.service.ratelimit.v1.ReserveRequest`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ReserveRequest {
    #[prost(string, tag = "1")]
    pub(super) domain: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) descriptors: Vec<RateLimitDescriptor>,
    #[prost(uint64, tag = "3")]
    pub(super) amount: u64,
    #[prost(message, optional, tag = "4")]
    pub(super) ttl: Option<Duration>,
}

/// `kuadrant.service.ratelimit.v1.ReserveResponse`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ReserveResponse {
    #[prost(enumeration = "ResponseCode", tag = "1")]
    pub(super) code: i32,
    #[prost(string, optional, tag = "2")]
    pub(super) reservation_id: Option<String>,
}

/// `kuadrant.service.ratelimit.v1.CommitRequest`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct CommitRequest {
    #[prost(string, tag = "1")]
    pub(super) domain: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) descriptors: Vec<RateLimitDescriptor>,
    #[prost(string, tag = "3")]
    pub(super) reservation_id: String,
    #[prost(uint64, tag = "4")]
    pub(super) actual_amount: u64,
}

/// `kuadrant.service.ratelimit.v1.CommitResponse`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct CommitResponse {
    /// Must always be set, because Kuadrant treats a response without this field as a failure.
    #[prost(bool, optional, tag = "1")]
    pub(super) reservation_released: Option<bool>,
}

/// `grpc.health.v1.HealthCheckRequest`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    pub(super) service: String,
}

/// `grpc.health.v1.HealthCheckResponse`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct HealthCheckResponse {
    #[prost(enumeration = "Health", tag = "1")]
    pub(super) status: i32,
}

/// `HealthCheckResponse.ServingStatus`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(super) enum Health {
    Unknown = 0,
    Serving = 1,
    NotServing = 2,
    ServiceUnknown = 3,
}
