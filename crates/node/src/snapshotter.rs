//! The thread that writes snapshots of the table: at intervals, and when an operator asks.
//!
//! A limit that begins to keep [totals] gets a snapshot at once. Otherwise a crash could lose its
//! whole [series]. Then no [gap] could tell operators that units are missing.
//!
//! It works in short steps, and after each one it rests for as long as the step took
//! ([`pacer`]). So on a busy machine no worker waits for it longer than a step.
//!
//! [totals]: tollkeeper_engine::billing::totals
//! [series]: tollkeeper_engine::billing::totals::Series
//! [gap]: tollkeeper_engine::billing::totals::Gap

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::oneshot;
use tollkeeper_cluster::{SnapshotPoint, capture};
use tollkeeper_disk::{DataDirectory, SNAPSHOTS_RETAINED, pacer};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::clock::{self, SystemClock};
use tollkeeper_platform::logging;
use tollkeeper_platform::priority::Priority;
use tollkeeper_service::{
    ChangeLock, NodeReason, Service, SnapshotFailure, SnapshotReport, TakenSnapshot,
};

use super::host::ServiceHost;

type Reply = oneshot::Sender<Result<TakenSnapshot, SnapshotFailure>>;

enum SnapshotRequest {
    /// Write a snapshot now, and reply with it.
    Now(Reply),
    /// Write a last snapshot if anything may have changed, and end.
    Final,
}

/// The thread that writes snapshots.
pub(super) struct Snapshotter {
    commands: Sender<SnapshotRequest>,
    thread: JoinHandle<bool>,
}

impl Snapshotter {
    /// Starts the thread, and lets frontends ask for snapshots. `saved_series` are those of the
    /// last snapshot.
    ///
    /// # Errors
    /// If the operating system cannot start a thread.
    pub(super) fn start(
        data_directory: DataDirectory,
        service: &Arc<Service>,
        interval: Duration,
        saved_series: &BTreeSet<SeriesId>,
    ) -> std::io::Result<Self> {
        let (commands, received) = mpsc::channel();
        let sender = commands.clone();
        let request_snapshot = move || {
            let (reply, answer) = oneshot::channel();
            // If the thread has ended, the reply is dropped, and the caller sees that.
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
        if !series_ids(service.state()).is_subset(saved_series) {
            // A failure is logged, and tried again after the interval.
            let _ = writer.save(&mut std::thread::yield_now);
        }

        let thread = std::thread::Builder::new().name("snapshots".to_owned());
        let thread = thread.spawn(move || writer.run(interval, &received))?;
        Ok(Self { commands, thread })
    }

    /// Waits until the thread has written a last snapshot and ended. The caller must make sure that
    /// no more requests are decided. Returns whether the disk has the whole state.
    pub(super) fn stop(self) -> bool {
        let _ = self.commands.send(SnapshotRequest::Final);
        self.thread.join().unwrap_or_else(|_| {
            logging::error!(
                "the thread that writes snapshots has panicked: there is no last snapshot"
            );
            false
        })
    }
}

/// The series of totals that a state has.
pub(super) fn series_ids(state: &State) -> BTreeSet<SeriesId> {
    state.totals().lock_head().series.keys().copied().collect()
}

/// Waits for a snapshot if a new policy has added to the series that were there `before`. This
/// blocks.
pub(super) fn save_new_series(service: &Service, before: &BTreeSet<SeriesId>) {
    if !series_ids(service.state()).is_subset(before)
        && let Some(snapshot) = service.snapshots().request()
    {
        // A failure is logged, and tried again after the interval.
        let _ = snapshot.blocking_recv();
    }
}

struct SnapshotSaver {
    data_directory: DataDirectory,
    service: Arc<Service>,
    /// [`activity`] at the last snapshot.
    saved_activity: u64,
    /// For each of the last snapshots of this run, the number of the last operator change in it.
    last_changes: VecDeque<u64>,
}

/// A snapshot that is on disk.
struct SavedSnapshot {
    report: SnapshotReport,
    /// The time of its state.
    now: Now,
    pre_images: u64,
}

/// The number of answered requests, except probes of the admin port. While it stays the same, no
/// request has changed a counter.
fn activity(service: &Service) -> u64 {
    service.cells().sum(|worker| &worker.requests)
}

fn write_failure(error: impl core::fmt::Display) -> SnapshotFailure {
    SnapshotFailure::NotWritten(NodeReason::new(error))
}

impl SnapshotSaver {
    /// Writes snapshots until the node stops. Returns whether the disk then has the whole state.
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

