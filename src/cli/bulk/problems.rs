//! Collects what is wrong with a file, so that one run shows many mistakes.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// The most problems that are shown. The others are only counted.
const SHOWN_MAX: usize = 50;

/// A longer text of a file may be a secret key in the wrong column, so no message repeats it.
const ECHO_CHARS_MAX: usize = 15;

/// The problems of one file.
#[derive(Default)]
pub(super) struct Problems {
    /// The first of them, by line and in the order in which they were found.
    first: BTreeMap<(u64, u64), String>,
    count: u64,
}

impl Problems {
    pub(super) fn add(&mut self, line: u64, message: impl ToString) {
        self.first.insert((line, self.count), message.to_string());
        self.count += 1;
        if self.first.len() > SHOWN_MAX {
            self.first.pop_last();
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// A line for each, in the form that editors can jump to.
    pub(super) fn lines(&self, file: &str) -> Vec<String> {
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

    pub(super) fn json(&self) -> Value {
        self.first
            .iter()
            .map(|((line, _), message)| json!({ "line": line, "message": message }))
            .collect()
    }
}

/// A text of the file as a message may repeat it: if it only has words in lower case, or is short
/// and does not mix letters and digits. So `customer_name` and `5000` are repeated, but `sk_4f9a`
/// becomes `…`.
pub(super) fn redact(text: &str) -> &str {
    let is_words = text.len() <= 2 * ECHO_CHARS_MAX
        && text.chars().all(|c| c.is_lowercase() || "_. ".contains(c));
    let is_mixed = text.contains(char::is_numeric) && text.contains(char::is_alphabetic);
    let is_short = text.chars().count() <= ECHO_CHARS_MAX;
    if is_words || (is_short && !is_mixed) { text } else { "…" }
}

/// The server's error about a row, without what it quotes of the row and may be a secret.
pub(super) fn redact_error(error: &str, row: &str) -> String {
    let parts = error.split('`').enumerate().map(|(at, part)| {
        let start = &part[..part.floor_char_boundary(ECHO_CHARS_MAX)];
        let is_quoted = at % 2 == 1;
        if is_quoted && row.contains(start) { redact(part) } else { part }
    });
    parts.collect::<Vec<_>>().join("`")
}
