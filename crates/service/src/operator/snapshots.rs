//! Snapshots that are asked for. `node` writes them.

use std::ops::Deref;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::{Core, NodeReason};

/// A snapshot that was written.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SnapshotReport {
    /// Path of the file.
    pub file: String,
    /// The number of counters in it, including those of permits.
    pub counters: u64,
    /// Size of the file.
    pub bytes: u64,
    /// How long it took to write.
    pub seconds: f64,
}

/// A snapshot that was written, and the bytes of its file.
pub struct TakenSnapshot {
    /// What was written.
    pub report: SnapshotReport,
    /// The file's bytes. They stay readable when a later snapshot replaces the file.
    pub bytes: Box<dyn Deref<Target = [u8]> + Send>,
}

impl AsRef<[u8]> for TakenSnapshot {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Operator: why a request for a snapshot has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotFailure {
    #[error(transparent)]
    NotWritten(NodeReason),
    #[error("cannot read {file}: {reason}")]
    Unreadable { file: String, reason: NodeReason },
    #[error("the node is stopping")]
    Stopping,
}

/// Resolves to a snapshot, or to the reason why none was written.
pub type SnapshotReply = oneshot::Receiver<Result<TakenSnapshot, SnapshotFailure>>;

/// Asks for a snapshot now.
pub type RequestSnapshot = Box<dyn Fn() -> SnapshotReply + Send + Sync>;

/// Passes requests for snapshots to `node`, if that has a data directory.
#[derive(Clone, Copy)]
pub struct Snapshots<'a> {
    pub(super) core: &'a Core,
    pub(super) request: &'a OnceLock<RequestSnapshot>,
}

impl Snapshots<'_> {
    /// Says how to ask for a snapshot, if the node has a data directory. Only the first call
    /// counts.
    pub fn set_request_fn(self, request: RequestSnapshot) {
        let _ = self.request.set(request);
    }

    /// Whether the node writes snapshots.
    pub fn are_enabled(self) -> bool {
        self.request.get().is_some()
    }

    /// Says that a restart forgets money, if it does. With `--for-tests`, the operator wants that.
    pub fn storage_warning(self) -> Option<&'static str> {
        if self.are_enabled() || self.core.is_in_cluster() || self.core.clock.is_test_controlled() {
            return None;
        }
        let has_money = self.core.loaded().policy.api_limits().any(|(_, limit)| limit.is_billed());
        has_money.then_some(
            "totals and credits are only in memory, so a restart forgets them: start the server \
             with `--data DIR`",
        )
    }

    /// Asks for a snapshot now. `None`: the node has no data directory.
    pub fn request(self) -> Option<SnapshotReply> {
        self.request.get().map(|request| request())
    }
}
