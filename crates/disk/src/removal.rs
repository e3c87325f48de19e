//! Deletes files, and frees the space of large files gradually.
//!
//! A file system mounted with `discard` reports each freed block to the disk, and all syncs on that
//! disk wait meanwhile. For a few log segments, that takes longer than a gateway's timeout. A large
//! file is therefore unlinked but kept open, and a background thread truncates it in steps. If the
//! process exits first, the kernel frees the rest.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Freeing this much delays a sync by a few milliseconds.
const STEP_BYTES: u64 = 2 << 20;

/// Even with this pause after each step, space is freed several times faster than a log can grow.
const STEP_INTERVAL: Duration = Duration::from_millis(10);

/// The maximum number of pending files. Further files are freed immediately.
///
/// Each pending file holds a descriptor. A cluster node can spare them, because it reserves two for
/// each segment in the log's budget (see `open_files.rs` in the `node` crate).
const FILES_MAX: usize = 16;

/// Files stay pending only while their disk has this many times their size free, so that they never
/// cause a write to fail.
const CAPACITY_FACTOR: u64 = 8;

/// Files waiting to be freed. A thread is running whenever the queue is not empty.
static PENDING: Mutex<VecDeque<Arc<RemovedFile>>> = Mutex::new(VecDeque::new());

/// An unlinked file. Closing it frees its remaining blocks.
struct RemovedFile {
    file: File,
    directory: PathBuf,
}

fn lock_pending() -> MutexGuard<'static, VecDeque<Arc<RemovedFile>>> {
    PENDING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Unlinks a file, and frees its blocks in the background if it is large. The file stays intact for
/// anyone who has it open or has a hard link to it.
pub(super) fn remove_file(directory: &Path, name: &str) -> io::Result<()> {
    let path = directory.join(name);
    let is_large = fs::symlink_metadata(&path)?.len() > STEP_BYTES;
    let opened = is_large.then(|| OpenOptions::new().write(true).open(&path));
    fs::remove_file(&path)?;

    // A file that is small or could not be opened is freed immediately.
    let Some(Ok(file)) = opened else { return Ok(()) };
    if file.metadata().is_ok_and(|metadata| metadata.nlink() == 0) && may_truncate(&file) {
        let mut pending = lock_pending();
        // The thread exits when the queue is empty, so the first file needs a new thread.
        let has_thread = !pending.is_empty() || start_thread().is_ok();
        if has_thread && pending.len() < FILES_MAX {
            pending.push_back(Arc::new(RemovedFile { file, directory: directory.to_owned() }));
        }
    }
    Ok(())
}

fn start_thread() -> io::Result<()> {
    std::thread::Builder::new().name("removal".to_owned()).spawn(free_all)?;
    Ok(())
}

/// Returns the bytes on `device` that are about to be freed.
pub(super) fn pending_bytes(device: u64) -> u64 {
    let pending = lock_pending();
    let files = pending.iter().filter_map(|removed| removed.file.metadata().ok());
    files.filter(|metadata| metadata.dev() == device).map(|metadata| metadata.len()).sum()
}

fn free_all() {
    let mut first = lock_pending().front().cloned();
    while let Some(removed) = first {
        // On an error, closing the file frees the rest.
        let _ = truncate_step(&removed);
        let mut pending = lock_pending();
        pending.pop_front();
        first = pending.front().cloned();
    }
}

/// Truncates the file in steps, for as long as that is safe.
fn truncate_step(removed: &RemovedFile) -> io::Result<()> {
    // The unlink must be durable first, or a crash could bring back a truncated file.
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
    has_free_space(file) && is_exclusively_open(file)
}

fn has_free_space(file: &File) -> bool {
    let Ok(metadata) = file.metadata() else { return false };
    let Ok(disk) = rustix::fs::fstatvfs(file) else { return false };

    let bytes = metadata.len().max(pending_bytes(metadata.dev()));
    disk.f_bavail.saturating_mul(disk.f_frsize) / CAPACITY_FACTOR >= bytes
}

/// Returns whether the file is open nowhere else, in any process. Only then does Linux grant a
/// write lease, so this function takes a lease and releases it.
#[cfg(target_os = "linux")]
fn is_exclusively_open(file: &File) -> bool {
    /// The `fcntl` command that selects the signal for a descriptor.
    const F_SETSIG: libc::c_int = 10;
    let descriptor = std::os::fd::AsRawFd::as_raw_fd(file);
    // SAFETY: `file` keeps the descriptor open, and these commands take only an integer argument.
    let set = |command, value: libc::c_int| unsafe { libc::fcntl(descriptor, command, value) } == 0;
    // Opening the file during the lease raises a signal in this process. The default, `SIGIO`,
    // would terminate the process, whereas `SIGURG` is ignored by default.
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
