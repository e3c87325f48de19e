//! The `import` and `export` subcommands of `identity`, `override` and `credits`.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;

use crate::bulk::export::{self, Format};
use crate::bulk::{
    BatchClient, Encoding, Feedback, Import, ImportError, ImportProgress, RecordKind, STDIO_PATH,
    ServerError, input_name, read_text,
};

use super::confirmation::warn_unconfirmed;
use super::http::retrying::RetryingClient;
use super::http::{AdminClient, AdminError};
use super::text::{pluralize, printable};
use super::{fail, print_note, print_output, succeed, warn};

pub(super) const FEEDBACK: Feedback = Feedback { warn, progress_bar };

/// The summary shows this many leading counts even if they are 0.
const COUNTS_ALWAYS_SHOWN: usize = 4;

#[derive(Args)]
pub(super) struct ImportArgs {
    /// File to import (CSV with a header, or JSON lines), or `-` for standard input
    #[arg(value_name = "FILE")]
    path: PathBuf,
    /// Encoding of the file, such as windows-1252, unless it has a byte order mark
    #[arg(long, value_name = "NAME", default_value = "utf-8")]
    encoding: Encoding,
    #[command(flatten)]
    options: Import,
    #[command(flatten)]
    node: AdminClient,
}

impl ImportArgs {
    pub(super) fn run<K: RecordKind>(self, author: &str) -> ExitCode {
        let mut progress = ImportProgress::default();
        let result = self.import::<K>(author, &mut progress);
        self.report(&progress, result)
    }

    fn import<K: RecordKind>(
        &self,
        author: &str,
        progress: &mut ImportProgress,
    ) -> Result<(), ImportError> {
        let file = &input_name(&self.path);
        let text = read_text(&self.path, self.encoding, warn)
            .map_err(|error| ImportError::Unreadable { file: file.clone(), error })?;
        self.options.run::<K>(file, &text, author, &mut connect::<K>(&self.node)?, progress)
    }

    fn report(&self, import: &ImportProgress, result: Result<(), ImportError>) -> ExitCode {
        let ImportProgress { plan, applied, in_doubt, applied_to_line, is_planned, .. } = import;
        let counts = counts(import);
        let file = input_name(&self.path);

        for line in plan.warnings.lines(&file).iter() {
            warn(&printable(line));
        }
        if let Some(line) = plan.first_expired_line {
            let all = pluralize(plan.expired as u64, "row");
            warn(&format!("{file}:{line}: `until` has passed; skipping {all} like this"));
        }

        warn_unconfirmed(&import.unconfirmed);

        if self.node.json {
            let mut report = json!({ "dry_run": self.options.dry_run });
            for (json_name, _, number) in counts {
                report[json_name] = is_planned.then_some(number).into();
            }
            report["applied"] = json!(applied);
            report["uncertain"] = json!(in_doubt);
            report["applied_to_line"] = json!(applied_to_line);
            if !import.unconfirmed.is_empty() {
                report["unconfirmed"] = json!(import.unconfirmed);
            }
            report["error"] = json!(result.as_ref().err().map(ToString::to_string));
            report["errors"] = plan.problems.json();
            report["warnings"] = plan.warnings.json();
            print_output(&report.to_string());
        } else if *is_planned && (result.is_ok() || self.options.dry_run) {
            let mut parts = Vec::new();
            for (index, (_, label, number)) in counts.into_iter().enumerate() {
                if index < COUNTS_ALWAYS_SHOWN || number > 0 {
                    parts.push(format!("{number} {label}"));
                }
            }
            let dry_run =
                if self.options.dry_run { "dry run, which changes nothing: " } else { "" };
            print_output(&format!("{dry_run}{}", parts.join(" · ")));
        }

        let Err(error) = result else { return ExitCode::SUCCESS };
        for line in plan.problems.lines(&file) {
            print_note(&printable(&line));
        }
        if applied + in_doubt == 0 {
            return fail(&format!("{error}\nNothing was changed."));
        }

        let rows = applied_to_line.map(|line| format!(", with all rows up to line {line}"));
        fail(&format!(
            "{error}\nThe import stopped. {applied} of {} changes were applied{}, and the next \
             {in_doubt} may have been. Run the same command again to finish it.",
            import.change_count(),
            rows.unwrap_or_default()
        ))
    }
}

