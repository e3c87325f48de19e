//! Splits lines by a pattern in the syntax of nginx's `log_format`.
//!
//! A pattern alternates literal text and variables. A value normally ends at the first occurrence
//! of the literal that follows its variable, and matching never backtracks.

use std::borrow::Cow;
use std::ops::Range;
use std::str::FromStr;

use super::quoting::{Escapes, find_delimiter};

/// A parsed line format, such as `$remote_addr [$time_local] "$request" $status`.
#[derive(Clone, Debug)]
pub struct Pattern {
    /// The literal text before the first variable.
    pub(crate) prefix: Vec<u8>,
    variables: Vec<Variable>,
    pub(crate) escapes: Escapes,
}

#[derive(Clone, Debug)]
struct Variable {
    name: String,
    /// The literal text between this variable and the next.
    delimiter: Vec<u8>,
    terminator: Terminator,
}

/// The rule that finds the end of a variable's value.
#[derive(Clone, Copy, Debug)]
enum Terminator {
    /// At the delimiter, after skipping the `inner_spaces` spaces that belong to the value.
    Text { inner_spaces: usize },
    /// At the last colon of the word, because an IPv6 address has colons of its own.
    Port,
    /// At the first slash, as in `$host$request_uri`.
    Path,
    /// At the end of the line, or before appended fields that are named or quoted.
    Line,
    /// At the next space, or the end of the line.
    Word,
    /// At the end of the line.
    Rest,
    /// At a run of spaces of any length. Written as two spaces in the pattern.
    Padding,
}

/// The reason why a [`Pattern`] is invalid.
#[derive(Debug, thiserror::Error)]
pub enum PatternError {
    #[error(
        "the format has no variable, such as $remote_addr; put it in single quotes, so that the \
         shell does not expand `$`"
    )]
    NoVariable,
    #[error("no delimiter between ${0} and the next variable")]
    NoDelimiter(String),
}

/// Concatenates the quoted strings of a `log_format` directive copied from an nginx configuration.
/// Other text is returned unchanged.
fn unquote(text: &str) -> Cow<'_, str> {
    if !text.trim_start().starts_with("log_format") && !text.trim_start().starts_with('\'') {
        return text.into();
    }

    let mut format = String::new();
    let mut quote = None;
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (letter, quote) {
            ('\'' | '"', None) => quote = Some(letter),
            (_, None) => {}
            _ if quote == Some(letter) => quote = None,
            ('\\', _) => {
                format.extend(letters.next().map(|next| if next == 't' { '\t' } else { next }))
            }
            _ => format.push(letter),
        }
    }
    format.into()
}

impl FromStr for Pattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        let text = unquote(text).replace("$is_args$args", "").replace("\\t", "\t");
        let mut parts = text.trim().split('$').peekable();
        let prefix = parts.next().unwrap_or_default().into();

        let mut variables = Vec::new();
        while let Some(part) = parts.next() {
            let (name, after) = match part.strip_prefix('{').and_then(|part| part.split_once('}')) {
                Some(in_braces) => in_braces,
                None => part.split_at(part.find(ends_name).unwrap_or(part.len())),
            };
            let terminator = Terminator::for_variable(name, after, parts.peek().copied())?;
            variables.push(Variable { name: name.to_owned(), delimiter: after.into(), terminator });
        }

        if variables.is_empty() {
            return Err(PatternError::NoVariable);
        }
        Ok(Self { prefix, variables, escapes: Escapes::Backslash })
    }
}

impl Pattern {
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.variables.iter().map(|variable| &*variable.name)
    }

    /// Returns the bytes of all delimiters, except spaces.
    pub(crate) fn separators(&self) -> impl Iterator<Item = u8> {
        self.variables
            .iter()
            .flat_map(|variable| &variable.delimiter)
            .copied()
            .filter(|byte| *byte != b' ')
    }

    /// Limits a variable at the very end of the pattern to one word, unless that variable takes the
    /// rest of the line.
    pub(crate) fn end_with_word(&mut self) {
        if let Some(Variable { terminator: terminator @ Terminator::Line, .. }) =
            self.variables.last_mut()
        {
            *terminator = Terminator::Word;
        }
    }

    /// Stores the byte range of each variable's value in `spans`, and returns the text after the
    /// match. Returns `None` if the line does not match.
    pub(crate) fn split<'l>(
        &self,
        line: &'l [u8],
        spans: &mut Vec<Range<usize>>,
    ) -> Option<&'l [u8]> {
        spans.clear();
        let mut rest = line.strip_prefix(&*self.prefix)?;
        for variable in &self.variables {
            let length = variable.value_length(rest, self.escapes)?;
            let start = line.len() - rest.len();
            spans.push(start..start + length);

            rest = match variable.terminator {
                Terminator::Padding => rest[length..].trim_ascii_start(),
                _ => &rest[length + variable.delimiter.len()..],
            };
        }
        Some(rest)
    }
}

impl Variable {
    #[inline]
    fn value_length(&self, rest: &[u8], escapes: Escapes) -> Option<usize> {
        let Self { delimiter, terminator, .. } = self;
        let length = match *terminator {
            Terminator::Line => {
                let more = memchr::memchr2(b'=', b'"', rest);
                more.and_then(|more| memchr::memrchr(b' ', &rest[..more])).unwrap_or(rest.len())
            }
            Terminator::Word => memchr::memchr(b' ', rest).unwrap_or(rest.len()),
            Terminator::Rest => rest.len(),
            Terminator::Padding => find_delimiter(rest, delimiter, Escapes::None)
                .or_else(|| find_delimiter(rest, b" ", Escapes::None))?,
            Terminator::Path => memchr::memchr(b'/', rest)?,
            Terminator::Port => memchr::memrchr(b':', rest.split(|byte| *byte == b' ').next()?)?,
            Terminator::Text { inner_spaces: 0 } => find_delimiter(rest, delimiter, escapes)?,
            Terminator::Text { inner_spaces } => {
                let inner_length = memchr::memchr_iter(b' ', rest).nth(inner_spaces - 1)? + 1;
                inner_length + find_delimiter(&rest[inner_length..], delimiter, escapes)?
            }
        };
        Some(length)
    }
}

impl Terminator {
    /// Chooses the rule for the variable `name`. `after` is its delimiter, and `next` is the
    /// pattern text after the next `$`.
    fn for_variable(name: &str, after: &str, next: Option<&str>) -> Result<Self, PatternError> {
        let next_name = next.and_then(|next| next.split(ends_name).next());
        // Spaces within values such as `27/Dec/2026:08:00:00 +0000` and `GET / HTTP/1.1`.
        let inner_spaces = match name {
            "time_local" => 1,
            "request" => 2,
            _ => 0,
        };

        Ok(match (after, next_name) {
            ("", None) if name.starts_with("request") || name == "json" => Self::Rest,
            ("", None) => Self::Line,
            ("", Some(next)) if next.starts_with("request_uri") || next.starts_with("uri") => {
                Self::Path
            }
            ("", Some(_)) => return Err(PatternError::NoDelimiter(name.to_owned())),
            (":", Some(next)) if next.ends_with("port") => Self::Port,
            ("  ", _) if inner_spaces == 0 => Self::Padding,
            _ if after.starts_with(' ') => Self::Text { inner_spaces },
            _ => Self::Text { inner_spaces: 0 },
        })
    }
}

fn ends_name(letter: char) -> bool {
    !letter.is_ascii_alphanumeric() && letter != '_'
}
