//! The data directory, which holds an instance's identity, snapshots and change file.
//!
//! A crash at any point must leave a complete snapshot, either the old one or the new one. A
//! snapshot is therefore first *staged*: written to a temporary file, synced, read back and
//! verified. It is then *committed*: the file is renamed and the directory synced. Only after that
//! is the oldest snapshot deleted.
//!
//! A snapshot's *number* names its file in this directory. Its *index* is that of the last log
//! entry that it includes.

use core::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tollkeeper_engine::cold_sort::ColdSort;

use super::change_file::{self, ChangeFile, VerifiedChanges};
use super::error::DiskError;
use super::files::{self, Directory, OpenError};
use super::format::Format;
use super::instance::{self, InstanceFile, InstanceIdentity};
use super::layout::{Damage, SnapshotHeader, read_outline};
use super::node_files::{EMPTIED_MARKER, is_state_file, is_temp_file, list_node_files};
use super::relocate::remove_staging;
use super::snapshot::{PendingSnapshot, VerifiedSnapshot, WriteError, WrittenSnapshot, write};
use super::storage::{File, Storage, parse_file_number};

pub(super) const SNAPSHOT_SUFFIX: &str = ".snap";

const TEMP_SUFFIX: &str = ".tmp";

/// The suffix of a quarantined snapshot, such as one skipped by `--restore previous`.
const QUARANTINE_SUFFIX: &str = ".snap.aside";

/// The index of a snapshot that is not tied to a log, as on a standalone node.
const NO_LOG_INDEX: u64 = 0;
pub const SNAPSHOTS_RETAINED: usize = 2;

/// The maximum number of parts in which a snapshot is mapped for verification.
const MAPPINGS_MAX: usize = 16;
/// The minimum number of sections in each part except the last.
const MAPPED_SECTIONS_MIN: usize = 16;

/// Names that may exist in a directory without an instance file: the lock, what the file system
/// adds, and a cluster member's own files.
const IGNORED_FILES: &[&str] = &[files::LOCK, "lost+found", "node", "log"];

/// Names that may exist in a directory that counts as empty.
const EMPTY_DIRECTORY_FILES: &[&str] = &[files::LOCK, "lost+found"];

/// The snapshot to load at startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestoreFrom {
    #[default]
    Latest,
    /// The snapshot before the latest. The latest is quarantined and never used again.
    Previous,
}

/// An uncommitted snapshot. Writing one is slow, so it does not borrow the [`DataDirectory`], which
/// stays available to others.
pub struct StagedSnapshot {
    instance: Arc<InstanceFile>,
    storage: Arc<dyn Storage>,
    number: u64,
}

/// An open data directory.
pub struct DataDirectory {
    storage: Arc<dyn Storage>,
    /// For messages only.
    path: String,
    instance: Arc<InstanceFile>,
    /// The committed snapshots, oldest first.
    snapshot_numbers: Vec<u64>,
    /// The highest number allocated, including staged and quarantined snapshots.
    last_number: u64,
    /// The log index of the last snapshot that this process committed.
    last_index: u64,
    is_format_2: bool,
}

impl DataDirectory {
    /// Locks and opens the directory, creating it if necessary. A new directory gets the identity
    /// `fresh`.
    pub fn open(path: &Path, fresh: InstanceIdentity) -> Result<Self, DiskError> {
        Self::open_storage(lock(path)?, path.display().to_string(), fresh)
    }

    /// Records that the upgrade from format 2 is still pending.
    pub(super) fn with_format_2(self) -> Self {
        Self { is_format_2: true, ..self }
    }

    /// Returns whether the directory was in format 2 when it was opened. If so, the identities in
    /// its change file are plain text rather than hashes.
    pub fn is_format_2(&self) -> bool {
        self.is_format_2
    }

    /// Opens a data directory on `storage`. An empty directory becomes a new instance with the
    /// identity `fresh`. `path` is used only in messages.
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
        let quarantined =
            names.iter().filter_map(|name| parse_file_number(name, QUARANTINE_SUFFIX));
        let last_number =
            snapshot_numbers.iter().copied().chain(quarantined).max().unwrap_or_default();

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

    /// Reads and verifies the change file. Returns `None` if there is none.
    pub fn read_changes(&self) -> Result<Option<VerifiedChanges>, DiskError> {
        let path = || format!("{}/{}", self.path, change_file::FILE_NAME);
        let bytes = match self.storage.read(change_file::FILE_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(DiskError::io("read", path()))?,
        };
        let verified = VerifiedChanges::verify(bytes, self.identity().id);
        verified.map(Some).map_err(|damage| DiskError::ChangeFileDamaged { path: path(), damage })
    }

