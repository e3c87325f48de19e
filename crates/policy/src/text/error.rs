//! Collects the errors and warnings from all files of a policy, and renders them together with
//! source excerpts. This is the only module that uses `annotate-snippets`.

use core::fmt;

use annotate_snippets::{AnnotationKind, Level, Origin, Renderer, Snippet};
use tollkeeper_engine::cold_sort::ColdSort;

use super::code::ErrorCode;
use super::printable::{printable, printable_lines};
use crate::maxima::{ERRORS_MAX, NAME_BYTES_MAX};

/// A longer source line is not quoted in a diagnostic.
const LINE_BYTES_MAX: usize = 4096;

/// The maximum edit distance for a spelling suggestion.
const EDIT_DISTANCE_MAX: usize = 3;

const BOM: &str = "\u{feff}";

/// A byte range in one of the policy's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    /// The file's index among the policy's sources.
    pub(crate) source: u32,
    pub(crate) start: u32,
    pub(crate) end: u32,
}

impl Span {
    pub(crate) fn new(source: usize, range: core::ops::Range<usize>) -> Self {
        Self { source: source as u32, start: range.start as u32, end: range.end as u32 }
    }
}

/// An error or warning in a policy, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadError {
    span: Span,
    pub code: ErrorCode,
    /// The name of the file.
    pub source: String,
    /// Starts at 1.
    pub line: usize,
    /// Starts at 1, and counts characters.
    pub column: usize,
    pub message: String,
    /// A suggested fix.
    pub help: Option<String>,
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { source, line, column, message, .. } = self;
        write!(f, "{source}:{line}:{column}: {message}")
    }
}

/// The errors that prevented a policy from loading, in source order. Never empty.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", self.render_plain())]
pub struct LoadErrors {
    /// The name and contents of each file.
    sources: Vec<(String, String)>,
    errors: Vec<LoadError>,
    /// Whether errors beyond `ERRORS_MAX` were discarded.
    has_more: bool,
}

impl LoadErrors {
    pub fn iter(&self) -> impl Iterator<Item = &LoadError> {
        self.errors.iter()
    }

    /// Renders each error with its source line and a caret, without colors.
    pub fn render_plain(&self) -> String {
        self.render(&Renderer::plain())
    }

    /// Renders the errors with ANSI colors.
    pub fn render_colored(&self) -> String {
        self.render(&Renderer::styled())
    }

    fn render(&self, renderer: &Renderer) -> String {
        let mut out = String::new();
        for error in &self.errors {
            out.push_str(&self.render_one(error, renderer));
            out.push_str("\n\n");
        }

        match (self.errors.len(), self.has_more) {
            (1, false) => out.push_str("1 error in the policy\n"),
            (n, false) => out.push_str(&format!("{n} errors in the policy\n")),
            (n, true) => out.push_str(&format!("{n} errors in the policy, and more\n")),
        }
        out
    }

    fn render_one(&self, error: &LoadError, renderer: &Renderer) -> String {
        let (name, text) = &self.sources[error.span.source as usize];
        let title = Level::ERROR.primary_title(printable(&error.message)).id(error.code.name());
        let (line, range) = line_and_range(text, error.span);

        let mut group = if line.len() <= LINE_BYTES_MAX {
            // Escaping changes the line's length, so the caret's offsets must be recomputed.
            let shown = |end: usize| printable_lines(&line[..end]);
            let source = shown(line.len());
            let at = |end: usize| source.floor_char_boundary(shown(end).len());
            let caret = AnnotationKind::Primary.span(at(range.start)..at(range.end));
            let snippet = Snippet::source(source).line_start(error.line).path(printable(name));
            title.element(snippet.annotation(caret))
        } else {
            let origin = Origin::path(printable(name)).line(error.line);
            title.element(origin.char_column(error.column))
        };

        if let Some(help) = &error.help {
            group = group.element(Level::HELP.message(printable_lines(help)));
        }
        renderer.render(&[group])
    }
}

/// A problem with a string, to which the caller adds a location and an error code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TextProblem {
    pub(crate) message: String,
    pub(crate) help: Option<String>,
}

impl TextProblem {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), help: None }
    }

    pub(crate) fn with_help(mut self, help: impl Into<String>) -> Self {
        self.help = Some(help.into());
        self
    }
}

