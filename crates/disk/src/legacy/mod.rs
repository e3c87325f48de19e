//! What only the data directories of old releases need.

pub(super) mod format_2;
