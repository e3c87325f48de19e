//! A month of the calendar, as an operator names it for an export.

use tollkeeper_engine::billing::totals::Window;
use tollkeeper_engine::kinds::Period;
use tollkeeper_engine::time::UtcTime;

use crate::datetime::{self, Anchor, Zone};

/// A month, by a moment that lies in it in every zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Month(UtcTime);

impl Month {
    /// Reads `2026-11`.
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

    /// The month for windows whose zone is not known. A window that ends at midnight in any zone
    /// from UTC-10 to UTC+13:45 has its last second in this one if it has it in that of its own
    /// zone.
    pub fn in_any_zone(self) -> Option<Window> {
        self.in_zone(&Zone::from_name("Etc/GMT+10")?)
    }
}
