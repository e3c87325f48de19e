//! Previews and submits grants, revocations and deletions of prepaid credits.
//!
//! The node that receives the changes first does a dry run on a copy of the affected balances,
//! which finds errors and measures the memory needed. Applying the changes never fails for lack of
//! memory.

use std::time::Duration;

use tollkeeper_engine::billing::credits::{
    CreditChange, CreditChangeError, CreditChangeOutcome, Credits, SavedCredits,
};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::rules::SharedRulesVersion;
use tollkeeper_engine::state::headroom::DemandClass;
use tollkeeper_policy::{ChangeResult, CreditChanges, OperatorChange};

use crate::Core;
use crate::budget::MemoryBudget;
use crate::observe::audit::Author;
use crate::operator::change_queue::{ChangeQueue, NoCapacity};
use crate::operator::credit_text::grant_id;
use crate::operator::growth::CapacityError;
use crate::operator::records::ChangeError;
use crate::operator::submit::{RowsError, Submitter};

/// The size at which a list of credit changes is split into another operator change, as measured by
/// [`CreditChange::bytes_max`]. The size on disk is smaller.
const CHANGE_BYTES: u64 = 192 << 10;

const SNAPSHOT_PAUSE: Duration = Duration::from_millis(50);

/// Limits the wait for snapshots to five minutes.
const SNAPSHOT_PAUSES_MAX: usize = 6000;

/// The maximum number of balances that one change deletes. Checks wait during a deletion.
const DELETED_BALANCES_MAX: usize = 250;

/// The predicted results of a list of credit changes. Each vector has one element per change.
#[derive(Clone, Debug, Default)]
pub struct CreditDryRun {
    pub outcomes: Vec<Result<CreditChangeOutcome, CreditChangeError>>,
    /// Whether the change's grant id was previously unknown.
    pub are_new: Vec<bool>,
    /// Whether the change would modify the ledger.
    pub are_changes: Vec<bool>,
    /// An upper bound on the additional memory that the changes would use.
    pub bytes: u64,
}

/// A handle for changing prepaid credits.
#[derive(Clone, Copy)]
pub struct CreditSubmitter<'a> {
    pub(in crate::operator) core: &'a Core,
    pub(in crate::operator) submitter: Submitter<'a>,
    pub(in crate::operator) memory: MemoryBudget<'a>,
    pub(in crate::operator) change_queue: &'a ChangeQueue,
}

impl CreditSubmitter<'_> {
    /// Waits until this node has applied every committed change.
    pub async fn read_barrier(self) -> Result<(), RowsError> {
        self.submitter.read_barrier().await
    }

    /// Applies `credit_changes` to a copy of the affected balances, and returns the results.
    pub fn dry_run(self, credit_changes: &[CreditChange]) -> CreditDryRun {
        let mut touched = SavedCredits::default();
        for change in credit_changes {
            let credits = self.core.state.credits();
            let owner = credits.find(change.series(), grant_id(change)).map(|(key, _)| key);
            let customer =
                if let CreditChange::Grant(grant) = change { Some(grant.key) } else { None };
            for key in owner.into_iter().chain(customer) {
                if touched.get(key).is_none()
                    && let Some(balance) = credits.balance(key)
                {
                    touched.insert(key, (*balance).clone());
                }
            }
        }

        let now = self.core.credits_time();
        let mut copy = Credits::new(self.core.state.seed(), touched, SharedRulesVersion::latest());
        let before = copy.bytes();
        let mut dry_run = CreditDryRun::default();
        for change in credit_changes {
            let known = copy.find(change.series(), grant_id(change));
            let outcome = copy.apply(change, now);
            let is_change = match outcome {
                // Revoking an unknown id modifies the ledger only if the revocation is not recorded
                // yet.
                Ok(CreditChangeOutcome::UnknownId) => {
                    copy.find(change.series(), grant_id(change)) != known
                }
                _ => outcome == Ok(CreditChangeOutcome::Applied),
            };

            dry_run.outcomes.push(outcome);
            dry_run.are_new.push(known.is_none());
            dry_run.are_changes.push(is_change);
        }
        CreditDryRun { bytes: copy.bytes().saturating_sub(before), ..dry_run }
    }

    /// Returns the changes that delete all balances of `series`. Submit each one separately.
    ///
    /// A large deletion is split, which takes a scan of all balances.
    pub fn deletion_changes(self, series: SeriesId) -> Vec<CreditChange> {
        let balances = self.core.state.credits().balances();
        if balances.iter().nth(DELETED_BALANCES_MAX).is_none() {
            return vec![CreditChange::DeleteBalances(series)];
        }
        let keys = balances.keys_of(series);
        keys.chunks(DELETED_BALANCES_MAX)
            .map(|keys| CreditChange::DeleteSomeBalances(series, keys.to_vec()))
            .collect()
    }

    /// Checks that the memory budget has `bytes` left for grants.
    pub fn admit(self, bytes: u64) -> Result<(), ChangeError> {
        self.memory.admit_records(DemandClass::Grant, bytes).map_err(|_| {
            let setting = self.memory.stats().setting();
            CapacityError::GrantMemory { bytes, setting }.into()
        })
    }

    /// Applies `changes` in order, and returns one outcome for each once they are durable. The
    /// caller must have called [`Self::dry_run`] and [`Self::admit`].
    ///
    /// After an error, some of the changes may have been applied. Retrying is safe.
    pub async fn submit(
        self,
        by: Author,
        changes: Vec<CreditChange>,
    ) -> Result<Vec<Result<CreditChangeOutcome, CreditChangeError>>, RowsError> {
        let mut outcomes = Vec::new();
        for changes in split_into_chunks(changes) {
            self.wait_for_snapshots().await?;
            let change =
                OperatorChange::Credits(CreditChanges { at: self.core.credits_time(), changes });
            if let ChangeResult::Credits(applied) =
                self.submitter.apply_change(by.clone(), change).await?
            {
                outcomes.extend(applied);
            }
            tokio::task::yield_now().await;
        }
        Ok(outcomes)
    }

    /// Applies backpressure while too many saved changes are not yet covered by a snapshot.
    async fn wait_for_snapshots(self) -> Result<(), ChangeError> {
        for _ in 0..SNAPSHOT_PAUSES_MAX {
            if !self.change_queue.waits_for_snapshots() {
                return Ok(());
            }
            tokio::time::sleep(SNAPSHOT_PAUSE).await;
        }
        Err(NoCapacity::QueueFull.into())
    }
}

/// Splits `credit_changes` into chunks of about `CHANGE_BYTES`. An imported grant stays in the same
/// chunk as its revocation, so that it can never be spent.
fn split_into_chunks(credit_changes: Vec<CreditChange>) -> Vec<Vec<CreditChange>> {
    let mut changes = Vec::new();
    let mut change: Vec<CreditChange> = Vec::new();
    let mut bytes = 0;
    for credit_change in credit_changes {
        let is_pair = matches!(
            (change.last(), &credit_change),
            (Some(CreditChange::Grant(_)), CreditChange::Revoke(..))
        );
        if bytes >= CHANGE_BYTES && !is_pair {
            changes.push(core::mem::take(&mut change));
            bytes = 0;
        }
        bytes += credit_change.bytes_max();
        change.push(credit_change);
    }
    if !change.is_empty() {
        changes.push(change);
    }
    changes
}
