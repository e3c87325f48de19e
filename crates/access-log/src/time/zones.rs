//! The names of time zones: those of the tz database, and the abbreviations that follow times.

use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone, TimeZoneDatabase};

/// Abbreviations, by their minutes east of UTC. `CST`, `IST` and `AST` are missing on purpose: each
/// is usual in several parts of the world.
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

/// A time zone.
#[derive(Clone)]
pub struct Zone(TimeZone);

/// A name that no time zone has.
#[derive(Debug, thiserror::Error)]
#[error("there is no such time zone; write it like Europe/Berlin")]
pub struct UnknownZone;

impl FromStr for Zone {
    type Err = UnknownZone;

    fn from_str(name: &str) -> Result<Self, UnknownZone> {
        TimeZoneDatabase::bundled().get(name).map(Self).map_err(|_| UnknownZone)
    }
}

impl Zone {
    pub(crate) const UTC: Self = Self(TimeZone::UTC);

    /// The zone that is always so many seconds east of UTC.
    pub(super) fn fixed(seconds: i32) -> Option<Self> {
        Some(Self(Offset::from_seconds(seconds).ok()?.to_time_zone()))
    }

    /// The zone that a name after a time stands for. `given` is the user's zone. It counts if it
    /// has that abbreviation at that time, or if the name is unknown.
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

    /// When the zone's clocks show a time.
    pub(crate) fn timestamp(&self, time: DateTime) -> Option<Timestamp> {
        self.0.to_timestamp(time).ok()
    }
}
