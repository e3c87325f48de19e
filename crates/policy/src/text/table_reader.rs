//! Helpers that read typed values from the TOML tree, and report unknown keys and wrong types.

use tollkeeper_engine::time::Nanos;

use crate::maxima::NAME_BYTES_MAX;

use super::amount::{self, ValueTextError};
use super::code::ErrorCode;
use super::error::{Errors, Span, did_you_mean, suggest_or_list};
use super::tree::{Text, TomlEntry, TomlNode, TomlTable, TomlValue};

/// Help texts for the unknown keys of a table.
#[derive(Clone, Copy, Default)]
pub(super) struct Hints {
    /// Pairs of a space-separated list of keys, typically from other products, and the help for
    /// those keys.
    pub(super) words: &'static [(&'static str, &'static str)],
    /// The help if neither `words` nor a spelling suggestion applies.
    pub(super) fallback: Option<&'static str>,
}

impl Hints {
    pub(super) fn help(&self, word: &str) -> Option<&'static str> {
        let matches_word = |known: &str| known.eq_ignore_ascii_case(word);
        let found = self.words.iter().find(|(words, _)| words.split(' ').any(matches_word));
        found.map(|(_, help)| *help)
    }
}

/// A view of a table that records which keys were looked up, so that `finish` can report the rest
/// as unknown.
pub(super) struct TableReader<'t> {
    table: &'t TomlTable,
    known: Vec<&'static str>,
    hints: Hints,
}

impl<'t> TableReader<'t> {
    pub(super) fn new(table: &'t TomlTable) -> Self {
        Self::with_hints(table, Hints::default())
    }

    pub(super) fn with_hints(table: &'t TomlTable, hints: Hints) -> Self {
        Self { table, known: Vec::new(), hints }
    }

    /// Returns the entry for `key`, and marks the key as known.
    pub(super) fn lookup(&mut self, key: &'static str) -> Option<&'t TomlEntry> {
        self.known.push(key);
        self.table.find(key)
    }

    /// Reports every key that was not looked up.
    pub(super) fn finish(self, errors: &mut Errors) {
        for entry in &self.table.entries {
            let key = entry.key.value.as_str();
            if self.known.contains(&key) {
                continue;
            }

            let hint = self.hints.help(key).map(str::to_owned);
            let help = hint
                .or_else(|| did_you_mean(key, self.known.iter().copied()))
                .or_else(|| self.hints.fallback.map(str::to_owned))
                .unwrap_or_else(|| format!("use one of {}", self.known.join(", ")));
            let message = format!("unknown key `{key}`");
            errors.push_with_help(ErrorCode::UnknownKey, entry.key.span, message, help);
        }
    }
}

pub(super) fn report_unknown(label: &str, text: &Text, known: &[&str], errors: &mut Errors) {
    let code = if label == "key" { ErrorCode::UnknownKey } else { ErrorCode::UnknownName };
    let help = suggest_or_list(&text.value, "use one of", known.iter().copied());
    errors.push_with_help(code, text.span, format!("unknown {label} `{}`", text.value), help);
}

/// Reports an error and returns true if `found` exceeds `max`.
pub(crate) fn report_if_too_many(
    label: &str,
    found: usize,
    max: usize,
    span: Span,
    errors: &mut Errors,
) -> bool {
    if found > max {
        let message = format!("{found} {label}, but at most {max} are allowed");
        errors.push(ErrorCode::Maximum, span, message);
    }
    found > max
}

/// Returns whether `text` is a valid name for an API, limit, attribute or other item of a policy.
pub fn is_name(text: &str) -> bool {
    let first = text.bytes().next();
    text.len() <= NAME_BYTES_MAX
        && first.is_some_and(|byte| byte.is_ascii_alphabetic() || byte == b'_')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}

pub(super) fn check_name(label: &str, name: &Text, errors: &mut Errors) {
    if !is_name(&name.value) {
        let message =
            format!("`{}` is not a valid name for {} {label}", name.value, article(label));
        let help = if name.value.contains(',') && label != "meter" {
            list_help(&name.value)
        } else {
            "a name is up to 64 letters, digits, `_` and `-`, and begins with a letter".to_owned()
        };
        errors.push_with_help(ErrorCode::Name, name.span, message, help);
    }
}

/// Suggests a TOML list in place of a comma-separated string.
pub(super) fn list_help(text: &str) -> String {
    let entries: Vec<String> =
        text.split(',').map(|entry| format!("\"{}\"", entry.trim())).collect();
    format!("write a list: [{}]", entries.join(", "))
}

pub(super) fn article(word: &str) -> &'static str {
    if word.starts_with(['a', 'A']) { "an" } else { "a" }
}

/// Reports a value of the wrong type. `label` describes the expected type.
pub(super) fn report_expected(node: &TomlNode, label: &str, errors: &mut Errors) {
    let message = format!("expected {label}, but found {}", node.value.kind());
    errors.push(ErrorCode::Type, node.span, message);
}

