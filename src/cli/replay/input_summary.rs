//! Says how the logs were read: their formats, and for `--show-fields` the values of their first
//! lines.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::access_log::{DetectedFormat, Entry, FileStats};
use crate::cli::text::printable;
use crate::engine::cold_sort::ColdSort;
use crate::engine::time::UtcTime;
use crate::policy::{Handle, REQUESTS, format_time};

use super::humanize::pluralize;
use super::log::Log;
use super::secrets::redact;
use super::{ReplayError, unreadable, warnings};

/// `--show-fields` shows so many requests of each file.
pub(super) const SHOWN_REQUESTS_MAX: u64 = 5;

/// One line for each group of files that were read in the same way.
pub(super) fn formats(log: &Log) -> Vec<String> {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, file) in log.files.iter().zip(&log.stats.files) {
        groups.entry(describe_file(file)).or_default().push(name);
    }

    let mut lines = Vec::new();
    for (description, names) in groups {
        let line = match names.len() - 1 {
            0 => format!("{}: {description}", names[0]),
            more => {
                format!("{} and {}: {description}", names[0], pluralize(more as u64, "more file"))
            }
        };
        lines.push(printable(&line).into_owned());
    }
    lines.cold_sort();
    lines
}

fn describe_file(file: &FileStats) -> String {
    if file.formats.is_empty() {
        return "no requests".to_owned();
    }

    let formats: Vec<String> = file.formats.iter().map(describe_format).collect();
    let mut text = formats.join("; ");
    for wrapper in file.wrappers.iter().rev() {
        text += &format!(", within {wrapper}");
    }
    text
}

fn describe_format(format: &DetectedFormat) -> String {
    let mut fields = Vec::new();
    for (name, field) in &format.fields {
        fields.extend(field.as_ref().map(|field| format!("{name}={field}")));
    }

    let prefix = match format.prefix_words {
        0 => String::new(),
        words => format!(" after {}", pluralize(words as u64, "word")),
    };
    format!("{}{prefix} ({})", format.name, fields.join(", "))
}

/// The first lines of the logs, as they are understood.
pub(super) struct FirstLines<'l> {
    log: &'l Log,
    /// By the numbers of the file and the line, and then in the order of time.
    requests: Vec<ShownRequest>,
}

struct ShownRequest {
    /// The index of its file.
    source: u32,
    line: u64,
    fields: Map<String, Value>,
}

impl<'l> FirstLines<'l> {
    /// `handle` says which values are secrets.
    pub(super) fn new(log: &'l Log, handle: &Handle) -> Result<Self, ReplayError> {
        let mut requests = Vec::new();
        let mut entries = log.sorted.entries()?;
        while let Some(entry) = entries.next_entry()? {
            let fields = values(log, handle, &entry);
            requests.push(ShownRequest { source: entry.source, line: entry.line, fields });
        }

        requests.cold_sort_by_key(|request| (request.source, request.line));
        Ok(Self { log, requests })
    }

    pub(super) fn json(&self) -> Value {
        let lines = self.requests.iter().map(|ShownRequest { source, line, fields }| {
            json!({ "file": self.log.files[*source as usize], "line": line, "fields": fields })
        });
        json!({
            "lines": lines.collect::<Vec<_>>(),
            "notes": warnings::value_warnings(self.log),
            "unreadable_lines": unreadable::lines(&self.log.files, &self.log.stats),
        })
    }

    pub(super) fn text(&self) -> String {
        let mut lines = Vec::new();
        for ShownRequest { source, line: number, fields } in &self.requests {
            let mut line = format!("{}:{number}:", self.log.files[*source as usize]);
            for (name, value) in fields {
                line += &match value {
                    Value::Null => format!(" {name}=-"),
                    Value::String(text) if !text.contains([' ', '"']) => format!(" {name}={text}"),
                    quoted => format!(" {name}={quoted}"),
                };
            }
            lines.push(line);
        }

        let unreadable = unreadable::lines(&self.log.files, &self.log.stats);
        lines.extend(unreadable.iter().map(ToString::to_string));
        lines.extend(warnings::value_warnings(self.log));
        lines.iter().map(|line| printable(line) + "\n").collect()
    }
}

fn values(log: &Log, handle: &Handle, entry: &Entry<'_>) -> Map<String, Value> {
    let mut fields = Map::new();
    fields.insert("start".to_owned(), format_time(UtcTime::from_nanos(entry.start)).into());
    fields.insert("duration_ms".to_owned(), entry.duration.map(|nanos| nanos as f64 / 1e6).into());

    for (wanted_value, value) in log.wanted.iter().zip(entry.values()) {
        let text = value.filter(|value| !value.is_empty()).map(String::from_utf8_lossy);
        if text.is_none() && wanted_value.name == REQUESTS {
            continue;
        }

        // With `--field tokens=input+output`, two values have the name `tokens`. They are shown as
        // `tokens(input)` and `tokens(output)`.
        let name = match &wanted_value.field {
            Some(part) if wanted_value.is_amount => format!("{}({part})", wanted_value.name),
            _ => wanted_value.name.clone(),
        };
        fields.insert(
            name,
            text.map(|text| redact(handle, &wanted_value.name, text.into_owned())).into(),
        );
    }
    fields
}
