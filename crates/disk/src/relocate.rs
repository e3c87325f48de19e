//! Installs a new set of files in a data directory, from the subdirectory where they were staged.
//!
//! A node refuses to start from a directory that has files but no `instance` file. That file is
//! therefore moved last, so that a power failure cannot let a node start with partial state.

use std::ffi::OsString;
use std::path::Path;
use std::{fs, io};

use super::files::LOCK;
use super::instance::FILE_NAME as INSTANCE;

pub const STAGING_DIRECTORY: &str = "unfinished";

pub fn has_instance(data: &Path) -> bool {
    data.join(INSTANCE).exists()
}

/// Removes what an interrupted attempt left in [`STAGING_DIRECTORY`].
///
/// # Errors
///
/// Fails if that directory has files but no lock file, because a node then did not create it.
pub fn remove_staging(data: &Path) -> io::Result<()> {
    let directory = data.join(STAGING_DIRECTORY);
    if !directory.exists() {
        return Ok(());
    }
    if directory.join(LOCK).exists() {
        fs::remove_dir_all(directory)
    } else {
        fs::remove_dir(directory)
    }
}

/// Moves the files in [`STAGING_DIRECTORY`] into `data`.
pub fn install_staged(data: &Path) -> io::Result<()> {
    install_from(&data.join(STAGING_DIRECTORY), data)
}

pub(super) fn install_from(new: &Path, data: &Path) -> io::Result<()> {
    for name in list_names(new)?.iter().filter(|name| *name != INSTANCE && *name != LOCK) {
        fs::rename(new.join(name), data.join(name))?;
    }
    sync_directory(data)?;
    fs::rename(new.join(INSTANCE), data.join(INSTANCE))?;
    sync_directory(data)?;
    fs::remove_dir_all(new)
}

pub(super) fn list_names(directory: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.file_name())).collect()
}

/// Makes the creation, renaming and removal of files in `directory` durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    fs::File::open(directory)?.sync_all()
}
