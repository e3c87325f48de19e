//! Real files in a real directory. This is the only file that maps memory.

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

/// A process that uses the directory holds a lock on this file.
pub(super) const LOCK: &str = "lock";

/// A directory that this process has locked. Dropping it and its clones releases the lock.
#[derive(Clone)]
pub struct Directory {
    path: PathBuf,
    /// Holds the lock as long as it is open. `None` while the disk has no space for this file.
    lock: Arc<Mutex<Option<fs::File>>>,
}

/// Whether an error says that there is no space: no blocks, no inodes, or a quota is used up.
pub fn is_disk_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// Why a directory cannot be opened.
#[derive(Debug)]
pub enum OpenError {
    /// Operator: another process uses the directory.
    Locked,
    /// Operator: the operating system reports an error.
    Io(io::Error),
}

impl Directory {
    /// Opens and locks a directory. Creates it if it does not exist.
    ///
    /// # Errors
    /// The operating system's, or another process uses the directory.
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

    /// A directory for whose lock the disk has no space. It may not exist yet. It can be read, and
    /// takes the lock before its first change.
    pub(super) fn unlocked(path: &Path) -> Self {
        Self { path: path.to_owned(), lock: Arc::default() }
    }

    /// Takes the lock, unless this process has it.
    pub(super) fn ensure_locked(&self) -> io::Result<()> {
        let mut lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        if lock.is_some() {
            return Ok(());
        }

        if !self.path.exists() {
            create_directory(&self.path)?;
        }

        // If another process has made the file, what this one has read may be out of date.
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

/// Creates a directory and syncs its name.
pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    // Only the owner may read it, because it will contain the seed of all keys.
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
        // If the file was removed while it was being opened, `removal` may have taken it for
        // unused.
        fs::symlink_metadata(path).map(|_| mapped)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.ensure_locked()?;
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self.ensure_locked() {
            Err(error) if !is_disk_full(&error) => Err(error),
            // Without space for the lock, no other process has it either.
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
            // Some file systems cannot reserve space. A full disk then shows only at a write.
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

/// The size of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The capacity in bytes.
    pub total: u64,
    /// The bytes that are free, or that removed files are about to free.
    pub free: u64,
}

impl DiskSpace {
    /// Asks the file system that has this path. `None` if it reports no size.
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

/// Returns the kernel's boot id, which is different after every restart of the machine.
///
/// # Errors
/// The operating system's.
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

/// The content of a file, mapped into memory.
struct MappedFile {
    mapped: Mmap,
    /// Tells `removal` that the file is in use. On an overlay file system, a mapping alone does
    /// not.
    _file: fs::File,
}

/// Maps a whole file for reading.
///
/// # Errors
/// The operating system's.
pub fn map_file(path: &Path) -> io::Result<Bytes> {
    let file = fs::File::open(path)?;
    // An empty file cannot be mapped.
    if file.metadata()?.len() == 0 {
        return Ok(Bytes::new());
    }

    // Safety: nobody changes the mapped bytes. This process writes a file under another name
    // first. After that, it only appends to it, and the mapping does not cover the appended
    // part. It does write into segments of the log, but it maps them only while it opens the
    // log, and unmaps them before it writes. It shortens a removed file only if nobody has it
    // open. The directory's lock keeps other processes of ours from writing. Other programs
    // must not write to the directory, and its mode keeps other users away: see
    // `docs/internals/formats/disk.md`. No kind of mapping could replace this rule, because
    // even a private one shows later changes of its file. If somebody shortens the file all the
    // same, a signal ends this process.
    let mapped = unsafe { Mmap::map(&file)? };

    // Hints to read ahead. Without them, a file that is not cached is read page by page. That
    // is only slower, so errors are ignored.
    let _ = mapped.advise(Advice::Sequential);
    let _ = mapped.advise(Advice::WillNeed);
    Ok(Bytes::from_owner(MappedFile { mapped, _file: file }))
}

impl AsRef<[u8]> for MappedFile {
    fn as_ref(&self) -> &[u8] {
        &self.mapped
    }
}
