//! The list of this crate's fuzz targets.

tollkeeper_engine::fuzz_targets! {
    /// Change files and individual operator changes.
    changes => crate::fuzz::changes;
    /// Log segments.
    log => crate::log::fuzz::log;
    /// Snapshot files.
    snapshot => crate::fuzz::snapshot;
}
