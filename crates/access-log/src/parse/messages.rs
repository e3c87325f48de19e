//! Recognizes the errors and notices that servers mix into access logs.
//!
//! These lines are harmless and are not reported as lost requests, so the patterns are deliberately
//! narrow: an unknown line must not match.

use memchr::memmem;

use crate::input::prefix::prefix_splits;

const COMPARED_BYTES_MAX: usize = 200;

/// The starts of error messages, which may quote a request. See [`matches_pattern`] for the syntax.
const ERROR_PATTERNS: &[&str] = &[
    // nginx
    "9999/99/99 99:99:99 [*] 9*#9",
    // Apache
    "[* 99:99:99* 9999] [*] [pid 9",
    "[* 99:99:99* 9999] [*] [client ",
    // Caddy
    "http.log.error",
    "http.handlers.",
    "admin.api\t",
    "{*\"logger\":\"http.log.error",
    "{*\"logger\":\"http.handlers.",
    "{*\"logger\":\"admin.api",
];

/// The starts of other messages. These do not apply to a line that contains an HTTP method.
const NOTICE_PATTERNS: &[&str] = &[
    // nginx and its container images
    "nginx: [*] ",
    "/docker-entrypoint.sh: ",
    "99-*.sh: ",
    "dockergen.9",
    "forego ",
    "Info: running nginx-proxy",
    "Setting up DH Parameters",
    // APISIX
    "/usr/local/openresty*/apisix.lua ",
    // ingress-nginx
    "----------------",
    "NGINX Ingress controller",
    "Release: *v9",
    "Build:    ",
    "Repository: *ingress-nginx",
    "nginx version: ",
    "I9999 99:99:99.",
    "W9999 99:99:99.",
    "E9999 99:99:99.",
    // Apache
    "[* 99:99:99* 9999] [*] ",
    "AH99999: ",
    // Envoy
    "[9999-99-99 99:99:99.999][9*][",
    // Istio and Caddy
    "debug\t",
    "info\t",
    "warn*\t",
    "error\t",
    "DEBUG\t",
    "INFO\t",
    "WARN\t",
    "ERROR\t",
    // Traefik
    "time=\"9*\" level=* msg=",
    "9999-99-99T* DBG ",
    "9999-99-99T* INF ",
    "9999-99-99T* WRN ",
    "9999-99-99T* ERR ",
    // HAProxy
    "[NOTICE] *(9*) : ",
    "[WARNING] *(9*) : ",
    "[ALERT] *(9*) : ",
    "Proxy * started.",
    "Proxy * stopped",
    "Server */* is ",
    "backend * has no server available",
    "[99/*/9999:99:99:99.999] */*: ",
    // gunicorn
    "[9999-99-99 99:99:99 *] [9*] [",
    // Docker Compose and journalctl
    "Attaching to ",
    "exited with code 9",
    "-- Logs begin at ",
    "-- Boot ",
    "Started *.service",
    "Starting *.service",
];

pub(crate) const METHODS: [&str; 7] = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS"];

pub(super) fn is_message(line: &[u8]) -> bool {
    let looks_like_notice = has_level_and_text(line) || matches_any_pattern(line, NOTICE_PATTERNS);
    let is_notice = looks_like_notice && !METHODS.iter().any(|method| contains(line, method));
    is_notice || matches_any_pattern(line, ERROR_PATTERNS)
}

/// Returns whether `line` has the level and message keys of a JSON logger.
pub(super) fn has_level_and_text(line: &[u8]) -> bool {
    contains(line, "\"level\"") && (contains(line, "\"msg\"") || contains(line, "\"message\""))
}

fn contains(line: &[u8], text: &str) -> bool {
    memmem::find(line, text.as_bytes()).is_some()
}

fn matches_any_pattern(line: &[u8], patterns: &[&str]) -> bool {
    prefix_splits(line).any(|prefix_split| {
        let start = &prefix_split.rest[..prefix_split.rest.len().min(COMPARED_BYTES_MAX)];
        patterns.iter().any(|pattern| matches_pattern(start, pattern.as_bytes()))
    })
}

/// Returns whether `text` starts with `pattern`, in which `9` matches any digit and `*` matches the
/// shortest possible text. `pattern` must start with something other than `*`.
fn matches_pattern(mut text: &[u8], pattern: &[u8]) -> bool {
    if !matches_piece(text, &pattern[..1]) {
        return false;
    }

    for (index, piece) in pattern.split(|byte| *byte == b'*').enumerate() {
        let skipped_max = if index == 0 { 0 } else { text.len() };
        match (0..=skipped_max).find(|skipped| matches_piece(&text[*skipped..], piece)) {
            Some(skipped) => text = &text[skipped + piece.len()..],
            None => return false,
        }
    }
    true
}

fn matches_piece(text: &[u8], piece: &[u8]) -> bool {
    let mut pairs = piece.iter().zip(text);
    text.len() >= piece.len()
        && pairs.all(|(expected, found)| {
            expected == found || (*expected == b'9' && found.is_ascii_digit())
        })
}
