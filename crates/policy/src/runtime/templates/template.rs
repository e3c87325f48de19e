//! Writes header values, texts and JSON bodies from templates.
//!
//! `compile/template.rs` reads templates and finds everything that can be wrong with them, so
//! writing cannot fail. Text around placeholders is sent byte for byte.

use core::fmt::{self, Write};

use crate::maxima::HEADER_VALUE_BYTES_MAX;
use crate::text::field::{Field, TimeFormat};
use crate::text::presets::{ItemKeys, PolicyForm};

/// What a placeholder stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placeholder {
    /// Something about a limit.
    Limit(ShownLimit, Quantity),
    /// When the same request would pass. No value if it never would, or if nobody knows.
    RetryAfter(TimeFormat),
    /// An attribute of the request, by its index in the API.
    Attribute(u16),
    /// All limits that apply, with quota and window.
    Policies(PolicyForm),
    /// Name of the customer's tier.
    Tier,
    /// The tier's name for people.
    TierName,
    /// A text of the policy, by its index.
    Text(u16),
}

/// A limit that a placeholder shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShownLimit {
    /// The one that denied, or the one with the smallest fraction left if the request is allowed.
    Binding,
    /// The link of a chain that has paid.
    Payer,
    /// The limit with this index in the API.
    Limit(u16),
    /// One of several, by the index in
    /// [`ReplyTemplates::sources`](super::reply::ReplyTemplates::sources).
    From(u16),
}

/// What a placeholder shows of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quantity {
    Name,
    /// The window, if it has a name.
    Window,
    Field(Field),
    /// The quota or what remains, as an integer of a structured field.
    Integer(Field),
    /// The whole limit as `"name";r=50;t=30`.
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

/// A template without errors: pieces of text, and placeholders between them.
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

/// Where a placeholder stands. This decides how its value is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    Header,
    JsonString,
    JsonBare,
}

impl Template {
    /// A header value that is one placeholder.
    pub(crate) fn header_value(placeholder: Placeholder) -> Self {
        Self { parts: vec![TemplatePart::in_header(placeholder)] }
    }

    /// A header value that is one text.
    pub(crate) fn header_text(text: &str) -> Self {
        Self { parts: vec![TemplatePart::Literal(text.to_owned())] }
    }

    /// The text, if the template has no placeholders.
    pub(crate) fn as_text(&self) -> Option<&str> {
        match self.parts.as_slice() {
            [] => Some(""),
            [TemplatePart::Literal(literal)] => Some(literal),
            _ => None,
        }
    }

    /// The placeholders, each with its placement.
    pub(crate) fn placeholders(&self) -> impl Iterator<Item = (Placeholder, Placement)> {
        self.parts.iter().filter_map(|part| match part {
            TemplatePart::Value { placeholder, placement } => Some((*placeholder, *placement)),
            TemplatePart::Literal(_) => None,
        })
    }

    /// Writes the value of a header. Returns `false` and writes nothing if a placeholder has no
    /// value.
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

        // Only ASCII was written, so this cuts no character in two.
        out.truncate(out.len().min(start + HEADER_VALUE_BYTES_MAX));
        true
    }

    /// Writes a text. Placeholders without a value are left empty.
    pub(crate) fn write_text(&self, values: &impl PlaceholderValues, out: &mut String) {
        for part in &self.parts {
            // Writing to a `String` cannot fail.
            let _ = match part {
                TemplatePart::Literal(literal) => out.write_str(literal).map(|()| true),
                TemplatePart::Value { placeholder, .. } => values.write(*placeholder, out),
            };
        }
    }

    /// Writes a JSON body.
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
                    // Without a value the string stays empty. Writing to a `String` cannot fail.
                    let _ = values.write(*placeholder, &mut JsonStringWriter(out));
                }
            }
        }
    }
}

/// Gives placeholders their values.
pub(crate) trait PlaceholderValues {
    /// The template of a [`Placeholder::Text`], if it has one for this reply.
    fn text(&self, index: u16) -> Option<&Template>;

    /// Writes the value. Returns `false` if there is none.
    fn write(&self, placeholder: Placeholder, out: &mut impl Write) -> Result<bool, fmt::Error>;
}

/// Writes into a header. Every character that is not visible ASCII becomes `?`.
struct HeaderWriter<'a>(&'a mut String);

impl Write for HeaderWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let visible = |c: char| if (' '..='~').contains(&c) { c } else { '?' };
        self.0.extend(text.chars().map(visible));
        Ok(())
    }
}

/// Writes into a JSON string, with escapes where JSON needs them.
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
