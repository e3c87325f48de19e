//! The rules for totals in older formats, which are needed to apply old log entries identically.

mod format_5;

pub(super) use format_5::MARKS_MAX;