/// The diagnostics collected while a policy is loaded. Stores at most `ERRORS_MAX` errors and as
/// many warnings.
#[derive(Debug, Default)]
pub(crate) struct Errors {
    list: Vec<Diagnostic>,
    warnings: Vec<Diagnostic>,
    /// The number of errors, including those that were not stored.
    count: usize,
    /// Whether a route seen so far has a `{name}` parameter.
    pub(crate) has_braced_routes: bool,
}

#[derive(Debug, PartialEq)]
struct Diagnostic {
    span: Span,
    code: ErrorCode,
    message: String,
    help: Option<String>,
}

impl Errors {
    pub(crate) fn push(&mut self, code: ErrorCode, span: Span, message: impl Into<String>) {
        self.add(Diagnostic { span, code, message: message.into(), help: None });
    }

    pub(crate) fn push_with_help(
        &mut self,
        code: ErrorCode,
        span: Span,
        message: impl Into<String>,
        help: impl Into<String>,
    ) {
        self.add(Diagnostic { span, code, message: message.into(), help: Some(help.into()) });
    }

    /// Records a warning, which does not prevent the policy from loading.
    pub(crate) fn warn(
        &mut self,
        code: ErrorCode,
        span: Span,
        message: impl Into<String>,
        help: impl Into<String>,
    ) {
        if self.warnings.len() < ERRORS_MAX {
            self.warnings.push(Diagnostic {
                span,
                code,
                message: message.into(),
                help: Some(help.into()),
            });
        }
    }

    pub(crate) fn push_problem(&mut self, code: ErrorCode, span: Span, problem: TextProblem) {
        self.add(Diagnostic { span, code, message: problem.message, help: problem.help });
    }

    fn add(&mut self, error: Diagnostic) {
        self.count += 1;
        if self.list.len() < ERRORS_MAX {
            self.list.push(error);
        }
    }

    /// Returns the number of errors so far, not counting warnings.
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Returns whether errors are being discarded, so that callers can stop early.
    pub(crate) fn is_full(&self) -> bool {
        self.count > ERRORS_MAX
    }

    /// Returns the errors if there are any, and otherwise the warnings, in source order. `sources`
    /// yields the name and contents of each file.
    pub(crate) fn finish<'a>(
        self,
        sources: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Vec<LoadError>, LoadErrors> {
        let failed = self.count > 0;
        let has_more = self.is_full();
        let mut list = if failed { self.list } else { self.warnings };
        if list.is_empty() {
            return Ok(Vec::new());
        }

        let sources: Vec<(String, String)> =
            sources.map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
        list.cold_sort_by_key(|Diagnostic { span, .. }| (span.source, span.start, span.end));
        list.dedup();

        let errors = list
            .into_iter()
            .map(|Diagnostic { span, code, message, help }| {
                let (name, text) = &sources[span.source as usize];
                let (line, column) = line_and_column(text, span.start as usize);
                LoadError { span, code, source: name.clone(), line, column, message, help }
            })
            .collect();
        if failed { Err(LoadErrors { sources, errors, has_more }) } else { Ok(errors) }
    }
}

/// Returns the line and column of the byte offset `at`. Both start at 1.
pub(crate) fn line_and_column(text: &str, at: usize) -> (usize, usize) {
    let before = &text[..text.floor_char_boundary(at)];
    let number = before.bytes().filter(|byte| *byte == b'\n').count() + 1;
    let (line, range) = line_and_range(text, Span::new(0, at..at));
    (number, line[..range.start].chars().count() + 1)
}

/// Returns the line on which `span` starts, without any BOM or trailing CR, and the part of `span`
/// within that line. Highlighting several lines would obscure the location.
fn line_and_range(text: &str, span: Span) -> (&str, core::ops::Range<usize>) {
    let start = text.floor_char_boundary(span.start as usize);
    let end = text.floor_char_boundary(span.end as usize).max(start);
    let line_start = text[..start].rfind('\n').map_or(0, |newline| newline + 1);
    let line_end = text[start..].find('\n').map_or(text.len(), |length| start + length);
    let line_start = if line_start == 0 && text.starts_with(BOM) { BOM.len() } else { line_start };
    let line = &text[line_start..line_end];
    let line = line.strip_suffix('\r').unwrap_or(line);

    let within = |at: usize| at.saturating_sub(line_start).min(line.len());
    (line, within(start)..within(end))
}

