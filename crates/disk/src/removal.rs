//! Removes files, and frees the space of large ones a little at a time.
//!
//! A file system that is mounted with `discard` tells the disk about each block that it frees, and
//! all syncs on that disk wait meanwhile. For a few segments of the log, that takes longer than a
//! gateway waits for an answer. So a large file loses its name at once, and a thread then shortens
//! it in steps. If the process ends before that, the system frees the rest.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// One step frees this much, which delays a sync by a few milliseconds.
const STEP_BYTES: u64 = 2 << 20;

/// The pause after a step. With it, space is freed several times as fast as a log can grow.
const STEP_INTERVAL: Duration = Duration::from_millis(10);

/// The most files that wait. Further ones are freed at once. Each waiting file takes a file
/// descriptor. A cluster node has those to spare: it reserves two for each segment of the log's
/// budget (`open_files.rs` in the crate `node`).
const FILES_MAX: usize = 16;

/// Files wait only while their disk has this many times their size free, so no write fails for
/// them.
const CAPACITY_FACTOR: u64 = 8;

/// The removed files whose space is not freed yet. While there are any, a thread shortens the
/// first.
static PENDING: Mutex<VecDeque<Arc<RemovedFile>>> = Mutex::new(VecDeque::new());

/// A file without a name. Closing it frees all that is left of it.
struct RemovedFile {
    file: File,
    /// Where its name was.
    directory: PathBuf,
}

fn lock_pending() -> MutexGuard<'static, VecDeque<Arc<RemovedFile>>> {
    PENDING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Removes a file. Whoever has it open, or has another name for it, can still read all of it.
pub(super) fn remove_file(directory: &Path, name: &str) -> io::Result<()> {
    let path = directory.join(name);
    let is_large = fs::symlink_metadata(&path)?.len() > STEP_BYTES;
    let opened = is_large.then(|| OpenOptions::new().write(true).open(&path));
    fs::remove_file(&path)?;

    // A file that is small, or could not be opened, is left to the system to free at once.
    let Some(Ok(file)) = opened else { return Ok(()) };
    if file.metadata().is_ok_and(|metadata| metadata.nlink() == 0) && may_truncate(&file) {
        let mut waiting = lock_pending();
        // The thread ends when no file waits, so the first file needs a new one.
        let has_thread = !waiting.is_empty() || start_thread().is_ok();
        if has_thread && waiting.len() < FILES_MAX {
            waiting.push_back(Arc::new(RemovedFile { file, directory: directory.to_owned() }));
        }
    }
    Ok(())
}

fn start_thread() -> io::Result<()> {
    std::thread::Builder::new().name("removal".to_owned()).spawn(free_all)?;
    Ok(())
}

/// The bytes on this device that will be free in a moment.
pub(super) fn pending_bytes(device: u64) -> u64 {
    let waiting = lock_pending();
    let files = waiting.iter().filter_map(|removed| removed.file.metadata().ok());
    files.filter(|metadata| metadata.dev() == device).map(|metadata| metadata.len()).sum()
}

fn free_all() {
    let mut first = lock_pending().front().cloned();
    while let Some(removed) = first {
        // After an error, the rest is freed at once.
        let _ = truncate_step(&removed);
        let mut waiting = lock_pending();
        waiting.pop_front();
        first = waiting.front().cloned();
    }
}

fn truncate_step(removed: &RemovedFile) -> io::Result<()> {
    // Otherwise a power failure could bring back the name, with only a part of the content.
    File::open(&removed.directory)?.sync_all()?;
    let mut left = removed.file.metadata()?.len();
    while left > 0 && may_truncate(&removed.file) {
        left = left.saturating_sub(STEP_BYTES);
        removed.file.set_len(left)?;
        std::thread::sleep(STEP_INTERVAL);
    }
    Ok(())
}

fn may_truncate(file: &File) -> bool {
    has_capacity(file) && is_exclusively_open(file)
}