/// Returns the JSON name, the label and the value of each count.
fn counts(import: &ImportProgress) -> [(&'static str, &'static str, usize); 8] {
    let ImportProgress { plan, surplus, .. } = import;
    [
        ("added", "added", plan.added),
        ("changed", "changed", plan.changed),
        ("removed", "removed", surplus.records.rows.len()),
        ("unchanged", "unchanged", plan.unchanged),
        ("tiers_removed", "left without a tier", surplus.tiers.rows.len()),
        ("repeated", "repeated in the file", plan.duplicates),
        ("ended", "skipped because they have expired", plan.expired),
        ("empty", "skipped because they have nothing to record", plan.empty),
    ]
}

#[derive(Args)]
pub(super) struct ExportArgs {
    /// File to write, or `-` for standard output
    #[arg(value_name = "FILE", default_value = STDIO_PATH)]
    path: PathBuf,
    /// Output format [default: jsonl for a file that ends in .jsonl, .ndjson or .json, and for
    /// standard output with --json; otherwise csv]
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Export only the records of this API
    #[arg(long, value_name = "API")]
    api: Option<String>,
    #[command(flatten)]
    node: AdminClient,
}

impl ExportArgs {
    pub(super) fn run<K: RecordKind>(self) -> ExitCode {
        let format = self.format();
        let name = self.path.display().to_string();
        let list = |mut server| export::list::<K>(&mut server, self.api.as_deref(), format);
        let lines = match connect::<K>(&self.node).and_then(list) {
            Ok(lines) => lines,
            Err(error) => return fail(&error.to_string()),
        };

        let write = |out: &mut dyn Write| export::write::<K>(&lines, format, out);
        if self.path.as_os_str() == STDIO_PATH {
            return match write(&mut io::stdout().lock()) {
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                    fail(&format!("cannot write to standard output: {error}"))
                }
                _ => ExitCode::SUCCESS,
            };
        }

        match export::replace_file(&self.path, write) {
            Err(error) => fail(&format!("cannot write {name}: {error}")),
            // Print no summary for a path such as `/dev/stdout`, where it would mix with the
            // records.
            Ok(()) if !self.path.is_file() => ExitCode::SUCCESS,
            Ok(()) if self.node.json => {
                succeed(&json!({ "file": name, "rows": lines.len() }).to_string())
            }
            Ok(()) => succeed(&format!("{name} · {}", pluralize(lines.len() as u64, "row"))),
        }
    }

    fn format(&self) -> Format {
        let extension = self.path.extension().unwrap_or_default();
        let is_json =
            ["jsonl", "ndjson", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known))
                || (self.node.json && self.path.as_os_str() == STDIO_PATH);
        self.format.unwrap_or(if is_json { Format::Jsonl } else { Format::Csv })
    }
}

fn connect<K: RecordKind>(node: &AdminClient) -> Result<BatchClient<'_>, ServerError> {
    let classify = |error| classify_error(node, error);
    let mut client = RetryingClient::new(node).map_err(classify)?;
    Ok(BatchClient {
        transport: Box::new(move |path, json| client.request(path, json).map_err(classify)),
        admin: node.admin.to_string(),
        path: K::PATH,
        feedback: FEEDBACK,
    })
}

fn classify_error(node: &AdminClient, error: AdminError) -> ServerError {
    let admin = node.admin.to_string();
    match error {
        AdminError::Unreachable(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            ServerError::NotRunning { admin }
        }
        AdminError::Unreachable(error) => ServerError::Unreachable { admin, error },
        AdminError::Refused(message) if message.starts_with("there is no path") => {
            ServerError::NoRoute { admin }
        }
        AdminError::Refused(message) => ServerError::Refused { admin, reason: message },
    }
}

/// Returns a progress bar that is shown only on a terminal, and cleared when dropped.
fn progress_bar(message: &'static str, length: usize) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:40} {percent}% · {msg}");
    let style = style.unwrap_or(ProgressStyle::default_bar());
    let bar = ProgressBar::new(length as u64).with_style(style).with_message(message);
    let bar = bar.with_finish(ProgressFinish::AndClear);
    bar.tick();
    bar
}
