//! Extracts bearer tokens (RFC 6750) and JWT claims (RFC 7519) from `Authorization` headers. Tokens
//! are not verified.

use alloc::borrow::Cow;

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::de::IgnoredAny;

use crate::maxima::KEY_VALUE_BYTES_MAX;

use super::{Indeterminate, ValueSink, Visibility, trim_padding};

const TOKEN_BYTES_MAX: usize = KEY_VALUE_BYTES_MAX;

/// Above this, `f64` cannot represent every integer.
const EXACT_INTEGERS_END: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;

/// A decoder that is as lenient as the gateways that verify tokens.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// Returns the bearer token in `Authorization` headers, which may be joined with `,`.
pub(crate) fn find_bearer(headers: &[u8]) -> Result<Option<&[u8]>, Indeterminate> {
    let Some(header) = each_header(headers).find(|header| may_be_bearer(header)) else {
        return Ok(None);
    };

    let token =
        parse_bearer(header).filter(|token| is_plain(token)).ok_or(Indeterminate::Ambiguous)?;
    if all_have_token(headers, token) { Ok(Some(token)) } else { Err(Indeterminate::Ambiguous) }
}

fn each_header(headers: &[u8]) -> impl Iterator<Item = &[u8]> {
    headers.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

fn all_have_token(headers: &[u8], token: &[u8]) -> bool {
    each_header(headers).all(|header| parse_bearer(header) == Some(token))
}

/// Returns whether all servers read `token` the same way. They differ in how they handle spaces,
/// padding and quotes.
fn is_plain(token: &[u8]) -> bool {
    token.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'"')
}

/// Removes the `Bearer` scheme, if present, from a token that is given explicitly.
pub(crate) fn strip_scheme(value: &[u8]) -> Result<&[u8], Indeterminate> {
    if parse_bearer(value.trim_ascii()).is_none() {
        return Ok(value);
    }
    Ok(find_bearer(value)?.unwrap_or(value))
}

/// Returns whether any server could find a bearer token in `header`.
fn may_be_bearer(header: &[u8]) -> bool {
    let parts = trim_padding(header).split_at_checked("bearer".len());
    parts.is_some_and(|(scheme, rest)| scheme.eq_ignore_ascii_case(b"bearer") && !rest.is_empty())
}

/// Finds the values of a claim in `Authorization` headers, which may be joined with `,`.
pub(crate) fn find_claim(
    headers: &[u8],
    name: &[u8],
    buffer: &mut Vec<u8>,
    found: ValueSink<'_>,
) -> Result<(), Indeterminate> {
    let Some(token) = find_jwt(headers)? else { return Ok(()) };
    let mut parts = token.split(|byte| *byte == b'.');
    let Some(payload) = parts.nth(1) else { return Err(Indeterminate::Malformed) };
    if parts.count() != 1 {
        return Err(Indeterminate::Malformed);
    }

    buffer.clear();
    let is_read = token.len() <= TOKEN_BYTES_MAX
        && !token.iter().any(u8::is_ascii_whitespace)
        && BASE64.decode_vec(payload, buffer).is_ok()
        && serde_json::from_slice::<IgnoredAny>(buffer).is_ok();
    match buffer.trim_ascii() {
        object @ [b'{', ..] if is_read => {
            find_in_object(object, name, &mut Visibility::ListEntry, found)
        }
        _ => Err(Indeterminate::Malformed),
    }
}

/// Returns the JWT, or `None` if the headers hold only other credentials, such as a password or an
/// API key.
fn find_jwt(headers: &[u8]) -> Result<Option<&[u8]>, Indeterminate> {
    match each_header(headers).filter_map(parse_bearer).find(|token| has_three_parts(token)) {
        // The gateway has verified only one of the credentials.
        Some(token) if !all_have_token(headers, token) => Err(Indeterminate::Ambiguous),
        // Some gateways accept a JWT under any scheme. `eyJ` is how its header's `{"` starts in
        // Base64.
        None if has_three_parts(headers) && headers.windows(3).any(|bytes| bytes == b"eyJ") => {
            Err(Indeterminate::Malformed)
        }
        token => Ok(token),
    }
}

fn has_three_parts(text: &[u8]) -> bool {
    text.iter().filter(|byte| **byte == b'.').count() >= 2
}

fn parse_bearer(header: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = header.split_at_checked("bearer".len())?;
    let is_bearer = scheme.eq_ignore_ascii_case(b"bearer") && token.first()?.is_ascii_whitespace();
    is_bearer.then(|| token.trim_ascii())
}

/// Finds a claim in `object`, which must be valid JSON.
///
/// A dot in `name` can be part of a member's name, or descend into a member. The recursion
/// terminates because `name` gets shorter. `entries` is the visibility of list entries. It changes
/// after the first match, because servers read only one of two members with the same name, so their
/// lists must not be merged.
fn find_in_object(
    object: &[u8],
    name: &[u8],
    entries: &mut Visibility,
    found: ValueSink<'_>,
) -> Result<(), Indeterminate> {
    let mut rest = object;
    while let Some((key, value)) = next_value(&mut rest).zip(next_value(&mut rest)) {
        match name.strip_prefix(&*unquote(key)?) {
            Some([]) => {
                emit_claim(value, core::mem::replace(entries, Visibility::AllServers), found)?
            }
            Some([b'.', inner @ ..]) if value.starts_with(b"{") => {
                find_in_object(value, inner, entries, found)?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Consumes one of `{[,:` and the value that follows it. Returns `None` at the end of the object or
/// array.
fn next_value<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let text = rest.trim_ascii_start().get(1..)?.trim_ascii_start();
    if let [] | [b'}' | b']', ..] = text {
        return None;
    }

    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let value;
    (value, *rest) = text.split_at_checked(values.byte_offset())?;
    Some(value)
}

/// Passes a claim to `found` as text, once per entry if it is a list.
fn emit_claim(
    value: &[u8],
    entries: Visibility,
    found: ValueSink<'_>,
) -> Result<(), Indeterminate> {
    if !value.starts_with(b"[") {
        return emit_scalar(value, Visibility::AllServers, found);
    }

    let mut rest = value;
    while let Some(entry) = next_value(&mut rest) {
        emit_scalar(entry, entries, found)?;
    }
    Ok(())
}

fn emit_scalar(
    value: &[u8],
    visibility: Visibility,
    found: ValueSink<'_>,
) -> Result<(), Indeterminate> {
    match value {
        b"null" => Ok(()),
        [b'{' | b'[', ..] => Err(Indeterminate::Malformed),
        [b'"', ..] => found(&unquote(value)?, visibility),
        _ => found(normalize_integer(value).as_ref().map_or(value, String::as_bytes), visibility),
    }
}

/// Converts `42.0` and `4.2e1` to `42`. Returns `None` for other numbers, which are kept as written
/// to avoid rounding.
fn normalize_integer(value: &[u8]) -> Option<String> {
    value.iter().find(|byte| b".eE".contains(byte))?;
    let number: f64 = str::from_utf8(value).ok()?.parse().ok()?;
    (number.fract() == 0.0 && number.abs() < EXACT_INTEGERS_END).then(|| number.to_string())
}

fn unquote(string: &[u8]) -> Result<Cow<'_, [u8]>, Indeterminate> {
    match string {
        [b'"', inner @ .., b'"'] if !inner.contains(&b'\\') => Ok(inner.into()),
        _ => match serde_json::from_slice::<String>(string) {
            Ok(text) => Ok(text.into_bytes().into()),
            Err(_) => Err(Indeterminate::Malformed),
        },
    }
}
