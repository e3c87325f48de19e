//! Parses and canonicalizes IP addresses, so that every spelling of an address gets the same
//! counter.

use core::fmt::{self, Write};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The maximum length of an address as `encode_key` writes it.
pub(crate) const KEY_BYTES: usize = 17;

/// The attribute that holds the client's address.
pub(crate) const IP: &str = "ip";

/// The value of `ip` if a frontend cannot determine the client's address. It is never valid in a
/// key.
pub const UNKNOWN_ADDRESS: &[u8] = b"(not an address)";

/// The maximum length of an address in canonical text form.
pub(crate) const TEXT_BYTES: usize = 39;

pub(crate) const IPV4_BITS: u8 = 32;

const IPV6_BITS: u8 = 128;

/// The well-known NAT64 prefix, `64:ff9b::/96` (RFC 6052).
const NAT64_PREFIX: [u8; 12] = [0, 0x64, 0xff, 0x9b, 0, 0, 0, 0, 0, 0, 0, 0];

/// Parses an address, and converts IPv4-mapped and NAT64 addresses to IPv4.
pub(crate) fn parse(value: &[u8]) -> Option<IpAddr> {
    parse_address(value).map(unwrap_ipv4)
}

/// Parses an address, ignoring surrounding whitespace, brackets, a zone and a port.
pub fn parse_address(value: &[u8]) -> Option<IpAddr> {
    let text = core::str::from_utf8(value.trim_ascii()).ok()?;
    if let Some(address) = parse_without_port(text) {
        return Some(address);
    }

    let (host, port) = text.rsplit_once(':')?;
    let is_port = !port.starts_with('+') && port.parse::<u16>().is_ok();
    parse_without_port(host).filter(|_| is_port)
}

fn parse_without_port(text: &str) -> Option<IpAddr> {
    let inner = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    match inner.split_once('%') {
        Some((address, zone)) if is_zone(zone) => address.parse().ok(),
        _ => inner.parse().ok(),
    }
}

/// Returns whether `text` can be an IPv6 zone, such as `eth0` in `fe80::1%eth0`.
fn is_zone(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic() && !b",[]".contains(&byte))
}

/// Returns the canonical text of an address (RFC 5952), or `value` unchanged if it is not an
/// address.
#[inline]
pub(crate) fn canonicalize<'a>(value: &'a [u8], out: &'a mut [u8; TEXT_BYTES]) -> &'a [u8] {
    // A value of digits and dots is either canonical IPv4 already, or not an address.
    if value.iter().all(|byte| (b'.'..=b'9').contains(byte)) {
        value
    } else {
        write_canonical(value, out)
    }
}

#[inline(never)]
fn write_canonical<'a>(value: &'a [u8], out: &'a mut [u8; TEXT_BYTES]) -> &'a [u8] {
    let mut rest = SliceWriter(out);
    if parse(value).is_none_or(|address| write!(rest, "{address}").is_err()) {
        return value;
    }
    let length = TEXT_BYTES - rest.0.len();
    &out[..length]
}

/// The unwritten remainder of a buffer.
struct SliceWriter<'a>(&'a mut [u8]);

impl Write for SliceWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.split_off_mut(..text.len()).ok_or(fmt::Error)?.copy_from_slice(text.as_bytes());
        Ok(())
    }
}

fn unwrap_ipv4(address: IpAddr) -> IpAddr {
    let IpAddr::V6(v6) = address else { return address };
    if let Some(v4) = v6.to_ipv4_mapped() {
        return IpAddr::V4(v4);
    }

    let [prefix @ .., a, b, c, d] = v6.octets();
    if prefix == NAT64_PREFIX { Ipv4Addr::new(a, b, c, d).into() } else { address }
}

/// The prefix lengths by which addresses are grouped into keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyBits {
    pub(crate) v4: u8,
    pub(crate) v6: u8,
}

/// Encodes an address for a key: the IP version as one byte, then the masked address.
pub(crate) fn encode_key(address: IpAddr, bits: KeyBits, out: &mut [u8; KEY_BYTES]) -> &[u8] {
    match address {
        IpAddr::V4(v4) => {
            out[0] = 4;
            out[1..5].copy_from_slice(&masked_v4(v4, bits.v4).to_be_bytes());
            &out[..5]
        }
        IpAddr::V6(v6) => {
            out[0] = 6;
            out[1..].copy_from_slice(&masked_v6(v6, bits.v6).to_be_bytes());
            &out[..]
        }
    }
}

