//! The data directory of an [instance]: its identity, its snapshots, and its file of operator
//! changes.
//!
//! A new snapshot is written to a file with a temporary name, synced, read back and verified. Then
//! the file is renamed and the directory synced. Only after that is the oldest snapshot removed. So
//! there always is a complete snapshot: the old one or the new one.
//!
//! A snapshot's *number* names its file in this directory. Its *index* is that of the last log
//! entry that it includes.
//!
//! [instance]: crate::InstanceIdentity

use core::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tollkeeper_engine::cold_sort::ColdSort;

use super::change_file::{self, ChangeFile, VerifiedChanges};
use super::error::DiskError;
use super::files::{self, Directory, OpenError};
use super::instance::{self, InstanceFile, InstanceIdentity};
use super::layout::{Damage, SnapshotHeader, read_outline};
use super::node_files::{EMPTIED_MARKER, is_state_file, is_temp_file, list_node_files};
use super::relocate::remove_staging;
use super::snapshot::{PendingSnapshot, VerifiedSnapshot, WriteError, WrittenSnapshot, write};
use super::storage::{File, Storage, parse_file_number};

/// Ending of the names of snapshots.
pub(super) const SNAPSHOT_SUFFIX: &str = ".snap";

/// Ending of the names of unfinished files. A node removes its own when it starts.
const TEMP_SUFFIX: &str = ".tmp";

/// Ending of the names of snapshots that `--restore previous` has skipped.
const QUARANTINE_SUFFIX: &str = ".snap.aside";

/// The log index of a snapshot that is kept without regard to a log, as on a single node.
const NO_LOG_INDEX: u64 = 0;
/// Number of snapshots that are kept.
pub const SNAPSHOTS_RETAINED: usize = 2;

/// To verify its sections, a snapshot is mapped at most this many times.
const MAPPINGS_MAX: usize = 16;
/// Each mapping but the last is used for at least this many sections.
const MAPPED_SECTIONS_MIN: usize = 16;

/// Files that may be in a directory without an instance: those that operating systems and backups
/// add, and those of a cluster's node.
const IGNORED_FILES: &[&str] = &[files::LOCK, "lost+found", "node", "log"];

/// What may be in a directory that counts as empty.
const EMPTY_DIRECTORY_FILES: &[&str] = &[files::LOCK, "lost+found"];

/// Which snapshot a node restores when it starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestoreFrom {
    /// The last one.
    #[default]
    Latest,
    /// The one before it. The last one is renamed, and never used again.
    Previous,
}

/// A snapshot that is being written. That takes long, and others can use the data directory
/// meanwhile.
pub struct StagedSnapshot {
    instance: Arc<InstanceFile>,
    storage: Arc<dyn Storage>,
    number: u64,
}

/// The data directory of an instance.
pub struct DataDirectory {
    storage: Arc<dyn Storage>,
    /// The path of the directory, for messages.
    path: String,
    instance: Arc<InstanceFile>,
    /// Numbers of the snapshots, in ascending order.
    snapshot_numbers: Vec<u64>,
    /// The highest number that a snapshot has ever had.
    last_number: u64,
    /// The log index of the last snapshot that a cluster's node has kept since it started.
    last_index: u64,
    is_format_2: bool,
}

impl DataDirectory {
    /// Opens a directory on disk, see [`DataDirectory::open_storage`].
    ///
    /// # Errors
    /// See [`DiskError`].
    pub fn open(path: &Path, fresh: InstanceIdentity) -> Result<Self, DiskError> {
        Self::open_storage(lock(path)?, path.display().to_string(), fresh)
    }

    /// Notes that the upgrade from format 2 is still to come.
    pub(super) fn with_format_2(self) -> Self {
        Self { is_format_2: true, ..self }
    }

    /// Whether the directory had format 2 when it was opened, so that its changes have identities
    /// in plain text.
    pub fn is_format_2(&self) -> bool {
        self.is_format_2
    }

