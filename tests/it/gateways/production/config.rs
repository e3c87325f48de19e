//! Extends an example with the production-like settings in `tests/fixtures/gateways`.
//!
//! A fixture is a list of sections. A section starts with the line `#before TEXT` or
//! `#replace TEXT`, where the example must contain TEXT. Words in capitals are placeholders.

use std::net::SocketAddr;

use tollkeeper_testkit::Directory;

use crate::gateways::front::{PATIENT, files};
use crate::gateways::{Gateway, ROOT, ingress};

const SITE_FILES: [(&str, &str); 5] = [
    ("site/index.html", "home"),
    ("site/file.txt", "file"),
    ("50x.html", "sorry"),
    ("404.html", "not here"),
    (
        "page.html",
        r#"<!--# include virtual="/site/file.txt" --> <!--# include virtual="/site/file.txt" -->"#,
    ),
];

pub(super) struct Addresses {
    pub(super) application: SocketAddr,
    pub(super) grpc: SocketAddr,
    /// For nginx's HTTP/2 listener.
    pub(super) http2: SocketAddr,
    /// Nothing listens here.
    pub(super) closed: SocketAddr,
}

/// Writes the static files into `directory`, and returns the replacements for the example's text.
pub(super) fn changes(
    gateway: &Gateway,
    fixture: &str,
    directory: &Directory,
    addresses: &Addresses,
) -> Vec<(String, String)> {
    std::fs::create_dir_all(directory.0.join("site")).unwrap();
    for (name, text) in SITE_FILES {
        directory.write(name, text);
    }

    let path = format!("{ROOT}/tests/fixtures/gateways/{fixture}");
    let mut text = std::fs::read_to_string(path).unwrap();
    for (word, value) in lua_directives(gateway) {
        text = text.replace(word, &value);
    }
    let text = text
        .replace("APP_PORT", &addresses.application.port().to_string())
        .replace("GRPC_PORT", &addresses.grpc.port().to_string())
        .replace("HTTP2_PORT", &addresses.http2.port().to_string())
        .replace("CLOSED_PORT", &addresses.closed.port().to_string())
        .replace("FILES", directory.0.to_str().unwrap());

    let example: String = files(gateway).into_values().collect();
    let mut changes: Vec<(String, String)> = Vec::new();
    let mut kept = Vec::new();
    for line in text.split_inclusive('\n') {
        match line.trim_end().split_once(' ') {
            Some((command @ ("#before" | "#replace"), old)) => {
                assert!(example.contains(old), "{} lacks `{old}`", gateway.directory);
                changes.push((old.to_owned(), String::new()));
                kept.push(if command == "#before" { old } else { "" });
            }
            _ => changes.last_mut().into_iter().for_each(|(_, new)| new.push_str(line)),
        }
    }
    let trimmed = changes.into_iter().zip(kept);
    let added = trimmed.map(|((old, new), kept)| (old, format!("{}{kept}", indented(&new, kept))));
    added.chain(PATIENT.map(|(old, new)| (old.to_owned(), new.to_owned()))).collect()
}

/// Removes the first line's indentation, which the example already has. If the example's text
/// follows, that text gets the same indentation.
fn indented(lines: &str, following: &str) -> String {
    let text = lines.trim_start();
    let indent = &lines[..lines.len() - text.len()];
    if following.is_empty() { text.trim_end().to_owned() } else { format!("{text}{indent}") }
}

/// The placeholders for what the Lua examples need in a location. `NOT_LIMITED` comes before
/// `LIMITED`, which is a part of it.
fn lua_directives(gateway: &Gateway) -> Vec<(&'static str, String)> {
    match gateway.directory {
        "nginx-lua" => vec![
            ("NOT_LIMITED", "access_by_lua_block { return }".to_owned()),
            ("LIMITED", String::new()),
            ("ERROR_PAGE", "access_by_lua_block { return }".to_owned()),
        ],
        "ingress-nginx" => vec![
            ("NOT_LIMITED", ingress::handlers("unlisted")),
            ("LIMITED", ingress::handlers("media")),
            ("ERROR_PAGE", "log_by_lua_block { require('monitor').call() }".to_owned()),
        ],
        _ => Vec::new(),
    }
}
