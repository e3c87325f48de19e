//! Makes text from others safe to show in a terminal, a log or the console.
//!
//! Control characters can command a terminal. Others begin a line, reverse the text around them, or
//! cannot be seen, so that two names look the same. All of these become escapes. A joiner or a
//! selector stays where a script or an emoji needs it.

use alloc::borrow::Cow;
use core::fmt::Write;

/// The emoji to which tags add the name of a region.
const FLAG: char = '\u{1f3f4}';

/// The most tags in the name of a region.
const FLAG_TAGS_MAX: usize = 7;

/// Replaces each such character by an escape, such as `\u001b`. The escapes are those of JSON, so
/// JSON on one line keeps its value.
pub fn printable(text: &str) -> Cow<'_, str> {
    // Without an early exit, the compiler checks many bytes at once.
    if text.bytes().fold(true, |all, byte| all & (b' '..=b'~').contains(&byte)) {
        return Cow::Borrowed(text);
    }

    let mut out = String::with_capacity(text.len());
    for (c, is_hidden) in classify_chars(text) {
        if is_hidden {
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

/// The same for a text of several lines. It keeps tabs, and ends of lines become `\n`.
pub fn printable_lines(text: &str) -> String {
    let line = |line: &str| line.split('\t').map(printable).collect::<Vec<_>>().join("\t");
    text.replace("\r\n", "\n").split('\n').map(line).collect::<Vec<_>>().join("\n")
}

/// A value in quotes, for the log. Its escapes are those of Rust, such as `\n` and `\u{1b}`.
pub fn printable_quoted(text: &str) -> String {
    let mut out = String::from('"');
    for (c, is_hidden) in classify_chars(text) {
        if is_hidden || c == '"' || c == '\\' {
            out.extend(c.escape_default())
        } else {
            out.push(c)
        }
    }
    out + "\""
}

/// The same for TOML that has such characters only in comments and in strings with `"`.
pub fn printable_toml(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for (c, is_hidden) in classify_chars(text) {
        let _ = if is_hidden && c != '\n' {
            write!(out, "\\U{:08X}", u32::from(c))
        } else {
            out.write_char(c)
        };
    }
    out
}

/// Each character, and whether it needs an escape.
fn classify_chars(text: &str) -> impl Iterator<Item = (char, bool)> {
    let mut before = ' ';
    let mut flag_end = 0;
    text.char_indices().map(move |(at, c)| {
        if before == FLAG {
            flag_end = at + flag_tags_bytes(&text[at..]);
        }
        let is_hidden = at >= flag_end && needs_escape(before, c);
        before = if is_hidden { ' ' } else { c };
        (c, is_hidden)
    })
}

/// Whether a character needs an escape if it follows `before`.
fn needs_escape(before: char, c: char) -> bool {
    match c {
        // Arabic, the scripts of India, and emoji. Latin, Greek and Cyrillic need no joiner.
        _ if is_joiner(c) => before < '\u{590}' || is_joiner(before),
        // An emoji of a key begins with its digit.
        '\u{fe0f}' if matches!(before, '0'..='9' | '#' | '*') => false,
        _ if is_variation_selector(c) => {
            before.is_ascii() || (is_variation_selector(before) && c != '\u{180e}') || before == c
        }
        // Thai, Lao, Burmese and Khmer part their words with a space of no width.
        '\u{200b}' => {
            !matches!(before, '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{17ff}')
        }
        // Marks of direction, and separators of lines and paragraphs.
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' => true,
        // Invisible operators, isolates, the BOM, annotations, formats of shorthand and music,
        // tags.
        '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff0}'..='\u{fffb}' => true,
        '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}' => true,
        // The soft hyphen, the grapheme joiner, and letters that are only fillers.
        '\u{ad}' | '\u{34f}' | '\u{115f}' | '\u{1160}' | '\u{3164}' | '\u{ffa0}' => true,
        '\u{17b4}' | '\u{17b5}' => true,
        _ => c.is_control(),
    }
}

fn is_joiner(c: char) -> bool {
    matches!(c, '\u{200c}' | '\u{200d}')
}

/// Whether a character selects a variant of the one before it.
fn is_variation_selector(c: char) -> bool {
    matches!(c, '\u{180b}'..='\u{180f}' | '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}')
}

/// The bytes of the tags at the start of a text, if they are the name of a region and its end.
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
