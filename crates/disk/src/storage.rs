//! The interface to the file system.
//!
//! `files` implements it with real files. `faulty` implements it for tests, with an in-memory disk
//! that can lose data, tear writes or fill up.

use std::io::{self, Write};

use bytes::Bytes;

/// A directory of files, without subdirectories.
///
/// This is used as a trait object. A type parameter would propagate into Raft, which would then be
/// compiled once for the binary and again for the simulator.
pub trait Storage: Send + Sync + 'static {
    /// Returns the names of all files, in no particular order.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates a file, and fails if it already exists. A power failure may lose the file until both
    /// it and the directory are synced.
    fn create(&self, name: &str) -> io::Result<Box<dyn File>>;

    fn open_append(&self, name: &str) -> io::Result<Box<dyn File>>;

    /// Opens an existing file for positioned reads and writes.
    fn open(&self, name: &str) -> io::Result<Box<dyn File>>;

    /// Reads a whole file.
    fn read(&self, name: &str) -> io::Result<Bytes>;

    /// Renames a file, replacing `to` if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes the creation, renaming and removal of files durable. If this fails, a power failure
    /// may leave each name in either its old or its new state.
    fn sync_directory(&self) -> io::Result<()>;
}

/// An open file. Writes may be short.
pub trait File: Write + Send + Sync {
    /// Makes the written data durable. If this fails, the data may be lost even if a later sync
    /// succeeds.
    fn sync(&self) -> io::Result<()>;

    /// Like [`File::sync`], but also syncs all metadata. For files that are complete.
    fn sync_all(&self) -> io::Result<()> {
        self.sync()
    }

    /// Extends the file to length `bytes` and reserves disk space for it. The new part reads as
    /// zeros.
    fn allocate(&self, bytes: u64) -> io::Result<()>;

    fn truncate(&self, bytes: u64) -> io::Result<()>;

    /// Returns the number of bytes written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;

    /// Returns the number of bytes read, which is 0 at the end of the file.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`. On an error, some bytes may have been written.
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

/// Replaces the file `name` atomically and durably, through the temporary file `temp_name`.
pub(super) fn replace_file(
    storage: &dyn Storage,
    temp_name: &str,
    name: &str,
    bytes: &[u8],
) -> io::Result<()> {
    let mut file = storage.create(temp_name)?;
    file.write_all(bytes)?;
    file.sync()?;
    storage.rename(temp_name, name)?;
    storage.sync_directory()
}

/// Parses a name that consists of 12 digits and `suffix`.
pub(super) fn parse_file_number(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_suffix(suffix)?;
    let is_number = digits.len() == 12 && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { digits.parse().ok() } else { None }
}
