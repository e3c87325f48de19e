//! Grants and revokes prepaid [credits].
//!
//! The node that is asked first rehearses the orders on a copy of their balances, which shows what
//! is wrong and how much memory they need. Applying them never fails for lack of memory.
//!
//! [credits]: tollkeeper_engine::billing::credits

use std::time::Duration;

use tollkeeper_engine::billing::credits::{
    CreditChange, CreditChangeError, CreditChangeOutcome, Credits, SavedCredits,
};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::state::headroom::OperatorRecord;
use tollkeeper_policy::{ChangeResult, CreditChanges, OperatorChange};

use crate::budget::MemoryBudget;
use crate::observe::audit::Author;
use crate::operator::change_queue::{ChangeQueue, NoCapacity};
use crate::operator::credit_text::grant_id;
use crate::operator::growth::CapacityError;
use crate::operator::records::{ChangeError, InvalidChange};
use crate::operator::submit::{RowsError, Submitter};
use crate::{Core, GatedChange};

/// A change takes no more orders once their [sizes](CreditChange::bytes_max) add up to this. They are
/// smaller on disk.
const CHANGE_BYTES: u64 = 192 << 10;

/// While too many orders are in no snapshot yet, further ones wait in pauses of this length.
const SNAPSHOT_PAUSE: Duration = Duration::from_millis(50);

const SNAPSHOT_PAUSES_MAX: usize = 6000;

/// The most balances that one order gives up, since checks wait meanwhile.
const DELETED_BALANCES_MAX: usize = 250;

/// What orders would do.
#[derive(Clone, Debug, Default)]
pub struct CreditDryRun {
    /// The outcome of each order.
    pub outcomes: Vec<Result<CreditChangeOutcome, CreditChangeError>>,
    /// For each order, whether its id is new.
    pub are_new: Vec<bool>,
    /// For each order, whether it changes what is stored under its id.
    pub are_changes: Vec<bool>,
    /// The most memory that the orders add.
    pub bytes: u64,
}

/// Rehearses, admits and places [`CreditChange`]s for prepaid credits.
#[derive(Clone, Copy)]
pub struct CreditSubmitter<'a> {
    pub(in crate::operator) core: &'a Core,
    pub(in crate::operator) submitter: Submitter<'a>,
    pub(in crate::operator) memory: MemoryBudget<'a>,
    pub(in crate::operator) change_queue: &'a ChangeQueue,
}

impl CreditSubmitter<'_> {
    /// Waits until this node has every order and charge that its cluster has answered.
    ///
    /// # Errors
    /// A member does not know credits, or the cluster did not decide.
    pub async fn read_barrier(self) -> Result<(), RowsError> {
        if let Some(obstacle) = self.core.peers().upgrade_blocker(GatedChange::Credits) {
            return Err(InvalidChange::CreditsNeedUpgrade { obstacle }.into());
        }
        self.submitter.read_barrier().await
    }

    /// Tests whether all members can apply these orders.
    ///
    /// # Errors
    /// A member runs a release that cannot read one of them.
    pub fn check_members_support(self, credit_changes: &[CreditChange]) -> Result<(), RowsError> {
        if !self.core.state.are_holds_enabled()
            && credit_changes.iter().any(CreditChange::needs_format_7)
        {
            self.submitter.require_member_support(GatedChange::PartialRevocation)?;
        }
        Ok(())
    }

    /// Says what orders would do, one after the other. Changes nothing.
    pub fn dry_run(self, credit_changes: &[CreditChange]) -> CreditDryRun {
        let mut touched = SavedCredits::default();
        for credit_change in credit_changes {
            let credits = self.core.state.credits();
            let owner =
                credits.find(credit_change.series(), grant_id(credit_change)).map(|(key, _)| key);
            let customer =
                if let CreditChange::Grant(grant) = credit_change { Some(grant.key) } else { None };
            for key in owner.into_iter().chain(customer) {
                if touched.get(key).is_none()
                    && let Some(balance) = credits.balance(key)
                {
                    touched.insert(key, (*balance).clone());
                }
            }
        }

        let now = self.core.credits_time();
        let mut copy = Credits::new(self.core.state.seed(), touched);
        let before = copy.bytes();
        let mut dry_run = CreditDryRun::default();
        for credit_change in credit_changes {
            let known = copy.find(credit_change.series(), grant_id(credit_change));
            let outcome = copy.apply(credit_change, now);
            let is_change = match outcome {
                Ok(CreditChangeOutcome::UnknownId) => {
                    copy.find(credit_change.series(), grant_id(credit_change)) != known
                }
                _ => outcome == Ok(CreditChangeOutcome::Applied),
            };

            dry_run.outcomes.push(outcome);
            dry_run.are_new.push(known.is_none());
            dry_run.are_changes.push(is_change);
        }
        CreditDryRun { bytes: copy.bytes().saturating_sub(before), ..dry_run }
    }

    /// The orders that drop all balances of a limit, each for a change of its own. It reads all
    /// balances.
    pub fn deletion_changes(self, series: SeriesId) -> Vec<CreditChange> {
        let balances = self.core.state.credits().balances();
        if balances.iter().nth(DELETED_BALANCES_MAX).is_none()
            || !self.core.state.are_holds_enabled()
        {
            return vec![CreditChange::DeleteBalances(series)];
        }
        let keys = balances.keys_of(series);
        keys.chunks(DELETED_BALANCES_MAX)
            .map(|keys| CreditChange::DeleteSomeBalances(series, keys.to_vec()))
            .collect()
    }

    /// Tests whether the balances may grow by `bytes`.
    ///
    /// # Errors
    /// There is no memory for `bytes` more.
    pub fn admit(self, bytes: u64) -> Result<(), ChangeError> {
        self.memory.check_record_capacity(OperatorRecord::Grant, bytes).map_err(|_| {
            let setting = self.memory.stats().setting();
            CapacityError::GrantMemory { bytes, setting }.into()
        })
    }

    /// Performs orders that are rehearsed and admitted, and waits until they are on disk.
    ///
    /// # Errors
    /// Some orders may be in force despite an error. It is safe to send them again.
    pub async fn submit(
        self,
        by: Author,
        changes: Vec<CreditChange>,
    ) -> Result<Vec<Result<CreditChangeOutcome, CreditChangeError>>, RowsError> {
        let mut outcomes = Vec::new();
        for changes in split_into_changes(changes) {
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

/// Divides orders into changes. An imported grant stays with its revocation, so that it never pays.
fn split_into_changes(credit_changes: Vec<CreditChange>) -> Vec<Vec<CreditChange>> {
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
