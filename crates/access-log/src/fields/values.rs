//! Recognizes addresses, statuses and request lines in field values.

use tollkeeper_policy::{HopSyntax, parse_address};

/// The contents of a client address field, ordered from least to most likely to identify a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressKind {
    Absent,
    /// Any other text, such as a host name.
    Text,
    /// Probably an anonymized address.
    Hash,
    Address,
}

const HEX_CHARS_MIN: usize = 8;
const BASE64_CHARS_MIN: usize = 16;

impl AddressKind {
    /// Classifies `value`, or its last hop if it is a list.
    pub(crate) fn classify(value: &[u8]) -> Self {
        if is_ipv4(value) {
            return Self::Address;
        }
        match last_hop(value) {
            b"" => Self::Absent,
            hop if is_address(hop) => Self::Address,
            hop if is_hash(hop) => Self::Hash,
            _ => Self::Text,
        }
    }
}

/// Returns the last element of a list such as `X-Forwarded-For`, the only element that the client
/// cannot forge.
pub(crate) fn last_hop(list: &[u8]) -> &[u8] {
    list.rsplit(|byte| *byte == b',').next().unwrap_or_default().trim_ascii()
}

/// Distinguishes a `Forwarded` header from an `X-Forwarded-For` header.
pub(super) fn hop_syntax(list: &[u8]) -> HopSyntax {
    if last_hop(list).contains(&b'=') { HopSyntax::Elements } else { HopSyntax::Addresses }
}

/// Returns whether `value` is an IP address, with or without a port.
pub(crate) fn is_address(value: &[u8]) -> bool {
    is_bare_address(value) || parse_address(value).is_some()
}

/// Returns whether `value` is an IP address without a port or brackets.
pub(crate) fn is_bare_address(value: &[u8]) -> bool {
    str::from_utf8(value).is_ok_and(|text| text.parse::<std::net::IpAddr>().is_ok())
}

/// Recognizes a dotted quad without leading zeros. Nearly every line has one, and the standard
/// library's parser is much slower.
fn is_ipv4(value: &[u8]) -> bool {
    let mut dots = 0;
    let mut number = None;
    for byte in value {
        number = match (*byte, number) {
            (b'.', Some(..=255)) => {
                dots += 1;
                None
            }
            // Another digit cannot follow a leading zero, and would take 26 or more past 255.
            (b'0'..=b'9', None | Some(1..=25)) => {
                Some(number.unwrap_or(0) * 10 + u32::from(byte - b'0'))
            }
            _ => return false,
        };
    }
    dots == 3 && matches!(number, Some(..=255))
}

/// Returns whether `value` looks like a digest in base64 or hex. A hex digest may follow a label
/// such as `sha256:` or `ip_`.
fn is_hash(value: &[u8]) -> bool {
    let digits = value.rsplit(|byte| b":_-".contains(byte)).next().unwrap_or_default();
    let is_hex = digits.len() >= HEX_CHARS_MIN && digits.iter().all(u8::is_ascii_hexdigit);
    let is_base64 = value.len() >= BASE64_CHARS_MIN
        && value.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+/=-_".contains(byte))
        && value.iter().any(u8::is_ascii_uppercase);
    is_hex || is_base64
}

pub(crate) fn is_status(value: &[u8]) -> bool {
    matches!(value, [b'1'..=b'5', b'0'..=b'9', b'0'..=b'9'])
}

/// Returns whether `value` is what a gateway logs if it sent no response.
pub(crate) fn is_status_placeholder(value: &[u8]) -> bool {
    matches!(value, b"" | b"-" | b"0" | b"000" | b"-1")
}

/// Returns the method and target of a request line such as `GET /a HTTP/1.1`.
pub(crate) fn split_request(line: &[u8]) -> Option<[&[u8]; 2]> {
    let (method, rest) = split_word(line);
    // AWS API Gateway logs the method, and then a route that starts with a method too.
    let (target, version) = match split_word(rest) {
        (word, rest) if word == method || word == b"ANY" => split_word(rest),
        words => words,
    };
    let target = if let [b'"', quoted @ .., b'"'] = target { quoted } else { target };

    let may_lack_slash = method == b"CONNECT" || version.starts_with(b"HTTP/");
    let has_target = target.contains(&b'/') || (may_lack_slash && !target.is_empty());
    (is_method(method) && has_target).then_some([method, target])
}

fn split_word(text: &[u8]) -> (&[u8], &[u8]) {
    let (word, rest) = text.split_at(memchr::memchr(b' ', text).unwrap_or(text.len()));
    (word, rest.trim_ascii_start())
}

fn is_method(word: &[u8]) -> bool {
    word.first().is_some_and(u8::is_ascii_alphabetic)
        && word.iter().all(|byte| byte.is_ascii_alphabetic() || b"-_".contains(byte))
}

/// Returns the authority of an absolute HTTP or HTTPS URL.
pub(super) fn host_of_url(url: &[u8]) -> Option<&[u8]> {
    let rest = url.strip_prefix(b"https://").or(url.strip_prefix(b"http://"))?;
    rest.split(|byte| b"/?".contains(byte)).next()
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #[test]
        fn ipv4_is_what_the_standard_library_reads(text in "((0|7|25|255|256|01|1000|)\\.){2,4}(0|9|255|260|x|)") {
            assert_eq!(super::is_ipv4(text.as_bytes()), text.parse::<std::net::Ipv4Addr>().is_ok());
        }
    }
}
