//! The header of a snapshot file.

use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::time::{Timestamp, UtcTime};

use crate::encoding::{HEADER_IS_COMPLETE, checksum_mismatch, u32_at};
use crate::instance;

use super::{Damage, HEADER_BYTES, KEY_DERIVATION_VERSION_OFFSET, VERSION};

/// The CRLF detects transfers that convert line endings.
const MAGIC: [u8; 8] = *b"TKSNAP\r\n";

// The headers of a snapshot and of the change file share these offsets.
const VERSION_OFFSET: usize = 8;
const FIELDS_OFFSET: usize = 16;

/// The start of a snapshot, which says which instance took it and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The id of the instance that wrote the snapshot.
    pub instance: [u8; 16],
    /// The seed from which the counters' keys are derived.
    pub seed: [u8; 16],
    /// An instance numbers its snapshots from 1.
    pub number: u64,
    /// When the snapshot was taken, in cluster time. All counters are as of this instant.
    pub time: Timestamp,
    /// The same instant in the wall time that decisions use.
    pub utc: UtcTime,
    /// The same instant by the system clock. A restarted node computes its downtime from this.
    pub wall: UtcTime,
    pub policy_version: u64,
    /// The next permit's serial number. All issued permits have lower ones.
    pub next_permit: u64,
    pub applied: LastApplied,
    pub sessions_opened: u64,
}

/// The last Raft log entry or operator change that a snapshot includes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastApplied {
    /// The log index or, on a standalone node, the sequence number of an operator change.
    pub index: u64,
    /// 0 on a standalone node.
    pub term: u64,
}

impl SnapshotHeader {
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.extend_from_slice(&MAGIC);
        out.write_u32(VERSION);
        out.write_u32(HEADER_BYTES as u32);
        out.extend_from_slice(&self.instance);
        out.extend_from_slice(&self.seed);
        let numbers = [
            self.number,
            self.time.as_nanos(),
            self.utc.as_nanos(),
            self.wall.as_nanos(),
            self.policy_version,
            self.next_permit,
            self.applied.index,
            self.applied.term,
            self.sessions_opened,
        ];
        out.write_u64s(&numbers);
        out.write_u32(instance::KEY_DERIVATION_VERSION);

        let checksum = crc32c::crc32c(&out);
        out.write_u32(checksum);
        out.try_into().expect("the fields fill the header exactly")
    }

    /// Returns the header and its checksum, which starts the checksum chain. Fails if the header is
    /// corrupt or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<(Self, u32), Damage> {
        let wrong_magic_message = "the file is not a snapshot: it does not begin with `TKSNAP`";
        let (fields, checksum) =
            verify_header::<HEADER_BYTES>(bytes, MAGIC, VERSION, wrong_magic_message)?;
        let header = Self::read_fields(fields).expect(HEADER_IS_COMPLETE);

        match u32_at(bytes, KEY_DERIVATION_VERSION_OFFSET) {
            // Format 2 has zeros in place of the key derivation version.
            0 | instance::KEY_DERIVATION_VERSION => Ok((header, checksum)),
            keys => {
                let detail = format!(
                    "key derivation version is {keys}, but this binary uses version {}",
                    instance::KEY_DERIVATION_VERSION
                );
                Err(Damage { section: None, offset: KEY_DERIVATION_VERSION_OFFSET as u64, detail })
            }
        }
    }

    fn read_fields(mut bytes: &[u8]) -> Option<Self> {
        Some(Self {
            instance: bytes.read_array()?,
            seed: bytes.read_array()?,
            number: bytes.read_u64()?,
            time: Timestamp::from_nanos(bytes.read_u64()?),
            utc: UtcTime::from_nanos(bytes.read_u64()?),
            wall: UtcTime::from_nanos(bytes.read_u64()?),
            policy_version: bytes.read_u64()?,
            next_permit: bytes.read_u64()?,
            applied: LastApplied { index: bytes.read_u64()?, term: bytes.read_u64()? },
            sessions_opened: bytes.read_u64()?,
        })
    }
}

/// Verifies the magic, version and trailing checksum of the `N`-byte header of a snapshot or change
/// file. Returns the header from offset 16 on, and the checksum.
pub(crate) fn verify_header<'a, const N: usize>(
    bytes: &'a [u8],
    magic: [u8; 8],
    version: u32,
    wrong_magic_message: &str,
) -> Result<(&'a [u8], u32), Damage> {
    let damage = |offset, detail| Err(Damage { section: None, offset, detail });
    let Some(header) = bytes.first_chunk::<N>() else {
        return damage(0, format!("the file has {} bytes, but a header has {N}", bytes.len()));
    };
    if header[..VERSION_OFFSET] != magic {
        return damage(0, wrong_magic_message.to_owned());
    }

    let found = u32_at(header, VERSION_OFFSET);
    if found != version {
        let detail = format!("format version is {found}, but this binary supports {version}");
        return damage(VERSION_OFFSET as u64, detail);
    }

    let checksum = crc32c::crc32c(&header[..N - 4]);
    let found = u32_at(header, N - 4);
    if found != checksum {
        return damage(0, checksum_mismatch(checksum, found));
    }
    Ok((&header[FIELDS_OFFSET..], checksum))
}
