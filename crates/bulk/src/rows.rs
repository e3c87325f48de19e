//! Reads CSV or JSON lines as rows of named cells.

use std::fmt;

use serde::de::{DeserializeOwned, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;
use tollkeeper_policy::{is_null, is_placeholder};

use crate::columns::{Column, Columns, HeaderError};
use crate::csv::{CsvError, CsvRecord, CsvRecords, LINE_BYTES_MAX};
use crate::problems::Problems;
use crate::{cell, key};

/// Columns of prose or quantities, which are not checked for placeholders or spreadsheet damage.
/// All other columns hold names, keys or times.
const FREE_TEXT: [&str; 3] = ["quota", "who", "reason"];

#[derive(Debug, thiserror::Error)]
enum CellError {
    #[error(transparent)]
    Csv(#[from] CsvError),
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Header(Vec<HeaderError>),
    #[error("the line ends in the middle of its object")]
    TruncatedObject,
    #[error("the line is not one JSON object; see character {character}")]
    NotAnObject { character: usize },
    #[error("a field has no name")]
    UnnamedField,
    #[error("`{0}` must be a string or a 64-bit integer")]
    NotAScalar(String),
    #[error("the file ends in the middle of this row; is it truncated?")]
    TruncatedRow,
    #[error(
        "`{name}` is `{text}`, a common placeholder for a missing value. If the cell is correct, \
         begin it with an apostrophe"
    )]
    Placeholder { name: String, text: String },
    #[error(
        "a spreadsheet has corrupted `{0}`: the cell holds a reformatted number (such as \
         1.23E+15, 42.0 or 1,234) or a formula error. Format the column as text and fill it again, \
         with quantities as plain integers. If the cell is correct, begin it with an apostrophe"
    )]
    Mangled(String),
    #[error("`{0}` contains a line break or another control character")]
    ControlCharacter(String),
    #[error("column {0} has a value, but no name; a cell with a separator needs quotes")]
    UnnamedColumn(usize),
}

pub struct Row<'c> {
    pub(crate) line: u64,
    /// The name and text of each column, including empty cells.
    pub(crate) cells: Vec<(&'c str, String)>,
    /// The opt-in columns that were skipped.
    pub(crate) skipped: Vec<SkippedCell<'c>>,
}

pub(crate) struct SkippedCell<'c> {
    pub(crate) column: &'c str,
    pub(crate) is_nonzero_number: bool,
}

impl<'c> SkippedCell<'c> {
    fn new(column: &'c str, text: &str) -> Self {
        Self { column, is_nonzero_number: cell::is_nonzero_number(&cell::read(text)) }
    }
}

impl Row<'_> {
    /// Removes a cell and returns its text, or `None` if the cell is missing or empty.
    pub(crate) fn take(&mut self, column: &str) -> Option<String> {
        let at = self.cells.iter().position(|(name, _)| *name == column)?;
        Some(self.cells.remove(at).1).filter(|text| !text.is_empty())
    }
}

pub(crate) struct Rows<'t, 'c> {
    columns: &'c Columns,
    source: Source<'t, 'c>,
}

enum Source<'t, 'c> {
    Csv { records: Box<CsvRecords<'t>>, header: Option<Vec<Column<'c>>> },
    JsonLines { rest: &'t str, line: u64 },
}

impl<'t, 'c> Rows<'t, 'c> {
    /// Detects the format from the first visible character, regardless of the file name.
    pub(crate) fn new(text: &'t str, columns: &'c Columns) -> Self {
        let source = if cell::trim(text).starts_with(['{', '[']) {
            Source::JsonLines { rest: text, line: 0 }
        } else {
            Source::Csv { records: Box::new(CsvRecords::new(text)), header: None }
        };
        Self { columns, source }
    }

    /// Returns the known columns in the CSV header, or nothing if there is no valid header.
    pub(crate) fn header_columns(text: &'t str, columns: &'c Columns) -> Vec<&'c str> {
        let first = CsvRecords::new(text).next();
        let header = first.and_then(|first| columns.parse_header(first, &mut Problems::default()));
        let name = |column| if let Column::Known(name) = column { Some(name) } else { None };
        header.into_iter().flatten().filter_map(name).collect()
    }

