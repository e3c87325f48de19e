//! Parses routes such as `GET /users/:id/*`, and determines whether two routes overlap.
//!
//! Requests are matched by their normalized path, so a pattern that is not normalized, or that uses
//! another router's syntax, is rejected with a suggested fix.

use crate::maxima::ROUTE_SEGMENTS_MAX;
use crate::path::{METHODS, normalize};
use crate::segment::{Parameter, SegmentTemplate, is_parameter_name};

use super::error::{TextProblem, did_you_mean};
use super::lookalikes::{as_regex, expand_pattern, with_braces};

/// The characters that start a parameter in other routers.
const OPENING_BRACKETS: [char; 3] = ['{', '<', '['];

/// An optional method and a path pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    text: String,
    /// `None` matches every method.
    pub(crate) method: Option<String>,
    pub(crate) segments: Vec<PathSegment>,
    /// Whether the pattern ends in `*`, which matches zero or more further segments.
    pub(crate) ends_in_wildcard: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PathSegment {
    /// Fixed text, in lower case because many servers ignore the case of a path.
    Literal(Vec<u8>),
    /// A parameter that matches any one segment. `per` can refer to it by name.
    Any(String),
    /// A mix of text and parameters, such as `{name}.json`, with the parameters' names.
    Template(SegmentTemplate, Vec<String>),
}

impl PathSegment {
    /// Parses one segment. `pattern` is the whole path, for help texts.
    fn parse(segment: &str, pattern: &str) -> Result<Self, TextProblem> {
        if let Some(name) = segment.strip_prefix(':') {
            if is_parameter_name(name) {
                return Ok(Self::Any(name.to_owned()));
            }
            let is_beside_text = name.contains(['.', ':']) && !name.contains('(');
            let help = match with_braces(segment) {
                intended if is_beside_text && SegmentTemplate::parse(&intended).is_some() => {
                    format!("a parameter next to literal text needs braces: `{intended}`")
                }
                _ => "a path parameter is written as `:id`".to_owned(),
            };
            let message = format!("`{segment}` needs a name of letters, digits and `_`");
            return Err(TextProblem::new(message).with_help(help));
        }

        if segment == ".*" {
            return Err(TextProblem::new("`.*` is a regular expression")
                .with_help("write `*` for the rest of a path, or `:name` for one segment"));
        }
        if let Some(name) = segment.strip_prefix('*').filter(|name| is_parameter_name(name)) {
            return Err(TextProblem::new(format!("a wildcard cannot have the name `{name}`"))
                .with_help(format!(
                    "write `*` alone, or `{{name}}{name}` for a segment with that suffix"
                )));
        }
        if segment.contains('*') {
            let help = format!(
                "`*` matches the rest of a path, and `:name` one segment; to match part of a \
                 segment, write `{{name}}`, or `{{ path = \"{pattern}\" }}`"
            );
            let message = format!("`*` is not allowed within the segment `{segment}`");
            return Err(TextProblem::new(message).with_help(help));
        }

        Ok(match SegmentTemplate::parse(segment) {
            Some((template, names)) if template.is_bare() => Self::Any(names.concat()),
            Some((template, names)) => Self::Template(template, names),
            None => Self::Literal(segment.to_ascii_lowercase().into_bytes()),
        })
    }

    /// Returns whether `self` matches every segment that `other` matches.
    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Any(_), _) => true,
            (Self::Literal(left), Self::Literal(right)) => left == right,
            (Self::Template(left, _), Self::Literal(right)) => left.matches(right),
            (Self::Template(left, _), Self::Template(right, _)) => left.covers(right),
            _ => false,
        }
    }

    /// Returns an example of a segment that both match.
    fn overlap(&self, other: &Self) -> Option<Vec<u8>> {
        match (self, other) {
            (Self::Literal(text), _) => other.covers(self).then(|| text.clone()),
            (_, Self::Literal(text)) => self.covers(other).then(|| text.clone()),
            (Self::Template(left, _), Self::Template(right, _)) => left.overlap(right),
            (Self::Template(only, _), _) | (_, Self::Template(only, _)) => Some(only.example()),
            (Self::Any(_), Self::Any(_)) => Some(b"x".to_vec()),
        }
    }
}

impl Route {
    /// Distinguishes a route from the name of a class.
    pub(crate) fn looks_like_route(text: &str) -> bool {
        text.contains([' ', '/', '*'])
    }

