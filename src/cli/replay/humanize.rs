//! How a replay writes counts, percentages and times.

use crate::admin::humanize::thousands;
use crate::engine::time::UtcTime;
use crate::policy::format_time;

/// `1,204 requests`.
pub(super) fn pluralize(number: u64, thing: &str) -> String {
    format!("{} {thing}{}", thousands(number), if number == 1 { "" } else { "s" })
}

/// A percentage such as `0.25 %`. One in a million is `< 0.01 %`, so only 0 is shown as `0 %`.
pub(super) fn percentage(part: u64, all: u64) -> String {
    match part as f64 * 100.0 / all.max(1) as f64 {
        0.0 => "0 %".to_owned(),
        ..0.01 => "< 0.01 %".to_owned(),
        percent => format!("{percent:.2} %"),
    }
}

/// A time that is given in nanoseconds since 1970.
pub(super) fn time(nanos: u64) -> String {
    format_time(UtcTime::from_nanos(nanos))
}
