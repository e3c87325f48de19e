//! Reusable memory that lets requests be resolved without allocating.

use super::calendar::CalendarCache;
use super::plan::PlanCache;

/// Buffers and caches that one thread reuses for all its requests.
#[derive(Clone, Debug, Default)]
pub struct Scratch {
    pub(crate) route: RouteBuffers,
    pub(crate) calendars: CalendarCache,
    pub(crate) plans: PlanCache,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RouteBuffers {
    /// The normalized path, if it differs from the request's.
    pub(in crate::runtime) path: Vec<u8>,
    pub(in crate::runtime) endpoint: Vec<u8>,
    /// A bit for each route set that the request is in.
    pub(crate) matched: Vec<u64>,
}
