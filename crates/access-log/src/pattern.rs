//! Formats of text lines, written like nginx's `log_format`: `$remote_addr [$time_local] "$request"`.

use std::borrow::Cow;
use std::ops::Range;
use std::str::FromStr;

/// The format of a line.
#[derive(Clone, Debug)]
pub struct Pattern {
    /// The text before the first variable.
    pub(super) before: Vec<u8>,
    variables: Vec<Variable>,
    /// Whether a backslash escapes the next character.
    pub(super) has_escapes: bool,
}

#[derive(Clone, Debug)]
struct Variable {
    name: String,
    /// The text that follows it.
    after: Vec<u8>,
    end: End,
}

/// Where the value of a variable ends.
#[derive(Clone, Copy, Debug)]
enum End {
    /// At the text that follows, after so many spaces of its own.
    Text(usize),
    /// At the last colon of a word, because an address has some too.
    Port,
    /// Where a path begins.
    Path,
    /// At the end of the line, or where `NAME=VALUE` or a quoted text follows.
    Line,
    /// At the end of a word.
    Word,
    /// At the end of the line, whatever it has.
    Rest,
    /// At a run of spaces of any length. A format says so with two spaces.
    Padding,
}

/// What is wrong with a format.
#[derive(Debug, thiserror::Error)]
pub enum PatternError {
    /// It is only text.
    #[error(
        "it has no variable, such as $remote_addr; put it in single quotes, so that the shell leaves `$` alone"
    )]
    NoVariable,
    /// This variable is directly followed by another.
    #[error("nothing says where ${0} ends and the next variable begins")]
    NoEnd(String),
}

/// The format itself, if the text is nginx's whole directive or its quoted strings.
fn unquoted(text: &str) -> Cow<'_, str> {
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
        let text = unquoted(text).replace("$is_args$args", "").replace("\\t", "\t");
        let mut parts = text.trim().split('$').peekable();
        let before = parts.next().unwrap_or_default().into();
        let mut variables = Vec::new();
        while let Some(part) = parts.next() {
            let is_other = |letter: char| !letter.is_ascii_alphanumeric() && letter != '_';
            let (name, after) = match part.strip_prefix('{').and_then(|part| part.split_once('}')) {
                Some(in_braces) => in_braces,
                None => part.split_at(part.find(is_other).unwrap_or(part.len())),
            };
            let end = match (after, parts.peek()) {
                ("", None) if name.starts_with("request") || name == "json" => End::Rest,
                ("", None) => End::Line,
                ("", Some(next)) if next.starts_with("request_uri") || next.starts_with("uri") => {
                    End::Path
                }
                ("", Some(_)) => return Err(PatternError::NoEnd(name.to_owned())),
                (":", Some(next))
                    if next.split(is_other).next().is_some_and(|next| next.ends_with("port")) =>
                {
                    End::Port
                }
                ("  ", _) if !["time_local", "request"].contains(&name) => End::Padding,
                _ if name == "time_local" && after.starts_with(' ') => End::Text(1),
                _ if name == "request" && after.starts_with(' ') => End::Text(2),
                _ => End::Text(0),
            };
            variables.push(Variable { name: name.to_owned(), after: after.into(), end });
        }
        if variables.is_empty() {
            return Err(PatternError::NoVariable);
        }
        Ok(Self { before, variables, has_escapes: true })
    }
}

/// Where `text` first stands in a line, unless it is escaped, or is the space in a list such as `a, b`.
fn find(line: &[u8], text: &[u8], has_escapes: bool) -> Option<usize> {
    let (&first, others) = text.split_first()?;
    let mut from = 0;
    loop {
        // Most values without quotes are too short for `memchr` to pay off.
        let at = from
            + match first {
                b' ' => line[from..].iter().position(|byte| *byte == first)?,
                _ => memchr::memchr(first, &line[from..])?,
            };
        from = at + 1;

        let before = &line[..at];
        let is_part_of_value = match first {
            b'"' if has_escapes => {
                before.iter().rev().take_while(|byte| **byte == b'\\').count() % 2 == 1
            }
            b' ' => before.last() == Some(&b','),
            _ => false,
        };
        let follows = match (others, &line[from..]) {
            ([], _) => true,
            ([wanted], [next, ..]) => wanted == next,
            (_, rest) => rest.starts_with(others),
        };
        if !is_part_of_value && follows {
            return Some(at);
        }
    }
}

