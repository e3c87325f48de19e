//! The crate's fuzz targets.

tollkeeper_engine::fuzz_targets! {
    /// Requests to the admin port.
    admin => crate::fuzz::admin;
}
