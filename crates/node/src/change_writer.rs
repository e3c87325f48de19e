//! Persists a standalone node's operator changes, which must be durable before they are
//! acknowledged.
//!
//! A dedicated thread appends all queued changes to the change file, syncs once, and then replies.
//! Checks never wait for this thread. If an append fails or the file needs compaction, the thread
//! rewrites the file from the records in force. *Counter changes*, which set counters or change
//! credits, cannot be derived from those records, so they are retained until every snapshot that a
//! restart may load contains them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::oneshot;
use tollkeeper_disk::{ChangeFile, ChangeMeta, ChangeRecord, is_disk_full};
use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use tollkeeper_policy::OperatorChange;
use tollkeeper_service::{ChangeBatch, NotSaved, OperatorState, Service, SnapshotReply};

/// How often an idle writer retries a failed write.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A snapshot is requested once the retained changes affect this many counters.
const SNAPSHOT_COUNTER_THRESHOLD: usize = 50_000;

/// New counter changes are refused once the retained changes affect this many counters.
const COUNTERS_MAX: usize = 200_000;

/// A handle to the writer thread.
pub(super) struct ChangeWriter {
    service: Arc<Service>,
    thread: JoinHandle<()>,
}

impl ChangeWriter {
    /// Rewrites `file` and starts the thread. `last` is the number of the last restored change, and
    /// `counter_changes` are the restored counter changes.
    ///
    /// A full disk is not an error. The node then refuses operator changes until a write succeeds,
    /// at which point `on_disk_space` is called.
    pub(super) fn start(
        file: ChangeFile,
        service: &Arc<Service>,
        last: u64,
        counter_changes: impl IntoIterator<Item = ChangeRecord>,
        on_disk_space: Box<dyn FnOnce() + Send>,
    ) -> std::io::Result<Self> {
        service.change_queue().start_saving(last);
        let service = Arc::clone(service);
        let mut writer = WriterThread {
            file,
            service: Arc::clone(&service),
            counter_changes: VecDeque::new(),
            counters: 0,
            on_disk_space: None,
            snapshot: None,
        };
        writer.retain_counter_changes(counter_changes);

        let (rewritten, _) = writer.rewrite(ChangeBatch::default());
        match rewritten {
            Err(error) if is_disk_full(&error) => {
                logging::error!(
                    %error,
                    "the data directory's disk is full: the node keeps deciding from its stored \
                     state, but rejects operator changes and cannot persist new charges; free up \
                     disk space"
                );
                service.change_queue().set_disk_full();
                writer.on_disk_space = Some(on_disk_space);
            }
            rewritten => rewritten?,
        }

        let thread = std::thread::Builder::new().name("changes".to_owned());
        let thread = thread.spawn(move || writer.run())?;
        Ok(Self { service, thread })
    }

    /// Writes the queued changes and joins the thread. The caller must ensure that no more changes
    /// are made.
    pub(super) fn stop(self) {
        self.service.change_queue().close();
        if self.thread.join().is_err() {
            logging::error!(
                "the thread that writes operator changes panicked; the latest changes may be lost"
            );
        }
    }
}

/// The state of the writer thread.
struct WriterThread {
    file: ChangeFile,
    service: Arc<Service>,
    /// The counter changes that a rewrite must preserve, oldest first.
    counter_changes: VecDeque<ChangeRecord>,
    /// How many counters `counter_changes` affect.
    counters: usize,
    /// Set only if the disk was full at startup.
    on_disk_space: Option<Box<dyn FnOnce() + Send>>,
    /// The reply to the writer's latest snapshot request.
    snapshot: Option<SnapshotReply>,
}

impl WriterThread {
    fn run(mut self) {
        loop {
            let batch = self.service.change_queue().drain_timeout(RETRY_AFTER);
            let is_last = batch.is_last;
            if !batch.changes.is_empty() {
                self.write(batch);
            } else if !self.file.is_open() {
                // Retry a failed write, in case the disk has space again.
                self.rewrite_and_reply(batch);
            }
            self.compact_if_needed();
            if is_last {
                return;
            }
        }
    }

    fn write(&mut self, mut batch: ChangeBatch) {
        let stamp = self.meta(batch.last);
        let changes = std::mem::take(&mut batch.changes);
        let records: Vec<ChangeRecord> = to_records(stamp, changes).collect();
        let is_appended = self.file.is_open() && self.append(&records);
        self.retain_counter_changes(records);

        if is_appended {
            batch.reply(Ok(()));
        } else {
            self.rewrite_and_reply(batch);
        }
    }

