//! Carries out what operators ask for: on this node, or through the log on all nodes of its
//! cluster. It also writes the lines of the audit log.
//!
//! | what is asked | how it is made | in the audit log |
//! | --- | --- | --- |
//! | one [row] that nodes of [format 3] understand | as single changes | a line for each change |
//! | any other single row | as one batch | the same |
//! | several rows | as small batches, one after the other | the same, or one line with counts |
//!
//! [row]: crate::Row
//! [format 3]: super::legacy

use std::collections::BTreeMap;

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_policy::{ChangeResult, OperatorChange, StoredOverride};

use crate::budget::MemoryBudget;
use crate::observe::audit::{AuditEntry, Author, ChangeText};
use crate::{AuditLog, Core, GatedChange, LoadedPolicy};

use super::audit_text::{describe, in_doubt_text, label};
use super::change_queue::{NotSaved, PendingSave};
use super::legacy::check_for_older_nodes;
use super::records::{AppliedChange, ChangeError, InvalidChange, Records};
use super::rows::{LayerSelector, PlanMode, Row, RowPlan};
use super::transitions::Transitions;

/// More changes than this at once share one line of the audit log.
const LINES_MAX: usize = 20;

/// How many other changes may be on their way to the log, and be applied first.
const IN_FLIGHT_CHANGES_MAX: usize = 2000;

/// Why rows or a change were not carried out, or perhaps only in part.
#[derive(Debug)]
pub enum RowsError {
    /// Caller or operator: see the error.
    Refused(ChangeError),
    /// Operator: the cluster did not decide.
    Undecided(SubmitError),
    /// Operator: the changes are in force, but not on disk.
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

/// What came of a single row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedRow {
    /// The result of the row's first change, which is that of the record that it names.
    pub result: ChangeResult,
    /// Why a tier was recorded only with the identity, and not for its account.
    pub note: Option<String>,
    /// See [`RowReport::warning`](super::rows::RowReport::warning).
    pub warning: Option<String>,
    /// The overrides that the row has replaced or removed, as this node knew them.
    pub replaced: Vec<StoredOverride>,
}

/// Changes, each with its weight.
pub(super) type WeightedChanges = Vec<(OperatorChange, usize)>;

/// Admits an operator's change, makes it on all nodes, and logs it.
#[derive(Clone, Copy)]
pub struct Submitter<'a> {
    pub(super) core: &'a Core,
    pub(super) records: Records<'a>,
    pub(super) memory: MemoryBudget<'a>,
    pub(super) audit: &'a AuditLog,
}

