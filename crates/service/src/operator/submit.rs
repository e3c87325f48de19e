//! Submits operator changes and records them in the audit log.
//!
//! A standalone node applies a change directly, and a cluster node proposes it to the Raft log.
//!
//! | request | submitted as | audit log |
//! | --- | --- | --- |
//! | one row | one batch | one line per change |
//! | several rows | a sequence of small batches | one line per change, or a summary |
//!
//! Each node resolves checks by its own copy of the records. A request with rows therefore ends
//! with one wait, until the other voters have applied its changes too.

use std::collections::BTreeMap;

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_policy::{ChangeResult, OperatorChange, StoredOverride};

use crate::budget::MemoryBudget;
use crate::observe::audit::{AuditEntry, Author, ChangeText};
use crate::{AuditLog, Core};

use super::audit_text::{describe, in_doubt_text, label};
use super::change_queue::{NotSaved, PendingSave};
use super::records::{AppliedChange, ChangeError, InvalidChange, Records};
use super::rows::{LayerSelector, PlanMode, Row, RowPlan};
use super::transitions::Transitions;

/// A request with more changes than this gets a summary instead of one audit line per change.
const LINES_MAX: usize = 20;

/// The reason why rows or a change failed. Some changes may still have been applied.
#[derive(Debug)]
pub enum RowsError {
    Refused(ChangeError),
    /// The cluster did not confirm the change.
    Undecided(SubmitError),
    NotSaved(NotSaved),
}

impl From<ChangeError> for RowsError {
    fn from(error: ChangeError) -> Self {
        Self::Refused(error)
    }
}

impl From<InvalidChange> for RowsError {
    fn from(error: InvalidChange) -> Self {
        Self::Refused(error.into())
    }
}

/// The result of applying a single row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedRow {
    /// The result of the row's first change, which is for the record that the row names.
    pub result: ChangeResult,
    /// See `RowReport::warning`.
    pub warning: Option<String>,
    /// The overrides that the row replaced or removed, according to this node.
    pub replaced: Vec<StoredOverride>,
    /// The voters that did not confirm that they have applied the row.
    pub unconfirmed: Vec<u64>,
}

/// Changes, each with its weight for batching.
pub(super) type WeightedChanges = Vec<(OperatorChange, usize)>;

/// A handle for submitting operator changes.
#[derive(Clone, Copy)]
pub struct Submitter<'a> {
    pub(super) core: &'a Core,
    pub(super) records: Records<'a>,
    pub(super) memory: MemoryBudget<'a>,
    pub(super) audit: &'a AuditLog,
}

impl Submitter<'_> {
    /// Waits until this node has applied every committed change, by submitting an empty batch.
    /// Planning against stale records could skip a necessary change.
    pub(super) async fn read_barrier(self) -> Result<(), RowsError> {
        if self.core.cluster_control().is_ok() {
            drop(self.submit(OperatorChange::Batch(Vec::new())).await?);
        }
        Ok(())
    }

    /// Applies one row, and waits until the result is durable and in force.
    pub async fn apply_row(self, by: Author, row: Row) -> Result<AppliedRow, RowsError> {
        // Choosing a free layer needs the latest overrides, and planning the transitions needs the
        // account's latest usage.
        if matches!(row, Row::SetOverride(_, LayerSelector::Top))
            || row.may_move_windows(&self.core.policy.load().policy)
        {
            self.read_barrier().await?;
        }

        let loaded = self.core.policy.load_full();
        let mut plan = RowPlan::new(&loaded, PlanMode::All);
        let mut warning = plan.add(row).map_err(InvalidChange::Row)?.warning;

        let transitions = Transitions::plan(self.core, &loaded, &plan.changes);
        plan.growth += transitions.growth;
        // The transitions share a batch with the row, and go last because the row's result must be
        // first.
        plan.changes.extend(transitions.changes);
        for (_, transition_warning) in transitions.notes {
            add_note(&mut warning, transition_warning);
        }

        self.admit_records(plan.growth)?;
        let changes = plan.changes.into_iter().map(|(change, _)| change).collect();
        let results = match self.apply_change(by, OperatorChange::Batch(changes)).await? {
            ChangeResult::Batch(results) => results,
            result => vec![result],
        };

        let result = results.into_iter().reduce(merge_alternate_spelling);
        Ok(AppliedRow {
            result: result.unwrap_or(ChangeResult::Batch(Vec::new())),
            warning,
            replaced: plan.replaced,
            unconfirmed: self.confirm_changes().await?,
        })
    }

    /// Waits until the voters that are in contact resolve checks by the records that this node has.
    /// Returns the voters that did not confirm.
    pub(super) async fn confirm_changes(self) -> Result<Vec<u64>, RowsError> {
        let Ok(cluster) = self.core.cluster_control() else { return Ok(Vec::new()) };
        // This fails only if the node is stopping.
        let confirmed = cluster.confirm_changes().await;
        confirmed.map_err(|_| RowsError::Undecided(SubmitError::UnknownOutcome))
    }

    /// Submits and audits `change`, and waits until it is durable.
    pub async fn apply_change(
        self,
        by: Author,
        change: OperatorChange,
    ) -> Result<ChangeResult, RowsError> {
        let count = change.parts().len();
        let (applied, saved) = AuditLines::new(self, by, count).submit(change).await?;
        saved.await.map_err(RowsError::NotSaved)?;
        Ok(applied)
    }

    /// Submits `change` without auditing it.
    async fn submit(self, change: OperatorChange) -> Result<AppliedChange, RowsError> {
        let Ok(cluster) = self.core.cluster_control() else {
            return Ok(self.records.apply_change(change)?);
        };
        let applied = cluster.apply_change(&change).await.map_err(RowsError::Undecided)?;
        Ok((applied.map_err(InvalidChange::RefusedByCluster)?, PendingSave::default()))
    }
}

