//! What a node knows about its files: its last snapshot, and damage that it has found.

use std::io;
use std::sync::Arc;

use tokio::sync::watch;
use tollkeeper_disk::SnapshotCounts;
use tollkeeper_engine::time::SECOND;

use crate::host::Clocks;

use super::NodeStats;

/// For how long the alarm stays after the last damage was found, in nanoseconds.
const ALARM_NANOS: u64 = 3600 * SECOND;

/// For how long a leader tries again to read a damaged entry. Then Raft gets the error, and the
/// node ends.
const DAMAGE_NANOS_MAX: u64 = 60 * SECOND;

/// News about files. Tasks subscribe to it.
#[derive(Default)]
pub(crate) struct FileEvents {
    /// The last snapshot that this node has written, or why it could not.
    pub(crate) local_snapshot: watch::Sender<Option<Result<LocalSnapshot, Arc<io::Error>>>>,
    /// The last file of this node that was found damaged.
    pub(crate) damage: watch::Sender<Option<DamagedFile>>,
}

impl FileEvents {
    /// The alarm about a damaged file. It stays after the file is mended, because the disk may be
    /// failing.
    pub(crate) fn damage_alarm(&self, clocks: &dyn Clocks) -> Option<String> {
        let DamagedFile { description, found_at, .. } = self.damage.borrow().clone()?;
        (clocks.raw().saturating_sub(found_at) < ALARM_NANOS).then(|| {
            format!(
                "{description}. The node writes a new snapshot in its place, and goes on: check its disk"
            )
        })
    }

    /// The alarm about a snapshot that could not be written.
    pub(crate) fn snapshot_alarm(&self) -> Option<String> {
        let error = self.local_snapshot.borrow().clone()?.err()?;
        Some(format!("the last snapshot failed, so the log cannot shrink: {error}"))
    }
}

/// A file that was damaged after it had been written.
#[derive(Clone, Debug)]
pub(crate) struct DamagedFile {
    /// Its number if it is a snapshot. Otherwise it is part of the log.
    pub(crate) snapshot: Option<u64>,
    /// Its path, and what is wrong.
    pub(crate) description: String,
    /// When that was found, by the raw clock.
    pub(crate) found_at: u64,
}

/// A snapshot that this node has written.
#[derive(Clone, Copy, Debug)]
pub struct LocalSnapshot {
    /// Its number in the data directory.
    pub number: u64,
    /// The index of the last log entry in it.
    pub index: u64,
    /// What is in it.
    pub totals: SnapshotCounts,
}

/// Raises the alarm about a damaged entry that a leader reads for a follower.
#[derive(Clone)]
pub(crate) struct DamageReporter {
    stats: Arc<NodeStats>,
    clocks: Arc<dyn Clocks>,
    failing: Option<FailingRead>,
}

/// A read of the log that has failed at each attempt.
#[derive(Clone, Copy)]
struct FailingRead {
    /// The index of the first entry to be read.
    index: u64,
    /// The [raw time](Clocks::raw) of the first failure.
    since: u64,
}

impl DamageReporter {
    pub(crate) fn new(stats: Arc<NodeStats>, clocks: Arc<dyn Clocks>) -> Self {
        Self { stats, clocks, failing: None }
    }

    /// Reports that a read from `index` on has found damage. Returns whether the node may still
    /// mend it.
    pub(crate) fn report(&mut self, index: u64, description: String) -> bool {
        let found_at = self.clocks.raw();
        self.stats.files.damage.send_replace(Some(DamagedFile {
            snapshot: None,
            description,
            found_at,
        }));
        self.failing.take_if(|failing| failing.index != index);
        let since = self.failing.get_or_insert(FailingRead { index, since: found_at }).since;
        found_at.saturating_sub(since) < DAMAGE_NANOS_MAX
    }
}
