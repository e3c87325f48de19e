//! Store code that is needed only for the logs and snapshots of earlier releases.

pub mod format_3;
