//! Inspects and forgives write-offs.
//!
//! A *write-off* counts as spent the units that a lost node may have admitted from its quota share
//! without replicating them. A standalone node has write-offs only if it was restored from a
//! cluster's backup.

use tollkeeper_engine::batch::{Command, CommandBatch, CommandDetails, SubmitError};
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::shares::{ShareHolderId, ShareHolderStep};
use tollkeeper_engine::time::Now;
use tollkeeper_policy::did_you_mean;

use crate::{Core, SnapshotFailure};

use super::snapshots::Snapshots;

/// An unknown name is truncated to this length in the error.
const NAME_CHARS_MAX: usize = 128;

#[derive(Debug, thiserror::Error)]
pub enum ForgiveError {
    #[error("there is no limit `{name}`: {help}")]
    NoLimit { name: String, help: String },
    /// The cluster did not confirm the command, or a member does not support it.
    #[error("{}", .0.describe())]
    Undecided(SubmitError),
    #[error(
        "the write-offs are forgiven, but a restart would undo that: {0}; run `tollkeeper \
        snapshot now`"
    )]
    NotSaved(SnapshotFailure),
}

/// A handle for inspecting and forgiving write-offs.
#[derive(Clone, Copy)]
pub struct WriteOffs<'a> {
    pub(super) core: &'a Core,
    pub(super) snapshots: Snapshots<'a>,
}

impl WriteOffs<'_> {
    /// Returns the units that count as spent on the counter of `charge` because of write-offs.
    /// Excludes units that a bucket has already paid, which are indistinguishable from other usage.
    pub fn written_off_units(self, charge: &Charge, now: Now) -> u64 {
        self.core
            .state
            .outstanding_shares()
            .unpaid_write_off_units(charge, &self.core.state.table().pin(), now)
            .unwrap_or_default()
    }

    /// Forgives the write-offs of the limit `name` (`API.LIMIT`) for all customers. Returns the
    /// number of write-offs in the window that had the most.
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
                    &[],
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

    /// Returns the policy's log version and the id of each window of the limit `name`.
    fn limit_windows(self, name: &str) -> Result<(u64, Vec<LimitId>), ForgiveError> {
        let policy = &self.core.loaded().policy;
        let names: Vec<String> =
            policy.limits().iter().map(|limit| format!("{}.{}", limit.api, limit.name)).collect();
        let named = policy.limits().iter().zip(&names).filter(|(_, known)| *known == name);
        let windows: Vec<LimitId> = named.map(|(limit, _)| limit.id).collect();
        if windows.is_empty() {
            let suggestion = did_you_mean(name, names.iter().map(String::as_str));
            let help =
                suggestion.unwrap_or_else(|| "use API.LIMIT, such as `shop.search`".to_owned());
            return Err(ForgiveError::NoLimit {
                name: name.chars().take(NAME_CHARS_MAX).collect(),
                help,
            });
        }
        Ok((policy.log_version(), windows))
    }
}
