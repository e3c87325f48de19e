//! Normalizes request methods and paths before they are matched against routes.
//!
//! Servers treat many spellings of a path as the same. All of them must normalize to one path, or a
//! client could evade a limit by trying another. "Routes" in `docs/reference/policy.md` lists the
//! rules and their limitations.

/// The common methods, which are matched case-insensitively.
pub(crate) const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/// Converts a standard method to upper case, and treats `HEAD` as `GET`.
#[inline(always)]
pub(crate) fn normalize_method(method: &[u8]) -> &[u8] {
    if method == b"GET" || method == b"POST" {
        return method;
    }
    core::hint::cold_path();
    let known = if method.iter().any(u8::is_ascii_lowercase) {
        METHODS.iter().find(|known| known.as_bytes().eq_ignore_ascii_case(method))
    } else {
        None
    };
    match known.map_or(method, |known| known.as_bytes()) {
        b"HEAD" => b"GET",
        method => method,
    }
}

/// Returns the canonical path of a request target. Uses `scratch` only if the path changes.
#[inline]
pub(crate) fn normalize<'a>(target: &'a [u8], scratch: &'a mut Vec<u8>) -> &'a [u8] {
    path_if_normalized(target).unwrap_or_else(|| write_normalized(target, scratch))
}

#[cold]
fn write_normalized<'a>(target: &[u8], scratch: &'a mut Vec<u8>) -> &'a [u8] {
    scratch.clear();
    let target = strip_host(target);
    let end = target.iter().position(|byte| b"?#".contains(byte)).unwrap_or(target.len());
    for segment in target[..end].split(|byte| b"/\\".contains(byte)) {
        push_segment(segment, scratch);
    }
    if scratch.is_empty() {
        scratch.push(b'/');
    }
    scratch
}

/// Returns whether two request targets have the same path after normalization.
pub fn is_same_path(a: &[u8], b: &[u8]) -> bool {
    normalize(a, &mut Vec::new()) == normalize(b, &mut Vec::new())
}

/// The bytes that appear literally in a canonical path. All others are percent-encoded.
const UNESCAPED: [bool; 256] = {
    let mut plain = [false; 256];
    let mut byte = 0;
    while byte < 256 {
        plain[byte] = matches!(
            byte as u8,
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'!' | b'$'
                | b'&' | b'\'' | b'(' | b')' | b'*' | b'+' | b',' | b'=' | b':' | b'@'
        );
        byte += 1;
    }
    plain
};

fn is_unescaped(byte: u8) -> bool {
    UNESCAPED[usize::from(byte)]
}

/// A byte needs a closer look wherever it appears.
const SPECIAL: u8 = 1;

/// A byte needs a closer look if it starts a segment.
const SPECIAL_AFTER_SLASH: u8 = 2;

/// For each byte, where it is special, and which kinds of special byte matter after it.
const BYTE_CLASSES: [(u8, u8); 256] = {
    let mut classes = [(SPECIAL, SPECIAL); 256];
    let mut byte = 0;
    while byte < 256 {
        if UNESCAPED[byte] {
            classes[byte].0 = 0;
        }
        byte += 1;
    }
    classes[b'.' as usize].0 = SPECIAL_AFTER_SLASH;
    classes[b'/' as usize] = (SPECIAL_AFTER_SLASH, SPECIAL | SPECIAL_AFTER_SLASH);
    classes
};

/// Returns the path of `target` if it is already canonical. This is the fast path.
#[inline(always)]
fn path_if_normalized(target: &[u8]) -> Option<&[u8]> {
    let [b'/', bytes @ ..] = target else { return None };

    let mut path = target;
    let mut matters = SPECIAL | SPECIAL_AFTER_SLASH;
    let mut bytes = bytes.iter();
    while let Some(byte) = bytes.next() {
        let (class, matters_next) = BYTE_CLASSES[usize::from(*byte)];
        if class & matters != 0 {
            core::hint::cold_path();
            let (before, rest) = target.split_at(target.len() - bytes.len() - 1);
            if matches!(byte, b'?' | b'#') {
                path = before;
                break;
            }
            if !starts_canonically(rest) {
                return None;
            }
        }
        matters = matters_next;
    }
    // Of the empty segments, only that of the root path is canonical.
    (matters == SPECIAL || path.len() == 1).then_some(path)
}

