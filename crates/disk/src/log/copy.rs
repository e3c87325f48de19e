//! Copies a log while converting its entries, for format upgrades. The vote and the purged and
//! committed log ids are preserved.

use std::convert::Infallible;
use std::io;

use crate::error::DiskError;
use crate::files::Directory;
use crate::storage::replace_file;

use super::layout::{LogManifest, MANIFEST_NAME, TEMP_SUFFIX, TailStatus};
use super::read_only::ReadOnlyLog;
use super::record::Entry;
use super::settings::Settings;
use super::{Log, files};

/// Copies `old` to the empty directory that `open` returns, passing each entry through `convert`,
/// and syncs the copy.
pub fn copy(
    old: &ReadOnlyLog,
    open: impl Fn() -> Result<Directory, DiskError>,
    settings: Settings,
    mut convert: impl FnMut(Entry) -> Entry,
) -> Result<(), DiskError> {
    let id = settings.id;
    let path = settings.path.clone();
    let failed = |source| DiskError::Io { operation: "write", path: path.clone(), source };
    let (log, _) = Log::open(open()?, settings)?;

    // The callbacks can ignore write errors, because `close` reports them.
    if let Some(purged) = old.purged() {
        log.purge_to(purged);
    }
    if let Some(vote) = old.vote() {
        log.save_vote(vote, Box::new(drop));
    }
    let Ok(()) = old.for_each::<Infallible>(|entry| {
        log.append(vec![convert(entry)], Box::new(drop));
        Ok(())
    });
    if let Some(committed) = old.committed() {
        log.save_committed(committed);
    }

    log.close().map_err(failed)?;
    if log.last() != old.last() {
        return Err(failed(io::Error::other("the copy has refused an entry")));
    }
    drop(log);

    if old.tail_status() == TailStatus::MaybeLost {
        // The original may have lost records that it acknowledged to peers, and so may the copy.
        // The node therefore still must not vote. `may_have_lost_acks` is how the manifest stores
        // `MaybeLost`.
        let storage = open()?;
        // The list stands in for a directory listing, in which only the manifest matters.
        let manifest = files::read_manifest(&storage, &[MANIFEST_NAME.to_owned()], &path, id)?;
        if let Some(manifest) = manifest {
            let manifest = LogManifest { may_have_lost_acks: true, ..manifest };
            let temp_name = format!("{MANIFEST_NAME}{TEMP_SUFFIX}");
            replace_file(&storage, &temp_name, MANIFEST_NAME, &manifest.encode())
                .map_err(failed)?;
        }
    }
    Ok(())
}
