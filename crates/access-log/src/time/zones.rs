//! Resolves time zone names and abbreviations, using the bundled IANA database.

use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone, TimeZoneDatabase};

/// Offsets in minutes east of UTC, with their abbreviations. `CST`, `IST` and `AST` are omitted
/// because each is common in several parts of the world.
const ABBREVIATIONS: [(i32, &str); 21] = [
    (-600, "HST"),
    (-540, "AKST"),
    (-480, "PST AKDT"),
    (-420, "MST PDT"),
    (-360, "MDT"),
    (-300, "EST CDT"),
    (-240, "EDT"),
    (-180, "BRT"),
    (0, "Z UTC UT GMT WET"),
    (60, "CET MET MEZ WEST BST WAT"),
    (120, "CEST MEST MESZ EET SAST CAT"),
    (180, "EEST MSK EAT IDT"),
    (420, "WIB ICT"),
    (480, "HKT SGT AWST"),
    (540, "JST KST"),
    (570, "ACST"),
    (600, "AEST"),
    (630, "ACDT"),
    (660, "AEDT"),
    (720, "NZST"),
    (780, "NZDT"),
];

/// A time zone, parsed from an IANA name such as `Europe/Berlin`.
#[derive(Clone)]
pub struct Zone(TimeZone);

#[derive(Debug, thiserror::Error)]
#[error("unknown time zone; use a name such as Europe/Berlin")]
pub struct UnknownZone;

impl FromStr for Zone {
    type Err = UnknownZone;

    fn from_str(name: &str) -> Result<Self, UnknownZone> {
        TimeZoneDatabase::bundled().get(name).map(Self).map_err(|_| UnknownZone)
    }
}

impl Zone {
    pub(crate) const UTC: Self = Self(TimeZone::UTC);

    /// Returns the zone with a constant offset of `seconds` east of UTC.
    pub(super) fn fixed(seconds: i32) -> Option<Self> {
        Some(Self(Offset::from_seconds(seconds).ok()?.to_time_zone()))
    }

    /// Resolves a zone name or abbreviation from a log.
    ///
    /// The user's `custom_zone` applies if it has this abbreviation at `time`, or if the
    /// abbreviation is unknown.
    pub(crate) fn from_name(
        name: &[u8],
        time: DateTime,
        custom_zone: Option<&Self>,
    ) -> Option<Self> {
        let name = str::from_utf8(name).ok()?;
        if name == "Z" {
            return Some(Self::UTC);
        }
        if name.contains('/') {
            return name.parse().ok();
        }
        if let Some(zone) = custom_zone
            && zone.0.to_offset_info(zone.timestamp(time)?).abbreviation() == name
        {
            return Some(zone.clone());
        }

        let known = ABBREVIATIONS
            .iter()
            .find(|(_, names)| names.split(' ').any(|known| known.eq_ignore_ascii_case(name)));
        match known {
            Some((minutes, _)) => Self::fixed(minutes * 60),
            None => custom_zone.cloned(),
        }
    }

    pub(crate) fn timestamp(&self, time: DateTime) -> Option<Timestamp> {
        self.0.to_timestamp(time).ok()
    }
}
