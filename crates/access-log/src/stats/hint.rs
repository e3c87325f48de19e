//! Guesses the flag with which a line of an unknown format could be read. The guess is only shown
//! to the user, and never used.

use crate::fields::values::{is_address, is_status, last_hop, split_request};
use crate::formats::Syntax;
use crate::input::prefix::{PrefixSplit, prefix_splits};
use crate::parse::key_value;
use crate::parse::messages::METHODS;
use crate::parse::table::CsvSplitter;
use crate::time::TimeReader;
use crate::time::zones::Zone;

/// No guess is made for a longer line.
const LINE_BYTES_MAX: usize = 16 << 10;

/// A mark divides a line if it stands there so often, outside quotes.
const SEPARATORS_MIN: usize = 3;

/// A flag to try.
#[derive(Debug, PartialEq, Eq)]
pub struct Hint {
    /// As it is typed in a shell.
    pub flag: String,
    /// The values that it names, such as `time` and `ip`.
    pub(crate) found_values: Vec<&'static str>,
}

/// What a value looks like.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueKind {
    Time,
    Address,
    Request,
    Method,
    Path,
    Status,
}

/// A field of JSON, LTSV, logfmt or CSV.
struct NamedValue {
    name: String,
    value: String,
}

/// A word of a line, or a text in quotes or brackets.
struct Token<'l> {
    /// What stands between it and the token before.
    before: &'l str,
    value: &'l str,
}

/// The flag to try for a line. `first_line` is that of its file, which may be a header.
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
            // The time of logfmt may stand before its fields.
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

/// How good a [`Hint`] is. The fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HintRank {
    values_besides_status: usize,
    lacks_status: bool,
}

impl Hint {
    /// The hint with the higher rank is the better. A size may look like a status, so a status is
    /// only believed if all lines have it.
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

    /// Parts of the names that such a field usually has, the best first.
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

/// `--field` for these names and values.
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

/// The likeliest name among the fields with a value of this kind.
fn best_field(fields: &[NamedValue], kind: ValueKind) -> Option<String> {
    let fitting = fields.iter().filter(|field| ValueKind::classify(&field.value) == Some(kind));
    let best = fitting.min_by_key(|field| {
        let name = field.name.to_lowercase();
        kind.name_hints().iter().position(|clue| name.contains(clue)).unwrap_or(usize::MAX)
    })?;

    // Only letters and digits count in a name, and a shell would act on some of the others.
    let is_special = |letter: char| !letter.is_alphanumeric() && !".@-".contains(letter);
    Some(best.name.replace(is_special, "_"))
}

/// `--log-format` for a line of text. It ends after the last variable that has a meaning.
fn format_flag(line: &str) -> Option<Hint> {
    let tokens = tokenize(line);
    let mut variables = variables_for(&tokens);
    if !variables.contains(&"time") {
        return None;
    }

    let last = variables.iter().rposition(|variable| *variable != "_")?;
    let mut format = String::new();
    // The token after the last variable shows where that one ends.
    for (token, variable) in tokens.iter().zip(&variables).take(last + 2) {
        // A run of spaces aligns a column, and has another length in other lines.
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

/// The variable for each token, or `_` if it has no meaning. Of each kind, the first value counts.
fn variables_for(tokens: &[Token<'_>]) -> Vec<&'static str> {
    let mut variables = vec!["_"; tokens.len()];
    let mut index = 0;
    while index < tokens.len() {
        if !variables.contains(&"time")
            && let Some(parts) = time_in_words(&tokens[index..])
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

/// The variables for a time whose date, time of day and zone are the first words.
fn time_in_words(tokens: &[Token<'_>]) -> Option<&'static [&'static str]> {
    let shapes: [&[&str]; 3] =
        [&["date", "time", "zone_of_time"], &["date", "time"], &["time", "zone_of_time"]];
    shapes.into_iter().find(|shape| begins_with_time(tokens, shape))
}

/// Whether the first tokens are a time with these variables, and the last of them is needed.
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

/// Divides a line. The last token has no value, and has what closes the one before it.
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
