//! Finds a named value in a query string or a `Cookie` header.

use super::{Indeterminate, ValueSink, Visibility, trim_padding};

#[derive(Clone, Copy, PartialEq, Eq)]
enum PlusDecoding {
    Space,
    Literal,
}

/// Finds the values of a query parameter in a request target, which is a path or a URL.
pub(crate) fn find_in_target(
    target: &[u8],
    name: &[u8],
    buffer: &mut Vec<u8>,
    found: ValueSink<'_>,
) -> Result<(), Indeterminate> {
    let Some(at) = target.iter().position(|byte| b"?#".contains(byte)) else { return Ok(()) };
    match target[at..].iter().position(|byte| *byte == b'?') {
        Some(0) => find_in_query(&target[at + 1..], name, buffer, found),
        // The `?` follows a `#`. A target cannot have a fragment, so some servers treat the `#` as
        // part of the path, and do see this query.
        Some(more) => {
            let found: ValueSink<'_> = &mut |value, _| found(value, Visibility::SomeServers);
            find_in_query(&target[at + more + 1..], name, buffer, found)
        }
        None => Ok(()),
    }
}

pub(crate) fn find_in_query(
    query: &[u8],
    name: &[u8],
    buffer: &mut Vec<u8>,
    found: ValueSink<'_>,
) -> Result<(), Indeterminate> {
    let mut is_in_fragment = false;
    for pair in query.split(|byte| *byte == b'&') {
        is_in_fragment |= pair.contains(&b'#');
        // Servers disagree on whether `;` ends a pair, and whether `#` ends the query.
        let is_sure = !is_in_fragment && !pair.contains(&b';');

        for part in pair.split(|byte| b";#".contains(byte)) {
            let (key, value) = split_pair(part);
            let Some(visibility) = match_name(key, name, PlusDecoding::Space, buffer) else {
                continue;
            };
            if !is_sure {
                return Err(Indeterminate::Ambiguous);
            }
            found(decode(value, PlusDecoding::Space, buffer), visibility)?;
        }
    }
    Ok(())
}

/// Finds the values of a cookie in `Cookie` headers, which may be joined with `;` or `,`.
pub(crate) fn find_in_cookies(
    cookies: &[u8],
    name: &[u8],
    buffer: &mut Vec<u8>,
    found: ValueSink<'_>,
) -> Result<(), Indeterminate> {
    for pair in cookies.split(|byte| *byte == b';').flat_map(split_joined) {
        let pair = pair.trim_ascii();
        let (key, value) = split_pair(pair);
        if keys_after_spaces(key, value)
            .any(|key| match_name(key, name, PlusDecoding::Literal, buffer).is_some())
        {
            return Err(Indeterminate::Ambiguous);
        }

        let Some(visibility) = match_cookie_name(key.trim_ascii(), name, buffer) else { continue };
        found(decode(cookie_value(value)?, PlusDecoding::Literal, buffer), visibility)?;
    }
    Ok(())
}

/// Returns the extra keys that a server finds if it also splits cookies at whitespace.
fn keys_after_spaces<'a>(key: &'a [u8], value: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let words = value.split(u8::is_ascii_whitespace).skip(1);
    let in_value = words.filter(|word| word.contains(&b'=')).map(|word| split_pair(word).0);
    in_value.chain(key.split(u8::is_ascii_whitespace).skip(1))
}

/// Matches like [`match_name`], but also allows for servers that trim a cookie's key.
fn match_cookie_name(key: &[u8], name: &[u8], buffer: &mut Vec<u8>) -> Option<Visibility> {
    if let Some(visibility) = match_name(key, name, PlusDecoding::Literal, buffer) {
        return Some(visibility);
    }

    let bare = trim_padding(key);
    let is_similar =
        bare.len() < key.len() && match_name(bare, name, PlusDecoding::Literal, buffer).is_some();
    is_similar.then_some(Visibility::SomeServers)
}

