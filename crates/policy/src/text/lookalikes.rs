//! Warns about strings that look like patterns but are compared literally.
//!
//! Authors bring syntax from other tools, such as `a|b`, `>100` or `~^/v1`. Such a string is
//! unlikely to match, so its limit would silently have no effect. The heuristics here guess what
//! was intended and suggest the supported form. They produce warnings, not errors, because a
//! request can contain such a string, and because stored policies must still load.

use std::collections::BTreeSet;

use crate::range::{NumberRange, parse_unsigned};
use crate::segment::is_parameter_name;

use super::code::ErrorCode;
use super::error::Errors;
use super::tree::Text;

/// Prefixes that mark a regular expression in other tools, each with the flags that it implies.
const REGEX_PREFIXES: [(&str, &str); 6] =
    [("~*", "(?i)"), ("~", ""), ("=~", ""), ("re:", ""), ("regex:", ""), ("regexp:", "")];

/// Substrings that are rare outside regular expressions.
const REGEX_PARTS: [&str; 13] =
    [".+", "(?", ")?", "]+", "]*", "]{", "\\d", "\\w", "\\s", "\\b", "\\.", "\\/", "[^"];

/// Common last words of parameter names. Other words after a colon are usually verbs, as in
/// `/models:predict`.
const PARAMETER_WORDS: [&str; 6] = ["id", "version", "format", "name", "slug", "number"];

/// A hex string this long after `|` is treated as an id, not as an alternative.
const ID_BYTES_MIN: usize = 8;

/// Patterns that match any value, or any non-empty value, in other tools.
const ANY_VALUE_PATTERNS: [&str; 8] = ["?*", "*?", "*?*", ".+", ".*", "(.+)", "(.*)", "%"];

/// What the author of a literal string probably meant.
enum IntendedPattern {
    AnyValue,
    Range(NumberRange),
    List(Vec<String>),
    Glob(String),
    Regex(String),
    Variable,
}

/// Checks a value of the attribute `key` in a condition. `siblings` holds all values in the same
/// match list.
pub(super) fn check_value(key: &str, value: &Text, siblings: &BTreeSet<&str>, errors: &mut Errors) {
    // If `/images` is listed too, then `/images.*` is meant to match its file extensions.
    if value.value.strip_suffix(".*").is_some_and(|stem| siblings.contains(stem)) {
        return;
    }
    if key == "path" && check_segments(value, "route = ", errors) {
        return;
    }

    let help = match guess_intent(key, &value.value) {
        None => return,
        Some(IntendedPattern::AnyValue) => format!(
            "write `{key} = \"*\"` for any value, or `{key} = {{ regex = '.' }}` for any \
             non-empty value"
        ),
        Some(IntendedPattern::Range(range)) => format!("write `{key} = {range}`"),
        Some(IntendedPattern::List(values)) => format!("write a list: `{key} = {values:?}`"),
        Some(IntendedPattern::Glob(glob)) => format!(
            "the only wildcard is `*`: `{key} = {glob:?}`; for a regular expression, write `{key} \
             = {{ regex = '…' }}`"
        ),
        Some(IntendedPattern::Regex(regex)) => format!("write `{key} = {{ regex = '{regex}' }}`"),
        Some(IntendedPattern::Variable) => {
            "a policy has no variables: write the value itself".to_owned()
        }
    };
    warn(value, help, errors);
}

/// Checks a key of a value table that selects by `attribute`.
pub(crate) fn check_key(attribute: &str, key: &Text, errors: &mut Errors) {
    let help = match guess_intent(attribute, &key.value) {
        None => return,
        Some(IntendedPattern::AnyValue) => format!(
            "the entry `\"*\"` is for all other values, and for requests without the attribute; to \
             tell those apart, write one limit with `on = {{ {attribute} = \"*\" }}`, and one with \
             `on = {{ {attribute} = false }}`"
        ),
        Some(IntendedPattern::Range(range)) => {
            format!("write `.range.{attribute} = {{ \"{}\" = …, \"*\" = … }}`", range.as_key())
        }
        Some(_) => {
            "give each value an entry; `*` at the end of a key matches any suffix".to_owned()
        }
    };
    warn(key, help, errors);
}

pub(super) fn check_route(route: &Text, errors: &mut Errors) {
    if check_segments(route, "", errors) {
        return;
    }

    let path = route.value.rsplit(' ').next().unwrap_or_default();
    let help = if let Some(exact) = route.value.strip_suffix('$') {
        format!("a route always matches the whole path: `{exact}`")
    } else if path.contains(".+") {
        format!("write `*` for the rest of a path, or `{{ path = {{ regex = '^{path}$' }} }}`")
    } else {
        return;
    };
    warn(route, help, errors);
}

