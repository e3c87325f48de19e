//! Supports the commands, flags, variables and JSON fields of the format 2 release that have since
//! been renamed or removed.
//!
//! Deprecated spellings are rewritten before clap parses the arguments, so they never appear in
//! help, man pages, completions or suggestions.

use std::ffi::{OsStr, OsString};

use serde_json::{Value, json};

use crate::config::{IGNORED_KEYS, RawSettings};
use crate::policy::{Change, Policy, WindowChange};

/// The deprecated spellings that a command line used.
#[derive(Debug, Default)]
pub(super) struct LegacyArgs {
    /// Whether `override remove` was invoked as `override clear`.
    is_override_clear: bool,
    /// Flags and environment variables that were given, but no longer have an effect.
    ignored: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LegacyFlagError {
    #[error("{0} needs a value")]
    NoValue(String),
    #[error("--by is an alias of --who, but their values differ: specify a single --who")]
    ConflictingAuthors,
}

impl LegacyArgs {
    /// Replaces or removes the deprecated spellings in `arguments`, which start with the binary's
    /// name.
    pub(super) fn rewrite(arguments: &mut Vec<OsString>) -> Result<Self, LegacyFlagError> {
        let mut old = Self::default();
        let word = |index: usize| arguments.get(index).and_then(|word| word.to_str());
        match (word(1), word(2)) {
            (Some("serve"), _) => {
                old.ignored = take_ignored_settings(arguments)?;
            }
            (Some("override"), Some(action @ ("set" | "remove" | "clear"))) => {
                old.is_override_clear = action == "clear";
                if old.is_override_clear {
                    arguments[2] = "remove".into();
                }
                replace_by_with_who(arguments)?;
            }
            _ => {}
        }
        Ok(old)
    }

    /// Logs the ignored settings, including any in `config`, the text of the configuration file.
    pub(super) fn warn(self, config: &str) {
        let keys = IGNORED_KEYS.into_iter().filter(|key| RawSettings::has_key(config, key));
        let settings: Vec<String> = self.ignored.into_iter().chain(keys.map(Into::into)).collect();
        if !settings.is_empty() {
            tracing::warn!(
                "these settings have no effect and are ignored: {}",
                settings.join(", ")
            );
        }
    }

    /// Returns the word that reports a removed override, which is also the JSON field's name.
    pub(super) fn removal_word(&self) -> &'static str {
        if self.is_override_clear { "cleared" } else { "removed" }
    }
}

/// Logs that `TOLLKEEPER_LOG` is invalid, which does not prevent startup.
pub(super) fn warn_invalid_log_levels(levels: &str) {
    tracing::warn!(
        "TOLLKEEPER_LOG is ignored: it must be like `debug` or `info,openraft=debug`, but is \
         `{levels}`"
    );
}

/// Removes obsolete flags. Returns their names, and those of any obsolete environment variables.
fn take_ignored_settings(arguments: &mut Vec<OsString>) -> Result<Vec<String>, LegacyFlagError> {
    let mut ignored = Vec::new();
    for key in IGNORED_KEYS {
        let flag = format!("--{}", key.replace('_', "-"));
        if !take_flag(arguments, &flag)?.is_empty() {
            ignored.push(flag);
        }

        let variable = format!("TOLLKEEPER_{}", key.to_uppercase());
        if std::env::var_os(&variable).is_some() {
            ignored.push(variable);
        }
    }
    Ok(ignored)
}

fn replace_by_with_who(arguments: &mut Vec<OsString>) -> Result<(), LegacyFlagError> {
    let by = take_flag(arguments, "--by")?;
    if let Some(author) = by.first() {
        if by.iter().chain(&take_flag(arguments, "--who")?).any(|other| other != author) {
            return Err(LegacyFlagError::ConflictingAuthors);
        }
        // Index 3 follows `tollkeeper override ACTION`.
        arguments.insert(3, format!("--who={author}").into());
    }
    Ok(())
}

/// Removes each `flag VALUE` and `flag=VALUE` that precedes `--`, and returns the values.
fn take_flag(arguments: &mut Vec<OsString>, flag: &str) -> Result<Vec<String>, LegacyFlagError> {
    let text = |word: &OsStr| word.to_string_lossy().into_owned();
    let mut values = Vec::new();
    let mut index = 0;
    while let Some(word) = arguments.get(index).map(|word| text(word)).filter(|word| word != "--") {
        match word.split_once('=') {
            Some((name, value)) if name == flag => {
                values.push(value.to_owned());
                arguments.remove(index);
            }
            None if word == flag => {
                let value = arguments.get(index + 1).map(|word| text(word));
                let value = value.filter(|value| value == "-" || !value.starts_with('-'));
                values.push(value.ok_or(LegacyFlagError::NoValue(word))?);
                arguments.drain(index..index + 2);
            }
            _ => index += 1,
        }
    }
    Ok(values)
}

/// Adds the legacy fields to a line of `policy diff --json`. They are empty unless a limit changes.
pub(super) fn with_diff_fields(
    mut line: Value,
    change: &Change,
    old: &Policy,
    new: &Policy,
) -> Value {
    let found = WindowChange::from_change(change, old, new);
    let found = found.as_ref();
    line["limit"] = json!(found.map(|_| &change.name));
    line["window"] = json!(found.map(|change| &change.window).filter(|window| !window.is_empty()));
    line["changed"] = json!(found.map_or(&[][..], |change| &change.changed));
    line["why"] = json!(found.and_then(|change| change.why.as_ref()));
    line["survive"] = json!(found.map(|change| change.survives));
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replaced(line: &str) -> Result<String, LegacyFlagError> {
        let mut arguments = line.split(' ').map(OsString::from).collect();
        LegacyArgs::rewrite(&mut arguments)?;
        Ok(arguments.join(OsStr::new(" ")).into_string().unwrap())
    }

    #[test]
    fn only_old_names_are_replaced() {
        for (old, new) in [
            ("t override clear a.l * --by ann", "t override remove --who=ann a.l *"),
            ("t override set --by=a=b a.l --who a=b * off", "t override set --who=a=b a.l * off"),
            ("t serve --advertise a:1 --data d --advertise-clients=b:2", "t serve --data d"),
        ] {
            assert_eq!(replaced(old).unwrap(), new);
        }
        for same in [
            "t",
            "t override",
            "t adjust a c --by 5",
            "t override set clear * off --reason=--by --who ann",
            "t override set -- a.l --by off",
            "t serve --resp-advertise a:1",
        ] {
            assert_eq!(replaced(same).unwrap(), same);
        }
        assert_eq!(
            replaced("t override set --by a --who b"),
            Err(LegacyFlagError::ConflictingAuthors)
        );
        for line in ["t serve --advertise", "t serve --advertise --keep-log"] {
            assert_eq!(replaced(line), Err(LegacyFlagError::NoValue("--advertise".into())));
        }
    }
}
