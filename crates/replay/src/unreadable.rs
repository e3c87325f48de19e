//! Examples of log lines that could not be read, for reports and error messages.

use std::fmt;

use serde::Serialize;
use tollkeeper_access_log::ReadStats;

#[derive(Serialize)]
pub(crate) struct UnreadableLine {
    file: String,
    line: u64,
    why: String,
    text: String,
    /// True for the server's own messages, and for requests that it rejected as malformed. Such
    /// lines do not count towards `--max-unread`.
    pub(crate) harmless: bool,
}

impl fmt::Display for UnreadableLine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, line, why: reason, text, .. } = self;
        write!(out, "{file}:{line}: {reason}{}{text}", if text.is_empty() { "" } else { ": " })
    }
}

pub(crate) fn lines(files: &[String], read_stats: &ReadStats) -> Vec<UnreadableLine> {
    let examples = read_stats.first_unreadable.iter().map(|found| UnreadableLine {
        file: files[found.source as usize].clone(),
        line: found.line,
        why: found.error.to_string(),
        text: found.excerpt.clone(),
        harmless: found.error.is_harmless(),
    });
    examples.collect()
}
