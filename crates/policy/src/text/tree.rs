//! Converts TOML into an owned tree in which every key and value has a source span, and reports
//! syntax errors. This is the only module that uses the `toml` crate.

use tollkeeper_engine::cold_sort::ColdSort;
use toml::de::{DeTable, DeValue};

use super::code::ErrorCode;
use super::error::{Errors, Span};

#[derive(Clone, Debug)]
pub(crate) struct TomlNode {
    pub(crate) span: Span,
    pub(crate) value: TomlValue,
}

impl TomlNode {
    /// Returns the elements of a list. Any other value is treated as a list of one.
    pub(super) fn as_list(&self) -> &[Self] {
        if let TomlValue::List(list) = &self.value { list } else { core::slice::from_ref(self) }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum TomlValue {
    Text(Text),
    /// `None` if the value does not fit in an `i64`.
    Integer(Option<i64>),
    /// The source text, so that decimals can be parsed exactly.
    Float(String),
    Boolean(bool),
    Datetime(String),
    List(Vec<TomlNode>),
    Table(TomlTable),
}

impl TomlValue {
    /// Describes the value's type for error messages.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Text(_) => "a string",
            Self::Integer(_) => "an integer",
            Self::Float(_) => "a float",
            Self::Boolean(_) => "a boolean",
            Self::Datetime(_) => "a date",
            Self::List(_) => "a list",
            Self::Table(_) => "a table",
        }
    }
}

/// A string or key, with its location.
#[derive(Clone, Debug)]
pub(crate) struct Text {
    pub(crate) value: String,
    pub(crate) span: Span,
    /// The offset in the file at which the contents start. `None` if they differ from the source
    /// text, such as through escapes.
    verbatim_at: Option<u32>,
    /// The offsets in `value` of the newlines that are CRLF in the file.
    crlf_at: Vec<u32>,
}

impl Text {
    /// Creates a string that does not appear literally in the file. Errors in it point to all of
    /// `span`.
    pub(crate) fn synthetic(value: String, span: Span) -> Self {
        Self { value, span, verbatim_at: None, crlf_at: Vec::new() }
    }

    /// Returns a copy with another value and the same location.
    pub(crate) fn with_value(&self, part: &str) -> Self {
        Self { value: part.to_owned(), ..self.clone() }
    }

