//! `tollkeeper chart`: the hidden command that the Helm chart's jobs run.
//!
//! The image has no shell, so the jobs' steps are implemented here. Each step is idempotent. It
//! reads the chart's ConfigMap from a directory, and calls the pods' admin ports.
//!
//! The chart must also work with older images, which reject unknown arguments, so it passes newer
//! options as environment variables.

mod members;
mod pods;
mod policy;
mod prepare;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Subcommand;

use crate::node::StartError;

use super::{fail_with, succeed, warn};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Run a step of the Helm chart's jobs
///
/// Every step is idempotent. Exits 0 on success and 2 on an error.
#[derive(Subcommand)]
pub(super) enum ChartCommand {
    /// Prepare for an install, upgrade or rollback: reject changes that would lose quorum, remove
    /// departing pods from the cluster, and apply the policy if it has changed
    Prepare(prepare::Prepare),
    /// Add every pod to the cluster. On install only, first create the cluster, or apply the policy
    /// if the volumes already contain one
    Members(members::Members),
    /// Restore a backup for a standalone node, unless the node already has data
    Restore(members::RestoreStandalone),
}

#[derive(Debug, thiserror::Error)]
enum ChartError {
    #[error("cannot read {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("cannot restore the backup: {0}")]
    Restore(#[from] StartError),
    /// A condition that may clear, so `retry_for` tries again.
    #[error("{0}")]
    Retryable(String),
    /// A permanent failure.
    #[error("{0}")]
    Refused(String),
}

impl ChartCommand {
    pub(super) fn run(self) -> ExitCode {
        let result = match self {
            Self::Prepare(prepare) => prepare.run(),
            Self::Members(members) => members.run(),
            Self::Restore(restore) => restore.run(),
        };
        result.map_or_else(fail_with, |()| succeed("done"))
    }
}

/// Repeats `step` for up to `time` while it returns a retryable error. Prints the reason whenever
/// it changes.
fn retry_for<T>(
    time: Duration,
    mut step: impl FnMut() -> Result<T, ChartError>,
) -> Result<T, ChartError> {
    let began = Instant::now();
    let mut last_reason = String::new();
    loop {
        match step() {
            Err(ChartError::Retryable(reason)) if began.elapsed() < time => {
                if reason != last_reason {
                    warn(&format!("waiting: {reason}"));
                }
                last_reason = reason;
            }
            result => return result,
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}
