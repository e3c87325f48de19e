//! Which files of a data directory a node has written. It deletes and moves only those: operators
//! and their tools keep files there too, also inside the node's folders.

use std::path::{Path, PathBuf};
use std::{fs, io};

use tollkeeper_engine::cold_sort::ColdSort;

use super::files::{LOCK, create_directory};
use super::instance::FILE_NAME as INSTANCE;
use super::relocate::{names, sync};
use super::storage::number_in;

/// The file that says to which cluster a directory belongs.
pub const NODE: &str = "node";

/// An empty file. A node has cleared this directory itself, so other files in it are no sign of a
/// wrong `--data`.
pub(super) const EMPTIED: &str = "emptied";

/// The files at the top of a data directory, besides snapshots.
const FILES: [&str; 9] = [
    INSTANCE,
    "changes",
    "applied-policy",
    "addresses",
    "budgets",
    "notices.jsonl",
    // The files of arrears keep their released names.
    "debts",
    "debts-reserve",
    NODE,
];

/// Their names while they are written.
const UNFINISHED_FILES: [&str; 8] = [
    "instance.tmp",
    "changes.tmp",
    "applied-policy.tmp",
    "addresses.tmp",
    "budgets.new",
    "notices.tmp",
    "debts.tmp",
    "node.tmp",
];

/// The folders of a data directory.
const FOLDERS: [&str; 2] = ["log", "history"];

/// Stands for the data directory itself where the name of a folder is expected.
const TOP_FOLDER: &str = "";

/// Whether a node writes a file of this name at the top of its directory, and renames it once it is
/// whole.
pub(super) fn is_unfinished(name: &str) -> bool {
    UNFINISHED_FILES.contains(&name) || number_in(name, ".tmp").is_some()
}

/// Whether a file of this name in the folder of the log is still being written.
pub(super) fn is_unfinished_in_log(name: &str) -> bool {
    name == "mark.tmp" || number_in(name, ".log.tmp").is_some()
}

/// Whether a file of this name at the top of a directory has a part of a node's state.
pub(super) fn is_state(name: &str) -> bool {
    FILES.contains(&name)
        || number_in(name, ".snap").is_some()
        || number_in(name, ".snap.aside").is_some()
}

fn is_own(folder: &str, name: &str) -> bool {
    match folder {
        "log" => {
            ["mark", LOCK].contains(&name)
                || number_in(name, ".log").is_some()
                || is_unfinished_in_log(name)
        }
        "history" => {
            ["running", "stopped", "denials.sqlite", "denials.sqlite-journal"].contains(&name)
        }
        _ => is_state(name) || is_unfinished(name),
    }
}

/// The paths of a node's files, relative to its directory, without the lock file of that directory.
/// `instance` is the first, because no node starts from the others without it, and `node` is the
/// last.
pub(super) fn own_files(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for folder in FOLDERS.into_iter().chain([TOP_FOLDER]) {
        if !data.join(folder).is_dir() {
            continue;
        }
        for name in names(&data.join(folder))? {
            let file = Path::new(folder).join(&name);
            let has_own_name = name.to_str().is_some_and(|name| is_own(folder, name));
            if has_own_name && !data.join(&file).is_dir() {
                files.push(file);
            }
        }
    }

    // `false` sorts before `true`.
    files.cold_sort_by_key(|file| (file != Path::new(INSTANCE), file == Path::new(NODE)));
    Ok(files)
}

/// Whether a node has ever opened its log in this directory.
pub fn has_log(data: &Path) -> bool {
    data.join("log").join("mark").exists()
}

/// Deletes a node's files, and its folders if they are empty then.
///
/// # Errors
/// The operating system's.
pub fn delete_own_files(data: &Path) -> io::Result<()> {
    for file in own_files(data)? {
        fs::remove_file(data.join(file))?;
    }
    remove_empty_folders(data)
}

/// Moves a node's files to the folder `to`, which it creates if need be. After a crash, it can go
/// on.
///
/// # Errors
/// The operating system's.
pub fn move_own_files(data: &Path, to: &Path) -> io::Result<()> {
    create_directory(to)?;
    for file in own_files(data)? {
        let from = data.join(&file);
        let target = to.join(&file);
        let old_folder = from.parent().unwrap_or(data);
        let new_folder = target.parent().unwrap_or(to);
        create_directory(new_folder)?;

        match fs::rename(&from, &target) {
            // The log may have a disk of its own.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                fs::copy(&from, &target)?;
                fs::File::open(&target)?.sync_all()?;
                fs::remove_file(&from)?;
            }
            renamed => renamed?,
        }

        // The order of the files must hold after a loss of power too.
        sync(new_folder)?;
        sync(old_folder)?;
    }
    remove_empty_folders(data)
}

/// Notes that a node may begin again in this directory, although other files remain in it.
///
/// # Errors
/// The operating system's.
pub fn mark_emptied(data: &Path) -> io::Result<()> {
    fs::File::options().append(true).create(true).open(data.join(EMPTIED))?;
    sync(data)
}

fn remove_empty_folders(data: &Path) -> io::Result<()> {
    for folder in FOLDERS.map(|folder| data.join(folder)) {
        // This fails for one that is missing, or that has somebody else's files.
        if fs::remove_dir(&folder).is_err() && folder.is_dir() {
            sync(&folder)?;
        }
    }
    sync(data)
}
