//! A new policy.

use serde::{Deserialize, Serialize};

/// Puts a policy in force on all nodes.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyFiles {
    /// Where the policy comes from, for people.
    pub origin: String,
    /// Its files.
    pub files: Vec<PolicyFile>,
}

/// One file of a policy.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyFile {
    /// Its name.
    pub name: String,
    /// Its content.
    pub text: String,
}

/// A policy is in force.
#[derive(Serialize, Deserialize)]
pub struct PolicyApplied {
    /// 16 hexadecimal digits.
    pub version: String,
    /// Says that a restart forgets the policy's totals and credits, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Where the settings of this node for forward-auth do not fit the policy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