    pub(crate) fn bytes_left(&self) -> usize {
        match &self.source {
            Source::Csv { records, .. } => records.bytes_left(),
            Source::JsonLines { rest, .. } => rest.len(),
        }
    }

    /// Returns the next valid row, and adds invalid rows to `problems`. An invalid header ends the
    /// file.
    pub(crate) fn next_row(&mut self, problems: &mut Problems) -> Option<Row<'c>> {
        loop {
            let (line, row) = match &mut self.source {
                Source::Csv { records, header: Some(header) } => {
                    let record = records.next()?;
                    if header.len() > 1 && is_psql_decoration(&record) {
                        continue;
                    }
                    if let Ok(cells) = &record.cells
                        && self.columns.is_header(cells, header)
                    {
                        *header = self.columns.parse_header(record, problems)?;
                        records.is_ignored = ignored_columns(header);
                        continue;
                    }
                    (record.line, csv_row(record, header))
                }
                Source::Csv { records, header } => {
                    let header =
                        header.insert(self.columns.parse_header(records.next()?, problems)?);
                    records.is_ignored = ignored_columns(header);
                    continue;
                }
                Source::JsonLines { rest: "", .. } => return None,
                Source::JsonLines { rest, line } => {
                    let (text, after) =
                        rest.split_at(rest.find(['\r', '\n']).unwrap_or(rest.len()));
                    *rest = after.strip_prefix("\r\n").or_else(|| after.get(1..)).unwrap_or("");
                    *line += 1;

                    match cell::trim(text) {
                        "" => continue,
                        text if text.starts_with('[') => {
                            let advice = "each line must be one object, but this is an array; \
                                          `jq -c '.[]'` converts it";
                            problems.add(*line, advice);
                            return None;
                        }
                        text => (*line, self.columns.json_row(*line, text)),
                    }
                }
            };

            match row {
                Ok(row) => return Some(row),
                Err(message) => problems.add(line, message),
            }
        }
    }
}

impl Columns {
    fn parse_header(&self, record: CsvRecord, problems: &mut Problems) -> Option<Vec<Column<'_>>> {
        let names = record.cells.map_err(|error| vec![HeaderError::Csv(error)]);
        let header = names.and_then(|names| self.resolve(names.iter().map(String::as_str)));
        let header = header.and_then(|header| {
            self.missing_column_error(&header)
                .map_or(Ok(header), |header_error| Err(vec![header_error]))
        });

        for error in header.as_ref().err().into_iter().flatten() {
            problems.add(record.line, error);
        }
        header.ok()
    }

    /// Returns the total size of the ignored fields' values in a JSON object, without storing them.
    /// Stops at a syntax error.
    fn ignored_json_bytes(&self, mut rest: &str) -> usize {
        let mut bytes = 0;
        while let Some(field) = rest.trim_start().strip_prefix(['{', ','])
            && let Some((name, after_name)) = split_json::<String>(field)
            && let Some(value) = after_name.trim_start().strip_prefix(':')
            && let Some((IgnoredAny, after_value)) = split_json(value)
        {
            if self.is_ignored(&name) {
                bytes += value.len() - after_value.len();
            }
            rest = after_value;
        }
        bytes
    }

    fn json_row(&self, line: u64, text: &str) -> Result<Row<'_>, CellError> {
        let is_long = text.len() > LINE_BYTES_MAX;
        if is_long && text.len() - self.ignored_json_bytes(text) > LINE_BYTES_MAX {
            return Err(CsvError::LineTooLong.into());
        }

        let mut parser = serde_json::Deserializer::from_str(text);
        let visitor = FieldsVisitor { discards: |name: &str| is_long && self.is_ignored(name) };
        let fields = parser.deserialize_map(visitor).and_then(|all| parser.end().map(|()| all));
        // Discard serde's message, which could quote a secret.
        let fields = fields.map_err(|error| {
            if error.is_eof() {
                CellError::TruncatedObject
            } else {
                CellError::NotAnObject { character: error.column() }
            }
        })?;

        let columns = self.resolve(fields.iter().map(|(name, _)| name.as_str()));
        let columns = columns.map_err(CellError::Header)?;

        let mut row = Row { line, cells: Vec::new(), skipped: Vec::new() };
        for (column, (_, value)) in columns.into_iter().zip(fields) {
            let name = match column {
                Column::Known(name) => name,
                Column::Ignored => continue,
                Column::Skipped(name) => {
                    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                    row.skipped.push(SkippedCell::new(name, &text));
                    continue;
                }
                Column::Unnamed => return Err(CellError::UnnamedField),
            };
            let text = match value {
                Value::Null => Some(String::new()),
                Value::Object(_) if name == "key" => key::format_key(&value),
                Value::Bool(flag) if name == "revoked" => Some(flag.to_string()),
                other => key::scalar(&other),
            };
            let wrong = || CellError::NotAScalar(name.to_owned());
            row.cells.push((name, text.ok_or_else(wrong)?));
        }
        Ok(row)
    }
}

