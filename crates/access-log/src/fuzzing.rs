//! The fuzz targets of this crate.

tollkeeper_engine::fuzz_targets! {
    /// Access logs, for `replay`.
    access_log => crate::fuzz::access_log;
}
