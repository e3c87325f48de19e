//! Store code that is needed only for the logs, snapshots and nodes of earlier releases.

pub mod format_3;
