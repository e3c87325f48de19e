//! Support for data directories that older releases wrote.

pub(super) mod format_2;
