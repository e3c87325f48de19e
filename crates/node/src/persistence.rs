//! Starts and stops the two threads that write a standalone node's state to disk: one for snapshots
//! and one for operator changes.

use std::path::Path;
use std::sync::Arc;

use tollkeeper_disk::DataDirectory;
use tollkeeper_service::Service;

use crate::StartError;
use crate::change_writer::ChangeWriter;
use crate::config::Config;
use crate::history::crash_marker;
use crate::restore::RestoreOutcome;
use crate::snapshotter::Snapshotter;

pub(super) struct PersistenceThreads {
    snapshotter: Snapshotter,
    change_writer: ChangeWriter,
}

impl PersistenceThreads {
    pub(super) fn start(
        config: &Config,
        service: &Arc<Service>,
        data_directory: DataDirectory,
        restore_outcome: RestoreOutcome,
    ) -> Result<Self, StartError> {
        let failed = |resource| move |source| StartError::System { resource, source };
        let data = config.settings.data.clone();
        let on_disk_space = Box::new(move || {
            if let Some(data) = &data {
                crash_marker::mark_running(data);
            }
        });

        let change_writer = ChangeWriter::start(
            data_directory.change_file(),
            service,
            restore_outcome.last_change,
            restore_outcome.counter_changes,
            on_disk_space,
        )
        .map_err(failed("operator changes file"))?;

        let snapshotter = Snapshotter::start(
            data_directory,
            service,
            config.snapshot_interval,
            &restore_outcome.series,
        )
        .map_err(failed("snapshot thread"))?;
        if service.change_queue().is_disk_full() {
            // Attempt a snapshot, so that the full disk shows in the metrics even if no request
            // arrives.
            drop(service.snapshots().request());
        }
        Ok(Self { snapshotter, change_writer })
    }

    /// Writes the final snapshot and stops both threads. The shutdown is recorded as clean only if
    /// the state was saved.
    pub(super) fn stop(self, data: Option<&Path>) {
        let is_saved = self.snapshotter.stop();
        self.change_writer.stop();
        if is_saved && let Some(data) = data {
            crash_marker::record_clean_stop(data);
        }
    }
}
