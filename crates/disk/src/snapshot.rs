//! Snapshots: files with the state at one point in time, written while the node is serving.
//! `crate::layout` defines their encoding.

mod section_writer;

mod write;

mod read;

pub use read::{LoadCounts, VerifiedSnapshot};
pub use write::{PendingSnapshot, WriteError, WrittenSnapshot, pacer};

pub(crate) use write::write;
