//! `tollkeeper policy diff`: prints the differences between two policies.

use std::path::Path;
use std::process::ExitCode;

use serde_json::{Value, json};

use crate::cli::EXIT_FAILED;
use crate::cli::legacy::with_diff_fields;
use crate::policy::{self, ChangeKind, CounterEffect};

use super::loading::load;
use super::print;

pub(super) fn run(old: &Path, new: &Path, json: bool) -> ExitCode {
    let (old, new) = match (load(old), load(new)) {
        (Ok(old), Ok(new)) => (old, new),
        (old, new) => {
            for error in [old.err(), new.err()].into_iter().flatten() {
                error.print();
            }
            return ExitCode::from(EXIT_FAILED);
        }
    };

    let changes = policy::diff(&old, &new);
    let as_json = |change| with_diff_fields(change_as_json(change), change, &old, &new);
    print(&if json {
        changes.iter().map(|change| format!("{}\n", as_json(change))).collect()
    } else {
        policy::render_changes(&changes)
    });
    ExitCode::SUCCESS
}

fn change_as_json(change: &policy::Change) -> Value {
    let policy::Change { api, section, name, kind, details, counters } = change;
    let kind = match kind {
        ChangeKind::Added => "added",
        ChangeKind::Removed => "removed",
        ChangeKind::Changed => "changed",
    };
    let (counters, windows) = match counters {
        None => (None, &[][..]),
        Some(CounterEffect::Kept) => (Some("kept"), &[][..]),
        Some(CounterEffect::Reset(_)) => (Some("new"), &[][..]),
        Some(CounterEffect::PartlyReset(windows)) => (Some("partly new"), windows.as_slice()),
        Some(CounterEffect::Removed) => (Some("gone"), &[][..]),
    };

    json!({
        "api": api, "what": section, "name": name, "change": kind, "details": details,
        "counters": counters, "new_windows": windows,
    })
}
