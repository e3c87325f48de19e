//! What only the nodes of old releases need. Their keys are converted in `staged_writes/legacy.rs`.

pub mod format_3_calls;
