//! gRPC's message framing, status codes and timeout header. No I/O.

use tollkeeper_engine::time::{Nanos, SECOND};

use crate::error_subject::ErrorSubject;

use super::{EXCERPT_CHARS_MAX, MESSAGE_BYTES_MAX, MESSAGE_TEXT_BYTES_MAX};

/// A compression flag and a big-endian 32-bit length.
pub(super) const PREFIX_BYTES: usize = 5;

/// The gRPC status codes that this server's errors use. `UNKNOWN` is deliberately absent, because
/// Envoy allows the request on that code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Code {
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    /// A health check names an unknown service.
    NotFound = 5,
    PermissionDenied = 7,
    /// The connection has too many calls of this kind.
    ResourceExhausted = 8,
    Unimplemented = 12,
    /// The call could not be decided. This is the only code that the operator must act on.
    Unavailable = 14,
    Unauthenticated = 16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CallError {
    pub(super) code: Code,
    pub(super) message: String,
    /// Whether the call's domain names no API. Other invalid arguments have the same code.
    pub(super) is_unknown_api: bool,
    pub(super) subject: ErrorSubject,
}

impl CallError {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            is_unknown_api: false,
            subject: ErrorSubject::Unknown,
        }
    }

    /// Marks the error as rejecting a call for `domain`.
    pub(super) fn for_api(self, domain: &str) -> Self {
        Self { subject: ErrorSubject::Api(excerpt(domain).into()), ..self }
    }

    /// Marks the error as the outcome of a request that reached the service.
    pub(super) fn for_outcome(self) -> Self {
        Self { subject: ErrorSubject::Outcome, ..self }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, message)
    }

    pub(super) fn unknown_api(message: String) -> Self {
        Self { is_unknown_api: true, ..Self::invalid(message) }
    }

    pub(super) fn deadline_exceeded() -> Self {
        Self::new(Code::DeadlineExceeded, "the call's deadline passed before it was decided")
    }

    /// Returns the value of `grpc-message`, percent-encoded and truncated.
    pub(super) fn message_header(&self) -> String {
        let mut out = String::with_capacity(self.message.len());
        for &byte in self.message.as_bytes() {
            if out.len() >= MESSAGE_TEXT_BYTES_MAX {
                break;
            }
            match byte {
                b'%' | 0..0x20 | 0x7F.. => out.push_str(&format!("%{byte:02X}")),
                _ => out.push(char::from(byte)),
            }
        }
        out
    }
}

/// Parses the value of `grpc-timeout`.
pub(super) fn parse_timeout(header: &[u8]) -> Result<Nanos, CallError> {
    try_parse_timeout(header).ok_or_else(|| {
        let found = excerpt(&String::from_utf8_lossy(header));
        let allowed = "1 to 8 digits and one of H, M, S, m, u, n";
        CallError::invalid(format!("`grpc-timeout` must be {allowed}, but is `{found}`"))
    })
}

fn try_parse_timeout(header: &[u8]) -> Option<Nanos> {
    let (unit, digits) = header.split_last()?;
    let unit_nanos = match unit {
        b'H' => 3600 * SECOND,
        b'M' => 60 * SECOND,
        b'S' => SECOND,
        b'm' => 1_000_000,
        b'u' => 1000,
        b'n' => 1,
        _ => return None,
    };

    let is_number = (1..=8).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    if !is_number {
        return None;
    }
    let count = digits.iter().fold(0_u64, |count, digit| count * 10 + u64::from(digit - b'0'));
    Some(Nanos::new(count.saturating_mul(unit_nanos)))
}

/// Returns the message in `body`, which must hold exactly one, uncompressed.
pub(super) fn unframe(body: &[u8]) -> Result<&[u8], CallError> {
    let Some((prefix, message)) = body.split_first_chunk::<PREFIX_BYTES>() else {
        let found = body.len();
        let message = format!("the body must have at least {PREFIX_BYTES} bytes, but has {found}");
        return Err(CallError::invalid(message));
    };

    let [compressed, length @ ..] = *prefix;
    if compressed != 0 {
        let message = "the message must not be compressed";
        return Err(CallError::new(Code::Unimplemented, message));
    }

    let length = u32::from_be_bytes(length) as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(too_long(length));
    }
    if length != message.len() {
        let found = message.len();
        let message =
            format!("the message must have {length} bytes, as its prefix says, but has {found}");
        return Err(CallError::invalid(message));
    }
    Ok(message)
}

