//! Finds a client's address behind trusted proxies, from `X-Forwarded-For` or `Forwarded`.
//!
//! Each proxy appends the address of its peer, but the client can forge all earlier entries. The
//! headers are therefore read from the right, and only as far as the first address that is not a
//! trusted proxy. The server and log replays share this code, so they identify the same client.

use core::net::IpAddr;
use core::str::FromStr;

use crate::runtime::address::parse_address;

/// An address or a network, such as `::1` or `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProxyNetwork {
    /// The network's address, shifted right by `host_bits`.
    prefix: u128,
    host_bits: u32,
}

#[derive(Debug, thiserror::Error)]
#[error("`{0}` is not an address or network, write 10.0.0.1 or 10.0.0.0/8")]
pub struct ProxyNetworkError(String);

/// The proxies whose forwarding headers are believed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustedProxies(pub Vec<ProxyNetwork>);

/// How a header lists the addresses that a request has passed through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HopSyntax {
    /// `X-Forwarded-For: 192.0.2.1, 10.0.0.1`.
    Addresses,
    /// `Forwarded: for=192.0.2.1, for=10.0.0.1`, from RFC 7239.
    Elements,
}

impl FromStr for ProxyNetwork {
    type Err = ProxyNetworkError;

    fn from_str(text: &str) -> Result<Self, ProxyNetworkError> {
        Self::parse(text.trim()).ok_or_else(|| ProxyNetworkError(text.to_owned()))
    }
}

impl ProxyNetwork {
    fn parse(text: &str) -> Option<Self> {
        let (address, length) = match text.split_once('/') {
            None => (text, None),
            Some((address, length)) => (address, Some(length.parse().ok()?)),
        };
        let address = parse_address(address.as_bytes())?;

        let length_max: u32 = if address.is_ipv4() { 32 } else { 128 };
        let host_bits = length_max.checked_sub(length.unwrap_or(length_max))?;
        Some(Self { prefix: prefix(address, host_bits), host_bits })
    }
}

impl TrustedProxies {
    pub fn parse(texts: &[String]) -> Result<Self, ProxyNetworkError> {
        texts.iter().map(|text| text.parse()).collect::<Result<_, _>>().map(Self)
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| prefix(address, network.host_bits) == network.prefix)
    }

    /// Returns the client of a request from the trusted `proxy`: the nearest untrusted
    /// [hop](HopSyntax::hops), or the farthest hop if all are trusted. Returns `None` on reaching a
    /// malformed hop.
    pub fn client(
        &self,
        proxy: IpAddr,
        hops: impl Iterator<Item = Option<IpAddr>>,
    ) -> Option<IpAddr> {
        let mut client = proxy;
        for hop in hops {
            client = hop?;
            if !self.contains(client) {
                break;
            }
        }
        Some(client)
    }
}

impl HopSyntax {
    /// Returns the addresses in one header line, last first. A malformed hop is `None`.
    pub fn hops(self, line: &[u8]) -> impl Iterator<Item = Option<IpAddr>> {
        rsplit_unquoted(line, b',').map(move |hop| match self {
            Self::Addresses => parse_address(hop),
            Self::Elements => address_in_element(hop),
        })
    }
}

/// Shifts out the host bits. IPv4 is mapped into IPv6 first, so that the two are comparable.
fn prefix(address: IpAddr, host_bits: u32) -> u128 {
    let bits = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    };
    bits.checked_shr(host_bits).unwrap_or(0)
}

/// Returns the address in an element of `Forwarded` (RFC 7239), which must have exactly one `for`.
fn address_in_element(element: &[u8]) -> Option<IpAddr> {
    let mut nodes = rsplit_unquoted(element, b';').filter_map(|pair| {
        let (name, node) = pair.trim_ascii().split_at_checked("for=".len())?;
        name.eq_ignore_ascii_case(b"for=").then_some(node)
    });
    let node = nodes.next()?;
    if nodes.next().is_some() {
        return None;
    }

    let node = core::str::from_utf8(node).ok()?.trim_matches('"');
    // A proxy may replace the port with an obfuscated identifier that starts with `_`.
    parse_address(node.split(":_").next()?.as_bytes())
}

/// Splits `text` from the right, ignoring separators inside quoted strings. In this direction, a
/// client's unclosed quote cannot swallow what proxies have appended.
fn rsplit_unquoted(text: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(text);
    core::iter::from_fn(move || {
        let text = rest?;
        let mut is_quoted = false;
        let at = (0..text.len()).rev().find(|&at| {
            is_quoted ^= text[at] == b'"' && !(is_quoted && text[..at].ends_with(b"\\"));
            text[at] == separator && !is_quoted
        });

        rest = at.map(|at| &text[..at]);
        Some(&text[at.map_or(0, |at| at + 1)..])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_found_in_their_networks() {
        let texts = ["10.1.0.0/16", "192.168.7.9", "fd00::/8", " ::1 "].map(str::to_owned);
        let networks = TrustedProxies::parse(&texts).unwrap();
        for (address, expected) in [
            ("10.1.255.255", true),
            ("::ffff:10.1.2.3", true),
            ("10.2.0.0", false),
            ("192.168.7.9", true),
            ("192.168.7.8", false),
            ("fdff::1", true),
            ("fe00::1", false),
            ("::1", true),
            ("127.0.0.1", false),
        ] {
            assert_eq!(networks.contains(address.parse().unwrap()), expected, "{address}");
        }
        let every = TrustedProxies::parse(&["0.0.0.0/0".to_owned(), "::/0".to_owned()]).unwrap();
        assert!(
            every.contains("8.8.8.8".parse().unwrap())
                && every.contains("2001::1".parse().unwrap())
        );
        assert!(!TrustedProxies::default().contains("127.0.0.1".parse().unwrap()));
        for wrong in ["", "10.0.0.0/33", "::/129", "x", "10.0.0.0/-1", "10.0.0.0/"] {
            assert!(TrustedProxies::parse(&[wrong.to_owned()]).is_err(), "{wrong}");
        }
    }
}
