//! Permits and their ids. Whoever knows the id of a [`Permit`] can release it.
//!
//! An id is a serial number and a keyed hash of it, so nobody can guess an id. The table stores
//! each of the permit's stakes under a key that derives from the serial number and the stake's
//! number.

use core::fmt;

use super::key::{Key, KeySpace, Seed};
use super::time::Nanos;

/// What an allowed check gets for its units of concurrency limits. They stay in use until the
/// permit is released, or until its *lease*, a span of cluster time, runs out.
///
/// A *stake* is a permit's part in one of those limits. A permit numbers its stakes from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permit {
    /// Releases or renews the permit, from any connection.
    pub id: PermitId,
    /// Time until the first of its stakes expires.
    pub expires_after: Nanos,
}

/// The id of a permit: 16 bytes that are opaque to clients.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct PermitId(pub [u8; 16]);

impl fmt::Display for PermitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for PermitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PermitId({self})")
    }
}

/// How many bits of an id's first word hold the permit's number. The other bits hold the number of
/// its stakes.
const SERIAL_BITS: u32 = 56;

/// A permit's number, and how many stakes it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PermitSerial {
    word: u64,
}

impl PermitSerial {
    /// The permit with this number and this many stakes.
    pub(super) const fn new(number: u64, entry_count: u8) -> Self {
        Self { word: number & ((1 << SERIAL_BITS) - 1) | (entry_count as u64) << SERIAL_BITS }
    }

    /// The serial with this word, as [`PermitSerial::word`] returned it.
    pub(super) const fn from_word(word: u64) -> Self {
        Self { word }
    }

    pub(super) const fn word(self) -> u64 {
        self.word
    }

    /// The permit's number, without the count of its stakes.
    pub(super) const fn number(self) -> u64 {
        self.word & ((1 << SERIAL_BITS) - 1)
    }

    pub(super) const fn entry_count(self) -> u8 {
        (self.word >> SERIAL_BITS) as u8
    }
}

/// Derives the ids of permits and the keys of their stakes.
pub(super) struct PermitSpaces {
    tags: KeySpace,
    entries: KeySpace,
}

impl PermitSpaces {
    pub(super) fn derive(seed: &Seed) -> Self {
        let space = |purpose: &str| KeySpace::derive(seed, [&b"permit"[..], purpose.as_bytes()]);
        // Stored keys derive from the text "share", the former word for a stake.
        Self { tags: space("tag"), entries: space("share") }
    }

    /// The id of a permit.
    pub(super) fn id(&self, serial: PermitSerial) -> PermitId {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&serial.word.to_le_bytes());
        bytes[8..].copy_from_slice(&self.tag(serial).to_le_bytes());
        PermitId(bytes)
    }

    /// The serial in an id. Returns `None` if the hash is wrong, so no permit ever had this id.
    pub(super) fn serial(&self, id: PermitId) -> Option<PermitSerial> {
        let word = |offset: usize| Some(u64::from_le_bytes(*id.0.get(offset..)?.first_chunk()?));
        let serial = PermitSerial { word: word(0)? };
        let tag = word(8)?;
        (self.tag(serial) == tag).then_some(serial)
    }

    /// The keyed hash of a serial.
    fn tag(&self, serial: PermitSerial) -> u64 {
        self.tags.key_of_one(&serial.word.to_le_bytes()).low
    }

    /// The key under which the table stores a stake.
    pub(super) fn key(&self, serial: PermitSerial, entry_number: u8) -> Key {
        let mut bytes = [0; 9];
        bytes[..8].copy_from_slice(&serial.word.to_le_bytes());
        bytes[8] = entry_number;
        self.entries.key_of_one(&bytes)
    }
}
