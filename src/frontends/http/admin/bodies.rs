//! The requests and answers that the server, the console and the commands share. A large report is
//! in the file that makes it.
//!
//! Commands read answers of other versions. So a new field of an answer needs a default, and no
//! answer refuses unknown fields. A required field of a request is an `Option` where its handler
//! says that it is missing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{IdentityReport, OverrideReport, PrincipalReport};

pub use crate::service::{ClusterStatus, NewCluster, Promotion, SnapshotReport};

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

/// As the attribute of a list of identities: all attributes of accounts but their tiers.
pub const OF_ACCOUNTS: &str = "account.*";

/// The answer to [`SetOverride`].
#[derive(Serialize, Deserialize)]
pub struct OverrideSet {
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
pub struct NamedOverride {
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

/// Records, finds or removes an identity. With an account but no attribute, it is about that
/// account's tier.
#[derive(Default, Serialize, Deserialize)]
pub struct NamedIdentity {
    /// Required if the attribute identifies accounts in several APIs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
    /// Such as `api_key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attribute: Option<String>,
    /// The attribute's value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The account to record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The tier to record for the account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<String>,
}

/// The identities that were asked for.
#[derive(Serialize, Deserialize)]
pub struct IdentityList {
    /// A page of them.
    pub identities: Vec<IdentityReport>,
    /// How many there are.
    pub all: usize,
    /// The cursor of the next page, unless this is the last.
    pub next: Option<String>,
}

impl IdentityList {
    /// A list of one page.
    pub fn of(identities: Vec<IdentityReport>) -> Self {
        Self { all: identities.len(), identities, next: None }
    }
}

/// The account of an identity.
#[derive(Serialize, Deserialize)]
pub struct AccountReport {
    /// Its name.
    pub account: Box<str>,
    /// Its tier, if that is known.
    pub tier: Option<Box<str>>,
}

/// Records a principal.
#[derive(Serialize, Deserialize)]
pub struct PutPrincipal {
    /// Its name. Required.
    pub name: Option<String>,
    /// What it may do, with commas between. Required.
    pub rights: Option<String>,
    /// The only APIs that it may use. Empty: all.
    #[serde(default)]
    pub apis: Vec<String>,
    /// The hash of its token, in hexadecimal digits.
    pub token_sha256: Option<String>,
}

/// Removes a principal.
#[derive(Serialize, Deserialize)]
pub struct RemovePrincipal {
    /// Its name. Required.
    pub name: Option<String>,
}

/// All principals.
#[derive(Serialize, Deserialize)]
pub struct PrincipalList {
    /// Empty: every client may do everything.
    pub principals: Vec<PrincipalReport>,
}

/// An identity or a principal is recorded.
#[derive(Serialize, Deserialize)]
pub struct Recorded<T> {
    /// The API of an identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<Box<str>>,
    /// What it has replaced.
    pub before: Option<T>,
    /// Why a tier is not for the whole account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// The answer to a removal.
#[derive(Serialize, Deserialize)]
pub struct Removed<T> {
    /// The API of an identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<Box<str>>,
    /// The account, principal or node. Of an override: whether there was one.
    pub removed: T,
}

/// Starts a cluster.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Init {
    /// Addresses for peers, by node.
    pub members: BTreeMap<u64, String>,
}

/// Adds a learner.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Add {
    /// Its number.
    pub node: u64,
    /// Its address for peers.
    pub peer: String,
}

/// Promotes or removes a node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// Its number.
    pub node: u64,
}

/// Makes another node the leader.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// `None`: any node that has caught up.
    #[serde(default)]
    pub node: Option<u64>,
}

/// Another node leads.
#[derive(Serialize, Deserialize)]
pub struct Transferred {
    /// Its number.
    pub leader: u64,
}

/// A node of a cluster has taken a snapshot.
#[derive(Serialize, Deserialize)]
pub struct Compacted {
    /// Size of its log before.
    pub log_bytes_before: Option<u64>,
    /// Size of its log after.
    pub log_bytes: Option<u64>,
}

/// Sets what a node answers while it has no majority.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetEmergency {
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
pub struct EmergencySet {
    /// Name of the API.
    pub api: String,
    /// In words: `allow for 30min`.
    pub answer: String,
}

/// Forgives the write-offs of a limit.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Forgive {
    /// The limit, with its API: `shop.search`.
    pub limit: String,
}

/// The write-offs of a limit are forgiven.
#[derive(Serialize, Deserialize)]
pub struct Forgiven {
    /// The limit.
    pub limit: String,
    /// How many it had.
    pub write_offs: usize,
}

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
}
