//! Overrides, and answers for an emergency.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Sets an override.
#[derive(Serialize, Deserialize)]
pub struct SetOverride {
    /// Name of the API. Required.
    pub api: Option<String>,
    /// Name of the limit. Required.
    pub limit: Option<String>,
    /// The subjects' attributes, or `"*"` for everybody. Required.
    pub key: Option<Value>,
    /// The quota instead of the policy's.
    pub quota: Option<String>,
    /// The mode instead of the policy's.
    pub mode: Option<String>,
    /// When it ends.
    pub until: Option<String>,
    /// How long it lasts.
    #[serde(rename = "for")]
    pub span: Option<String>,
    /// Who sets it.
    pub who: Option<String>,
    /// Why.
    pub reason: Option<String>,
    /// Whether those that the limit and the key have stay, and are back when this one ends.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub on_top: bool,
}

/// The answer to [`SetOverride`].
#[derive(Serialize, Deserialize)]
pub struct SetOverrideResponse {
    /// How many counters it is for.
    pub counters: usize,
    /// The overrides that it has replaced. Absent if there were none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<OverrideReport>,
    /// What it probably does not mean as it is written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Removes an override. The console's form that sets one starts with these fields too.
#[derive(Serialize, Deserialize)]
pub struct OverrideSelector {
    /// Name of the API. Required.
    pub api: Option<String>,
    /// Name of the limit. Required.
    pub limit: Option<String>,
    /// The subjects' attributes, or `"*"` for everybody. Required.
    pub key: Option<Value>,
    /// Who changes it.
    pub who: Option<String>,
    /// Whether only the latest of those on top is meant. Without it and `layer`, all are.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub on_top: bool,
    /// Only the one in this layer is meant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layer: Option<u8>,
}

/// A page of overrides.
#[derive(Serialize, Deserialize)]
pub struct OverrideList {
    /// They have not ended.
    pub overrides: Vec<OverrideReport>,
    /// How many there are, on all pages and of all APIs.
    #[serde(default)]
    pub all: usize,
    /// The cursor of the next page, unless this is the last.
    pub next: Option<String>,
}

/// One override, as it is listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverrideReport {
    /// Name of the API.
    pub api: String,
    /// Name of the limit, or of one of its windows. `*` is every limit of the API.
    pub limit: String,
    /// Attributes of the subjects that it is for. Absent if it is for everybody.
    pub key: Option<Map<String, Value>>,
    /// The quota instead of the policy's.
    pub quota: Option<String>,
    /// The mode instead of the policy's.
    pub mode: Option<String>,
    /// When it ends.
    pub until: Option<String>,
    /// When it was set.
    pub set_at: String,
    /// Who set it, in their own words.
    pub who: String,
    /// Why.
    pub reason: String,
    /// Why it has no effect: it does not fit the policy that is in force now.
    pub problem: Option<String>,
    /// A hash of API, limit and key.
    #[serde(default)]
    pub id: String,
    /// Higher for one that was set later. Of two overrides that name one counter, the later counts.
    #[serde(default)]
    pub order: u64,
    /// A number from 1 if it is on top of another for the same limit and key. Absent if not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layer: Option<u8>,
}

/// Sets what a node answers while it has no majority.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetOutageOverride {
    /// Name of the API.
    pub api: String,
    /// `allow`, `deny` or `off`.
    pub answer: String,
    /// How long it lasts.
    #[serde(rename = "for")]
    pub span: Option<String>,
}

/// An emergency answer is set.
#[derive(Serialize, Deserialize)]
pub struct SetOutageOverrideResponse {
    /// Name of the API.
    pub api: String,
    /// In words: `allow for 30min`.
    pub answer: String,
}