    /// Opens the directory of an instance. In an empty directory a new instance begins, with the
    /// identity `fresh`.
    ///
    /// # Errors
    /// See [`DiskError`].
    pub fn open_storage(
        storage: impl Storage,
        path: String,
        fresh: InstanceIdentity,
    ) -> Result<Self, DiskError> {
        let names = clean_and_list_files(&storage, &path)?;
        if let Some(identity) = read_identity(&storage, &path, &names)? {
            return Ok(Self::new(storage, path, &names, identity));
        }
        instance::write(&storage, &fresh.encode())
            .map_err(DiskError::io("write", format!("{path}/{}", instance::FILE_NAME)))?;
        Ok(Self::new(storage, path, &names, fresh))
    }

    pub(super) fn new(
        storage: impl Storage,
        path: String,
        names: &[String],
        identity: InstanceIdentity,
    ) -> Self {
        let mut snapshot_numbers: Vec<u64> =
            names.iter().filter_map(|name| parse_file_number(name, SNAPSHOT_SUFFIX)).collect();
        snapshot_numbers.cold_sort();
        let set_aside = names.iter().filter_map(|name| parse_file_number(name, QUARANTINE_SUFFIX));
        let last_number =
            snapshot_numbers.iter().copied().chain(set_aside).max().unwrap_or_default();

        let storage: Arc<dyn Storage> = Arc::new(storage);
        let instance = Arc::new(InstanceFile::new(Arc::clone(&storage), identity));
        Self {
            storage,
            path,
            instance,
            snapshot_numbers,
            last_number,
            last_index: NO_LOG_INDEX,
            is_format_2: false,
        }
    }

    /// Reads and verifies the file of operator changes. Returns `None` if there is no file yet.
    ///
    /// # Errors
    /// See [`DiskError`].
    pub fn read_changes(&self) -> Result<Option<VerifiedChanges>, DiskError> {
        let path = || format!("{}/{}", self.path, change_file::FILE_NAME);
        let bytes = match self.storage.read(change_file::FILE_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(DiskError::io("read", path()))?,
        };
        let verified = VerifiedChanges::verify(bytes, self.identity().id);
        verified.map(Some).map_err(|damage| DiskError::ChangeFileDamaged { path: path(), damage })
    }

    /// Returns a writer for the file of operator changes. It must rewrite the file before it can
    /// append to it.
    pub fn change_file(&self) -> ChangeFile {
        ChangeFile::new(Arc::clone(&self.storage), Arc::clone(&self.instance))
    }

    /// The file with the directory's format, for whoever stores a file of their own there.
    pub fn instance_file(&self) -> Arc<InstanceFile> {
        Arc::clone(&self.instance)
    }

    /// The identity of the instance.
    pub fn identity(&self) -> InstanceIdentity {
        self.instance.identity()
    }

    /// The number for the next snapshot.
    pub fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// The path of a snapshot, for messages.
    pub fn snapshot_path(&self, number: u64) -> String {
        format!("{}/{}", self.path, snapshot_name(number))
    }

    /// Reads and verifies the snapshot from which a node starts. Returns `None` if there is no
    /// snapshot yet.
    ///
    /// # Errors
    /// See [`DiskError`].
    pub fn restore(&mut self, source: RestoreFrom) -> Result<Option<VerifiedSnapshot>, DiskError> {
        let position = match (source, self.snapshot_numbers.len()) {
            (RestoreFrom::Latest, 0) => return Ok(None),
            (RestoreFrom::Latest, count) => count - 1,
            (RestoreFrom::Previous, count) => count
                .checked_sub(2)
                .ok_or_else(|| DiskError::NoPreviousSnapshot { path: self.path.clone() })?,
        };

        let verified = self.read(self.snapshot_numbers[position])?;
        if source == RestoreFrom::Previous
            && let Some(skipped) = self.latest_number()
        {
            self.quarantine(skipped)?;
        }
        Ok(Some(verified))
    }

