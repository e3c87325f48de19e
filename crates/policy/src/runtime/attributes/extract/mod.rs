//! Reads values from what a request carries: its query, its cookies, its host and its token.
//!
//! A client writes these, and the server behind the gateway reads them, too. If usual servers could
//! read another value than we do, the value is [`Indeterminate`].
//! Nothing here knows a policy.

pub(crate) mod case;
pub(crate) mod host;
pub(crate) mod pairs;
pub(crate) mod token;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;

/// Why an attribute has no value that can be relied on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Indeterminate {
    /// It has several, or servers read it in different ways.
    Ambiguous,
    /// It is not what it should be: not a host, or not a token.
    Malformed,
    /// It is a claim with a list of values. Only conditions can use those.
    List,
}

/// What a frontend sends for a declared attribute that has several values.
pub const AMBIGUOUS_VALUE: &[u8] = b"(ambiguous value)";

/// Stands before each value of a list, after [`Indeterminate::marker`].
pub(crate) const LIST_SEPARATOR: u8 = b'\t';

impl Indeterminate {
    /// What stands in a request in place of the value. A client that sends this text is refused.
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

/// The values of a list, or else the value itself.
pub(crate) fn each_value(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_list = value.starts_with(Indeterminate::List.marker());
    value.split(move |byte| is_list && *byte == LIST_SEPARATOR).skip(is_list.into())
}

/// The text without what some server strips from its ends. Python reads a header as Latin-1 or as
/// UTF-8, and then strips all that Unicode calls a space.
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

/// The lengths that a space may have at one end of a text, the longest first.
fn candidate_widths(text: &[u8], end: Option<&u8>) -> impl Iterator<Item = usize> + use<> {
    const SPACE_BYTES_MAX: usize = 3;

    let may_be_space = end.is_some_and(|byte| !byte.is_ascii_graphic());
    let longest = if may_be_space { text.len().min(SPACE_BYTES_MAX) } else { 0 };
    (1..longest + 1).rev()
}

/// Whether bytes are one space in Latin-1, or only spaces in UTF-8.
fn is_padding(bytes: &[u8]) -> bool {
    match bytes {
        [byte] => case::is_space(char::from(*byte)),
        _ => str::from_utf8(bytes).is_ok_and(|text| text.chars().all(case::is_space)),
    }
}

/// How sure it is that the server behind the gateway sees a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// It has exactly the name that was asked for.
    AllServers,
    /// Some servers take its name for that one.
    SomeServers,
    /// All see it, as an entry of the only list with that name so far.
    ListEntry,
}

/// Takes each value that a parser finds.
pub(crate) type ValueSink<'a> = &'a mut dyn FnMut(&[u8], Visibility) -> Result<(), Indeterminate>;
