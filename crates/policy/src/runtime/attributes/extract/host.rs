//! Normalizes host names.

use crate::runtime::attributes::address::{self, TEXT_BYTES};

use super::Indeterminate;

/// Appends the host to `out` in lower case, without its port or trailing dots. An IP address is
/// canonicalized, and has no brackets.
pub(crate) fn normalize(value: &[u8], out: &mut Vec<u8>) -> Result<(), Indeterminate> {
    let value = value.trim_ascii();
    if address::parse(value).is_some() {
        out.extend_from_slice(address::canonicalize(value, &mut [0; TEXT_BYTES]));
        return Ok(());
    }

    let mut name = match value.iter().rposition(|byte| *byte == b':') {
        Some(at) if value[at + 1..].iter().all(u8::is_ascii_digit) => &value[..at],
        _ => value,
    };
    while let [rest @ .., b'.'] = name {
        name = rest;
    }

    let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._".contains(byte);
    if name.starts_with(b"[") && address::parse(name).is_some() {
        out.extend_from_slice(address::canonicalize(name, &mut [0; TEXT_BYTES]));
    } else if !name.is_empty() && name.iter().all(is_in_name) {
        out.extend(name.iter().map(u8::to_ascii_lowercase));
    } else {
        return Err(Indeterminate::Malformed);
    }
    Ok(())
}
