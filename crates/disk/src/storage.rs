//! The interface to the file system: one directory without subdirectories. `files` implements it
//! with real files. `faulty` implements it for tests, with a disk in memory that can lose data,
//! write only a part of it, or be full.

use std::io::{self, Write};

use bytes::Bytes;

/// A directory of files.
///
/// It is used as a trait object. A type parameter would reach up to Raft, which would then be
/// compiled once for the program and once for the simulation.
pub trait Storage: Send + Sync + 'static {
    /// Returns the names of all files, in any order.
    ///
    /// # Errors
    /// The operating system's.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates a file. A power failure may remove it until the file and the names are synced.
    ///
    /// # Errors
    /// The operating system's, or that the name is taken.
    fn create(&self, name: &str) -> io::Result<Box<dyn File>>;

    /// Opens an existing file to write at its end.
    ///
    /// # Errors
    /// The operating system's.
    fn open_append(&self, name: &str) -> io::Result<Box<dyn File>>;

    /// Opens an existing file to read and write at any offset.
    ///
    /// # Errors
    /// The operating system's.
    fn open(&self, name: &str) -> io::Result<Box<dyn File>>;

    /// Reads a whole file.
    ///
    /// # Errors
    /// The operating system's.
    fn read(&self, name: &str) -> io::Result<Bytes>;

    /// Renames a file. Replaces the file that has the new name, if there is one.
    ///
    /// # Errors
    /// The operating system's.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// The operating system's.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Syncs all file names. After this, a power failure does not undo earlier calls that created,
    /// renamed or removed files.
    ///
    /// # Errors
    /// The operating system's. After a power failure, each name may be the old or the new one.
    fn sync_directory(&self) -> io::Result<()>;
}

/// An open file. A write may take only a part of the bytes.
pub trait File: Write + Send + Sync {
    /// Syncs the file. After this, the written data survives a power failure.
    ///
    /// # Errors
    /// The operating system's. The data may then be lost, even if a later call succeeds.
    fn sync(&self) -> io::Result<()>;

    /// Syncs a finished file with all its metadata.
    ///
    /// # Errors
    /// As for [`File::sync`].
    fn sync_all(&self) -> io::Result<()> {
        self.sync()
    }

    /// Extends the file to this length and reserves disk space for it. The new part reads as zeros.
    ///
    /// # Errors
    /// The operating system's, usually that the disk is full.
    fn allocate(&self, bytes: u64) -> io::Result<()>;

    /// Shortens the file to this length.
    ///
    /// # Errors
    /// The operating system's.
    fn truncate(&self, bytes: u64) -> io::Result<()>;

    /// Writes at this offset, and returns how many bytes it has written.
    ///
    /// # Errors
    /// The operating system's.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;

    /// Reads from this offset, and returns how many bytes it has read: 0 at the end of the file.
    ///
    /// # Errors
    /// The operating system's.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all bytes at this offset.
    ///
    /// # Errors
    /// The operating system's. A part of the bytes may be written.
    fn write_all_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.write_at(bytes, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    bytes = &bytes[written..];
                    offset += written as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Writes a small file in one step: after a power failure it has its old content or the new one.
/// `unfinished` is the name of the file until it is complete.
pub(super) fn replace_file(
    storage: &dyn Storage,
    unfinished: &str,
    name: &str,
    bytes: &[u8],
) -> io::Result<()> {
    let mut file = storage.create(unfinished)?;
    file.write_all(bytes)?;
    file.sync()?;
    storage.rename(unfinished, name)?;
    storage.sync_directory()
}

/// Returns the number in a file name of twelve digits and this ending.
pub(super) fn parse_file_number(name: &str, ending: &str) -> Option<u64> {
    let digits = name.strip_suffix(ending)?;
    let is_number = digits.len() == 12 && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { digits.parse().ok() } else { None }
}
