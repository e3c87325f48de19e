//! Identities and their accounts.

use serde::{Deserialize, Serialize};

/// As the attribute of a list of identities: all attributes of accounts but their tiers.
pub const ACCOUNT_ATTRIBUTES: &str = "account.*";

/// Records, finds or removes an identity. With an account but no attribute, it is about that
/// account's tier.
#[derive(Default, Serialize, Deserialize)]
pub struct IdentityRequest {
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
    pub fn single_page(identities: Vec<IdentityReport>) -> Self {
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

/// One identity, as it is listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityReport {
    /// Name of the API.
    pub api: String,
    /// The attribute, such as `api_key`.
    pub attribute: String,
    /// The start of its value's hash. The value itself is not kept.
    pub hash: String,
    /// The account that it belongs to.
    pub account: String,
    /// The tier that is in force for it, if it is known.
    pub tier: Option<String>,
    /// The whole hash, by which an import can name the identity.
    #[serde(default)]
    pub id: String,
    /// The same as `tier`, if an earlier release has recorded that with this one identity, and its
    /// account has none.
    pub key_tier: Option<String>,
    /// If the record is an attribute of the account, and no identity: its value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}