/// Returns whether the special byte at the start of `rest` may appear in a canonical path.
#[inline(never)]
fn starts_canonically(rest: &[u8]) -> bool {
    match rest {
        [b'%', high, low, ..] => {
            decode_hex_byte(&[*high, *low]).is_some_and(|byte| !is_unescaped(byte))
                && !high.is_ascii_lowercase()
                && !low.is_ascii_lowercase()
        }
        [b'.', b'.', after @ ..] | [b'.', after @ ..] => {
            !matches!(after, [] | [b'/' | b'?' | b'#', ..])
        }
        _ => false,
    }
}

fn decode_hex_byte(digits: &[u8]) -> Option<u8> {
    let digit = |at: usize| char::from(*digits.get(at)?).to_digit(16);
    Some((digit(0)? << 4 | digit(1)?) as u8)
}

/// Removes the `http://host` from a target in absolute form.
fn strip_host(target: &[u8]) -> &[u8] {
    let of_scheme = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    let scheme = target.iter().take_while(of_scheme).count();
    match &target[scheme..] {
        [b':', b'/', b'/', rest @ ..] => {
            let host = rest.iter().take_while(|byte| !b"/\\?#".contains(byte)).count();
            &rest[host..]
        }
        [b':', b'/', ..] => &target[scheme + 1..],
        _ => target,
    }
}

