//! Case folding for case-insensitive attributes.

/// The combining character that follows `i` in the lower case of the Turkish `İ`.
const DOT_ABOVE: char = '\u{307}';

/// Appends `value` to `out`, trimmed and in lower case. Invalid UTF-8 is copied unchanged.
///
/// Servers compare in either lower or upper case, so the text is converted through both: `ß`
/// becomes `ss`, `ς` becomes `σ`, and `ı` and `İ` become `i`.
pub(crate) fn fold(value: &[u8], out: &mut Vec<u8>) {
    let mut chunks = value.utf8_chunks().enumerate().peekable();
    while let Some((index, chunk)) = chunks.next() {
        let mut text = chunk.valid();
        if index == 0 {
            text = text.trim_start_matches(is_space);
        }
        if chunks.peek().is_none() && chunk.invalid().is_empty() {
            text = text.trim_end_matches(is_space);
        }

        if text.is_ascii() {
            out.extend(text.bytes().map(|byte| byte.to_ascii_lowercase()));
        } else {
            fold_unicode(text, out);
        }
        out.extend_from_slice(chunk.invalid());
    }
}

fn fold_unicode(text: &str, out: &mut Vec<u8>) {
    let upper = text.chars().flat_map(char::to_lowercase).flat_map(char::to_uppercase);

    let mut last = ' ';
    for char in upper.flat_map(char::to_lowercase) {
        let is_dot_of_i = last == 'i' && char == DOT_ABOVE;
        if !is_dot_of_i {
            out.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes());
            last = char;
        }
    }
}

/// Returns whether any language's `trim` removes this character. Java and PHP remove control
/// characters, and JavaScript removes the byte order mark.
pub(super) fn is_space(char: char) -> bool {
    char <= ' ' || char.is_whitespace() || char == '\u{feff}'
}
