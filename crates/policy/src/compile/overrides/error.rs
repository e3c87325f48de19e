//! The reasons why an override does not fit a policy.

use crate::maxima::OVERRIDE_COUNTERS_MAX;
use crate::runtime::subject::ParseHashError;
use crate::text::amount::ValueTextError;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverrideError {
    #[error("unknown API `{api}`; {help}")]
    UnknownApi { api: String, help: String },
    #[error("API `{api}` has no limit `{limit}`; {help}")]
    UnknownLimit { api: String, limit: String, help: String },
    #[error("limit `{limit}` has no window `{window}`, its windows are {}", windows.join(", "))]
    UnknownWindow { limit: String, window: String, windows: Vec<Box<str>> },
    #[error(transparent)]
    Quota(#[from] ValueTextError),
    /// The override has neither a quota nor a mode.
    #[error("the override changes nothing")]
    NoChange,
    /// An override of all limits has a key or a numeric quota.
    #[error(
        "an override of all limits can only be off, shadow, enforce, unlimited or block, and only \
         for the key `*`"
    )]
    NotForAllLimits,
    #[error(
        "`allow` applies only to a whole API, as '{api}.*' '*' allow, and takes no mode; for one \
         limit or key, set `unlimited`, `shadow` or `off`"
    )]
    PartialAllow { api: String },
    /// The hash given in place of the key is malformed.
    #[error(transparent)]
    Hash(#[from] ParseHashError),
    #[error("limit `{limit}` is per {}, not per {attribute}", per.join(", "))]
    UnknownAttribute { limit: String, per: Vec<Box<str>>, attribute: String },
    #[error("limit `{limit}` is per {}, and `{attribute}` is missing", per.join(", "))]
    MissingAttribute { limit: String, per: Vec<Box<str>>, attribute: String },
    /// The network covers only some of the addresses that share a counter.
    #[error("limit `{limit}` is per {attribute}, so an override cannot target a narrower network")]
    NetworkTooNarrow { limit: String, attribute: String },
    #[error("`{attribute}` is not an IP address")]
    NotAnAddress { attribute: String },
    #[error(
        "`{attribute}` must be a host such as `shop.example`; no request can have the host \
         `{value}`"
    )]
    NotAHost { attribute: String, value: String },
    #[error("`{attribute}` has no entry `{value}`, its entries are {}", entries.join(", "))]
    UnknownEntry { attribute: String, value: String, entries: Vec<String> },
    /// The omitted parts of the key have too many combinations of values.
    #[error(
        "the override covers more than {OVERRIDE_COUNTERS_MAX} counters of limit `{limit}`; \
         specify `{attribute}`"
    )]
    TooManyCounters { limit: String, attribute: String },
}
