//! Which files of a data directory a node has written. It deletes and moves only those: operators
//! and their tools keep files there too, also inside the node's folders.

use std::path::{Path, PathBuf};
use std::{fs, io};

use tollkeeper_engine::cold_sort::ColdSort;

use super::files::{LOCK, create_directory};
use super::instance::FILE_NAME as INSTANCE;
use super::relocate::{list_names, sync_directory};
use super::storage::parse_file_number;

/// The file that says to which cluster a directory belongs.
pub const NODE_FILE: &str = "node";

/// An empty file. A node has cleared this directory itself, so other files in it are no sign of a
/// wrong `--data`.
pub(super) const EMPTIED_MARKER: &str = "emptied";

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
    NODE_FILE,
];

/// Their names while they are written.
const TEMP_FILES: [&str; 8] = [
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
const SUBDIRECTORIES: [&str; 2] = ["log", "history"];

/// Stands for the data directory itself where the name of a folder is expected.
const ROOT_DIRECTORY: &str = "";

/// Whether a node writes a file of this name at the top of its directory, and renames it once it is
/// whole.
pub(super) fn is_temp_file(name: &str) -> bool {
    TEMP_FILES.contains(&name) || parse_file_number(name, ".tmp").is_some()
}

/// Whether a file of this name in the folder of the log is still being written.
pub(super) fn is_log_temp_file(name: &str) -> bool {
    name == "mark.tmp" || parse_file_number(name, ".log.tmp").is_some()
}

/// Whether a file of this name at the top of a directory has a part of a node's state.
pub(super) fn is_state_file(name: &str) -> bool {
    FILES.contains(&name)
        || parse_file_number(name, ".snap").is_some()
        || parse_file_number(name, ".snap.aside").is_some()
}

fn is_node_file(directory: &str, name: &str) -> bool {
    match directory {
        "log" => {
            ["mark", LOCK].contains(&name)
                || parse_file_number(name, ".log").is_some()
                || is_log_temp_file(name)
        }
        "history" => {
            ["running", "stopped", "denials.sqlite", "denials.sqlite-journal"].contains(&name)
        }
        _ => is_state_file(name) || is_temp_file(name),
    }
}

/// The paths of a node's files, relative to its directory, without the lock file of that directory.
/// `instance` is the first, because no node starts from the others without it, and `node` is the
/// last.
pub(super) fn list_node_files(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for directory in SUBDIRECTORIES.into_iter().chain([ROOT_DIRECTORY]) {
        if !data.join(directory).is_dir() {
            continue;
        }
        for name in list_names(&data.join(directory))? {
            let file = Path::new(directory).join(&name);
            let has_own_name = name.to_str().is_some_and(|name| is_node_file(directory, name));
            if has_own_name && !data.join(&file).is_dir() {
                files.push(file);
            }
        }
    }

    // `false` sorts before `true`.
    files.cold_sort_by_key(|file| (file != Path::new(INSTANCE), file == Path::new(NODE_FILE)));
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
pub fn delete_node_files(data: &Path) -> io::Result<()> {
    for file in list_node_files(data)? {
        fs::remove_file(data.join(file))?;
    }
    remove_empty_subdirectories(data)
}

/// Moves a node's files to the folder `to`, which it creates if need be. After a crash, it can go
/// on.
///
/// # Errors
/// The operating system's.
pub fn move_node_files(data: &Path, to: &Path) -> io::Result<()> {
    create_directory(to)?;
    for file in list_node_files(data)? {
        let from = data.join(&file);
        let target = to.join(&file);
        let old_directory = from.parent().unwrap_or(data);
        let new_directory = target.parent().unwrap_or(to);
        create_directory(new_directory)?;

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
        sync_directory(new_directory)?;
        sync_directory(old_directory)?;
    }
    remove_empty_subdirectories(data)
}

/// Notes that a node may begin again in this directory, although other files remain in it.
///
/// # Errors
/// The operating system's.
pub fn mark_emptied(data: &Path) -> io::Result<()> {
    fs::File::options().append(true).create(true).open(data.join(EMPTIED_MARKER))?;
    sync_directory(data)
}

fn remove_empty_subdirectories(data: &Path) -> io::Result<()> {
    for directory in SUBDIRECTORIES.map(|directory| data.join(directory)) {
        // This fails for one that is missing, or that has somebody else's files.
        if fs::remove_dir(&directory).is_err() && directory.is_dir() {
            sync_directory(&directory)?;
        }
    }
    sync_directory(data)
}