/// Warns about a regular expression that may never match the attribute `key`.
pub(crate) fn check_regex(key: &str, regex: &Text, errors: &mut Errors) {
    let source = regex.value.as_str();
    let start = source.strip_prefix('^').unwrap_or_default();
    let needs_query =
        source.contains("\\?") && !source.contains("(\\?") && !source.contains("|\\?");

    let help = match key {
        "path" if needs_query => {
            "`path` has no query: declare `attribute.NAME = { query = \"…\" }`"
        }
        "path" if start.starts_with(char::is_alphanumeric) => {
            "`path` begins with `/`, and has neither method nor host"
        }
        "path" if source.ends_with("/$") && !source.ends_with("^/$") => {
            "`path` has no trailing `/`"
        }
        "path" if !source.is_ascii() => "non-ASCII bytes in `path` are percent-encoded: `%C3%A9`",
        "path" if !source.starts_with("/^") => return,
        _ if between_slashes(source).is_some() => {
            "remove the enclosing slashes; use `(?i)` to ignore case"
        }
        _ if source.contains('\u{8}') => {
            "use single quotes, so that TOML does not treat `\\b` as an escape"
        }
        _ => return,
    };
    errors.warn(ErrorCode::NoMatch, regex.span, "the regular expression may never match", help);
}

fn warn(text: &Text, help: String, errors: &mut Errors) {
    let apart = if text.value.contains('*') { ", apart from `*`" } else { "" };
    let message = format!("`{}` is matched literally{apart}", text.value);
    errors.warn(ErrorCode::NoMatch, text.span, message, help);
}

/// Warns about path parameters and optional parts in another router's syntax, and returns whether
/// it warned. `prefix` goes before the suggested route.
fn check_segments(path: &Text, prefix: &str, errors: &mut Errors) -> bool {
    let text = path.value.as_str();
    let group =
        text.split_once('(').and_then(|(before, rest)| Some((before, rest.split_once(')')?)));
    let help = match group {
        Some((before, (inner, after))) if is_optional_part(inner) => {
            let whole = with_parameters(&format!("{before}{inner}{after}"));
            format!("list both routes: `{prefix}[\"{before}{after}\", \"{whole}\"]`")
        }
        _ if with_parameters(text) != text => {
            format!("write `{prefix}\"{}\"`", with_parameters(text))
        }
        _ => return false,
    };
    warn(path, help, errors);
    true
}

/// Returns whether text in parentheses is optional, like Rails' `(.:format)`, and not literal, like
/// OData's `Products(1)`.
fn is_optional_part(inner: &str) -> bool {
    inner.starts_with(['.', '/']) && !inner.contains(['*', '+'])
}

/// Rewrites other routers' wildcards and parameters in Tollkeeper's syntax.
fn with_parameters(path: &str) -> String {
    let segments = path.split('/').map(|segment| match segment {
        "+" | "(.+)" => ":name".to_owned(),
        "..." => "*".to_owned(),
        _ if segment.strip_prefix('$').is_some_and(|rest| parse_number(rest).is_some()) => {
            ":name".to_owned()
        }
        _ if has_inner_parameter(segment) => with_braces(segment),
        _ => segment.to_owned(),
    });
    segments.collect::<Vec<_>>().join("/")
}

/// Returns whether a colon inside `segment` probably starts a parameter, as in `v:version`.
fn has_inner_parameter(segment: &str) -> bool {
    let Some((before, rest)) = segment.split_once(':') else { return false };
    let (name, _) = split_name(rest);
    let is_named = PARAMETER_WORDS.iter().any(|word| name.rsplit('_').next() == Some(word))
        || name.ends_with("Id");
    let follows_separator =
        before.eq_ignore_ascii_case("v") || before.ends_with(['.', '-', '_', '@', '(', '~']);
    !before.is_empty()
        && !before.ends_with('}')
        && is_parameter_name(name)
        && (is_named || follows_separator)
}

