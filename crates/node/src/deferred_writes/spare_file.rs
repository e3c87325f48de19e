//! A preallocated file that takes deferred writes when the disk is full.
//!
//! The file is overwritten in place. It holds a little-endian `u32` length, which is 0 if the file
//! is unused, and then that many bytes in the format of the main file. That format's checksum
//! detects a torn write.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use crate::small_file;

/// The released name of the file, which must not change.
pub(super) const FILE: &str = "debts-reserve";

/// Enough for one gap per limit in the largest possible policy.
const BYTES: u64 = 256 << 10;

/// Extends the file to its full size, and keeps its contents.
pub(super) fn allocate(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let length = file.metadata()?.len();
    if length >= BYTES {
        return Ok(());
    }

    file.write_all_at(&vec![0; (BYTES - length) as usize], length)?;
    file.sync_all()?;
    small_file::sync_parent(path)
}

/// Returns the stored bytes, or `None` if the file is missing or unused.
pub(super) fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?.take(BYTES).read_to_end(&mut bytes)?,
    };

    let Some((length, rest)) = bytes.split_first_chunk() else { return Ok(None) };
    match rest.get(..u32::from_le_bytes(*length) as usize) {
        Some([]) => Ok(None),
        Some(written) => Ok(Some(written.to_vec())),
        None => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Overwrites the stored bytes and syncs them. If `bytes` does not fit, fails and leaves the file
/// unchanged.
pub(super) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let record = [&(bytes.len() as u32).to_le_bytes(), bytes].concat();
    let file = File::options().write(true).open(path)?;
    if record.len() as u64 > file.metadata()?.len().min(BYTES) {
        return Err(io::ErrorKind::StorageFull.into());
    }

    file.write_all_at(&record, 0)?;
    file.sync_data()
}

pub(super) fn clear(path: &Path) -> io::Result<()> {
    if matches!(read(path), Ok(None)) { Ok(()) } else { write(path, &[]) }
}