        // A connection that closes releases its tied permits without a request. So here probes
        // count too: one more snapshot at the end costs little.
        let was_probed = self.service.cells().sum(|worker| &worker.probes) > 0;
        // Totals may have a new gap without any request.
        let has_changed = was_probed
            || self.service.state().totals().is_in_use()
            || activity(&self.service) != self.saved_activity
            || self.is_damaged();
        // The workers have stopped, so there is no need to rest.
        !has_changed || self.save(&mut std::thread::yield_now).is_ok()
    }

    /// Whether the last snapshot has been damaged since it was written. It is logged then.
    fn is_damaged(&self) -> bool {
        let verified = self
            .data_directory
            .latest_number()
            .map(|last| self.data_directory.verifier(last)(&mut std::thread::yield_now));
        let Some(Err(error)) = verified else { return false };
        logging::error!(
            "{}. The node writes a new snapshot: check its disk",
            error.message_without_remedy()
        );
        true
    }

    fn take_snapshot(&mut self) -> Result<TakenSnapshot, SnapshotFailure> {
        let report = self.save(&mut pacer())?;
        let bytes = self
            .data_directory
            .read_unverified(self.data_directory.latest_number().unwrap_or_default());
        let bytes = bytes.map_err(|error| SnapshotFailure::Unreadable {
            file: report.file.clone(),
            reason: NodeReason::new(error),
        })?;
        Ok(TakenSnapshot { report, bytes: Box::new(bytes) })
    }

    fn save(&mut self, pace: &mut dyn FnMut()) -> Result<SnapshotReport, SnapshotFailure> {
        let began = SystemClock::raw();
        let saved_activity = activity(&self.service);
        let saved_snapshot = self.write(pace);
        let duration = SystemClock::raw().saturating_sub(began);

        let cells = &self.service.cells().snapshots;
        let was_failing = cells.is_failing.swap(saved_snapshot.is_err(), Ordering::Relaxed);
        if was_failing && saved_snapshot.is_ok() {
            logging::info!("snapshots are written again");
        }

        match saved_snapshot {
            Ok(SavedSnapshot { report, now, pre_images }) => {
                self.saved_activity = saved_activity;
                cells.written.fetch_add(1, Ordering::Relaxed);
                cells.taken_at.store(now.utc.as_nanos(), Ordering::Relaxed);
                cells.duration.store(duration, Ordering::Relaxed);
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
                    "no snapshot was written; the last one is still valid"
                );
                Err(error)
            }
        }
    }

    fn write(&mut self, pace: &mut dyn FnMut()) -> Result<SavedSnapshot, SnapshotFailure> {
        let service = &self.service;
        let point = || {
            // With this lock, the snapshot has the counters that operators have set up to
            // `last_change`, and no later ones.
            let lock = service.change_queue().lock();
            let last_change = lock.as_ref().map_or(0, ChangeLock::last);
            // A counter that is charged between now and the capture is newer than the snapshot
            // says. It refills later than it should, never earlier.
            (SnapshotPoint::standalone(service.now(), clock::wall_now(), last_change), lock)
        };
        let host = ServiceHost::standalone(Arc::clone(service), self.data_directory.identity());
        let snapshot = capture(&host, point).map_err(write_failure)?;

        let number = self.data_directory.next_number();
        let now = snapshot.now;
        let last_change = snapshot.applied.index;
        let written = self.data_directory.write(snapshot, pace).map_err(write_failure)?;

        self.last_changes.push_back(last_change);
        if self.last_changes.len() >= SNAPSHOTS_RETAINED {
            // The oldest snapshot on disk has the counters set up to this change, and so do all
            // newer ones.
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
