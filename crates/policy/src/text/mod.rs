//! Parses policy files.
//!
//! Policies are written by hand, so one load should report every mistake, with its location and a
//! suggested fix. Parsing therefore has two steps. `tree` converts the TOML into values that keep
//! their source spans. The `read_*` functions then convert that tree into a `Document`, which
//! `compile` turns into a policy.
//!
//! A `read_*` function records each problem in `Errors`, returns `None` or a default, and lets
//! parsing continue. A document may therefore be incomplete if any error was recorded.
//!
//! `value_tree` is not a parsing step. It represents settings that depend on the request, such as a
//! quota per tier.

pub(crate) mod amount;
pub(crate) mod api;
pub(crate) mod attribute;
pub(crate) mod attribute_value;
pub(crate) mod code;
pub(crate) mod comparison;
pub(crate) mod document;
mod envoy;
pub(crate) mod error;
pub(crate) mod field;
mod free_clears;
pub(crate) mod keywords;
pub(crate) mod limit;
mod limit_hints;
pub(crate) mod lookalikes;
pub(crate) mod matching;
pub(crate) mod plain_networks;
mod prepaid;
pub(crate) mod presets;
pub(crate) mod printable;
pub(crate) mod quota;
mod reply;
pub(crate) mod route;
pub(crate) mod scale;
mod split;
mod sum;
pub(crate) mod table_reader;
mod tables;
mod test_case;
pub(crate) mod tree;
pub(crate) mod value_tree;
pub(crate) mod warnings;
pub(crate) mod width;

use code::ErrorCode;
use document::Document;
use error::{Errors, Span};
use table_reader::{Hints, TableReader, read_entries, read_integer};
use tree::TomlValue;

/// Parses one policy file. `source` is the file's index among the policy's sources.
pub(crate) fn parse(source: usize, text: &str, errors: &mut Errors) -> Document {
    let mut document = Document::default();
    let Some(root) = tree::read(source, text, errors) else { return document };
    // The default help for an unknown top-level key. No key has its own help in `words`.
    let fallback = Some("settings belong to an API, as in `[api.shop.limit]`");
    let mut table_reader = TableReader::with_hints(&root, Hints { words: &[], fallback });

    let top = Span::new(source, 0..0);
    // `lookup` marks a key as known, and `finish` reports all other keys.
    match table_reader.lookup("schema") {
        None => errors.push_with_help(
            ErrorCode::Schema,
            top,
            "`schema` is missing",
            "begin the policy with `schema = 1`",
        ),
        Some(entry) => {
            // The only schema version is 1, so it is both the minimum and the maximum.
            read_integer(&entry.node, 1, 1, errors);
        }
    }

    if let Some(entry) = table_reader.lookup("api") {
        for entry in read_entries(&entry.node, errors) {
            document.apis.extend(api::read_api(entry, errors));
        }
    }

    if let Some(entry) = table_reader.lookup("test") {
        match &entry.node.value {
            TomlValue::List(list) => {
                document
                    .tests
                    .extend(list.iter().filter_map(|node| test_case::read_test(node, errors)));
            }
            other => {
                let message = format!("expected a list of tests, but found {}", other.kind());
                let help = "each test begins with `[[test]]`";
                errors.push_with_help(ErrorCode::Type, entry.key.span, message, help);
            }
        }
    }

    table_reader.finish(errors);
    document
}
