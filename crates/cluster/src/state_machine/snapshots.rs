//! Writes and restores the state machine's snapshots. Both are slow, so a running node does them on
//! another thread.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use openraft::storage::RaftSnapshotBuilder;
use tollkeeper_disk::{Format, PendingSnapshot, SnapshotCounts, WriteError, pacer};
use tollkeeper_engine::rules::{self, RulesVersion};
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Now, SECOND};
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::logging;

use crate::host::Host;
use crate::runtime::blocking::{at_low_priority, run_blocking};
use crate::stats::NodeStats;
use crate::stats::files::LocalSnapshot;
use crate::storage::capture::LoadedSnapshot;
use crate::storage::shared::{SharedStorage, lock};
use crate::types::{NodeId, Snapshot, SnapshotFile, SnapshotMeta, TypeConfig};

/// A placeholder for a snapshot that could not be read or written. No file has this number.
pub(super) const NO_SNAPSHOT: SnapshotFile = SnapshotFile { number: 0 };

/// The parts of a restored snapshot that the state machine itself keeps.
pub(super) struct RestoredMeta {
    pub(super) now: Now,
    pub(super) removed: BTreeSet<NodeId>,
    pub(super) format: Option<u32>,
}

/// Loads the local snapshot `number` completely, and only then replaces the state with it.
pub(super) fn restore(
    storage: &SharedStorage,
    host: &dyn Host,
    number: u64,
) -> io::Result<RestoredMeta> {
    let storage = lock(storage);
    let verified = storage.read(number).map_err(io::Error::other)?;
    let path = storage.snapshot_path(number);
    drop(storage);

    let loaded = LoadedSnapshot::load(&verified, host);
    let loaded = loaded.map_err(|error| io::Error::other(format!("{path}: {error}")))?;
    Ok(RestoredMeta {
        removed: loaded.removed.clone(),
        format: loaded.format,
        now: loaded.restore(host)?,
    })
}

/// The data formats that record a rules version, newest first.
const FORMATS: [(RulesVersion, Format); 5] = [
    (rules::GRACE_PERIOD, Format::Nine),
    (rules::CORRECTIONS, Format::Eight),
    (rules::HOLDS, Format::Seven),
    (rules::BILLING, Format::Six),
    (rules::UNITS, Format::Four),
];

/// Returns the data format that records `version`.
pub(super) fn format_for(version: RulesVersion) -> Format {
    let newest = FORMATS.into_iter().find(|(since, _)| version >= *since);
    newest.map_or(Format::Three, |(_, format)| format)
}

/// Returns the rules version of the snapshot that `state` was just restored from. The snapshot's
/// `format` shows the version, or else its contents do.
pub(super) fn restored_rules_version(state: &State, format: Option<u32>) -> RulesVersion {
    let newest = FORMATS.into_iter().find(|(_, since)| format >= Some(since.number()));
    let by_contents = if !state.wall_time_steps().all().is_empty() {
        rules::WALL_TIME_STEPS
    } else if state.table().has_loaded_rates() {
        rules::UNITS
    } else {
        rules::FIRST
    };
    newest.map_or(by_contents, |(by_format, _)| by_format.max(by_contents))
}

/// A captured state that is ready to be written as a snapshot.
pub struct SnapshotWriter {
    pub(super) pending: Option<io::Result<PendingSnapshot>>,
    pub(super) meta: SnapshotMeta,
    pub(super) storage: SharedStorage,
    pub(super) stats: Arc<NodeStats>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotWriter {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let written = self.write().await.map_err(Arc::new);
        let index = self.meta.last_log_id.map_or(0, |log_id| log_id.index);
        self.stats.files.local_snapshot.send_replace(Some(match &written {
            Ok((number, snapshot_counts)) => {
                Ok(LocalSnapshot { number: *number, index, counts: *snapshot_counts })
            }
            Err(error) => Err(Arc::clone(error)),
        }));

        match written {
            Ok((number, _)) => {
                Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotFile { number } })
            }
            Err(error) => {
                // Returning the error would stop Raft, although the node is healthy and its log is
                // complete. Empty metadata tells openraft that there is no new snapshot.
                logging::error!(
                    %error,
                    "the snapshot could not be written; the log is kept until the next one"
                );
                Ok(Snapshot { meta: SnapshotMeta::default(), snapshot: NO_SNAPSHOT })
            }
        }
    }
}

impl SnapshotWriter {
    async fn write(&mut self) -> io::Result<(u64, SnapshotCounts)> {
        let pending = self
            .pending
            .take()
            .ok_or_else(|| io::Error::other("the snapshot is already written"))??;
        let storage = Arc::clone(&self.storage);
        let written = run_blocking(move || {
            let began = SystemClock::raw();
            let index = pending.applied.index;
            let staged = lock(&storage).stage_snapshot();
            let snapshot_counts =
                at_low_priority("snapshot", || staged.write(pending, &mut pacer()))?.counts;
            let number = lock(&storage).commit_snapshot(&staged, index)?;

            let seconds = SystemClock::raw().saturating_sub(began) as f64 / SECOND as f64;
            let counters = snapshot_counts.counters();
            let bytes = snapshot_counts.bytes;
            logging::info!(index, counters, bytes, seconds, "took a snapshot");
            Ok::<_, WriteError>((number, snapshot_counts))
        });
        written.await?.map_err(|error| io::Error::other(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::key::Seed;

    use super::*;

    #[test]
    fn a_snapshot_shows_the_rules_version_under_which_it_was_taken() {
        let state = State::new(9, &Seed::new([7; 16]));
        for (apply_version, format) in [(1, 3), (6, 4), (7, 4), (8, 6), (9, 7), (10, 8), (11, 9)] {
            let version = RulesVersion::for_apply_version(apply_version);
            if version >= rules::WALL_TIME_STEPS {
                state.enable_wall_time_steps(Now::default().time);
            }
            assert_eq!(format_for(version).number(), format);
            let trailer = Format::parse_trailer(format_for(version).trailer());
            assert_eq!(restored_rules_version(&state, trailer), version);
        }
    }
}
