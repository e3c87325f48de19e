//! Replaces a small file atomically, so that a crash leaves either the old or the new contents.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces the file at `path` with one that only its owner can access. Until `sync_parent`
/// returns, a power failure may bring back the old file.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("tmp");
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    // A partial file must not hold on to the last free space of a full disk.
    written.inspect_err(|_| _ = fs::remove_file(&temp_path))?;
    fs::rename(temp_path, path)
}

/// Makes the replacement or removal of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}
