//! The thread that writes a standalone node's snapshots: periodically, on request and at shutdown.
//!
//! A periodic snapshot is skipped if the last attempt succeeded, its file is intact, and only
//! probes have been served since. When a limit starts to keep usage totals, a snapshot is written
//! immediately. Otherwise a crash could lose the limit's whole series, and there would be nowhere
//! to record the gap. The same happens when `keep` changes, so that a crash moves no deadline.
//!
//! The thread works in short steps, and sleeps after each for about as long as the step took (see
//! [`pacer`]). On a busy machine, a worker therefore never waits for the CPU longer than one step.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::oneshot;
use tollkeeper_cluster::{SnapshotPoint, capture};
use tollkeeper_disk::{DataDirectory, SNAPSHOTS_RETAINED, pacer};
use tollkeeper_engine::billing::totals::{GracePeriods, SeriesId};
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::clock::{self, SystemClock};
use tollkeeper_platform::logging;
use tollkeeper_platform::priority::Priority;
use tollkeeper_service::{
    ChangeLock, NodeError, Service, SnapshotFailure, SnapshotReport, TakenSnapshot,
};

use super::host::ServiceHost;

type Reply = oneshot::Sender<Result<TakenSnapshot, SnapshotFailure>>;

/// Each series of totals, with its `keep` and its grace periods.
pub(super) type SeriesRetentions = BTreeSet<(SeriesId, u32, GracePeriods)>;

enum SnapshotRequest {
    /// Writes a snapshot now, and replies with it.
    Now(Reply),
    /// Writes a last snapshot if necessary, and stops the thread.
    Final,
}

pub(super) struct Snapshotter {
    commands: Sender<SnapshotRequest>,
    thread: JoinHandle<bool>,
}

impl Snapshotter {
    /// Starts the thread, and lets frontends request snapshots. First writes a snapshot if the
    /// state has a series of totals that is new or changed since `saved_series`, the series of the
    /// latest snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the thread cannot be spawned.
    pub(super) fn start(
        data_directory: DataDirectory,
        service: &Arc<Service>,
        interval: Duration,
        saved_series: &SeriesRetentions,
    ) -> std::io::Result<Self> {
        let (commands, received) = mpsc::channel();
        let sender = commands.clone();
        let request_snapshot = move || {
            let (reply, answer) = oneshot::channel();
            // If the thread has exited, `reply` is dropped, which the caller observes.
            let _ = sender.send(SnapshotRequest::Now(reply));
            answer
        };
        service.snapshots().set_request_fn(Box::new(request_snapshot));

        let mut writer = SnapshotSaver {
            data_directory,
            service: Arc::clone(service),
            saved_activity: activity(service),
            last_changes: VecDeque::new(),
        };
        if !series_retentions(service.state()).is_subset(saved_series) {
            // A failure is logged, and retried after the interval.
            let _ = writer.save(&mut std::thread::yield_now);
        }

        let thread = std::thread::Builder::new().name("snapshots".to_owned());
        let thread = thread.spawn(move || writer.run(interval, &received))?;
        Ok(Self { commands, thread })
    }

    /// Writes the final snapshot and stops the thread. Returns whether the whole state is on disk.
    ///
    /// The caller must ensure that no more requests are decided.
    pub(super) fn stop(self) -> bool {
        let _ = self.commands.send(SnapshotRequest::Final);
        self.thread.join().unwrap_or_else(|_| {
            logging::error!("the snapshot thread panicked; no final snapshot was written");
            false
        })
    }
}

pub(super) fn series_retentions(state: &State) -> SeriesRetentions {
    let head = state.totals().lock_head();
    head.series
        .iter()
        .map(|(id, series)| (*id, series.keep, series.grace_periods.clone()))
        .collect()
}

/// Requests a snapshot and blocks until it is written, if the state has a series of totals that is
/// new or changed since `before`.
pub(super) fn save_changed_series(service: &Service, before: &SeriesRetentions) {
    if !series_retentions(service.state()).is_subset(before)
        && let Some(snapshot) = service.snapshots().request()
    {
        // A failure is logged, and retried after the interval.
        let _ = snapshot.blocking_recv();
    }
}

struct SnapshotSaver {
    data_directory: DataDirectory,
    service: Arc<Service>,
    /// The value of `activity` when the last successful snapshot began.
    saved_activity: u64,
    /// The sequence number of the last operator change in each recent snapshot of this incarnation,
    /// oldest first.
    last_changes: VecDeque<u64>,
}

struct SavedSnapshot {
    report: SnapshotReport,
    now: Now,
    /// How many slots were copied because they changed during the write.
    pre_images: u64,
}

/// Returns the number of requests served, excluding probes. While the number stays the same, no
/// request has changed a counter.
fn activity(service: &Service) -> u64 {
    service.cells().sum(|worker| &worker.requests)
}

fn write_failure(error: impl core::fmt::Display) -> SnapshotFailure {
    SnapshotFailure::NotWritten(NodeError::new(error))
}

