//! An in-memory [`Storage`] with fault injection, for testing crash consistency.
//!
//! It models these behaviours of real disks:
//!
//! - In a power failure, each unsynced sector is independently lost, kept or torn, and each
//!   unsynced directory change is independently lost or kept.
//! - A sync can fail. The data is then never persisted, but stays readable until the next power
//!   failure.
//! - A write can be short, and the disk can fill up in the middle of one.
//! - Bits can flip.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::storage::{File, Storage};

const SECTOR: usize = 512;

/// A simulated disk. Clones share the same state.
#[derive(Clone, Default)]
pub struct FaultyDisk(Arc<Mutex<DiskState>>);

/// A fault to inject. Operations are numbered from 0, and reads are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    #[default]
    None,
    /// Power fails during operation `at`, and all later operations fail too. A write is half
    /// completed.
    Crash { at: usize },
    /// Operation `at` fails with `EIO`. A failed sync loses the unsynced data.
    Fail { at: usize },
    /// The disk is full once `bytes` have been written in total.
    Full { bytes: usize },
}

#[derive(Default)]
struct DiskState {
    files: Vec<Inode>,
    /// The directory as a process sees it. Maps each name to an index into `files`.
    names: BTreeMap<String, usize>,
    synced_names: BTreeMap<String, usize>,
    unsynced_name_changes: Vec<NameChange>,
    operations: usize,
    fault: Fault,
    has_crashed: bool,
    fault_fired: bool,
    written: usize,
    short_writes: bool,
    rng_state: u64,
}

#[derive(Clone, Default)]
struct Inode {
    /// The contents as a process sees them.
    bytes: Vec<u8>,
    /// The contents as of the last sync.
    synced: Vec<u8>,
    /// The sectors written since the last sync.
    unsynced: BTreeSet<usize>,
}

#[derive(Clone)]
enum NameChange {
    Added(String, usize),
    Renamed(String, String, usize),
    Removed(String),
}

struct FaultyFile {
    disk: FaultyDisk,
    inode: usize,
}

impl FaultyDisk {
    pub fn set_fault(&self, fault: Fault) {
        self.state().fault = fault;
    }

    pub fn enable_short_writes(&self) {
        self.state().short_writes = true;
    }

    pub fn has_lost_power(&self) -> bool {
        self.state().has_crashed
    }

    /// Returns whether a crash or an I/O error was injected since the last call.
    pub fn take_fault_fired(&self) -> bool {
        core::mem::take(&mut self.state().fault_fired)
    }

    pub fn operations(&self) -> usize {
        self.state().operations
    }

    pub fn flip_bit(&self, name: &str, bit: usize) {
        let mut state = self.state();
        let inode = state.names[name];
        state.files[inode].bytes[bit / 8] ^= 1 << (bit % 8);
    }

    /// Returns a new disk with one possible result of a power failure now, chosen by `seed`.
    pub fn after_power_failure(&self, seed: u64) -> Self {
        let state = self.state();
        let mut random = Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
        let files: Vec<Inode> =
            state.files.iter().map(|file| file.after_power_failure(&mut random)).collect();
        let mut names = state.synced_names.clone();
        for change in &state.unsynced_name_changes {
            if random.below(2) == 0 {
                change.apply(&mut names);
            }
        }
        let synced_names = names.clone();
        Self(Arc::new(Mutex::new(DiskState { files, names, synced_names, ..DiskState::default() })))
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap()
    }

    /// Counts an operation, and fails it if a fault is due.
    fn start_operation(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.state();
        if state.has_crashed {
            return Err(io::Error::other("power is off"));
        }

        let number = state.operations;
        state.operations += 1;
        match state.fault {
            Fault::Fail { at } if at == number => {
                state.fault_fired = true;
                Err(io::Error::from_raw_os_error(5))
            }
            Fault::Crash { at } if at == number => {
                state.fault_fired = true;
                state.has_crashed = true;
                Err(io::Error::other("power has failed"))
            }
            _ => Ok(state),
        }
    }
}

impl Inode {
    fn write(&mut self, from: usize, bytes: &[u8]) {
        let to = from + bytes.len();
        self.bytes.resize(to.max(self.bytes.len()), 0);
        self.bytes[from..to].copy_from_slice(bytes);
        self.unsynced.extend(from / SECTOR..to.div_ceil(SECTOR));
    }

