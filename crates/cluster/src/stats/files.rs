//! Tracks snapshot results and damaged files, and derives alarms from them.

use std::io;
use std::sync::Arc;

use tokio::sync::watch;
use tollkeeper_disk::SnapshotCounts;
use tollkeeper_engine::time::SECOND;

use crate::host::Clocks;

use super::NodeStats;

/// How long the damage alarm stays raised after damage was last found.
const ALARM_NANOS: u64 = 3600 * SECOND;

/// How long a leader retries reading a damaged entry. After that, Raft gets the error and the node
/// exits.
const RETRY_NANOS_MAX: u64 = 60 * SECOND;

/// Watch channels for events that concern this node's files.
#[derive(Default)]
pub(crate) struct FileEvents {
    /// The result of this node's last attempt to write a snapshot.
    pub(crate) local_snapshot: watch::Sender<Option<Result<LocalSnapshot, Arc<io::Error>>>>,
    /// The file that was most recently found damaged.
    pub(crate) damage: watch::Sender<Option<DamagedFile>>,
}

impl FileEvents {
    /// Returns the alarm message for a damaged file. The alarm outlasts the repair, because the
    /// disk may be failing.
    pub(crate) fn damage_alarm(&self, clocks: &dyn Clocks) -> Option<String> {
        let DamagedFile { description, found_at, .. } = self.damage.borrow().clone()?;
        (clocks.raw().saturating_sub(found_at) < ALARM_NANOS).then(|| {
            format!(
                "{description}. The node replaces the file with a new snapshot and keeps running: \
                 check its disk"
            )
        })
    }

    /// Returns the alarm message if the last snapshot could not be written.
    pub(crate) fn snapshot_alarm(&self) -> Option<String> {
        let error = self.local_snapshot.borrow().clone()?.err()?;
        Some(format!("the last snapshot failed, so the log cannot shrink: {error}"))
    }
}

/// A file that was corrupted after it had been written.
#[derive(Clone, Debug)]
pub(crate) struct DamagedFile {
    /// The snapshot's number, or `None` if the file is a log segment.
    pub(crate) snapshot: Option<u64>,
    /// The file's path, and what is wrong with it.
    pub(crate) description: String,
    /// A reading of [`Clocks::raw`].
    pub(crate) found_at: u64,
}

/// A snapshot that this node has written.
#[derive(Clone, Copy, Debug)]
pub struct LocalSnapshot {
    /// The snapshot's number in the data directory.
    pub number: u64,
    /// The index of the last log entry that the snapshot covers.
    pub index: u64,
    /// The size of the snapshot's contents.
    pub counts: SnapshotCounts,
}

/// A reporter for damaged entries that a leader finds while it reads the log for a follower.
#[derive(Clone)]
pub(crate) struct DamageReporter {
    stats: Arc<NodeStats>,
    clocks: Arc<dyn Clocks>,
    failing: Option<FailingRead>,
}

/// A log read that has failed on every attempt so far.
#[derive(Clone, Copy)]
struct FailingRead {
    /// The index at which the read starts.
    index: u64,
    /// The time of the first failure, on [`Clocks::raw`].
    since: u64,
}

impl DamageReporter {
    pub(crate) fn new(stats: Arc<NodeStats>, clocks: Arc<dyn Clocks>) -> Self {
        Self { stats, clocks, failing: None }
    }

    /// Reports that a read starting at `index` has found damage. Returns whether to keep retrying,
    /// because the node may still repair the damage.
    pub(crate) fn report(&mut self, index: u64, description: String) -> bool {
        let found_at = self.clocks.raw();
        self.stats.files.damage.send_replace(Some(DamagedFile {
            snapshot: None,
            description,
            found_at,
        }));
        self.failing.take_if(|failing| failing.index != index);
        let since = self.failing.get_or_insert(FailingRead { index, since: found_at }).since;
        found_at.saturating_sub(since) < RETRY_NANOS_MAX
    }
}
