//! The `import` and `export` subcommands of `identity`, `override` and `credits`.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::json;

use crate::bulk::export::{self, Format};
use crate::bulk::{
    BatchClient, ColumnMapping, Feedback, Import, ImportError, ImportProgress, RecordKind,
    STDIO_PATH, ServerError, input_name, read_text,
};

use super::confirmation::warn_unconfirmed;
use super::http::retrying::RetryingClient;
use super::http::{AdminClient, AdminError};
use super::text::{pluralize, printable};
use super::{fail, print_lines, succeed, warn};

pub(super) const FEEDBACK: Feedback = Feedback { warn, progress_bar };

/// The summary shows this many leading counts even if they are 0.
const COUNTS_ALWAYS_SHOWN: usize = 4;

#[derive(Args)]
pub(super) struct ImportArgs {
    /// File to import (CSV with a header, or JSON lines), or `-` for standard input
    #[arg(value_name = "FILE")]
    path: PathBuf,
    /// Validate the file and report what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Also remove records that are on the server but not in the file
    #[arg(long)]
    replace: bool,
    /// Maximum number of records that --replace may remove [default: 10% of the records, or up to
    /// 10 if that is at most half of them; 0 if the file has no rows]
    #[arg(long, value_name = "N", requires = "replace")]
    max_removals: Option<usize>,
    /// API that all rows belong to. --replace then does not affect other APIs
    #[arg(long, value_name = "API")]
    api: Option<String>,
    /// Columns to skip, such as name,email
    #[arg(long, value_name = "COLUMN", value_delimiter = ',')]
    ignore: Vec<String>,
    /// Skip all unrecognized columns
    #[arg(long)]
    ignore_others: bool,
    /// Map a column to its name in the file, such as account=customer_id,tier=plan
    #[arg(long, value_name = "COLUMN=NAME_IN_FILE", value_delimiter = ',')]
    column: Vec<ColumnMapping>,
    /// Skip rows without an account, an identity or a key, instead of rejecting the file
    #[arg(long)]
    skip_incomplete: bool,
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
        let text = read_text(&self.path, file, warn)
            .map_err(|error| ImportError::Unreadable { file: file.clone(), error })?;
        let Self { dry_run, replace, max_removals, ignore_others, skip_incomplete, .. } = *self;
        let import = Import {
            file,
            author,
            api: self.api.as_deref(),
            dry_run,
            replace,
            max_removals,
            ignore: &self.ignore,
            ignore_others,
            column: &self.column,
            skip_incomplete,
        };
        import.run::<K>(&text, &mut connect::<K>(&self.node)?, progress)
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
            let mut report = json!({ "dry_run": self.dry_run });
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
            succeed(&report.to_string());
        } else if *is_planned && (result.is_ok() || self.dry_run) {
            let mut parts = Vec::new();
            for (index, (_, label, number)) in counts.into_iter().enumerate() {
                if index < COUNTS_ALWAYS_SHOWN || number > 0 {
                    parts.push(format!("{number} {label}"));
                }
            }
            let dry_run = if self.dry_run { "dry run, which changes nothing: " } else { "" };
            succeed(&format!("{dry_run}{}", parts.join(" · ")));
        }

        let Err(error) = result else { return ExitCode::SUCCESS };
        for line in plan.problems.lines(&file) {
            let _ = print_lines(&mut io::stderr().lock(), &printable(&line));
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
    #[arg(long, value_parser = format_parser())]
    format: Option<Format>,
    /// Export only the records of this API
    #[arg(long, value_name = "API")]
    api: Option<String>,
    #[command(flatten)]
    node: AdminClient,
}

fn format_parser() -> impl TypedValueParser<Value = Format> {
    let names = PossibleValuesParser::new(["csv", "jsonl"]);
    names.map(|name| if name == "csv" { Format::Csv } else { Format::Jsonl })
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
