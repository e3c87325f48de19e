//! What only the data directories of old releases need.

pub(in crate::node) mod format_2;
