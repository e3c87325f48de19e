//! `tollkeeper policy diff`: prints the differences between two policies.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgMatches, Command};

use crate::cli::http::AdminClient;
use crate::policy::{self, ErrorCode};

use super::output::{print, print_load_warning};
use super::preview::Preview;
use super::stored::{RUNNING, as_selector, load_argument, load_stored};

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

    let mut preview = Preview::new(&old, &new);
    if second.is_none() || as_selector(first) == Some(RUNNING) {
        preview = preview.with_deletions(node, false);
        preview.deletions.retain_changed(&preview.changes);
    }
    let warnings = new.warnings().iter();
    warnings
        .filter(|warning| warning.code == ErrorCode::UnknownAttribute)
        .for_each(print_load_warning);
    preview.warn_of_renames();
    print(&if node.json {
        preview.changes_as_json().iter().map(|change| format!("{change}\n")).collect()
    } else {
        policy::render_changes(&preview.changes) + &preview.deletions.text(&preview.changes)
    });
    ExitCode::SUCCESS
}

/// Parses `policy diff` of two files without reading environment variables. Returns `None` for any
/// other command line.
///
/// Comparing files needs no server, so an invalid `TOLLKEEPER_ADMIN` or the like must not fail it.
pub(in crate::cli) fn parse_diff_of_files(
    cli: Command,
    arguments: &[OsString],
) -> Option<ArgMatches> {
    let cli = cli.mut_subcommand("policy", |policy| {
        policy.mut_subcommand("diff", |diff| diff.mut_args(|flag| flag.env(None)))
    });
    let matches = cli.try_get_matches_from(arguments).ok()?;
    let diff = matches.subcommand_matches("policy")?.subcommand_matches("diff")?;
    let is_file = |id| diff.get_one::<PathBuf>(id).is_some_and(|path| as_selector(path).is_none());
    (is_file("old") && is_file("new")).then_some(matches)
}
