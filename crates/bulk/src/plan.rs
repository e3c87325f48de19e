//! The first pass of an import, which validates every row with dry runs and finds what would
//! change.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use tollkeeper_admin::bodies::{BatchGrowth, Effect, RowOutcome};

use crate::columns::{ColumnMapping, Columns};
use crate::debts::{AmbiguousDebt, Debts};
use crate::problems::{Problems, redact_error};
use crate::record_kind::{Record, RecordKind, Scope, digest};
use crate::rows::{Rows, SkippedCell};
use crate::server::{Batch, BatchClient, ROW_BYTES_MAX, ServerError};
use crate::values::FileAmbiguities;

/// A contradiction between a row and an earlier row.
#[derive(Debug, thiserror::Error)]
enum RowConflict {
    #[error("line {first} has the same {noun} with different values")]
    Record { first: u32, noun: &'static str },
    #[error("line {first} gives this account a different tier; an account has only one")]
    Tier { first: u32 },
    #[error(transparent)]
    Debt(#[from] AmbiguousDebt),
}

/// The result of validating a file.
#[derive(Default)]
pub struct Plan {
    pub problems: Problems,
    pub warnings: Problems,
    /// The number of rows that yield no record.
    pub empty: usize,
    pub added: usize,
    pub changed: usize,
    pub unchanged: usize,
    /// The number of records that repeat an earlier row.
    pub duplicates: usize,
    /// The number of overrides that have already expired.
    pub expired: usize,
    pub first_expired_line: Option<u64>,
    /// Whether each record, in file order, changes anything on the server.
    pub(crate) to_send: Vec<bool>,
    pub(crate) debts: Debts,
    growth: BatchGrowth,
    records: SeenRecords,
    tiers: SeenRecords,
}

/// Where `--ignore-others` skips an opt-in column.
struct SkippedLines {
    first: u64,
    /// The first line on which the cell is a non-zero number.
    number: Option<u64>,
}

/// The records seen so far, keyed by a digest of their id, for detecting duplicates and conflicts.
#[derive(Default)]
struct SeenRecords(HashMap<u64, FirstOccurrence>);

struct FirstOccurrence {
    line: u32,
    digest: u32,
}

/// The earlier line that has the same id but different content.
struct ConflictingLine(u32);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Occurrence {
    First,
    Duplicate,
}

impl SeenRecords {
    /// Records that `line` describes `id`. `content` is a digest of the description.
    fn insert(&mut self, id: &str, line: u64, content: u64) -> Result<Occurrence, ConflictingLine> {
        match self.0.entry(digest(id)) {
            Entry::Vacant(entry) => {
                entry.insert(FirstOccurrence { line: line as u32, digest: content as u32 });
                Ok(Occurrence::First)
            }
            Entry::Occupied(first) if first.get().digest == content as u32 => {
                Ok(Occurrence::Duplicate)
            }
            Entry::Occupied(first) => Err(ConflictingLine(first.get().line)),
        }
    }
}

impl Plan {
    /// Validates `text` without changing the server. Invalid rows are collected in `problems`.
    /// Adds the columns that occur in the rows to `used_columns`.
    pub(crate) fn build<'c, K: RecordKind>(
        text: &str,
        columns: &'c Columns,
        used_columns: &mut BTreeSet<&'c str>,
        scope: &Scope,
        server: &mut BatchClient<'_>,
    ) -> Result<Self, ServerError> {
        let mut plan = Self::default();
        let mut rows = Rows::new(text, columns);
        let mut batch = Batch::default();
        let mut waiting = Vec::new();
        let mut ambiguities = FileAmbiguities::default();
        let mut skipped = BTreeMap::new();
        let bar = (server.feedback.progress_bar)("checking", text.len());

        while let Some(mut row) = rows.next_row(&mut plan.problems) {
            let line = row.line;
            used_columns.extend(row.cells.iter().map(|(name, _)| name));
            let skipped_cells = std::mem::take(&mut row.skipped);
            let parsed = K::parse_row(row, scope);
            let is_row_skipped = parsed.as_ref().is_ok_and(Vec::is_empty);
            for SkippedCell { column, is_nonzero_number } in skipped_cells {
                let lines =
                    skipped.entry(column).or_insert(SkippedLines { first: line, number: None });
                if is_nonzero_number && !is_row_skipped {
                    lines.number.get_or_insert(line);
                }
            }

            let records = match parsed {
                Ok(records) => records,
                Err(error) => {
                    plan.problems.add(line, error);
                    continue;
                }
            };
            if records.is_empty() {
                plan.empty += 1;
            }

            for mut record in records {
                if record.json.len() > ROW_BYTES_MAX {
                    plan.problems.add(line, format!("the row has more than {ROW_BYTES_MAX} bytes"));
                    continue;
                }
                for ambiguity in ambiguities.insert(record.ambiguity, record.date_order) {
                    plan.warnings.add(line, ambiguity);
                }

                batch.push(std::mem::take(&mut record.json));
                waiting.push((line, record));
                if batch.is_full() {
                    plan.check_batch::<K>(server, &std::mem::take(&mut batch), &mut waiting)?;
                    bar.set_position((text.len() - rows.bytes_left()) as u64);
                }
            }
        }

        plan.check_batch::<K>(server, &batch, &mut waiting)?;
        plan.report_skipped_columns(skipped);
        plan.warn_of_absent_fields(columns, used_columns);
        if let Some(line) = plan.debts.first_repeated_line {
            let warning = "`debt` is repeated in a customer's rows, and counts once per customer";
            plan.warnings.add(line, warning);
        }
        Ok(plan)
    }

    /// Rejects the file if skipping a column would change a balance, and warns otherwise.
    fn report_skipped_columns(&mut self, skipped: BTreeMap<&str, SkippedLines>) {
        for (name, lines) in skipped {
            let to_import = format!("To import it, add --column {name}={name}");
            if let Some(line) = lines.number {
                let error = format!(
                    "--ignore-others would skip the column `{name}`, but this row has a number in \
                     it that may change the balance. {to_import}; to skip it, add --ignore {name}"
                );
                self.problems.add(line, error);
            } else {
                let warning = format!(
                    "--ignore-others skips the column `{name}`. {to_import}; to silence this \
                     warning, add --ignore {name}"
                );
                self.warnings.add(lines.first, warning);
            }
        }
    }

    /// Warns if no row has a field that `--column` names. JSON lines have no header that would
    /// reveal a typo. The field may be optional, so this is not an error.
    fn warn_of_absent_fields(&mut self, columns: &Columns, used_columns: &BTreeSet<&str>) {
        for ColumnMapping { column, in_file } in &columns.mappings {
            if !used_columns.is_empty() && !used_columns.contains(column.as_str()) {
                let warning = format!("no row has the field `{in_file}`, which --column refers to");
                self.warnings.add(1, warning);
            }
        }
    }

    /// Whether the file has the record or account tier with this server-assigned id.
    pub(crate) fn contains(&self, id: &str) -> bool {
        let id = digest(id);
        self.records.0.contains_key(&id) || self.tiers.0.contains_key(&id)
    }

    /// Returns an upper bound on what the import adds. Each batch is checked separately, so the raw
    /// sum counts duplicates more than once.
    pub(crate) fn growth(&self) -> BatchGrowth {
        let BatchGrowth { identities, accounts, overrides, bytes } = self.growth;
        BatchGrowth {
            identities: identities.min(self.added as u32),
            accounts: accounts.min((self.tiers.0.len() + self.added) as u32),
            overrides: overrides.min(self.added as u32),
            bytes,
        }
    }

    /// Dry-runs `batch` and drains `waiting`, which has the line and record for each row of the
    /// batch.
    fn check_batch<K: RecordKind>(
        &mut self,
        server: &mut BatchClient<'_>,
        batch: &Batch,
        waiting: &mut Vec<(u64, Record)>,
    ) -> Result<(), ServerError> {
        let report = server.dry_run(batch)?;

        let sum = &mut self.growth;
        let more = report.growth;
        sum.identities = sum.identities.saturating_add(more.identities);
        sum.accounts = sum.accounts.saturating_add(more.accounts);
        sum.overrides = sum.overrides.saturating_add(more.overrides);
        sum.bytes = sum.bytes.saturating_add(more.bytes);

        for (((line, record), outcome), row) in waiting.drain(..).zip(report.rows).zip(batch.rows())
        {
            self.to_send.push(matches!(outcome.effect, Effect::Added | Effect::Changed));
            if let Some(error) = &outcome.error {
                self.problems.add(line, redact_error(error, row));
            } else if let Err(row_error) = self.record_outcome(line, &record, &outcome, K::NOUN) {
                self.problems.add(line, row_error);
            }
            if let Some(warning) = &outcome.warning
                && let Some(warning) = self.debts.remaining_warning(self.to_send.len() - 1, warning)
            {
                self.warnings.add(line, warning);
            }
        }
        Ok(())
    }

    fn record_outcome(
        &mut self,
        line: u64,
        record: &Record,
        outcome: &RowOutcome,
        noun: &'static str,
    ) -> Result<(), RowConflict> {
        let Some(id) = &outcome.id else {
            self.expired += 1;
            self.first_expired_line.get_or_insert(line);
            return Ok(());
        };

        let record_occurrence = self
            .records
            .insert(id, line, record.content_digest)
            .map_err(|ConflictingLine(first)| RowConflict::Record { first, noun })?;

        if let Some(debt) = record.debt.filter(|_| record_occurrence == Occurrence::First) {
            // `to_send` already has this record's entry.
            self.debts.insert(self.to_send.len() - 1, line, debt, outcome)?;
        }

        let account = outcome.account_id.as_ref().unwrap_or(id);
        let tier_occurrence =
            record.tier_digest.map(|tier_digest| self.tiers.insert(account, line, tier_digest));
        let tier_occurrence = tier_occurrence
            .transpose()
            .map_err(|ConflictingLine(first)| RowConflict::Tier { first })?;

        let is_first_mention =
            record_occurrence == Occurrence::First || tier_occurrence == Some(Occurrence::First);
        match outcome.effect {
            Effect::Changed if is_first_mention => self.changed += 1,
            _ if record_occurrence == Occurrence::Duplicate => self.duplicates += 1,
            Effect::Added => self.added += 1,
            _ => self.unchanged += 1,
        }
        Ok(())
    }
}
