//! The fuzz targets of this crate.

tollkeeper_engine::fuzz_targets! {
    peers => crate::fuzz::peers;
}
