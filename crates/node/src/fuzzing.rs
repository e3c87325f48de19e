//! The fuzz targets of this crate.

tollkeeper_engine::fuzz_targets! {
    /// Requests between nodes on behalf of operators, and their responses.
    peer_requests => crate::fuzz::peer_requests;
}