/// Expands `{a,b}`, `[12]`, `{/optional}`, `:optional?` or `:id(.:format)` into plain routes.
/// Returns `None` if `pattern` has none of these, which holds for every valid route.
pub(super) fn expand_pattern(pattern: &str) -> Option<Vec<String>> {
    if let Some(whole) = pattern.strip_suffix('?') {
        let (before, _) = whole.rsplit_once("/:")?;
        return Some(vec![before.to_owned(), whole.to_owned()]);
    }

    let (before, rest) = pattern.split_at(pattern.find(['{', '[', '('])?);
    let (bracket, rest) = rest.split_at(1);
    let (inner, after) = rest.split_once(['}', ']', ')'])?;
    let choices: Vec<String> = match (bracket, before.rsplit_once('/')) {
        ("(", Some((_, last))) if last.starts_with(':') && inner.starts_with(".:") => {
            // The parameter already matches the suffix, and the routes in a list must not overlap.
            return Some(vec![format!("{before}{after}")]);
        }
        _ if after.starts_with(['+', '*', '{']) || before.contains('\\') => return None,
        ("{", _) if inner.starts_with('/') => vec![String::new(), inner.to_owned()],
        ("{", _) if inner.contains(',') && !inner.contains(':') => {
            inner.split(',').map(str::to_owned).collect()
        }
        ("[", _) if parse_unsigned(inner.as_bytes()).is_some() => {
            inner.chars().map(String::from).collect()
        }
        _ => return None,
    };
    Some(choices.iter().map(|choice| format!("{before}{choice}{after}")).collect())
}

/// Converts a route that contains regular expression syntax to an unanchored regular expression.
pub(super) fn as_regex(pattern: &str) -> String {
    let bare = pattern.trim_start_matches(['~', '^']).trim_end_matches('$');
    let segments = bare.split('/').map(|segment| match segment.strip_prefix(':').map(split_name) {
        Some((_, regex)) if regex.starts_with('(') => regex.to_owned(),
        Some((_, text)) => format!("[^/]+{text}"),
        None if segment == "*" => ".*".to_owned(),
        None => segment.to_owned(),
    });
    segments.collect::<Vec<_>>().join("/")
}

/// Rewrites each `:name` in `segment` as `{name}`.
pub(super) fn with_braces(segment: &str) -> String {
    let mut parts = segment.split(':');
    let mut written = parts.next().unwrap_or_default().to_owned();
    for (name, text) in parts.map(split_name) {
        written.extend(["{", name, "}", text]);
    }
    written
}

/// Splits `text` after its leading identifier.
fn split_name(text: &str) -> (&str, &str) {
    let end = text.find(|char: char| !char.is_ascii_alphanumeric() && char != '_');
    text.split_at(end.unwrap_or(text.len()))
}

pub(crate) fn means_any_value(text: &str) -> bool {
    ANY_VALUE_PATTERNS.contains(&text)
}

fn guess_intent(key: &str, text: &str) -> Option<IntendedPattern> {
    if means_any_value(text) {
        return Some(IntendedPattern::AnyValue);
    }
    if text.starts_with("${") || text.starts_with("{{") {
        return Some(IntendedPattern::Variable);
    }
    intended_range(text)
        .map(IntendedPattern::Range)
        .or_else(|| intended_regex(key, text).map(IntendedPattern::Regex))
        .or_else(|| intended_glob(key, text).map(IntendedPattern::Glob))
        .or_else(|| intended_list(key, text).map(IntendedPattern::List))
}

/// Parses informal ranges such as `>=10`, `10+`, `4xx`, `1-5` and `1..5`.
pub(crate) fn intended_range(text: &str) -> Option<NumberRange> {
    let text = text.replace(' ', "").replace("..=", "..").replace("...", "..");
    let (min, max) = if let Some(rest) = text.strip_prefix(">=").or_else(|| text.strip_suffix('+'))
    {
        (parse_number(rest)?, u64::MAX)
    } else if let Some(rest) = text.strip_prefix('>') {
        (parse_number(rest)?.checked_add(1)?, u64::MAX)
    } else if let Some(rest) = text.strip_prefix("<=") {
        (0, parse_number(rest)?)
    } else if let Some(rest) = text.strip_prefix('<') {
        (0, parse_number(rest)?.checked_sub(1)?)
    } else if let Some(hundreds) = text.to_ascii_lowercase().strip_suffix("xx") {
        let min = parse_number(hundreds).filter(|hundreds| *hundreds < 10)? * 100;
        (min, min + 99)
    } else if let Some((min, max)) = text.split_once('-') {
        (parse_number(min)?, if max.is_empty() { u64::MAX } else { parse_number(max)? })
    } else {
        return NumberRange::parse(&text).filter(|_| text.contains(".."));
    };
    (min < max).then_some(NumberRange { min, max })
}

/// Parses a number without leading zeros. Digits with a leading zero are more likely part of a date
/// or an id.
fn parse_number(text: &str) -> Option<u64> {
    parse_unsigned(text.as_bytes()).filter(|_| text == "0" || !text.starts_with('0'))
}

