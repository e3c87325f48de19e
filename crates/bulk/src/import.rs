//! Validates a file, and applies its changes in batches.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use clap::Args;
use indicatif::ProgressBar;
use tollkeeper_admin::bodies::BatchGrowth;
use tollkeeper_admin::humanize::pluralize;

use crate::STDIO_PATH;
use crate::columns::{ColumnMapping, ColumnMappingError, Columns};
use crate::encoding::Encoding;
use crate::plan::Plan;
use crate::problems::Problems;
use crate::record_kind::{RecordError, RecordKind, Removals, Scope, Surplus, SurplusError};
use crate::rows::Rows;
use crate::server::{Batch, BatchClient, ServerError};

/// The whole file is held in memory, so that both passes see the same contents.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// By default, `--replace` may remove this many records even if that exceeds a tenth, but no more
/// than half.
const REMOVALS_ALWAYS_ALLOWED: usize = 10;

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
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

/// The options of an import.
#[derive(Args)]
// clap would name an argument group after this type, as it does after the subcommand `Import`.
#[group(skip)]
pub struct Import {
    /// Validate the file and report what would change, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Also remove records that are on the server but not in the file
    #[arg(long)]
    pub replace: bool,
    /// Maximum number of records that --replace may remove [default: 10% of the records, or up to
    /// 10 if that is at most half of them; 0 if the file has no rows]
    #[arg(long, value_name = "N", requires = "replace")]
    pub max_removals: Option<usize>,
    /// API that all rows belong to. --replace then does not affect other APIs
    #[arg(long, value_name = "API")]
    pub api: Option<String>,
    /// Columns to skip, such as name,email
    #[arg(long, value_name = "COLUMN", value_delimiter = ',')]
    pub ignore: Vec<String>,
    /// Skip all unrecognized columns
    #[arg(long)]
    pub ignore_others: bool,
    /// Map a column to its name in the file, such as account=customer_id,tier=plan
    #[arg(long, value_name = "COLUMN=NAME_IN_FILE", value_delimiter = ',')]
    pub column: Vec<ColumnMapping>,
    /// Skip rows without an account, an identity or a key, instead of rejecting the file
    #[arg(long)]
    pub skip_incomplete: bool,
}

/// How far an import got, which is reported even if the import fails.
#[derive(Default)]
pub struct ImportProgress {
    pub plan: Plan,
    pub surplus: Surplus,
    /// Whether `plan` and `surplus` are complete.
    pub is_planned: bool,
    /// The number of changes, including removals, that the server has acknowledged.
    pub applied: usize,
    /// The number of changes that were sent but not acknowledged.
    pub in_doubt: usize,
    /// All rows up to and including this line have been applied.
    pub applied_to_line: Option<u64>,
    /// The nodes that did not confirm the latest batch. The others have applied all batches.
    pub unconfirmed: Vec<u64>,
}

/// Returns the name of a file or of standard input, for messages.
pub fn input_name(path: &Path) -> String {
    let is_stdin = path.as_os_str() == STDIO_PATH;
    if is_stdin { "standard input".to_owned() } else { path.display().to_string() }
}

/// Reads and decodes a file or standard input.
pub fn read_text(path: &Path, encoding: Encoding, warn: fn(&str)) -> io::Result<String> {
    let source: Box<dyn Read> = if path.as_os_str() != STDIO_PATH {
        Box::new(File::open(path)?)
    } else {
        if io::stdin().is_terminal() {
            warn("reading standard input; end it with Ctrl-D");
        }
        Box::new(io::stdin())
    };

    let mut source = source.take(FILE_BYTES_MAX + 1);
    let text = encoding.decode(&mut source);
    // The size is checked first, because the limit may have split a character.
    if source.limit() == 0 {
        return Err(io::Error::other(format!("the input is larger than {FILE_BYTES_MAX} bytes")));
    }
    text
}

impl Import {
    /// Imports `text`, the contents of `file`. `author` is the default for the `who` column.
    /// Updates `progress` even if the import fails.
    pub fn run<K: RecordKind>(
        &self,
        file: &str,
        text: &str,
        author: &str,
        server: &mut BatchClient<'_>,
        progress: &mut ImportProgress,
    ) -> Result<(), ImportError> {
        let scope = Scope::fetch(server, self.api.as_deref(), author)?;
        let scope = Scope { skips_incomplete: self.skip_incomplete, ..scope };

        let is_opt_in = |name: &&str| self.ignore_others && !scope.has_attribute(name);
        let columns = Columns {
            opt_in: K::AMBIGUOUS.iter().copied().filter(is_opt_in).collect(),
            ignored: self.ignore.clone(),
            ignores_others: self.ignore_others,
            mappings: self.column.clone(),
            ..scope.columns::<K>()
        };

        columns.validate_mappings()?;
        self.import::<K>(file, text, &columns, &scope, server, progress)
    }

    fn import<K: RecordKind>(
        &self,
        file: &str,
        text: &str,
        columns: &Columns,
        scope: &Scope,
        server: &mut BatchClient<'_>,
        import: &mut ImportProgress,
    ) -> Result<(), ImportError> {
        let mut used_columns = BTreeSet::new();
        import.plan = Plan::build::<K>(text, columns, &mut used_columns, scope, server)?;
        let plan = &import.plan;
        if plan.problems.count() > 0 {
            return Err(ImportError::InvalidRows {
                file: file.to_owned(),
                errors: plan.problems.count(),
            });
        }

        if plan.to_send.is_empty() {
            // An empty export in JSON lines has no header, so assume all exported columns.
            let header = Rows::header_columns(text, columns);
            used_columns.extend(if header.is_empty() { K::EXPORTED } else { &header });
            if plan.empty == 0 {
                (server.feedback.warn)(&format!("{file} has no rows"));
            }
        }

        if self.replace {
            import.surplus =
                K::find_surplus(server, scope, &used_columns, &|id| plan.contains(id))?;
        }
        import.is_planned = true;

        let Surplus { records, tiers } = &import.surplus;
        self.check_removals(records, &format!("{} records", K::NOUN), plan)?;
        self.check_removals(tiers, "account tiers", plan)?;
        let must_remove_first = must_remove_first(plan.growth(), &import.surplus, server)?;
        if self.dry_run {
            return Ok(());
        }

        let bar = (server.feedback.progress_bar)("importing", import.change_count());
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
        plan: &Plan,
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
}

impl ImportProgress {
    pub fn change_count(&self) -> usize {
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
