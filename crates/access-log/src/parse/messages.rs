//! Recognizes the errors and notices that servers write between their requests. They do not count
//! against a log, so the shapes are narrow: an unknown line must not pass for one.

use memchr::memmem;

use crate::input::prefix::cuts;

/// Only so many bytes at the start of a message are compared.
const COMPARED_BYTES_MAX: usize = 200;

/// How messages begin that may quote a request. `9` stands for a digit, and `*` for any text.
const ERRORS: &[&str] = &[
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

/// How other messages begin. A line that names a method is none of them.
const NOTICES: &[&str] = &[
    // nginx, and its images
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
    // Compose and journalctl
    "Attaching to ",
    "exited with code 9",
    "-- Logs begin at ",
    "-- Boot ",
    "Started *.service",
    "Starting *.service",
];

pub(crate) const METHODS: [&str; 7] = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS"];

/// Whether a line that is no request is a message of a server.
pub(super) fn is_message(line: &[u8]) -> bool {
    let looks_like_notice = has_level_and_text(line) || has_shape(line, NOTICES);
    let is_notice = looks_like_notice && !METHODS.iter().any(|method| contains(line, method));
    is_notice || has_shape(line, ERRORS)
}

/// Whether a line of JSON has the two fields that logging libraries give each message.
pub(super) fn has_level_and_text(line: &[u8]) -> bool {
    contains(line, "\"level\"") && (contains(line, "\"msg\"") || contains(line, "\"message\""))
}

fn contains(line: &[u8], text: &str) -> bool {
    memmem::find(line, text.as_bytes()).is_some()
}

fn has_shape(line: &[u8], shapes: &[&str]) -> bool {
    cuts(line).any(|cut| {
        let start = &cut.rest[..cut.rest.len().min(COMPARED_BYTES_MAX)];
        shapes.iter().any(|shape| begins_like(start, shape.as_bytes()))
    })
}

/// Whether a text begins with a shape. Each piece after a `*` is taken where it first fits.
fn begins_like(mut text: &[u8], shape: &[u8]) -> bool {
    if !begins_with(text, &shape[..1]) {
        return false;
    }

    for (index, piece) in shape.split(|byte| *byte == b'*').enumerate() {
        let skipped_max = if index == 0 { 0 } else { text.len() };
        match (0..=skipped_max).find(|skipped| begins_with(&text[*skipped..], piece)) {
            Some(skipped) => text = &text[skipped + piece.len()..],
            None => return false,
        }
    }
    true
}

/// The same for a piece without `*`.
fn begins_with(text: &[u8], piece: &[u8]) -> bool {
    let mut pairs = piece.iter().zip(text);
    text.len() >= piece.len()
        && pairs
            .all(|(wanted, found)| wanted == found || (*wanted == b'9' && found.is_ascii_digit()))
}
