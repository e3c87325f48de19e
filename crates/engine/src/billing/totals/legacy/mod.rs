//! What releases did otherwise.

mod format_5;

pub(super) use format_5::MARKS_MAX;
