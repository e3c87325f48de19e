//! What only the data directories of old releases need.

pub(crate) mod format_2;
