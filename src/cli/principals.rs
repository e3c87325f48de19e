//! `tollkeeper principal`: says which clients may do what, through the admin address. It makes their
//! tokens, and sends the server only hashes of them.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::json;
use tollkeeper_protocol::client::text_file;

use crate::frontends::http::admin::PrincipalReport;
use crate::node;
use crate::policy::{ANONYMOUS, Rights, parse_token};
use crate::tls::digest;

use super::http::{AdminClient, parse};
use super::text::table;
use super::{fail, succeed};

/// Exit code if there is no such principal.
const ABSENT: u8 = 1;

/// Says which clients may do what.
///
/// A client is known by its token, or by a certificate with the principal's name
/// (`tollkeeper cert client`). `anonymous` stands for all clients that show neither. While there
/// are no principals, whoever may connect to a port may do all that it offers. To begin without an
/// outage, add `anonymous` with `--rights all` first, and remove it once every client has its
/// token.
#[derive(Args)]
pub(super) struct PrincipalCommand {
    #[command(subcommand)]
    action: PrincipalAction,
}

#[derive(Subcommand)]
enum PrincipalAction {
    /// Add a client, or replace the one with this name. Prints its new token, which is shown only
    /// once
    #[command(after_help = "Examples:
  tollkeeper principal add ops --rights all > ops.token
  tollkeeper principal add gateway --api media > gateway.token
  tollkeeper principal add batch-job --rights peek,adjust --secret batch.token
  tollkeeper principal add shop --certificate
  tollkeeper principal add anonymous --rights check")]
    Add(AddPrincipalArgs),
    /// List all principals
    List(AdminClient),
    /// Remove a client; exits 1 if there is none. It loses its rights at once, also on open
    /// connections
    Remove(RemovePrincipalArgs),
}

#[derive(Args)]
struct AddPrincipalArgs {
    /// The client's name
    name: String,
    /// What it may do, separated by commas: check, peek, inline (bring its own limits), permits
    /// (release and renew them), adjust, admin (change the server), all
    #[arg(long, value_name = "RIGHTS", default_value = "check,peek,permits", value_parser = Rights::parse)]
    rights: Rights,
    /// The only API that it may use; repeat it for several. Inline limits and the keys of Redis
    /// clients belong to no API: with the right `inline` it may use them all [default: all]
    #[arg(long = "api", value_name = "API")]
    apis: Vec<String>,
    /// Use the token in this file, or `-` for standard input, instead of a new one
    #[arg(long, value_name = "FILE")]
    secret: Option<PathBuf>,
    /// Make no token: the client has a certificate with its name
    #[arg(long, conflicts_with = "secret")]
    certificate: bool,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
struct RemovePrincipalArgs {
    /// The client's name
    name: String,
    #[command(flatten)]
    node: AdminClient,
}

impl PrincipalCommand {
    pub(super) fn run(self) -> ExitCode {
        match self.action {
            PrincipalAction::Add(add) => add.run().unwrap_or_else(|error| fail(&error)),
            PrincipalAction::List(node) => list(&node),
            PrincipalAction::Remove(remove) => remove.run(),
        }
    }
}

impl AddPrincipalArgs {
    fn run(self) -> Result<ExitCode, String> {
        let (token, is_new) = match &self.secret {
            Some(path) => (Some(read_secret(path)?), false),
            None if self.certificate || self.name == ANONYMOUS => (None, false),
            None => (Some(new_token()?), true),
        };
        let hash = token.as_ref().map(|token| hexadecimal(&digest(token.as_bytes())));
        let body = json!({
            "name": self.name,
            "rights": self.rights.to_string(),
            "apis": self.apis,
            "token_sha256": hash,
        });
        let answer = match self.node.post("/v1/principals", &body) {
            Ok(answer) => answer,
            Err(error) => return Ok(error.print(&self.node)),
        };
        Ok(match token.filter(|_| is_new) {
            Some(token) if self.node.json => {
                succeed(&json!({ "name": self.name, "token": token }).to_string())
            }
            Some(token) => succeed(&token),
            None if self.node.json => succeed(&answer),
            None => succeed("added"),
        })
    }
}

impl RemovePrincipalArgs {
    fn run(self) -> ExitCode {
        let answer = match self.node.post("/v1/principals/remove", &json!({ "name": self.name })) {
            Ok(answer) => answer,
            Err(error) => return error.print(&self.node),
        };
        let removed = !parse(&answer)["removed"].is_null();
        let told = if removed { "removed" } else { "there is no such principal" };
        succeed(if self.node.json { &answer } else { told });
        if removed { ExitCode::SUCCESS } else { ExitCode::from(ABSENT) }
    }
}

fn list(node: &AdminClient) -> ExitCode {
    let answer = match node.get("/v1/principals") {
        Ok(answer) => answer,
        Err(error) => return error.print(node),
    };
    if node.json {
        return succeed(&answer);
    }
    let list = parse(&answer)["principals"].take();
    let Ok(list) = serde_json::from_value::<Vec<PrincipalReport>>(list) else {
        return fail(&format!("{}: the answer is not a list of principals", node.admin));
    };
    if list.is_empty() {
        return succeed("no principals: whoever may connect to a port may do all that it offers");
    }
    let mut rows = vec![["name", "may", "apis", "token"].map(str::to_owned)];
    rows.extend(list.into_iter().map(|of| {
        let apis = if of.apis.is_empty() { "all".to_owned() } else { of.apis.join(",") };
        [of.name, of.rights, apis, if of.has_token { "yes" } else { "no" }.to_owned()]
    }));
    succeed(&table(&rows, &[]))
}

fn new_token() -> Result<String, String> {
    let random = node::random_bytes().map_err(|error| error.to_string())?;
    Ok(format!("toll_{}", hexadecimal(&random)))
}

fn read_secret(path: &Path) -> Result<String, String> {
    let read = match path.to_str() {
        Some("-") => text_file::read_from(std::io::stdin()),
        _ => text_file::read(path),
    };
    let text = read.map_err(|error| format!("cannot read token {}: {error}", path.display()))?;
    parse_token(&text).map(str::to_owned)
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
