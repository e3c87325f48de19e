//! `tollkeeper identity`: records which account an API key or session belongs to, through the admin
//! address.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use crate::frontends::http::admin::IdentityReport;

use super::http::{AdminClient, AdminError, parse};
use super::request::Attribute;
use super::text::table;
use super::{fail, succeed};

/// Records which account and tier an API key or session has.
#[derive(Args)]
pub(super) struct IdentityCommand {
    #[command(subcommand)]
    action: IdentityAction,
}

#[derive(Subcommand)]
enum IdentityAction {
    /// Record the account of an API key or session, and its tier if you give one
    ///
    /// The next check uses it. It survives a restart if the server has a data directory (`serve
    /// --data`); in a cluster, all nodes use it. Exits 0 once it is recorded, and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper identity put api_key=@key.txt account=a7 tier=pro
  tollkeeper identity put studio session=s1 account=a7")]
    Put(IdentityArgs),
    /// Show the account and tier of an API key or session; exits 1 if it is not recorded
    Get(IdentityArgs),
    /// List all recorded identities. Their values are not kept, only hashes
    List(List),
    /// Remove an identity; exits 1 if it was not recorded
    Remove(IdentityArgs),
}

#[derive(Args)]
struct IdentityArgs {
    /// The identity as name=value. The value `@FILE` is the text in a file, and `@-` that on
    /// standard input, so that other users of this machine do not see it. `put` also takes account=…
    /// and optionally tier=…. Put the API first if several APIs use the attribute
    #[arg(value_name = "[API] NAME=VALUE", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
struct List {
    /// Only identities of this API
    api: Option<String>,
    #[command(flatten)]
    node: AdminClient,
}

/// Exit code if the identity is not recorded.
const ABSENT: u8 = 1;

impl IdentityCommand {
    pub(super) fn run(self) -> ExitCode {
        match self.action {
            IdentityAction::Put(identity) => identity.put(),
            IdentityAction::Get(identity) => identity.get(),
            IdentityAction::List(list) => list.run(),
            IdentityAction::Remove(identity) => identity.remove(),
        }
    }
}

impl IdentityArgs {
    fn body(&self, with_account: bool) -> Result<Map<String, Value>, String> {
        let mut body = Map::new();
        let mut words = self.words.as_slice();
        if let [api, rest @ ..] = words
            && !api.contains('=')
        {
            body.insert("api".into(), json!(api));
            words = rest;
        }
        for word in words {
            let Attribute { name, value } =
                word.parse().map_err(|error| format!("`{word}`: {error}"))?;
            if with_account && (name == "account" || name == "tier") {
                body.insert(name, Value::String(value));
            } else if body.contains_key("attribute") {
                return Err(format!("`{word}` is a second identity; give one at a time"));
            } else {
                body.insert("attribute".into(), Value::String(name));
                body.insert("value".into(), Value::String(value));
            }
        }
        match body.contains_key("attribute") {
            true => Ok(body),
            false => Err("an identity is missing: name=value, such as api_key=k1".to_owned()),
        }
    }

    fn send(&self, path: &str, with_account: bool) -> Result<(String, Value), ExitCode> {
        let body = self.body(with_account).map_err(|error| fail(&error))?;
        let answer = self.node.post(path, &body.into());
        let answer = answer.map_err(|error| error.print(&self.node))?;
        let value = parse(&answer);
        Ok((answer, value))
    }

    fn put(self) -> ExitCode {
        let (answer, value) = match self.send("/v1/identities", true) {
            Ok(answer) => answer,
            Err(code) => return code,
        };
        let api = value["api"].as_str().unwrap_or("?");
        let told = match value["before"].get("account").and_then(Value::as_str) {
            Some(before) => format!("recorded in {api}; the account was {before}"),
            None => format!("recorded in {api}"),
        };
        succeed(if self.node.json { &answer } else { &told })
    }

    fn remove(self) -> ExitCode {
        let (answer, value) = match self.send("/v1/identities/remove", false) {
            Ok(answer) => answer,
            Err(code) => return code,
        };
        let removed = !value["removed"].is_null();
        let told = if removed { "removed" } else { "it was not recorded" };
        succeed(if self.node.json { &answer } else { told });
        if removed { ExitCode::SUCCESS } else { ExitCode::from(ABSENT) }
    }

    fn get(self) -> ExitCode {
        let body = match self.body(false) {
            Ok(body) => body,
            Err(error) => return fail(&error),
        };
        list_identities(&self.node, self.node.post("/v1/identities/find", &body.into()))
    }
}

impl List {
    fn run(self) -> ExitCode {
        let query = self.api.map_or(String::new(), |api| format!("?api={}", escaped(&api)));
        match list_identities(&self.node, self.node.get(&format!("/v1/identities{query}"))) {
            // An empty list is a normal answer here, and not a missing identity.
            code if code == ExitCode::from(ABSENT) => ExitCode::SUCCESS,
            code => code,
        }
    }
}

fn list_identities(node: &AdminClient, answer: Result<String, AdminError>) -> ExitCode {
    let answer = match answer {
        Ok(answer) => answer,
        Err(error) => return error.print(node),
    };
    let mut value = parse(&answer);
    let Ok(list) = serde_json::from_value::<Vec<IdentityReport>>(value["identities"].take()) else {
        return fail(&format!("{}: the answer is not a list of identities", node.admin));
    };
    let code = if list.is_empty() { ExitCode::from(ABSENT) } else { ExitCode::SUCCESS };
    if node.json {
        succeed(&answer);
        return code;
    }
    if list.is_empty() {
        succeed("no identities recorded");
        return code;
    }
    let mut rows = vec![["api", "identity", "account", "tier"].map(str::to_owned)];
    rows.extend(list.iter().map(|of| {
        let identity = format!("{} {}", of.attribute, of.hash);
        let tier = of.tier.clone().unwrap_or_else(|| "-".to_owned());
        [of.api.clone(), identity, of.account.clone(), tier]
    }));
    let mut text = table(&rows, &[]);
    let all = value["all"].as_u64().unwrap_or_default();
    if all > list.len() as u64 {
        text.push_str(&format!("… {all} in all"));
    }
    succeed(&text);
    code
}

/// Percent-encodes a value of a URL's query.
fn escaped(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let one = |byte: u8| match plain(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(one).collect()
}
