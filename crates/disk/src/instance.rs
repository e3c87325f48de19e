//! The instance file, which holds a data directory's identity and [data format](crate::Format).
//!
//! An *instance* is one set of counters: that of a standalone node, or the one shared by the
//! members of a cluster. Its id and hash seed are generated at its first start.

use core::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use tollkeeper_engine::time::UtcTime;

use super::encoding::{checksum_mismatch, u32_at, u64_at};
use super::format::Format;
use super::storage::{Storage, replace_file};

pub(super) const FILE_NAME: &str = "instance";

const TEMP_FILE_NAME: &str = "instance.tmp";

const MAGIC: [u8; 8] = *b"TKINST\r\n";
/// The version of the algorithm that derives keys from the seed, which is the same for all formats
/// since 3. Snapshots record it, because a backup is restored without the instance file.
pub(super) const KEY_DERIVATION_VERSION: u32 = 3;
pub(super) const VERSION_MAX: u32 = Format::LATEST.number();
/// The format of the first release. `legacy::format_2` upgrades such directories.
pub(super) const FORMAT_2: u32 = 2;
const BYTES: usize = 64;

/// The identity of a standalone node or a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct InstanceIdentity {
    pub id: [u8; 16],
    /// The secret from which all keys, namespaces and permit ids are derived.
    pub seed: [u8; 16],
    pub created_at: UtcTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    #[error("the file has {0} bytes, expected {BYTES}")]
    Length(usize),
    #[error("the file does not begin with `TKINST`")]
    Magic,
    #[error("format version is {0}, but this binary supports {VERSION_MAX}")]
    Version(u32),
    #[error("{}", checksum_mismatch(*.expected, *.found))]
    Checksum { expected: u32, found: u32 },
}

/// Omits the seed, which is secret.
impl fmt::Debug for InstanceIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "InstanceIdentity({})", format_id(self.id))
    }
}

pub fn format_id(id: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(id))
}

/// Returns an instance file's version if the directory cannot be used as it is. This includes
/// format 2, which must be upgraded first.
pub(super) fn unsupported_version(bytes: &[u8]) -> Option<u32> {
    let is_instance = bytes.len() >= 12 && bytes[..8] == MAGIC;
    let known = Format::Three.number()..=VERSION_MAX;
    is_instance.then(|| u32_at(bytes, 8)).filter(|version| !known.contains(version))
}

/// Work that is postponed in case the disk is full: writing a new directory's instance file, or
/// upgrading from format 2. See `DataDirectory::open_even_if_full`.
pub(super) type DeferredInit = Box<dyn Fn() -> io::Result<()> + Send>;

/// A handle to the instance file, through which the writers of snapshots, operator changes and
/// policies raise the directory's format.
pub struct InstanceFile {
    storage: Arc<dyn Storage>,
    identity: InstanceIdentity,
    /// Whether the latest format is known to be durable. The lock is held while the file is written.
    is_raised: Mutex<bool>,
    deferred_init: Mutex<Option<DeferredInit>>,
}

impl InstanceFile {
    pub(super) fn new(storage: Arc<dyn Storage>, identity: InstanceIdentity) -> Self {
        Self { storage, identity, is_raised: Mutex::default(), deferred_init: Mutex::default() }
    }

    pub(super) fn defer_init(&self, preparation: DeferredInit) {
        *self.deferred_init.lock().unwrap_or_else(PoisonError::into_inner) = Some(preparation);
    }

    /// Runs the deferred initialization, if any. After a failure, the next call retries it.
    ///
    /// This must succeed before a snapshot or a change is written, or a restarted node could not
    /// read them.
    pub(super) fn run_deferred_init(&self) -> io::Result<()> {
        let mut deferred_init = self.deferred_init.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(init) = &*deferred_init {
            init()?;
            *deferred_init = None;
        }
        Ok(())
    }

    pub(super) fn identity(&self) -> InstanceIdentity {
        self.identity
    }

    /// Durably raises the directory's format to [`Format::LATEST`].
    ///
    /// This must succeed before a restarted node could find any data in that format. On error,
    /// either the old or the new file is in place.
    pub fn raise_format(&self) -> io::Result<()> {
        self.run_deferred_init()?;
        let mut is_raised = self.is_raised.lock().unwrap_or_else(PoisonError::into_inner);
        if !*is_raised {
            let latest = self.identity.encode();
            if self.storage.read(FILE_NAME).is_ok_and(|found| found[..] == latest) {
                // An earlier attempt may have stopped between the rename and the directory sync.
                self.storage.sync_directory()?;
            } else {
                write(&*self.storage, &latest)?;
            }
            *is_raised = true;
        }
        Ok(())
    }
}

/// Atomically replaces the instance file.
pub(super) fn write(storage: &dyn Storage, bytes: &[u8]) -> io::Result<()> {
    replace_file(storage, TEMP_FILE_NAME, FILE_NAME, bytes).inspect_err(|_| {
        // The file may not exist. If it exists and this fails, the next attempt tries again.
        let _ = storage.remove(TEMP_FILE_NAME);
    })
}

impl InstanceIdentity {
    /// Encodes the instance file. Cluster members also send these bytes to each other.
    pub fn encode(&self) -> [u8; BYTES] {
        let mut out = [0; BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION_MAX.to_le_bytes());
        // Bytes 12..16 and 56..60 are reserved. They are zero, and only the checksum reads them.
        out[16..32].copy_from_slice(&self.id);
        out[32..48].copy_from_slice(&self.seed);
        out[48..56].copy_from_slice(&self.created_at.as_nanos().to_le_bytes());
        let checksum = crc32c::crc32c(&out[..60]);
        out[60..].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes an instance file.
    ///
    /// Format 2 has the same layout, and is accepted so that it can be upgraded. Callers that must
    /// reject it check `unsupported_version` first.
    pub fn decode(bytes: &[u8]) -> Result<Self, IdentityError> {
        let Ok(bytes) = <&[u8; BYTES]>::try_from(bytes) else {
            return Err(IdentityError::Length(bytes.len()));
        };
        if bytes[..8] != MAGIC {
            return Err(IdentityError::Magic);
        }
        let version = u32_at(bytes, 8);
        if !(FORMAT_2..=VERSION_MAX).contains(&version) {
            return Err(IdentityError::Version(version));
        }

        let found = u32_at(bytes, 60);
        let expected = crc32c::crc32c(&bytes[..60]);
        if found != expected {
            return Err(IdentityError::Checksum { expected, found });
        }

        Ok(Self {
            id: core::array::from_fn(|byte| bytes[16 + byte]),
            seed: core::array::from_fn(|byte| bytes[32 + byte]),
            created_at: UtcTime::from_nanos(u64_at(bytes, 48)),
        })
    }
}
