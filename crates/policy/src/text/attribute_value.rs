//! Detects attribute values in a policy that no request could match.
//!
//! Addresses and paths are normalized before they are compared. A value in another spelling would
//! never match, and would silently disable its limit or rule.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::code::ErrorCode;
use super::error::{Errors, TextProblem};
use super::route::{check_method, check_path, check_trimmed};
use super::tree::Text;

/// Reports an error if `value` can never match, and warns about an address glob that is not in
/// canonical form.
pub(crate) fn report_if_invalid(attribute: &str, value: &Text, errors: &mut Errors) {
    if let Err(problem) = check(attribute, &value.value) {
        errors.push_problem(ErrorCode::NoMatch, value.span, problem);
    } else if attribute == "ip" && is_noncanonical_glob(&value.value) {
        let message = format!("`{}` does not match addresses in their canonical form", value.value);
        let help = "write a network, such as `2001:db8::/32` or `10.0.0.0/8`";
        errors.warn(ErrorCode::NoMatch, value.span, message, help);
    }
}

/// Returns whether `value` is a glob that contains something a canonical IP address never has:
/// upper case, brackets, a zone, a leading zero or an IPv4-mapped address.
fn is_noncanonical_glob(value: &str) -> bool {
    let is_padded = |group: &str| matches!(group.as_bytes(), [b'0', next, ..] if *next != b'*');
    let has_noncanonical_char =
        value.contains(|char: char| char.is_ascii_uppercase() || "[]%".contains(char));
    let has_leading_zero = value.split([':', '.']).any(is_padded);
    let is_mapped = value.contains(':') && value.contains('.');
    value.contains('*') && (has_noncanonical_char || has_leading_zero || is_mapped)
}

/// Checks that a request could have `value` for `attribute`.
pub(crate) fn check(attribute: &str, value: &str) -> Result<(), TextProblem> {
    check_trimmed(value)?;
    let literal = || TextProblem::new(format!("`{value}` is matched literally"));
    if value.starts_with('^') {
        return Err(literal()
            .with_help(format!("in a condition, write `{attribute} = {{ regex = '{value}' }}`")));
    }
    if value.starts_with('!') {
        return Err(literal().with_help("use `except` or `unless` to exclude requests"));
    }

    match attribute {
        "path" => check_path(value),
        _ if value.contains('*') => Ok(()),
        "method" => check_method(value),
        _ => check_address(attribute, value),
    }
}

/// Rejects a value that looks like an IP address, network or address range, but is not an address
/// or network in canonical form. Any other value is accepted unless the attribute is `ip`.
fn check_address(attribute: &str, value: &str) -> Result<(), TextProblem> {
    if let Ok(address) = value.parse::<IpAddr>() {
        let canonical = address.to_canonical().to_string();
        return if canonical == value {
            Ok(())
        } else {
            Err(TextProblem::new(format!(
                "`{value}` is not the canonical form of the address, so no request matches it"
            ))
            .with_help(format!("write `{canonical}`")))
        };
    }

    let problem = TextProblem::new(format!("`{value}` is not an IP address or network"));
    if let Some((from, to)) = value.split_once('-')
        && let Ok(from) = from.trim().parse()
        && let Ok(to) = to.trim().parse()
    {
        return Err(problem.with_help(format!("write [{}]", networks_between(from, to))));
    }

    let is_ip = attribute == "ip";
    match value.split_once('/') {
        Some((address, length)) if is_ip || looks_like_network(address, length) => {
            check_network(address, length, problem)
        }
        _ if is_ip => Err(problem.with_help(
            "write an address such as `10.0.0.1`, a network such as `10.0.0.0/8`, or a list",
        )),
        _ => Ok(()),
    }
}

fn looks_like_network(address: &str, length: &str) -> bool {
    let is_address = match address.matches(':').count() {
        0 => address.contains('.') && address.bytes().all(|b| b.is_ascii_digit() || b == b'.'),
        1 => false,
        _ => address.bytes().all(|b| b.is_ascii_hexdigit() || b".:".contains(&b)),
    };
    is_address && length.starts_with(|c: char| c.is_ascii_digit())
}

fn check_network(address: &str, length: &str, problem: TextProblem) -> Result<(), TextProblem> {
    let parsed = address.parse::<IpAddr>().ok();
    if let Some(IpAddr::V6(address)) = parsed
        && address.to_ipv4_mapped().is_some()
    {
        return Err(TextProblem::new(format!(
            "no request can match the network `{address}/{length}`"
        ))
        .with_help("IPv4-mapped IPv6 addresses are treated as IPv4: write the IPv4 network"));
    }

    match intended_network(address, length) {
        Some((network, bits)) if parsed == Some(network) && length.parse() == Ok(bits) => Ok(()),
        Some((network, bits)) => Err(match parsed.filter(|address| *address != network) {
            Some(single) => {
                problem.with_help(format!("write `{network}/{bits}`, or `{single}` alone"))
            }
            None => problem.with_help(format!("write `{network}/{bits}`")),
        }),
        None => Err(problem.with_help(
            "a prefix length is at most 32 for IPv4 and 128 for IPv6, as in `10.0.0.0/8` and \
             `2001:db8::/32`",
        )),
    }
}

