//! Compatibility with cluster members that run an older release. Keys that such releases wrote are
//! converted in `staged_writes/legacy.rs`.

pub mod format_3_calls;
