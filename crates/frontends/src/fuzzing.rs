//! The fuzz targets of this crate.

tollkeeper_engine::fuzz_targets! {
    /// Frames of the binary protocol and their contents.
    codec => crate::binary::fuzz_codec::codec;
    /// Calls of Envoy's rate limit service.
    envoy => crate::envoy::fuzz::envoy;
    /// Bodies of JSON checks, and headers of forward-auth requests.
    http => crate::http::api::fuzz::http;
    /// Commands of Redis clients.
    redis => crate::redis::fuzz;
    /// Byte streams of the binary protocol, sent to a standalone node or to a cluster node.
    session => crate::binary::fuzz::session;
}
