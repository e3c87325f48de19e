//! The fuzz targets of this crate.

tollkeeper_engine::fuzz_targets! {
    /// Operator changes: files of them, and single ones.
    changes => crate::fuzz::changes;
    /// Segments of a node's log.
    log => crate::log::fuzz::log;
    /// Snapshot files.
    snapshot => crate::fuzz::snapshot;
}
