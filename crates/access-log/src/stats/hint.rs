//! Suggests a `--field` or `--log-format` flag for a line that was not understood, by guessing each
//! field's meaning from its value. The guess is shown to the user, and never applied.

use crate::fields::values::{is_address, is_status, last_hop, split_request};
use crate::formats::Syntax;
use crate::input::prefix::{PrefixSplit, prefix_splits};
use crate::parse::key_value;
use crate::parse::messages::METHODS;
use crate::parse::table::CsvSplitter;
use crate::time::TimeReader;
use crate::time::zones::Zone;

/// Longer lines get no hint.
const LINE_BYTES_MAX: usize = 16 << 10;

/// How often a character must occur outside quotes to be taken as the line's separator.
const SEPARATORS_MIN: usize = 3;

/// A suggested command-line flag for reading a log.
#[derive(Debug, PartialEq, Eq)]
pub struct Hint {
    /// The flag and its argument, ready to paste into a shell.
    pub flag: String,
    /// The names of the values that the flag extracts.
    pub(crate) found_values: Vec<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueKind {
    Time,
    Address,
    Request,
    Method,
    Path,
    Status,
}

struct NamedValue {
    name: String,
    value: String,
}

struct Token<'l> {
    /// The separators, quotes and brackets between the previous value and this one.
    before: &'l str,
    value: &'l str,
}

/// Returns a flag that would read `line`, or `None` if no time is found. `first_line` is tried as a
/// CSV header.
pub(crate) fn suggest_flag(line: &[u8], first_line: &[u8]) -> Option<Hint> {
    if line.len().max(first_line.len()) > LINE_BYTES_MAX {
        return None;
    }

    let line = line.trim_ascii();
    let starts = prefix_splits(line).filter(PrefixSplit::is_at_start);
    for prefix_split in starts {
        if let Some(syntax) = key_value::detect_syntax(prefix_split.rest) {
            let mut fields = Vec::new();
            key_value::split(syntax, prefix_split.rest, &mut |name, value| {
                fields.push(NamedValue { name: lossy(name), value: lossy(value) });
            })
            .ok()?;
            let hint = field_flag(&fields);
            // In logfmt, the time may precede the named fields.
            if hint.is_some() || syntax != Syntax::Logfmt {
                return hint;
            }
        }
    }

    let header = split_cells(first_line, first_line);
    let row = split_cells(first_line, line);
    let is_header =
        header.len() > 1 && header.iter().all(|cell| ValueKind::classify(cell).is_none());
    if is_header && header.len() == row.len() {
        let fields: Vec<NamedValue> =
            header.into_iter().zip(row).map(|(name, value)| NamedValue { name, value }).collect();
        if let Some(flag) = field_flag(&fields) {
            return Some(flag);
        }
    }
    format_flag(&lossy(line))
}

/// The quality of a hint, compared field by field. Greater is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HintRank {
    values_besides_status: usize,
    /// A response size can look like a status. Preferring hints without a status means that one is
    /// suggested only if every line has it.
    lacks_status: bool,
}

impl Hint {
    pub(crate) fn rank(&self) -> HintRank {
        let has_status = self.found_values.contains(&"status");
        HintRank {
            values_besides_status: self.found_values.len() - usize::from(has_status),
            lacks_status: !has_status,
        }
    }
}

impl ValueKind {
    fn classify(value: &str) -> Option<Self> {
        let bytes = value.as_bytes();
        let first_word = value.split(' ').next().unwrap_or_default();
        let time = TimeReader::new(Some(Zone::UTC), None).read(bytes);

        if is_address(last_hop(bytes)) {
            Some(Self::Address)
        } else if time.is_ok_and(|time| time.is_plausible()) {
            Some(Self::Time)
        } else if METHODS.contains(&value) {
            Some(Self::Method)
        } else if METHODS.contains(&first_word) && split_request(bytes).is_some() {
            Some(Self::Request)
        } else if value.starts_with('/') || first_word.contains("://") {
            Some(Self::Path)
        } else {
            is_status(bytes).then_some(Self::Status)
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Time => "time",
            Self::Address => "ip",
            Self::Request => "request",
            Self::Method => "method",
            Self::Path => "path",
            Self::Status => "status",
        }
    }

    /// Returns substrings that suggest this kind in a field name, strongest first.
    fn name_hints(self) -> &'static [&'static str] {
        match self {
            Self::Time => &["start", "time", "date"],
            Self::Address => &["client", "remote", "source", "src", "peer", "caller"],
            Self::Path => &["uri", "url", "path"],
            Self::Status => &["status", "code"],
            Self::Request | Self::Method => &[],
        }
    }
}

/// Builds a `--field` flag for a line with named fields.
fn field_flag(fields: &[NamedValue]) -> Option<Hint> {
    let find = |kind| Some((kind, best_field(fields, kind)?));

    let mut found = vec![find(ValueKind::Time)?];
    found.extend(find(ValueKind::Address));
    if let Some(request) = find(ValueKind::Request) {
        found.push(request);
    } else {
        found.extend(find(ValueKind::Method));
        found.extend(find(ValueKind::Path));
    }
    found.extend(find(ValueKind::Status));

    let found_values = found.iter().map(|(kind, _)| kind.name()).collect();
    let pairs: Vec<String> =
        found.iter().map(|(kind, field)| format!("{}={field}", kind.name())).collect();
    Some(Hint { flag: format!("--field {}", pairs.join(",")), found_values })
}

