//! Bodies of `POST /v1/policy/deletions`.

use serde::{Deserialize, Serialize};

use super::policy::PolicyFile;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeletionsQuery {
    pub files: Vec<PolicyFile>,
    /// Whether the policy would be applied with `delete_now`.
    #[serde(default)]
    pub delete_now: bool,
}

#[derive(Serialize, Deserialize)]
pub struct DeletionList {
    pub deletions: Vec<Deletion>,
    /// Always true.
    pub has_grace_period: bool,
}

/// The usage totals of one limit that are deleted at one time, because of a shorter `keep`.
#[derive(Serialize, Deserialize)]
pub struct Deletion {
    pub api: String,
    /// The limit's name, including the name of its window.
    pub limit: String,
    /// The number of existing totals that are deleted.
    pub totals: u64,
    /// RFC 3339. The windows of the deleted totals end before this time.
    pub ended_before: String,
    /// RFC 3339. `None` if the totals are deleted as soon as the policy is applied.
    pub at: Option<String>,
}
