//! Expands the `LOG` arguments into a list of files.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use tollkeeper_engine::cold_sort::ColdSort;

use crate::ReplayError;

/// Directories count towards this maximum too.
pub(crate) const FILES_MAX: usize = 1_000_000;

/// Returns the files, or an error if a file occurs twice.
///
/// The files are sorted by path. File order breaks ties between requests with the same timestamp,
/// and must not depend on the order of the arguments.
pub(crate) fn find(arguments: &[PathBuf]) -> Result<Vec<PathBuf>, ReplayError> {
    let mut files = Vec::new();
    for path in arguments {
        if path.is_dir() {
            files.extend(walk_directory(path)?);
        } else {
            files.push(path.clone());
        }
    }
    files.cold_sort();

    let mut seen = BTreeSet::new();
    for path in &files {
        if !seen.insert(path.canonicalize().unwrap_or(path.clone())) {
            return Err(ReplayError::DuplicateFile(path.display().to_string()));
        }
    }
    Ok(files)
}

/// Lists the files under `directory` recursively, except hidden ones. A file that is also reached
/// through a symlink, such as a log rotation's `current`, is listed once.
fn walk_directory(directory: &Path) -> Result<Vec<PathBuf>, ReplayError> {
    let mut files = Vec::new();
    let mut seen = BTreeSet::new();
    let mut waiting = BTreeSet::from([directory.to_owned()]);
    while let Some(path) = waiting.pop_first() {
        let failed = |error: io::Error| ReplayError::Directory(path.display().to_string(), error);
        if !seen.insert(path.canonicalize().map_err(failed)?) {
            continue;
        }

        if path.is_file() {
            files.push(path);
        } else if path.is_dir() {
            for entry in path.read_dir().map_err(failed)? {
                let entry = entry.map_err(failed)?;
                if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                    waiting.insert(entry.path());
                }
                if seen.len() + waiting.len() > FILES_MAX {
                    return Err(ReplayError::TooManyFiles);
                }
            }
        }
    }

    if files.is_empty() {
        return Err(ReplayError::NoFiles(directory.display().to_string()));
    }
    Ok(files)
}
