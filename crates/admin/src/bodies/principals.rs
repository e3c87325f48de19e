//! Who may use the server.

use serde::{Deserialize, Serialize};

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

/// One principal, as it is listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrincipalReport {
    /// Its name.
    pub name: String,
    /// What it may do, with commas between.
    pub rights: String,
    /// The only APIs that it may use. Empty: all.
    pub apis: Vec<String>,
    /// Whether it has a token.
    pub has_token: bool,
}
