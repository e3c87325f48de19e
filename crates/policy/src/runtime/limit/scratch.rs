//! The buffers with which resolving a request allocates nothing.

use super::calendar::CalendarCache;

/// Buffers that one thread uses for all its requests.
#[derive(Clone, Debug, Default)]
pub struct Scratch {
    pub(crate) route: RouteBuffers,
    pub(crate) calendars: CalendarCache,
}

/// What a handle writes down about the route of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct RouteBuffers {
    /// The path in normal form, if the request has another.
    pub(in crate::runtime) path: Vec<u8>,
    pub(in crate::runtime) endpoint: Vec<u8>,
    pub(crate) matched: Vec<u64>,
}
