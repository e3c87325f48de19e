//! Support for data that older releases wrote.

pub(crate) mod format_2;
