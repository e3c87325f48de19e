//! Splits the request of a step into words, and knows when quotes keep a value together.
//!
//! In `GET / agent="a b"` the quotes delimit the value `a b`. In `GET / etag="x"` they may belong
//! to the value. [`QuoteMode::detect`] chooses one meaning for all steps of a test.

use crate::runtime::handle::Handle;

/// What quotes around a value mean in a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuoteMode {
    /// They are part of the value, as in an ETag.
    Literal,
    /// They are not part of the value, which may have spaces.
    Delimiters,
}

impl QuoteMode {
    /// Quotes are delimiters in a test with a request that cannot be read otherwise, or that has
    /// them around the value of a name such as `@cookie`, or of an attribute that the policy
    /// declares.
    pub(super) fn detect<'t>(mut requests: impl Iterator<Item = &'t str>, handle: &Handle) -> Self {
        if requests.any(|request| needs_delimiters(request, handle)) {
            Self::Delimiters
        } else {
            Self::Literal
        }
    }

    /// The words of a request, with their quotes.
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

    /// The value that the text after the `=` of a word stands for.
    pub(super) fn value(self, written: &str) -> &str {
        self.quoted_length(written).map_or(written, |length| &written[1..length - 1])
    }

    /// The length of the quoted value that a text begins with. It ends with the first quote of the
    /// same kind that ends a word.
    fn quoted_length(self, text: &str) -> Option<usize> {
        let is_quote = |first: &char| self == Self::Delimiters && matches!(first, '"' | '\'');
        let quote = text.chars().next().filter(is_quote)?;
        let mut ends = text.match_indices(quote).skip(1).map(|(at, _)| at + 1);
        ends.find(|end| text[*end..].chars().next().is_none_or(char::is_whitespace))
    }
}

fn needs_delimiters(request: &str, handle: &Handle) -> bool {
    QuoteMode::Delimiters.words(request).any(|word| {
        let mut after_spaces = word.split_whitespace().skip(1);
        is_always_delimited(word, handle) || after_spaces.any(|rest| !is_attribute(rest, handle))
    })
}

/// Whether a word gives a quoted value to a name such as `@cookie`, or to a declared attribute.
fn is_always_delimited(word: &str, handle: &Handle) -> bool {
    let Some((name, value)) = word.split_once('=') else { return false };
    let is_special = name.starts_with('@') || handle.slots.declaration(name).is_some();
    is_special && QuoteMode::Delimiters.quoted_length(value).is_some()
}

fn is_attribute(word: &str, handle: &Handle) -> bool {
    word.split_once('=').is_some_and(|(name, _)| handle.slot(name).is_some())
}
