//! A spare file, which takes a node's arrears when the disk has no room for a new file.
//!
//! It gets its blocks at the start, and is then overwritten in place. It has a length, and that
//! many bytes in the format of the usual file. Their checksum shows a torn write.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use crate::small_file;

/// The name is from a release that called arrears debts.
pub(super) const FILE: &str = "debts-reserve";

/// Enough for a gap on each of the most limits that a policy can have.
const BYTES: u64 = 256 << 10;

/// Gives the file its blocks, and keeps what it has.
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

/// What was last written. `None`: that was nothing, or there is no file.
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

/// Replaces what the file has. If the bytes do not fit, it stays as it is.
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