/// A value without the escapes of nginx and Apache: `\x22`, `\"` and `\\`.
pub(super) fn unescaped(value: &[u8]) -> Cow<'_, [u8]> {
    if !value.contains(&b'\\') {
        return value.into();
    }
    let mut out = Vec::new();
    let mut rest = value;
    loop {
        let (byte, length) = match *rest {
            [] => return out.into(),
            [b'\\', b'x', high, low, ..]
                if let Some([byte]) = tollkeeper_engine::hex::parse(&[high, low]) =>
            {
                (byte, 4)
            }
            [b'\\', byte @ (b'"' | b'\\'), ..] => (byte, 2),
            [byte, ..] => (byte, 1),
        };
        out.push(byte);
        rest = &rest[length..];
    }
}

impl Pattern {
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.variables.iter().map(|variable| &*variable.name)
    }

    /// The bytes between the variables, except for spaces.
    pub(super) fn separators(&self) -> impl Iterator<Item = u8> {
        self.variables
            .iter()
            .flat_map(|variable| &variable.after)
            .copied()
            .filter(|byte| *byte != b' ')
    }

    /// Lets the last variable take one word, so that any fields may follow it.
    pub(super) fn end_with_word(&mut self) {
        if let Some(Variable { end: end @ End::Line, .. }) = self.variables.last_mut() {
            *end = End::Word;
        }
    }

    /// Replaces `spans` with where the value of each variable is. Returns the rest of the line, or
    /// `None` if it has another format.
    pub(super) fn split<'l>(
        &self,
        line: &'l [u8],
        spans: &mut Vec<Range<usize>>,
    ) -> Option<&'l [u8]> {
        spans.clear();
        let mut rest = line.strip_prefix(&*self.before)?;
        for Variable { after, end, .. } in &self.variables {
            let length = match *end {
                End::Line => {
                    let more = memchr::memchr2(b'=', b'"', rest);
                    more.and_then(|more| memchr::memrchr(b' ', &rest[..more])).unwrap_or(rest.len())
                }
                End::Word => memchr::memchr(b' ', rest).unwrap_or(rest.len()),
                End::Rest => rest.len(),
                End::Padding => find(rest, after, false).or_else(|| find(rest, b" ", false))?,
                End::Path => memchr::memchr(b'/', rest)?,
                End::Port => memchr::memrchr(b':', rest.split(|byte| *byte == b' ').next()?)?,
                End::Text(0) => find(rest, after, self.has_escapes)?,
                End::Text(spaces) => {
                    let own = memchr::memchr_iter(b' ', rest).nth(spaces - 1)? + 1;
                    own + find(&rest[own..], after, self.has_escapes)?
                }
            };
            let start = line.len() - rest.len();
            spans.push(start..start + length);
            rest = match end {
                End::Padding => rest[length..].trim_ascii_start(),
                _ => &rest[length + after.len()..],
            };
        }
        Some(rest)
    }
}

/// Gives `take` each `NAME=VALUE` and `NAME="VALUE"` in the rest of a line.
pub(super) fn pairs<'l>(
    mut rest: &'l [u8],
    has_escapes: bool,
    mut take: impl FnMut(&[u8], &'l [u8]),
) {
    while let Some(at) = memchr::memchr2(b'=', b'"', rest) {
        let has_name = rest[at] == b'=';
        let name = rest[..at].rsplit(u8::is_ascii_whitespace).next().unwrap_or_default();
        rest = &rest[at + usize::from(has_name)..];
        let (value, end) = match rest.strip_prefix(b"\"") {
            Some(quoted) => (quoted, find(quoted, b"\"", has_escapes)),
            None => (rest, rest.iter().position(u8::is_ascii_whitespace)),
        };
        let end = end.unwrap_or(value.len());
        if has_name {
            take(name, &value[..end]);
        }
        rest = value.get(end + 1..).unwrap_or_default();
    }
}
