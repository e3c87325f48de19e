//! Parses and checks the templates of headers, texts and bodies.
//!
//! Every template error is found here, so rendering cannot fail. Each `compile_*` function returns
//! `None` if it reported an error.

use core::ops::Range;

use crate::maxima::{
    BODY_BYTES_MAX, HEADER_VALUE_BYTES_MAX, NAME_BYTES_MAX, TEXT_BYTES_MAX, VALUE_BYTES_MAX,
};
use crate::runtime::template::{Placeholder, Placement, Template, TemplatePart};
use crate::text::code::ErrorCode;
use crate::text::error::{Errors, Span};
use crate::text::tree::Text;
use crate::text::warnings;

use super::placeholders::{PlaceholderScope, empty_reason, resolve};

/// An upper bound on the length of a rendered number, time or name.
const VALUE_PART_BYTES_MAX: usize = NAME_BYTES_MAX;

/// The longest JSON escape of one byte, as in `\u001f`.
const ESCAPE_BYTES_MAX: usize = 6;

impl Template {
    /// Compiles a named text, which headers and bodies can include. Its rendered value is truncated
    /// to [`TEXT_BYTES_MAX`] bytes.
    pub(crate) fn compile_text(
        text: &Text,
        scope: &mut PlaceholderScope<'_>,
        errors: &mut Errors,
    ) -> Option<Self> {
        let before = errors.len();
        if report_if_too_long("a text of", text.value.len(), TEXT_BYTES_MAX, text, errors) {
            return None;
        }
        let template = Self::read(text, |_| Placement::Header, scope, errors);
        (errors.len() == before).then_some(template)
    }

    pub(crate) fn compile_header(
        text: &Text,
        scope: &mut PlaceholderScope<'_>,
        errors: &mut Errors,
    ) -> Option<Self> {
        let before = errors.len();
        if let Some(at) = text.value.find(|c: char| !(' '..='~').contains(&c)) {
            let length = text.value[at..].chars().next().map_or(0, char::len_utf8);
            errors.push(
                ErrorCode::Header,
                text.span_of(at..at + length),
                "a header value may only contain visible ASCII characters and spaces",
            );
        }

        if report_if_too_long(
            "a header value of",
            text.value.len(),
            HEADER_VALUE_BYTES_MAX,
            text,
            errors,
        ) {
            return None;
        }

        let template = Self::read(text, |_| Placement::Header, scope, errors);
        (errors.len() == before).then_some(template)
    }

    pub(crate) fn compile_plain_body(
        text: &Text,
        scope: &mut PlaceholderScope<'_>,
        errors: &mut Errors,
    ) -> Option<Self> {
        let before = errors.len();
        let template = Self::read(text, |_| Placement::Header, scope, errors);
        template.check_size(text, errors);
        (errors.len() == before).then_some(template)
    }

    /// Compiles a body that must be valid JSON whatever values its placeholders have.
    pub(crate) fn compile_json_body(
        text: &Text,
        scope: &mut PlaceholderScope<'_>,
        errors: &mut Errors,
    ) -> Option<Self> {
        let before = errors.len();
        if report_if_too_long("a body of", text.value.len(), BODY_BYTES_MAX, text, errors) {
            return None;
        }

        let within = in_string_mask(&text.value);
        let placement =
            |at: usize| if within[at] { Placement::JsonString } else { Placement::JsonBare };
        let template = Self::read(text, placement, scope, errors);
        if errors.len() == before {
            check_json(text, &within, errors);
        }
        if errors.len() == before {
            template.check_size(text, errors);
        }
        (errors.len() == before).then_some(template)
    }

