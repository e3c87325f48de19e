//! Starts and stops the two threads that save a single node's state to its data directory.

use std::path::Path;
use std::sync::Arc;

use tollkeeper_disk::DataDirectory;
use tollkeeper_service::Service;

use crate::StartError;
use crate::change_writer::ChangeWriter;
use crate::config::Config;
use crate::history::crash_marker;
use crate::restore::Restored;
use crate::snapshotter::Snapshotter;

/// The threads that write snapshots and operator changes.
pub(super) struct Savers {
    snapshotter: Snapshotter,
    writer: ChangeWriter,
}

impl Savers {
    pub(super) fn start(
        config: &Config,
        service: &Arc<Service>,
        home: DataDirectory,
        restored: Restored,
    ) -> Result<Self, StartError> {
        let failed = |what| move |source| StartError::System { what, source };
        let data = config.settings.data.clone();
        let on_disk_space = Box::new(move || {
            if let Some(data) = &data {
                crash_marker::note_running(data);
            }
        });

        let writer = ChangeWriter::start(
            home.change_file(),
            service,
            restored.last,
            restored.sets,
            on_disk_space,
        )
        .map_err(failed("file of operator changes"))?;

        let snapshotter =
            Snapshotter::start(home, service, config.snapshot_interval, &restored.series)
                .map_err(failed("thread for snapshots"))?;
        if service.change_queue().waits_for_disk_space() {
            // Its failure shows in the metrics, also while no request arrives.
            drop(service.snapshots().request());
        }
        Ok(Self { snapshotter, writer })
    }

    /// Saves what is left, and ends the threads.
    pub(super) fn stop(self, data: Option<&Path>) {
        let is_saved = self.snapshotter.stop();
        self.writer.stop();
        if is_saved && let Some(data) = data {
            crash_marker::note_clean_stop(data);
        }
    }
}
