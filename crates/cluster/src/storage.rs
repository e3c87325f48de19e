//! What a node keeps on disk: its log and its snapshots. [`tollkeeper_disk`] owns the files, and
//! these modules connect them to Raft, to the host and to the transport.

pub(crate) mod log_store;

pub(crate) mod log_budget;

pub(crate) mod section;

pub(crate) mod capture;

pub(crate) mod shared;

pub(crate) mod snapshots;
