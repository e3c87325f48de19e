//! Reads a policy from a file or a directory of files, and compiles it.

use std::io;
use std::path::Path;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::key::Seed;
use tollkeeper_policy::{self as policy, Policy, Source};

use crate::StartError;

/// The maximum combined size of a policy's files.
const POLICY_BYTES_MAX: u64 = policy::maxima::POLICY_BYTES_MAX as u64;

/// Compiles the policy file or directory at `path`, or the built-in policy if `path` is `None`.
/// Also returns a human-readable origin.
///
/// # Errors
///
/// Fails if a file cannot be read or the policy is invalid.
pub fn load_policy(path: Option<&Path>, seed: &Seed) -> Result<(Policy, String), StartError> {
    let Some(path) = path else {
        let policy = Policy::compile(&[policy::BUILT_IN], seed);
        return policy
            .map(|policy| (policy, built_in_origin()))
            .map_err(|errors| StartError::Policy(errors.to_string()));
    };

    let files = read_policy(path)
        .map_err(|source| StartError::ReadPolicy { path: path.to_owned(), source })?;
    let sources: Vec<Source<'_>> = files.iter().map(|(name, text)| Source { name, text }).collect();
    match Policy::compile(&sources, seed) {
        Ok(policy) => Ok((policy, path.display().to_string())),
        Err(errors) => Err(StartError::Policy(errors.to_string())),
    }
}

pub(crate) fn built_in_origin() -> String {
    format!("built-in example \"{}\"", policy::BUILT_IN.name)
}

/// Returns the name and text of the file at `path`, or of each `*.toml` file in that directory,
/// sorted by name.
pub fn read_policy(path: &Path) -> io::Result<Vec<(String, String)>> {
    let mut paths = vec![path.to_owned()];
    if path.is_dir() {
        paths = std::fs::read_dir(path)?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<io::Result<Vec<_>>>()?;
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "toml"));
        paths.cold_sort();
        if paths.is_empty() {
            return Err(io::Error::other("the directory has no *.toml files"));
        }
    }

    let mut bytes = 0;
    let mut files = Vec::new();
    for path in &paths {
        let text = read_text(path)?;
        bytes += text.len() as u64;
        if bytes > POLICY_BYTES_MAX {
            let message = format!("the files may have at most {POLICY_BYTES_MAX} bytes together");
            return Err(io::Error::other(message));
        }
        files.push((path.display().to_string(), text));
    }
    Ok(files)
}

/// Reads a text file, unless it exceeds the maximum size of a policy.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::metadata(path)?.len();
    if bytes > POLICY_BYTES_MAX {
        let message =
            format!("the file may have at most {POLICY_BYTES_MAX} bytes, but has {bytes}");
        return Err(io::Error::other(message));
    }
    std::fs::read_to_string(path)
}
