//! Reports a customer's own limits and usage as JSON, for the HTTP and binary frontends.
//!
//! The report is safe to show to the customer. It omits limits that are off or in shadow mode,
//! limits that other customers may share, and all attributes, rules and overrides.

use serde::Serialize;
use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::time::{Now, SECOND};
use tollkeeper_policy::{CounterUsage, Handle, Request, window_secs};
use tollkeeper_service::{Core, LoadedPolicy, Service};

#[derive(Serialize)]
struct CallerLimit {
    name: String,
    /// The route, class or entry, if the limit has a counter for each.
    #[serde(skip_serializing_if = "Option::is_none")]
    scope: Option<String>,
    meter: String,
    /// `None` if unlimited.
    limit: Option<u64>,
    used: u64,
    remaining: Option<u64>,
    window_seconds: Option<u64>,
    /// When the full quota is available again, as Unix time in seconds.
    reset: Option<u64>,
}

#[derive(Serialize)]
pub(super) struct CallerLimits {
    limits: Vec<CallerLimit>,
}

impl CallerLimits {
    pub(super) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// Reads this node's counters, across all routes, for the caller that `values` identify.
pub(super) fn caller_limits(
    service: &Service,
    loaded: &LoadedPolicy,
    handle: &Handle,
    values: &[Option<&[u8]>],
) -> CallerLimits {
    let now = service.now();
    let request = Request { values, costs: &[] };
    let usages = handle.customer_usage(&request, &loaded.context(now));
    let limits = usages.into_iter().filter_map(|usage| caller_limit(service, handle, usage, now));
    CallerLimits { limits: limits.collect() }
}

/// Returns `None` if the limit is not enforced, or has no usage to show.
fn caller_limit(
    core: &Core,
    handle: &Handle,
    found: CounterUsage,
    now: Now,
) -> Option<CallerLimit> {
    let limit = &handle.limits()[usize::from(found.limit)];
    let charge = found.charge.ok().filter(|charge| charge.effect == Effect::Enforce)?;
    let reading = core.read_counter(Charge { cost: 0, ..charge }, now)?;
    let quota = Some(reading.limit()).filter(|units| *units != UNLIMITED);
    Some(CallerLimit {
        name: limit.qualified_name(),
        scope: found.label,
        meter: handle.meters().get(usize::from(limit.pricing.meter))?.to_string(),
        limit: quota,
        used: reading.fill.used().or_else(|| quota?.checked_sub(reading.remaining()))?,
        remaining: quota.map(|_| reading.remaining()),
        window_seconds: window_secs(&reading.quota),
        reset: reading.refilled_after().map(|span| now.utc.after(span).as_nanos().div_ceil(SECOND)),
    })
}
