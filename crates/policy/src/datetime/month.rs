//! A calendar month, as operators specify it for a usage export.

use tollkeeper_engine::billing::totals::Window;
use tollkeeper_engine::kinds::Period;
use tollkeeper_engine::time::UtcTime;

use crate::datetime::{self, Anchor, Zone};

/// A calendar month, stored as its 15th day, which is in the same month in every time zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Month(UtcTime);

impl Month {
    /// Parses `YYYY-MM`.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() != "YYYY-MM".len() {
            return None;
        }

        let month = Self(datetime::parse_time(&format!("{text}-15"))?);
        month.in_zone(&Zone::from_name("UTC")?).map(|_| month)
    }

    pub(crate) fn in_zone(self, zone: &Zone) -> Option<Window> {
        let found = datetime::boundaries(zone, Period::Month, Anchor::Day(1), self.0)?;
        Some(Window { opens_at: found.opens_at, ends_at: found.ends_at })
    }

    /// Returns the month's bounds for windows whose time zone is unknown.
    ///
    /// Take a window that ends at midnight in any zone from UTC-10 to UTC+13:45. If its last second
    /// is in this month in its own zone, then that second is also within these bounds.
    pub fn in_any_zone(self) -> Option<Window> {
        self.in_zone(&Zone::from_name("Etc/GMT+10")?)
    }
}
