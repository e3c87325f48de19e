//! Parses lines with positional fields, such as the combined log format.
//!
//! A pattern's delimiters alone match too many lines, so values are also checked against their
//! variable's role. Any `name=value` pairs after the match are read as additional fields.

use std::ops::Range;

use memchr::memmem;

use crate::error::LineError;
use crate::fields::Fields;
use crate::fields::names::{FieldMapping, FieldNames, MappingCache, UNNAMED};
use crate::fields::values::{is_address, is_bare_address, is_status_placeholder, last_hop};
use crate::formats::pattern::Pattern;
use crate::formats::quoting::{Escapes, for_each_pair};
use crate::formats::{Format, Gateway};
use crate::input::prefix::{ends_prefix, is_host};

use super::json;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MatchQuality {
    /// The pattern matches, but one variable seems to have absorbed extra fields.
    Loose,
    Exact,
}

/// The kind of value that a variable must hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VariableRole {
    Any,
    /// The variable that starts a custom pattern, which might absorb the line's prefix.
    First,
    Number,
    Status,
    Host,
    /// The request type in an ALB log, such as `https` or `h2`.
    Scheme,
    /// A server behind the gateway. Unlike a forwarded address, it has a port.
    Upstream,
    /// The field that nginx appends to the combined format. Users also put other values there.
    Forwarded,
    /// One of the two fields between the address and the time. A user name may contain spaces.
    User,
    /// Free-form text that is searched for a list of addresses.
    Unnamed,
    /// A JSON object with more fields.
    Json,
}

pub(crate) struct TextReader {
    format: &'static Format,
    pattern: Pattern,
    variables: Vec<(VariableRole, FieldMapping)>,
    /// The byte range of each variable in the current line.
    spans: Vec<Range<usize>>,
    cache: MappingCache,
}

impl TextReader {
    pub(crate) fn built_in(format: &'static Format, pattern: &str, names: &FieldNames) -> Self {
        let mut pattern: Pattern = pattern.parse().expect("a test reads a sample of each format");
        if matches!(format.gateway, Gateway::Envoy | Gateway::Haproxy) {
            pattern.escapes = Escapes::None;
        }
        pattern.end_with_word();

        let mut variables = Vec::new();
        for name in pattern.names() {
            let field = if name == "vhost" { "host" } else { name };
            variables
                .push((VariableRole::for_variable(name), names.mapping(field.as_bytes(), format)));
        }
        Self { format, pattern, variables, spans: Vec::new(), cache: MappingCache::default() }
    }

    /// Creates a reader for the user's pattern. Its variables accept any value, but a match is
    /// loose if the first variable absorbs the line's prefix.
    pub(crate) fn custom(format: &'static Format, pattern: Pattern, names: &FieldNames) -> Self {
        let mut variables = Vec::new();
        for name in pattern.names() {
            let role = if variables.is_empty() && pattern.prefix.is_empty() {
                VariableRole::First
            } else {
                VariableRole::Any
            };
            variables.push((role, names.mapping(name.as_bytes(), format)));
        }
        Self { format, pattern, variables, spans: Vec::new(), cache: MappingCache::default() }
    }

    /// Cheaply rules out a line that lacks one of the pattern's delimiters.
    pub(super) fn may_match(&self, line: &[u8]) -> bool {
        self.pattern.separators().all(|separator| memchr::memchr(separator, line).is_some())
    }

    pub(crate) fn read(
        &mut self,
        line: &[u8],
        names: &FieldNames,
        fields: &mut Fields,
    ) -> Result<MatchQuality, LineError> {
        let rest = self.pattern.split(line, &mut self.spans).ok_or(LineError::Format)?;
        let match_quality = self.check_match(line, rest)?;

        let has_escapes =
            self.pattern.escapes == Escapes::Backslash && memchr::memchr(b'\\', line).is_some();
        let escapes = if has_escapes { Escapes::Backslash } else { Escapes::None };
        let mut put_named = |fields: &mut Fields, name: &[u8], value: &[u8]| {
            self.cache.with_mapping(names, name, self.format, |field_mapping| {
                fields.set(field_mapping, value)
            });
        };

        fields.clear();
        let mut unnamed = rest;
        for ((role, field_mapping), span) in self.variables.iter().zip(&self.spans) {
            let value = &line[span.clone()];
            match role {
                VariableRole::Unnamed => unnamed = value,
                VariableRole::Json => {
                    fields.mark_headers_complete();
                    json::split(value, &mut |name, value| put_named(fields, name, value))?;
                }
                _ if field_mapping.columns.is_empty() => {}
                _ => fields.set(field_mapping, &escapes.decode(value)),
            }
        }

        if rest.is_empty() && unnamed.is_empty() {
            return Ok(match_quality);
        }
        for_each_pair(rest, escapes, |name, value| put_named(fields, name, &escapes.decode(value)));
        if let Some(list) = address_list(unnamed) {
            put_named(fields, UNNAMED.as_bytes(), list);
        }
        Ok(match_quality)
    }

