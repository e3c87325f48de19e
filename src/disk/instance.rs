//! The identity of an instance: its id, and the seed from which all keys, key spaces and permit ids
//! derive. An instance creates both at its first start and writes them once, to a file of its data
//! directory.

use core::fmt;

use crate::engine::time::UtcTime;

use super::encoding::{checksum_mismatch, u32_at, u64_at};

/// Name of the file.
pub(super) const FILE_NAME: &str = "instance";

const MAGIC: [u8; 8] = *b"TKINST\r\n";
/// Version of the file's format, and of the way that keys derive from the seed. So it also applies
/// to the keys in all other files of the directory. Snapshots contain it too, because a backup is
/// used without this file.
pub(super) const VERSION: u32 = 3;
/// The version of the first release. `upgrade` converts its directories.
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
    pub made_at: UtcTime,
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

/// The format version of an instance file, if it is not the one that this program reads.
pub(super) fn other_version(bytes: &[u8]) -> Option<u32> {
    let is_instance = bytes.len() >= 12 && bytes[..8] == MAGIC;
    is_instance.then(|| u32_at(bytes, 8)).filter(|version| *version != VERSION)
}

impl InstanceIdentity {
    /// Encodes the file.
    pub fn encode(&self) -> [u8; BYTES] {
        let mut out = [0; BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[16..32].copy_from_slice(&self.id);
        out[32..48].copy_from_slice(&self.seed);
        out[48..56].copy_from_slice(&self.made_at.as_nanos().to_le_bytes());
        let checksum = crc32c::crc32c(&out[..60]);
        out[60..].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes the file.
    ///
    /// # Errors
    /// What is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let Ok(bytes) = <&[u8; BYTES]>::try_from(bytes) else {
            return Err(format!("the file has {} bytes, expected {BYTES}", bytes.len()));
        };
        if bytes[..8] != MAGIC {
            return Err("the file does not begin with `TKINST`".to_owned());
        }
        let version = u32_at(bytes, 8);
        if !(FORMAT_2..=VERSION).contains(&version) {
            return Err(format!("format version is {version}, but this program reads {VERSION}"));
        }
        let (found, expected) = (u32_at(bytes, 60), crc32c::crc32c(&bytes[..60]));
        if found != expected {
            return Err(checksum_mismatch(expected, found));
        }
        Ok(Self {
            id: core::array::from_fn(|byte| bytes[16 + byte]),
            seed: core::array::from_fn(|byte| bytes[32 + byte]),
            made_at: UtcTime::from_nanos(u64_at(bytes, 48)),
        })
    }
}
