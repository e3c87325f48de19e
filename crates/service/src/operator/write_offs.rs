//! Write-offs as operators see them and forgive them. A single node has those of the cluster from
//! whose backup it was restored.
//!
//! A *write-off* counts as spent what a lost node may have admitted [from memory] without a flush.
//!
//! [from memory]: tollkeeper_engine::shares

use tollkeeper_engine::batch::{Command, CommandBatch, CommandDetails, SubmitError};
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::shares::{ShareHolderId, ShareHolderStep};
use tollkeeper_engine::time::Now;
use tollkeeper_policy::did_you_mean;

use crate::{Core, SnapshotFailure};

use super::snapshots::Snapshots;

/// The most characters of an unknown name that an error repeats.
const NAME_CHARS_MAX: usize = 128;

/// Why write-offs were not forgiven.
#[derive(Debug, thiserror::Error)]
pub enum ForgiveError {
    /// Caller: the policy has no such limit.
    #[error("there is no limit `{name}`: {help}")]
    NoLimit {
        /// What was asked for.
        name: String,
        /// What to write instead.
        help: String,
    },
    /// Operator: the cluster has not decided, or a member is older.
    #[error("{}", .0.describe())]
    Undecided(SubmitError),
    /// Operator: a single node could not save the result.
    #[error("they are forgiven, but a restart would undo that: {0}; run `tollkeeper snapshot now`")]
    NotSaved(SnapshotFailure),
}

/// Reads write-offs and *forgives* them, so that they no longer count.
#[derive(Clone, Copy)]
pub struct WriteOffs<'a> {
    pub(super) core: &'a Core,
    pub(super) snapshots: Snapshots<'a>,
}

impl WriteOffs<'_> {
    /// The units that a counter counts as spent because of write-offs. What a bucket has paid
    /// already cannot be told from its other use.
    pub fn written_off_units(self, charge: &Charge, now: Now) -> u64 {
        self.core
            .state
            .outstanding_shares()
            .unpaid_write_off_units(charge, &self.core.state.table().pin(), now)
            .unwrap_or_default()
    }

    /// Forgives all customers the write-offs of a limit, which is named `API.LIMIT`. Returns how
    /// many there were, in the window that had the most.
    ///
    /// # Errors
    /// See [`ForgiveError`].
    pub async fn forgive(self, name: &str) -> Result<usize, ForgiveError> {
        let (policy_version, windows) = self.limit_windows(name)?;
        let count = windows
            .iter()
            .map(|limit| self.core.state.share_registry().write_off_count(*limit))
            .max();

        let forgive = |limit: LimitId| {
            let step = ShareHolderStep::Forgive(limit);
            Command::ShareHolder { charges: 0, holder: ShareHolderId(0), sequence: 0, step }
        };
        let batch = CommandBatch {
            commands: windows.into_iter().map(forgive).collect(),
            ..CommandBatch::default()
        };

        match self.core.log() {
            // Shares have no bound while a member of the cluster runs an older release.
            Some(_) if self.core.state.outstanding_shares().bound().is_none() => {
                return Err(ForgiveError::Undecided(SubmitError::UnsupportedByMember));
            }
            Some(log) => {
                let result = log.submit(&batch, policy_version, None, None).await;
                result
                    .unwrap_or(Err(SubmitError::UnknownOutcome))
                    .map_err(ForgiveError::Undecided)?;
            }
            None => {
                self.core.state.apply_batch(
                    &batch,
                    self.core.now(),
                    |_| None,
                    None,
                    &mut CommandDetails::default(),
                );
                if let Some(saved) = self.snapshots.request()
                    && let Ok(Err(error)) = saved.await
                {
                    return Err(ForgiveError::NotSaved(error));
                }
            }
        }
        Ok(count.unwrap_or_default())
    }

    /// The version of the policy in force, and the numbers of all windows of one of its limits.
    fn limit_windows(self, name: &str) -> Result<(u64, Vec<LimitId>), ForgiveError> {
        let policy = &self.core.loaded().policy;
        let names: Vec<String> =
            policy.limits().iter().map(|limit| format!("{}.{}", limit.api, limit.name)).collect();
        let named = policy.limits().iter().zip(&names).filter(|(_, known)| *known == name);
        let windows: Vec<LimitId> = named.map(|(limit, _)| limit.id).collect();
        if windows.is_empty() {
            let guess = did_you_mean(name, names.iter().map(String::as_str));
            let help = guess.unwrap_or_else(|| "write API.LIMIT, such as `shop.search`".to_owned());
            return Err(ForgiveError::NoLimit {
                name: name.chars().take(NAME_CHARS_MAX).collect(),
                help,
            });
        }
        Ok((policy.log_version(), windows))
    }
}