    pub(crate) fn parse(text: &str) -> Result<Self, TextProblem> {
        check_trimmed(text)?;
        let (method, pattern) = match text.split_once(' ') {
            Some((method, pattern)) => (Some(method), pattern.trim_start()),
            None => (None, text),
        };
        if let Some(method) = method {
            check_method(method)?;
        }

        let pattern = if pattern == "/*" { "*" } else { pattern };
        check_pattern(pattern)?;

        let mut segments = Vec::new();
        let mut ends_in_wildcard = false;
        for segment in pattern.split('/').filter(|segment| !segment.is_empty()) {
            if ends_in_wildcard {
                return Err(TextProblem::new("`*` is only allowed at the end of a pattern")
                    .with_help("to match a single segment, write `:name`"));
            }
            if segment == "*" {
                ends_in_wildcard = true;
            } else {
                segments.push(PathSegment::parse(segment, pattern)?);
            }
        }
        if segments.len() > ROUTE_SEGMENTS_MAX {
            return Err(TextProblem::new(format!(
                "{} segments, but at most {ROUTE_SEGMENTS_MAX} are allowed",
                segments.len()
            )));
        }

        let text =
            method.map_or_else(|| pattern.to_owned(), |method| format!("{method} {pattern}"));
        Ok(Self { text, method: method.map(str::to_owned), segments, ends_in_wildcard })
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn parameter_names(&self) -> impl Iterator<Item = &String> {
        self.segments.iter().flat_map(|segment| match segment {
            PathSegment::Literal(_) => &[],
            PathSegment::Any(name) => core::slice::from_ref(name),
            PathSegment::Template(_, names) => names.as_slice(),
        })
    }

    /// Returns the position of the parameter `name` in the path.
    pub(crate) fn parameter(&self, name: &str) -> Option<Parameter> {
        self.segments.iter().enumerate().find_map(|(position, segment)| {
            let within = match segment {
                PathSegment::Any(known) if known == name => None,
                PathSegment::Template(template, names) => {
                    Some((template.clone(), names.iter().position(|known| known == name)?))
                }
                _ => return None,
            };
            Some(Parameter { segment: position, within })
        })
    }

    /// Returns whether `self` matches every request that `other` matches.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.covers_method(other) && self.covers_path(other)
    }

    fn covers_method(&self, other: &Self) -> bool {
        self.method.is_none() || self.method == other.method || self.is_get_covering_head(other)
    }

    pub(crate) fn is_head(&self) -> bool {
        self.method.as_deref() == Some("HEAD")
    }

    /// Returns whether `self` is for GET and `other` for HEAD. A GET route also matches HEAD
    /// requests.
    pub(crate) fn is_get_covering_head(&self, other: &Self) -> bool {
        self.method.as_deref() == Some("GET") && other.is_head()
    }

    pub(crate) fn covers_path(&self, other: &Self) -> bool {
        if other.ends_in_wildcard && !self.ends_in_wildcard {
            return false;
        }
        let left = &self.segments;
        let right = &other.segments;
        let length_fits = if self.ends_in_wildcard {
            left.len() <= right.len()
        } else {
            left.len() == right.len()
        };
        length_fits && left.iter().zip(right).all(|(left, right)| left.covers(right))
    }

    /// Returns an example of a request that matches both routes, or `None` if they are disjoint.
    pub(crate) fn overlap(&self, other: &Self) -> Option<String> {
        let method = match (self.covers_method(other), other.covers_method(self)) {
            (true, _) => other.method.as_deref().unwrap_or("GET"),
            (false, true) => self.method.as_deref().unwrap_or("GET"),
            (false, false) => return None,
        };

        let left = &self.segments;
        let right = &other.segments;
        let reaches =
            |route: &Self, length: usize| route.ends_in_wildcard || route.segments.len() == length;
        let length = left.len().max(right.len());
        if !reaches(self, length) || !reaches(other, length) {
            return None;
        }

        let mut request = format!("{method} ");
        for index in 0..length {
            let any = PathSegment::Any(String::new());
            let segment =
                left.get(index).unwrap_or(&any).overlap(right.get(index).unwrap_or(&any))?;
            request.push('/');
            request.push_str(&String::from_utf8_lossy(&segment));
        }
        if length == 0 {
            request.push('/');
        }
        Some(request)
    }
}

fn check_pattern(pattern: &str) -> Result<(), TextProblem> {
    check_no_foreign_syntax(pattern)?;

    if pattern != "*" && !pattern.starts_with('/') {
        let after_host = pattern.split_once("://").and_then(|(_, rest)| rest.split_once('/'));
        let help = match after_host {
            Some((_, path)) => format!("write only the path: `/{path}`"),
            None => "a pattern is `*` or begins with `/`, as in `POST /v1/images`".to_owned(),
        };
        return Err(TextProblem::new(format!("`{pattern}` is not a path pattern")).with_help(help));
    }

    if let Some(intended) = with_colons(pattern).filter(|_| !has_only_parameter_brackets(pattern)) {
        return Err(TextProblem::new(format!("`{pattern}` matches no request"))
            .with_help(format!("a path parameter is written as `:name`: `{intended}`")));
    }
    check_normalized(pattern)
}

