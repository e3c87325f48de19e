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
pub const UNFINISHED_FOLDER: &str = "unfinished";

/// Whether a directory belongs to an instance.
pub fn has_instance(data: &Path) -> bool {
    data.join(INSTANCE).exists()
}

/// Removes what an interrupted attempt has left in [`UNFINISHED_FOLDER`]. A folder of that name
/// that has files, but no lock, is somebody else's.
///
/// # Errors
/// The operating system's, also if the folder is somebody else's.
pub fn remove_unfinished(data: &Path) -> io::Result<()> {
    let folder = data.join(UNFINISHED_FOLDER);
    if !folder.exists() {
        return Ok(());
    }
    if folder.join(LOCK).exists() { fs::remove_dir_all(folder) } else { fs::remove_dir(folder) }
}

/// Moves a data directory that was prepared in [`UNFINISHED_FOLDER`] to its place.
///
/// # Errors
/// The operating system's.
pub fn move_in(data: &Path) -> io::Result<()> {
    move_in_from(&data.join(UNFINISHED_FOLDER), data)
}

pub(super) fn move_in_from(new: &Path, data: &Path) -> io::Result<()> {
    for name in names(new)?.iter().filter(|name| *name != INSTANCE && *name != LOCK) {
        fs::rename(new.join(name), data.join(name))?;
    }
    sync(data)?;
    fs::rename(new.join(INSTANCE), data.join(INSTANCE))?;
    sync(data)?;
    fs::remove_dir_all(new)
}

pub(super) fn names(directory: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.file_name())).collect()
}

/// Makes the names in a directory durable.
///
/// # Errors
/// The operating system's.
pub fn sync(directory: &Path) -> io::Result<()> {
    fs::File::open(directory)?.sync_all()
}