/// Whether the file's disk has so much free space that the file can wait, see [`CAPACITY_FACTOR`].
fn has_capacity(file: &File) -> bool {
    let Ok(metadata) = file.metadata() else { return false };
    let Ok(disk) = rustix::fs::fstatvfs(file) else { return false };

    let bytes = metadata.len().max(pending_bytes(metadata.dev()));
    disk.f_bavail.saturating_mul(disk.f_frsize) / CAPACITY_FACTOR >= bytes
}

/// Whether nobody else has this file open, in any process. Only in that case does Linux grant a
/// write lease (`F_SETLEASE`), so this takes one and gives it back.
#[cfg(target_os = "linux")]
fn is_exclusively_open(file: &File) -> bool {
    // Linux's number for the `fcntl` command that chooses the signal of a descriptor.
    const F_SETSIG: libc::c_int = 10;
    let descriptor = std::os::fd::AsRawFd::as_raw_fd(file);
    // Safety: the descriptor is open, and these commands take a number and touch no memory.
    let set = |command, value: libc::c_int| unsafe { libc::fcntl(descriptor, command, value) } == 0;
    // If somebody opens the file during the lease, a signal comes. The usual one, `SIGIO`, would
    // end the process, whereas `SIGURG` is ignored by default.
    set(F_SETSIG, libc::SIGURG)
        && set(libc::F_SETLEASE, libc::F_WRLCK)
        && set(libc::F_SETLEASE, libc::F_UNLCK)
}

#[cfg(not(target_os = "linux"))]
fn is_exclusively_open(_: &File) -> bool {
    false
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::io::{Read, Write};

    use super::*;
    use crate::map_file;

    const BYTES: usize = 5 * STEP_BYTES as usize + 1;

    fn wait_until_all_is_free() {
        for _ in 0..6_000 {
            if lock_pending().is_empty() {
                return;
            }
            std::thread::sleep(STEP_INTERVAL);
        }
        panic!("files still wait");
    }

    #[test]
    fn a_removed_file_stays_whole_for_all_who_still_use_it() {
        let directory = tempfile::tempdir().unwrap();
        let names = ["open", "mapped", "linked", "unused"];
        let paths = names.map(|name| directory.path().join(name));
        let content = vec![7; BYTES];
        paths.iter().for_each(|path| fs::write(path, &content).unwrap());
        let mut open = File::open(&paths[0]).unwrap();
        let mapped = map_file(&paths[1]).unwrap();
        let [link, pointer] = ["link", "pointer"].map(|name| directory.path().join(name));
        fs::hard_link(&paths[2], &link).unwrap();
        std::os::unix::fs::symlink(&link, &pointer).unwrap();

        let remove = |name| remove_file(directory.path(), name);
        names.into_iter().chain(["pointer"]).for_each(|name| remove(name).unwrap());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        wait_until_all_is_free();
        let mut read = Vec::new();
        open.read_to_end(&mut read).unwrap();
        assert!(read == content && *mapped == content && fs::read(link).unwrap() == content);
        assert_eq!(remove("unused").unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    /// Regression: segments were freed at once, and a healthy cluster then gave local answers.
    #[test]
    fn an_unused_file_is_shortened_until_it_is_empty() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("segment");
        let file = File::create(&path).unwrap();
        file.set_len(4 * BYTES as u64).unwrap();
        if !may_truncate(&file) {
            let reason = "the temporary directory has too little room, or grants no leases";
            return writeln!(io::stderr(), "SKIPPED shortening a removed file: {reason}").unwrap();
        }
        file.set_len(BYTES as u64).unwrap();
        drop(file);
        // Such a descriptor only shows the file's size, and is no use of it.
        let flags = rustix::fs::OFlags::PATH;
        let watched =
            File::from(rustix::fs::open(&path, flags, rustix::fs::Mode::empty()).unwrap());
        remove_file(directory.path(), "segment").unwrap();
        wait_until_all_is_free();
        assert_eq!(watched.metadata().unwrap().len(), 0);
    }
}
