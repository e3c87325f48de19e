//! Formats the result of an import as text or JSON.
//!
//! The output keeps its released names: "kept" for `KeyTally::skipped_existing`, and "gaps" for
//! `KeyTally::unscanned`.

use serde_json::json;

use crate::cli::text::pluralize;
use crate::redis_import::{CopyMode, KeyTally};

/// Returns the counts, as in `copied 7 keys · 2 kept`, and a line for each failed key.
pub(super) fn text(tally: &KeyTally, mode: CopyMode) -> String {
    let failures = tally.failures();
    let verb = match mode {
        CopyMode::Write => "copied",
        CopyMode::DryRun => "would copy",
    };
    let mut text = format!("{verb} {}", pluralize(tally.copied, "key"));

    let optional_counts = [
        (tally.replaced, "replaced"),
        (tally.skipped_existing, "kept"),
        (tally.not_found, "expired during the import"),
        (failures.len() as u64, "not copied"),
    ];
    for (keys, label) in optional_counts.into_iter().filter(|(keys, _)| *keys > 0) {
        text.push_str(&format!(" · {keys} {label}"));
    }

    for failure in failures {
        text.push_str(&format!("\n  {failure}"));
    }
    text
}

pub(super) fn json(tally: &KeyTally, mode: CopyMode) -> String {
    let failures = tally.failures();
    let other_databases = tally.other_databases().into_iter();
    let other_databases: Vec<_> =
        other_databases.map(|(number, keys)| json!({ "database": number, "keys": keys })).collect();

    let object = json!({
        "dry_run": mode == CopyMode::DryRun,
        "copied": tally.copied,
        "replaced": tally.replaced,
        "kept": tally.skipped_existing,
        "gone": tally.not_found,
        "failed": failures.len(),
        "failures": failures,
        "found": tally.found(),
        "complete": tally.is_complete(),
        "gaps": tally.unscanned,
        "servers": tally.servers.keys().collect::<Vec<_>>(),
        "other_databases": other_databases,
    });
    object.to_string()
}

/// Returns a line for each part of the source that was not scanned.
pub(super) fn warnings(tally: &KeyTally) -> Vec<String> {
    let mut lines = Vec::new();
    for (number, keys) in tally.other_databases() {
        let keys = pluralize(keys, "key");
        lines.push(format!("warning: the address excludes database {number}, which has {keys}"));
    }
    for reason in &tally.unscanned {
        lines.push(format!("incomplete: {reason}"));
    }
    lines
}