/// Appends the canonical form of `segment`, and resolves `.` and `..`.
fn push_segment(segment: &[u8], out: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";

    let start = out.len();
    out.push(b'/');

    let mut rest = segment;
    while let [first, tail @ ..] = rest {
        let escaped = match first {
            // Java servers ignore path parameters.
            b';' => break,
            b'%' => decode_hex_byte(tail),
            _ => None,
        };
        rest = if escaped.is_some() { &tail[2..] } else { tail };

        let byte = escaped.unwrap_or(*first);
        if is_unescaped(byte) {
            out.push(byte)
        } else {
            out.extend([b'%', DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 0x0F)]])
        }
    }

    match &out[start..] {
        b"/" | b"/." => out.truncate(start),
        b"/.." => {
            out.truncate(start);
            let parent = out.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
            out.truncate(parent);
        }
        _ => {}
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    fn normal(path: &str) -> String {
        String::from_utf8(normalize(path.as_bytes(), &mut Vec::new()).to_vec()).unwrap()
    }

    #[test]
    fn paths_come_into_normal_form() {
        for (path, expected) in [
            ("/v1/images", "/v1/images"),
            ("/v1/images?size=1&x=/../y", "/v1/images"),
            ("/v1/images#x?y", "/v1/images"),
            ("/v1/images/", "/v1/images"),
            ("//v1///images//", "/v1/images"),
            ("/v1/./images/.", "/v1/images"),
            ("/v1/x/../images", "/v1/images"),
            ("/../../v1", "/v1"),
            ("/v1/..", "/"),
            ("/v1/%69mages", "/v1/images"),
            ("/v1/images%3Aedit", "/v1/images:edit"),
            ("/v1/%2E%2e/v2", "/v2"),
            ("/v1/a%2fb", "/v1/a%2Fb"),
            ("/v1/images;size=1;x", "/v1/images"),
            ("/v1;x/images/;y/", "/v1/images"),
            ("/v1/x/..;/images", "/v1/images"),
            ("/v1/a%3bb", "/v1/a%3Bb"),
            ("/v1\\images", "/v1/images"),
            ("/v1/a%5cb", "/v1/a%5Cb"),
            ("/V1/Images", "/V1/Images"),
            ("/é<x>", "/%C3%A9%3Cx%3E"),
            ("/100%", "/100%25"),
            ("/%%34%31", "/%2541"),
            ("/...", "/..."),
            ("", "/"),
            ("/", "/"),
            ("/?x", "/"),
            ("?x", "/"),
            ("v1/images", "/v1/images"),
            ("*", "/*"),
            ("http://host:1/a#b", "/a"),
            ("HTTPS://host?x", "/"),
            ("https://host", "/"),
            ("http:/a", "/a"),
            ("host:443", "/host:443"),
            ("/a?u=http://b/c", "/a"),
            ("/r/http://b/c", "/r/http:/b/c"),
        ] {
            assert_eq!(normal(path), expected, "{path}");
        }
    }

    #[test]
    fn a_normal_path_is_not_copied() {
        for path in ["/", "/v1/images", "/a%20b/c..d/...", "/.x/y."] {
            let mut scratch = Vec::new();
            assert_eq!(normalize(path.as_bytes(), &mut scratch), path.as_bytes());
            assert_eq!(normalize(format!("{path}?x").as_bytes(), &mut scratch), path.as_bytes());
            assert_eq!(scratch.capacity(), 0, "{path}");
        }
    }

    #[test]
    fn methods_come_into_normal_form() {
        for (method, expected) in
            [("GET", "GET"), ("HEAD", "GET"), ("head", "GET"), ("Post", "POST"), ("x", "x")]
        {
            assert_eq!(normalize_method(method.as_bytes()), expected.as_bytes(), "{method}");
        }
    }

    /// Writes a normal path in another way that some server reads alike. `choices` picks the ways.
    pub(crate) fn disguise(path: &str, choices: &[u8]) -> String {
        const SLASHES: [&str; 8] = ["/", "//", "/./", "\\", "/x/../", "/;y/", "/%2e/", "/x/..;/"];
        const ENDS: [&str; 8] = ["", "/", "//", "/.", "?a=/b", "#c", "/x/%2E%2e", "\\?"];
        let mut choices = choices.iter().copied().chain(core::iter::repeat(0));
        let mut choice = || choices.next().unwrap_or(0);
        let mut out =
            ["", "http://host", "HTTP://u@h:1", "a+b://"][usize::from(choice() & 3)].to_owned();
        for segment in path.split('/').filter(|segment| !segment.is_empty()) {
            out.push_str(SLASHES[usize::from(choice() & 7)]);
            let mut escape = 0;
            for byte in segment.bytes() {
                // The two digits of an escape stay with it.
                escape = if byte == b'%' { 3 } else { u8::saturating_sub(escape, 1) };
                match choice() & 7 {
                    0 if escape == 0 => out.push_str(&format!("%{byte:02X}")),
                    1 if escape == 0 => out.push_str(&format!("%{byte:02x}")),
                    _ => out.push(char::from(byte)),
                }
            }
            out.push_str(["", "", ";", ";v=1;w"][usize::from(choice() & 3)]);
        }
        out + ENDS[usize::from(choice() & 7)]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1024))]

        #[test]
        fn a_disguised_path_has_the_same_normal_form(
            path in "(/([a-c:@.]|%2F|%C3|[A-Z]){1,6}){0,4}",
            choices in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let plain = normal(&path);
            prop_assert_eq!(normal(&disguise(&plain, &choices)), plain);
        }

        #[test]
        fn normal_form_is_stable(path in "[a-c/.%0-9A-Fa-f?;:\\\\]{0,24}") {
            let once = normal(&path);
            prop_assert_eq!(path_if_normalized(once.as_bytes()), Some(once.as_bytes()), "{}", path);
            prop_assert_eq!(normal(&once), once);
        }

        #[test]
        fn normal_form_takes_any_bytes(path in prop::collection::vec(any::<u8>(), 0..64)) {
            let mut scratch = Vec::new();
            let once = normalize(&path, &mut scratch).to_vec();
            prop_assert_eq!(path_if_normalized(&once), Some(&*once));
        }
    }
}