fn intended_regex(key: &str, text: &str) -> Option<String> {
    for (prefix, flags) in REGEX_PREFIXES {
        if let Some(rest) = text.strip_prefix(prefix) {
            return Some(format!("{flags}{}", rest.trim_start()));
        }
    }
    if let Some(regex) = between_slashes(text).filter(|_| key != "path") {
        return Some(regex);
    }

    let is_anchored = text.ends_with('$') && text.len() > 1;
    let has_regex_part = REGEX_PARTS.iter().any(|part| text.contains(part));
    let has_group = text.contains('(') && (text.contains('|') || text.contains(".*"));
    let has_alternatives = text.contains('|') && text.contains(".*");
    if is_anchored || has_regex_part || has_group || has_alternatives || has_char_class(text) {
        return Some(format!("^(?:{})$", text.trim_end_matches('$')));
    }

    let is_query = text.contains('=')
        || text.strip_prefix('?').is_some_and(|rest| rest.starts_with(char::is_alphanumeric));
    let has_wildcard = text.contains('?') && !is_query;
    has_wildcard
        .then(|| format!("^{}$", text.replace('.', "\\.").replace('?', ".").replace('*', ".*")))
}

/// Returns whether `text` contains a character class such as `[0-9]` or `[Bb]`, as opposed to a
/// word such as `[bot]`.
fn has_char_class(text: &str) -> bool {
    let mut classes = text.split('[').skip(1).filter_map(|rest| rest.split_once(']'));
    classes.any(|(inner, _)| {
        matches!(inner.as_bytes(), [_, _] | [_, b'-', _, ..])
            || parse_unsigned(inner.as_bytes()) > Some(9)
    })
}

/// Extracts the regular expression from `/regex/` or `/regex/i`.
fn between_slashes(text: &str) -> Option<String> {
    match text.strip_prefix('/')?.rsplit_once('/')? {
        ("", _) => None,
        (inner, "") => Some(inner.to_owned()),
        (inner, "i") => Some(format!("(?i){inner}")),
        _ => None,
    }
}

/// Converts `.*`, `/**/*`, `contains "a"` or SQL's `%` to a glob.
fn intended_glob(key: &str, text: &str) -> Option<String> {
    if text.ends_with('%') && text.contains(char::is_alphabetic) {
        return Some(text.replace('%', "*"));
    }

    if let Some(part) = text.strip_prefix("contains \"").and_then(|rest| rest.strip_suffix('"')) {
        return Some(format!("*{part}*"));
    }
    if text.contains("/**/*") {
        return Some(text.replace("/**/*", "/*"));
    }

    // The dot is literal in `10.0.*`, in `*.shop.*` and in the host `api.*`.
    let (before, _) = text.split_once(".*")?;
    let is_dotted_name = key.contains("host") || key.contains("domain") || key == "ip";
    let is_version = key != "path" && before.ends_with(|char: char| char.is_ascii_digit());
    let has_plain_star = text.matches('*').count() > text.matches(".*").count();
    let is_dot_intended = has_plain_star || (!before.is_empty() && (is_dotted_name || is_version));
    (!is_dot_intended).then(|| text.replace(".*", "*"))
}

/// Splits `a|b`, `a,b`, `a or b` or `x{a,b}` into its alternatives.
fn intended_list(key: &str, text: &str) -> Option<Vec<String>> {
    let braces =
        text.split_once('{').and_then(|(before, rest)| Some((before, rest.split_once('}')?)));
    let (before, (list, after)) = braces.unwrap_or(("", (text.trim_matches(['[', ']']), "")));
    let list = list.trim_matches('"').replace("\" \"", ",");
    let list = list.replace(" or ", ",").replace(" OR ", ",").replace("||", ",");
    let values: Vec<&str> = list.split(['|', ',']).map(str::trim).collect();

    // A user id such as `auth0|5f7c8ec7` is not a list.
    let is_id = list.split_once('|').is_some_and(|(issuer, id)| {
        (id.len() >= ID_BYTES_MIN || issuer.contains("auth"))
            && id.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    let are_plain = values.iter().all(|value| match key {
        "path" => value.starts_with('/'),
        _ => {
            !value.is_empty() && !value.ends_with('.') && !value.contains(['(', ')', '=', ';', '"'])
        }
    });
    let whole = values.iter().map(|value| format!("{before}{value}{after}"));
    (values.len() > 1 && are_plain && !is_id).then(|| whole.collect())
}
