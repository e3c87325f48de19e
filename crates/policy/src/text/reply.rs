//! Parses the settings that shape a reply: headers, denial bodies and named texts.
//!
//! A preset is a predefined set of headers, and `from` selects the limit that they describe. A
//! preset that describes several limits has a *role* for each, as in
//! `from = { requests = "rpm", tokens = "tpm" }`.

use crate::maxima::{HEADERS_MAX, LIST_ENTRIES_MAX, NAME_BYTES_MAX};

use super::code::ErrorCode;
use super::document::{FromText, HeaderText, HeadersText, TextsByDenial};
use super::error::Errors;
use super::field::Field;
use super::keywords::Pick;
use super::presets::{self, Preset};
use super::table_reader::{
    Hints, TableReader, read_entries, read_table_with_help, read_text, read_texts,
    report_if_too_many, report_unknown,
};
use super::tree::{Text, TomlEntry, TomlNode, TomlValue};

const BINDING: &str = "binding";

const NO_LIMIT: &str = "the list of limits is empty";

pub(super) fn read_headers(node: &TomlNode, errors: &mut Errors) -> HeadersText {
    let mut headers = HeadersText::default();
    let help = "write `headers.preset = \"x-ratelimit\"`";
    let Some(table) = read_table_with_help(node, help, errors) else { return headers };
    let fallback = Some(
        "write a custom header as `always.NAME`, or as `denied.NAME` to send it only with \
             denials",
    );
    let mut table_reader = TableReader::with_hints(table, Hints { words: &[], fallback });

    let mut is_unknown_preset = false;
    let preset_text =
        table_reader.lookup("preset").and_then(|entry| read_text(&entry.node, errors));
    if let Some(text) = preset_text {
        headers.preset = presets::find_preset(&text.value);
        if headers.preset.is_none() {
            is_unknown_preset = true;
            report_unknown("preset", text, &presets::NAMES, errors);
        }
    }

    let reset = table_reader.lookup("reset");
    let shows_reset = headers.preset.is_some_and(|preset| preset.shows_reset());
    if let Some(entry) = reset.filter(|_| !shows_reset && !is_unknown_preset) {
        let message = "`reset` needs a preset that has a reset header";
        errors.push(ErrorCode::Misplaced, entry.key.span, message);
    }

    if let Some(entry) = table_reader.lookup("from") {
        headers.from = match &entry.node.value {
            TomlValue::Table(roles) if roles.find(BINDING).is_none() => roles
                .entries
                .iter()
                .map(|role| read_from(Some(role.key.clone()), &role.node, errors))
                .collect(),
            _ => vec![read_from(None, &entry.node, errors)],
        };
    }
    // Without preset headers, templates may use any role.
    if let Some(preset) = headers.preset.filter(|preset| !preset.headers.is_empty()) {
        check_roles(preset, preset_text, &headers.from, errors);
    }

    if let Some(text) = reset.and_then(|entry| read_text(&entry.node, errors)) {
        headers.reset = Field::from_name(&text.value);
        if headers.reset.is_none() {
            report_unknown("field", text, &Field::NAMES, errors);
        }
    }

    headers.always = read_custom_headers(table_reader.lookup("always"), errors);
    headers.warned = read_custom_headers(table_reader.lookup("warned"), errors);
    headers.denied = read_custom_headers(table_reader.lookup("denied"), errors);
    table_reader.finish(errors);
    headers
}

/// Checks the roles in `from` against those of the preset.
fn check_roles(
    preset: Preset,
    preset_text: Option<&Text>,
    sources: &[FromText],
    errors: &mut Errors,
) {
    let help = || match preset.roles {
        [] => "this preset shows one limit: `from = \"LIMIT\"`".to_owned(),
        roles => format!("roles of `{}` are {}", preset.name, roles.join(", ")),
    };
    for from in sources {
        match &from.role {
            Some(role) if !preset.roles.contains(&role.value.as_str()) => {
                let message = format!("unknown role `{}`", role.value);
                errors.push_with_help(ErrorCode::UnknownName, role.span, message, help());
            }
            _ => {}
        }
    }

    let by_role = sources.iter().any(|from| from.role.is_some());
    if !preset.roles.is_empty()
        && !by_role
        && let Some(text) = preset_text
    {
        let example = "as in `from = { requests = \"LIMIT\", tokens = \"LIMIT\" }`";
        let message =
            format!("the preset `{}` needs `from` with a limit for each role", preset.name);
        let help = format!("{}, {example}", help());
        errors.push_with_help(ErrorCode::Misplaced, text.span, message, help);
    }
}

