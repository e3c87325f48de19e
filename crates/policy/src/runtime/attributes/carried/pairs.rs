//! Queries and cookies: lists of `name=value`.

use super::{Found, Seen, Unclear, unpadded};

/// What `+` stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Plus {
    Space,
    Itself,
}

/// Finds the values of a parameter in a request's target: a path or a URL.
pub(crate) fn in_target(
    target: &[u8],
    name: &[u8],
    buffer: &mut Vec<u8>,
    found: Found<'_>,
) -> Result<(), Unclear> {
    let Some(at) = target.iter().position(|byte| b"?#".contains(byte)) else { return Ok(()) };
    match target[at..].iter().position(|byte| *byte == b'?') {
        Some(0) => in_query(&target[at + 1..], name, buffer, found),
        // A target has no fragment, so some servers take `#` for a part of the path.
        Some(more) => {
            let found: Found<'_> = &mut |value, _| found(value, Seen::BySome);
            in_query(&target[at + more + 1..], name, buffer, found)
        }
        None => Ok(()),
    }
}

/// Finds the values of a parameter in a query.
pub(crate) fn in_query(
    query: &[u8],
    name: &[u8],
    buffer: &mut Vec<u8>,
    found: Found<'_>,
) -> Result<(), Unclear> {
    let mut is_in_fragment = false;
    for pair in query.split(|byte| *byte == b'&') {
        is_in_fragment |= pair.contains(&b'#');
        // Some servers also end a pair at `;` or the query at `#`, and others do not.
        let is_sure = !is_in_fragment && !pair.contains(&b';');

        for part in pair.split(|byte| b";#".contains(byte)) {
            let (key, value) = halves(part);
            let Some(seen) = compare(key, name, Plus::Space, buffer) else { continue };
            if !is_sure {
                return Err(Unclear::Ambiguous);
            }
            found(decode(value, Plus::Space, buffer), seen)?;
        }
    }
    Ok(())
}

/// Finds the values of a cookie in `Cookie` headers, which may be joined with `;` or `,`.
pub(crate) fn in_cookies(
    cookies: &[u8],
    name: &[u8],
    buffer: &mut Vec<u8>,
    found: Found<'_>,
) -> Result<(), Unclear> {
    for pair in cookies.split(|byte| *byte == b';').flat_map(split_joined) {
        let pair = pair.trim_ascii();
        let (key, value) = halves(pair);
        if keys_after_spaces(key, value)
            .any(|key| compare(key, name, Plus::Itself, buffer).is_some())
        {
            return Err(Unclear::Ambiguous);
        }

        let Some(seen) = compare_cookie(key.trim_ascii(), name, buffer) else { continue };
        found(decode(cookie_value(value)?, Plus::Itself, buffer), seen)?;
    }
    Ok(())
}

/// The further keys that a server finds in a cookie if it also ends cookies at a space.
fn keys_after_spaces<'a>(key: &'a [u8], value: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let words = value.split(u8::is_ascii_whitespace).skip(1);
    let in_value = words.filter(|word| word.contains(&b'=')).map(|word| halves(word).0);
    in_value.chain(key.split(u8::is_ascii_whitespace).skip(1))
}

/// Like [`compare`], but some servers strip padding from the key of a cookie first.
fn compare_cookie(key: &[u8], name: &[u8], buffer: &mut Vec<u8>) -> Option<Seen> {
    if let Some(seen) = compare(key, name, Plus::Itself, buffer) {
        return Some(seen);
    }

    let bare = unpadded(key);
    let is_alike = bare.len() < key.len() && compare(bare, name, Plus::Itself, buffer).is_some();
    is_alike.then_some(Seen::BySome)
}

/// The value of a cookie without its quotes, if all servers read it alike.
fn cookie_value(text: &[u8]) -> Result<&[u8], Unclear> {
    match text.trim_ascii() {
        value if unpadded(value).len() < value.len() => Err(Unclear::Ambiguous),
        // Some servers read escapes within quotes.
        [b'"', inner @ .., b'"'] if !inner.iter().any(|byte| b"\"\\".contains(byte)) => Ok(inner),
        [b'"', ..] | [.., b'"'] => Err(Unclear::Ambiguous),
        value if value.iter().any(u8::is_ascii_whitespace) => Err(Unclear::Ambiguous),
        // What follows the comma may have been a header of its own.
        value if value.contains(&b',') && !is_json(value) => Err(Unclear::Ambiguous),
        value => Ok(value),
    }
}

/// Splits at each comma after which another cookie begins. Other commas are part of a value.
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

fn halves(pair: &[u8]) -> (&[u8], &[u8]) {
    let at = pair.iter().position(|byte| *byte == b'=');
    at.map_or((pair, &[]), |at| (&pair[..at], &pair[at + 1..]))
}

/// Whether servers take a key for this name. ASP.NET ignores case. PHP drops spaces at the
/// beginning, ends a name at NUL, and reads `.`, a space and `[` as `_`. PHP, Rack and Express read
/// `name[]`, `name[0]` or `[name]` as `name`.
fn compare(key: &[u8], name: &[u8], plus: Plus, buffer: &mut Vec<u8>) -> Option<Seen> {
    if key == name {
        return Some(Seen::ByAll);
    }
    let key = decode(key, plus, buffer);
    if key == name {
        return Some(Seen::ByAll);
    }

    let loose = |byte: &u8| if b". [".contains(byte) { b'_' } else { byte.to_ascii_lowercase() };
    let begin = key.iter().position(|byte| !b" []".contains(byte))?;
    let (front, rest) = key[begin..].split_at_checked(name.len())?;
    let is_alike = front.iter().map(loose).eq(name.iter().map(loose));
    let ends = matches!(rest.trim_ascii(), [] | [b'[' | b']' | 0, ..]);
    (is_alike && ends).then_some(Seen::BySome)
}

/// Decodes `%XX`. A `%` that is not part of an escape stays.
fn decode<'a>(text: &'a [u8], plus: Plus, buffer: &'a mut Vec<u8>) -> &'a [u8] {
    if !text.iter().any(|byte| b"%+".contains(byte)) {
        return text;
    }

    buffer.clear();
    let digit = |at: usize| char::from(*text.get(at)?).to_digit(16);
    let mut at = 0;
    while let Some(&byte) = text.get(at) {
        let (byte, length) = match (byte, digit(at + 1), digit(at + 2)) {
            (b'%', Some(high), Some(low)) => ((high * 16 + low) as u8, 3),
            (b'+', ..) if plus == Plus::Space => (b' ', 1),
            _ => (byte, 1),
        };
        buffer.push(byte);
        at += length;
    }
    buffer
}
