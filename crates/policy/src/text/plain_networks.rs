//! Warns about IP networks in an API with plain keys.
//!
//! Plain keys compare values as strings, as envoyproxy/ratelimit does, so `192.0.2.0/24` matches no
//! address. The exceptions are the keys whose value Envoy never sends as a bare address.

use core::net::{IpAddr, Ipv4Addr};

use super::code::ErrorCode;
use super::comparison::Comparison;
use super::error::Errors;
use super::tree::Text;

/// The descriptor keys whose value is a constant from Envoy's configuration, or a network as text.
const NOT_ADDRESSES: [&str; 7] = [
    "masked_remote_address",
    "remote_address_match",
    "generic_key",
    "header_match",
    "query_match",
    "source_cluster",
    "destination_cluster",
];

/// The help text abbreviates a longer list of patterns.
const SHOWN_PATTERNS_MAX: u32 = 4;

pub(super) fn check_condition(all: &[(Text, Vec<Comparison>)], errors: &mut Errors) {
    let texts = || {
        all.iter().flat_map(|(key, values)| {
            values.iter().filter_map(Comparison::as_text).map(move |value| (&key.value, value))
        })
    };
    // A key such as `entry_1` can stand for any key of the descriptor.
    let names_such_key = texts().any(|(_, value)| is_never_address(&value.value));

    for (key, value) in texts() {
        let may_match = is_never_address(key) || (names_such_key && key.starts_with("entry_"));
        if !may_match && let Some(help) = network_help(key, &value.value) {
            let message = format!(
                "`{}` is a network, but plain keys are compared as strings, so no address matches",
                value.value
            );
            errors.warn(ErrorCode::NoMatch, value.span, message, help);
        }
    }
}

/// Returns whether `text` names a descriptor key whose value is never a bare address. A network then
/// matches as written.
pub fn is_never_address(text: &str) -> bool {
    NOT_ADDRESSES.iter().any(|key| text.contains(key))
}

/// Returns how a condition can match the addresses of `network`, or `None` if it is not a network.
pub fn network_help(key: &str, network: &str) -> Option<String> {
    let (address, bits) = network.split_once('/')?;
    let bits: u32 = bits.parse().ok()?;
    let patterns = match address.parse().ok()? {
        IpAddr::V4(address) => Some(ipv4_patterns(address, bits)?),
        IpAddr::V6(address) => ipv6_pattern(&address.segments(), bits),
    };

    let patterns = patterns.unwrap_or_else(|| "{ regex = '…' }".to_owned());
    Some(format!("match the text of the addresses: `{key} = {patterns}`"))
}

/// Splits the network at the next octet boundary, and returns a pattern for each part.
fn ipv4_patterns(address: Ipv4Addr, bits: u32) -> Option<String> {
    let mask = u32::MAX.checked_shl(Ipv4Addr::BITS.checked_sub(bits)?).unwrap_or(0);
    let octets = bits.div_ceil(8).max(1);
    let count = 1 << (octets * 8 - bits);
    let pattern = |index: u32| {
        let first = (address.to_bits() & mask) + (index << (Ipv4Addr::BITS - octets * 8));
        let mut parts = first.to_be_bytes().map(|octet| octet.to_string()).to_vec();
        if (octets as usize) < parts.len() {
            parts.splice(octets as usize.., ["*".to_owned()]);
        }
        format!("\"{}\"", parts.join("."))
    };

    Some(match count {
        _ if bits == 0 => "\"*.*\"".to_owned(),
        1 => pattern(0),
        2..=SHOWN_PATTERNS_MAX => {
            format!("[{}]", (0..count).map(pattern).collect::<Vec<_>>().join(", "))
        }
        _ => format!("[{}, {}, …, {}]", pattern(0), pattern(1), pattern(count - 1)),
    })
}

/// Returns `None` unless all addresses of the network begin with the same text. A group of zeros
/// may be written as `::`.
fn ipv6_pattern(groups: &[u16; 8], bits: u32) -> Option<String> {
    let prefix = groups[..7].get(..bits as usize / 16).filter(|_| bits.is_multiple_of(16))?;
    let text: Vec<String> = prefix.iter().map(|group| format!("{group:x}")).collect();
    (bits > 0 && !prefix.contains(&0)).then(|| format!("\"{}:*\"", text.join(":")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_covers_exactly_the_network() {
        for (network, patterns) in [
            ("192.0.2.0/24", r#""192.0.2.*""#),
            ("192.0.2.9/24", r#""192.0.2.*""#),
            ("10.0.0.0/8", r#""10.*""#),
            ("192.0.2.9/32", r#""192.0.2.9""#),
            ("0.0.0.0/0", r#""*.*""#),
            ("192.0.2.0/23", r#"["192.0.2.*", "192.0.3.*"]"#),
            ("192.0.2.8/31", r#"["192.0.2.8", "192.0.2.9"]"#),
            ("172.16.0.0/12", r#"["172.16.*", "172.17.*", …, "172.31.*"]"#),
            ("2001:DB8::/32", r#""2001:db8:*""#),
            ("2001:db8::/48", "{ regex = '…' }"),
            ("fc00::/7", "{ regex = '…' }"),
        ] {
            let help = network_help("k", network).unwrap();
            assert!(help.ends_with(&format!("`k = {patterns}`")), "{network}: {help}");
        }
        for text in ["192.0.2.9", "1/2", "text/html", "192.0.2.0/33"] {
            assert_eq!(network_help("k", text), None, "{text}");
        }
    }
}
