//! Writes records in a format that `import` reads back.
//!
//! All records are fetched before anything is written, so a server error never leaves a partial
//! export.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use clap::ValueEnum;
use serde_json::{Map, Value};

use crate::record_kind::{RecordKind, Scope};
use crate::server::{BatchClient, ServerError};
use crate::{cell, key};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Csv,
    Jsonl,
}

/// A formatted record.
pub struct Line {
    sort_key: u64,
    text: Box<str>,
    /// How many optional columns `text` includes.
    optional_cells: u8,
}

/// Fetches and formats all records, sorted so that the output is deterministic.
pub fn list<K: RecordKind>(
    server: &mut BatchClient<'_>,
    api: Option<&str>,
    format: Format,
) -> Result<Vec<Line>, ServerError> {
    let no_author = "";
    let scope = Scope::fetch(server, api, no_author)?;

    let mut lines = Vec::new();
    K::export(server, &scope, &mut |sort_key, values| {
        let last = values[K::EXPORTED.len()..].iter().rposition(|value| !value.is_null());
        let optional_cells = last.map_or(0, |last| last as u8 + 1);
        let values = &values[..K::EXPORTED.len() + usize::from(optional_cells)];
        let text = match format {
            Format::Csv => csv_line(values),
            Format::Jsonl => json_line(K::EXPORTED.iter().chain(K::OPTIONAL).copied(), values),
        };
        lines.push(Line { sort_key, text: text.as_str().into(), optional_cells });
    })?;

    lines.sort_unstable_by(|a, b| (a.sort_key, &a.text).cmp(&(b.sort_key, &b.text)));
    Ok(lines)
}

fn csv_line(values: &[Value]) -> String {
    let mut line = String::new();
    for value in values {
        let text = key::format_key(value).unwrap_or_default();
        // A quantity is never escaped, so that databases can read it. If a spreadsheet rounds a
        // long number, the import rejects the cell.
        if value.is_number() {
            line.push_str(&text);
        } else {
            cell::write(&text, &mut line);
        }
        line.push(',');
    }
    line.pop();
    line
}

fn json_line<'n>(names: impl Iterator<Item = &'n str>, values: &[Value]) -> String {
    let fields: Map<_, _> = names.map(str::to_owned).zip(values.iter().cloned()).collect();
    cell::escape_json(&Value::Object(fields).to_string()).into_owned()
}

/// Writes the lines. In CSV, each line is padded to the last optional column that any line uses.
pub fn write<K: RecordKind>(lines: &[Line], format: Format, out: &mut dyn Write) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(64 << 10, out);
    let optional_columns = match format {
        Format::Csv => lines.iter().map(|line| line.optional_cells).max().unwrap_or(0),
        Format::Jsonl => 0,
    };

    if format == Format::Csv {
        // Excel needs a byte order mark to recognize UTF-8, but it breaks many scripts, so it is
        // written only if necessary.
        let bom = if lines.iter().all(|line| line.text.is_ascii()) { "" } else { "\u{feff}" };
        let names: Vec<_> =
            K::EXPORTED.iter().chain(&K::OPTIONAL[..optional_columns.into()]).copied().collect();
        writeln!(out, "{bom}{}", names.join(","))?;
    }

    for line in lines {
        writeln!(
            out,
            "{}{}",
            line.text,
            ",".repeat(optional_columns.saturating_sub(line.optional_cells).into())
        )?;
    }
    out.flush()
}

/// Replaces the file at `path` atomically, following symlinks and keeping its permissions. A new
/// file is readable only by its owner.
pub fn replace_file(
    path: &Path,
    write: impl Fn(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let old = fs::metadata(path).ok();
    // Write directly to a pipe or device, because a rename would replace it with a regular file.
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        return write(&mut OpenOptions::new().write(true).open(path)?);
    }

    let path = if old.is_some() { fs::canonicalize(path)? } else { std::path::absolute(path)? };
    let temp_path = path.with_added_extension(format!("{}.tmp", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path)?;

    let renamed =
        write_and_sync(&mut file, old, write).and_then(|()| fs::rename(&temp_path, &path));
    if let Err(error) = renamed {
        let _ = fs::remove_file(&temp_path);
        return Err(error);
    }
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}

fn write_and_sync(
    file: &mut File,
    old: Option<fs::Metadata>,
    write: impl Fn(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    write(file)?;
    if let Some(old) = old {
        file.set_permissions(old.permissions())?;
    }
    file.sync_all()
}