/// Reads a limit name, a list of names or `{ binding = [...] }`.
fn read_from(role: Option<Text>, node: &TomlNode, errors: &mut Errors) -> FromText {
    // An empty list must still load, because the release with format 2 accepted it. Without a role,
    // it selects the binding limit.
    if matches!(&node.value, TomlValue::List(list) if list.is_empty()) {
        errors.warn(ErrorCode::Empty, node.span, NO_LIMIT, "name a limit, or remove this key");
        let binding = role.is_none().then(|| Text::synthetic(BINDING.to_owned(), node.span));
        return FromText { role, pick: Pick::First, limits: binding.into_iter().collect() };
    }

    let TomlValue::Table(table) = &node.value else {
        return FromText { role, pick: Pick::First, limits: read_names(node, errors) };
    };

    let mut table_reader = TableReader::new(table);
    let limits =
        table_reader.lookup(BINDING).map_or_else(Vec::new, |entry| read_names(&entry.node, errors));
    table_reader.finish(errors);
    FromText { role, pick: Pick::Binding, limits }
}

fn read_names(node: &TomlNode, errors: &mut Errors) -> Vec<Text> {
    if matches!(&node.value, TomlValue::List(list) if list.is_empty()) {
        errors.push(ErrorCode::Empty, node.span, NO_LIMIT);
    }
    let list = read_texts(node, errors);
    report_if_too_many("entries", list.len(), LIST_ENTRIES_MAX, node.span, errors);
    list.into_iter().take(LIST_ENTRIES_MAX).cloned().collect()
}

/// Reads a single template, or a table of templates by the limit or rule that denied. The dotted
/// key `plan.hour` is equivalent to the quoted key `"plan.hour"`.
pub(super) fn read_texts_by_denial(node: &TomlNode, errors: &mut Errors) -> TextsByDenial {
    let TomlValue::Table(table) = &node.value else {
        return read_text(node, errors).map(|text| (None, text.clone())).into_iter().collect();
    };
    report_if_too_many("entries", table.entries.len(), LIST_ENTRIES_MAX, node.span, errors);

    let mut found = TextsByDenial::new();
    for entry in table.entries.iter().take(LIST_ENTRIES_MAX) {
        if let TomlValue::Table(windows) = &entry.node.value {
            for window in windows.entries.iter().take(LIST_ENTRIES_MAX) {
                let key = format!("{}.{}", entry.key.value, window.key.value);
                let value = read_text(&window.node, errors).cloned();
                found.extend(value.map(|text| (Some(Text::synthetic(key, window.key.span)), text)));
            }
            continue;
        }
        let value = read_text(&entry.node, errors).cloned();
        found.extend(value.map(|text| (Some(entry.key.clone()), text)));
    }
    found
}

fn read_custom_headers(entry: Option<&TomlEntry>, errors: &mut Errors) -> Vec<HeaderText> {
    let Some(entry) = entry else { return Vec::new() };
    let mut headers: Vec<HeaderText> = Vec::new();
    let list = read_entries(&entry.node, errors);
    report_if_too_many("headers", list.len(), HEADERS_MAX, entry.key.span, errors);

    for entry in list.iter().take(HEADERS_MAX) {
        let name = entry.key.value.as_str();
        if !is_header_name(name) {
            let message = format!("`{name}` is not a valid header name");
            errors.push(ErrorCode::HeaderName, entry.key.span, message);
        }
        if headers.iter().any(|known| known.name.value.eq_ignore_ascii_case(name)) {
            let message = format!("header `{name}` is listed twice");
            errors.push(ErrorCode::Duplicate, entry.key.span, message);
        }

        let value = match &entry.node.value {
            TomlValue::Boolean(false) => None,
            _ => match read_text(&entry.node, errors) {
                Some(value) => Some(value.clone()),
                None => continue,
            },
        };
        headers.push(HeaderText { name: entry.key.clone(), value });
    }
    headers
}

/// Returns whether `name` is an HTTP token of at most `NAME_BYTES_MAX` bytes.
fn is_header_name(name: &str) -> bool {
    let is_token_char =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_token_char)
}
