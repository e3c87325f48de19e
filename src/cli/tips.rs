//! Adds tips to clap's usage errors.
//!
//! clap only suggests similar spellings. These tips cover other common mistakes, such as a command
//! name from another tool, a missing parent command or a malformed address. A tip only changes the
//! message, and never makes an invalid command run.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::Path;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory};

use crate::config::{ADMIN, LISTEN, PEER_LISTEN};

use super::Cli;
use super::wrong_address::{admin_address_hint, server_address_hint, suggest_address};

/// Commands that users try, and the equivalent Tollkeeper command.
const SYNONYMS: &[(&[&str], &str)] = &[
    (&["start", "run", "daemon"], "serve"),
    (&["validate", "lint"], "policy check"),
    (&["reload"], "policy apply"),
    (&["health", "info", "ping"], "status"),
    (&["version"], "--version"),
];

/// Flags that users try when they want to give an address.
const ADDRESS_FLAGS: &[&str] = &[
    "--server",
    "--admin",
    "--listen",
    "--host",
    "--port",
    "--url",
    "--addr",
    "--address",
    "--bind",
];

const REQUEST_FORM: &str = "name the API, then the method and path in quotes, then the attributes: \
                            shop \"GET /items\" user=ada";

/// Replaces clap's suggestion in `error` with a tip, if one applies. `arguments` includes the
/// program name.
pub(super) fn add_tip(mut error: clap::Error, arguments: &[OsString]) -> clap::Error {
    if let Some(tip) = tip(&error, arguments) {
        error.remove(ContextKind::SuggestedSubcommand);
        if error.remove(ContextKind::SuggestedArg).is_some() {
            // The usage line repeats clap's suggestion.
            error.remove(ContextKind::Usage);
        }
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn tip(error: &clap::Error, arguments: &[OsString]) -> Option<String> {
    let cli = Cli::command();
    let mut command = &cli;
    let mut words = arguments.iter().skip(1).map(|word| word.to_string_lossy()).peekable();
    while let Some(inner) = words.peek().and_then(|word| command.find_subcommand(&**word)) {
        command = inner;
        words.next();
    }

    let context = |kind| error.get(kind).map(ToString::to_string);
    match error.kind() {
        ErrorKind::InvalidSubcommand if command.get_name() == cli.get_name() => {
            unknown_command(&cli, &context(ContextKind::InvalidSubcommand)?)
        }
        ErrorKind::InvalidSubcommand if context(ContextKind::SuggestedSubcommand).is_none() => {
            let visible = command.get_subcommands().filter(|inner| !inner.is_hide_set());
            let names: Vec<_> = visible.map(Command::get_name).collect();
            Some(format!("`{}` has the commands {}", command.get_name(), names.join(", ")))
        }
        ErrorKind::UnknownArgument => {
            let word = context(ContextKind::InvalidArg)?;
            let has_guess = context(ContextKind::SuggestedArg).is_some();
            let attribute = word
                .strip_prefix("--")
                .filter(|_| !has_guess && has_argument(command, "attributes"));
            let as_attribute =
                attribute.map(|name| format!("if this is an attribute, write `{name}=VALUE`"));
            unknown_argument(command, &word).or(as_attribute)
        }
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let value = context(ContextKind::InvalidValue)?;
            let argument = context(ContextKind::InvalidArg)?;
            let form = match argument.split_once(' ') {
                Some((flag, "<ADDR>")) => invalid_address(command, flag, &value),
                None if has_argument(command, "target") && value.starts_with('/') => {
                    Some(REQUEST_FORM.into())
                }
                _ => None,
            };
            match (invalid_variable(command, &argument, arguments), form) {
                (Some(variable), Some(form)) => Some(format!("{variable}, or {form}")),
                (variable, form) => variable.or(form),
            }
        }
        ErrorKind::MissingRequiredArgument
            if context(ContextKind::InvalidArg)?.contains("METHOD PATH") =>
        {
            Some(match words.find(|word| word.ends_with(".toml")) {
                Some(file) => format!("to check a policy, run `tollkeeper policy check {file}`"),
                None => REQUEST_FORM.into(),
            })
        }
        _ => None,
    }
}

fn has_argument(command: &Command, id: &str) -> bool {
    command.get_arguments().any(|argument| argument.get_id() == id)
}

/// Suggests a synonym of `word`, or the commands that have `word` as a subcommand.
fn unknown_command(cli: &Command, word: &str) -> Option<String> {
    if let Some((_, synonym)) = SYNONYMS.iter().find(|(others, _)| others.contains(&word)) {
        return Some(format!("did you mean `tollkeeper {synonym}`?"));
    }

    let forms: Vec<_> = cli
        .get_subcommands()
        .filter(|parent| !parent.is_hide_set())
        .filter(|parent| {
            parent.get_subcommands().any(|inner| inner.get_name() == word && !inner.is_hide_set())
        })
        .map(|parent| format!("`tollkeeper {} {word}`", parent.get_name()))
        .collect();
    (!forms.is_empty()).then(|| format!("did you mean {}?", forms.join(" or ")))
}

fn unknown_argument(command: &Command, word: &str) -> Option<String> {
    let port = word.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
    let is_address = ADDRESS_FLAGS.contains(&word) || (port.is_some() && word.contains(':'));

    match command.get_name() {
        "serve" if is_address || port.is_some() => Some(format!(
            "each protocol has a flag that takes IP:PORT: `--listen {LISTEN}` for the binary \
             protocol, --http, --resp for Redis, --rls for Envoy, and --admin"
        )),
        "serve" => unknown_setting(word),
        _ if is_address && has_argument(command, "admin") => Some(admin_address_hint()),
        _ if is_address && has_argument(command, "server") => Some(server_address_hint()),
        _ if matches!(word, "--policy" | "--file" | "-f") => {
            let mut names =
                command.get_positionals().filter_map(|file| file.get_value_names()?.first());
            names
                .any(|name| name.contains("FILE"))
                .then(|| format!("give the file without `{word}`"))
        }
        _ => None,
    }
}

/// Returns a tip for an unknown argument of `serve`.
fn unknown_setting(word: &str) -> Option<String> {
    Some(match word {
        "--redis" => "write `--resp IP:PORT` to listen for Redis clients".into(),
        "--envoy" | "--grpc" => "write `--rls IP:PORT` to listen for Envoy".into(),
        "--metrics" | "--console" => "`--admin IP:PORT` serves the metrics and the console".into(),
        _ if word.starts_with('-') => return None,
        _ if Path::new(word).extension().is_some() => {
            format!("write `--policy {word}` for a policy, or `--config {word}` for settings")
        }
        _ if word.contains('/') || Path::new(word).exists() => {
            format!("write `--policy {word}` for a policy, or `--data {word}` for the counters")
        }
        _ => {
            "each setting needs its flag, such as `--policy FILE`; separate list items with commas"
                .into()
        }
    })
}

/// Names the environment variable that supplied the invalid value, because clap names only the
/// flag. `argument` is the flag as clap prints it, such as `--tls <DIR>`.
fn invalid_variable(command: &Command, argument: &str, arguments: &[OsString]) -> Option<String> {
    let name = argument.strip_prefix("--")?.split([' ', '=', '[']).next()?;
    let flag = command.get_arguments().find(|flag| flag.get_long() == Some(name))?;
    let mut spellings = flag.get_all_aliases().unwrap_or_default();
    spellings.push(name);
    let mut typed =
        arguments.iter().filter_map(|word| word.to_str()?.strip_prefix("--")?.split('=').next());
    if typed.any(|word| spellings.contains(&word)) {
        return None;
    }

    let variable = flag.get_env()?;
    let state = if std::env::var_os(variable)?.is_empty() { "empty" } else { "invalid" };
    Some(format!("the variable {} is {state}: correct or unset the variable", variable.display()))
}

fn invalid_address(command: &Command, flag: &str, value: &str) -> Option<String> {
    let default_port = match flag {
        "--listen" | "--server" => LISTEN.port(),
        "--peer-listen" => PEER_LISTEN.port(),
        "--admin" => ADMIN.port(),
        "--http" => 7443,
        "--resp" => 6379,
        "--rls" => 8081,
        _ => return None,
    };

    let intended =
        suggest_address(if value.is_empty() { "127.0.0.1" } else { value }, default_port)?;
    if command.get_name() != "serve" || intended.parse::<SocketAddr>().is_ok() {
        return Some(format!("write `{flag} {intended}`"));
    }
    let (_, port) = intended.rsplit_once(':')?;
    Some(format!(
        "the listen address must be an IP address, not a host name: write `{flag} \
         127.0.0.1:{port}`"
    ))
}
