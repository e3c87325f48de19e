//! A node's persistent state: its Raft log and its snapshots.
//!
//! [`tollkeeper_disk`] owns the files. These modules connect the files to Raft, the host and the
//! peer transport.

pub(crate) mod log_store;

pub(crate) mod log_budget;

pub(crate) mod section;

pub(crate) mod capture;

pub(crate) mod shared;

pub(crate) mod snapshots;
