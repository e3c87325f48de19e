//! On-demand snapshots. The service does no file I/O, so the node registers a callback that takes
//! them.

use std::ops::Deref;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::{Core, NodeError};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SnapshotReport {
    /// The path of the file.
    pub file: String,
    /// The number of counters, including those for permits.
    pub counters: u64,
    pub bytes: u64,
    /// How long the snapshot took.
    pub seconds: f64,
}

/// A snapshot that has been written, and the contents of its file.
pub struct TakenSnapshot {
    pub report: SnapshotReport,
    /// Remains readable after a later snapshot replaces the file.
    pub bytes: Box<dyn Deref<Target = [u8]> + Send>,
}

impl AsRef<[u8]> for TakenSnapshot {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotFailure {
    #[error(transparent)]
    NotWritten(NodeError),
    #[error("cannot read {file}: {reason}")]
    Unreadable { file: String, reason: NodeError },
    #[error("the node is stopping")]
    Stopping,
}

pub type SnapshotReply = oneshot::Receiver<Result<TakenSnapshot, SnapshotFailure>>;

pub type RequestSnapshot = Box<dyn Fn() -> SnapshotReply + Send + Sync>;

/// A handle for requesting snapshots.
#[derive(Clone, Copy)]
pub struct Snapshots<'a> {
    pub(super) core: &'a Core,
    pub(super) request: &'a OnceLock<RequestSnapshot>,
}

impl Snapshots<'_> {
    /// Registers the callback. Only the first call has an effect.
    pub fn set_request_fn(self, request: RequestSnapshot) {
        let _ = self.request.set(request);
    }

    pub fn are_enabled(self) -> bool {
        self.request.get().is_some()
    }

    /// Returns a warning if the policy has billed limits and the node persists nothing. With
    /// `--for-tests` that is intended, so there is no warning.
    pub fn storage_warning(self) -> Option<&'static str> {
        if self.are_enabled() || self.core.is_in_cluster() || self.core.clock.is_test_controlled() {
            return None;
        }
        let has_billed_limits =
            self.core.loaded().policy.api_limits().any(|(_, limit)| limit.is_billed());
        has_billed_limits.then_some(
            "totals and credits are only in memory, so they will be lost on restart: start the \
             server with `--data DIR`",
        )
    }

    /// Requests a snapshot. Returns `None` if the node has no data directory.
    pub fn request(self) -> Option<SnapshotReply> {
        self.request.get().map(|request| request())
    }
}