impl SnapshotSaver {
    /// Serves requests until shutdown. Returns whether the state is on disk.
    fn run(mut self, interval: Duration, received: &Receiver<SnapshotRequest>) -> bool {
        Priority::Low.apply_to_current_thread();
        loop {
            match received.recv_timeout(interval) {
                Ok(SnapshotRequest::Now(reply)) => _ = reply.send(self.take_snapshot()),
                Err(RecvTimeoutError::Timeout) => {
                    let is_outdated = activity(&self.service) != self.saved_activity
                        || self.service.cells().snapshots.is_failing.load(Ordering::Relaxed)
                        || self.is_damaged();
                    if is_outdated {
                        let _ = self.save(&mut pacer());
                    }
                }
                Ok(SnapshotRequest::Final) | Err(RecvTimeoutError::Disconnected) => break,
            }
        }

        // Closing a connection releases the permits that are tied to it, without any request. So
        // even probes count here: one extra snapshot at shutdown is cheap.
        let was_probed = self.service.cells().sum(|worker| &worker.probes) > 0;
        // Totals can gain a gap without any request.
        let has_changed = was_probed
            || self.service.state().totals().is_in_use()
            || activity(&self.service) != self.saved_activity
            || self.is_damaged();
        // The workers have stopped, so there is no need to throttle the write.
        !has_changed || self.save(&mut std::thread::yield_now).is_ok()
    }

    /// Verifies the latest snapshot, and logs an error if it is corrupt.
    fn is_damaged(&self) -> bool {
        let verified = self
            .data_directory
            .latest_number()
            .map(|last| self.data_directory.verifier(last)(&mut std::thread::yield_now));
        let Some(Err(error)) = verified else { return false };
        logging::error!(
            "{}. Writing a new snapshot; check the disk",
            error.message_without_remedy()
        );
        true
    }

    /// Writes a snapshot and returns its contents.
    fn take_snapshot(&mut self) -> Result<TakenSnapshot, SnapshotFailure> {
        let report = self.save(&mut pacer())?;
        let bytes = self
            .data_directory
            .read_unverified(self.data_directory.latest_number().unwrap_or_default());
        let bytes = bytes.map_err(|error| SnapshotFailure::Unreadable {
            file: report.file.clone(),
            reason: NodeError::new(error),
        })?;
        Ok(TakenSnapshot { report, bytes: Box::new(bytes) })
    }

    /// Writes a snapshot and updates the metrics. `pace` is called regularly, to throttle the
    /// write.
    fn save(&mut self, pace: &mut dyn FnMut()) -> Result<SnapshotReport, SnapshotFailure> {
        let began = SystemClock::raw();
        let saved_activity = activity(&self.service);
        let saved_snapshot = self.write(pace);
        let duration = SystemClock::raw().saturating_sub(began);

        let cells = &self.service.cells().snapshots;
        let was_failing = cells.is_failing.swap(saved_snapshot.is_err(), Ordering::Relaxed);
        if was_failing && saved_snapshot.is_ok() {
            logging::info!("resumed writing snapshots");
        }

        match saved_snapshot {
            Ok(SavedSnapshot { report, now, pre_images }) => {
                self.saved_activity = saved_activity;
                cells.written.fetch_add(1, Ordering::Relaxed);
                cells.taken_at.store(now.utc.as_nanos(), Ordering::Relaxed);
                cells.duration_nanos.store(duration, Ordering::Relaxed);
                cells.bytes.store(report.bytes, Ordering::Relaxed);
                cells.pre_images.store(pre_images, Ordering::Relaxed);
                let seconds = duration as f64 / 1e9;
                logging::debug!(
                    file = report.file,
                    seconds,
                    before_images = pre_images,
                    "snapshot"
                );
                Ok(SnapshotReport { seconds, ..report })
            }
            Err(error) => {
                cells.failed.fetch_add(1, Ordering::Relaxed);
                logging::error!(
                    error = error.to_string(),
                    "cannot write a snapshot; the previous snapshot is still valid"
                );
                Err(error)
            }
        }
    }

    fn write(&mut self, pace: &mut dyn FnMut()) -> Result<SavedSnapshot, SnapshotFailure> {
        let service = &self.service;
        let point = || {
            // The lock ensures that the snapshot includes the counters set by operator changes up
            // to `last_change`, and by no later ones.
            let lock = service.change_queue().lock();
            let last_change = lock.as_ref().map_or(0, ChangeLock::last);
            // A counter that is charged between this point and the capture is newer than the
            // snapshot's timestamp. It refills late after a restore, never early.
            (SnapshotPoint::standalone(service.now(), clock::wall_now(), last_change), lock)
        };
        let host = ServiceHost::standalone(Arc::clone(service), self.data_directory.identity());
        let snapshot = capture(&host, point).map_err(write_failure)?;

        let number = self.data_directory.next_number();
        let now = snapshot.now;
        let last_change = snapshot.applied.index;
        let written = self.data_directory.write(snapshot, pace).map_err(write_failure)?;

        // An operator's change to a counter may be dropped from the change file only once every
        // retained snapshot includes it.
        self.last_changes.push_back(last_change);
        if self.last_changes.len() >= SNAPSHOTS_RETAINED {
            let oldest = self.last_changes.pop_front().unwrap_or_default();
            service.change_queue().set_snapshotted_through(oldest);
        }

        let report = SnapshotReport {
            file: self.data_directory.snapshot_path(number),
            counters: written.counts.counters(),
            bytes: written.counts.bytes,
            seconds: 0.0,
        };
        Ok(SavedSnapshot { report, now, pre_images: written.pre_images })
    }
}
