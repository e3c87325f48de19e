//! Reads how an API replies: its `headers`, and the texts and bodies that depend on which limit or
//! rule has denied a request.
//!
//! A [`Preset`] is a ready set of headers, and `from` says which limit they show. A preset that
//! shows several limits has a role for each, as in `from = { requests = "rpm", tokens = "tpm" }`.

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

/// In `from`: the binding one of these limits.
const BINDING: &str = "binding";

const NO_LIMIT: &str = "an empty list names no limit";

pub(super) fn read_headers(node: &TomlNode, errors: &mut Errors) -> HeadersText {
    let mut headers = HeadersText::default();
    let help = "write `headers.preset = \"x-ratelimit\"`";
    let Some(table) = read_table_with_help(node, help, errors) else { return headers };
    let fallback =
        Some("a header of your own is `always.NAME`, or `denied.NAME` if only denials have it");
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
        let message = "`reset` needs a preset that shows it";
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
    // Without a preset, templates may name any role.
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

/// Reports roles in `from` that the preset lacks, and a preset with roles that gets none.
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

/// Reads `from` or one of its roles: a limit, a list, or `{ binding = … }`.
fn read_from(role: Option<Text>, node: &TomlNode, errors: &mut Errors) -> FromText {
    // The release of format 2 loaded an empty list. Without a role, it means the binding limit.
    if matches!(&node.value, TomlValue::List(list) if list.is_empty()) {
        errors.warn_since_language_4(
            ErrorCode::Empty,
            node.span,
            NO_LIMIT,
            "name a limit, or leave this out",
        );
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

/// Reads a text, or a table of texts by what denied.
pub(super) fn read_texts_by_denial(node: &TomlNode, errors: &mut Errors) -> TextsByDenial {
    let TomlValue::Table(table) = &node.value else {
        return read_text(node, errors).map(|text| (None, text.clone())).into_iter().collect();
    };
    report_if_too_many("entries", table.entries.len(), LIST_ENTRIES_MAX, node.span, errors);

    let mut found = TextsByDenial::new();
    // `"plan.hour" = …` has one key, and `plan.hour = …` two. They mean the same.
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

/// Reads `always`, `warned` or `denied`: headers that the policy writes itself.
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

/// Whether a name is a token of HTTP, and not too long.
fn is_header_name(name: &str) -> bool {
    let of_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(of_token)
}
