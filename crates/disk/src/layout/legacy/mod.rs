//! Snapshot layouts of older releases.

pub(super) mod format_2;
