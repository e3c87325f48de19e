//! Escapes untrusted text for display in a terminal, a log or the console.
//!
//! Control characters can manipulate a terminal or start a new line. Other characters reverse the
//! text around them, or are invisible and make different names look the same. All are escaped,
//! except joiners and variation selectors where a script or an emoji needs them.

use alloc::borrow::Cow;
use core::fmt::Write;

/// The base character of an emoji flag that is spelled with tag characters.
const FLAG: char = '\u{1f3f4}';

/// The maximum number of tag characters in a flag's region code.
const FLAG_TAGS_MAX: usize = 7;

/// Replaces control and invisible characters with `\uXXXX` escapes. These are valid in JSON, so
/// single-line JSON keeps its value.
pub fn printable(text: &str) -> Cow<'_, str> {
    // Unlike `all`, `fold` does not short-circuit, so the compiler can vectorize it.
    if text.bytes().fold(true, |all, byte| all & (b' '..=b'~').contains(&byte)) {
        return Cow::Borrowed(text);
    }

    let mut out = String::with_capacity(text.len());
    for (c, must_escape) in classify_chars(text) {
        if must_escape {
            for unit in c.encode_utf16(&mut [0; 2]) {
                // Writing to a `String` cannot fail.
                let _ = write!(out, "\\u{unit:04x}");
            }
        } else {
            out.push(c);
        }
    }
    Cow::Owned(out)
}

/// Escapes `text` like [`printable`], but keeps tabs and line breaks. CRLF becomes LF.
pub fn printable_lines(text: &str) -> String {
    let line = |line: &str| line.split('\t').map(printable).collect::<Vec<_>>().join("\t");
    text.replace("\r\n", "\n").split('\n').map(line).collect::<Vec<_>>().join("\n")
}

/// Quotes `text` for a log, with Rust escapes for quotes, backslashes, and control and invisible
/// characters.
pub fn printable_quoted(text: &str) -> String {
    let mut out = String::from('"');
    for (c, must_escape) in classify_chars(text) {
        if must_escape || c == '"' || c == '\\' {
            out.extend(c.escape_default())
        } else {
            out.push(c)
        }
    }
    out + "\""
}

/// Replaces control and invisible characters, other than newlines, with TOML's `\UXXXXXXXX`
/// escapes. In `text`, such characters must occur only in comments and double-quoted strings.
pub fn printable_toml(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for (c, must_escape) in classify_chars(text) {
        let _ = if must_escape && c != '\n' {
            write!(out, "\\U{:08X}", u32::from(c))
        } else {
            out.write_char(c)
        };
    }
    out
}

/// Yields each character, and whether it must be escaped.
fn classify_chars(text: &str) -> impl Iterator<Item = (char, bool)> {
    let mut before = ' ';
    let mut flag_end = 0;
    text.char_indices().map(move |(at, c)| {
        if before == FLAG {
            flag_end = at + flag_tags_bytes(&text[at..]);
        }
        let must_escape = at >= flag_end && needs_escape(before, c);
        before = if must_escape { ' ' } else { c };
        (c, must_escape)
    })
}

/// Returns whether `c` must be escaped when it follows `before`.
fn needs_escape(before: char, c: char) -> bool {
    match c {
        // Arabic, Indic scripts and emoji need joiners. Latin, Greek and Cyrillic do not.
        _ if is_joiner(c) => before < '\u{590}' || is_joiner(before),
        // A keycap emoji.
        '\u{fe0f}' if matches!(before, '0'..='9' | '#' | '*') => false,
        _ if is_variation_selector(c) => {
            before.is_ascii() || (is_variation_selector(before) && c != '\u{180e}') || before == c
        }
        // Thai, Lao, Myanmar and Khmer separate words with a zero-width space.
        '\u{200b}' => {
            !matches!(before, '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{17ff}')
        }
        // Directional marks, and line and paragraph separators.
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' => true,
        // Invisible operators, isolates, the BOM, annotations, shorthand and music formatting, and
        // tags.
        '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff0}'..='\u{fffb}' => true,
        '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}' => true,
        // The soft hyphen, the combining grapheme joiner, and filler letters.
        '\u{ad}' | '\u{34f}' | '\u{115f}' | '\u{1160}' | '\u{3164}' | '\u{ffa0}' => true,
        '\u{17b4}' | '\u{17b5}' => true,
        _ => c.is_control(),
    }
}

fn is_joiner(c: char) -> bool {
    matches!(c, '\u{200c}' | '\u{200d}')
}

fn is_variation_selector(c: char) -> bool {
    matches!(c, '\u{180b}'..='\u{180f}' | '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}')
}

/// Returns the length of the flag's tag sequence at the start of `text`, including its terminator,
/// or 0 if there is none.
fn flag_tags_bytes(text: &str) -> usize {
    let in_name = |c| matches!(c, '\u{e0030}'..='\u{e0039}' | '\u{e0061}'..='\u{e007a}');
    match text.char_indices().take(FLAG_TAGS_MAX + 1).find(|(_, c)| !in_name(*c)) {
        Some((at @ 1.., end @ '\u{e007f}')) => at + end.len_utf8(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_commands_or_cannot_be_seen_is_escaped() {
        let controls = ('\0'..' ').chain('\u{7f}'..='\u{9f}');
        let directions = ('\u{2028}'..='\u{202e}').chain('\u{2066}'..='\u{2069}');
        let others =
            "\u{ad}\u{61c}\u{200b}\u{200c}\u{200d}\u{200e}\u{200f}\u{2060}\u{3164}\u{fe0f}\u{feff}";
        for c in controls.chain(directions).chain(others.chars()) {
            assert_eq!(printable(&format!("a{c}ü")), format!("a\\u{:04x}ü", u32::from(c)));
        }
        assert_eq!(printable("🏴\u{e0041}\u{e007f}"), r"🏴\udb40\udc41\udb40\udc7f");
        assert_eq!(printable("👩\u{200d}\u{200d}"), "👩\u{200d}\\u200d");
        assert_eq!(printable_lines("a\tb\r\nc\rd\n"), "a\tb\nc\\u000dd\n");
        assert_eq!(printable_quoted("\"\\\n\u{202e}'"), r#""\"\\\n\u{202e}'""#);
    }

    #[test]
    fn scripts_and_emoji_stay() {
        for text in [
            "Zoë 東京 서울 Привет שלום नमस्ते e\u{301}\u{a0}",
            "می\u{200c}خواهم ශ්\u{200d}රී ภาษา\u{200b}ไทย 葛\u{e0100} ᠬᠠᠷ\u{180e}ᠠ",
            "👩🏽\u{200d}💻 ❤\u{fe0f}\u{200d}🔥 1\u{fe0f}\u{20e3} ©\u{fe0f} 🇳🇿 🏴\u{200d}☠\u{fe0f}",
            "🏴\u{e0067}\u{e0062}\u{e0073}\u{e0063}\u{e0074}\u{e007f}",
        ] {
            assert_eq!(printable(text), text);
            assert_eq!(printable_quoted(text), format!("\"{text}\""));
        }
    }
}
