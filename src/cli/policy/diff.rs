//! `tollkeeper policy diff`: prints the differences between two policies.

use std::path::Path;
use std::process::ExitCode;

use crate::cli::http::AdminClient;
use crate::policy::{self, ErrorCode};

use super::output::{print, print_load_warning};
use super::preview::Preview;
use super::stored::{RUNNING, load_argument, load_stored};

/// Compares `first` with `second`, or else the running policy with `first`.
pub(super) fn run(first: &Path, second: Option<&Path>, node: &AdminClient) -> ExitCode {
    let loaded = match second {
        Some(second) => [load_argument(first, node), load_argument(second, node)],
        None => [load_stored(RUNNING, node), load_argument(first, node)],
    };
    let (old, new) = match loaded {
        [Ok(old), Ok(new)] => (old, new),
        [Err(code), _] | [_, Err(code)] => return code,
    };

    let preview = Preview::new(&old, &new);
    let warnings = new.warnings().iter();
    warnings
        .filter(|warning| warning.code == ErrorCode::UnknownAttribute)
        .for_each(print_load_warning);
    preview.warn_of_renames();
    print(&if node.json {
        preview.changes_as_json().iter().map(|change| format!("{change}\n")).collect()
    } else {
        policy::render_changes(&preview.changes)
    });
    ExitCode::SUCCESS
}