    fn check_match(&self, line: &[u8], rest: &[u8]) -> Result<MatchQuality, LineError> {
        let mut match_quality = MatchQuality::Exact;
        let mut status = Ok(());
        for ((role, _), span) in self.variables.iter().zip(&self.spans) {
            match role.check(&line[span.clone()], rest) {
                // Report an invalid status only if everything else matches.
                Err(LineError::Status) => status = Err(LineError::Status),
                checked => match_quality = match_quality.min(checked?),
            }
        }
        status?;

        // An address with a port, followed by one word too many, is a virtual host.
        if match_quality == MatchQuality::Loose
            && is_address_with_port(&line[self.spans[0].clone()])
        {
            return Err(LineError::Format);
        }
        if has_two_requests(line) || has_request(rest) {
            return Err(LineError::MultipleRequests);
        }
        Ok(match_quality)
    }
}

impl VariableRole {
    fn for_variable(variable: &str) -> Self {
        match variable {
            "port" | "received" | "sent" | "received_bytes" | "sent_bytes" | "request_length"
            | "request_count" => Self::Number,
            "status" => Self::Status,
            "vhost" => Self::Host,
            "type" => Self::Scheme,
            "http_x_forwarded_for" => Self::Forwarded,
            "upstream_addr" => Self::Upstream,
            "ident" | "remote_user" => Self::User,
            "unnamed" => Self::Unnamed,
            "json" => Self::Json,
            _ => Self::Any,
        }
    }

    /// Checks that `value` suits this role. `rest` is the text after the whole pattern.
    fn check(self, value: &[u8], rest: &[u8]) -> Result<MatchQuality, LineError> {
        let mut words = value.split(|byte| *byte == b' ');
        let fits = match self {
            Self::Any | Self::Unnamed | Self::Json => true,
            _ if value == b"-" => true,
            Self::First if words.any(ends_prefix) => return Ok(MatchQuality::Loose),
            Self::First => true,
            Self::Number => is_number(value),
            Self::Status if is_three_digits(value) || is_status_placeholder(value) => true,
            Self::Status => return Err(LineError::Status),
            Self::Host => is_host(value),
            Self::Scheme => value.len() <= "grpcs".len() && is_host(value),
            Self::Forwarded if rest.starts_with(b" \"") || address_list(rest).is_some() => {
                is_bare_address(last_hop(value))
            }
            Self::Forwarded => true,
            Self::Upstream => !is_bare_address(last_hop(value)),
            Self::User if words.clone().any(ends_prefix) => false,
            Self::User if words.any(|word| word == b"-" || is_address(word)) => {
                return Ok(MatchQuality::Loose);
            }
            Self::User => true,
        };
        if fits { Ok(MatchQuality::Exact) } else { Err(LineError::Format) }
    }
}

fn is_address_with_port(value: &[u8]) -> bool {
    is_address(value) && !is_bare_address(value)
}

fn is_number(value: &[u8]) -> bool {
    !value.is_empty() && value.iter().all(u8::is_ascii_digit)
}

fn is_three_digits(value: &[u8]) -> bool {
    value.len() == 3 && is_number(value)
}

/// Returns whether `line` has a second time and request, because a line break is missing.
fn has_two_requests(line: &[u8]) -> bool {
    let mut time_ends =
        memchr::memchr_iter(b']', line).filter(|at| line[*at..].starts_with(b"] \""));
    time_ends.nth(1).is_some_and(|at| memmem::find(&line[at..], b" HTTP/").is_some())
}

/// Returns whether the text after a match contains another request. Unlike `has_two_requests`, this
/// allows a host between the time and the request.
fn has_request(rest: &[u8]) -> bool {
    !rest.is_empty()
        && memmem::find(rest, b" - - [")
            .is_some_and(|at| memmem::find(&rest[at..], b" HTTP/").is_some())
}

/// Returns the first comma-separated list of IP addresses in `text` that is not the value of a
/// named field. Such a list is probably a forwarded header.
fn address_list(text: &[u8]) -> Option<&[u8]> {
    let mut list: Option<Range<usize>> = None;
    let mut start = 0;
    for word in text.split(|byte| b" \t\"{}|[],".contains(byte)) {
        let end = start + word.len();
        let has_name = text[..start].ends_with(b"=\"");
        if !word.is_empty() && !has_name && is_bare_address(word) {
            list = Some(list.map_or(start, |list| list.start)..end);
            if text.get(end) != Some(&b',') {
                break;
            }
        }
        start = end + 1;
    }
    Some(&text[list?])
}
