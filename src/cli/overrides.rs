//! `tollkeeper override`: sets, lists and removes overrides through the admin API.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use crate::admin::bodies::{
    Confirmation, OverrideList, OverrideReport, OverrideSelector, RemoveResponse, SetOverride,
    SetOverrideResponse,
};
use crate::bulk::Overrides;

use super::argument_error::ArgumentError;
use super::bulk::{ExportArgs, ImportArgs};
use super::confirmation::warn_if_unconfirmed;
use super::http::{AdminClient, AdminResult, EXIT_NOT_FOUND};
use super::pages::{Paging, more_hint};
use super::request::Attribute;
use super::text::{dash_if_empty, printable, table};
use super::{fail_with, warn};

#[derive(Debug, thiserror::Error)]
enum OverrideArgsError {
    #[error("`{0}` is not a limit; write API.LIMIT, such as media.read")]
    Limit(String),
    #[error("`{0}`: {1}; for all keys, write only '*'")]
    InvalidArgument(String, ArgumentError),
    #[error("`{0}` is given twice")]
    Duplicate(String),
    #[error("missing key: expected name=value, or '*' for all keys")]
    NoKey,
    #[error("the quota is missing")]
    NoQuota,
}

/// Change or disable a limit for specific keys or all keys, optionally until a given time
#[derive(Subcommand)]
pub(super) enum OverrideCommand {
    /// Override a key's quota, block the key, or disable a limit
    ///
    /// The override takes effect on the next check. It replaces existing overrides for the same
    /// limit and key, unless it is stacked with --on-top. An IP address in the key may be a CIDR
    /// range, such as ip=198.51.100.0/24. Overrides survive a restart if the server has a data
    /// directory (`serve --data`), and are replicated to all nodes of a cluster.
    ///
    /// An override for a key takes precedence over one for '*'. Only `'API.*' '*' allow` stops all
    /// denials of an API, whatever its other overrides and its deny rules say.
    ///
    /// Exits 0 once the override is set, and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper override set media.images_post team=t9 \"600/min burst 1200\" --until 2027-01-01
  tollkeeper override set media.read team=t9 shadow --for 1h --on-top --reason \"a loop on their side\"
  tollkeeper override set media.images_post team=t9 block --reason \"unpaid\"
  tollkeeper override set media.images_post '*' off --for 1h --reason \"incident 7\"
  tollkeeper override set 'media.*' '*' allow --for 10min")]
    Set(SetOverrideArgs),
    /// List overrides with their keys, expiry times, authors and reasons
    List(ListArgs),
    /// Remove an override, effective from the next check. Exits 1 if there is no such override
    #[command(after_help = "Examples:
  tollkeeper override remove media.images_post team=t9
  tollkeeper override remove media.images_post '*'
  tollkeeper override remove 'media.*' '*'")]
    Remove(RemoveOverrideArgs),
    /// Import overrides from CSV or JSON lines
    ///
    /// The columns are limit (API.LIMIT), key (NAME=VALUE ... or *) or one column per attribute,
    /// quota, and optionally mode, until, reason, who, layer and api. The whole file is validated
    /// before anything changes, and the import is idempotent.
    ///
    /// Exits 0 on success, and 2 on an error.
    #[command(after_help = "Examples:
  printf 'limit,team,quota\\nmedia.images_post,t9,600/min\\n' | tollkeeper override import -
  tollkeeper override import contracts.csv --replace --dry-run")]
    Import {
        #[command(flatten)]
        import: ImportArgs,
        #[command(flatten)]
        by: AuthorArg,
    },
    /// Export all overrides as CSV or JSON lines
    Export(ExportArgs),
}

