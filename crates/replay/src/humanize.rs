//! Human-readable counts, percentages and times for replay reports.

use tollkeeper_admin::humanize::thousands;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_policy::format_time;

/// Formats a count with thousands separators, as in `1,200 requests`.
pub(crate) fn pluralize(number: u64, thing: &str) -> String {
    format!("{} {thing}{}", thousands(number), if number == 1 { "" } else { "s" })
}

/// Formats `part` as a percentage of `all`. A non-zero part never rounds to zero.
pub(crate) fn percentage(part: u64, all: u64) -> String {
    match part as f64 * 100.0 / all.max(1) as f64 {
        0.0 => "0 %".to_owned(),
        ..0.01 => "< 0.01 %".to_owned(),
        percent => format!("{percent:.2} %"),
    }
}

/// Formats a time given in Unix nanoseconds.
pub(crate) fn time(nanos: u64) -> String {
    format_time(UtcTime::from_nanos(nanos))
}
