//! Measures text in terminal columns, to align tables. A format string's width counts characters,
//! but `東` takes two columns, and a combining accent takes none.

use unicode_width::UnicodeWidthStr;

pub fn display_width(text: &str) -> usize {
    text.width()
}

/// Returns the spaces that fill `text` up to `width` columns.
pub fn padding(text: &str, width: usize) -> String {
    " ".repeat(width.saturating_sub(display_width(text)))
}