    fn after_power_failure(&self, random: &mut Random) -> Self {
        let mut bytes = self.synced.clone();
        // The surviving length is the old one, the new one or, if the file grew, any in between.
        if self.bytes.len() < bytes.len() {
            bytes.truncate([bytes.len(), self.bytes.len()][random.below(2) as usize]);
        } else {
            let grown = self.bytes.len() - bytes.len();
            let part = random.below(grown as u64 + 1) as usize;
            let grown = [0, grown, part][random.below(3) as usize];
            bytes.resize(self.synced.len() + grown, 0);
        }

        for sector in &self.unsynced {
            let from = (sector * SECTOR).min(bytes.len());
            let whole = (from + SECTOR).min(bytes.len());
            let to = match random.below(3) {
                0 => from,
                1 => whole,
                _ => from + random.below((whole - from) as u64 + 1) as usize,
            };
            let to = to.min(self.bytes.len()).max(from);
            if from < self.bytes.len() {
                bytes[from..to].copy_from_slice(&self.bytes[from..to]);
            }
        }
        Self { synced: bytes.clone(), bytes, unsynced: BTreeSet::new() }
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, usize>) {
        match self {
            Self::Added(name, inode) => _ = names.insert(name.clone(), *inode),
            Self::Renamed(from, to, inode) => {
                names.remove(from);
                names.insert(to.clone(), *inode);
            }
            Self::Removed(name) => _ = names.remove(name),
        }
    }
}

impl DiskState {
    fn apply_name_change(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.unsynced_name_changes.push(change);
    }

    fn find(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Storage for FaultyDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.state().names.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        let mut state = self.start_operation()?;
        if state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = state.files.len();
        state.files.push(Inode::default());
        state.apply_name_change(NameChange::Added(name.to_owned(), inode));
        Ok(Box::new(FaultyFile { disk: self.clone(), inode }))
    }

    fn open_append(&self, name: &str) -> io::Result<Box<dyn File>> {
        let inode = self.start_operation()?.find(name)?;
        Ok(Box::new(FaultyFile { disk: self.clone(), inode }))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.open_append(name)
    }

    fn read(&self, name: &str) -> io::Result<Bytes> {
        let state = self.state();
        Ok(state.files[state.find(name)?].bytes.clone().into())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.start_operation()?;
        let inode = state.find(from)?;
        state.apply_name_change(NameChange::Renamed(from.to_owned(), to.to_owned(), inode));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.start_operation()?;
        state.find(name)?;
        state.apply_name_change(NameChange::Removed(name.to_owned()));
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut state = self.start_operation()?;
        state.synced_names = state.names.clone();
        state.unsynced_name_changes.clear();
        Ok(())
    }
}

impl FaultyFile {
    /// Writes at `offset`, or at the end if it is `None`.
    fn write_partial(&self, bytes: &[u8], offset: Option<u64>) -> io::Result<usize> {
        let state = self.disk.start_operation();
        let at = |state: &DiskState| {
            offset.map_or(state.files[self.inode].bytes.len(), |at| at as usize)
        };
        let Ok(mut state) = state else {
            // Half of the data reaches the page cache before the failure.
            let error = state.err();
            let mut state = self.disk.state();
            let at = at(&state);
            state.files[self.inode].write(at, &bytes[..bytes.len() / 2]);
            return Err(error.unwrap_or_else(|| io::ErrorKind::Other.into()));
        };

        let mut length = bytes.len();
        if state.short_writes && length > 0 {
            let mut rng_state = Random(state.rng_state ^ 0xD1B5_4A32_D192_ED03);
            length = 1 + rng_state.below(length as u64) as usize;
            state.rng_state = rng_state.0;
        }
        if let Fault::Full { bytes } = state.fault {
            length = length.min(bytes.saturating_sub(state.written));
            if length == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }

        state.written += length;
        let at = at(&state);
        state.files[self.inode].write(at, &bytes[..length]);
        Ok(length)
    }
}

impl io::Write for FaultyFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_partial(bytes, None)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl File for FaultyFile {
    fn sync(&self) -> io::Result<()> {
        match self.disk.start_operation() {
            Ok(mut state) => {
                let file = &mut state.files[self.inode];
                file.synced = file.bytes.clone();
                file.unsynced.clear();
                Ok(())
            }
            Err(error) => {
                let mut state = self.disk.state();
                if !state.has_crashed {
                    // Like Linux, mark the pages clean, so that no later sync writes them.
                    let length = state.files[self.inode].bytes.len();
                    state.files[self.inode].unsynced.clear();
                    state.files[self.inode].synced.resize(length, 0);
                }
                Err(error)
            }
        }
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.start_operation()?;
        let file = &mut state.files[self.inode].bytes;
        file.resize(file.len().max(bytes as usize), 0);
        Ok(())
    }

    /// Shortens the file. Until the next sync, a power failure may restore the removed part.
    fn truncate(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.start_operation()?;
        let file = &mut state.files[self.inode];
        let was = file.bytes.len().max(file.synced.len());
        file.bytes.truncate(bytes as usize);
        file.unsynced.extend(bytes as usize / SECTOR..was.div_ceil(SECTOR));
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.write_partial(bytes, Some(offset))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.disk.state();
        let file = &state.files[self.inode].bytes;
        let from = (offset as usize).min(file.len());
        let length = bytes.len().min(file.len() - from);
        bytes[..length].copy_from_slice(&file[from..from + length]);
        Ok(length)
    }
}

/// A xorshift generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % bound
    }
}
