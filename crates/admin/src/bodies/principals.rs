//! Bodies of the `/v1/principals` endpoints.

use serde::{Deserialize, Serialize};

/// The body of `POST /v1/principals`. Requires `name` and `rights`.
#[derive(Serialize, Deserialize)]
pub struct PutPrincipal {
    pub name: Option<String>,
    /// The principal's permissions, separated by commas.
    pub rights: Option<String>,
    /// The APIs that the principal may use. Empty means all.
    #[serde(default)]
    pub apis: Vec<String>,
    /// The token's hash in hex. The token itself is never sent.
    pub token_sha256: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct RemovePrincipal {
    /// Required.
    pub name: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct PrincipalList {
    /// If this is empty, clients are not restricted.
    pub principals: Vec<PrincipalReport>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrincipalReport {
    pub name: String,
    pub rights: String,
    /// Empty means all APIs.
    pub apis: Vec<String>,
    pub has_token: bool,
}
