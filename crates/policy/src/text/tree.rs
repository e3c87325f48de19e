//! Reads TOML into a tree in which every key and value has its location in the text.
//!
//! Only this file uses the crate `toml`.

use tollkeeper_engine::cold_sort::ColdSort;
use toml::de::{DeTable, DeValue};

use super::code::ErrorCode;
use super::error::{Errors, Span};

/// A value and its location.
#[derive(Clone, Debug)]
pub(crate) struct TomlNode {
    pub(crate) span: Span,
    pub(crate) value: TomlValue,
}

impl TomlNode {
    /// The entries of a list. Any other value counts as a list of one.
    pub(super) fn as_list(&self) -> &[Self] {
        if let TomlValue::List(list) = &self.value { list } else { core::slice::from_ref(self) }
    }
}

/// A TOML value.
#[derive(Clone, Debug)]
pub(crate) enum TomlValue {
    Text(Text),
    /// `None` if it does not fit 64 bits.
    Integer(Option<i64>),
    /// As it is written, so that no digit is lost.
    Float(String),
    Boolean(bool),
    Datetime(String),
    List(Vec<TomlNode>),
    Table(TomlTable),
}

impl TomlValue {
    /// The type of value for messages, with its article.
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

/// A string and its location.
#[derive(Clone, Debug)]
pub(crate) struct Text {
    pub(crate) value: String,
    pub(crate) span: Span,
    /// The location of its first character. `None` if the string has escapes: then a position in
    /// the value is not the same position in the source.
    verbatim_at: Option<u32>,
    /// The positions in the value of each LF that is a CRLF in the source.
    crlf_at: Vec<u32>,
}

impl Text {
    /// A string that is not written like this in the source.
    pub(crate) fn synthetic(value: String, span: Span) -> Self {
        Self { value, span, verbatim_at: None, crlf_at: Vec::new() }
    }

    /// A part of the string, at the same location.
    pub(crate) fn with_value(&self, part: &str) -> Self {
        Self { value: part.to_owned(), ..self.clone() }
    }

    /// The location of a part of the string. If the string has escapes, it is the location of the
    /// whole.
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

/// A table, with its entries in the order of the text.
#[derive(Clone, Debug, Default)]
pub(crate) struct TomlTable {
    pub(crate) entries: Vec<TomlEntry>,
}

impl TomlTable {
    /// The entry with this key.
    pub(crate) fn find(&self, key: &str) -> Option<&TomlEntry> {
        self.entries.iter().find(|entry| entry.key.value == key)
    }
}

/// A key and its value.
#[derive(Clone, Debug)]
pub(crate) struct TomlEntry {
    pub(crate) key: Text,
    pub(crate) node: TomlNode,
}

/// Reads the text of a source. `source` is its number. `None` if the text is not TOML.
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

/// Reports the first of the parser's problems on each line.
fn report_syntax(
    source: usize,
    text: &str,
    mut problems: Vec<toml::de::Error>,
    errors: &mut Errors,
) {
    // The parser takes the CR after an unclosed string for a second problem.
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
        // After the first problem of a line, the parser misunderstands the rest of it.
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

/// The most tables and lists within one another. Keys with dots nest too: without a maximum, a
/// short text could exhaust the stack of a thread.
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

/// Drops a table piece by piece. If it is deep, dropping it at once would exhaust the stack.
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

/// The line with this byte, and where it begins.
fn line_at(text: &str, at: usize) -> (usize, &str) {
    let before = text.get(..at).unwrap_or(text);
    let start = before.rfind('\n').map_or(0, |newline| newline + 1);
    (start, text[start..].lines().next().unwrap_or_default())
}

/// What was probably meant on a line that is not TOML. `message` is the parser's.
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
            Some("text is in quotes, as in `mode = \"off\"`")
        }
        _ => None,
    }
}

/// Reports inline tables on several lines. TOML 1.0 does not allow them, so other programs could
/// not read the policy.
fn check_inline_tables(text: &str, table: &TomlTable, errors: &mut Errors) {
    for entry in &table.entries {
        check_inline_node(text, &entry.node, errors);
    }
}

fn check_inline_node(text: &str, node: &TomlNode, errors: &mut Errors) {
    match &node.value {
        TomlValue::Table(table) => {
            if is_inline_on_several_lines(text, node.span, table) {
                let help = "use `[table]` with a line for each key, or close it on its line";
                let message = "an inline table of several lines";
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

/// Whether a table is in braces, and has a line break outside its values.
fn is_inline_on_several_lines(text: &str, span: Span, table: &TomlTable) -> bool {
    let range = span.start as usize..span.end as usize;
    if !text.get(range.clone()).is_some_and(|raw| raw.starts_with('{')) {
        return false;
    }

    let mut gap_from = range.start;
    for value in values_within(table) {
        if text.get(gap_from..value.start as usize).is_some_and(|gap| gap.contains('\n')) {
            return true;
        }
        gap_from = value.end as usize;
    }
    text.get(gap_from..range.end).is_some_and(|gap| gap.contains('\n'))
}

/// The locations of an inline table's values, also under dotted keys, in the order of the text.
fn values_within(table: &TomlTable) -> Vec<Span> {
    let mut spans = Vec::new();
    for entry in &table.entries {
        match &entry.node.value {
            // The table of a dotted key has the same location as the key.
            TomlValue::Table(inner) if entry.node.span == entry.key.span => {
                spans.extend(values_within(inner));
            }
            _ => spans.push(entry.node.span),
        }
    }
    spans.cold_sort_by_key(|span| span.start);
    spans
}

/// Converts the parser's values of one source into ours.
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

        // A newline right after the opening quotes is not part of a long string.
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

/// Where the LF of each CRLF stands once all these CRs are taken out of the text.
fn crlf_positions(text: &str) -> Vec<u32> {
    text.match_indices("\r\n").enumerate().map(|(earlier, (at, _))| (at - earlier) as u32).collect()
}

/// Turns a position in such a text into the position with the CRs.
fn position_with_crs(at: usize, crlf_at: &[u32]) -> usize {
    at + crlf_at.partition_point(|lf| *lf < at as u32)
}

/// The value of a string as if its file had LF at the end of each line. An escaped `\r` stays.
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