    /// Renames a snapshot, so that it is never used again. Otherwise the next start could restore
    /// it, or it would count as the previous one once there is a new snapshot.
    ///
    /// # Errors
    /// The operating system's.
    pub fn quarantine(&mut self, number: u64) -> Result<(), DiskError> {
        self.snapshot_numbers.retain(|kept| *kept != number);
        let renamed = self
            .storage
            .rename(&snapshot_name(number), &format!("{number:012}{QUARANTINE_SUFFIX}"));
        renamed
            .and_then(|()| self.storage.sync_directory())
            .map_err(DiskError::io("set aside", self.snapshot_path(number)))
    }

    /// Removes a snapshot that is not the last one.
    pub fn remove(&mut self, number: u64) {
        if self.latest_number() != Some(number) {
            self.snapshot_numbers.retain(|kept| *kept != number);
            // If this fails, there is one file too many, which does no harm.
            let _ = self.storage.remove(&snapshot_name(number));
        }
    }

    /// Returns a function that verifies a kept snapshot again. Others can use the data directory
    /// while it runs. The function calls its argument between steps of work.
    pub fn verifier(
        &self,
        number: u64,
    ) -> impl FnOnce(&mut dyn FnMut()) -> Result<(), DiskError> + use<> {
        let storage = Arc::clone(&self.storage);
        let path = self.snapshot_path(number);
        move |pace| match verify_file(&*storage, &snapshot_name(number), pace) {
            Ok(()) => Ok(()),
            Err(WriteError::VerificationFailed(damage)) => {
                Err(DiskError::SnapshotDamaged { path, damage, previous: None })
            }
            Err(WriteError::Io(source)) => Err(DiskError::Io { operation: "read", path, source }),
            Err(other) => Err(DiskError::io("read", path)(io::Error::other(other.to_string()))),
        }
    }

    /// The number of the last snapshot, if there is one.
    pub fn latest_number(&self) -> Option<u64> {
        self.snapshot_numbers.last().copied()
    }

    /// The numbers of the kept snapshots, in ascending order.
    pub fn snapshot_numbers(&self) -> &[u64] {
        &self.snapshot_numbers
    }

    /// Reads the file of a snapshot without verifying it.
    ///
    /// # Errors
    /// The operating system's.
    pub fn read_unverified(&self, number: u64) -> io::Result<Bytes> {
        self.storage.read(&snapshot_name(number))
    }

    /// Creates a file for a snapshot that another node sends, and returns the snapshot's number
    /// here. After the last byte the caller syncs the file and calls [`DataDirectory::finish_receive`].
    ///
    /// # Errors
    /// The operating system's.
    pub fn begin_receive(&mut self) -> io::Result<(u64, Box<dyn File>)> {
        self.last_number += 1;
        let number = self.last_number;
        Ok((number, self.storage.create(&temp_name(number))?))
    }

    /// Verifies a snapshot that another node has sent, which ends at this log index. If `check`
    /// finds nothing wrong with it, goes on as [`DataDirectory::commit_snapshot`].
    ///
    /// # Errors
    /// See [`WriteError`]. The snapshot is removed, and the one before it stays the last.
    pub fn finish_receive<E: fmt::Display>(
        &mut self,
        number: u64,
        index: u64,
        check: impl FnOnce(&VerifiedSnapshot) -> Result<(), E>,
    ) -> Result<u64, WriteError> {
        let unfinished = temp_name(number);
        let verified = self.read_file(number, &unfinished).map_err(invalid_data);
        let kept =
            verified.and_then(|verified| check(&verified).map_err(invalid_data)).and_then(|()| {
                let storage = Arc::clone(&self.storage);
                let instance = Arc::clone(&self.instance);
                self.commit_snapshot(&StagedSnapshot { storage, instance, number }, index)
            });
        if kept.is_err() {
            self.discard_temp(number);
        }
        kept
    }

