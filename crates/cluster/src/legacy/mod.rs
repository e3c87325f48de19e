//! Support for data that older releases wrote.

pub mod format_2;