/// Returns a help text that suggests the candidate closest to `found`, or `None` if no candidate is
/// close.
pub fn did_you_mean<'a>(
    found: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<String> {
    if found.len() > 4 * NAME_BYTES_MAX {
        return None;
    }

    let edits_max = (found.chars().count() / 3).clamp(1, EDIT_DISTANCE_MAX);
    candidates
        .into_iter()
        .map(|candidate| (edit_distance(found, candidate), candidate))
        .filter(|(distance, _)| *distance <= edits_max)
        .min()
        .map(|(_, candidate)| format!("did you mean `{candidate}`?"))
}

/// Returns a spelling suggestion, or else `intro` followed by all candidates.
pub(crate) fn suggest_or_list<'a>(
    found: &str,
    intro: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> String {
    let all: Vec<&str> = candidates.into_iter().collect();
    did_you_mean(found, all.iter().copied())
        .unwrap_or_else(|| format!("{intro} {}", all.join(", ")))
}

/// Returns whether two different names are at most one edit apart, ignoring case.
pub(crate) fn is_one_edit_apart(one: &str, other: &str) -> bool {
    one != other && one.len().abs_diff(other.len()) <= 1 && edit_distance(one, other) <= 1
}

/// Returns the case-insensitive edit distance, in which a transposition counts as one edit. Returns
/// `usize::MAX` if the lengths alone rule out a suggestion.
fn edit_distance(a: &str, b: &str) -> usize {
    let [a, b] = [a, b].map(|word| word.chars().flat_map(char::to_lowercase).collect::<String>());
    let is_far = a.chars().count().abs_diff(b.chars().count()) > EDIT_DISTANCE_MAX;
    if is_far { usize::MAX } else { strsim::osa_distance(&a, &b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_words_are_suggested() {
        let words = ["bucket", "fixed", "burst"];
        assert_eq!(did_you_mean("buckte", words).unwrap(), "did you mean `bucket`?");
        assert_eq!(did_you_mean("Fixed", words).unwrap(), "did you mean `fixed`?");
        assert_eq!(did_you_mean("headers", words), None);
        assert_eq!(did_you_mean("", words), None);
    }

    #[test]
    fn an_error_shows_its_line_and_a_caret() {
        let text = "schema = 1\nlimitz = 2\n";
        let mut errors = Errors::default();
        errors.push_with_help(
            ErrorCode::UnknownKey,
            Span::new(0, 11..17),
            "unknown key `limitz`",
            "help text",
        );
        let errors = errors.finish([("a.toml", text)].into_iter()).unwrap_err();
        let shown = errors.to_string();
        assert!(shown.contains("a.toml:2:1"), "{shown}");
        assert!(shown.contains("limitz = 2"), "{shown}");
        assert!(shown.contains("^^^^^^"), "{shown}");
        assert!(shown.contains("help text"), "{shown}");
        assert_eq!(errors.iter().next().unwrap().to_string(), "a.toml:2:1: unknown key `limitz`");
    }

    /// Once, a policy of 1 MiB could have a million errors, and all of them were kept in memory.
    #[test]
    fn no_more_errors_are_kept_than_are_reported() {
        let mut errors = Errors::default();
        for at in 0..1_000_000 {
            errors.push(ErrorCode::Syntax, Span::new(0, at..at), "x");
            errors.warn(ErrorCode::Syntax, Span::new(0, at..at), "x", "y");
        }
        assert_eq!((errors.list.len(), errors.warnings.len()), (ERRORS_MAX, ERRORS_MAX));
        assert_eq!((errors.len(), errors.is_full()), (1_000_000, true));
        let errors = errors.finish([("a", "")].into_iter()).unwrap_err();
        assert!(errors.render_plain().ends_with("100 errors in the policy, and more\n"));
    }

    #[test]
    fn a_location_inside_a_character_or_after_the_end_can_be_shown() {
        let text = "é = 'ü'";
        for start in 0..12 {
            for end in start..14 {
                let mut errors = Errors::default();
                errors.push(ErrorCode::Syntax, Span::new(0, start..end), "x");
                errors.finish([("a", text)].into_iter()).unwrap_err().render_colored();
            }
        }
    }
}
