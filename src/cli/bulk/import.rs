//! The `import` subcommands: validate a file, apply the changes in batches, and report the result.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use indicatif::ProgressBar;
use serde_json::json;

use crate::admin::bodies::BatchGrowth;
use crate::cli::confirmation::warn_unconfirmed;
use crate::cli::http::AdminClient;
use crate::cli::text::pluralize;
use crate::cli::{fail, print_lines, succeed, warn};

use super::STDIO_PATH;
use super::columns::{ColumnMapping, ColumnMappingError, Columns};
use super::encoding::{DecodedText, decode};
use super::plan::Plan;
use super::problems::Problems;
use super::record_kind::{RecordError, RecordKind, Removals, Scope, Surplus, SurplusError};
use super::rows::Rows;
use super::server::{Batch, BatchClient, ServerError, progress_bar};

/// The whole file is held in memory, so that both passes see the same contents.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// By default, `--replace` may remove this many records even if that exceeds a tenth, but no more
/// than half.
const REMOVALS_ALWAYS_ALLOWED: usize = 10;

/// The summary shows this many leading counts even if they are 0.
const COUNTS_ALWAYS_SHOWN: usize = 4;

#[derive(Debug, thiserror::Error)]
enum ImportError {
    #[error("cannot read {file}: {error}")]
    Unreadable { file: String, error: io::Error },
    #[error(transparent)]
    ColumnMapping(#[from] ColumnMappingError),
    #[error("{file} has {}", pluralize(*.errors, "error"))]
    InvalidRows { file: String, errors: u64 },
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Surplus(#[from] SurplusError),
    #[error(
        "--replace would remove {removals} of {all} {what}, but at most {allowed} may be removed. \
         If the file is complete, allow more with --max-removals"
    )]
    TooManyRemovals { removals: usize, all: usize, what: String, allowed: usize },
    #[error("{0}")]
    NoCapacity(String),
    #[error(transparent)]
    Server(#[from] ServerError),
}

#[derive(Args)]
pub(in crate::cli) struct ImportArgs {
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

/// How far an import got, which is reported even if the import fails.
#[derive(Default)]
struct ImportProgress<'c> {
    plan: Plan<'c>,
    surplus: Surplus,
    /// Whether `plan` and `surplus` are complete.
    is_planned: bool,
    /// The number of changes, including removals, that the server has acknowledged.
    applied: usize,
    /// The number of changes that were sent but not acknowledged.
    in_doubt: usize,
    /// All rows up to and including this line have been applied.
    applied_to_line: Option<u64>,
    /// The nodes that did not confirm the latest batch. The others have applied all batches.
    unconfirmed: Vec<u64>,
}

/// Reads and decodes a file or standard input. `name` is used in warnings.
pub(super) fn read_text(path: &Path, name: &str) -> io::Result<String> {
    let source: Box<dyn Read> = if path.as_os_str() != STDIO_PATH {
        Box::new(File::open(path)?)
    } else {
        if io::stdin().is_terminal() {
            warn("reading standard input; end it with Ctrl-D");
        }
        Box::new(io::stdin())
    };

    let mut bytes = Vec::new();
    if source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("the input is larger than {FILE_BYTES_MAX} bytes")));
    }

    let DecodedText { text, first_non_utf8_line } = decode(bytes).map_err(io::Error::other)?;
    if let Some(line) = first_non_utf8_line {
        warn(&format!("{name}:{line}: not UTF-8, so the file is read as Windows-1252"));
    }
    Ok(text)
}

impl ImportArgs {
    pub(in crate::cli) fn run<K: RecordKind>(self, author: &str) -> ExitCode {
        let (text, mut server, scope) = match self.prepare::<K>(author) {
            Ok(prepared) => prepared,
            Err(cause) => return self.report(&ImportProgress::default(), Err(cause)),
        };

        let names = scope.attribute_names().into_iter();
        let attributes =
            names.filter(|name| !K::COLUMNS.contains(&name.as_str())).cloned().collect();
        let is_opt_in = |name: &&str| self.ignore_others && !scope.has_attribute(name);
        let columns = Columns {
            fixed: K::COLUMNS,
            exported: K::EXPORTED,
            opt_in: K::AMBIGUOUS.iter().copied().filter(is_opt_in).collect(),
            attributes,
            ignored: self.ignore.clone(),
            ignores_others: self.ignore_others,
            mappings: self.column.clone(),
        };

        let mut import = ImportProgress::default();
        if let Err(error) = columns.validate_mappings() {
            return self.report(&import, Err(error.into()));
        }
        let result = self.import::<K>(&text, &columns, &scope, &mut server, &mut import);
        self.report(&import, result)
    }

