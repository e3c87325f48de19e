//! Checks the released names that no scenario can trigger exhaustively: the targets and fields of
//! log events, and enumerations such as alarm kinds, error codes and gap causes.
//!
//! Each release since 0.5.0 has two lists in `tests/fixtures/releases/COMMIT`: `log-events.txt` and
//! `enumerations.txt`. To record them, run this on the release's commit, and then add the commit to
//! [`RELEASES`]:
//!
//! ```text
//! NAMES_RECORD=COMMIT cargo test --workspace --test released_names -- released
//! ```
//!
//! `NAMES_SOURCE=DIR` reads the source from another directory, such as the output of `git archive`.
//! The variable does not affect enumerations that come from the compiled crates.

mod enumerations;
mod log_events;
mod modules;
mod tokens;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use modules::Module;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

const RELEASES: [&str; 2] = ["c0dd18d", "99ff5d5b"];

/// The modules of all shipped crates, without test code.
static PRODUCT: LazyLock<Vec<Module>> = LazyLock::new(|| {
    let root = std::env::var("NAMES_SOURCE").unwrap_or_else(|_| ROOT.to_owned());
    modules::load_workspace(Path::new(&root))
});

fn list_path(release: &str, list: &str) -> PathBuf {
    [ROOT, "tests/fixtures/releases", release, list].iter().collect()
}

/// Returns the lines of a release's list, without comments.
fn read_list(release: &str, list: &str) -> Vec<String> {
    let text = fs::read_to_string(list_path(release, list)).unwrap();
    text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

/// Writes the list of the release in `NAMES_RECORD`, if that variable is set.
fn record_if_requested(list: &str, format: &str, lines: impl Iterator<Item = String>) {
    let Ok(release) = std::env::var("NAMES_RECORD") else { return };
    let header = format!("# Recorded from {release} by tests/released_names.\n# {format}\n");
    let text = lines.fold(header, |text, line| text + &line + "\n");
    fs::write(list_path(&release, list), text).unwrap();
}