    /// Splits `text` into literals and placeholders. `placement` takes a placeholder's byte offset.
    fn read(
        text: &Text,
        placement: impl Fn(usize) -> Placement,
        scope: &mut PlaceholderScope<'_>,
        errors: &mut Errors,
    ) -> Self {
        warnings::check_template(text, errors);
        for (range, name) in foreign_placeholders(&text.value) {
            let message = format!("`{}` has too many braces", &text.value[range.clone()]);
            let help = format!("write `{{{name}}}`");
            errors.push_with_help(ErrorCode::Template, text.span_of(range), message, help);
        }

        let mut parts = Vec::new();
        let mut literal_from = 0;
        for found in placeholders(&text.value) {
            if errors.is_full() {
                break;
            }
            let Some(inner) = found.inner else {
                errors.push(
                    ErrorCode::UnclosedPlaceholder,
                    text.span_of(found.range),
                    "the placeholder has no closing `}`",
                );
                break;
            };

            parts.push(TemplatePart::Literal(
                text.value[literal_from..found.range.start].to_owned(),
            ));
            literal_from = found.range.end;

            let placement = placement(found.range.start);
            parts.extend(read_placeholder(
                inner,
                placement,
                text.span_of(found.range),
                scope,
                errors,
            ));
        }

        parts.push(TemplatePart::Literal(text.value[literal_from..].to_owned()));
        parts.retain(|part| !matches!(part, TemplatePart::Literal(literal) if literal.is_empty()));
        Self { parts }
    }

    fn check_size(&self, text: &Text, errors: &mut Errors) {
        let bytes = self.parts.iter().map(bytes_max).sum();
        report_if_too_long("a body of up to", bytes, BODY_BYTES_MAX, text, errors);
    }
}

fn read_placeholder(
    inner: &str,
    placement: Placement,
    span: Span,
    scope: &mut PlaceholderScope<'_>,
    errors: &mut Errors,
) -> Option<TemplatePart> {
    let placeholder = match resolve(inner, scope) {
        Ok(placeholder) => placeholder,
        Err(problem) => {
            errors.push_problem(ErrorCode::Template, span, problem);
            return None;
        }
    };

    if placement == Placement::JsonBare && !placeholder.is_number() {
        let message = format!("`{{{inner}}}` is a string and must be in quotes");
        let help = format!("write \"{{{inner}}}\"");
        errors.push_with_help(ErrorCode::UnquotedText, span, message, help);
    }
    if let Some(reason) = empty_reason(placeholder, scope) {
        errors.warn(ErrorCode::Template, span, format!("`{{{inner}}}` is always empty"), reason);
    }

    Some(TemplatePart::Value { placeholder, placement })
}

/// Returns an upper bound on the rendered length of `part`.
fn bytes_max(part: &TemplatePart) -> usize {
    match part {
        TemplatePart::Literal(literal) => literal.len(),
        TemplatePart::Value { placeholder, .. } => match placeholder {
            Placeholder::Attribute(_) => ESCAPE_BYTES_MAX * VALUE_BYTES_MAX,
            Placeholder::Text(_) | Placeholder::TierName => ESCAPE_BYTES_MAX * TEXT_BYTES_MAX,
            _ => VALUE_PART_BYTES_MAX,
        },
    }
}

fn report_if_too_long(
    label: &str,
    bytes: usize,
    max: usize,
    text: &Text,
    errors: &mut Errors,
) -> bool {
    if bytes > max {
        let message = format!("{label} {bytes} bytes, but at most {max} are allowed");
        errors.push(ErrorCode::Maximum, text.span, message);
    }
    bytes > max
}

struct PlaceholderText<'t> {
    range: Range<usize>,
    /// The text between the braces, or `None` if the closing brace is missing.
    inner: Option<&'t str>,
}

/// Finds the placeholders in `text`. Only a `{` followed by a letter opens one, so JSON's braces
/// need no escaping.
fn placeholders(text: &str) -> impl Iterator<Item = PlaceholderText<'_>> {
    let mut from = 0;
    core::iter::from_fn(move || {
        let bytes = text.as_bytes();
        let opens =
            |at: usize| bytes[at] == b'{' && bytes.get(at + 1).is_some_and(u8::is_ascii_alphabetic);
        let start = (from..bytes.len()).find(|at| opens(*at))?;

        let length = bytes[start + 1..].iter().take_while(|byte| is_name_byte(byte)).count();
        let end = start + 1 + length;

        if bytes.get(end) == Some(&b'}') {
            from = end + 1;
            return Some(PlaceholderText {
                range: start..from,
                inner: Some(&text[start + 1..end]),
            });
        }
        from = end;
        Some(PlaceholderText { range: start..end, inner: None })
    })
}

