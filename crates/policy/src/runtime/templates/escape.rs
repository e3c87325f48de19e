//! Escapes placeholder values in a body whose `Content-Type` the policy sets.
//!
//! A body can echo attributes that the client controls, so values are escaped for the syntax that
//! the recipient will parse. Escaping expands one byte to at most six. The policy's literal text is
//! trusted, so bodies and named texts may contain tags.

use core::fmt::{self, Write};

use crate::maxima::TEXT_BYTES_MAX;
use crate::text::keywords::BodyType;

use super::template::{
    JsonStringWriter, Placeholder, PlaceholderValues, Placement, Template, TemplatePart,
};

/// Content types that need no escaping. Every other type except JSON is treated as markup, because
/// a browser may interpret an unknown or malformed type as HTML.
const PLAIN_TYPES: [&str; 3] = ["text/plain", "text/csv", "text/event-stream"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::runtime) enum Escape {
    /// HTML and XML entities.
    Markup,
    /// JSON string escapes, for a text body that is sent as JSON.
    Json,
    /// JSON string escapes that also cover markup characters, for a JSON body that is sent as HTML
    /// or XML. The body remains JSON with the same values.
    JsonAsMarkup,
}

impl Escape {
    /// Returns `None` if the body type's own escaping is sufficient.
    pub(in crate::runtime) fn for_content_type(
        body_type: BodyType,
        content_type: &str,
    ) -> Option<Self> {
        // Given a list of types, browsers use the last, so a list is treated as markup.
        let is_single = !content_type.contains(',');
        let name = content_type.split(';').next().unwrap_or_default().trim_ascii();
        let syntax = name.split_once('/').and_then(|(_, subtype)| subtype.rsplit('+').next());
        let is_json = is_single
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/+-._".contains(&byte))
            && syntax.is_some_and(|syntax| syntax.eq_ignore_ascii_case("json"));
        let is_plain =
            is_single && PLAIN_TYPES.iter().any(|plain| plain.eq_ignore_ascii_case(name));

        match body_type {
            _ if is_plain => None,
            BodyType::Json if is_json => None,
            BodyType::Json => Some(Self::JsonAsMarkup),
            BodyType::Text if is_json => Some(Self::Json),
            BodyType::Text => Some(Self::Markup),
        }
    }

    #[inline(never)]
    pub(in crate::runtime) fn write_body(
        self,
        body: &Template,
        values: &impl PlaceholderValues,
        out: &mut String,
    ) {
        EscapingWriter { escape: self, bytes_left: usize::MAX, out }.write_template(body, values);
    }
}

struct EscapingWriter<'a> {
    escape: Escape,
    /// How many more bytes of placeholder values may be written, counted before escaping.
    bytes_left: usize,
    out: &'a mut String,
}

impl EscapingWriter<'_> {
    fn write_template(&mut self, template: &Template, values: &impl PlaceholderValues) {
        for part in &template.parts {
            match part {
                TemplatePart::Literal(literal) => self.out.push_str(literal),
                TemplatePart::Value { placeholder: Placeholder::Text(index), .. }
                    if self.escape != Escape::JsonAsMarkup =>
                {
                    if let Some(text) = values.text(*index) {
                        self.write_text(text, values);
                    }
                }
                TemplatePart::Value { placeholder, placement } => {
                    let has_value = values.write(*placeholder, self).unwrap_or(false);
                    if !has_value && *placement == Placement::JsonBare {
                        self.out.push_str("null");
                    }
                }
            }
        }
    }

    /// Writes a named text. Only values are truncated to fit [`TEXT_BYTES_MAX`], or a client could
    /// push a closing quote out of the text.
    fn write_text(&mut self, text: &Template, values: &impl PlaceholderValues) {
        let mut bytes_left = TEXT_BYTES_MAX;
        for part in &text.parts {
            if let TemplatePart::Literal(literal) = part {
                bytes_left = bytes_left.saturating_sub(literal.len());
            }
        }

        EscapingWriter { escape: self.escape, bytes_left, out: self.out }
            .write_template(text, values);
    }
}

impl Write for EscapingWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let kept = &text[..text.floor_char_boundary(self.bytes_left)];
        self.bytes_left = self.bytes_left.saturating_sub(text.len());

        for character in kept.chars() {
            match (self.escape, character) {
                (Escape::Markup, _) => push_markup(character, self.out),
                (Escape::JsonAsMarkup, '&' | '<' | '>' | '"' | '\'') => {
                    write!(self.out, "\\u{:04x}", u32::from(character))?;
                }
                _ => JsonStringWriter(self.out).write_char(character)?,
            }
        }
        Ok(())
    }
}

fn push_markup(character: char, out: &mut String) {
    match character {
        '&' => out.push_str("&amp;"),
        '<' => out.push_str("&lt;"),
        '>' => out.push_str("&gt;"),
        '"' => out.push_str("&quot;"),
        '\'' => out.push_str("&#39;"),
        '\t' | '\n' | '\r' => out.push(character),
        // XML 1.0 forbids these characters, even as references.
        ..' ' | '\u{fffe}' | '\u{ffff}' => out.push(char::REPLACEMENT_CHARACTER),
        _ => out.push(character),
    }
}
