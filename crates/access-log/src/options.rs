//! Options that say which values to extract from a log and how to interpret them.

use tollkeeper_policy::TrustedProxies;

use crate::formats::pattern::Pattern;
use crate::time::zones::Zone;

/// The names accepted in [`Options::field_overrides`]. The order matches the column indices.
pub const BUILT_IN_FIELDS: [&str; 9] = [
    "start",
    "end",
    "time",
    "duration",
    "duration_ms",
    "duration_us",
    "duration_ns",
    "forwarded",
    "request",
];

/// The values that are extracted whatever the policy needs. [`Options::wanted`] must start with
/// them, in this order.
pub const BASE_VALUES: [&str; 4] = ["method", "path", "status", "ip"];

#[derive(Default)]
pub struct Options {
    /// The values to extract from each request. Must start with [`BASE_VALUES`].
    pub wanted: Vec<WantedValue>,
    /// Pairs of a name from [`BUILT_IN_FIELDS`] and the log field to read it from.
    pub field_overrides: Vec<(String, String)>,
    /// Pairs of an attribute and the request header that supplies it.
    pub headers: Vec<(String, String)>,
    /// The line format, or `None` to detect it.
    pub pattern: Option<Pattern>,
    /// The zone of times that are logged without one. `None` means UTC.
    pub zone: Option<Zone>,
    /// Whether an ambiguous date such as `03/04/2026` has the day first.
    pub is_day_first: bool,
    /// The proxies whose forwarded header is trusted to name the client.
    pub trusted_proxies: TrustedProxies,
    /// The maximum number of requests to read from each log.
    pub requests_max: Option<u64>,
}

/// A value to extract from each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedValue {
    /// The name of an attribute or a meter.
    pub name: String,
    /// The log field to read, or `None` to try the default names.
    pub field: Option<String>,
    /// Whether the value is a cost, and so must be a whole number.
    pub is_amount: bool,
}

impl Options {
    pub(super) fn specifies_time_field(&self) -> bool {
        self.pattern.is_some()
            || ["start", "end", "time"].iter().any(|name| self.field(name).is_some())
    }

    pub(super) fn field(&self, name: &str) -> Option<&str> {
        self.field_overrides
            .iter()
            .find(|(built_in, _)| built_in == name)
            .map(|(_, field)| &**field)
    }
}
