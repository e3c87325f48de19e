//! The identity of an instance: its id, and the seed from which all keys, key spaces and permit ids
//! derive. An instance creates both at its first start and writes them to a file of its data
//! directory. That file also has the [data format] of the directory.
//!
//! An *instance* is one set of counters: that of a single node, or that which the nodes of a
//! cluster have in common.
//!
//! [data format]: crate::Format

use core::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use tollkeeper_engine::time::UtcTime;

use super::encoding::{checksum_mismatch, u32_at, u64_at};
use super::format::Format;
use super::storage::{Storage, replace_file};

/// Name of the file.
pub(super) const FILE_NAME: &str = "instance";

/// Name of the file until it is complete.
const TEMP_FILE_NAME: &str = "instance.tmp";

const MAGIC: [u8; 8] = *b"TKINST\r\n";
/// Version of the way that keys derive from the seed, which all formats from 3 on share. Snapshots
/// contain it, because a backup is used without this file.
pub(super) const KEY_DERIVATION_VERSION: u32 = 3;
/// The highest version of the file that this program reads.
pub(super) const VERSION_MAX: u32 = Format::LATEST.number();
/// The version of the first release. `legacy::format_2` converts its directories.
pub(super) const FORMAT_2: u32 = 2;
const BYTES: usize = 64;

/// The id and the seed of an instance.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct InstanceIdentity {
    /// Tells this instance from others, which have other counters.
    pub id: [u8; 16],
    /// The secret from which all keys derive.
    pub seed: [u8; 16],
    /// When the instance was created.
    pub created_at: UtcTime,
}

/// Why bytes are not the file of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The file is too short or too long.
    #[error("the file has {0} bytes, expected {BYTES}")]
    Length(usize),
    /// The file is of another kind.
    #[error("the file does not begin with `TKINST`")]
    Magic,
    /// This program does not read the file's version.
    #[error("format version is {0}, but this program reads {VERSION_MAX}")]
    Version(u32),
    /// The file has changed since it was written.
    #[error("{}", checksum_mismatch(*.expected, *.found))]
    Checksum {
        /// The checksum that was computed from the bytes.
        expected: u32,
        /// The checksum at the end of the file.
        found: u32,
    },
}

/// Leaves out the seed, which is secret.
impl fmt::Debug for InstanceIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "InstanceIdentity({})", format_id(self.id))
    }
}

/// Formats the id of an instance for people.
pub fn format_id(id: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(id))
}

/// The format version of an instance file, if this program cannot use the directory as it is. That
/// includes format 2, which must be converted first.
pub(super) fn unsupported_version(bytes: &[u8]) -> Option<u32> {
    let is_instance = bytes.len() >= 12 && bytes[..8] == MAGIC;
    let known = Format::Three.number()..=VERSION_MAX;
    is_instance.then(|| u32_at(bytes, 8)).filter(|version| !known.contains(version))
}

/// Work that a full disk has put off: writing the file `instance` of a new directory, or converting
/// a directory of format 2. See `DataDirectory::open_even_if_full`.
pub(super) type DeferredInit = Box<dyn Fn() -> io::Result<()> + Send>;

/// Writes the file `instance`. The writers of snapshots, operator changes and policies share it.
pub struct InstanceFile {
    storage: Arc<dyn Storage>,
    identity: InstanceIdentity,
    /// The file has at least this format, also after a power failure. Locked while it is written.
    synced_format: Mutex<Format>,
    deferred_init: Mutex<Option<DeferredInit>>,
}

impl InstanceFile {
    pub(super) fn new(storage: Arc<dyn Storage>, identity: InstanceIdentity) -> Self {
        Self { storage, identity, synced_format: Mutex::default(), deferred_init: Mutex::default() }
    }

    /// Leaves work to `finish_put_off_work`.
    pub(super) fn defer_init(&self, preparation: DeferredInit) {
        *self.deferred_init.lock().unwrap_or_else(PoisonError::into_inner) = Some(preparation);
    }

    /// Does the work that was put off, if there is any. This must succeed before a snapshot or a
    /// change is written, because no start could read them otherwise.
    ///
    /// # Errors
    /// The operating system's. The next call tries again.
    pub(super) fn run_deferred_init(&self) -> io::Result<()> {
        let mut deferred_init = self.deferred_init.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(prepare) = &*deferred_init {
            prepare()?;
            *deferred_init = None;
        }
        Ok(())
    }

    pub(super) fn identity(&self) -> InstanceIdentity {
        self.identity
    }

    /// Raises the format of the directory for a policy in this language, before that is stored.
    ///
    /// # Errors
    /// The operating system's. The policy must not be stored then.
    pub fn raise_format_for_language(&self, language: u8) -> io::Result<()> {
        let format = Format::for_language(language);
        if format > Format::Three {
            self.run_deferred_init()?;
        }
        self.raise_format(format)
    }

    /// Raises the format of the directory to at least `format`. This must succeed before a start
    /// can find anything of that format.
    ///
    /// # Errors
    /// The operating system's. The file is then the old one or the new one.
    pub(super) fn raise_format(&self, format: Format) -> io::Result<()> {
        // Format 3 is the lowest that this program writes, so there is nothing to raise.
        if format == Format::Three {
            return Ok(());
        }

        let mut synced_format = self.synced_format.lock().unwrap_or_else(PoisonError::into_inner);
        if *synced_format < format {
            let found = self.storage.read(FILE_NAME)?;
            let is_whole = InstanceIdentity::decode(&found) == Ok(self.identity);
            let is_high_enough = is_whole && u32_at(&found, 8) >= format.number();
            if is_high_enough {
                // An earlier attempt may have ended right after its rename.
                self.storage.sync_directory()?;
            } else {
                write(&*self.storage, &self.identity.encode_as(format))?;
            }
            *synced_format = format;
        }
        Ok(())
    }
}

/// Creates or replaces the file in one step.
pub(super) fn write(storage: &dyn Storage, bytes: &[u8]) -> io::Result<()> {
    replace_file(storage, TEMP_FILE_NAME, FILE_NAME, bytes).inspect_err(|_| {
        // The file may not exist. If it does and this fails, the next attempt tries again.
        let _ = storage.remove(TEMP_FILE_NAME);
    })
}

impl InstanceIdentity {
    /// Encodes the file of a new directory. Nodes of a cluster also send these bytes to each other.
    pub fn encode(&self) -> [u8; BYTES] {
        self.encode_as(Format::Three)
    }

    fn encode_as(&self, format: Format) -> [u8; BYTES] {
        let mut out = [0; BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&format.number().to_le_bytes());
        // Bytes 12..16 and 56..60 are reserved. They stay zero, and only the checksum reads them.
        out[16..32].copy_from_slice(&self.id);
        out[32..48].copy_from_slice(&self.seed);
        out[48..56].copy_from_slice(&self.created_at.as_nanos().to_le_bytes());
        let checksum = crc32c::crc32c(&out[..60]);
        out[60..].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes the file. Format 2 has the same layout, and is accepted for `legacy::format_2`.
    /// `data_directory` rules it out beforehand, with `other_version`.
    ///
    /// # Errors
    /// See [`IdentityError`].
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