pub(super) fn check_trimmed(text: &str) -> Result<(), TextProblem> {
    let intended = text.trim();
    if intended == text {
        return Ok(());
    }
    Err(TextProblem::new(format!("`{text}` begins or ends with a space"))
        .with_help(format!("write `{intended}`")))
}

/// Accepts standard methods, and upper-case extension methods that do not look like typos.
pub(super) fn check_method(method: &str) -> Result<(), TextProblem> {
    if METHODS.contains(&method) {
        return Ok(());
    }

    let problem = TextProblem::new(format!("`{method}` is not a method"));
    if matches!(method, "~" | "~*" | "^~" | "=") {
        let help =
            "write `/a` for one path, `/a/*` for all below it, or `{ path = { regex = '…' } }`";
        return Err(problem.with_help(help));
    }
    if matches!(method, "*" | "ANY" | "ALL") {
        return Err(problem.with_help("omit the method to match all methods"));
    }

    let is_upper_case = method.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'-');
    if method.is_empty() || !is_upper_case {
        let is_word = !method.is_empty() && method.bytes().all(|byte| byte.is_ascii_alphabetic());
        let help = if is_word {
            format!("methods are upper case: `{}`", method.to_ascii_uppercase())
        } else {
            "a route is one method and one path, or a path for all methods".to_owned()
        };
        return Err(problem.with_help(help));
    }

    did_you_mean(method, METHODS).map_or(Ok(()), |help| Err(problem.with_help(help)))
}

/// Checks a value of `path` in a condition, which supports `*` but no parameters.
pub(super) fn check_path(text: &str) -> Result<(), TextProblem> {
    check_no_foreign_syntax(text)?;
    let route = with_colons(text).or_else(|| text.contains("/:").then(|| text.to_owned()));
    if let Some(route) = route {
        return Err(TextProblem::new(format!(
            "`{text}` matches no path, since `path` supports only `*` and no parameters"
        ))
        .with_help(format!("write `route = \"{route}\"`")));
    }
    check_normalized(text)
}

/// Rejects a pattern that normalization would change, because no request could match it.
fn check_normalized(pattern: &str) -> Result<(), TextProblem> {
    // A leading `*` may match the initial slash.
    let added = if pattern.starts_with('*') { "/" } else { "" };
    let whole = format!("{added}{pattern}");
    let mut scratch = Vec::new();
    let mut normal = String::from_utf8_lossy(normalize(whole.as_bytes(), &mut scratch));
    if pattern.contains('{') {
        normal = normal.replace("%7B", "{").replace("%7D", "}").into();
    }
    if normal == whole {
        return Ok(());
    }

    let normal = &normal[added.len()..];
    let hint = if pattern.contains('?') && pattern.contains('=') {
        "; for the query, declare `attribute.NAME = { query = \"…\" }`".to_owned()
    } else if pattern.ends_with('/') {
        format!(", and `{normal}/*` matches the paths below it")
    } else if !whole.starts_with('/') && pattern.contains('.') {
        ", but a path has no host: to match the host, declare `attribute.NAME = { host = true }`"
            .to_owned()
    } else {
        String::new()
    };
    Err(TextProblem::new(format!(
        "`{pattern}` matches no request, since paths are normalized before matching"
    ))
    .with_help(format!("the normalized path is `{normal}`{hint}")))
}

/// Returns whether all brackets in `pattern` are valid `{name}` parameters.
fn has_only_parameter_brackets(pattern: &str) -> bool {
    let mut with_braces = pattern.split('/').filter(|segment| segment.contains(['{', '}']));
    !pattern.contains(['<', '['])
        && with_braces.all(|segment| SegmentTemplate::parse(segment).is_some())
}