#[derive(Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct SetOverrideArgs {
    /// Limit to override: API.LIMIT, API.LIMIT.WINDOW for one window, or API.* for all of the API's
    /// limits
    limit: String,
    /// Key, followed by a quota or mode. The key is a value for each attribute in the limit's
    /// `per`, @hash=HASH from `tollkeeper top`, or '*' for all keys. The last argument is a quota
    /// in policy syntax, or one of: block, unlimited, off, shadow, enforce, allow
    #[arg(value_name = "NAME=VALUE|'*' ... QUOTA|MODE", required = true, num_args = 2..)]
    words: Vec<String>,
    /// Expiry time, such as 2027-01-01 or 2027-01-01T12:00:00Z [default: no expiry]
    #[arg(long, value_name = "TIME", conflicts_with = "span")]
    until: Option<String>,
    /// Time until the override expires, such as 90s, 1h or 2 days
    #[arg(long = "for", value_name = "DURATION")]
    span: Option<String>,
    /// Stack this override on the existing overrides for the limit and key, which apply again when
    /// this one ends
    #[arg(long)]
    on_top: bool,
    /// Reason for the override, shown by `override list`
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    #[command(flatten)]
    by: AuthorArg,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct RemoveOverrideArgs {
    /// The limit, as in `override set`
    limit: String,
    /// The key, as in `override set`
    #[arg(value_name = "NAME=VALUE|'*'", required = true)]
    words: Vec<String>,
    /// Remove only the latest stacked override (set with --on-top) [default: all overrides for the
    /// limit and key]
    #[arg(long)]
    on_top: bool,
    /// Remove only the override in this layer, as shown by `override list`; 0 is the bottom layer
    #[arg(long, value_name = "N", conflicts_with = "on_top")]
    layer: Option<u8>,
    #[command(flatten)]
    by: AuthorArg,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct AuthorArg {
    /// Author of the change, for the audit log. `override list` shows each override's author
    #[arg(
        long = "who",
        value_name = "NAME",
        env = "USER",
        default_value = "",
        hide_env_values = true
    )]
    who: String,
}

/// The arguments that set a limit's mode rather than its quota.
const MODES: [&str; 3] = ["off", "shadow", "enforce"];

impl OverrideCommand {
    pub(super) fn run(self) -> ExitCode {
        let result = match self {
            Self::Set(set) => set.run(),
            Self::List(ListArgs { paging, node }) => {
                Ok(node.show(paging.read(&node, &[]), list_text))
            }
            Self::Import { import, by: author_arg } => Ok(import.run::<Overrides>(&author_arg.who)),
            Self::Export(export) => Ok(export.run::<Overrides>()),
            Self::Remove(remove) => remove.run(),
        };
        result.unwrap_or_else(fail_with)
    }
}

/// Splits `API.LIMIT` at the first dot.
fn split_limit_name(limit: &str) -> Result<(&str, &str), OverrideArgsError> {
    let parts = limit.split_once('.').filter(|(api, limit)| !api.is_empty() && !limit.is_empty());
    parts.ok_or_else(|| OverrideArgsError::Limit(limit.to_owned()))
}

/// Converts `NAME=VALUE` arguments, or a single `*`, to the admin API's `key` field.
fn parse_key(words: &[String]) -> Result<Value, OverrideArgsError> {
    if words.len() == 1 && words[0] == "*" {
        return Ok(json!("*"));
    }

    let mut key = Map::new();
    for word in words {
        let Attribute { name, value } = word
            .parse()
            .map_err(|error| OverrideArgsError::InvalidArgument(word.clone(), error))?;
        if key.insert(name.clone(), Value::String(value)).is_some() {
            return Err(OverrideArgsError::Duplicate(name));
        }
    }
    if key.is_empty() { Err(OverrideArgsError::NoKey) } else { Ok(key.into()) }
}

impl SetOverrideArgs {
    fn run(self) -> Result<ExitCode, OverrideArgsError> {
        let (api, limit) = split_limit_name(&self.limit)?;
        let Some((setting, key_words)) = self.words.split_last() else {
            return Err(OverrideArgsError::NoQuota);
        };

        if let Err(code) = super::check_for_flag(self.span.as_deref()) {
            return Ok(code);
        }

        let is_mode = MODES.contains(&setting.as_str());
        let body = SetOverride {
            api: Some(api.to_owned()),
            limit: Some(limit.to_owned()),
            key: Some(parse_key(key_words)?),
            quota: (!is_mode).then(|| setting.clone()),
            mode: is_mode.then(|| setting.clone()),
            until: self.until,
            span: self.span,
            who: Some(self.by.who),
            reason: Some(self.reason),
            on_top: self.on_top,
        };

        let answer: AdminResult<SetOverrideResponse> = self.node.post("/v1/overrides", &body);
        warn_if_unconfirmed(&answer);
        if let Ok((SetOverrideResponse { replaced, warning, .. }, _)) = &answer {
            for text in warning.iter().cloned().chain(replaced.iter().map(undo_hint)) {
                warn(&text);
            }
        }
        Ok(self.node.show(answer, |_| "set".to_owned()))
    }
}