/// Finds placeholders in the `{{ name }}` syntax of other template languages.
fn foreign_placeholders(text: &str) -> impl Iterator<Item = (Range<usize>, &str)> {
    text.match_indices("{{").filter_map(|(start, _)| {
        let inner = text[start + 2..].trim_start_matches(' ');
        let length = inner.bytes().take_while(is_name_byte).count();
        let (name, after) = inner.split_at(length);
        let after = after.trim_start_matches(' ').strip_prefix("}}")?;
        let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic());
        is_name.then(|| (start..text.len() - after.len(), name))
    })
}

fn is_name_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_.-".contains(byte)
}

/// Returns, for each byte, whether it is inside a JSON string.
fn in_string_mask(text: &str) -> Vec<bool> {
    let mut within = false;
    let mut escaped = false;

    let mut of_bytes = Vec::with_capacity(text.len());
    for byte in text.bytes() {
        of_bytes.push(within);
        match byte {
            _ if escaped => escaped = false,
            b'\\' if within => escaped = true,
            b'"' => within = !within,
            _ => {}
        }
    }
    of_bytes
}

/// Returns whether `range` is delimited like a whole JSON value.
fn is_standalone(text: &[u8], range: &Range<usize>) -> bool {
    let neighbours = [text[..range.start].last(), text.get(range.end)];
    neighbours.into_iter().flatten().all(|byte| b" \t\r\n:,[]{}".contains(byte))
}