    fn prepare<K: RecordKind>(
        &self,
        author: &str,
    ) -> Result<(String, BatchClient<'_>, Scope), ImportError> {
        let text = read_text(&self.path, &self.input_name())
            .map_err(|error| ImportError::Unreadable { file: self.input_name(), error })?;
        let mut server = BatchClient::new(&self.node, K::PATH)?;
        let scope = Scope::fetch(&mut server, self.api.as_deref(), author)?;
        let scope = Scope { skips_incomplete: self.skip_incomplete, ..scope };
        Ok((text, server, scope))
    }

    fn input_name(&self) -> String {
        if self.path.as_os_str() == STDIO_PATH {
            "standard input".to_owned()
        } else {
            self.path.display().to_string()
        }
    }

    fn import<'c, K: RecordKind>(
        &self,
        text: &str,
        columns: &'c Columns,
        scope: &Scope,
        server: &mut BatchClient<'_>,
        import: &mut ImportProgress<'c>,
    ) -> Result<(), ImportError> {
        import.plan = Plan::build::<K>(text, columns, scope, server)?;
        let plan = &mut import.plan;
        if plan.problems.count() > 0 {
            return Err(ImportError::InvalidRows {
                file: self.input_name(),
                errors: plan.problems.count(),
            });
        }

        if plan.to_send.is_empty() {
            // An empty export in JSON lines has no header, so assume all exported columns.
            let header = Rows::header_columns(text, columns);
            plan.columns.extend(if header.is_empty() { K::EXPORTED } else { &header });
            if plan.empty == 0 {
                warn(&format!("{} has no rows", self.input_name()));
            }
        }

        if self.replace {
            import.surplus =
                K::find_surplus(server, scope, &plan.columns, &|id| plan.contains(id))?;
        }
        import.is_planned = true;

        let Surplus { records, tiers } = &import.surplus;
        self.check_removals(records, &format!("{} records", K::NOUN), plan)?;
        self.check_removals(tiers, "account tiers", plan)?;
        let must_remove_first = must_remove_first(plan.growth(), &import.surplus, server)?;
        if self.dry_run {
            return Ok(());
        }

        let bar = progress_bar("importing", import.change_count());
        if must_remove_first {
            import.send_removals(server, &bar)?;
        }
        import.send_rows::<K>(Rows::new(text, columns), scope, server, &bar)?;
        if must_remove_first { Ok(()) } else { import.send_removals(server, &bar) }
    }

    /// Rejects a `--replace` that removes too many records, so that an empty or truncated file
    /// cannot wipe the server.
    fn check_removals(
        &self,
        surplus: &Removals,
        noun: &str,
        plan: &Plan<'_>,
    ) -> Result<(), ImportError> {
        let removals = surplus.rows.len();
        let all = surplus.compared;
        let default_max = if plan.to_send.is_empty() {
            0
        } else {
            (all / 10).max(REMOVALS_ALWAYS_ALLOWED.min(all.div_ceil(2)))
        };

        let allowed = self.max_removals.unwrap_or(default_max);
        if removals > allowed {
            return Err(ImportError::TooManyRemovals {
                removals,
                all,
                what: noun.to_owned(),
                allowed,
            });
        }
        Ok(())
    }

    fn report(&self, import: &ImportProgress<'_>, result: Result<(), ImportError>) -> ExitCode {
        let ImportProgress { plan, applied, in_doubt, applied_to_line, is_planned, .. } = import;
        let counts = import.counts();

        for line in plan.warnings.lines(&self.input_name()).iter() {
            warn(&crate::policy::printable(line));
        }
        if let Some(line) = plan.first_expired_line {
            let all = pluralize(plan.expired as u64, "row");
            warn(&format!(
                "{}:{line}: `until` has passed; skipping {all} like this",
                self.input_name()
            ));
        }

        warn_unconfirmed(&import.unconfirmed);

        if self.node.json {
            let mut report = json!({ "dry_run": self.dry_run });
            for Count { json_name, number, .. } in counts {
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
            for (index, Count { label, number, .. }) in counts.into_iter().enumerate() {
                if index < COUNTS_ALWAYS_SHOWN || number > 0 {
                    parts.push(format!("{number} {label}"));
                }
            }
            let dry_run = if self.dry_run { "dry run, which changes nothing: " } else { "" };
            succeed(&format!("{dry_run}{}", parts.join(" · ")));
        }

        let Err(error) = result else { return ExitCode::SUCCESS };
        for line in plan.problems.lines(&self.input_name()) {
            let _ = print_lines(&mut io::stderr().lock(), &crate::policy::printable(&line));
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

struct Count {
    json_name: &'static str,
    label: &'static str,
    number: usize,
}

impl ImportProgress<'_> {
    fn counts(&self) -> [Count; 8] {
        let Self { plan, surplus, .. } = self;
        [
            Count { json_name: "added", label: "added", number: plan.added },
            Count { json_name: "changed", label: "changed", number: plan.changed },
            Count { json_name: "removed", label: "removed", number: surplus.records.rows.len() },
            Count { json_name: "unchanged", label: "unchanged", number: plan.unchanged },
            Count {
                json_name: "tiers_removed",
                label: "left without a tier",
                number: surplus.tiers.rows.len(),
            },
            Count { json_name: "repeated", label: "repeated in the file", number: plan.duplicates },
            Count {
                json_name: "ended",
                label: "skipped because they have expired",
                number: plan.expired,
            },
            Count {
                json_name: "empty",
                label: "skipped because they have nothing to record",
                number: plan.empty,
            },
        ]
    }

    fn change_count(&self) -> usize {
        let rows = self.plan.to_send.iter().filter(|is_sent| **is_sent).count();
        rows + self.surplus.records.rows.len() + self.surplus.tiers.rows.len()
    }

    /// Parses the file a second time, and sends the records that the plan selected.
    fn send_rows<K: RecordKind>(
        &mut self,
        mut rows: Rows<'_, '_>,
        scope: &Scope,
        server: &mut BatchClient<'_>,
        bar: &ProgressBar,
    ) -> Result<(), ImportError> {
        let mut batch = Batch::default();
        let mut index = 0;
        let mut last_complete_line = None;

        while let Some(row) = rows.next_row(&mut Problems::default()) {
            let line = row.line;
            for record in K::parse_row(row, scope)? {
                if batch.is_full() {
                    self.send(std::mem::take(&mut batch), server, bar)?;
                    self.applied_to_line = last_complete_line;
                }
                if self.plan.to_send.get(index) == Some(&true) {
                    batch.push(self.plan.debts.rewrite(index, record.json));
                }
                index += 1;
            }
            last_complete_line = Some(line);
        }

        self.send(batch, server, bar)?;
        self.applied_to_line = last_complete_line;
        Ok(())
    }

    fn send_removals(
        &mut self,
        server: &mut BatchClient<'_>,
        bar: &ProgressBar,
    ) -> Result<(), ImportError> {
        let Surplus { records, tiers } = &mut self.surplus;
        // Take the strings but keep the vectors, whose lengths are needed for the report.
        let rows: Vec<_> =
            records.rows.iter_mut().chain(&mut tiers.rows).map(std::mem::take).collect();
        let mut rows = rows.into_iter();
        while rows.len() > 0 {
            self.send(Batch::fill(&mut rows), server, bar)?;
        }
        Ok(())
    }

    fn send(
        &mut self,
        batch: Batch,
        server: &mut BatchClient<'_>,
        bar: &ProgressBar,
    ) -> Result<(), ImportError> {
        self.in_doubt = batch.rows().len();
        if self.in_doubt > 0 {
            self.unconfirmed = server.apply(&batch)?.unconfirmed;
        }
        self.applied += std::mem::take(&mut self.in_doubt);
        bar.set_position(self.applied as u64);
        Ok(())
    }
}

/// Returns whether the new records fit only after the removals, or an error if they do not fit at
/// all.
///
/// Removals normally come last, so that a customer's new key works before the old key stops
/// working.
fn must_remove_first(
    growth: BatchGrowth,
    surplus: &Surplus,
    server: &mut BatchClient<'_>,
) -> Result<bool, ImportError> {
    let Some(reason) = server.check_capacity(growth)? else { return Ok(false) };
    if surplus.records.rows.is_empty() && surplus.tiers.rows.is_empty() {
        return Err(ImportError::NoCapacity(reason));
    }

    match server.check_capacity(net_growth(growth, surplus))? {
        Some(reason) => Err(ImportError::NoCapacity(reason)),
        None => Ok(true),
    }
}

/// Estimates the growth that remains after removing `surplus`, assuming that removed records are as
/// large as new ones.
fn net_growth(growth: BatchGrowth, surplus: &Surplus) -> BatchGrowth {
    let removed_records = surplus.records.rows.len() as u32;
    let removed_tiers = surplus.tiers.rows.len() as u32;
    let net = BatchGrowth {
        identities: growth.identities.saturating_sub(removed_records),
        accounts: growth.accounts.saturating_sub(removed_tiers),
        overrides: growth.overrides.saturating_sub(removed_records),
        ..growth
    };

    let record_bytes = growth.bytes / record_count(growth).max(1);
    BatchGrowth { bytes: record_bytes * record_count(net), ..net }
}

fn record_count(growth: BatchGrowth) -> u64 {
    u64::from(growth.identities) + u64::from(growth.accounts) + u64::from(growth.overrides)
}
