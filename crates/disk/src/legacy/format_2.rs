//! Replaces the files of a data directory of format 2 by files of today's format.
//!
//! The new files are written to a folder inside the directory, and the old ones are not touched
//! meanwhile. Then `instance` is moved to the folder for old files. That one rename decides: before
//! it the old program still opens the directory, and the next attempt begins anew. After it no
//! program opens the directory until [`finish_upgrade`] has moved the new `instance` in, last of
//! all. Each start calls that function, and it goes on where the last one stopped.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tollkeeper_engine::key::Seed;

use crate::change_file::{self, ChangeRecord, VerifiedChanges};
use crate::data_directory::{DataDirectory, SNAPSHOT_SUFFIX, lock};
use crate::error::DiskError;
use crate::files::{Directory, LOCK, create_directory};
use crate::instance::{self, FILE_NAME as INSTANCE, InstanceIdentity};
use crate::relocate::{install_from, list_names, sync_directory};
use crate::snapshot::VerifiedSnapshot;
use crate::storage::{Storage, parse_file_number};

/// The folder in which the new files are written.
const STAGING_DIRECTORY: &str = "upgrading";

/// The folder that keeps the old files. With them, the old program can start again.
pub const BACKUP_DIRECTORY: &str = "format-2";

/// An upgrade that has not changed any old file yet. If it is dropped, the new files are removed.
pub struct Upgrade {
    data_dir: PathBuf,
    old: Directory,
    identity: InstanceIdentity,
    is_committed: bool,
}

/// How much was converted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UpgradedFiles {
    /// Snapshots that were converted.
    pub snapshots: usize,
    /// Operator changes that were converted.
    pub changes: usize,
}

fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DiskError {
    DiskError::io(doing, path.display())
}

impl Upgrade {
    /// Locks the directory and makes the folder for the new files. Returns `None` if the directory
    /// is not of format 2.
    ///
    /// # Errors
    /// See [`DiskError`].
    pub fn begin(data: &Path) -> Result<Option<Self>, DiskError> {
        if read_instance(data).is_none() {
            return Ok(None);
        }
        Self::begin_locked(data, lock(data)?)
    }

    fn begin_locked(data: &Path, old: Directory) -> Result<Option<Self>, DiskError> {
        // Another process may have upgraded the directory before this one got the lock.
        let Some(identity) = read_legacy_identity(data)? else { return Ok(None) };
        let upgrade = Self { data_dir: data.to_owned(), old, identity, is_committed: false };

        let new = upgrade.staging_directory();
        if new.exists() {
            fs::remove_dir_all(&new).map_err(io_error("remove", &new))?;
        }
        DataDirectory::open(&new, identity)?;
        Ok(Some(upgrade))
    }

    /// The identity of the instance. It stays the same.
    pub fn identity(&self) -> InstanceIdentity {
        self.identity
    }

    /// The folder with the new files. It is a data directory itself.
    pub fn staging_directory(&self) -> PathBuf {
        self.data_dir.join(STAGING_DIRECTORY)
    }

    /// Converts the snapshots and the operator changes. `cluster` converts the cluster's section of
    /// a snapshot.
    ///
    /// # Errors
    /// See [`DiskError`]. A damaged snapshot is no error: it is copied as it is, so that the start
    /// reports it if it needs it, and `--restore previous` can skip it.
    pub fn convert(
        &self,
        cluster: impl Fn(&[u8]) -> io::Result<Vec<u8>>,
    ) -> Result<UpgradedFiles, DiskError> {
        let directory = self.staging_directory();
        let mut files = UpgradedFiles::default();
        let names = self.old.list().map_err(io_error("list", &self.data_dir))?;
        let new = lock(&directory)?;
        for name in names.iter().filter(|name| parse_file_number(name, SNAPSHOT_SUFFIX).is_some()) {
            let path = self.data_dir.join(name);
            let bytes = self.old.read(name).map_err(io_error("read", &path))?;
            convert_snapshot(&new, name, &bytes, &cluster, &mut files)
                .map_err(io_error("upgrade", &path))?;
        }
        drop(new);

        if names.iter().any(|name| name == change_file::FILE_NAME) {
            files.changes = self.convert_changes()?;
        }
        Ok(files)
    }

    fn convert_changes(&self) -> Result<usize, DiskError> {
        let path = self.data_dir.join(change_file::FILE_NAME);
        let bytes = self.old.read(change_file::FILE_NAME).map_err(io_error("read", &path))?;
        let old = VerifiedChanges::verify(bytes, self.identity.id).map_err(|damage| {
            DiskError::ChangeFileDamaged { path: path.display().to_string(), damage }
        })?;

        let seed = Seed::new(self.identity.seed);
        let mut count = 0;
        let records = old.records().map(|record| {
            count += 1;
            ChangeRecord { change: record.change.with_hashed_identity(&seed), ..record }
        });
        let mut new = DataDirectory::open(&self.staging_directory(), self.identity)?.change_file();
        new.rewrite(old.last(), records).map_err(io_error("upgrade", &path))?;
        Ok(count)
    }