    /// Maps a byte range of `value` to a span in the file, or to the whole string's span if there
    /// is no exact mapping.
    pub(crate) fn span_of(&self, part: core::ops::Range<usize>) -> Span {
        let offset = |at: usize| position_with_crs(at, &self.crlf_at) as u32;
        match self.verbatim_at {
            Some(at) => Span {
                source: self.span.source,
                start: at + offset(part.start),
                end: at + offset(part.end),
            },
            None => self.span,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TomlTable {
    /// In source order.
    pub(crate) entries: Vec<TomlEntry>,
}

impl TomlTable {
    pub(crate) fn find(&self, key: &str) -> Option<&TomlEntry> {
        self.entries.iter().find(|entry| entry.key.value == key)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct TomlEntry {
    pub(crate) key: Text,
    pub(crate) node: TomlNode,
}

/// Parses `text` as TOML. Returns `None` if it is not valid TOML or is nested too deeply.
pub(crate) fn read(source: usize, text: &str, errors: &mut Errors) -> Option<TomlTable> {
    let (table, problems) = DeTable::parse_recoverable(text);
    if problems.is_empty() && is_too_deep(table.get_ref()) {
        let message = format!("tables and lists are nested more than {DEPTH_MAX} deep");
        errors.push(ErrorCode::Nesting, Span::new(source, 0..0), message);
        drop_iteratively(table.into_inner());
        return None;
    }

    if problems.is_empty() {
        let table = TomlConverter { source, text }.table(table.get_ref());
        check_inline_tables(text, &table, errors);
        return Some(table);
    }

    drop_iteratively(table.into_inner());
    report_syntax(source, text, problems, errors);
    None
}

/// Reports the first syntax error on each line. Later ones are spurious, because the parser
/// misreads the rest of the line.
fn report_syntax(
    source: usize,
    text: &str,
    mut problems: Vec<toml::de::Error>,
    errors: &mut Errors,
) {
    // The parser reports the CR after an unclosed string as a second error, so parse again with LF
    // line endings.
    let mut crlf_at = crlf_positions(text);
    let lf = text.replace("\r\n", "\n");
    if !crlf_at.is_empty() {
        let (table, with_lf) = DeTable::parse_recoverable(&lf);
        drop_iteratively(table.into_inner());
        if with_lf.is_empty() { crlf_at.clear() } else { problems = with_lf }
    }

    problems.cold_sort_by_key(|problem| problem.span().map_or(0, |range| range.start));
    let mut reported_to = None;
    for problem in problems {
        let range = problem.span().unwrap_or(0..0);
        let range =
            position_with_crs(range.start, &crlf_at)..position_with_crs(range.end, &crlf_at);
        if reported_to.is_some_and(|end| range.start <= end) {
            continue;
        }
        let (line_start, line) = line_at(text, range.start);
        reported_to = Some(line_start + line.len());

        let span = Span::new(source, range);
        let message = problem.message();
        match syntax_help(message, line) {
            Some(help) => errors.push_with_help(ErrorCode::Syntax, span, message, help),
            None => errors.push(ErrorCode::Syntax, span, message),
        }
    }
}

/// The maximum nesting depth of tables and lists. Dotted keys nest too, so without a maximum a
/// short file could overflow the stack.
const DEPTH_MAX: usize = 64;

fn is_too_deep(table: &DeTable<'_>) -> bool {
    let mut open: Vec<(&DeValue<'_>, usize)> =
        table.iter().map(|(_, value)| (value.get_ref(), 1)).collect();
    while let Some((value, depth)) = open.pop() {
        if depth > DEPTH_MAX {
            return true;
        }
        match value {
            DeValue::Table(table) => {
                open.extend(table.iter().map(|(_, value)| (value.get_ref(), depth + 1)));
            }
            DeValue::Array(list) => {
                open.extend(list.iter().map(|value| (value.get_ref(), depth + 1)));
            }
            _ => {}
        }
    }
    false
}

/// Drops `table` without recursion, which could overflow the stack on deeply nested input.
fn drop_iteratively(table: DeTable<'_>) {
    let mut open = vec![DeValue::Table(table)];
    while let Some(value) = open.pop() {
        match value {
            DeValue::Table(table) => {
                open.extend(table.into_iter().map(|(_, value)| value.into_inner()));
            }
            DeValue::Array(list) => open.extend(list.into_iter().map(|value| value.into_inner())),
            _ => {}
        }
    }
}

/// Returns the start offset and the text of the line that contains `at`.
fn line_at(text: &str, at: usize) -> (usize, &str) {
    let before = text.get(..at).unwrap_or(text);
    let start = before.rfind('\n').map_or(0, |newline| newline + 1);
    (start, text[start..].lines().next().unwrap_or_default())
}

fn syntax_help(message: &str, line: &str) -> Option<&'static str> {
    let line = line.trim();
    let after_name =
        line.trim_start_matches(|c: char| c.is_alphanumeric() || "_-.\"' ".contains(c));
    match line {
        _ if line.contains(['“', '”', '‘', '’']) => Some("use straight quotes: \"60/min\""),
        _ if line.starts_with("//") => Some("a comment begins with `#`"),
        _ if after_name.starts_with([':', '{']) => {
            Some("write `name = value`: policies are TOML, and not YAML or JSON")
        }
        _ if message.contains("duplicate") => Some("each name can be used only once"),
        _ if message.contains("must be quoted") => {
            Some("strings need quotes, as in `mode = \"off\"`")
        }
        _ => None,
    }
}

/// Rejects inline tables that span several lines. TOML 1.0 does not allow them, so other tools
/// could not read the policy.
fn check_inline_tables(text: &str, table: &TomlTable, errors: &mut Errors) {
    for entry in &table.entries {
        check_inline_node(text, &entry.node, errors);
    }
}

fn check_inline_node(text: &str, node: &TomlNode, errors: &mut Errors) {
    match &node.value {
        TomlValue::Table(table) => {
            if is_inline_on_several_lines(text, node.span, table) {
                let help =
                    "use `[table]` with a line for each key, or keep the inline table on one line";
                let message = "an inline table cannot span multiple lines";
                errors.push_with_help(ErrorCode::Syntax, node.span, message, help);
            }
            check_inline_tables(text, table, errors);
        }
        TomlValue::List(list) => {
            for node in list {
                check_inline_node(text, node, errors);
            }
        }
        _ => {}
    }
}

/// Returns whether `table` is an inline table with a newline outside its values.
fn is_inline_on_several_lines(text: &str, span: Span, table: &TomlTable) -> bool {
    let range = span.start as usize..span.end as usize;
    if !text.get(range.clone()).is_some_and(|raw| raw.starts_with('{')) {
        return false;
    }

    let mut gap_from = range.start;
    for value in value_spans(table) {
        if text.get(gap_from..value.start as usize).is_some_and(|gap| gap.contains('\n')) {
            return true;
        }
        gap_from = value.end as usize;
    }
    text.get(gap_from..range.end).is_some_and(|gap| gap.contains('\n'))
}

/// Returns the spans of the table's values in source order, descending through dotted keys.
fn value_spans(table: &TomlTable) -> Vec<Span> {
    let mut spans = Vec::new();
    for entry in &table.entries {
        match &entry.node.value {
            // The implicit table of a dotted key has the key's span.
            TomlValue::Table(inner) if entry.node.span == entry.key.span => {
                spans.extend(value_spans(inner));
            }
            _ => spans.push(entry.node.span),
        }
    }
    spans.cold_sort_by_key(|span| span.start);
    spans
}

struct TomlConverter<'a> {
    source: usize,
    text: &'a str,
}

impl TomlConverter<'_> {
    fn table(&self, table: &DeTable<'_>) -> TomlTable {
        let mut entries: Vec<TomlEntry> = table
            .iter()
            .map(|(key, value)| TomlEntry {
                key: self.string(key.get_ref(), key.span()),
                node: self.node(value.get_ref(), value.span()),
            })
            .collect();
        entries.cold_sort_by_key(|entry| entry.key.span.start);
        TomlTable { entries }
    }

    fn node(&self, value: &DeValue<'_>, range: core::ops::Range<usize>) -> TomlNode {
        let span = Span::new(self.source, range.clone());
        let value = match value {
            DeValue::String(string) => TomlValue::Text(self.string(string, range)),
            DeValue::Integer(integer) => {
                TomlValue::Integer(i64::from_str_radix(integer.as_str(), integer.radix()).ok())
            }
            DeValue::Float(_) => {
                TomlValue::Float(self.text.get(range).unwrap_or_default().to_owned())
            }
            DeValue::Boolean(boolean) => TomlValue::Boolean(*boolean),
            DeValue::Datetime(datetime) => TomlValue::Datetime(datetime.to_string()),
            DeValue::Array(array) => TomlValue::List(
                array.iter().map(|value| self.node(value.get_ref(), value.span())).collect(),
            ),
            DeValue::Table(table) => TomlValue::Table(self.table(table)),
        };
        TomlNode { span, value }
    }

    fn string(&self, value: &str, range: core::ops::Range<usize>) -> Text {
        let raw = self.text.get(range.clone()).unwrap_or_default();
        let quotes = ["'''", "\"\"\"", "'", "\""].into_iter().find(|q| raw.starts_with(q));
        let opening = quotes.map_or(0, str::len);

        // A multi-line string excludes a newline directly after its opening quotes.
        let newline = match quotes {
            Some(quotes) if quotes.len() == 3 => {
                let rest = &raw[opening..];
                if rest.starts_with("\r\n") { 2 } else { usize::from(rest.starts_with('\n')) }
            }
            _ => 0,
        };
        let at = opening + newline;
        let inner = raw.get(at..raw.len().saturating_sub(opening)).unwrap_or_default();

        let verbatim = inner == value;
        let crlf_at = crlf_positions(inner);
        let without_crs = if crlf_at.is_empty() { None } else { normalize_newlines(raw) };
        Text {
            value: without_crs.unwrap_or_else(|| value.to_owned()),
            crlf_at,
            span: Span::new(self.source, range.clone()),
            verbatim_at: verbatim.then_some((range.start + at) as u32),
        }
    }
}

/// Returns the offset that each CRLF would have after conversion to LF.
fn crlf_positions(text: &str) -> Vec<u32> {
    text.match_indices("\r\n").enumerate().map(|(earlier, (at, _))| (at - earlier) as u32).collect()
}

/// Maps an offset in the text with LF line endings back to the original text.
fn position_with_crs(at: usize, crlf_at: &[u32]) -> usize {
    at + crlf_at.partition_point(|lf| *lf < at as u32)
}

/// Parses the string literal `raw` as if the file had LF line endings. An escaped `\r` is
/// preserved.
fn normalize_newlines(raw: &str) -> Option<String> {
    let raw = raw.replace("\r\n", "\n");
    DeValue::parse(&raw).ok()?.get_ref().as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text_of(toml: &str) -> Text {
        let table = read(0, toml, &mut Errors::default()).unwrap();
        match &table.entries[0].node.value {
            TomlValue::Text(text) => text.clone(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_part_of_a_string_is_found_in_the_text() {
        for toml in ["k = 'abc'", "k = \"abc\"", "k = '''\nabc'''", "k = \"\"\"abc\"\"\""] {
            let span = text_of(toml).span_of(1..2);
            assert_eq!(&toml[span.start as usize..span.end as usize], "b", "{toml}");
        }
        let escaped = "k = \"\\u0061bc\"";
        let span = text_of(escaped).span_of(1..2);
        assert_eq!(&escaped[span.start as usize..span.end as usize], "\"\\u0061bc\"");
    }

    #[test]
    fn crlf_in_a_string_is_lf_unless_it_is_escaped() {
        let toml = "\u{feff}k = '''\r\na\r\n\r\nb\r\n'''\r\n";
        let (text, span) = (text_of(toml), text_of(toml).span_of(3..4));
        assert_eq!(text.value, "a\n\nb\n");
        assert_eq!(&toml[span.start as usize..span.end as usize], "b");
        assert_eq!(text_of("k = \"\"\"a\\r\r\nb\\\r\n c\\r\\n\"\"\"").value, "a\r\nbc\r\n");
    }

    #[test]
    fn all_syntax_errors_are_reported() {
        let mut errors = Errors::default();
        assert!(read(0, "a = \nb = 1 1\nc = [\n", &mut errors).is_none());
        assert!(errors.len() >= 3);
    }

    #[test]
    fn inline_tables_on_several_lines_are_errors() {
        let problems = |toml: &str| {
            let mut errors = Errors::default();
            read(0, toml, &mut errors).unwrap();
            errors.len()
        };
        assert_eq!(problems("a = [{ b = 1, c.d = '''x\ny''', e = [\n1] },\n { f = 1 }]\n"), 0);
        assert_eq!(problems("[t]\na.b = 1\nc = 2\n[[u]]\nv = { w = { x = \"{\" } }"), 0);
        assert_eq!(problems("a = {\n b = 1 }\n"), 1);
        assert_eq!(problems("a = { b = { c = 1,\n d = 2 } }\n"), 1);
        assert_eq!(problems("a = [{ b = 1, # x\n }]\n"), 1);
    }

    #[test]
    fn entries_keep_the_order_of_the_text() {
        let table = read(0, "b = 1\na = 0x1_F\n", &mut Errors::default()).unwrap();
        let keys: Vec<_> = table.entries.iter().map(|entry| entry.key.value.as_str()).collect();
        assert_eq!(keys, ["b", "a"]);
        assert!(matches!(table.entries[1].node.value, TomlValue::Integer(Some(31))));
    }
}