/// Returns a warning with the command that restores a replaced override.
fn undo_hint(replaced: &OverrideReport) -> String {
    let OverrideReport { api, limit, key, quota, mode, until, reason, layer, .. } = replaced;
    let pair =
        |(name, value): (&String, &Value)| format!("{name}={}", value.as_str().unwrap_or_default());
    let mut words = vec![format!("{api}.{limit}")];
    words.extend(key.as_ref().map_or(vec!["*".to_owned()], |key| key.iter().map(pair).collect()));
    let settings: Vec<&str> = quota.iter().chain(mode).map(String::as_str).collect();
    words.extend(settings.first().map(|word| (*word).to_owned()));

    if let Some(until) = until {
        words.push(format!("--until={until}"));
    }
    if !reason.is_empty() {
        words.push(format!("--reason={reason}"));
    }
    if layer.is_some() {
        words.push("--on-top".to_owned());
    }

    let words: Vec<String> = words.iter().map(|word| shell_quote(word)).collect();
    format!(
        "replaced the override `{}`, which will not be restored automatically; --on-top would \
         have kept it. To restore it:\n  tollkeeper override set {}",
        printable(&settings.join(" ")),
        printable(&words.join(" "))
    )
}

fn shell_quote(word: &str) -> String {
    if word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./:=@,".contains(letter)) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

impl RemoveOverrideArgs {
    fn run(self) -> Result<ExitCode, OverrideArgsError> {
        let (api, limit) = split_limit_name(&self.limit)?;
        let [api, limit, author] = [api, limit, &self.by.who].map(|text| Some(text.to_owned()));
        let body = OverrideSelector {
            api,
            limit,
            key: Some(parse_key(&self.words)?),
            who: author,
            on_top: self.on_top,
            layer: self.layer,
        };

        let answer: AdminResult<RemoveResponse<bool>> =
            self.node.post("/v1/overrides/remove", &body);
        let mut report = json!(Confirmation { unconfirmed: warn_if_unconfirmed(&answer) });
        let answer = answer.map(|(answer, _)| {
            report["removed"] = answer.removed.into();
            (answer.removed, report.to_string())
        });
        Ok(self.node.show_with_exit_code(answer, |removed| {
            if removed {
                ("removed".to_owned(), 0)
            } else {
                ("there is no such override".to_owned(), EXIT_NOT_FOUND)
            }
        }))
    }
}

fn list_text(OverrideList { overrides, all, next }: OverrideList) -> String {
    if overrides.is_empty() {
        return "no overrides".to_owned();
    }

    let mut rows = vec![["limit", "for", "is", "until", "set", "who", "reason"].map(str::to_owned)];
    rows.extend(overrides.iter().map(override_row));
    table(&rows, &[]) + &more_hint(overrides.len(), all, next.as_deref())
}

fn override_row(report: &OverrideReport) -> [String; 7] {
    let key = report.key.as_ref().map_or("*".to_owned(), format_key);
    let on_top = report.layer.map(|layer| format!("(on top, layer {layer})"));
    let settings: Vec<&str> =
        report.quota.iter().chain(&report.mode).chain(&on_top).map(String::as_str).collect();
    let mut reason = report.reason.clone();
    if let Some(problem) = &report.problem {
        reason = format!("{reason} (not in effect: {problem})");
    }
    [
        format!("{}.{}", report.api, report.limit),
        key,
        settings.join(" "),
        report.until.clone().unwrap_or_else(|| "no end".to_owned()),
        report.set_at.clone(),
        dash_if_empty(&report.who),
        dash_if_empty(reason.trim()),
    ]
}

/// Formats a key as `name=value` pairs, with `?` for an unknown value.
pub(super) fn format_key(key: &Map<String, Value>) -> String {
    let pair =
        |(name, value): (&String, &Value)| format!("{name}={}", value.as_str().unwrap_or("?"));
    key.iter().map(pair).collect::<Vec<_>>().join(" ")
}
