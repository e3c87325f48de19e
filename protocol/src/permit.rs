//! Permits, which represent the units that a request holds on `concurrent` limits.

use core::fmt;
use core::str::FromStr;

const ID_DIGITS: usize = 32;

/// A permit granted by an allowed check. Its units are held until it is released or its lease
/// expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Permit {
    /// The id with which to release or renew the permit. One id covers all of the check's
    /// `concurrent` limits.
    pub id: PermitId,
    /// The time from the decision until the permit expires. If the permit covers several limits,
    /// this is the shortest of their leases.
    pub expires_nanos: u64,
}

/// An opaque, unguessable permit id, valid on any connection to any node.
///
/// The text form is 32 hex digits, in byte order. Parsing accepts upper and lower case.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PermitId(pub [u8; 16]);

impl fmt::Display for PermitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for PermitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PermitId({self})")
    }
}

impl FromStr for PermitId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        // Check the digits first, because `from_str_radix` also accepts a sign.
        let digits = text.bytes().filter(u8::is_ascii_hexdigit).count();
        if digits != ID_DIGITS || text.len() != ID_DIGITS {
            return Err(ParseIdError { bytes: text.len(), digits });
        }
        let number = u128::from_str_radix(text, 16);
        let number = number.map_err(|_| ParseIdError { bytes: text.len(), digits })?;
        Ok(Self(number.to_be_bytes()))
    }
}

/// The error returned when the text of a permit or reservation id is not exactly 32 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParseIdError {
    /// The length of the text.
    pub bytes: usize,
    /// The number of hex digits in the text.
    pub digits: usize,
}

impl fmt::Display for ParseIdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bytes, digits } = self;
        write!(f, "an id must have 32 hex digits, but this has {digits} in {bytes} bytes")
    }
}

impl core::error::Error for ParseIdError {}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn a_printed_id_can_be_parsed() {
        let id = PermitId(core::array::from_fn(|at| at as u8 * 17));
        assert_eq!(id.to_string(), "00112233445566778899aabbccddeeff");
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(id.to_string().to_uppercase().parse(), Ok(id));
        let zero = PermitId([0; 16]);
        assert_eq!(zero.to_string().parse(), Ok(zero));
    }

    #[test]
    fn only_32_hex_digits_are_an_id() {
        let plus = "+0112233445566778899aabbccddeeff";
        for text in [
            "",
            "0011",
            plus,
            "00112233445566778899aabbccddeeff00",
            "é0112233445566778899aabbccddeef",
        ] {
            assert!(text.parse::<PermitId>().is_err(), "{text}");
        }
    }
}
