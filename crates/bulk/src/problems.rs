//! Collects errors and warnings by line, so that one run reports many of them. Also redacts text
//! that could be a secret, such as an API key in the wrong column.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// Further problems are only counted.
const SHOWN_MAX: usize = 50;

/// Longer text may be a secret, and is quoted only if it consists of lowercase words.
const ECHO_CHARS_MAX: usize = 15;

/// The messages for the lowest line numbers, and a count of all messages.
#[derive(Default)]
pub struct Problems {
    /// Keyed by line, then by insertion order.
    first: BTreeMap<(u64, u64), String>,
    count: u64,
}

impl Problems {
    pub(crate) fn add(&mut self, line: u64, message: impl ToString) {
        self.first.insert((line, self.count), message.to_string());
        self.count += 1;
        if self.first.len() > SHOWN_MAX {
            self.first.pop_last();
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Formats each message as `file:line: message`, which editors can jump to.
    pub fn lines(&self, file: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for ((line, _), message) in &self.first {
            lines.push(format!("{file}:{line}: {message}"));
        }

        let more = self.count - self.first.len() as u64;
        if more > 0 {
            lines.push(format!("… and {more} more"));
        }
        lines
    }

    pub fn json(&self) -> Value {
        self.first
            .iter()
            .map(|((line, _), message)| json!({ "line": line, "message": message }))
            .collect()
    }
}

/// Returns `text`, or an ellipsis if `text` could be a secret.
///
/// Lowercase words are kept, as is short text that does not mix letters and digits. For example,
/// `customer_name` and `5000` are kept, but `sk_4f9a` is not.
pub(crate) fn redact(text: &str) -> &str {
    let is_words = text.len() <= 2 * ECHO_CHARS_MAX
        && text.chars().all(|c| c.is_lowercase() || "_. ".contains(c));
    let is_mixed = text.contains(char::is_numeric) && text.contains(char::is_alphabetic);
    let is_short = text.chars().count() <= ECHO_CHARS_MAX;
    if is_words || (is_short && !is_mixed) { text } else { "…" }
}

/// Redacts the parts of a server error that are in backticks and quote `row`.
pub(crate) fn redact_error(error: &str, row: &str) -> String {
    let parts = error.split('`').enumerate().map(|(at, part)| {
        let start = &part[..part.floor_char_boundary(ECHO_CHARS_MAX)];
        let is_quoted = at % 2 == 1;
        if is_quoted && row.contains(start) { redact(part) } else { part }
    });
    parts.collect::<Vec<_>>().join("`")
}
