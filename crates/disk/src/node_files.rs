//! Identifies the files that a node writes in its data directory.
//!
//! Operators and their tools keep files there too, even in the node's subdirectories. A node must
//! delete and move only its own files.

use std::path::{Path, PathBuf};
use std::{fs, io};

use tollkeeper_engine::cold_sort::ColdSort;

use super::files::{LOCK, create_directory};
use super::instance::FILE_NAME as INSTANCE;
use super::relocate::{list_names, sync_directory};
use super::storage::parse_file_number;

/// The file that records which cluster a directory belongs to.
pub const NODE_FILE: &str = "node";

/// An empty file which shows that a node cleared this directory itself. Unrelated files then do not
/// indicate a wrong `--data`.
pub(super) const EMPTIED_MARKER: &str = "emptied";

/// The top-level files, other than snapshots.
const FILES: [&str; 10] = [
    INSTANCE,
    "changes",
    "applied-policy",
    "policy-history",
    "addresses",
    "budgets",
    "notices.jsonl",
    // The files for deferred writes keep their released names.
    "debts",
    "debts-reserve",
    NODE_FILE,
];

const TEMP_FILES: [&str; 9] = [
    "instance.tmp",
    "changes.tmp",
    "applied-policy.tmp",
    "policy-history.tmp",
    "addresses.tmp",
    "budgets.new",
    "notices.tmp",
    "debts.tmp",
    "node.tmp",
];

const SUBDIRECTORIES: [&str; 2] = ["log", "history"];

/// The data directory itself, where a subdirectory name is expected.
const ROOT_DIRECTORY: &str = "";

/// Returns whether `name` is a top-level file that is renamed once it is complete.
pub(super) fn is_temp_file(name: &str) -> bool {
    TEMP_FILES.contains(&name) || parse_file_number(name, ".tmp").is_some()
}

pub(super) fn is_log_temp_file(name: &str) -> bool {
    name == "mark.tmp" || parse_file_number(name, ".log.tmp").is_some()
}

/// Returns whether `name` is a top-level file that holds part of a node's state.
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

/// Returns the node's files relative to `data`, except the top-level lock file.
///
/// `instance` comes first, because a node cannot start from the remaining files without it. `node`
/// comes last.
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

/// Returns whether a node has ever opened a log in `data`.
pub fn has_log(data: &Path) -> bool {
    data.join("log").join("mark").exists()
}

/// Durably deletes the node's files, and its subdirectories if they are then empty.
pub fn delete_node_files(data: &Path) -> io::Result<()> {
    for file in list_node_files(data)? {
        fs::remove_file(data.join(file))?;
    }
    remove_empty_subdirectories(data)
}

/// Durably moves the node's files to `to`, which is created if necessary. Safe to repeat after a
/// crash.
pub fn move_node_files(data: &Path, to: &Path) -> io::Result<()> {
    create_directory(to)?;
    for file in list_node_files(data)? {
        let from = data.join(&file);
        let target = to.join(&file);
        let old_directory = from.parent().unwrap_or(data);
        let new_directory = target.parent().unwrap_or(to);
        create_directory(new_directory)?;

        match fs::rename(&from, &target) {
            // The log may be on a separate disk.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                move_by_copy(&from, &target, || sync_directory(new_directory))?;
            }
            renamed => renamed?,
        }

        // Sync after each file, so that the order of the moves also holds after a power failure.
        sync_directory(new_directory)?;
        sync_directory(old_directory)?;
    }
    remove_empty_subdirectories(data)
}

/// Moves a file to another file system. The original is deleted only once the copy and its name are
/// durable, and a copy that is not durable is deleted.
fn move_by_copy(
    from: &Path,
    target: &Path,
    sync_target_directory: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    fs::copy(from, target)
        .and_then(|_| fs::File::open(target)?.sync_all())
        .and_then(|()| sync_target_directory())
        .inspect_err(|_| _ = fs::remove_file(target))?;
    fs::remove_file(from)
}

/// Marks `data` as emptied on purpose, so that a node may start there despite unrelated files.
pub fn mark_emptied(data: &Path) -> io::Result<()> {
    fs::File::options().append(true).create(true).open(data.join(EMPTIED_MARKER))?;
    sync_directory(data)
}

fn remove_empty_subdirectories(data: &Path) -> io::Result<()> {
    for directory in SUBDIRECTORIES.map(|directory| data.join(directory)) {
        // Removal fails if the directory is missing or holds unrelated files.
        if fs::remove_dir(&directory).is_err() && directory.is_dir() {
            sync_directory(&directory)?;
        }
    }
    sync_directory(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the original was deleted first, so a power failure could lose both names.
    #[test]
    fn a_file_is_deleted_only_after_the_directory_of_its_copy_is_synced() {
        let directory =
            std::env::temp_dir().join(format!("tollkeeper-move-{}", std::process::id()));
        create_directory(&directory).unwrap();
        let [from, target] = ["from", "target"].map(|name| directory.join(name));
        fs::write(&from, "log").unwrap();

        assert!(move_by_copy(&from, &target, || Err(io::Error::other("no sync"))).is_err());
        assert_eq!([from.exists(), target.exists()], [true, false]);

        move_by_copy(&from, &target, || Ok(())).unwrap();
        assert_eq!((from.exists(), &*fs::read_to_string(&target).unwrap()), (false, "log"));
        fs::remove_dir_all(directory).unwrap();
    }
}
