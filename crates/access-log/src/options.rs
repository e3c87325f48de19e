//! What a user says about the logs, and which values a replay wants of them.

use tollkeeper_policy::TrustedProxies;

use crate::formats::pattern::Pattern;
use crate::time::zones::Zone;

/// The values that the reader needs itself, and whose fields a user may name.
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

/// What is kept of each request whatever the policy reads.
pub const BASE_VALUES: [&str; 4] = ["method", "path", "status", "ip"];

/// How to read logs.
#[derive(Default)]
pub struct Options {
    /// The values to keep of each request. They begin with [`BASE_VALUES`].
    pub wanted: Vec<WantedValue>,
    /// For some of [`BUILT_IN_FIELDS`], what the log calls them.
    pub field_overrides: Vec<(String, String)>,
    /// For some wanted attributes, the header from which a policy takes them.
    pub headers: Vec<(String, String)>,
    /// The format of all lines, in place of those that are recognized.
    pub pattern: Option<Pattern>,
    /// The zone of times that name none.
    pub zone: Option<Zone>,
    /// Whether `01/02/2027` is in February.
    pub is_day_first: bool,
    /// The proxies whose requests have their client in a forwarded header.
    pub trusted_proxies: TrustedProxies,
    /// Reading a file ends after so many requests.
    pub requests_max: Option<u64>,
}

/// A value to keep of each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedValue {
    /// The name of an attribute or a meter.
    pub name: String,
    /// What the log calls it. `None`: any of its usual names.
    pub field: Option<String>,
    /// Whether it must be a whole number.
    pub is_amount: bool,
}

impl Options {
    /// Whether the user has said where the time is in a line.
    pub(super) fn specifies_time_field(&self) -> bool {
        self.pattern.is_some()
            || ["start", "end", "time"].iter().any(|name| self.field(name).is_some())
    }

    /// The field that the user has named for one of [`BUILT_IN_FIELDS`].
    pub(super) fn field(&self, name: &str) -> Option<&str> {
        self.field_overrides
            .iter()
            .find(|(built_in, _)| built_in == name)
            .map(|(_, field)| &**field)
    }
}
