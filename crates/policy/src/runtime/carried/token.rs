//! The bearer token of an `Authorization` header (RFC 6750), and its claims if it is a JWT (RFC 7519).
//! Nothing is verified here.

use alloc::borrow::Cow;

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::de::IgnoredAny;

use crate::maxima::KEY_VALUE_BYTES_MAX;

use super::{Found, Seen, Unclear, unpadded};

/// The longest token.
const TOKEN_BYTES_MAX: usize = KEY_VALUE_BYTES_MAX;

/// As lenient as the gateways that verify tokens.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// The bearer token of `Authorization` headers, which may be joined with `,`.
pub(crate) fn whole(headers: &[u8]) -> Result<Option<&[u8]>, Unclear> {
    let each = || headers.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    let Some(header) = each().find(|header| may_be_bearer(header)) else { return Ok(None) };
    // Servers cut a token at a space, or strip padding and quotes from it, each in its own way.
    let is_plain =
        |token: &&[u8]| token.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'"');
    match bearer(header).filter(is_plain) {
        Some(token) if each().all(|other| bearer(other) == Some(token)) => Ok(Some(token)),
        _ => Err(Unclear::Ambiguous),
    }
}

/// A token that somebody names, without its scheme if it has one.
pub(crate) fn without_scheme(value: &[u8]) -> Result<&[u8], Unclear> {
    Ok(bearer(value.trim_ascii()).map_or(Ok(None), |_| whole(value))?.unwrap_or(value))
}

/// Whether some server finds a bearer token in a header.
fn may_be_bearer(header: &[u8]) -> bool {
    let parts = unpadded(header).split_at_checked("bearer".len());
    parts.is_some_and(|(scheme, rest)| scheme.eq_ignore_ascii_case(b"bearer") && !rest.is_empty())
}

/// Finds the values of a claim in `Authorization` headers, which may be joined with `,`.
pub(crate) fn claim(
    headers: &[u8],
    name: &[u8],
    buffer: &mut Vec<u8>,
    found: Found<'_>,
) -> Result<(), Unclear> {
    let Some(token) = jwt(headers)? else { return Ok(()) };
    let mut parts = token.split(|byte| *byte == b'.');
    let Some(payload) = parts.nth(1) else { return Err(Unclear::Unreadable) };
    if parts.count() != 1 {
        return Err(Unclear::Unreadable);
    }
    buffer.clear();
    let is_read = token.len() <= TOKEN_BYTES_MAX
        && !token.iter().any(u8::is_ascii_whitespace)
        && BASE64.decode_vec(payload, buffer).is_ok()
        && serde_json::from_slice::<IgnoredAny>(buffer).is_ok();
    match buffer.trim_ascii() {
        object @ [b'{', ..] if is_read => in_object(object, name, &mut Seen::InList, found),
        _ => Err(Unclear::Unreadable),
    }
}

/// The token, unless the headers have other credentials, such as a password or an API key.
fn jwt(headers: &[u8]) -> Result<Option<&[u8]>, Unclear> {
    let has_parts = |text: &[u8]| text.iter().filter(|byte| **byte == b'.').count() >= 2;
    let each = || headers.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    match each().filter_map(bearer).find(|token| has_parts(token)) {
        // The gateway has verified only one of them.
        Some(token) if each().any(|other| bearer(other) != Some(token)) => Err(Unclear::Ambiguous),
        // Some gateways find a token in any scheme. Its header begins with `{"` in Base64.
        None if has_parts(headers) && headers.windows(3).any(|bytes| bytes == b"eyJ") => {
            Err(Unclear::Unreadable)
        }
        token => Ok(token),
    }
}

fn bearer(header: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = header.split_at_checked("bearer".len())?;
    let is_bearer = scheme.eq_ignore_ascii_case(b"bearer") && token.first()?.is_ascii_whitespace();
    is_bearer.then(|| token.trim_ascii())
}

/// Finds a claim in an object, which is valid JSON. A dot in `name` is part of a member's name, or
/// leads into a member. The recursion ends because `name` gets shorter. `entries` is how the entries
/// of a list are seen: of two members with one name, servers read only one.
fn in_object(
    object: &[u8],
    name: &[u8],
    entries: &mut Seen,
    found: Found<'_>,
) -> Result<(), Unclear> {
    let mut rest = object;
    while let Some((key, value)) = next_value(&mut rest).zip(next_value(&mut rest)) {
        match name.strip_prefix(&*unquoted(key)?) {
            Some([]) => scalar(value, core::mem::replace(entries, Seen::ByAll), found)?,
            Some([b'.', inner @ ..]) if value.starts_with(b"{") => {
                in_object(value, inner, entries, found)?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Takes one of `{[,:` and the value after it from the rest of an object or a list.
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

/// Passes on a claim as text. Each entry of a list is a value.
fn scalar(value: &[u8], entries: Seen, found: Found<'_>) -> Result<(), Unclear> {
    let seen = if value.starts_with(b"[") { entries } else { Seen::ByAll };
    let mut one = |value: &[u8]| match value {
        b"null" => Ok(()),
        [b'{' | b'[', ..] => Err(Unclear::Unreadable),
        [b'"', ..] => found(&unquoted(value)?, seen),
        _ => found(whole_number(value).as_ref().map_or(value, String::as_bytes), seen),
    };
    if !value.starts_with(b"[") {
        return one(value);
    }
    let mut rest = value;
    core::iter::from_fn(|| next_value(&mut rest)).try_for_each(one)
}

/// `42` for `42.0` and `4.2e1`. Other numbers stay as they are written, so that none is rounded.
fn whole_number(value: &[u8]) -> Option<String> {
    value.iter().find(|byte| b".eE".contains(byte))?;
    let number: f64 = str::from_utf8(value).ok()?.parse().ok()?;
    (number.fract() == 0.0 && number.abs() < (1u64 << 53) as f64).then(|| number.to_string())
}

fn unquoted(string: &[u8]) -> Result<Cow<'_, [u8]>, Unclear> {
    match string {
        [b'"', inner @ .., b'"'] if !inner.contains(&b'\\') => Ok(inner.into()),
        _ => match serde_json::from_slice::<String>(string) {
            Ok(text) => Ok(text.into_bytes().into()),
            Err(_) => Err(Unclear::Unreadable),
        },
    }
}