/// Returns a cookie's value without its quotes, provided that all servers read the same value.
fn cookie_value(text: &[u8]) -> Result<&[u8], Indeterminate> {
    match text.trim_ascii() {
        value if trim_padding(value).len() < value.len() => Err(Indeterminate::Ambiguous),
        // Some servers interpret escapes inside quotes.
        [b'"', inner @ .., b'"'] if !inner.iter().any(|byte| b"\"\\".contains(byte)) => Ok(inner),
        [b'"', ..] | [.., b'"'] => Err(Indeterminate::Ambiguous),
        value if value.iter().any(u8::is_ascii_whitespace) => Err(Indeterminate::Ambiguous),
        // The text after the comma may have been a separate header.
        value if value.contains(&b',') && !is_json(value) => Err(Indeterminate::Ambiguous),
        value => Ok(value),
    }
}

/// Splits at each comma that is followed by another cookie. Any other comma is part of a value.
fn split_joined(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(text);
    core::iter::from_fn(move || {
        let text = rest?;
        let at = (0..text.len()).find(|&at| text[at] == b',' && begins_cookie(&text[at + 1..]));
        rest = at.map(|at| &text[at + 1..]);
        Some(&text[..at.unwrap_or(text.len())])
    })
}

fn begins_cookie(text: &[u8]) -> bool {
    let end = text.iter().find(|byte| b"=,\"{".contains(byte));
    end == Some(&b'=') || text.first().is_none_or(|byte| *byte == b',')
}

fn is_json(text: &[u8]) -> bool {
    serde_json::from_slice::<serde::de::IgnoredAny>(text).is_ok()
}

fn split_pair(pair: &[u8]) -> (&[u8], &[u8]) {
    let at = pair.iter().position(|byte| *byte == b'=');
    at.map_or((pair, &[]), |at| (&pair[..at], &pair[at + 1..]))
}

/// Returns which servers read `key` as `name`, or `None` if none does.
///
/// ASP.NET ignores case. PHP drops leading spaces, ends a name at NUL, and reads `.`, a space and
/// `[` as `_`. PHP, Rack and Express read `name[]`, `name[0]` or `[name]` as `name`.
fn match_name(
    key: &[u8],
    name: &[u8],
    plus: PlusDecoding,
    buffer: &mut Vec<u8>,
) -> Option<Visibility> {
    if key == name {
        return Some(Visibility::AllServers);
    }
    let key = decode(key, plus, buffer);
    if key == name {
        return Some(Visibility::AllServers);
    }

    let loose = |byte: &u8| if b". [".contains(byte) { b'_' } else { byte.to_ascii_lowercase() };
    let begin = key.iter().position(|byte| !b" []".contains(byte))?;
    let (front, rest) = key[begin..].split_at_checked(name.len())?;
    let is_similar = front.iter().map(loose).eq(name.iter().map(loose));
    match rest.trim_ascii() {
        _ if !is_similar => None,
        [b'[', first, .., b']'] if first.is_ascii_alphabetic() => Some(Visibility::Member),
        [] | [b'[' | b']' | 0, ..] => Some(Visibility::SomeServers),
        _ => None,
    }
}

/// Percent-decodes `text`. Invalid escapes are kept literally.
fn decode<'a>(text: &'a [u8], plus: PlusDecoding, buffer: &'a mut Vec<u8>) -> &'a [u8] {
    if !text.iter().any(|byte| b"%+".contains(byte)) {
        return text;
    }

    buffer.clear();
    let digit = |at: usize| char::from(*text.get(at)?).to_digit(16);
    let mut at = 0;
    while let Some(&byte) = text.get(at) {
        let (byte, length) = match (byte, digit(at + 1), digit(at + 2)) {
            (b'%', Some(high), Some(low)) => ((high * 16 + low) as u8, 3),
            (b'+', ..) if plus == PlusDecoding::Space => (b' ', 1),
            _ => (byte, 1),
        };
        buffer.push(byte);
        at += length;
    }
    buffer
}
