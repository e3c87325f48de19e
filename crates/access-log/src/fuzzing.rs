//! Registers this crate's fuzz targets.

tollkeeper_engine::fuzz_targets! {
    access_log => crate::fuzz::access_log;
}
