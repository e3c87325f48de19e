//! The list of this crate's fuzz targets.

tollkeeper_engine::fuzz_targets! {
    /// Requests between nodes on behalf of operators, and their responses.
    peer_requests => crate::fuzz::peer_requests;
}
