//! Data format versions. No I/O.
//!
//! An older release must refuse data that it cannot load completely. A directory is therefore raised
//! to [`Format::LATEST`] before anything is stored in it. The exception is a cluster's snapshot
//! under earlier rules, whose format records those rules.
//!
//! A snapshot declares its format in a [trailer](Format::trailer) after its operator records
//! (overrides, identities and principals). A version in the header would make the `backup` command
//! of older releases reject the snapshot, whereas the records are read only on restore.

use tollkeeper_policy::maxima::LANGUAGE_MAX;

/// A version of the data format, which determines the releases that can read the data. Each format
/// is a superset of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    /// The oldest format that needs no migration.
    Three,
    /// Adds data that a format 3 release would reject or load only in part, such as batches,
    /// account records and quota share holders.
    Four,
    /// Adds wall time steps, usage totals, the payers in fallback chains, stacked overrides and
    /// account attributes.
    Five,
    /// Adds gaps, carried units, caller-chosen idempotency keys, prepaid credits and changes of the
    /// billing day.
    Six,
    /// Adds holds, unit origins, grant ages, the retroactive charges of sessions, and policy
    /// language 8.
    Seven,
    /// Adds the contacts of members, and records that a cluster has activated apply version 10.
    Eight,
    /// Adds policy language 9, and records that a cluster has activated apply version 11.
    Nine,
}

const _: () = assert!(LANGUAGE_MAX == 9, "a new policy language needs a new data format");

impl Format {
    pub const LATEST: Self = Self::Nine;

    /// Returns the version number that is stored in the instance file.
    pub const fn number(self) -> u32 {
        match self {
            Self::Three => 3,
            Self::Four => 4,
            Self::Five => 5,
            Self::Six => 6,
            Self::Seven => 7,
            Self::Eight => 8,
            Self::Nine => 9,
        }
    }

    /// Returns the *format trailer*: the framed change that follows the operator records in a
    /// snapshot of this format.
    ///
    /// Format 3 has no trailer. The others are a `u32` length of 6, a `u16` kind and a `u32`
    /// payload. For format 4, that is an empty batch (kind 8), which a format 4 release skips and a
    /// format 3 release rejects. Later formats use kind 9, with the format number as the payload.
    pub const fn trailer(self) -> &'static [u8] {
        match self {
            Self::Three => &[],
            Self::Four => &[6, 0, 0, 0, 8, 0, 0, 0, 0, 0],
            Self::Five => &[6, 0, 0, 0, 9, 0, 5, 0, 0, 0],
            Self::Six => &[6, 0, 0, 0, 9, 0, 6, 0, 0, 0],
            Self::Seven => &[6, 0, 0, 0, 9, 0, 7, 0, 0, 0],
            Self::Eight => &[6, 0, 0, 0, 9, 0, 8, 0, 0, 0],
            Self::Nine => &[6, 0, 0, 0, 9, 0, 9, 0, 0, 0],
        }
    }

    /// Returns the format number in the trailer of `records`. `None` if the snapshot is in format
    /// 3, or from a release that wrote no trailers.
    pub fn parse_trailer(records: &[u8]) -> Option<u32> {
        match *records.last_chunk()? {
            [6, 0, 0, 0, 8, 0, 0, 0, 0, 0] => Some(4),
            [6, 0, 0, 0, 9, 0, a, b, c, d] => Some(u32::from_le_bytes([a, b, c, d])),
            _ => None,
        }
    }
}
