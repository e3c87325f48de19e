//! Upgrades a data directory from format 2.
//!
//! An upgrade replaces several files, and a crash must not leave a mix of formats. The converted
//! files are therefore staged in a subdirectory, and moving the old `instance` file to
//! [`BACKUP_DIRECTORY`] is the commit point.
//!
//! Before the commit point, the old release can still open the directory, and a new attempt starts
//! from scratch. After it, no release can open the directory until the new `instance` file has been
//! installed, which happens last. Every startup calls [`finish_upgrade`] to resume an interrupted
//! upgrade.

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

const STAGING_DIRECTORY: &str = "upgrading";

/// The subdirectory that keeps the old files after an upgrade, so that a downgrade is possible.
pub const BACKUP_DIRECTORY: &str = "format-2";

/// An upgrade in progress, which holds the data directory's lock. Dropping it before
/// [`Upgrade::commit`] discards the staged files.
pub struct Upgrade {
    data_dir: PathBuf,
    old: Directory,
    identity: InstanceIdentity,
    is_committed: bool,
}

/// The numbers of snapshots and change records that were converted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UpgradedFiles {
    pub snapshots: usize,
    pub changes: usize,
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DiskError {
    DiskError::io(operation, path.display())
}

impl Upgrade {
    /// Locks `data` and creates the staging directory. Returns `None` if `data` is not in format 2.
    pub fn begin(data: &Path) -> Result<Option<Self>, DiskError> {
        if read_instance(data).is_none() {
            return Ok(None);
        }
        Self::begin_locked(data, lock(data)?)
    }

    fn begin_locked(data: &Path, old: Directory) -> Result<Option<Self>, DiskError> {
        // Check again: another process may have upgraded the directory before we got the lock.
        let Some(identity) = read_legacy_identity(data)? else { return Ok(None) };
        let upgrade = Self { data_dir: data.to_owned(), old, identity, is_committed: false };

        let new = upgrade.staging_directory();
        if new.exists() {
            fs::remove_dir_all(&new).map_err(io_error("remove", &new))?;
        }
        DataDirectory::open(&new, identity)?;
        Ok(Some(upgrade))
    }

    /// Returns the instance's identity, which the upgrade preserves.
    pub fn identity(&self) -> InstanceIdentity {
        self.identity
    }

    /// Returns the directory for the converted files, which is itself a valid data directory.
    pub fn staging_directory(&self) -> PathBuf {
        self.data_dir.join(STAGING_DIRECTORY)
    }

    /// Converts the snapshots and the change file into the staging directory. `cluster` converts a
    /// snapshot's cluster section.
    ///
    /// A damaged snapshot is copied unchanged. Startup reports the damage if it needs that
    /// snapshot, and `--restore previous` can skip it.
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

    /// Moves the old files to [`BACKUP_DIRECTORY`] and installs the staged files, which must all
    /// have been synced. If this fails after the commit point, the next startup resumes it.
    pub fn commit(mut self) -> Result<(), DiskError> {
        let new = self.staging_directory();
        let old = self.data_dir.join(BACKUP_DIRECTORY);
        if list_names(&old).is_ok_and(|names| !names.is_empty()) {
            let error = io::Error::other(
                "the directory is left over from an earlier upgrade; move it away",
            );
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
            // If this fails, the next upgrade attempt cleans up.
            let _ = fs::remove_dir_all(self.staging_directory());
        }
    }
}

/// Writes the converted snapshot to `new`. A damaged snapshot is copied unchanged.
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

/// Completes an upgrade that was interrupted after its commit point. Returns whether there was one.
pub fn finish_upgrade(data: &Path) -> Result<bool, DiskError> {
    if !is_interrupted(data) {
        return Ok(false);
    }
    let _lock = lock(data)?;
    // Check again: another process may have finished the upgrade before we got the lock.
    if is_interrupted(data) {
        swap(data).map_err(io_error("finish the upgrade of", data))?;
    }
    Ok(true)
}

/// Upgrades the directory of a running standalone node, which could not do so at startup because
/// the disk was full.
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
    // A standalone node's cluster section is empty, so it needs no conversion.
    upgrade.convert(|section| Ok(section.to_vec()))?;
    upgrade.commit()
}

/// Returns the identity in the instance file, or `None` unless that file is in format 2.
pub(crate) fn read_legacy_identity(data: &Path) -> Result<Option<InstanceIdentity>, DiskError> {
    let Some(bytes) = read_instance(data) else { return Ok(None) };
    let path = data.join(INSTANCE).display().to_string();
    InstanceIdentity::decode(&bytes)
        .map(Some)
        .map_err(|reason| DiskError::Identity { path, reason })
}

/// Returns the instance file if it is in format 2. Read errors are ignored here, and reported when
/// the directory is opened.
fn read_instance(data: &Path) -> Option<Vec<u8>> {
    let bytes = fs::read(data.join(INSTANCE)).ok()?;
    (instance::unsupported_version(&bytes) == Some(instance::FORMAT_2)).then_some(bytes)
}

fn is_interrupted(data: &Path) -> bool {
    let has_instance = |directory: &str| data.join(directory).join(INSTANCE).exists();
    !has_instance("") && has_instance(STAGING_DIRECTORY) && has_instance(BACKUP_DIRECTORY)
}

/// Backs up the old files and installs the staged files.
///
/// This is safe to repeat after a crash: while a file is still staged, a file with the same name in
/// `data` must be the old one.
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
