//! Validates and applies many rows in one request, such as an import from a file.
//!
//! All rows are validated before any is applied. The changes are then submitted in batches of
//! bounded size, so that checks can run in between.

use std::sync::Arc;

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_policy::{OperatorChange, batches};

use crate::observe::audit::Author;
use crate::{Core, LoadedPolicy, Service};

use super::change_queue::PendingSave;
use super::records::InvalidChange;
use super::rows::{PlanMode, ROWS_MAX, Row, RowPlan, RowsReport};
use super::submit::{AuditLines, RowsError, Submitter, WeightedChanges, add_note};
use super::transitions::Transitions;

/// A handle for checking and applying rows in bulk.
#[derive(Clone, Copy)]
pub struct BulkRows<'a> {
    pub(super) service: &'a Arc<Service>,
    pub(super) submitter: Submitter<'a>,
}

impl BulkRows<'_> {
    /// Reports what applying `rows` would do, without changing anything.
    pub async fn check(self, rows: Vec<Row>) -> Result<RowsReport, RowsError> {
        self.submitter.read_barrier().await?;
        Ok(self.plan(rows).await?.0)
    }

    /// Applies `rows`, unless the returned report has an invalid row.
    ///
    /// After an error, some of the rows may have been applied. Retrying is safe.
    pub async fn apply(self, by: Author, rows: Vec<Row>) -> Result<RowsReport, RowsError> {
        self.submitter.read_barrier().await?;
        let (report, changes) = self.plan(rows).await?;
        if !report.is_valid() {
            return Ok(report);
        }
        self.submitter.admit_records(report.growth)?;

        let mut lines = AuditLines::new(self.submitter, by, changes.len());
        let mut last_save = PendingSave::default();
        for batch in batches(changes) {
            (_, last_save) = lines.submit(OperatorChange::Batch(batch)).await?;
            tokio::task::yield_now().await;
        }
        drop(lines);

        // Changes are saved in order, so waiting for the last one is enough.
        last_save.await.map_err(RowsError::NotSaved)?;
        Ok(RowsReport { unconfirmed: self.submitter.confirm_changes().await?, ..report })
    }

    /// Plans `rows` on a blocking thread.
    async fn plan(self, rows: Vec<Row>) -> Result<(RowsReport, WeightedChanges), RowsError> {
        if rows.len() > ROWS_MAX {
            return Err(InvalidChange::TooManyRows(rows.len()).into());
        }

        let loaded = self.service.policy.load_full();
        let service = Arc::clone(self.service);
        tokio::task::spawn_blocking(move || plan_rows(&service, &loaded, rows))
            .await
            .map_err(|_| RowsError::Undecided(SubmitError::Stopping))
    }
}

fn plan_rows(core: &Core, loaded: &LoadedPolicy, rows: Vec<Row>) -> (RowsReport, WeightedChanges) {
    let mut plan = RowPlan::new(loaded, PlanMode::ChangedOnly);
    let mut reports = Vec::new();
    let mut row_of_change = Vec::new();
    for (index, row) in rows.into_iter().enumerate() {
        reports.push(plan.add(row));
        row_of_change.resize(plan.changes.len(), index);
    }

    let transitions = Transitions::plan(core, loaded, &plan.changes);
    plan.growth += transitions.growth;
    for (change, warning) in transitions.notes {
        if let Ok(report) = &mut reports[row_of_change[change]] {
            add_note(&mut report.warning, warning);
        }
    }

    // The sort is stable, so overrides, and changes to the same record, keep their order.
    plan.changes.sort_by(|(a, _), (b, _)| sort_key(a).cmp(&sort_key(b)));
    let mut changes = transitions.changes;
    changes.append(&mut plan.changes);
    (RowsReport { rows: reports, growth: plan.growth, unconfirmed: Vec::new() }, changes)
}

/// Orders account records first, so that no identity takes effect without its tier. Identities
/// follow in hash order, which reduces the copying that each batch causes.
fn sort_key(change: &OperatorChange) -> (bool, &[u8]) {
    let hash = match change {
        OperatorChange::PutIdentity(identity) => &identity.value[..],
        OperatorChange::RemoveIdentity { value, .. } => value,
        _ => &[],
    };
    (!change.is_account_change(), hash)
}
