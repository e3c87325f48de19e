//! The fuzz targets of this crate.

tollkeeper_engine::fuzz_targets! {
    /// Messages between the nodes of a cluster.
    peers => crate::fuzz::peers;
}
