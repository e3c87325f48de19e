//! Extracts attribute values from query strings, cookies, tokens and host names, independently of
//! any policy.
//!
//! The client controls this input, and the backend behind the gateway parses it too. Servers
//! disagree on unusual input, and if the limiter read one value and the backend another, a client
//! could evade its limit. Wherever a common server could read a different value, the value is
//! therefore [`Indeterminate`].

pub(crate) mod case;
pub(crate) mod host;
pub(crate) mod pairs;
pub(crate) mod token;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;

/// Why an attribute has no single reliable value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Indeterminate {
    /// The attribute has several values, or servers parse it differently.
    Ambiguous,
    /// The input is not a valid host or token.
    Malformed,
    /// The attribute is a claim with a list of values, which only conditions can use.
    List,
}

/// The marker that a frontend passes for a declared attribute that has several values.
pub const AMBIGUOUS_VALUE: &[u8] = b"(ambiguous value)";

/// Precedes each value of a list. The values follow the list's [marker](Indeterminate::marker).
pub(crate) const LIST_SEPARATOR: u8 = b'\t';

impl Indeterminate {
    /// Returns the text that replaces the value in a request. A client that sends this text itself
    /// is rejected.
    pub(crate) fn marker(self) -> &'static [u8] {
        match self {
            Self::Ambiguous => AMBIGUOUS_VALUE,
            Self::Malformed => b"(unreadable value)",
            Self::List => b"(several values)",
        }
    }

    pub(crate) fn from_marker(value: &[u8]) -> Option<Self> {
        let whole =
            [Self::Ambiguous, Self::Malformed].into_iter().find(|reason| reason.marker() == value);
        whole.or_else(|| value.starts_with(Self::List.marker()).then_some(Self::List))
    }
}

/// Returns the entries of a list, or else `value` alone.
pub(crate) fn each_value(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_list = value.starts_with(Indeterminate::List.marker());
    value.split(move |byte| is_list && *byte == LIST_SEPARATOR).skip(is_list.into())
}

/// Trims everything that some server would trim. Python decodes a header as Latin-1 or UTF-8, and
/// then strips all Unicode whitespace.
fn trim_padding(mut text: &[u8]) -> &[u8] {
    while let Some(width) =
        candidate_widths(text, text.first()).find(|width| is_padding(&text[..*width]))
    {
        text = &text[width..];
    }

    while let Some(width) =
        candidate_widths(text, text.last()).find(|width| is_padding(&text[text.len() - width..]))
    {
        text = &text[..text.len() - width];
    }
    text
}

/// Returns the possible lengths in bytes of a whitespace character at one end of `text`, longest
/// first.
fn candidate_widths(text: &[u8], end: Option<&u8>) -> impl Iterator<Item = usize> + use<> {
    const SPACE_BYTES_MAX: usize = 3;

    let may_be_space = end.is_some_and(|byte| !byte.is_ascii_graphic());
    let longest = if may_be_space { text.len().min(SPACE_BYTES_MAX) } else { 0 };
    (1..longest + 1).rev()
}

/// Returns whether `bytes` is one whitespace character in Latin-1, or only whitespace in UTF-8.
fn is_padding(bytes: &[u8]) -> bool {
    match bytes {
        [byte] => case::is_space(char::from(*byte)),
        _ => str::from_utf8(bytes).is_ok_and(|text| text.chars().all(case::is_space)),
    }
}

/// Which backend servers would see an occurrence of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// The name matches exactly.
    AllServers,
    /// Only some servers would read the value under this name.
    SomeServers,
    /// The name is that of a member, such as `page[size]` for `page`. Some servers read a map under
    /// this name. No server reads a number from such a map, but some use its first value as a key.
    Member,
    /// All servers see the value, as an entry of the first list with this name.
    ListEntry,
}

/// A callback for each value that a parser finds.
pub(crate) type ValueSink<'a> = &'a mut dyn FnMut(&[u8], Visibility) -> Result<(), Indeterminate>;
