//! Moves the files of a new data directory out of the subfolder in which they were prepared.
//!
//! No node starts from a directory that has files but no `instance`. So `instance` is moved in
//! last. After a power failure in between, no node can start with only a part of its state.
//!
//! The file `instance` has the id and the seed of the directory's counters (`instance.rs`).

use std::ffi::OsString;
use std::path::Path;
use std::{fs, io};

use super::files::LOCK;
use super::instance::FILE_NAME as INSTANCE;

/// Name of the folder in which a new data directory is prepared.
pub const STAGING_DIRECTORY: &str = "unfinished";

/// Whether a directory belongs to an instance.
pub fn has_instance(data: &Path) -> bool {
    data.join(INSTANCE).exists()
}

/// Removes what an interrupted attempt has left in [`STAGING_DIRECTORY`]. A folder of that name
/// that has files, but no lock, is somebody else's.
///
/// # Errors
/// The operating system's, also if the folder is somebody else's.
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

/// Moves a data directory that was prepared in [`STAGING_DIRECTORY`] to its place.
///
/// # Errors
/// The operating system's.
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

/// Makes the names in a directory durable.
///
/// # Errors
/// The operating system's.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    fs::File::open(directory)?.sync_all()
}