    /// Puts the new files in place of the old ones. All of them must be synced.
    ///
    /// # Errors
    /// See [`DiskError`]. The next start goes on.
    pub fn commit(mut self) -> Result<(), DiskError> {
        let new = self.staging_directory();
        let old = self.data_dir.join(BACKUP_DIRECTORY);
        if list_names(&old).is_ok_and(|names| !names.is_empty()) {
            let error = io::Error::other("it is left from an earlier upgrade; move it away");
            return Err(io_error("keep the old files in", &old)(error));
        }

        create_directory(&old)
            .and_then(|()| sync_directory(&new))
            .map_err(io_error("create", &old))?;
        let instance = self.data_dir.join(INSTANCE);
        fs::rename(&instance, old.join(INSTANCE)).map_err(io_error("move", &instance))?;
        self.is_committed = true;
        swap(&self.data_dir).map_err(io_error("finish the upgrade of", &self.data_dir))
    }
}

impl Drop for Upgrade {
    fn drop(&mut self) {
        if !self.is_committed {
            // If this fails, the next attempt removes the folder.
            let _ = fs::remove_dir_all(self.staging_directory());
        }
    }
}

/// Writes one snapshot to the `new` directory, and counts it in `files` unless it is damaged.
fn convert_snapshot(
    new: &Directory,
    name: &str,
    bytes: &Bytes,
    cluster: impl Fn(&[u8]) -> io::Result<Vec<u8>>,
    files: &mut UpgradedFiles,
) -> io::Result<()> {
    let mut file = new.create(name)?;
    if let Ok(verified) = VerifiedSnapshot::verify(bytes.clone()) {
        let section = cluster(verified.cluster_section())?;
        verified.write_upgraded(&verified.outline().header, &section, &mut file)?;
        files.snapshots += 1;
    } else {
        file.write_all(bytes)?;
    }
    file.sync()
}

/// Finishes an upgrade that was interrupted after it was decided. Returns whether there was one.
///
/// # Errors
/// See [`DiskError`].
pub fn finish_upgrade(data: &Path) -> Result<bool, DiskError> {
    if !is_interrupted(data) {
        return Ok(false);
    }
    let _lock = lock(data)?;
    // Another process may have been at work until this one got the lock.
    if is_interrupted(data) {
        swap(data).map_err(io_error("finish the upgrade of", data))?;
    }
    Ok(true)
}

/// Upgrades the directory of a single node that runs already, because the disk was full at its
/// start.
pub(crate) fn upgrade_while_running(data: &Path, directory: &Directory) -> io::Result<()> {
    directory.ensure_locked()?;
    if is_interrupted(data) {
        return swap(data);
    }

    upgrade_single_node(data, directory).map_err(|error| {
        let kind =
            if error.is_disk_full() { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
        io::Error::new(kind, error)
    })
}

fn upgrade_single_node(data: &Path, directory: &Directory) -> Result<(), DiskError> {
    let Some(upgrade) = Upgrade::begin_locked(data, directory.clone())? else { return Ok(()) };
    // The snapshots of a single node have an empty section of the cluster.
    upgrade.convert(|section| Ok(section.to_vec()))?;
    upgrade.commit()
}

/// The identity of the instance, if the directory is of format 2.
pub(crate) fn read_legacy_identity(data: &Path) -> Result<Option<InstanceIdentity>, DiskError> {
    let Some(bytes) = read_instance(data) else { return Ok(None) };
    let path = data.join(INSTANCE).display().to_string();
    InstanceIdentity::decode(&bytes)
        .map(Some)
        .map_err(|reason| DiskError::Identity { path, reason })
}

/// The file `instance`, if it is of format 2. Whoever opens the directory next reports why it
/// cannot be read.
fn read_instance(data: &Path) -> Option<Vec<u8>> {
    let bytes = fs::read(data.join(INSTANCE)).ok()?;
    (instance::unsupported_version(&bytes) == Some(instance::FORMAT_2)).then_some(bytes)
}

fn is_interrupted(data: &Path) -> bool {
    let has_instance = |directory: &str| data.join(directory).join(INSTANCE).exists();
    !has_instance("") && has_instance(STAGING_DIRECTORY) && has_instance(BACKUP_DIRECTORY)
}

/// Moves the old files out and the new ones in. As long as a new file is in its folder, a file of
/// that name in the data directory is the old one. So this can be repeated after a crash.
fn swap(data: &Path) -> io::Result<()> {
    let new = data.join(STAGING_DIRECTORY);
    let old = data.join(BACKUP_DIRECTORY);
    let sync_both = || sync_directory(&old).and_then(|()| sync_directory(data));
    sync_both()?;

    for name in list_names(&new)?.iter().filter(|name| *name != LOCK && data.join(name).exists()) {
        fs::rename(data.join(name), old.join(name))?;
    }
    sync_both()?;
    install_from(&new, data)
}
