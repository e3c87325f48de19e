//! Shows how the logs were parsed: the format of each file, and the output of `--show-fields`.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use tollkeeper_access_log::{DetectedFormat, Entry, FileStats};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_policy::{Handle, REQUESTS, format_time, printable};

use crate::humanize::pluralize;
use crate::log::Log;
use crate::secrets::redact;
use crate::{ReplayError, unreadable, warnings};

/// How many requests `--show-fields` prints per file.
pub(crate) const SHOWN_REQUESTS_MAX: u64 = 5;

/// Describes the detected formats, with one line for each group of files that share a description.
pub(crate) fn formats(log: &Log) -> Vec<String> {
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

/// The first requests of each file, with their parsed values.
pub(crate) struct FirstLines<'l> {
    log: &'l Log,
    /// Sorted by file and line, then by time.
    requests: Vec<ShownRequest>,
}

struct ShownRequest {
    source: u32,
    line: u64,
    fields: Map<String, Value>,
}

impl<'l> FirstLines<'l> {
    /// Collects the requests of `log`. `handle` determines which values are secret.
    pub(crate) fn new(log: &'l Log, handle: &Handle) -> Result<Self, ReplayError> {
        let mut requests = Vec::new();
        let mut entries = log.sorted.entries()?;
        while let Some(entry) = entries.next_entry()? {
            let fields = values(log, handle, &entry);
            requests.push(ShownRequest { source: entry.source, line: entry.line, fields });
        }

        requests.cold_sort_by_key(|request| (request.source, request.line));
        Ok(Self { log, requests })
    }

    pub(crate) fn json(&self) -> Value {
        let lines = self.requests.iter().map(|ShownRequest { source, line, fields }| {
            json!({ "file": self.log.files[*source as usize], "line": line, "fields": fields })
        });
        json!({
            "lines": lines.collect::<Vec<_>>(),
            "notes": warnings::value_warnings(self.log),
            "unreadable_lines": unreadable::lines(&self.log.files, &self.log.stats),
        })
    }

    pub(crate) fn text(&self) -> String {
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

/// Returns the entry's values by name, with secrets redacted.
fn values(log: &Log, handle: &Handle, entry: &Entry<'_>) -> Map<String, Value> {
    let mut fields = Map::new();
    fields.insert("start".to_owned(), format_time(UtcTime::from_nanos(entry.start)).into());
    fields.insert("duration_ms".to_owned(), entry.duration.map(|nanos| nanos as f64 / 1e6).into());

    for (wanted_value, value) in log.extracted_fields.iter().zip(entry.values()) {
        let text = value.filter(|value| !value.is_empty()).map(String::from_utf8_lossy);
        if text.is_none() && wanted_value.name == REQUESTS {
            continue;
        }

        // With `--field tokens=input+output`, two values are named `tokens`. Show them as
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