/// Returns the network that the author probably meant. Fills in missing octets, converts a netmask
/// to a prefix length, and clears the host bits.
fn intended_network(address: &str, length: &str) -> Option<(IpAddr, u32)> {
    let bits = length.parse().ok().or_else(|| prefix_length_of(length))?;
    let missing_octets = 3_usize.saturating_sub(address.matches('.').count());
    let completed = format!("{address}{}", ".0".repeat(missing_octets));

    Some(match address.parse().or_else(|_| completed.parse()).ok()? {
        IpAddr::V4(address) => {
            let mask = u32::MAX.checked_shl(Ipv4Addr::BITS.checked_sub(bits)?).unwrap_or(0);
            (Ipv4Addr::from_bits(address.to_bits() & mask).into(), bits)
        }
        IpAddr::V6(address) => {
            let mask = u128::MAX.checked_shl(Ipv6Addr::BITS.checked_sub(bits)?).unwrap_or(0);
            (Ipv6Addr::from_bits(address.to_bits() & mask).into(), bits)
        }
    })
}

/// Converts a netmask such as `255.255.0.0` to a prefix length.
fn prefix_length_of(mask: &str) -> Option<u32> {
    let mask = mask.parse::<Ipv4Addr>().ok()?.to_bits();
    let bits = mask.leading_ones();
    (bits > 0 && bits + mask.trailing_zeros() == Ipv4Addr::BITS).then_some(bits)
}

/// Formats the CIDR blocks that exactly cover an inclusive range of addresses.
fn networks_between(from: Ipv4Addr, to: Ipv4Addr) -> String {
    let mut next = u64::from(from.to_bits());
    let end = u64::from(to.to_bits()) + 1;
    let mut networks = Vec::new();
    while next < end {
        // Take the largest aligned block that fits in the rest of the range.
        let host_bits = next.trailing_zeros().min((end - next).ilog2());
        networks.push(format!(
            "\"{}/{}\"",
            Ipv4Addr::from_bits(next as u32),
            Ipv4Addr::BITS - host_bits
        ));
        next += 1 << host_bits;
    }
    networks.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: these values loaded without complaint and matched nothing.
    #[test]
    fn a_value_that_can_never_match_is_refused_with_the_right_one() {
        for (attribute, value, help) in [
            ("ip", "10.0.0.0/33", "`10.0.0.0/8`"),
            ("ip", "10.0.0/24", "`10.0.0.0/24`"),
            ("ip", "10/8", "`10.0.0.0/8`"),
            ("ip", "10.0.0.0/255.0.0.0", "`10.0.0.0/8`"),
            ("ip", "10.0.0.0/0.0.0.255", "32 for IPv4 and 128 for IPv6"),
            ("ip", "10.0.0.5/24", "`10.0.0.0/24`, or `10.0.0.5` alone"),
            ("ip", "10.0.0.0/8 ", "`10.0.0.0/8`"),
            (
                "ip",
                "10.0.0.1-10.0.0.9",
                r#"["10.0.0.1/32", "10.0.0.2/31", "10.0.0.4/30", "10.0.0.8/31"]"#,
            ),
            ("ip", "0.0.0.0 - 255.255.255.255", r#"["0.0.0.0/0"]"#),
            ("ip", "10.0.0.1, 10.0.0.2", "or a list"),
            ("ip", "10.0.0", "`10.0.0.1`"),
            ("ip", "localhost", "`10.0.0.1`"),
            ("ip", "2001:DB8:0::1", "`2001:db8::1`"),
            ("ip", "2001:db8::1/32", "`2001:db8::/32`"),
            ("ip", "2001:db8/32", "`2001:db8::/32`"),
            ("ip", "::ffff:10.0.0.0/104", "the IPv4 network"),
            ("client_address", "10.0.0/24", "`10.0.0.0/24`"),
            ("client_address", "10.0.0.1-10.0.0.2", "10.0.0.2/32"),
            ("region", "eu ", "`eu`"),
            ("agent", "^curl", "`agent = { regex = '^curl' }`"),
            ("auth", "!session", "`except`"),
            ("method", "post", "`POST`"),
            ("path", "/users/:id", "`route = \"/users/:id\"`"),
            ("path", "/users/{id}", "`route = \"/users/:id\"`"),
            ("path", "/users/", "`/users`"),
            ("path", "users/*", "`/users/*`"),
            ("path", "*%2f*", "`*%2F*`"),
        ] {
            let found = check(attribute, value).unwrap_err();
            assert!(found.help.as_ref().unwrap().contains(help), "{value}: {found:?}");
        }
    }

    #[test]
    fn a_value_that_may_match_is_fine() {
        for (attribute, value) in [
            ("ip", "10.0.0.1"),
            ("ip", "10.0.*"),
            ("ip", "unix:*"),
            ("ip", "0.0.0.0/0"),
            ("ip", "2001:DB8::/32"),
            ("ip", "::/0"),
            ("version", "120.0.6099.109"),
            ("ratio", "1/2"),
            ("media", "text/html"),
            ("agent", "a-b"),
            ("auth", ""),
            ("method", "P*"),
            ("method", "HEAD"),
            ("method", "PROPFIND"),
            ("path", "*"),
            ("path", "/v1/images.*"),
            ("path", "*%2F*"),
        ] {
            assert_eq!(check(attribute, value), Ok(()), "{attribute} {value}");
        }
    }
}
