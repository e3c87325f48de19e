//! What only the keys and the nodes of old releases need.

pub(super) mod format_3_keys;

pub mod format_3_calls;
