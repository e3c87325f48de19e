//! Tests what a node keeps on disk and in memory, and what happens if either is full.

pub(crate) mod aged_data;
mod backup;
mod disk_failures;
mod full_disk;
mod full_table;
mod log_budget;
mod log_inspect;
mod memory_budget;
mod restarts;
