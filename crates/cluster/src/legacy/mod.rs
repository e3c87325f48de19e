//! Compatibility with data and peers from older releases.

pub mod format_2;

pub(crate) mod status;
