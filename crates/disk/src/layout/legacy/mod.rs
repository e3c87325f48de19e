//! What only the snapshots of old releases need.

pub(super) mod format_2;
