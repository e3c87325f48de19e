//! Reads the policies that a server stores, and prints `tollkeeper policy history`.
//!
//! A *selector* names a stored policy: `running`, a sequence number, or the start of a version.

use std::path::Path;
use std::process::ExitCode;

use crate::admin::bodies::{
    PolicyFile, PolicyFiles, PolicyHistoryEntry, PolicyHistoryReport, WatchStatus,
};
use crate::admin::humanize::printable_label;
use crate::cli::fail;
use crate::cli::http::{AdminClient, AdminResult};
use crate::cli::text::{or_dash, table};
use crate::policy::{Policy, Source};

use super::loading::{PolicyError, compile, load};
use super::output::print_warning;

pub(super) const RUNNING: &str = "running";

/// The start of a rollback's origin, by which later commands recognize one.
pub(super) const ROLLBACK_ORIGIN: &str = "rollback to policy";

/// The shortest prefix that selects a version.
const VERSION_DIGITS_MIN: usize = 6;

pub(super) fn read_history(node: &AdminClient) -> AdminResult<PolicyHistoryReport> {
    node.get("/v1/policy/history")
}

pub(super) fn print_history(node: &AdminClient) -> ExitCode {
    node.show(read_history(node), |PolicyHistoryReport { policies, .. }| {
        let has_watches = policies.iter().any(|entry| entry.watch.is_some());
        let watch_title = if has_watches { "WATCH" } else { "" };
        let titles = ["NUMBER", "VERSION", "APPLIED", "AUTHOR", "ORIGIN", watch_title];
        let mut rows = vec![titles.map(String::from)];
        for (position, entry) in policies.into_iter().enumerate() {
            let PolicyHistoryEntry { sequence, version, author, applied_at, origin, watch } = entry;
            let number = format!("{sequence}{}", if position == 0 { " (running)" } else { "" });
            let author = or_dash(author.as_deref().map(printable_label));
            let watch = watch.map_or("", WatchStatus::name).replace('_', " ");
            rows.push([
                number,
                version,
                or_dash(applied_at),
                author,
                printable_label(&origin),
                watch,
            ]);
        }
        table(&rows, &[])
    })
}

/// Describes an entry, as in `policy 3, applied by ada at 2027-01-02T14:03:00Z`.
pub(super) fn entry_text(entry: &PolicyHistoryEntry) -> String {
    let author = entry.author.as_deref().map(printable_label);
    let by = author.map_or(String::new(), |author| format!(" by {author}"));
    let applied = entry.applied_at.as_ref().map(|time| format!(", applied{by} at {time}"));
    format!("policy {}{}", entry.sequence, applied.unwrap_or_default())
}

/// Warns if the policy with `version` was rolled back the last time that it was in force.
pub(super) fn warn_if_rolled_back(history: &[PolicyHistoryEntry], version: &str) {
    let position = history.iter().position(|entry| entry.version == version);
    let Some([successor, entry]) = position.and_then(|position| history[..=position].last_chunk())
    else {
        return;
    };
    let how = if entry.watch == Some(WatchStatus::RolledBack) {
        "its watch rolled back"
    } else if successor.origin.starts_with(ROLLBACK_ORIGIN) {
        "was rolled back"
    } else {
        return;
    };
    print_warning(&format!(
        "this is the text of policy {}, which {how} ({})",
        entry.sequence,
        entry_text(successor)
    ));
}

/// Returns whether `selector` is the number of `entry`, or the start of its version.
pub(super) fn is_named(entry: &PolicyHistoryEntry, selector: &str) -> bool {
    selector.parse() == Ok(entry.sequence)
        || selector.len() >= VERSION_DIGITS_MIN && entry.version.starts_with(selector)
}

/// Returns the newest entry that `selector` names, or prints an error.
pub(super) fn select<'h>(
    history: &'h PolicyHistoryReport,
    selector: &str,
) -> Result<&'h PolicyHistoryEntry, ExitCode> {
    let mut entries = history.policies.iter();
    let by_number = entries.clone().find(|entry| selector.parse() == Ok(entry.sequence));
    let by_version = || {
        let is_prefix = |entry: &&PolicyHistoryEntry| entry.version.starts_with(selector);
        entries.find(is_prefix).filter(|_| selector.len() >= VERSION_DIGITS_MIN)
    };
    by_number.or_else(by_version).ok_or_else(|| {
        fail(&format!(
            "the history has no policy `{selector}`; `tollkeeper policy history` lists the numbers \
             and versions"
        ))
    })
}

/// Returns the files of the stored policy `sequence`, or else of the running policy.
pub(super) fn read_files(
    node: &AdminClient,
    sequence: Option<u64>,
) -> Result<Vec<PolicyFile>, ExitCode> {
    let query = sequence.map_or(String::new(), |sequence| format!("?sequence={sequence}"));
    let answer = node.get::<PolicyFiles>(&format!("/v1/policy{query}"));
    Ok(answer.map_err(|error| error.print(node))?.0.files)
}

pub(super) fn compile_files(files: &[PolicyFile]) -> Result<Policy, PolicyError> {
    let sources = files.iter().map(|PolicyFile { name, text }| Source { name, text });
    compile(&sources.collect::<Vec<_>>())
}

/// Compiles the stored policy that `selector` names. On failure, the error has been printed.
pub(super) fn load_stored(selector: &str, node: &AdminClient) -> Result<Policy, ExitCode> {
    let mut sequence = None;
    if selector != RUNNING {
        let history = read_history(node).map_err(|error| error.print(node))?.0;
        sequence = Some(select(&history, selector)?.sequence);
    }
    compile_files(&read_files(node, sequence)?).map_err(|error| error.print())
}

/// Compiles the file or directory `argument`. If there is none and the argument is a selector,
/// compiles that stored policy. On failure, the error has been printed.
pub(super) fn load_argument(argument: &Path, node: &AdminClient) -> Result<Policy, ExitCode> {
    match as_selector(argument) {
        Some(selector) => load_stored(selector, node),
        None => load(argument).map_err(|error| error.print()),
    }
}

/// Returns `argument` if it names a stored policy. A file of the same name takes precedence.
pub(super) fn as_selector(argument: &Path) -> Option<&str> {
    argument.to_str().filter(|text| is_selector(text) && !argument.exists())
}

fn is_selector(text: &str) -> bool {
    let is_version =
        text.len() >= VERSION_DIGITS_MIN && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    text == RUNNING || text.parse::<u64>().is_ok() || is_version
}