    /// Returns a writer for the change file. The writer must rewrite the file before appending to
    /// it.
    pub fn change_file(&self) -> ChangeFile {
        ChangeFile::new(Arc::clone(&self.storage), Arc::clone(&self.instance))
    }

    /// Returns the instance file, so that writers of other files in the directory can raise the
    /// format.
    pub fn instance_file(&self) -> Arc<InstanceFile> {
        Arc::clone(&self.instance)
    }

    pub fn identity(&self) -> InstanceIdentity {
        self.instance.identity()
    }

    /// Returns the number that the next snapshot will get.
    pub fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    pub fn snapshot_path(&self, number: u64) -> String {
        format!("{}/{}", self.path, snapshot_name(number))
    }

    /// Reads and verifies the snapshot to start from. Returns `None` if there is no snapshot.
    ///
    /// [`RestoreFrom::Previous`] also quarantines the latest snapshot.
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

    /// Renames a snapshot so that it is never used again, either by the next start or as the
    /// previous snapshot.
    pub fn quarantine(&mut self, number: u64) -> Result<(), DiskError> {
        self.snapshot_numbers.retain(|committed| *committed != number);
        let renamed = self
            .storage
            .rename(&snapshot_name(number), &format!("{number:012}{QUARANTINE_SUFFIX}"));
        renamed
            .and_then(|()| self.storage.sync_directory())
            .map_err(DiskError::io("quarantine", self.snapshot_path(number)))
    }

    /// Deletes a snapshot, unless it is the latest.
    pub fn remove(&mut self, number: u64) {
        if self.latest_number() != Some(number) {
            self.snapshot_numbers.retain(|committed| *committed != number);
            // A leftover snapshot is harmless, so errors are ignored.
            let _ = self.storage.remove(&snapshot_name(number));
        }
    }

    /// Returns a closure that verifies a committed snapshot's checksums again, without borrowing
    /// the directory. The closure calls its argument after each section, for pacing.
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

    pub fn latest_number(&self) -> Option<u64> {
        self.snapshot_numbers.last().copied()
    }

    /// Returns the numbers of the committed snapshots, oldest first.
    pub fn snapshot_numbers(&self) -> &[u64] {
        &self.snapshot_numbers
    }

    pub fn read_unverified(&self, number: u64) -> io::Result<Bytes> {
        self.storage.read(&snapshot_name(number))
    }

    /// Creates a temporary file for a snapshot from a peer, and returns the snapshot's local number
    /// and the file.
    ///
    /// After the last byte, the caller must sync the file and call [`Self::finish_receive`].
    pub fn begin_receive(&mut self) -> io::Result<(u64, Box<dyn File>)> {
        self.last_number += 1;
        let number = self.last_number;
        Ok((number, self.storage.create(&temp_name(number))?))
    }

    /// Verifies a received snapshot with the log index `index`, runs `check` on it, and commits it
    /// like [`Self::commit_snapshot`].
    ///
    /// On error, the temporary file is deleted and the latest snapshot is unchanged.
    pub fn finish_receive<E: fmt::Display>(
        &mut self,
        number: u64,
        index: u64,
        check: impl FnOnce(&VerifiedSnapshot) -> Result<(), E>,
    ) -> Result<u64, WriteError> {
        let unfinished = temp_name(number);
        let verified = self.read_file(number, &unfinished).map_err(invalid_data);
        let committed =
            verified.and_then(|verified| check(&verified).map_err(invalid_data)).and_then(|()| {
                let storage = Arc::clone(&self.storage);
                let instance = Arc::clone(&self.instance);
                self.commit_snapshot(&StagedSnapshot { storage, instance, number }, index)
            });
        if committed.is_err() {
            self.discard_temp(number);
        }
        committed
    }

    /// Deletes a snapshot's temporary file. If that fails, the next start deletes it.
    pub fn discard_temp(&self, number: u64) {
        let _ = self.storage.remove(&temp_name(number));
    }

    /// Reads a snapshot, and verifies its checksums and that it belongs to this instance.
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

    /// Builds the error for a damaged snapshot, naming the previous snapshot if there is one.
    pub fn damage_error(&self, number: u64, damage: Damage) -> DiskError {
        let previous = self.snapshot_numbers.iter().rev().find(|other| **other < number);
        let previous = previous.map(|previous| self.snapshot_path(*previous));
        DiskError::SnapshotDamaged { path: self.snapshot_path(number), damage, previous }
    }

    /// Stages and commits a snapshot that is not tied to a log. On error, the latest snapshot is
    /// unchanged.
    ///
    /// `pace` is called between steps. See [`pacer`](crate::pacer).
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

