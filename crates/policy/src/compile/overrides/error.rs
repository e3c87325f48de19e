//! What an operator is told about an override that cannot be compiled.

use crate::maxima::OVERRIDE_COUNTERS_MAX;
use crate::runtime::subject::ParseHashError;
use crate::text::amount::ValueTextError;

/// Why an override does not fit a policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverrideError {
    /// The policy has no such API.
    #[error("unknown API `{api}`; {help}")]
    UnknownApi { api: String, help: String },
    /// The API has no such limit.
    #[error("API `{api}` has no limit `{limit}`; {help}")]
    UnknownLimit { api: String, limit: String, help: String },
    /// The quota is for a window that the limit lacks.
    #[error("limit `{limit}` has no window `{window}`, its windows are {}", windows.join(", "))]
    UnknownWindow { limit: String, window: String, windows: Vec<Box<str>> },
    /// The quota cannot be read.
    #[error(transparent)]
    Quota(#[from] ValueTextError),
    /// The override has neither a quota nor a mode.
    #[error("the override changes nothing")]
    NoChange,
    /// An override of all limits has a key, or a quota with numbers.
    #[error(
        "all limits together can only be off, shadow, enforce, unlimited or block, and only for `*`"
    )]
    NotForAllLimits,
    /// The hash that stands for the key cannot be read.
    #[error(transparent)]
    Hash(#[from] ParseHashError),
    /// The key has an attribute that the limit does not count by.
    #[error("limit `{limit}` is per {}, not per {attribute}", per.join(", "))]
    UnknownAttribute { limit: String, per: Vec<Box<str>>, attribute: String },
    /// The key lacks an attribute that the limit counts by.
    #[error("limit `{limit}` is per {}, and `{attribute}` is missing", per.join(", "))]
    MissingAttribute { limit: String, per: Vec<Box<str>>, attribute: String },
    /// The network is only a part of the addresses that share a counter.
    #[error("limit `{limit}` is per {attribute}, so it cannot tell a narrower network apart")]
    NetworkTooNarrow { limit: String, attribute: String },
    /// The limit counts by address, and the value is something else.
    #[error("`{attribute}` is not an IP address")]
    NotAnAddress { attribute: String },
    /// The limit counts by host, and the value is something else.
    #[error(
        "`{attribute}` is a host, such as `shop.example`, and no request has the host `{value}`"
    )]
    NotAHost { attribute: String, value: String },
    /// The value is not among those that the policy lists.
    #[error("`{attribute}` has no entry `{value}`, its entries are {}", entries.join(", "))]
    UnknownEntry { attribute: String, value: String, entries: Vec<String> },
    /// The attributes that the key leaves out have too many combinations of values.
    #[error(
        "these are more than {OVERRIDE_COUNTERS_MAX} counters of limit `{limit}`; say `{attribute}`"
    )]
    TooManyCounters { limit: String, attribute: String },
}