    /// Removes the unfinished file of a snapshot.
    pub fn discard_temp(&self, number: u64) {
        // If this fails, the next start removes the file.
        let _ = self.storage.remove(&temp_name(number));
    }

    /// Reads and verifies a snapshot.
    ///
    /// # Errors
    /// See [`DiskError`].
    pub fn read(&self, number: u64) -> Result<VerifiedSnapshot, DiskError> {
        self.read_file(number, &snapshot_name(number))
    }

    fn read_file(&self, number: u64, name: &str) -> Result<VerifiedSnapshot, DiskError> {
        let path = self.snapshot_path(number);
        let bytes = self.storage.read(name).map_err(DiskError::io("read", &path))?;
        let verified = VerifiedSnapshot::verify(bytes);
        let verified = verified.map_err(|damage| self.damage_error(number, damage))?;

        let header = verified.outline().header;
        let identity = self.identity();
        if header.instance != identity.id || header.seed != identity.seed {
            let found = header.instance;
            let expected = identity.id;
            return Err(DiskError::InstanceMismatch { path, found, expected });
        }
        Ok(verified)
    }

    /// Returns the error for a damaged snapshot. It names the snapshot that can be used instead.
    pub fn damage_error(&self, number: u64, damage: Damage) -> DiskError {
        let previous = self.snapshot_numbers.iter().rev().find(|other| **other < number);
        let previous = previous.map(|previous| self.snapshot_path(*previous));
        DiskError::SnapshotDamaged { path: self.snapshot_path(number), damage, previous }
    }

    /// Writes the next snapshot, and makes it the last one.
    /// `pace` is called between steps of work, see `pacer`.
    ///
    /// # Errors
    /// See [`WriteError`]. The snapshot before it stays the last one.
    pub fn write(
        &mut self,
        snapshot: PendingSnapshot,
        pace: &mut dyn FnMut(),
    ) -> Result<WrittenSnapshot, WriteError> {
        let staged = self.stage_snapshot();
        let written = staged.write(snapshot, pace)?;
        self.commit_snapshot(&staged, NO_LOG_INDEX)?;
        Ok(written)
    }

    /// Makes a copy of another instance's snapshot the last one. `header` must have the [next
    /// number](Self::next_number).
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn import_snapshot(
        &mut self,
        snapshot: &VerifiedSnapshot,
        header: &SnapshotHeader,
    ) -> Result<(), WriteError> {
        let staged = self.stage_snapshot();
        let mut file = self.storage.create(&staged.file_name())?;
        snapshot.write_upgraded(header, snapshot.cluster_section(), &mut file)?;
        file.sync()?;
        self.commit_snapshot(&staged, NO_LOG_INDEX).map(drop)
    }

    /// Begins the next snapshot.
    pub fn stage_snapshot(&mut self) -> StagedSnapshot {
        // Even if this attempt fails, no other snapshot gets its number.
        self.last_number += 1;
        StagedSnapshot {
            storage: Arc::clone(&self.storage),
            instance: Arc::clone(&self.instance),
            number: self.last_number,
        }
    }

    /// Makes a verified snapshot the last one, and removes the oldest. Returns the number of the
    /// last.
    ///
    /// A cluster's node may write a snapshot while another one arrives. The one with the higher log
    /// `index` must be the last, because the log is purged up to there.
    ///
    /// # Errors
    /// The operating system's. The snapshot before it stays the last one.
    pub fn commit_snapshot(
        &mut self,
        staged: &StagedSnapshot,
        index: u64,
    ) -> Result<u64, WriteError> {
        let number = match self.latest_number() {
            Some(last) if index < self.last_index => {
                self.discard_temp(staged.number);
                return Ok(last);
            }
            // A snapshot that began later was kept first, so this one needs a higher number.
            Some(last) if staged.number < last => self.stage_snapshot().number,
            _ => staged.number,
        };
        debug_assert!(
            self.latest_number().is_none_or(|last| last <= number),
            "the numbers stay in order"
        );

        if let Err(error) = self.storage.rename(&staged.file_name(), &snapshot_name(number)) {
            self.discard_temp(staged.number);
            return Err(error.into());
        }
        self.storage.sync_directory()?;

        self.snapshot_numbers.push(number);
        self.last_index = index;
        self.retain_latest(SNAPSHOTS_RETAINED);
        Ok(number)
    }

