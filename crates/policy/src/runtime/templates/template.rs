//! Templates, which are sequences of literal text and placeholders, and their expansion into
//! headers, text and JSON.
//!
//! The policy compiler validates templates, so expansion cannot fail. Literal text is sent byte for
//! byte.

use core::fmt::{self, Write};

use crate::maxima::HEADER_VALUE_BYTES_MAX;
use crate::text::field::{Field, TimeFormat};
use crate::text::presets::{ItemKeys, PolicyForm};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placeholder {
    Limit(ShownLimit, Quantity),
    /// When the same request would pass. Has no value if that is never, or unknown.
    RetryAfter(TimeFormat),
    /// An attribute, by its index in the API rather than its slot.
    Attribute(u16),
    /// The list of all quotas that apply to the request.
    Policies(PolicyForm),
    Tier,
    /// The tier's display name.
    TierName,
    /// A named text, which varies with the cause of the denial.
    Text(u16),
}

/// The limit that a placeholder describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShownLimit {
    /// The limit that denied the request, or for an allowed request the limit with the smallest
    /// fraction remaining.
    Binding,
    /// The limit in a fallback chain that paid for the request.
    Payer,
    /// A limit, by its index in the API.
    Limit(u16),
    /// One of several candidates, by index into `ReplyTemplates::sources`.
    From(u16),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quantity {
    Name,
    /// The window's name, if it has one.
    Window,
    Field(Field),
    /// The quota or the remaining units, as a structured-field integer.
    Integer(Field),
    /// The whole limit as a structured-field item, such as `"api";r=50;t=30`.
    Item(ItemKeys),
}

impl Placeholder {
    pub(crate) fn is_number(self) -> bool {
        match self {
            Self::Limit(_, Quantity::Field(field)) => field.is_number(),
            Self::RetryAfter(time_format) => time_format.is_number(),
            _ => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Template {
    pub(crate) parts: Vec<TemplatePart>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TemplatePart {
    Literal(String),
    Value { placeholder: Placeholder, placement: Placement },
}

impl TemplatePart {
    pub(crate) fn in_header(placeholder: Placeholder) -> Self {
        Self::Value { placeholder, placement: Placement::Header }
    }
}

/// The syntactic context of a placeholder, which determines how its value is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    Header,
    JsonString,
    /// In JSON, outside any string. A missing value is written as `null`.
    JsonBare,
}

impl Template {
    pub(crate) fn header_value(placeholder: Placeholder) -> Self {
        Self { parts: vec![TemplatePart::in_header(placeholder)] }
    }

    pub(crate) fn header_text(text: &str) -> Self {
        Self { parts: vec![TemplatePart::Literal(text.to_owned())] }
    }

    /// Returns the text of a template that has no placeholders.
    pub(crate) fn as_text(&self) -> Option<&str> {
        match self.parts.as_slice() {
            [] => Some(""),
            [TemplatePart::Literal(literal)] => Some(literal),
            _ => None,
        }
    }

    pub(crate) fn placeholders(&self) -> impl Iterator<Item = (Placeholder, Placement)> {
        self.parts.iter().filter_map(|part| match part {
            TemplatePart::Value { placeholder, placement } => Some((*placeholder, *placement)),
            TemplatePart::Literal(_) => None,
        })
    }

    /// Appends a header value, truncated to the maximum size. Returns false, and appends nothing,
    /// if any placeholder has no value.
    pub(crate) fn write_header(&self, values: &impl PlaceholderValues, out: &mut String) -> bool {
        let start = out.len();
        for part in &self.parts {
            let written = match part {
                TemplatePart::Literal(literal) => out.write_str(literal).map(|()| true),
                TemplatePart::Value { placeholder, .. } => {
                    values.write(*placeholder, &mut HeaderWriter(out))
                }
            };
            if !written.unwrap_or(false) {
                out.truncate(start);
                return false;
            }
        }

        // The value is ASCII, so truncation cannot split a character.
        out.truncate(out.len().min(start + HEADER_VALUE_BYTES_MAX));
        true
    }

    /// Appends the text without escaping. A placeholder without a value is left empty.
    pub(crate) fn write_text(&self, values: &impl PlaceholderValues, out: &mut String) {
        for part in &self.parts {
            // Writing to a `String` cannot fail.
            let _ = match part {
                TemplatePart::Literal(literal) => out.write_str(literal).map(|()| true),
                TemplatePart::Value { placeholder, .. } => values.write(*placeholder, out),
            };
        }
    }

    pub(crate) fn write_json(&self, values: &impl PlaceholderValues, out: &mut String) {
        for part in &self.parts {
            match part {
                TemplatePart::Literal(literal) => out.push_str(literal),
                TemplatePart::Value { placeholder, placement: Placement::JsonBare } => {
                    if !values.write(*placeholder, out).unwrap_or(false) {
                        out.push_str("null");
                    }
                }
                TemplatePart::Value { placeholder, .. } => {
                    // A missing value leaves the string empty. Writing to a `String` cannot fail.
                    let _ = values.write(*placeholder, &mut JsonStringWriter(out));
                }
            }
        }
    }
}

pub(crate) trait PlaceholderValues {
    /// Returns the template for a [`Placeholder::Text`], if the text has one for this reply.
    fn text(&self, index: u16) -> Option<&Template>;

    /// Writes the placeholder's value without escaping. Returns false if there is no value.
    fn write(&self, placeholder: Placeholder, out: &mut impl Write) -> Result<bool, fmt::Error>;
}

/// A writer that replaces everything but printable ASCII with `?`, to prevent header injection.
struct HeaderWriter<'a>(&'a mut String);

impl Write for HeaderWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
            return self.0.write_str(text);
        }
        text.chars().try_for_each(|c| self.write_char(c))
    }

    #[inline]
    fn write_char(&mut self, c: char) -> fmt::Result {
        self.0.write_char(if (' '..='~').contains(&c) { c } else { '?' })
    }
}

/// A writer that escapes text for use inside a JSON string.
pub(in crate::runtime) struct JsonStringWriter<'a>(pub(in crate::runtime) &'a mut String);

impl Write for JsonStringWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for c in text.chars() {
            match c {
                '"' => self.0.push_str("\\\""),
                '\\' => self.0.push_str("\\\\"),
                '\n' => self.0.push_str("\\n"),
                '\r' => self.0.push_str("\\r"),
                '\t' => self.0.push_str("\\t"),
                c if c < ' ' || c == '\u{7f}' => write!(self.0, "\\u{:04x}", u32::from(c))?,
                c => self.0.push(c),
            }
        }
        Ok(())
    }
}
