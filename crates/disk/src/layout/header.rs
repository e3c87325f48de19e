//! The header of a snapshot. Pure.

use tollkeeper_engine::time::{Timestamp, UtcTime};

use crate::encoding::{ByteReader, checksum_mismatch, put_u64s, u32_at};
use crate::instance;

use super::{Damage, HEADER_BYTES, KEY_DERIVATION_VERSION_OFFSET, VERSION};

/// The first bytes of every snapshot. The line end in them shows whether a transfer changed line
/// ends.
const MAGIC: [u8; 8] = *b"TKSNAP\r\n";

// Offsets in the header of a snapshot, and in that of the file of changes.
const VERSION_OFFSET: usize = 8;
const FIELDS_OFFSET: usize = 16;

/// The first part of a snapshot: whose it is, and when it was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The instance that wrote the snapshot.
    pub instance: [u8; 16],
    /// The seed from which the keys of the counters derive.
    pub seed: [u8; 16],
    /// Number of the snapshot. An instance numbers its snapshots from 1.
    pub number: u64,
    /// When the snapshot was taken, in cluster time. All counters have their state of this time.
    pub time: Timestamp,
    /// The same time on the wall clock that decisions use.
    pub utc: UtcTime,
    /// The same time on the system's wall clock. A restart computes from it how long the instance
    /// was down.
    pub wall: UtcTime,
    /// Version of the policy in force.
    pub policy_version: u64,
    /// Number of the next permit. All permits given so far have lower numbers.
    pub next_permit: u64,
    /// The last log entry or operator change that the counters include.
    pub applied: LastApplied,
    /// Number of sessions that clients have opened so far.
    pub sessions_opened: u64,
}

/// How far the state in a snapshot has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastApplied {
    /// The index of a log entry. On a single node, the number of an operator change.
    pub index: u64,
    /// The term of that entry. On a single node, 0.
    pub term: u64,
}

impl SnapshotHeader {
    /// Encodes the header.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&(HEADER_BYTES as u32).to_le_bytes());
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
        put_u64s(&mut out, &numbers);
        out.extend_from_slice(&instance::KEY_DERIVATION_VERSION.to_le_bytes());

        let checksum = crc32c::crc32c(&out);
        out.extend_from_slice(&checksum.to_le_bytes());
        out.try_into().expect("the fields fill the header exactly")
    }

    /// Decodes a header. Also returns its checksum, from which the chained checksum of the sections
    /// continues.
    ///
    /// # Errors
    /// The header is damaged, or has another version.
    pub fn decode(bytes: &[u8]) -> Result<(Self, u32), Damage> {
        let wrong_magic_message = "the file is not a snapshot: it does not begin with `TKSNAP`";
        let (mut reader, checksum) =
            verify_header::<HEADER_BYTES>(bytes, MAGIC, VERSION, wrong_magic_message)?;
        let header = Self {
            instance: reader.array(),
            seed: reader.array(),
            number: reader.u64(),
            time: Timestamp::from_nanos(reader.u64()),
            utc: UtcTime::from_nanos(reader.u64()),
            wall: UtcTime::from_nanos(reader.u64()),
            policy_version: reader.u64(),
            next_permit: reader.u64(),
            applied: LastApplied { index: reader.u64(), term: reader.u64() },
            sessions_opened: reader.u64(),
        };

        match reader.u32() {
            // Format 2 has zeros in place of the version of its keys.
            0 | instance::KEY_DERIVATION_VERSION => Ok((header, checksum)),
            keys => {
                let detail = format!(
                    "its keys are of version {keys}, but this program has keys of version {}",
                    instance::KEY_DERIVATION_VERSION
                );
                Err(Damage { section: None, offset: KEY_DERIVATION_VERSION_OFFSET as u64, detail })
            }
        }
    }
}

/// Verifies the header of a snapshot or of the file of changes. It has `N` bytes, begins with
/// `magic` and `version`, and ends with its checksum. Returns its bytes from offset 16 on, and that
/// checksum.
pub(crate) fn verify_header<'a, const N: usize>(
    bytes: &'a [u8],
    magic: [u8; 8],
    version: u32,
    wrong_magic_message: &str,
) -> Result<(ByteReader<'a>, u32), Damage> {
    let damage = |offset, detail| Err(Damage { section: None, offset, detail });
    let Some(header) = bytes.first_chunk::<N>() else {
        return damage(0, format!("the file has {} bytes, but a header has {N}", bytes.len()));
    };
    if header[..VERSION_OFFSET] != magic {
        return damage(0, wrong_magic_message.to_owned());
    }

    let found = u32_at(header, VERSION_OFFSET);
    if found != version {
        let detail = format!("format version is {found}, but this program reads {version}");
        return damage(VERSION_OFFSET as u64, detail);
    }

    let checksum = crc32c::crc32c(&header[..N - 4]);
    let found = u32_at(header, N - 4);
    if found != checksum {
        return damage(0, checksum_mismatch(checksum, found));
    }
    Ok((ByteReader(&header[FIELDS_OFFSET..]), checksum))
}
