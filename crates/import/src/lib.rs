//! Converts the rules of `envoyproxy/ratelimit` into a policy, and reports whatever is omitted or
//! changes meaning. This crate does no I/O and is not a public API.
//!
//! `yaml` parses the input, `rule_sets` finds the rule sets in it, `normalize` validates their keys
//! and values, and `envoy` converts each domain into an API. `files` runs these steps.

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

/// Imports a single unnamed file, or returns the first error. See [`EnvoyFiles`] for several files.
pub fn envoy(text: &str, overrun: OverrunMode) -> Result<Imported, Diagnostic> {
    EnvoyFiles::new(&[Source { name: "", text }]).import(overrun, None)
}

/// The result of a successful import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The policy as TOML.
    pub policy: String,
    /// What was omitted, or has a different meaning in the policy.
    pub diagnostics: Vec<Diagnostic>,
    /// Whether some limit uses [`OverrunMode::Deny`], and so does not charge a cost that exceeds
    /// its remaining quota.
    pub drops_costs: bool,
}

/// An error, warning or note about a line of the input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{line}: {message}")]
pub struct Diagnostic {
    /// The line number, counted from 1 across all files. See [`EnvoyFiles::describe`].
    pub line: usize,
    pub message: String,
    /// Whether a rule is omitted or does not behave as written. Also true for errors.
    pub changes_rule: bool,
}

impl Diagnostic {
    /// Creates an error, or a warning that a rule is omitted or changes meaning. `--strict` fails
    /// on warnings.
    fn warning(line: usize, text: impl Into<String>) -> Self {
        Self { line, message: text.into(), changes_rule: true }
    }

    /// Creates a note about something that affects no decision.
    fn info(line: usize, text: impl Into<String>) -> Self {
        Self { line, message: text.into(), changes_rule: false }
    }
}
