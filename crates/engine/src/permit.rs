//! Permits of concurrency limits, and their ids.
//!
//! A permit has one *entry* for each counter that it occupies, numbered from 0. The entries' table
//! keys are derived from the permit's id, so the id alone renews or releases the permit, from any
//! connection. A keyed hash in the id makes it unguessable.

use core::fmt;

use super::key::{Key, KeySpace, Seed};
use super::time::Nanos;

/// An allowed check's claim on units of concurrency limits. The units stay in use until the permit
/// is released or its lease, measured in cluster time, ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permit {
    pub id: PermitId,
    /// The time until the first of the permit's entries expires.
    pub expires_after: Nanos,
}

/// An opaque permit id: an 8-byte serial followed by an 8-byte authentication tag, both
/// little-endian.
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

const SERIAL_BITS: u32 = 56;

/// A permit's serial number in the low 56 bits, and its number of entries in the high 8 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PermitSerial {
    word: u64,
}

impl PermitSerial {
    pub(super) const fn new(number: u64, entry_count: u8) -> Self {
        Self { word: number & ((1 << SERIAL_BITS) - 1) | (entry_count as u64) << SERIAL_BITS }
    }

    pub(super) const fn from_word(word: u64) -> Self {
        Self { word }
    }

    pub(super) const fn word(self) -> u64 {
        self.word
    }

    pub(super) const fn number(self) -> u64 {
        self.word & ((1 << SERIAL_BITS) - 1)
    }

    pub(super) const fn entry_count(self) -> u8 {
        (self.word >> SERIAL_BITS) as u8
    }
}

/// The keyed hashes that derive permit ids and entry keys from serials.
pub(super) struct PermitSpaces {
    tags: KeySpace,
    entries: KeySpace,
}

impl PermitSpaces {
    pub(super) fn derive(seed: &Seed) -> Self {
        let space = |purpose: &str| KeySpace::derive(seed, [&b"permit"[..], purpose.as_bytes()]);
        // The label must remain "share", because stored keys are derived from it.
        Self { tags: space("tag"), entries: space("share") }
    }

    pub(super) fn id(&self, serial: PermitSerial) -> PermitId {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&serial.word.to_le_bytes());
        bytes[8..].copy_from_slice(&self.tag(serial).to_le_bytes());
        PermitId(bytes)
    }

    /// Returns `None` if the tag is invalid, which means that the id was never issued.
    pub(super) fn serial(&self, id: PermitId) -> Option<PermitSerial> {
        let word = |offset: usize| Some(u64::from_le_bytes(*id.0.get(offset..)?.first_chunk()?));
        let serial = PermitSerial { word: word(0)? };
        let tag = word(8)?;
        (self.tag(serial) == tag).then_some(serial)
    }

    fn tag(&self, serial: PermitSerial) -> u64 {
        self.tags.key_of_one(&serial.word.to_le_bytes()).low
    }

    /// Returns the table key of one of the permit's entries.
    pub(super) fn key(&self, serial: PermitSerial, entry_number: u8) -> Key {
        let mut bytes = [0; 9];
        bytes[..8].copy_from_slice(&serial.word.to_le_bytes());
        bytes[8] = entry_number;
        self.entries.key_of_one(&bytes)
    }
}