impl Submitter<'_> {
    /// Waits until this node has all that its cluster has answered. Otherwise a row that makes a
    /// difference could be skipped.
    pub(super) async fn read_barrier(self) -> Result<(), RowsError> {
        self.require_member_support(GatedChange::Batch)?;
        if self.core.cluster_control().is_ok() {
            drop(self.submit(OperatorChange::Batch(Vec::new())).await?);
        }
        Ok(())
    }

    /// Carries out one row.
    ///
    /// # Errors
    /// See [`RowsError`].
    pub async fn apply_row(self, by: Author, row: Row) -> Result<AppliedRow, RowsError> {
        let row = self.adapt_to_members(row).await;
        if row.may_move_windows(&self.core.policy.load().policy) {
            // This node must know all that the account has used.
            self.read_barrier().await?;
        }

        let loaded = self.core.policy.load_full();
        let mut plan = RowPlan::new(&loaded, PlanMode::All);
        let mut warning = plan.add(row).map_err(InvalidChange::Row)?.warning;

        // The transitions go into one batch with the row, whose result must be the first.
        let transitions = Transitions::plan(self.core, &loaded, &plan.changes);
        plan.growth += transitions.growth;
        plan.changes.extend(transitions.changes);
        for (_, transition_warning) in transitions.notes {
            add_note(&mut warning, transition_warning);
        }

        let replaced = core::mem::take(&mut plan.replaced);
        let (changes, transition_warning) = self.compatible_changes(plan, &loaded)?;
        let mut results = Vec::new();
        for change in changes {
            match self.apply_change(by.clone(), change).await? {
                ChangeResult::Batch(parts) => results.extend(parts),
                result => results.push(result),
            }
        }

        let result = results.into_iter().reduce(merge_alternate_spelling);
        Ok(AppliedRow {
            result: result.unwrap_or(ChangeResult::Batch(Vec::new())),
            note: transition_warning,
            warning,
            replaced,
        })
    }

    /// Prepares a row that sets an override on top. This node must know which layers are taken.
    /// Beside older members it is a plain one, if nothing is below it.
    async fn adapt_to_members(self, row: Row) -> Row {
        let Row::SetOverride(record, LayerSelector::Top) = row else { return row };
        // The error is not lost: if the node cannot catch up, the change itself fails too.
        let _ = self.read_barrier().await;
        let loaded = self.core.policy.load();
        let mut plan = RowPlan::new(&loaded, PlanMode::All);
        let takes_lowest_layer = self.core.peers().upgrade_blocker(GatedChange::Override).is_some()
            && plan.add(Row::SetOverride(record.clone(), LayerSelector::All)).is_ok()
            && plan.replaced.is_empty();
        Row::SetOverride(
            record,
            if takes_lowest_layer { LayerSelector::All } else { LayerSelector::Top },
        )
    }

    /// Checks that all members know this kind of change.
    pub(super) fn require_member_support(self, change: GatedChange) -> Result<(), RowsError> {
        match self.core.peers().upgrade_blocker(change) {
            Some(obstacle) => Err(InvalidChange::OutdatedMember { obstacle }.into()),
            None => Ok(()),
        }
    }

    /// Refuses overrides that older members would not apply.
    pub(super) fn check_members_support(self, changes: &WeightedChanges) -> Result<(), RowsError> {
        let Err(refusal) = self.require_member_support(GatedChange::Override) else {
            return Ok(());
        };
        let policy = &self.core.policy.load().policy;
        let is_newer = |change: &OperatorChange| match change {
            OperatorChange::SetOverride(record) if record.is_for_network(policy) => true,
            change => change.is_stacked_override(),
        };
        if changes.iter().any(|(change, _)| is_newer(change)) { Err(refusal) } else { Ok(()) }
    }

    /// The changes of a row in a form that all nodes know, and the [note](AppliedRow::note).
    fn compatible_changes(
        self,
        plan: RowPlan<'_>,
        loaded: &LoadedPolicy,
    ) -> Result<(Vec<OperatorChange>, Option<String>), RowsError> {
        self.check_members_support(&plan.changes)?;
        self.admit_records(plan.growth)?;

        let mut changes: Vec<_> = plan.changes.into_iter().map(|(change, _)| change).collect();
        let check = |changes: &[OperatorChange], others| {
            changes.iter().try_for_each(|change| check_for_older_nodes(loaded, change, others))
        };
        if check(&changes, IN_FLIGHT_CHANGES_MAX).is_ok() {
            return Ok((changes, None));
        }
        let Some(obstacle) = self.core.peers().upgrade_blocker(GatedChange::Batch) else {
            return Ok((vec![OperatorChange::Batch(changes)], None));
        };

        // Older members know no tiers of accounts, so a new account's tier goes with its identity.
        let mut warning = None;
        if let [OperatorChange::PutIdentity(identity), .., OperatorChange::PutIdentity(account)] =
            &mut changes[..]
            && plan.growth.accounts > 0
        {
            identity.account.tier = account.account.tier.take();
            changes.pop();
            warning = Some(format!(
                "the tier is only for this identity, not for its account: {obstacle}"
            ));
        }
        check(&changes, 0).map_err(|cause| InvalidChange::RowNeedsUpgrade { cause, obstacle })?;
        Ok((changes, warning))
    }

    /// Makes a change, logs it, and waits until it is on disk.
    ///
    /// # Errors
    /// See [`RowsError`].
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

/// Adds to the result of a change what became of a record with another spelling.
fn merge_alternate_spelling(result: ChangeResult, respelled: ChangeResult) -> ChangeResult {
    match (result, respelled) {
        (
            ChangeResult::IdentityPut { api, before: None },
            ChangeResult::IdentityRemoved { removed, .. },
        ) => ChangeResult::IdentityPut { api, before: removed },
        (result, _) => result,
    }
}

/// Makes changes, and logs them. It finishes its lines when it is dropped, because the client may
/// leave at any time.
pub(super) struct AuditLines<'a> {
    submitter: Submitter<'a>,
    by: Author,
    /// Lines about the change that is on its way.
    pending: Vec<ChangeText>,
    /// `None` if each change gets a line.
    summary: Option<Summary>,
}

/// How many changes of each [kind](label) there are.
#[derive(Default)]
struct Summary {
    before: String,
    applied: BTreeMap<String, usize>,
    pending: BTreeMap<String, usize>,
}

impl<'a> AuditLines<'a> {
    pub(super) fn new(submitter: Submitter<'a>, by: Author, changes: usize) -> Self {
        let summary = (changes > LINES_MAX).then(|| {
            let loaded = submitter.core.policy.load();
            let identities = loaded.identities.count();
            let accounts = loaded.identities.account_record_count();
            let overrides = loaded.overrides().records().count();
            let before =
                format!("{identities} identities, {accounts} accounts, {overrides} overrides");
            Summary { before, ..Summary::default() }
        });
        Self { submitter, by, pending: Vec::new(), summary }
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
            // The lines stay pending, so `drop` logs that the change was perhaps made.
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

    /// Logs one line for many changes, if there are any. `word` says how sure their result is.
    fn log_summary(
        &self,
        counts: &BTreeMap<String, usize>,
        before: &str,
        word: fn(&str) -> String,
    ) {
        let total: usize = counts.values().sum();
        if total == 0 {
            return;
        }

        let counts: Vec<_> = counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        let what = format!("{total} records at once");
        self.log(ChangeText { what, before: before.to_owned(), after: word(&counts.join(", ")) });
    }

    fn log(&self, ChangeText { what, before, after }: ChangeText) {
        self.submitter.audit.push(AuditEntry { author: self.by.clone(), what, before, after });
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
