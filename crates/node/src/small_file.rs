//! Replaces a small file of the data directory, so that a crash leaves the old one or the new one.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Gives a file these bytes. Only its owner may read it. Until [`sync_parent`] has returned, a power
/// failure may bring back the old one.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let unfinished = path.with_extension("tmp");
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    // The part that was written must not keep the last free bytes of a full disk.
    written.inspect_err(|_| _ = fs::remove_file(&unfinished))?;
    fs::rename(unfinished, path)
}

/// Makes the replacement or removal of a file durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}