    /// Removes all snapshots but the last `count`.
    pub fn retain_latest(&mut self, count: usize) {
        while self.snapshot_numbers.len() > count {
            let oldest = self.snapshot_numbers.remove(0);
            // If this fails, there is one file too many, which does no harm.
            let _ = self.storage.remove(&snapshot_name(oldest));
        }
    }
}

impl StagedSnapshot {
    /// The number of the snapshot.
    pub fn number(&self) -> u64 {
        self.number
    }

    fn file_name(&self) -> String {
        temp_name(self.number)
    }

    /// Writes the snapshot, and reads it back: memory and disks can fail. Raises the format of the
    /// directory to that of the snapshot. [`DataDirectory::commit_snapshot`] then makes it the last one.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn write(
        &self,
        snapshot: PendingSnapshot,
        pace: &mut dyn FnMut(),
    ) -> Result<WrittenSnapshot, WriteError> {
        self.instance.run_deferred_init()?;

        let name = self.file_name();
        let identity = self.instance.identity();
        let written = write(&*self.storage, &name, identity, self.number, snapshot, pace);
        let written = written.and_then(|written| {
            verify_file(&*self.storage, &name, pace)?;
            self.instance.raise_format(written.format)?;
            Ok(written)
        });
        if written.is_err() {
            // The file may not exist. If it does and this fails, the next start removes it.
            let _ = self.storage.remove(&name);
        }
        written
    }
}

/// Locks a data directory, and creates it if it is missing.
///
/// # Errors
/// See [`DiskError`].
pub fn lock(path: &Path) -> Result<Directory, DiskError> {
    let name = path.display().to_string();
    Directory::open(path).map_err(|error| match error {
        OpenError::Locked => DiskError::Locked { path: name },
        OpenError::Io(source) => {
            DiskError::Io { operation: "open the data directory", path: name, source }
        }
    })
}

/// Locks a directory in which a new instance can begin, and creates it if it is missing. Removes
/// what an interrupted attempt has left.
///
/// # Errors
/// See [`DiskError`]. The directory must have no other files.
pub fn lock_empty(path: &Path) -> Result<Directory, DiskError> {
    let directory = lock(path)?;
    // If this fails, the folder stays, and is left to the check for files below.
    let _ = remove_staging(path);

    let listing_failed = DiskError::io("list", path.display());
    let names = if path.join(EMPTIED_MARKER).exists() {
        let files = list_node_files(path).map_err(listing_failed)?;
        files.iter().map(|file| file.display().to_string()).collect()
    } else {
        directory.list().map_err(listing_failed)?
    };

    let path = path.display().to_string();
    let is_ignored =
        |name: &str| EMPTY_DIRECTORY_FILES.contains(&name) || name.ends_with(TEMP_SUFFIX);
    match names.into_iter().find(|name| !is_ignored(name)) {
        Some(found) => Err(DiskError::NotEmpty { path, found }),
        None => Ok(directory),
    }
}

/// Removes unfinished files, and returns the sorted names of those that belong to an instance.
pub(super) fn clean_and_list_files(
    storage: &dyn Storage,
    path: &str,
) -> Result<Vec<String>, DiskError> {
    let mut names = storage.list().map_err(DiskError::io("list", path))?;
    names.cold_sort();
    for name in names.iter().filter(|name| is_temp_file(name)) {
        storage.remove(name).map_err(DiskError::io("remove", format!("{path}/{name}")))?;
    }

    let is_ignored = |name: &str| name.ends_with(TEMP_SUFFIX) || IGNORED_FILES.contains(&name);
    names.retain(|name| !is_ignored(name));
    if names.iter().any(|name| name == EMPTIED_MARKER) {
        names.retain(|name| is_state_file(name));
    }
    Ok(names)
}

