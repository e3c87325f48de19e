//! `tollkeeper principal`: manages clients and their permissions. Tokens are hashed locally, and
//! only the hash is sent to the server.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::json;
use tollkeeper_protocol::client::text_file;

use crate::admin::bodies::{
    PrincipalList, PrincipalReport, PutPrincipal, PutResponse, RemovePrincipal, RemoveResponse,
};
use crate::node;
use crate::policy::{ANONYMOUS, Permissions, PrincipalError, parse_token};
use crate::tls::sha256;

use super::fail_with;
use super::http::{AdminClient, AdminResult, EXIT_NOT_FOUND};
use super::text::table;

#[derive(Debug, thiserror::Error)]
enum SecretError {
    #[error("cannot read token {0}: {1}")]
    Read(PathBuf, io::Error),
    #[error(transparent)]
    Invalid(#[from] PrincipalError),
    #[error(transparent)]
    Random(#[from] node::StartError),
}

/// Manage clients, their permissions and their tokens
///
/// A client authenticates with its token, or with a certificate issued for the principal's name
/// (`tollkeeper cert client`). The principal `anonymous` covers all unauthenticated clients. If
/// there are no principals, any client that can connect to a port has full access to that port.
///
/// To enable access control without downtime, first add `anonymous` with `--rights all`, then
/// remove it once every client has a token.
#[derive(Subcommand)]
pub(super) enum PrincipalCommand {
    /// Add a principal, or replace the one with this name. Prints the new token, which is shown
    /// only once
    #[command(after_help = "Examples:
  tollkeeper principal add ops --rights all > ops.token
  tollkeeper principal add gateway --api media > gateway.token
  tollkeeper principal add batch-job --rights peek,adjust --secret batch.token
  tollkeeper principal add shop --certificate
  tollkeeper principal add anonymous --rights check")]
    Add(AddPrincipalArgs),
    /// List all principals
    List(AdminClient),
    /// Remove a principal and revoke its permissions immediately, even on open connections. Exits 1
    /// if there is no such principal
    Remove(RemovePrincipalArgs),
}

#[derive(Args)]
pub(super) struct AddPrincipalArgs {
    /// The client's name
    name: String,
    /// Comma-separated permissions: check, peek, inline (use inline limits), permits (release and
    /// renew permits), adjust, scripts (send Lua scripts to the Redis port), credits (grant, revoke
    /// and show credits), admin (administer the server; includes scripts and credits), all
    #[arg(long, value_name = "RIGHTS", default_value = "check,peek,permits", value_parser = Permissions::parse)]
    rights: Permissions,
    /// Restrict the principal to this API; repeat for several APIs. Applies to check, peek,
    /// permits, adjust and credits, and cannot be combined with admin. Inline limits and Redis keys
    /// belong to no API, so the `inline` permission gives access to all of them [default: all]
    #[arg(long = "api", value_name = "API")]
    apis: Vec<String>,
    /// Read the token from this file (`-` for standard input) instead of generating one
    #[arg(long, value_name = "FILE")]
    secret: Option<PathBuf>,
    /// Do not generate a token; the client authenticates with a certificate issued for its name
    #[arg(long, conflicts_with = "secret")]
    certificate: bool,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct RemovePrincipalArgs {
    /// The client's name
    name: String,
    #[command(flatten)]
    node: AdminClient,
}

impl PrincipalCommand {
    pub(super) fn run(self) -> ExitCode {
        match self {
            Self::Add(add) => add.run().unwrap_or_else(fail_with),
            Self::List(node) => node.show(node.get("/v1/principals"), list_text),
            Self::Remove(remove) => remove.run(),
        }
    }
}

impl AddPrincipalArgs {
    fn run(self) -> Result<ExitCode, SecretError> {
        let token = match &self.secret {
            Some(path) => Some(read_secret(path)?),
            None if self.certificate || self.name == ANONYMOUS => None,
            None => Some(new_token()?),
        };

        let body = PutPrincipal {
            name: Some(self.name.clone()),
            rights: Some(self.rights.to_string()),
            apis: self.apis,
            token_sha256: token
                .as_ref()
                .map(|token| crate::engine::hex::encode(&sha256(token.as_bytes()))),
        };
        let mut answer: AdminResult<PutResponse<PrincipalReport>> =
            self.node.post("/v1/principals", &body);

        // Print the token only if this command generated it.
        let token = token.filter(|_| self.secret.is_none());
        if let Ok((_, json)) = &mut answer
            && let Some(token) = &token
        {
            *json = json!({ "name": self.name, "token": token }).to_string();
        }
        Ok(self.node.show(answer, |_| token.unwrap_or_else(|| "added".to_owned())))
    }
}

impl RemovePrincipalArgs {
    fn run(self) -> ExitCode {
        let body = RemovePrincipal { name: Some(self.name) };
        let answer = self.node.post("/v1/principals/remove", &body);
        self.node.show_with_exit_code(answer, |answer: RemoveResponse<Option<PrincipalReport>>| {
            match answer.removed {
                Some(_) => ("removed".to_owned(), 0),
                None => ("there is no such principal".to_owned(), EXIT_NOT_FOUND),
            }
        })
    }
}

fn list_text(PrincipalList { principals }: PrincipalList) -> String {
    if principals.is_empty() {
        return "no principals: any client that can connect to a port has full access to that port"
            .to_owned();
    }

    let mut rows = vec![["name", "may", "apis", "token"].map(str::to_owned)];
    rows.extend(principals.into_iter().map(|principal| {
        let apis =
            if principal.apis.is_empty() { "all".to_owned() } else { principal.apis.join(",") };
        [
            principal.name,
            principal.rights,
            apis,
            if principal.has_token { "yes" } else { "no" }.to_owned(),
        ]
    }));
    table(&rows, &[])
}

fn new_token() -> Result<String, SecretError> {
    let random = node::random_bytes()?;
    Ok(format!("toll_{}", crate::engine::hex::encode(&random)))
}

fn read_secret(path: &Path) -> Result<String, SecretError> {
    let read = match path.to_str() {
        Some("-") => text_file::read_from(std::io::stdin()),
        _ => text_file::read(path),
    };
    let text = read.map_err(|error| SecretError::Read(path.to_owned(), error))?;
    Ok(parse_token(&text)?.to_owned())
}