pub(super) fn add_note(warning: &mut Option<String>, new_warning: String) {
    *warning = Some(match warning.take() {
        Some(first) => format!("{first}; {new_warning}"),
        None => new_warning,
    });
}

/// Keeps the first result, but reports a record that was removed under another spelling as the
/// previous value.
fn merge_alternate_spelling(result: ChangeResult, later: ChangeResult) -> ChangeResult {
    match (result, later) {
        (
            ChangeResult::IdentityPut { api, before: None },
            ChangeResult::IdentityRemoved { removed, .. },
        ) => ChangeResult::IdentityPut { api, before: removed },
        (result, _) => result,
    }
}

/// A guard that submits changes and writes their audit lines.
///
/// The client may disconnect at any time, so the remaining lines are written on drop. Changes whose
/// outcome is still unknown are logged as in doubt.
pub(super) struct AuditLines<'a> {
    submitter: Submitter<'a>,
    author: Author,
    /// The lines of the change that is in flight.
    pending: Vec<ChangeText>,
    /// `Some` if there are too many changes to log individually.
    summary: Option<Summary>,
}

/// Counts of changes, by label.
#[derive(Default)]
struct Summary {
    before: String,
    applied: BTreeMap<String, usize>,
    pending: BTreeMap<String, usize>,
}

impl<'a> AuditLines<'a> {
    /// Creates a guard for a request with this many changes in total.
    pub(super) fn new(submitter: Submitter<'a>, author: Author, changes: usize) -> Self {
        let summary = (changes > LINES_MAX).then(|| {
            let loaded = submitter.core.policy.load();
            let identities = loaded.identities.count();
            let accounts = loaded.identities.account_record_count();
            let overrides = loaded.overrides().records().count();
            let before =
                format!("{identities} identities, {accounts} accounts, {overrides} overrides");
            Summary { before, ..Summary::default() }
        });
        Self { submitter, author, pending: Vec::new(), summary }
    }

    pub(super) async fn submit(
        &mut self,
        change: OperatorChange,
    ) -> Result<AppliedChange, RowsError> {
        let parts = change.parts();
        match &mut self.summary {
            None => {
                self.pending =
                    parts.iter().map(|part| describe(self.submitter.core, part)).collect()
            }
            Some(summary) => {
                for same_label in parts.chunk_by(|a, b| label(a) == label(b)) {
                    *summary.pending.entry(label(&same_label[0]).concat()).or_default() +=
                        same_label.len();
                }
            }
        }

        let applied = self.submitter.submit(change).await;
        match &applied {
            Ok(_) => self.confirm_pending(),
            // The lines stay pending, so `drop` logs the change as in doubt.
            Err(RowsError::Undecided(SubmitError::UnknownOutcome)) => {}
            Err(_) => self.discard_pending(),
        }
        applied
    }

    fn confirm_pending(&mut self) {
        if let Some(summary) = &mut self.summary {
            for (kind, count) in core::mem::take(&mut summary.pending) {
                *summary.applied.entry(kind).or_default() += count;
            }
        }
        for line in core::mem::take(&mut self.pending) {
            self.log(line);
        }
    }

    fn discard_pending(&mut self) {
        self.pending.clear();
        if let Some(summary) = &mut self.summary {
            summary.pending.clear();
        }
    }

    /// Logs one line for `counts`, unless they are all zero. `qualify` qualifies the result, for
    /// example as in doubt.
    fn log_summary(
        &self,
        counts: &BTreeMap<String, usize>,
        before: &str,
        qualify: fn(&str) -> String,
    ) {
        let total: usize = counts.values().sum();
        if total == 0 {
            return;
        }

        let counts: Vec<_> = counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        let what = format!("{total} records at once");
        self.log(ChangeText {
            what,
            before: before.to_owned(),
            after: qualify(&counts.join(", ")),
        });
    }

    fn log(&self, ChangeText { what, before, after }: ChangeText) {
        self.submitter.audit.push(AuditEntry { author: self.author.clone(), what, before, after });
    }
}

impl Drop for AuditLines<'_> {
    fn drop(&mut self) {
        for line in core::mem::take(&mut self.pending) {
            self.log(ChangeText { after: in_doubt_text(&line.after), ..line });
        }

        let Some(Summary { before, applied, pending }) = self.summary.take() else { return };
        self.log_summary(&applied, &before, str::to_owned);
        self.log_summary(&pending, &before, in_doubt_text);
    }
}