/// Reads the identity of the instance in a directory with these names. `None` if there are no
/// names.
pub(super) fn read_identity(
    storage: &dyn Storage,
    path: &str,
    names: &[String],
) -> Result<Option<InstanceIdentity>, DiskError> {
    let Some(first) = names.first() else { return Ok(None) };
    if !names.iter().any(|name| name == instance::FILE_NAME) {
        return Err(DiskError::Foreign { path: path.to_owned(), found: first.clone() });
    }

    let path = format!("{path}/{}", instance::FILE_NAME);
    let bytes = storage.read(instance::FILE_NAME).map_err(DiskError::io("read", &path))?;
    if let Some(found) = instance::unsupported_version(&bytes) {
        return Err(DiskError::UnsupportedVersion {
            path,
            found,
            supported: instance::VERSION_MAX,
        });
    }
    InstanceIdentity::decode(&bytes)
        .map(Some)
        .map_err(|reason| DiskError::Identity { path, reason })
}

/// Verifies every byte of a snapshot's file, and calls `pace` after each section.
fn verify_file(
    storage: &dyn Storage,
    name: &str,
    pace: &mut dyn FnMut(),
) -> Result<(), WriteError> {
    let sections =
        read_outline(&storage.read(name)?).map_err(WriteError::VerificationFailed)?.sections;

    // The pages of a mapped file count as the node's memory, so map it anew for each part.
    let sections_per_mapping = sections.len().div_ceil(MAPPINGS_MAX).max(MAPPED_SECTIONS_MIN);
    for part in sections.chunks(sections_per_mapping) {
        let bytes = storage.read(name)?;
        for section in part {
            section.verify(&bytes).map_err(WriteError::VerificationFailed)?;
            pace();
        }
    }
    Ok(())
}

/// The error for a received snapshot that this node cannot use.
fn invalid_data(reason: impl fmt::Display) -> WriteError {
    WriteError::Io(io::Error::new(io::ErrorKind::InvalidData, reason.to_string()))
}

fn snapshot_name(number: u64) -> String {
    format!("{number:012}{SNAPSHOT_SUFFIX}")
}

fn temp_name(number: u64) -> String {
    format!("{number:012}{TEMP_SUFFIX}")
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Regression: the last snapshot was the one that was begun last. A node that had received a
    /// newer one meanwhile would restart from the older, with a log that no longer reached back to
    /// it.
    #[test]
    fn the_last_snapshot_is_the_one_with_the_highest_index() {
        let path = std::env::temp_dir().join(format!("tollkeeper-order-{}", std::process::id()));
        let identity =
            InstanceIdentity { id: [1; 16], seed: [2; 16], created_at: Default::default() };
        for (indexes, order) in [([9, 5], [0, 1]), ([9, 5], [1, 0]), ([5, 9], [1, 0])] {
            let mut data_directory = DataDirectory::open(&path, identity).unwrap();
            let staged = [data_directory.stage_snapshot(), data_directory.stage_snapshot()];
            for at in order {
                data_directory
                    .storage
                    .create(&staged[at].file_name())
                    .unwrap()
                    .write_all(&[indexes[at]])
                    .unwrap();
                data_directory.commit_snapshot(&staged[at], indexes[at].into()).unwrap();
            }
            drop((data_directory, staged));
            let data_directory = DataDirectory::open(&path, identity).unwrap();
            assert_eq!(
                *data_directory.read_unverified(data_directory.latest_number().unwrap()).unwrap(),
                [9]
            );
            std::fs::remove_dir_all(&path).unwrap();
        }
    }
}
