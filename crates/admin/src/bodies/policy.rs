//! Bodies of the `/v1/policy` endpoint.

use serde::{Deserialize, Serialize};

/// The source text of a policy.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyFiles {
    /// Where the policy came from, for display.
    pub origin: String,
    pub files: Vec<PolicyFile>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyFile {
    pub name: String,
    pub text: String,
}

#[derive(Serialize, Deserialize)]
pub struct PolicyApplied {
    /// 16 hex digits.
    pub version: String,
    /// Set if a restart would lose the policy's totals and credits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Mismatches between this node's forward-auth settings and the policy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