/// Formats the network that `address` is keyed by, or the bare address if the key uses all its
/// bits.
pub(crate) fn network_text(address: IpAddr, bits: KeyBits) -> String {
    match address {
        IpAddr::V4(v4) if bits.v4 < IPV4_BITS => {
            format!("{}/{}", Ipv4Addr::from(masked_v4(v4, bits.v4)), bits.v4)
        }
        IpAddr::V6(v6) if bits.v6 < IPV6_BITS => {
            format!("{}/{}", Ipv6Addr::from(masked_v6(v6, bits.v6)), bits.v6)
        }
        _ => address.to_string(),
    }
}

fn masked_v4(address: Ipv4Addr, prefix: u8) -> u32 {
    let mask = u32::MAX.checked_shl(32 - u32::from(prefix.min(32))).unwrap_or(0);
    u32::from(address) & mask
}

fn masked_v6(address: Ipv6Addr, prefix: u8) -> u128 {
    let mask = u128::MAX.checked_shl(128 - u32::from(prefix.min(128))).unwrap_or(0);
    u128::from(address) & mask
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IpNetwork {
    pub(crate) address: IpAddr,
    pub(crate) prefix: u8,
}

impl IpNetwork {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/')?;

        let address: IpAddr = address.parse().ok()?;
        let prefix: u8 = prefix.parse().ok()?;
        let bits = if address.is_ipv4() { IPV4_BITS } else { IPV6_BITS };
        (prefix <= bits).then_some(Self { address, prefix })
    }

    /// Returns whether `value` is an address in this network, or the network itself.
    pub(crate) fn matches(&self, value: &[u8]) -> bool {
        match (parse(value), self.address) {
            (Some(IpAddr::V4(found)), IpAddr::V4(net)) => {
                masked_v4(found, self.prefix) == masked_v4(net, self.prefix)
            }
            (Some(IpAddr::V6(found)), IpAddr::V6(net)) => {
                masked_v6(found, self.prefix) == masked_v6(net, self.prefix)
            }
            // Envoy's `masked_remote_address` sends a network instead of an address.
            (None, _) => core::str::from_utf8(value).ok().and_then(Self::parse) == Some(*self),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_of(address: &str, v4: u8, v6: u8) -> Vec<u8> {
        let address = parse(address.as_bytes()).unwrap();
        encode_key(address, KeyBits { v4, v6 }, &mut [0; KEY_BYTES]).to_vec()
    }

    fn key(address: &str, v6: u8) -> Vec<u8> {
        key_of(address, 32, v6)
    }

    #[test]
    fn addresses_count_by_their_first_bits() {
        assert_eq!(key("2001:db8::1", 64), key("2001:DB8:0:0:ffff::9", 64));
        assert_ne!(key("2001:db8::1", 64), key("2001:db8:0:1::1", 64));
        assert_eq!(key("192.0.2.1", 64), [4, 192, 0, 2, 1]);
        assert_eq!(key_of("192.0.2.1", 24, 56), [4, 192, 0, 2, 0]);
        assert_ne!(key("192.0.2.1", 64), key("192.0.2.2", 64));
        assert_eq!(key("192.0.2.1", 64), key("::ffff:192.0.2.1", 64));
        assert_eq!(key("192.0.2.1", 64), key("64:ff9b::c000:201", 64));
        assert_ne!(key("::1", 128), key("::2", 128));
        for no_address in ["", "1.2.3", "1.2.3.4:65536", "x", "fe80::1%", "[::1", "::1%a, ::2"] {
            assert_eq!(parse(no_address.as_bytes()), None, "{no_address}");
        }
    }

    #[test]
    fn a_network_contains_its_addresses_and_no_others() {
        let everything = IpNetwork::parse("0.0.0.0/0").unwrap();
        assert!(everything.matches(b"255.1.2.3") && !everything.matches(b"::1"));
        assert!(IpNetwork::parse("::/0").unwrap().matches(b"::1"));
        for no_net in ["10.0.0.0", "10.0.0.0/33", "::/129", "a/b", "1/2"] {
            assert_eq!(IpNetwork::parse(no_net), None, "{no_net}");
        }
    }
}
