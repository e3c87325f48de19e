//! The [`Storage`] implementation for a real file system. No other module memory-maps files.

use std::fs::{self, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use memmap2::{Advice, Mmap};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use super::removal;
use super::storage::{File, Storage};

/// The file that a process locks while it uses the directory.
pub(super) const LOCK: &str = "lock";

/// A directory with an exclusive lock, which is released when the last clone is dropped.
#[derive(Clone)]
pub struct Directory {
    path: PathBuf,
    /// `None` if the lock file could not be created because the disk was full.
    lock: Arc<Mutex<Option<fs::File>>>,
}

/// Returns whether `error` was caused by a lack of blocks or inodes, a disk quota or a file size
/// limit.
pub fn is_disk_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

#[derive(Debug)]
pub enum OpenError {
    /// Another process holds the lock.
    Locked,
    Io(io::Error),
}

impl Directory {
    /// Locks the directory, creating it if necessary.
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        if !path.exists() {
            create_directory(path).map_err(OpenError::Io)?;
        }

        let lock = options().create(true).write(true).truncate(false).open(path.join(LOCK));
        let lock = lock.map_err(OpenError::Io)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { path: path.to_owned(), lock: Arc::new(Mutex::new(Some(lock))) }),
            Err(TryLockError::WouldBlock) => Err(OpenError::Locked),
            Err(TryLockError::Error(error)) => Err(OpenError::Io(error)),
        }
    }

    /// Opens the directory without a lock, because the disk has no space for the lock file.
    ///
    /// The directory need not exist yet. It can be read, and the first modification takes the lock.
    pub(super) fn unlocked(path: &Path) -> Self {
        Self { path: path.to_owned(), lock: Arc::default() }
    }

    /// Takes the lock if it is not yet held.
    pub(super) fn ensure_locked(&self) -> io::Result<()> {
        let mut lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        if lock.is_some() {
            return Ok(());
        }

        if !self.path.exists() {
            create_directory(&self.path)?;
        }

        // If another process has created the lock file, what this process has read may be stale.
        let file = match options().create_new(true).write(true).open(self.path.join(LOCK)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                let message =
                    "another process has opened the data directory since this node started";
                return Err(io::Error::other(message));
            }
            created => created?,
        };
        file.try_lock()?;
        *lock = Some(file);
        Ok(())
    }

    fn is_locked(&self) -> bool {
        self.lock.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }
}

/// Creates a directory and syncs its parent. Only the owner gets access, because the directory will
/// hold the hash seed.
pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => fs::File::open(parent)?.sync_all(),
        _ => fs::File::open(".")?.sync_all(),
    }
}

fn options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

impl Storage for Directory {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        if !self.is_locked() && !self.path.exists() {
            return Ok(names);
        }
        for entry in fs::read_dir(&self.path)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.ensure_locked()?;
        let file = options().read(true).write(true).create_new(true).open(self.path.join(name))?;
        Ok(Box::new(file))
    }

    fn open_append(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.ensure_locked()?;
        let file = options().append(true).open(self.path.join(name))?;
        Ok(Box::new(file))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.ensure_locked()?;
        let file = options().read(true).write(true).open(self.path.join(name))?;
        Ok(Box::new(file))
    }

    fn read(&self, name: &str) -> io::Result<Bytes> {
        let path = self.path.join(name);
        let mapped = map_file(&path)?;
        // Check that the file still exists. If it was deleted while being opened, `removal` may
        // have considered it unused and may be truncating it.
        fs::symlink_metadata(path).map(|_| mapped)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.ensure_locked()?;
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self.ensure_locked() {
            // If there is no space for the lock file, no other process can hold the lock either.
            Err(error) if !is_disk_full(&error) => Err(error),
            _ => removal::remove_file(&self.path, name),
        }
    }

    fn sync_directory(&self) -> io::Result<()> {
        fs::File::open(&self.path)?.sync_all()
    }
}

impl File for fs::File {
    fn sync(&self) -> io::Result<()> {
        (&*self).flush()?;
        self.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_all()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        match fallocate(self, FallocateFlags::empty(), 0, bytes) {
            // Some file systems cannot preallocate. A full disk is then detected only on a write.
            Err(errno) if [Errno::OPNOTSUPP, Errno::NOTSUP].contains(&errno) => self.set_len(bytes),
            allocated => Ok(allocated?),
        }
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.set_len(bytes)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        FileExt::write_at(self, bytes, offset)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, bytes, offset)
    }
}

/// The size and free space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    pub total: u64,
    /// Includes deleted files whose space is still being released.
    pub free: u64,
}

impl DiskSpace {
    /// Queries the file system that contains `path`. Returns `None` if the query fails or reports
    /// no size.
    pub fn for_path(path: &Path) -> Option<Self> {
        let stats = rustix::fs::statvfs(path).ok().filter(|stats| stats.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        let soon_free =
            fs::metadata(path).map_or(0, |metadata| removal::pending_bytes(metadata.dev()));
        Some(Self {
            total: bytes(stats.f_blocks),
            free: bytes(stats.f_bavail).saturating_add(soon_free),
        })
    }
}

/// Returns an id that changes whenever the machine reboots.
pub fn boot_id() -> io::Result<[u8; 16]> {
    let text = if cfg!(target_os = "macos") {
        tollkeeper_platform::macos::sysctl("kern.bootsessionuuid")?
    } else {
        fs::read_to_string("/proc/sys/kernel/random/boot_id")?
    };

    let digits: String = text.trim().chars().filter(|digit| *digit != '-').collect();
    match u128::from_str_radix(&digits, 16) {
        Ok(id) if digits.len() == 32 => Ok(id.to_be_bytes()),
        _ => {
            let detail = format!("the boot id must have 32 hexadecimal digits, but is {text:?}");
            Err(io::Error::new(io::ErrorKind::InvalidData, detail))
        }
    }
}

struct MappedFile {
    mapped: Mmap,
    /// Kept open so that `removal` can tell that the file is in use. On an overlay file system, the
    /// mapping alone does not show that.
    _file: fs::File,
}

/// Maps a whole file read-only. The mapped bytes must not be modified while the result is alive.
pub fn map_file(path: &Path) -> io::Result<Bytes> {
    let file = fs::File::open(path)?;
    // An empty file cannot be mapped.
    if file.metadata()?.len() == 0 {
        return Ok(Bytes::new());
    }

    // SAFETY: The mapped bytes are never modified:
    //
    // - This process writes a file under a temporary name first. Afterwards it only appends, beyond
    //   the mapped range.
    // - Log segments are written in place, but are mapped only while the log is being opened, and
    //   unmapped before the first write.
    // - A deleted file is truncated only if nobody has it open.
    // - The directory's lock excludes other Tollkeeper processes, and its mode excludes other
    //   users. Other programs must not write to the directory (see
    //   `docs/internals/formats/disk.md`).
    //
    // A private mapping would not lift the last requirement, because it also reflects later changes
    // to the file. If another program does truncate the file, a signal kills this process.
    let mapped = unsafe { Mmap::map(&file)? };

    // Without readahead, an uncached file is read one page at a time. That is only slower, so
    // errors are ignored.
    let _ = mapped.advise(Advice::Sequential);
    let _ = mapped.advise(Advice::WillNeed);
    Ok(Bytes::from_owner(MappedFile { mapped, _file: file }))
}

impl AsRef<[u8]> for MappedFile {
    fn as_ref(&self) -> &[u8] {
        &self.mapped
    }
}
