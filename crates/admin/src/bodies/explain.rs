//! Responses of `POST /v1/explain` and `POST /v1/usage`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tollkeeper_service::observe::activity::Forecast;

/// How a request would be decided, and why.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExplainReport {
    pub api: String,
    /// `allow` or `deny`. `None` if there is no decision, because the cost is too large or the
    /// table is full.
    pub decision: Option<String>,
    /// The rule that decides the request before any limit is consulted: `deny` or `bypass`,
    /// followed by the rule's code or position, as in `deny #2`.
    pub rule: Option<String>,
    pub tier: Option<String>,
    pub account: Option<String>,
    pub policy_version: String,
    /// The decision path by which a cluster would allow the request: `log` or `memory`. `None` if
    /// the request charges no counter.
    pub answer: Option<String>,
    /// The reason for that path. `None` unless the API's policy sets `answer`.
    pub answer_why: Option<String>,
    /// Every limit of the API or class, sorted by name.
    pub limits: Vec<LimitState>,
}

/// The counters of one subject.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UsageReport {
    pub api: String,
    pub tier: Option<String>,
    pub account: Option<String>,
    pub policy_version: String,
    /// Every limit that may apply to the subject, sorted by name.
    pub limits: Vec<LimitState>,
    /// A rule that denies all of the subject's requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub denied_by: Option<String>,
    /// Without `denied_by`, the rules that may deny some requests, by their route or other
    /// attributes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub may_deny: Vec<String>,
}

/// The state of one limit's counter for a request or a subject.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LimitState {
    /// The limit's name, with its window.
    pub limit: String,
    pub kind: String,
    /// `None` for the keys of Redis clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meter: Option<String>,
    /// The quota in policy syntax, such as `60/min burst 120`. `None` if it depends on something
    /// unknown.
    pub quota: Option<String>,
    /// `enforce`, `shadow` or `off`, after any override.
    pub mode: String,
    /// Whether the request would charge the limit.
    pub applies: bool,
    /// Whether this is the binding limit: the one that denies, or else the one with the least
    /// remaining.
    pub binds: bool,
    /// Why the limit does or does not apply.
    pub why: String,
    /// What a usage query must add to locate the counter: attributes, `method` or `path`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
    /// The counter's route or class, if the subject has several counters in this limit.
    pub place: Option<String>,
    pub key: Map<String, Value>,
    pub cost: Option<u64>,
    /// The burst of a bucket, or the quota of any other kind. `None` if it is unlimited or unknown.
    pub of: Option<u64>,
    pub used: Option<u64>,
    /// Units of open reservations. They are part of `used` as long as they count against the limit.
    pub reserved: u64,
    /// Units forfeited with the quota shares of crashed nodes. They are part of `used`, although
    /// the customer may not have used them.
    pub written_off: u64,
    /// Units left before the request.
    pub remaining: Option<u64>,
    /// Whether the cost fits. A usage query assumes a cost of 1. `None` if the counter was not
    /// read.
    pub fits: Option<bool>,
    /// When the cost fits: `now`, `after` a wait, `never`, or `on_others` (once other clients
    /// release permits).
    pub retry: Option<String>,
    pub retry_after_ns: Option<u64>,
    /// The time until the counter has refilled or its window ends.
    pub full_ns: Option<u64>,
    /// Whether the quota lasts at the subject's current rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<Forecast>,
    /// The size of a node's quota share, in units. `None` if the limit always uses the log.
    pub share: Option<u64>,
    /// A description of the override in force.
    pub overridden: Option<String>,
    /// The next limit in the fallback chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub otherwise: Option<String>,
    /// Whether this is the limit of its chain that would be charged. A usage query assumes a cost
    /// of 1.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub pays: bool,
    /// Whether another limit of the chain decides, so that this one neither pays nor denies.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub standby: bool,
}