/// Shortens a client's value for use in an error message.
pub(super) fn excerpt(found: &str) -> String {
    match found.char_indices().nth(EXCERPT_CHARS_MAX) {
        None => found.to_owned(),
        Some((end, _)) => format!("{}… ({} bytes)", &found[..end], found.len()),
    }
}

pub(super) fn too_long(found: usize) -> CallError {
    CallError::invalid(format!("{TOO_LONG} {MESSAGE_BYTES_MAX} bytes, but has {found}"))
}

const TOO_LONG: &str = "the message must have at most";

pub(super) fn is_too_long(error: &CallError) -> bool {
    error.message.starts_with(TOO_LONG)
}

pub(super) fn frame(message: &impl prost::Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut out = Vec::with_capacity(PREFIX_BYTES + length);
    out.push(0);
    out.extend_from_slice(&(length as u32).to_be_bytes());
    message.encode_raw(&mut out);
    out
}

pub(super) fn decode<M: prost::Message + Default>(
    message: impl bytes::Buf,
) -> Result<M, CallError> {
    M::decode(message)
        .map_err(|error| CallError::invalid(format!("the message cannot be decoded: {error}")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::proto::{DescriptorEntry, RateLimitDescriptor, RateLimitRequest};
    use super::*;

    #[test]
    fn a_message_must_have_the_length_of_its_prefix() {
        fn found(body: &[u8]) -> Result<&[u8], Code> {
            unframe(body).map_err(|error| error.code)
        }
        assert_eq!(found(&[0, 0, 0, 0, 0]), Ok(&[][..]));
        assert_eq!(found(&[0, 0, 0, 0, 2, 7, 8]), Ok(&[7, 8][..]));
        for wrong in [&[][..], &[0, 0, 0, 0], &[0, 0, 0, 0, 1], &[0, 0, 0, 0, 0, 1]] {
            assert_eq!(found(wrong), Err(Code::InvalidArgument), "{wrong:?}");
        }
        assert_eq!(found(&[0, 0xFF, 0xFF, 0xFF, 0xFF]), Err(Code::InvalidArgument));
        assert_eq!(found(&[1, 0, 0, 0, 0]), Err(Code::Unimplemented));
    }

    #[test]
    fn a_timeout_is_digits_and_a_unit() {
        for (header, nanos) in [
            ("250m", 250_000_000),
            ("1S", 1_000_000_000),
            ("0n", 0),
            ("7u", 7000),
            ("2M", 120_000_000_000),
            ("1H", 3_600_000_000_000),
            // More nanoseconds than fit into 64 bits.
            ("99999999H", u64::MAX),
        ] {
            assert_eq!(parse_timeout(header.as_bytes()), Ok(Nanos::new(nanos)), "{header}");
        }
        for header in ["", "m", "250", "250 m", "-1S", "123456789m", "1s", "1\u{b5}"] {
            let error = parse_timeout(header.as_bytes()).unwrap_err();
            assert_eq!(error.code, Code::InvalidArgument, "{header}");
        }
    }

    #[test]
    fn an_error_header_is_short_and_visible_ascii() {
        let header = CallError::invalid("100 % of `é`\n").message_header();
        assert_eq!(header, "100 %25 of `%C3%A9`%0A");
        let header = CallError::invalid("é".repeat(10_000)).message_header();
        assert!(header.len() <= MESSAGE_TEXT_BYTES_MAX + 2);
    }

    proptest! {
        #[test]
        fn a_framed_message_decodes_to_itself(domain in ".{0,9}", hits: u32, value: Vec<u8>) {
            let entries = vec![DescriptorEntry { key: "k".into(), value: value.into() }];
            let descriptors = vec![RateLimitDescriptor { entries, ..Default::default() }];
            let message = RateLimitRequest { domain, descriptors, hits_addend: hits };
            let framed = frame(&message);
            prop_assert_eq!(decode::<RateLimitRequest>(unframe(&framed).unwrap()), Ok(message));
        }
    }
}
