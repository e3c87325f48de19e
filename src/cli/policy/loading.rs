//! Reads and compiles policy files for the commands, and reports their errors.

use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;

use serde_json::{Value, json};

use crate::cli::{EXIT_FAILED, fail};
use crate::engine::key::Seed;
use crate::node;
use crate::policy::{LoadError, LoadErrors, Policy, Source};

/// The hash seed for policies that a command compiles. A seed only determines where keys go in the
/// table, so it affects neither the policy nor its tests.
pub(in crate::cli) const DUMMY_SEED: Seed = Seed::new([0; 16]);

#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum PolicyError {
    #[error("{0}")]
    Unreadable(String),
    #[error("the policy has errors")]
    Invalid(LoadErrors),
}

impl PolicyError {
    /// Prints the error to standard error, and returns the exit code.
    pub(in crate::cli) fn print(&self) -> ExitCode {
        match self {
            Self::Unreadable(message) => fail(message),
            Self::Invalid(errors) => {
                let mut stderr = io::stderr().lock();
                let rendered = if stderr.is_terminal() {
                    errors.render_colored()
                } else {
                    errors.render_plain()
                };
                let _ = write!(stderr, "{rendered}");
                ExitCode::from(EXIT_FAILED)
            }
        }
    }

    pub(super) fn as_json(&self) -> Vec<Value> {
        match self {
            Self::Unreadable(message) => vec![json!({
                "file": null, "line": null, "column": null, "code": null, "message": message,
                "help": null,
            })],
            Self::Invalid(errors) => errors.iter().map(finding_as_json).collect(),
        }
    }
}

pub(super) fn finding_as_json(finding: &LoadError) -> Value {
    json!({
        "file": finding.source,
        "line": finding.line,
        "column": finding.column,
        "code": finding.code.name(),
        "message": finding.message,
        "help": finding.help,
    })
}

pub(super) fn load(path: &Path) -> Result<Policy, PolicyError> {
    load_with_files(path, &DUMMY_SEED).map(|(policy, _)| policy)
}

/// Compiles the file or directory at `path`. Also returns the name and text of each file.
pub(in crate::cli) fn load_with_files(
    path: &Path,
    seed: &Seed,
) -> Result<(Policy, Vec<(String, String)>), PolicyError> {
    let files = node::read_policy(path).map_err(|error| {
        PolicyError::Unreadable(format!("cannot read policy {}: {error}", path.display()))
    })?;
    let sources: Vec<Source<'_>> = files.iter().map(|(name, text)| Source { name, text }).collect();
    Ok((Policy::compile(&sources, seed).map_err(PolicyError::Invalid)?, files))
}

pub(super) fn compile(sources: &[Source<'_>]) -> Result<Policy, PolicyError> {
    Policy::compile(sources, &DUMMY_SEED).map_err(PolicyError::Invalid)
}