/// Parses one JSON value from the start of `text`, and returns it with the remaining text.
fn split_json<T: DeserializeOwned>(text: &str) -> Option<(T, &str)> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    let value = values.next()?.ok()?;
    Some((value, text.get(values.byte_offset()..)?))
}

fn ignored_columns(header: &[Column<'_>]) -> Vec<bool> {
    header.iter().map(|column| matches!(column, Column::Ignored | Column::Skipped(_))).collect()
}

/// Whether `record` is the rule under the header or the row count that `psql` prints.
fn is_psql_decoration(record: &CsvRecord) -> bool {
    let Ok([line]) = record.cells.as_deref() else { return false };
    let is_rule = line.contains("-+-") && line.bytes().all(|byte| b"-+".contains(&byte));
    let count = line.strip_prefix('(').and_then(|rest| rest.strip_suffix(" rows)"));
    is_rule || line == "(1 row)" || count.is_some_and(|count| count.parse::<u64>().is_ok())
}

fn csv_row<'c>(record: CsvRecord, header: &[Column<'c>]) -> Result<Row<'c>, CellError> {
    let found = record.cells?;
    // Spreadsheets may omit trailing empty cells, so a short row is truncated only if its line
    // ending is missing too.
    let named = header.iter().rposition(|column| *column != Column::Unnamed).map_or(0, |at| at + 1);
    if record.is_unterminated && found.len() < named {
        return Err(CellError::TruncatedRow);
    }

    let mut row = Row { line: record.line, cells: Vec::new(), skipped: Vec::new() };
    for at in 0..found.len().max(named) {
        let text = found.get(at).map_or("", String::as_str);
        match header.get(at).unwrap_or(&Column::Unnamed) {
            Column::Known(name) => row.cells.push((*name, csv_cell(name, text)?)),
            Column::Skipped(name) => row.skipped.push(SkippedCell::new(name, text)),
            Column::Unnamed if !cell::trim(text).is_empty() => {
                return Err(CellError::UnnamedColumn(at + 1));
            }
            Column::Unnamed | Column::Ignored => {}
        }
    }
    Ok(row)
}

/// Unescapes a cell of the column `name`, and rejects a cell that another program has mangled.
fn csv_cell(name: &str, raw: &str) -> Result<String, CellError> {
    let trimmed = cell::trim(raw);
    if is_null(trimmed) {
        return Ok(String::new());
    }

    if !FREE_TEXT.contains(&name) {
        if name != "tier" && is_placeholder(trimmed) {
            return Err(CellError::Placeholder { name: name.to_owned(), text: trimmed.to_owned() });
        }
        if cell::check(raw).is_err() {
            return Err(CellError::Mangled(name.to_owned()));
        }
        if trimmed.contains(char::is_control) {
            return Err(CellError::ControlCharacter(name.to_owned()));
        }
    }
    Ok(cell::read(raw).into_owned())
}

/// A visitor that collects an object's fields in order. A map would hide duplicate fields.
struct FieldsVisitor<F> {
    /// Selects the fields whose values are replaced by null without being built.
    discards: F,
}

impl<'de, F: Fn(&str) -> bool> Visitor<'de> for FieldsVisitor<F> {
    type Value = Vec<(String, Value)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut all = Vec::new();
        while let Some(name) = fields.next_key::<String>()? {
            let value = if (self.discards)(&name) {
                fields.next_value().map(|IgnoredAny| Value::Null)?
            } else {
                fields.next_value()?
            };
            all.push((name, value));
        }
        Ok(all)
    }
}