    /// Returns `false` if the append failed.
    fn append(&mut self, records: &[ChangeRecord]) -> bool {
        let added = self.file.append(records);
        if let Err(error) = &added {
            logging::warn!(
                %error,
                "an operator change could not be appended; rewriting the whole file"
            );
        }
        added.is_ok()
    }

    fn rewrite_and_reply(&mut self, batch: ChangeBatch) {
        let (rewritten, mut batch) = self.rewrite(batch);
        let was_failing = self.service.change_queue().is_failing();
        match &rewritten {
            Err(error) if !was_failing => {
                logging::error!(
                    %error,
                    "cannot write operator changes to disk, so they will be lost on restart; check \
                     whether the disk is full"
                );
            }
            Ok(()) if was_failing => {
                logging::info!("resumed writing operator changes to disk")
            }
            _ => {}
        }

        let saved = rewritten.map_err(|_| NotSaved);
        if saved.is_ok() && was_failing {
            if let Some(on_disk_space) = self.on_disk_space.take() {
                on_disk_space();
            }
            // Snapshots have probably been failing too.
            drop(self.service.snapshots().request());
        }
        self.service.change_queue().record_write(saved);
        batch.reply(saved);
    }

    fn retain_counter_changes(&mut self, records: impl IntoIterator<Item = ChangeRecord>) {
        for record in records {
            if let count @ 1.. = counter_count(&record.change) {
                self.counters += count;
                self.counter_changes.push_back(record);
            }
        }
    }

    /// Rewrites the file with the retained counter changes and the records in force.
    ///
    /// The records may already reflect changes that are still queued. Those changes join the
    /// returned batch, to which the caller must reply.
    fn rewrite(&mut self, mut batch: ChangeBatch) -> (std::io::Result<()>, ChangeBatch) {
        let OperatorState { records: in_force, unsaved } =
            self.service.records().drain_for_saving();
        batch.append(unsaved);
        let stamp = self.meta(batch.last);
        let changes = std::mem::take(&mut batch.changes);
        self.retain_counter_changes(to_records(stamp, changes));
        self.prune_counter_changes();

        let in_force = in_force.changes().map(|change| (batch.last, change));
        let records = self.counter_changes.iter().cloned().chain(to_records(stamp, in_force));
        (self.file.rewrite(stamp, records), batch)
    }

    /// Drops the counter changes that all snapshots contain.
    fn prune_counter_changes(&mut self) {
        let in_snapshots = self.service.change_queue().snapshotted_through();
        let is_in_snapshots = |record: &mut ChangeRecord| record.number <= in_snapshots;
        while let Some(record) = self.counter_changes.pop_front_if(is_in_snapshots) {
            self.counters -= counter_count(&record.change);
        }
    }

    /// Bounds the size of the file and the number of retained counter changes.
    fn compact_if_needed(&mut self) {
        self.prune_counter_changes();
        if self.file.needs_rewrite() {
            self.rewrite_and_reply(ChangeBatch::default());
        }

        self.service.change_queue().set_refuses_counters(self.counters >= COUNTERS_MAX);
        let is_requested = self.snapshot.as_mut().is_some_and(|report| {
            matches!(report.try_recv(), Err(oneshot::error::TryRecvError::Empty))
        });
        if self.counters >= SNAPSHOT_COUNTER_THRESHOLD && !is_requested {
            self.snapshot = self.service.snapshots().request();
        }
    }

    fn meta(&self, number: u64) -> ChangeMeta {
        let time = self.service.now().time;
        ChangeMeta { number, time, wall: clock::wall_now() }
    }
}

/// Returns how many counters or balances `change` affects, or 0 if it is not a counter change.
fn counter_count(change: &OperatorChange) -> usize {
    match change {
        OperatorChange::SetCounters(set) => set.counters.len(),
        OperatorChange::Credits(credits) => credits.changes.len(),
        _ => 0,
    }
}

/// Adds the given timestamps to numbered changes.
fn to_records(
    ChangeMeta { time, wall, .. }: ChangeMeta,
    changes: impl IntoIterator<Item = (u64, OperatorChange)>,
) -> impl Iterator<Item = ChangeRecord> {
    changes.into_iter().map(move |(number, change)| ChangeRecord { number, time, wall, change })
}
