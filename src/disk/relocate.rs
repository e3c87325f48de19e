//! Moves all files of a data directory into a subfolder, or out of one.
//!
//! No node starts from a directory that has files but no `instance`. So `instance` is moved out
//! first and moved in last. After a power failure in between, no node can start with only a part of
//! its state.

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

/// Moves the files of a data directory to the new folder `old`. The lock, `lost+found` and a
/// directory that is being prepared stay.
///
/// # Errors
/// The operating system's, also if `old` exists already.
pub fn move_out(data: &Path, old: &Path) -> io::Result<()> {
    let stay = [LOCK, "lost+found", UNFINISHED_FOLDER].map(OsString::from);
    let names = names(data)?;
    fs::create_dir(old)?;
    fs::rename(data.join(INSTANCE), old.join(INSTANCE))?;
    sync(data)?;
    for name in names.iter().filter(|name| *name != INSTANCE && !stay.contains(name)) {
        fs::rename(data.join(name), old.join(name))?;
    }
    sync(old)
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

pub(super) fn sync(directory: &Path) -> io::Result<()> {
    fs::File::open(directory)?.sync_all()
}
