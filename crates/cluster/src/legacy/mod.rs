//! What only the logs and the snapshots of old releases need.

pub mod format_2;
