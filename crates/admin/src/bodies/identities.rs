//! Bodies of the `/v1/identities` endpoints.

use serde::{Deserialize, Serialize};

/// The `attribute` filter that lists all attributes of accounts other than their tiers.
pub const ACCOUNT_ATTRIBUTES: &str = "account.*";

/// A request to store, find or remove an identity. With `account` but no `attribute`, it refers to
/// the account's tier.
#[derive(Default, Serialize, Deserialize)]
pub struct IdentityRequest {
    /// Required if the attribute identifies accounts in several APIs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attribute: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct IdentityList {
    pub identities: Vec<IdentityReport>,
    /// The number of records on all pages.
    pub all: usize,
    /// The cursor of the next page, to be sent as `after`.
    pub next: Option<String>,
}

impl IdentityList {
    pub fn single_page(identities: Vec<IdentityReport>) -> Self {
        Self { all: identities.len(), identities, next: None }
    }
}

#[derive(Serialize, Deserialize)]
pub struct AccountReport {
    pub account: Box<str>,
    pub tier: Option<Box<str>>,
}

/// A stored identity, account or account attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityReport {
    pub api: String,
    pub attribute: String,
    /// An abbreviated hash, for display.
    pub hash: String,
    pub account: String,
    /// The effective tier.
    pub tier: Option<String>,
    /// The full hash, which an import accepts in place of the value.
    pub id: String,
    /// Equals `tier` if an earlier release stored the tier with this identity, and the account has
    /// none.
    pub key_tier: Option<String>,
    /// The value of an account attribute. The values of identities are never stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}