/// Checks that the body is valid JSON. Placeholders are replaced with filler of the same length, so
/// that error positions match the source.
fn check_json(text: &Text, within: &[bool], errors: &mut Errors) {
    let mut filled = text.value.clone().into_bytes();
    let mut previous_end = None;
    for found in placeholders(&text.value) {
        let is_quoted = within[found.range.start];
        if !is_quoted && !is_standalone(text.value.as_bytes(), &found.range) {
            let message = "a placeholder outside quotes must be a whole JSON value";
            errors.push(ErrorCode::Template, text.span_of(found.range), message);
            return;
        }
        // Only a warning, because releases accept this, and some values give a valid number.
        if !is_quoted && previous_end == Some(found.range.start) {
            errors.warn(
                ErrorCode::Json,
                text.span_of(found.range.clone()),
                "two adjacent placeholders can give invalid JSON, such as `00`",
                "separate the placeholders, or put both in quotes",
            );
        }
        previous_end = Some(found.range.end);
        filled[found.range].fill(if is_quoted { b'x' } else { b'1' });
    }

    if let Err(error) = serde_json::from_slice::<serde::de::IgnoredAny>(&filled) {
        let line_start: usize = text
            .value
            .split_inclusive('\n')
            .take(error.line().saturating_sub(1))
            .map(str::len)
            .sum();
        let at = (line_start + error.column().saturating_sub(1)).min(text.value.len());
        let end = text.value.ceil_char_boundary(at + 1);
        let message = error.to_string();
        let message = message.split(" at line").next().unwrap_or_default();
        errors.push(
            ErrorCode::Json,
            text.span_of(at.min(end)..end),
            format!("invalid JSON: {message}"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compile::placeholders::NamedLimit;
    use crate::runtime::template::ShownLimit;
    use proptest::prelude::*;
    use tollkeeper_engine::quota::Kind;

    use core::fmt::{self, Write};

    use crate::runtime::template::PlaceholderValues;
    use crate::text::tree::{self, TomlValue};

    fn text(value: &str) -> Text {
        let quoted = serde_json::to_string(value).unwrap().replace('\u{7f}', "\\u007f");
        let table = tree::read(0, &format!("k = {quoted}"), &mut Errors::default()).unwrap();
        match &table.entries[0].node.value {
            TomlValue::Text(text) => text.clone(),
            other => panic!("{other:?}"),
        }
    }

    const LIMITS: [NamedLimit<'static>; 5] = [
        NamedLimit { name: "calls", window: "minute", kind: Kind::Fixed },
        NamedLimit { name: "calls", window: "day", kind: Kind::Fixed },
        NamedLimit { name: "images_post", window: "", kind: Kind::Bucket },
        NamedLimit { name: "login", window: "hour", kind: Kind::Fixed },
        NamedLimit { name: "size", window: "", kind: Kind::Cap },
    ];

    fn problems(errors: Errors) -> Vec<String> {
        match errors.finish([("t", "")].into_iter()) {
            Ok(_) => Vec::new(),
            Err(errors) => errors.iter().map(|error| error.message.clone()).collect(),
        }
    }

    fn read_json(value: &str) -> Result<Template, Vec<String>> {
        let mut errors = Errors::default();
        let mut scope = PlaceholderScope {
            limits: &LIMITS,
            roles: &[Some("requests"), Some("tokens")],
            attributes: &mut Vec::new(),
            incomplete: false,
            texts: &["type".to_owned()],
            has_tiers: false,
            has_chains: false,
        };
        let template = Template::compile_json_body(&text(value), &mut scope, &mut errors);
        template.ok_or_else(|| problems(errors))
    }

    fn read_header(value: &str) -> Result<Template, Vec<String>> {
        let mut errors = Errors::default();
        let mut scope = PlaceholderScope {
            limits: &LIMITS,
            roles: &[Some("requests"), Some("tokens")],
            attributes: &mut Vec::new(),
            incomplete: false,
            texts: &["type".to_owned()],
            has_tiers: false,
            has_chains: false,
        };
        let template = Template::compile_header(&text(value), &mut scope, &mut errors);
        template.ok_or_else(|| problems(errors))
    }

    /// Gives every text placeholder this value, and every number the value 7. Limits have no
    /// quantities.
    struct Fixed<'a>(&'a str);

    impl PlaceholderValues for Fixed<'_> {
        fn text(&self, _: u16) -> Option<&Template> {
            None
        }

        fn write(
            &self,
            placeholder: Placeholder,
            out: &mut impl Write,
        ) -> Result<bool, fmt::Error> {
            match placeholder {
                Placeholder::Limit(ShownLimit::Limit(_), _) => return Ok(false),
                placeholder if placeholder.is_number() => out.write_char('7')?,
                _ => out.write_str(self.0)?,
            }
            Ok(true)
        }
    }

    #[test]
    fn a_body_keeps_every_byte_around_its_placeholders() {
        let body = r#"{ "a":  {"b": "x{binding.name}y", "c": {retry_after} }, "d": {login.used}, "e": "{}" }"#;
        let mut out = String::new();
        read_json(body).unwrap().write_json(&Fixed("\"\\\n\u{1}é"), &mut out);
        assert_eq!(out, r#"{ "a":  {"b": "x\"\\\n\u0001éy", "c": 7 }, "d": null, "e": "{}" }"#);
    }

    #[test]
    fn headers_without_a_value_are_left_out_and_odd_characters_replaced() {
        let mut out = String::from("before");
        assert!(!read_header("a {calls.minute.limit}").unwrap().write_header(&Fixed(""), &mut out));
        assert_eq!(out, "before");
        let header = read_header("{attr.x} of {retry_after}").unwrap();
        assert!(header.write_header(&Fixed("a\r\nb\u{e9}"), &mut out));
        assert_eq!(out, "beforea??b? of 7");
        out.clear();
        assert!(header.write_header(&Fixed(&"x".repeat(5000)), &mut out));
        assert_eq!(out.len(), HEADER_VALUE_BYTES_MAX);
    }

    #[test]
    fn adjacent_placeholders_outside_quotes_get_a_warning() {
        for (body, expected) in [
            ("[{retry_after}{retry_after}]", &[ErrorCode::Json][..]),
            ("[{retry_after},{retry_after}]", &[]),
            (r#""{retry_after}{retry_after}""#, &[]),
        ] {
            let policy = crate::testing::compile_text(&format!(
                "schema = 1\napi.a.limit.x.fixed = '1/s'\napi.a.denied.body = '{body}'\n"
            ));
            let codes: Vec<_> = policy.warnings().iter().map(|warning| warning.code).collect();
            assert_eq!(codes, expected, "{body}");
        }
    }

    #[test]
    fn errors_in_templates_are_found_when_they_are_read() {
        for (body, message) in [
            (r#"{ "a": "{binding.nmae}" }"#, "unknown field `nmae`"),
            (r#"{ "a": "{bindings.name}" }"#, "unknown limit `bindings`"),
            (r#"{ "a": "{retry_afer}" }"#, "unknown placeholder `{retry_afer}`"),
            (r#"{ "a": "{binding.name" }"#, "the placeholder has no closing `}`"),
            (r#"{ "a": "{{retry_after}}" }"#, "`{{retry_after}}` has too many braces"),
            (r#"{ "a": {{ login.used }} }"#, "`{{ login.used }}` has too many braces"),
            (r#"{ "a": {binding.name} }"#, "`{binding.name}` is a string and must be in quotes"),
            (
                r#"{ "a": 1{retry_after} }"#,
                "a placeholder outside quotes must be a whole JSON value",
            ),
            (r#"{ "a": "{tier}" }"#, "the API has no tiers"),
            (r#"{ "a": "{text.tpye}" }"#, "unknown text `tpye`"),
            (r#"{ "a": {text.type} }"#, "`{text.type}` is a string and must be in quotes"),
            (r#"{ "a": "{calls.limit}" }"#, "limit `calls` has several windows"),
            (r#"{ "a": "{calls.week.limit}" }"#, "limit `calls` has no window `week`"),
            (r#"{ "a": {calls.day.rate_s} }"#, "limit `calls` has no `rate_s`"),
            (r#"{ "a": {from.limit} }"#, "`from` is not defined"),
            (r#"{ "a": {from.token.limit} }"#, "`from.token` is not defined"),
            (
                r#"{ "a": {from.tokens.name} }"#,
                "`{from.tokens.name}` is a string and must be in quotes",
            ),
            (
                r#"{ "a": {retry_after_go} }"#,
                "`{retry_after_go}` is a string and must be in quotes",
            ),
            (r#"{ "a": 1, }"#, "invalid JSON: key must be a string"),
            (r#"{ "a": 1 } x"#, "invalid JSON: trailing characters"),
            (r#"{ {retry_after}: 1 }"#, "invalid JSON: key must be a string"),
            ("", "invalid JSON: EOF while parsing a value"),
        ] {
            assert_eq!(read_json(body).unwrap_err(), [message], "{body}");
        }
        assert!(
            read_json(r#""{day.limit} {hour.used} {login.used} {images_post.next_go}""#).is_ok()
        );
        assert!(read_header("é").is_err());
        let body = format!("\"{}\"", "{attr.x}".repeat(11));
        assert!(read_json(&body).unwrap_err()[0].starts_with("a body of up to"));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(512))]

        #[test]
        fn no_template_panics_and_what_passes_is_json(
            body in r#"([{}\[\]":, \\é]|\{retry_after\}|"\{attr\.x\}"|\{binding\.name\}|1|a\.){0,12}"#,
            value in ".{0,8}",
        ) {
            let _ = read_header(&body);
            if let Ok(template) = read_json(&body) {
                let mut out = String::new();
                template.write_json(&Fixed(&value), &mut out);
                prop_assert!(serde_json::from_str::<serde::de::IgnoredAny>(&out).is_ok(), "{}", out);
            }
        }

        #[test]
        fn any_value_in_quotes_reads_back(value in any::<String>()) {
            let mut out = String::new();
            read_json(r#""{attr.x}""#).unwrap().write_json(&Fixed(&value), &mut out);
            prop_assert_eq!(serde_json::from_str::<String>(&out).unwrap(), value);
        }
    }
}
