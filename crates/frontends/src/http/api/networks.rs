//! Lists of networks, as in `10.0.0.0/8`, and whether an address is in one of them.

use std::net::IpAddr;

use tollkeeper_policy::parse_address;

/// Networks. Each is the first bits of its addresses, and how many bits vary after them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Networks(Vec<(u128, u32)>);

/// An address as a number. IPv4 addresses are mapped into IPv6, so that both can be compared.
fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

impl Networks {
    /// Reads addresses and networks, such as `::1` and `10.0.0.0/8`.
    pub(super) fn parse(texts: &[String]) -> Result<Self, String> {
        let network = |text: &String| {
            let wrong =
                || format!("`{text}` is not an address or network, write 10.0.0.1 or 10.0.0.0/8");
            let text = text.trim();
            let (address, length) = match text.split_once('/') {
                None => (text, None),
                Some((address, length)) => (address, Some(length)),
            };
            let address = parse_address(address.as_bytes()).ok_or_else(wrong)?;
            let length_max: u32 = if address.is_ipv4() { 32 } else { 128 };
            let varying = match length {
                None => 0,
                Some(length) => {
                    let length = length.parse().ok();
                    length.and_then(|length| length_max.checked_sub(length)).ok_or_else(wrong)?
                }
            };
            Ok((bits(address).checked_shr(varying).unwrap_or(0), varying))
        };
        texts.iter().map(network).collect::<Result<_, _>>().map(Self)
    }

    /// Whether an address is in one of the networks.
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        let bits = bits(address);
        self.0.iter().any(|(network, varying)| bits.checked_shr(*varying).unwrap_or(0) == *network)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_found_in_their_networks() {
        let texts = ["10.1.0.0/16", "192.168.7.9", "fd00::/8", " ::1 "].map(str::to_owned);
        let networks = Networks::parse(&texts).unwrap();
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
        let every = Networks::parse(&["0.0.0.0/0".to_owned(), "::/0".to_owned()]).unwrap();
        assert!(
            every.contains("8.8.8.8".parse().unwrap())
                && every.contains("2001::1".parse().unwrap())
        );
        assert!(!Networks::default().contains("127.0.0.1".parse().unwrap()));
        for wrong in ["", "10.0.0.0/33", "::/129", "x", "10.0.0.0/-1", "10.0.0.0/"] {
            assert!(Networks::parse(&[wrong.to_owned()]).is_err(), "{wrong}");
        }
    }
}