/// Returns the name of the field most likely to hold `kind`, with shell metacharacters replaced.
fn best_field(fields: &[NamedValue], kind: ValueKind) -> Option<String> {
    let fitting = fields.iter().filter(|field| ValueKind::classify(&field.value) == Some(kind));
    let best = fitting.min_by_key(|field| {
        let name = field.name.to_lowercase();
        kind.name_hints()
            .iter()
            .position(|name_hint| name.contains(name_hint))
            .unwrap_or(usize::MAX)
    })?;

    // Punctuation is ignored when names are matched, so replacing it is safe.
    let is_special = |letter: char| !letter.is_alphanumeric() && !".@-".contains(letter);
    Some(best.name.replace(is_special, "_"))
}

/// Builds a `--log-format` flag for a line with positional fields. The format stops soon after the
/// last recognized value.
fn format_flag(line: &str) -> Option<Hint> {
    let tokens = tokenize(line);
    let mut variables = variables_for(&tokens);
    if !variables.contains(&"time") {
        return None;
    }

    let last = variables.iter().rposition(|variable| *variable != "_")?;
    let mut format = String::new();
    // Include one more token, to delimit the last variable.
    for (token, variable) in tokens.iter().zip(&variables).take(last + 2) {
        // A run of spaces aligns a column, so its length varies between lines.
        let is_padding = token.before.len() > 1 && token.before.trim_matches(' ').is_empty();
        format += if is_padding { "  " } else { token.before };
        if !token.value.is_empty() {
            format += &format!("${variable}");
        }
    }

    variables.retain(|variable| *variable != "_");
    Some(Hint {
        flag: format!("--log-format '{}'", format.replace('\t', "\\t")),
        found_values: variables,
    })
}

/// Returns a variable name for each token, or `_` if the token is not needed. Only the first value
/// of each kind is named.
fn variables_for(tokens: &[Token<'_>]) -> Vec<&'static str> {
    let mut variables = vec!["_"; tokens.len()];
    let mut index = 0;
    while index < tokens.len() {
        if !variables.contains(&"time")
            && let Some(parts) = multi_token_time(&tokens[index..])
        {
            variables[index..index + parts.len()].copy_from_slice(parts);
            index += parts.len();
            continue;
        }

        if let Some(kind) = ValueKind::classify(tokens[index].value) {
            let is_in_request = matches!(kind, ValueKind::Method | ValueKind::Path)
                && variables.contains(&"request");
            if !is_in_request && !variables.contains(&kind.name()) {
                variables[index] = kind.name();
            }
        }
        index += 1;
    }
    variables
}

/// Returns the variable names for a timestamp that spans the first two or three tokens.
fn multi_token_time(tokens: &[Token<'_>]) -> Option<&'static [&'static str]> {
    let shapes: [&[&str]; 3] =
        [&["date", "time", "zone_of_time"], &["date", "time"], &["time", "zone_of_time"]];
    shapes.into_iter().find(|shape| begins_with_time(tokens, shape))
}

/// Returns whether the leading tokens form a timestamp of this shape, in which the last token is
/// significant.
fn begins_with_time(tokens: &[Token<'_>], shape: &[&str]) -> bool {
    let Some(tokens) = tokens.get(..shape.len()) else { return false };
    let words: Vec<&str> = tokens.iter().map(|token| token.value).collect();
    if !words[0].starts_with(|letter: char| letter.is_ascii_digit()) {
        return false;
    }

    let read = |words: &[&str]| TimeReader::new(None, None).read(words.join(" ").as_bytes());
    let Ok(time) = read(&words) else { return false };
    let without_last = read(&words[..words.len() - 1]);

    if shape.last() == Some(&"zone_of_time") {
        !time.lacks_zone && without_last.is_ok_and(|shorter| shorter.lacks_zone)
    } else {
        without_last.is_err()
    }
}

/// Splits `line` into values, keeping quoted and bracketed text together. The last token is empty,
/// and holds the trailing punctuation.
fn tokenize(line: &str) -> Vec<Token<'_>> {
    let unquoted: String = line.split('"').step_by(2).collect();
    let separators = ['\t', '|', ';', ','];
    let separator = separators
        .into_iter()
        .find(|candidate| unquoted.matches(*candidate).count() >= SEPARATORS_MIN);
    let separator = separator.unwrap_or(' ');

    let mut tokens = Vec::new();
    let mut rest = line;
    let mut closing_bytes = 0;
    loop {
        let text = rest[closing_bytes..].trim_start_matches([' ', separator]);
        let (text, end) = match text.split_at_checked(1) {
            Some(("\"", inner)) if inner.contains('"') => (inner, '"'),
            Some(("[", inner)) if inner.contains(']') => (inner, ']'),
            _ => (text, separator),
        };
        let value = text.split(end).next().unwrap_or_default();
        let value = if end == separator { value.trim_end_matches(' ') } else { value };
        tokens.push(Token { before: &rest[..rest.len() - text.len()], value });
        if text.is_empty() {
            return tokens;
        }

        rest = &text[value.len()..];
        closing_bytes = usize::from(end != separator);
    }
}

fn split_cells(header: &[u8], line: &[u8]) -> Vec<String> {
    CsvSplitter::new(header).push_line(line).into_iter().flatten().map(lossy).collect()
}

fn lossy(text: &[u8]) -> String {
    String::from_utf8_lossy(text).into_owned()
}
