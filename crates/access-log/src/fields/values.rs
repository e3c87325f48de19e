//! Tells whether a value is what its field should have: an address, a status or a request.

use tollkeeper_policy::{HopSyntax, parse_address};

/// What a line has in the place of the client's address. The later ones prove a format better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressKind {
    Absent,
    /// Any other text, such as the name of a host.
    Text,
    /// What a program has put there to hide the address.
    Hash,
    /// An IP address.
    Address,
}

/// The fewest characters of a hash in hexadecimal, and in Base64.
const HEX_CHARS_MIN: usize = 8;
const BASE64_CHARS_MIN: usize = 16;

impl AddressKind {
    /// What a value is. Of a list, the last entry counts.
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

/// The last entry of a list such as `X-Forwarded-For`. Only that one is not the client's own word.
pub(crate) fn last_hop(list: &[u8]) -> &[u8] {
    list.rsplit(|byte| *byte == b',').next().unwrap_or_default().trim_ascii()
}

/// How the value of a forwarded header lists its addresses.
pub(super) fn hop_syntax(list: &[u8]) -> HopSyntax {
    if last_hop(list).contains(&b'=') { HopSyntax::Elements } else { HopSyntax::Addresses }
}

pub(crate) fn is_address(value: &[u8]) -> bool {
    is_bare_address(value) || parse_address(value).is_some()
}

/// Whether a value is an address without a port. That of an upstream server has one.
pub(crate) fn is_bare_address(value: &[u8]) -> bool {
    str::from_utf8(value).is_ok_and(|text| text.parse::<std::net::IpAddr>().is_ok())
}

/// Whether a value is an IPv4 address in its usual spelling. Nearly every line has one, and the
/// standard library takes much longer to tell.
fn is_ipv4(value: &[u8]) -> bool {
    let mut dots = 0;
    let mut number = None;
    for byte in value {
        number = match (*byte, number) {
            (b'.', Some(..=255)) => {
                dots += 1;
                None
            }
            // No digit may follow a leading zero, and one after 26 or more would exceed 255.
            (b'0'..=b'9', None | Some(1..=25)) => {
                Some(number.unwrap_or(0) * 10 + u32::from(byte - b'0'))
            }
            _ => return false,
        };
    }
    dots == 3 && matches!(number, Some(..=255))
}

fn is_hash(value: &[u8]) -> bool {
    // It may follow a label, as in `sha256:` or `ip_`.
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

/// Whether a value is what servers log in place of a status if they have sent none.
pub(crate) fn is_status_placeholder(value: &[u8]) -> bool {
    matches!(value, b"" | b"-" | b"0" | b"000" | b"-1")
}

/// The method and the target in `GET /path HTTP/1.1`.
pub(crate) fn split_request(line: &[u8]) -> Option<[&[u8]; 2]> {
    let (method, rest) = split_word(line);
    // AWS API Gateway writes the method, and then a route that has one too.
    let (target, version) = match split_word(rest) {
        (word, rest) if word == method || word == b"ANY" => split_word(rest),
        words => words,
    };
    let target = if let [b'"', quoted @ .., b'"'] = target { quoted } else { target };

    let may_lack_slash = method == b"CONNECT" || version.starts_with(b"HTTP/");
    let has_target = target.contains(&b'/') || (may_lack_slash && !target.is_empty());
    (is_method(method) && has_target).then_some([method, target])
}

/// The first word of a text, and the text from its second word on.
fn split_word(text: &[u8]) -> (&[u8], &[u8]) {
    let (word, rest) = text.split_at(memchr::memchr(b' ', text).unwrap_or(text.len()));
    (word, rest.trim_ascii_start())
}

fn is_method(word: &[u8]) -> bool {
    word.first().is_some_and(u8::is_ascii_alphabetic)
        && word.iter().all(|byte| byte.is_ascii_alphabetic() || b"-_".contains(byte))
}

/// The host in `https://host/path`.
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
