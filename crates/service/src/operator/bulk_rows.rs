//! Checks and carries out many [`Row`]s at once, as an import does.

use std::sync::Arc;

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_policy::{OperatorChange, batches};

use crate::observe::audit::Author;
use crate::{Core, GatedChange, LoadedPolicy, Service};

use super::change_queue::PendingSave;
use super::records::InvalidChange;
use super::rows::{PlanMode, ROWS_MAX, Row, RowPlan, RowsReport};
use super::submit::{AuditLines, RowsError, Submitter, WeightedChanges, add_note};
use super::transitions::Transitions;

/// Plans many rows on a thread of their own, and submits their changes in small batches.
#[derive(Clone, Copy)]
pub struct BulkRows<'a> {
    pub(super) service: &'a Arc<Service>,
    pub(super) submitter: Submitter<'a>,
}

impl BulkRows<'_> {
    /// Checks rows, and says what they would do. Changes nothing.
    ///
    /// # Errors
    /// There are more than [`ROWS_MAX`], or the cluster could not carry them out.
    pub async fn check(self, rows: Vec<Row>) -> Result<RowsReport, RowsError> {
        // An export begins by checking an empty list of rows. That must also work while some nodes
        // are too old for batches, so in that case this node does not catch up with the log first.
        if !rows.is_empty() || self.service.peers().upgrade_blocker(GatedChange::Batch).is_none() {
            self.submitter.read_barrier().await?;
        }
        let (report, changes) = self.plan(rows).await?;
        if report.is_valid() {
            self.submitter.check_members_support(&changes)?;
        }
        Ok(report)
    }

    /// Checks rows, and carries them out if all are valid.
    ///
    /// # Errors
    /// Some rows may be in force despite an error. It is safe to send them again.
    pub async fn apply(self, by: Author, rows: Vec<Row>) -> Result<RowsReport, RowsError> {
        self.submitter.read_barrier().await?;
        let (report, changes) = self.plan(rows).await?;
        if !report.is_valid() {
            return Ok(report);
        }
        self.submitter.check_members_support(&changes)?;
        self.submitter.admit_records(report.growth)?;

        let mut lines = AuditLines::new(self.submitter, by, changes.len());
        let mut last_save = PendingSave::default();
        for batch in batches(changes) {
            (_, last_save) = lines.submit(OperatorChange::Batch(batch)).await?;
            tokio::task::yield_now().await;
        }
        drop(lines);

        // Changes reach the disk in order, so it is enough to wait for the last one.
        last_save.await.map_err(RowsError::NotSaved)?;
        Ok(report)
    }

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

/// What rows do, and their changes in the order in which to make them. This blocks.
fn plan_rows(core: &Core, loaded: &LoadedPolicy, rows: Vec<Row>) -> (RowsReport, WeightedChanges) {
    let mut plan = RowPlan::new(loaded, PlanMode::ChangedOnly);
    let mut reports = Vec::new();
    let mut row_of_change = Vec::new();
    for (index, row) in rows.into_iter().enumerate() {
        reports.push(plan.add(row));
        // A row can add any number of changes. Each of them gets the index of this row.
        row_of_change.resize(plan.changes.len(), index);
    }

    let transitions = Transitions::plan(core, loaded, &plan.changes);
    plan.growth += transitions.growth;
    for (change, warning) in transitions.notes {
        if let Ok(report) = &mut reports[row_of_change[change]] {
            add_note(&mut report.warning, warning);
        }
    }

    // The sort is stable, so the changes of one record stay in their order.
    plan.changes.sort_by(|(a, _), (b, _)| sort_key(a).cmp(&sort_key(b)));
    let mut changes = transitions.changes;
    changes.append(&mut plan.changes);
    (RowsReport { rows: reports, growth: plan.growth }, changes)
}

/// Where a change goes among others. Accounts come first, so that no identity is in force without
/// its tier. Identities in the order of their hashes share more of the copies that a batch makes.
fn sort_key(change: &OperatorChange) -> (bool, &[u8]) {
    let hash = match change {
        OperatorChange::PutIdentity(identity) => &identity.value[..],
        OperatorChange::RemoveIdentity { value, .. } => value,
        _ => &[],
    };
    (!change.is_account_change(), hash)
}