/// Rejects alternatives, optional parts and regular expressions.
fn check_no_foreign_syntax(pattern: &str) -> Result<(), TextProblem> {
    if let Some(forms) = expand_pattern(pattern) {
        let hint = if forms.len() == 1 && pattern.contains("(.:") {
            "; the parameter then includes the suffix, so if `per` has the parameter, write a \
             table of routes with both `{id}` and `{id}.{format}`"
        } else {
            ""
        };
        return Err(TextProblem::new(format!("`{pattern}` matches no request"))
            .with_help(format!("list each form: {forms:?}{hint}")));
    }

    // Other routers allow regular expressions inside parameters. `with_colons` handles that case.
    if pattern.contains(['{', '<']) {
        return Ok(());
    }
    if !["^", "|", "\\d", "\\w", "\\.", "]+", "]*"].iter().any(|part| pattern.contains(part)) {
        return Ok(());
    }
    let regex = as_regex(pattern);
    Err(TextProblem::new(format!("`{pattern}` matches no request")).with_help(format!(
        "for a regular expression, write `{{ path = {{ regex = '^{regex}$' }} }}`"
    )))
}

/// Rewrites `{id}`, `<int:id>` and `[id]` as `:id`, and a catch-all parameter as `*`. Returns
/// `None` if `pattern` has no brackets.
fn with_colons(pattern: &str) -> Option<String> {
    if !pattern.contains(OPENING_BRACKETS) {
        return None;
    }
    Some(pattern.split('/').map(segment_with_colon).collect::<Vec<_>>().join("/"))
}

fn segment_with_colon(segment: &str) -> String {
    let Some(at) = segment.find(OPENING_BRACKETS) else { return segment.to_owned() };
    let (opens, inner) = segment[at..].split_at(1);
    let inner = inner.split(['}', '>', ']']).next().unwrap_or_default();

    let mut parts = inner.split(':');
    let name = if opens == "<" { parts.next_back() } else { parts.next() };
    let name = name.unwrap_or_default().replace('-', "_");
    if is_parameter_name(&name) { format!(":{name}") } else { "*".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_errors_say_what_is_wrong() {
        for (text, message) in [
            ("get /x", "`get` is not a method"),
            ("GET x", "`x` is not a path pattern"),
            ("/a/*/b", "`*` is only allowed at the end of a pattern"),
            ("/a/.*", "`.*` is a regular expression"),
            ("/a/b*", "`*` is not allowed within the segment `b*`"),
            ("/a/:", "`:` needs a name of letters, digits and `_`"),
            ("/a//b", "`/a//b` matches no request, since paths are normalized before matching"),
            ("/a/b/", "`/a/b/` matches no request, since paths are normalized before matching"),
        ] {
            assert_eq!(Route::parse(text).unwrap_err().message, message);
        }
    }

    /// Regression: these routes loaded without complaint and matched nothing, so the limits for
    /// them never counted.
    #[test]
    fn a_route_that_can_never_match_is_refused_with_the_right_one() {
        for (text, help) in [
            ("GET /users/${id}", "`/users/:id`"),
            ("/users/<int:id>/posts", "`/users/:id/posts`"),
            ("/users/[user-id]", "`/users/:user_id`"),
            ("/users/{id:[0-9]+}", "`/users/:id`"),
            ("/files/:name.json", "`{name}.json`"),
            ("/files/{path...}", "`/files/*`"),
            ("/files/[...path]", "`/files/*`"),
            ("/users/*/posts", "`:name`"),
            ("/files/*.png", "`{ path = \"/files/*.png\" }`"),
            ("GET /users ", "`GET /users`"),
            ("login ", "`login`"),
            ("/users?id=1", "`/users`"),
            ("/users;v=1", "`/users`"),
            ("/café", "`/caf%C3%A9`"),
            ("https://host/users", "`/users`"),
            ("ANY /users", "omit the method"),
            ("* /users", "omit the method"),
            ("PSOT /users", "`POST`"),
            ("GET,POST /users", "one method"),
        ] {
            let help_found = Route::parse(text).unwrap_err().help.unwrap();
            assert!(help_found.contains(help), "{text}: {help_found}");
        }
    }

    #[test]
    fn registered_methods_are_not_taken_for_mistyped_ones() {
        let methods = "ACL BAN BASELINE-CONTROL BIND CHECKIN CHECKOUT CONNECT COPY DELETE GET LABEL \
                       LINK LOCK M-SEARCH MERGE MKACTIVITY MKCALENDAR MKCOL MKREDIRECTREF \
                       MKWORKSPACE MOVE NOTIFY OPTIONS ORDERPATCH PATCH POST PRI PROPFIND PROPPATCH \
                       PURGE PUT QUERY REBIND REPORT SEARCH SUBSCRIBE TRACE UNBIND UNCHECKOUT UNLINK \
                       UNLOCK UNSUBSCRIBE UPDATE UPDATEREDIRECTREF VERSION-CONTROL";
        for method in methods.split_whitespace() {
            assert_eq!(check_method(method), Ok(()), "{method}");
        }
    }
}
