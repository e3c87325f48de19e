//! Splits a test's request into words, allowing quoted values.
//!
//! In `GET / agent="a b"` the quotes delimit the value, but in `GET / etag="x"` they may be part of
//! it. [`QuoteMode::detect`] selects delimiting quotes only for a test that needs them.

use crate::runtime::handle::Handle;

/// The meaning of quotes in all requests of one test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuoteMode {
    /// Quotes are part of the value, as in an ETag.
    Literal,
    /// Quotes enclose a value, which may contain spaces.
    Delimiters,
}

impl QuoteMode {
    pub(super) fn detect<'t>(mut requests: impl Iterator<Item = &'t str>, handle: &Handle) -> Self {
        if requests.any(|request| needs_delimiters(request, handle)) {
            Self::Delimiters
        } else {
            Self::Literal
        }
    }

    /// Splits `request` at whitespace outside quoted values. The words keep their quotes.
    pub(super) fn words(self, request: &str) -> impl Iterator<Item = &str> {
        let mut rest = request;
        core::iter::from_fn(move || {
            rest = rest.trim_start();
            let next_space = rest.find(char::is_whitespace).unwrap_or(rest.len());
            let equals = rest[..next_space].find('=').filter(|_| !rest.starts_with('/'));
            let quoted_end =
                equals.and_then(|at| Some(at + 1 + self.quoted_length(&rest[at + 1..])?));
            let word;
            (word, rest) = rest.split_at(quoted_end.unwrap_or(next_space));
            (!word.is_empty()).then_some(word)
        })
    }

    /// Strips the delimiting quotes from a value, if there are any.
    pub(super) fn value(self, written: &str) -> &str {
        self.quoted_length(written).map_or(written, |length| &written[1..length - 1])
    }

    /// Returns the length, including quotes, of the quoted value that starts `text`. The value ends
    /// at the first matching quote that is followed by whitespace or the end of `text`.
    fn quoted_length(self, text: &str) -> Option<usize> {
        let is_quote = |first: &char| self == Self::Delimiters && matches!(first, '"' | '\'');
        let quote = text.chars().next().filter(is_quote)?;
        let mut ends = text.match_indices(quote).skip(1).map(|(at, _)| at + 1);
        ends.find(|end| text[*end..].chars().next().is_none_or(char::is_whitespace))
    }
}

/// Returns whether `request` would be invalid with literal quotes, or quotes the value of a
/// declared attribute or of a carrier such as `@cookie`.
fn needs_delimiters(request: &str, handle: &Handle) -> bool {
    QuoteMode::Delimiters.words(request).any(|word| {
        let mut after_spaces = word.split_whitespace().skip(1);
        is_always_delimited(word, handle) || after_spaces.any(|rest| !is_attribute(rest, handle))
    })
}

fn is_always_delimited(word: &str, handle: &Handle) -> bool {
    let Some((name, value)) = word.split_once('=') else { return false };
    let is_special = name.starts_with('@') || handle.slots.declaration(name).is_some();
    is_special && QuoteMode::Delimiters.quoted_length(value).is_some()
}

fn is_attribute(word: &str, handle: &Handle) -> bool {
    word.split_once('=').is_some_and(|(name, _)| handle.slot(name).is_some())
}