pub(super) fn report_expected_with_help(
    node: &TomlNode,
    label: &str,
    help: impl Into<String>,
    errors: &mut Errors,
) {
    let message = format!("expected {label}, but found {}", node.value.kind());
    errors.push_with_help(ErrorCode::Type, node.span, message, help);
}

pub(super) fn read_table_with_help<'t>(
    node: &'t TomlNode,
    help: &str,
    errors: &mut Errors,
) -> Option<&'t TomlTable> {
    if let TomlValue::Table(table) = &node.value {
        return Some(table);
    }
    report_expected_with_help(node, "a table", help, errors);
    None
}

pub(super) fn read_table<'t>(node: &'t TomlNode, errors: &mut Errors) -> Option<&'t TomlTable> {
    if let TomlValue::Table(table) = &node.value {
        return Some(table);
    }
    report_expected(node, "a table", errors);
    None
}

pub(super) fn read_entries<'t>(node: &'t TomlNode, errors: &mut Errors) -> &'t [TomlEntry] {
    read_table(node, errors).map_or(&[], |table| &table.entries)
}

pub(super) fn read_entries_with_help<'t>(
    node: &'t TomlNode,
    help: &str,
    errors: &mut Errors,
) -> &'t [TomlEntry] {
    read_table_with_help(node, help, errors).map_or(&[], |table| &table.entries)
}

pub(super) fn read_text<'t>(node: &'t TomlNode, errors: &mut Errors) -> Option<&'t Text> {
    if let TomlValue::Text(text) = &node.value {
        return Some(text);
    }
    match node.value {
        TomlValue::Integer(Some(number)) => {
            let help = format!("write it in quotes: \"{number}\"");
            report_expected_with_help(node, "a string", help, errors);
        }
        TomlValue::List(_) | TomlValue::Table(_) => report_expected(node, "a string", errors),
        _ => report_expected(node, "a string, in quotes", errors),
    }
    None
}

/// Reads a list of strings, or a single string.
pub(super) fn read_texts<'t>(node: &'t TomlNode, errors: &mut Errors) -> Vec<&'t Text> {
    node.as_list().iter().filter_map(|node| read_text(node, errors)).collect()
}

/// Reads an integer in `min..=max`.
pub(super) fn read_integer(
    node: &TomlNode,
    min: u64,
    max: u64,
    errors: &mut Errors,
) -> Option<u64> {
    let TomlValue::Integer(integer) = node.value else {
        let unquoted = match &node.value {
            TomlValue::Text(text) => text.value.replace(['_', ','], "").parse::<u64>().ok(),
            _ => None,
        };
        match unquoted {
            Some(number) => {
                let help = format!("write it without quotes: `{number}`");
                report_expected_with_help(node, "an integer", help, errors);
            }
            None => report_expected(node, "an integer", errors),
        }
        return None;
    };

    let in_range = integer
        .and_then(|integer| u64::try_from(integer).ok())
        .filter(|integer| (min..=max).contains(integer));
    if in_range.is_none() {
        let found = integer.map_or_else(|| "too large".to_owned(), |integer| integer.to_string());
        let allowed = if min == max { min.to_string() } else { format!("from {min} to {max}") };
        let message = format!("the number must be {allowed}, but is {found}");
        errors.push(ErrorCode::Range, node.span, message);
    }
    in_range
}

/// Reads the HTTP status of a denial. 200 is allowed because some APIs report errors only in the
/// body.
pub(super) fn read_status(node: &TomlNode, errors: &mut Errors) -> Option<u16> {
    let status = read_integer(node, 0, u16::MAX.into(), errors)? as u16;
    let is_allowed = matches!(status, 200 | 400..=599);
    if !is_allowed {
        let message = format!("the status must be 200 or from 400 to 599, but is {status}");
        errors.push(ErrorCode::Range, node.span, message);
    }
    is_allowed.then_some(status)
}

pub(super) fn read_choice<T: Copy>(
    node: &TomlNode,
    known: &[(&str, T)],
    errors: &mut Errors,
) -> Option<T> {
    let text = read_text(node, errors)?;
    let found = known.iter().find(|(word, _)| *word == text.value);
    if found.is_none() {
        let words: Vec<&str> = known.iter().map(|(word, _)| *word).collect();
        report_unknown("value", text, &words, errors);
    }
    found.map(|(_, value)| *value)
}

pub(super) fn read_duration(node: &TomlNode, errors: &mut Errors) -> Option<Nanos> {
    if let TomlValue::Integer(Some(number)) = node.value {
        let help = format!("a duration has a unit, as in \"{number}s\"");
        report_expected_with_help(node, "a duration", help, errors);
        return None;
    }

    let text = read_text(node, errors)?;
    match amount::parse_duration(&text.value) {
        Ok(duration) => Some(duration),
        Err(error) => {
            push_value_error(text, error, errors);
            None
        }
    }
}

/// Reports `error` at its position within the string `text`.
pub(super) fn push_value_error(text: &Text, error: ValueTextError, errors: &mut Errors) {
    let span = text.span_of(error.at);
    match error.help {
        Some(help) => errors.push_with_help(ErrorCode::Quota, span, error.message, help),
        None => errors.push(ErrorCode::Quota, span, error.message),
    }
}
