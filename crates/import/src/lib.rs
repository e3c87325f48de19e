//! Imports the rules of other rate limiters. The result is the text of a policy, and notes on
//! everything that a policy cannot say.
//!
//! This crate is pure. It is a part of the program `tollkeeper`, and no public API.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]

mod yaml;

mod normalize;

mod rule_sets;

mod envoy;

mod files;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

use tollkeeper_policy::Source;

pub use envoy::OverrunMode;
pub use files::EnvoyFiles;

/// Imports the rules of envoyproxy/ratelimit in one YAML text.
///
/// # Errors
/// The first line that is wrong.
pub fn envoy(text: &str, overrun: OverrunMode) -> Result<Imported, Diagnostic> {
    EnvoyFiles::new(&[Source { name: "", text }]).import(overrun, None)
}

/// An imported policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    /// Its text.
    pub policy: String,
    /// What could not be imported, or has another meaning here.
    pub diagnostics: Vec<Diagnostic>,
    /// Whether one of its limits charges nothing for a cost that does not fit.
    pub drops_costs: bool,
}

/// A note about one line of the imported file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{line}: {message}")]
pub struct Diagnostic {
    /// Line, from 1. With several files, [`EnvoyFiles::describe`] finds the file and its line.
    pub line: usize,
    /// The note, for people.
    pub message: String,
    /// Whether a rule is left out, or decides otherwise than it reads.
    pub changes_rule: bool,
}

impl Diagnostic {
    /// An error, or a note that a rule is left out or changes its meaning. `--strict` fails on it.
    fn warning(line: usize, text: impl Into<String>) -> Self {
        Self { line, message: text.into(), changes_rule: true }
    }

    /// A note about something that changes no decision.
    fn info(line: usize, text: impl Into<String>) -> Self {
        Self { line, message: text.into(), changes_rule: false }
    }
}