    /// Commits a copy of another instance's snapshot with a new header. `header` must have the
    /// [next number](Self::next_number). The copy is verified like a received snapshot.
    pub fn import_snapshot(
        &mut self,
        snapshot: &VerifiedSnapshot,
        header: &SnapshotHeader,
    ) -> Result<(), WriteError> {
        let (number, mut file) = self.begin_receive()?;
        let written = snapshot.write_upgraded(header, snapshot.cluster_section(), &mut file);
        written.and_then(|()| file.sync()).inspect_err(|_| self.discard_temp(number))?;
        self.finish_receive(number, NO_LOG_INDEX, |_| io::Result::Ok(())).map(drop)
    }

    /// Allocates a number for a new snapshot. The number is not reused if the attempt fails.
    pub fn stage_snapshot(&mut self) -> StagedSnapshot {
        self.last_number += 1;
        StagedSnapshot {
            storage: Arc::clone(&self.storage),
            instance: Arc::clone(&self.instance),
            number: self.last_number,
        }
    }

    /// Renames a verified snapshot into place, deletes old snapshots, and returns the number of the
    /// latest. On error, the latest snapshot is unchanged.
    ///
    /// A cluster member may write one snapshot while it receives another. The one with the higher
    /// log `index` must end up as the latest, because the log is purged up to that index. So
    /// `staged` is discarded if a snapshot with a higher index has been committed meanwhile.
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
            // A snapshot that was staged later was committed first, so this one needs a new number.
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
        if let Err(error) = self.storage.sync_directory() {
            // The file is not in `snapshot_numbers`, so nothing else would delete it.
            let _ = self.storage.remove(&snapshot_name(number));
            return Err(error.into());
        }

        self.snapshot_numbers.push(number);
        self.last_index = index;
        self.retain_latest(SNAPSHOTS_RETAINED);
        Ok(number)
    }

    /// Deletes all but the latest `count` snapshots.
    pub fn retain_latest(&mut self, count: usize) {
        while self.snapshot_numbers.len() > count {
            let oldest = self.snapshot_numbers.remove(0);
            // A leftover snapshot is harmless, so errors are ignored.
            let _ = self.storage.remove(&snapshot_name(oldest));
        }
    }
}

impl StagedSnapshot {
    pub fn number(&self) -> u64 {
        self.number
    }

    fn file_name(&self) -> String {
        temp_name(self.number)
    }

    /// Writes and syncs the temporary file, and reads it back to detect memory and disk faults.
    /// Then raises the directory's format to that of the snapshot.
    ///
    /// Call [`DataDirectory::commit_snapshot`] next.
    pub fn write(
        &self,
        snapshot: PendingSnapshot,
        pace: &mut dyn FnMut(),
    ) -> Result<WrittenSnapshot, WriteError> {
        self.instance.run_deferred_init()?;

        let name = self.file_name();
        let identity = self.instance.identity();
        let format = snapshot.cluster.format();
        let written = write(&*self.storage, &name, identity, self.number, snapshot, pace);
        let written = written.and_then(|written| {
            verify_file(&*self.storage, &name, pace)?;
            // A snapshot under earlier rules has only what the directory's log already had.
            if format == Format::LATEST {
                self.instance.raise_format()?;
            }
            Ok(written)
        });
        if written.is_err() {
            // The file may not exist. If it exists and this fails, the next start deletes it.
            let _ = self.storage.remove(&name);
        }
        written
    }
}

/// Locks the directory, creating it if necessary.
pub fn lock(path: &Path) -> Result<Directory, DiskError> {
    let name = path.display().to_string();
    Directory::open(path).map_err(|error| match error {
        OpenError::Locked => DiskError::Locked { path: name },
        OpenError::Io(source) => {
            DiskError::Io { operation: "open the data directory", path: name, source }
        }
    })
}

/// Locks a directory for a new instance, creating it if necessary.
///
/// Removes the staging directory of an interrupted attempt, and fails unless the directory is then
/// empty.
pub fn lock_empty(path: &Path) -> Result<Directory, DiskError> {
    let directory = lock(path)?;
    // If this fails, the staging directory remains and is subject to the check below.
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

/// Deletes leftover temporary files, and returns the sorted names of the files that should belong
/// to an instance.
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

/// Reads the instance file. Returns `None` if `names` is empty, which means that the directory is
/// new.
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

/// Verifies every checksum of a snapshot, and calls `pace` after each section.
fn verify_file(
    storage: &dyn Storage,
    name: &str,
    pace: &mut dyn FnMut(),
) -> Result<(), WriteError> {
    let sections =
        read_outline(&storage.read(name)?).map_err(WriteError::VerificationFailed)?.sections;

    // Mapped pages count towards the node's memory usage, so the file is remapped for each part.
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
