//! Bodies of the `/v1/overrides` endpoints and of outage overrides.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The body of `POST /v1/overrides`. Requires `api`, `limit`, `key`, and at least one of `quota`
/// and `mode`.
#[derive(Serialize, Deserialize)]
pub struct SetOverride {
    pub api: Option<String>,
    pub limit: Option<String>,
    /// An object of attributes, or `"*"` for all keys.
    pub key: Option<Value>,
    pub quota: Option<String>,
    pub mode: Option<String>,
    pub until: Option<String>,
    /// A duration, as an alternative to `until`.
    #[serde(rename = "for")]
    pub span: Option<String>,
    /// The author.
    pub who: Option<String>,
    pub reason: Option<String>,
    /// Stacks the override on the existing ones for the limit and key, which apply again when it
    /// expires.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub on_top: bool,
}

#[derive(Serialize, Deserialize)]
pub struct SetOverrideResponse {
    /// The number of counters that the override covers.
    pub counters: usize,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<OverrideReport>,
    /// A probable mistake in the override.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The body of `POST /v1/overrides/remove`. Requires `api`, `limit` and `key`, and by default
/// selects all layers.
///
/// The console's form for setting an override also starts from these fields.
#[derive(Serialize, Deserialize)]
pub struct OverrideSelector {
    pub api: Option<String>,
    pub limit: Option<String>,
    pub key: Option<Value>,
    pub who: Option<String>,
    /// Selects only the latest stacked override.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub on_top: bool,
    /// Selects only this layer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layer: Option<u8>,
}

#[derive(Serialize, Deserialize)]
pub struct OverrideList {
    pub overrides: Vec<OverrideReport>,
    /// The number of unexpired overrides in all APIs.
    pub all: usize,
    /// The cursor of the next page, to be sent as `after`.
    pub next: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverrideReport {
    pub api: String,
    /// A limit, one of its windows, or `*` for every limit of the API.
    pub limit: String,
    /// `None` means all keys.
    pub key: Option<Map<String, Value>>,
    pub quota: Option<String>,
    pub mode: Option<String>,
    pub until: Option<String>,
    pub set_at: String,
    /// The author, as stated by the client.
    pub who: String,
    pub reason: String,
    /// Why the override has no effect under the current policy.
    pub problem: Option<String>,
    /// A hash of the API, limit and key.
    pub id: String,
    /// Increases as overrides are set. If two overrides name one counter, the later one wins.
    pub order: u64,
    /// The position of a stacked override, from 1. `None` if the override is not stacked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layer: Option<u8>,
}

/// The body of `POST /v1/cluster/emergency`, which sets how this node responds without a quorum.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetOutageOverride {
    pub api: String,
    /// `allow` to fail open, `deny` to fail closed, or `off` to remove the override.
    pub answer: String,
    /// How long the override lasts. Required unless `answer` is `off`.
    #[serde(rename = "for")]
    pub span: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct SetOutageOverrideResponse {
    pub api: String,
    /// A description, such as `allow for 30min`.
    pub answer: String,
}
