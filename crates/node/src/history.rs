//! Records who was denied and when, so that operators can look it up later.
//!
//! Most denials never reach the Raft log, so each node keeps its own history. The service tallies
//! denials in memory. A dedicated thread collects the tallies, writes them to the SQLite database
//! in `store`, and serves queries, so no check waits for the disk.
//!
//! A failure of the store never stops the node. A corrupt store is replaced with an empty one. If a
//! write fails, its denials are counted as dropped, and the store is reopened later.

pub(crate) mod crash_marker;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::Duration;

use tollkeeper_disk::has_instance;
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::time::SECOND;
use tollkeeper_platform::clock::{SystemClock, wall_now};
use tollkeeper_platform::logging;
use tollkeeper_service::Service;
use tollkeeper_service::observe::denial_spans::{
    CollectMode, HistoryResponse, HourTotals, NamedCause, PendingDenials, PendingQuery, StoreQuery,
};

use crate::config::Config;

use store::{HistoryRetention, HistoryStore, StoreError};

const DIRECTORY: &str = "history";

/// How often the thread checks for nearly full tallies while there are denials.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How often denials are written. A tally that is in use is collected slightly later and may miss
/// one write, so a crash loses less than twice this interval.
const WRITE_INTERVAL_NANOS: u64 = 4 * SECOND;

/// The maximum number of hourly totals to keep in memory while the store is failing.
const UNWRITTEN_MAX: usize = 4096;

pub(super) struct HistoryThread {
    stop_requested: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

struct HistoryWorker {
    service: Arc<Service>,
    path: PathBuf,
    retention: HistoryRetention,
    /// Distinguishes this process from the node's earlier ones.
    process_id: i64,
    /// `None` until first use, and after an error.
    store: Option<HistoryStore>,
    pending: PendingDenials,
    /// The hourly totals of failed writes, which the next write includes.
    unwritten: BTreeMap<(u32, NamedCause), HourTotals>,
}

/// Creates the history directory, but only once the data directory has its `instance` file. A node
/// refuses to start from a directory that has a history and no instance.
fn create_directory(directory: &Path) -> std::io::Result<()> {
    if !directory.parent().is_some_and(has_instance) {
        return Err(std::io::Error::other("the data directory has no `instance` file yet"));
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

impl HistoryThread {
    /// Starts the thread if the node keeps a history, or has an old one from which a customer may
    /// have to be erased.
    pub(super) fn start(config: &Config, service: &Arc<Service>) -> Option<Self> {
        let path = config.settings.data.as_deref()?.join(DIRECTORY).join("denials.sqlite");
        let queries = match config.history.days {
            0 if path.exists() => service.denial_spans().take_queries(),
            0 => return None,
            _ => service.denial_spans().subscribe(),
        };
        let history_worker = HistoryWorker {
            service: Arc::clone(service),
            path,
            retention: HistoryRetention {
                days: config.history.days,
                bytes: config.history.bytes_max,
            },
            process_id: wall_now().as_nanos().cast_signed(),
            store: None,
            pending: PendingDenials::new(service.memory().stats().budget),
            unwritten: BTreeMap::new(),
        };

        let stop_requested = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop_requested);
        let thread = std::thread::Builder::new().name("history".to_owned());
        let thread = thread.spawn(move || history_worker.run(&queries, &stopped));
        let thread =
            thread.inspect_err(|error| logging::error!(%error, "cannot record denial history"));
        Some(Self { stop_requested, thread: thread.ok()? })
    }

    /// Writes the pending denials and waits for the thread to exit.
    pub(super) fn stop(self) {
        // Pairs with the `Acquire` load in `HistoryWorker::run`.
        self.stop_requested.store(true, Ordering::Release);
        self.thread.thread().unpark();
        let _ = self.thread.join();
    }
}

impl HistoryWorker {
    fn run(mut self, queries: &Receiver<PendingQuery>, stop_requested: &AtomicBool) {
        if self.retention.days == 0 {
            // Opening the store marks the interruption in it. `with_store` reports any failure.
            let _ = self.with_store(|_| Ok(()));
        }

        let mut write_at = 0;
        let mut may_sleep = false;
        // Pairs with the `Release` store in `HistoryThread::stop`.
        while !stop_requested.load(Ordering::Acquire) {
            if may_sleep {
                self.sleep_until(write_at);
            }
            let received = queries.recv_timeout(CHECK_INTERVAL).ok();
            may_sleep = received.is_none();

            // Write before every query, so that the result includes the latest denials.
            let is_due = received.is_some() || SystemClock::raw() >= write_at;
            self.service.denial_spans().collect(
                &self.service.loaded().policy,
                &mut self.pending,
                if is_due { CollectMode::All } else { CollectMode::NearlyFull },
            );
            if is_due || self.pending.should_flush() {
                self.write();
            }
            if is_due {
                write_at = SystemClock::raw() + WRITE_INTERVAL_NANOS;
            }

            if let Some((query, reply)) = received.filter(|(_, reply)| !reply.is_closed()) {
                let _ = reply.send(self.handle_query(&query));
            }
        }

        self.service.denial_spans().collect(
            &self.service.loaded().policy,
            &mut self.pending,
            CollectMode::All,
        );
        self.write();
        if self.store.is_some() {
            let _ = self.with_store(|store| store.record_stop());
        }
    }

    /// Sleeps until there is a denial or a query, or until shortly before the monotonic time
    /// `write_at`.
    fn sleep_until(&mut self, write_at: u64) {
        let left = Duration::from_nanos(write_at.saturating_sub(SystemClock::raw()));
        self.service.denial_spans().wait_for_work(left.saturating_sub(CHECK_INTERVAL));
        // Collect now to capture the names from the policy that denied, which may soon be replaced.
        self.service.denial_spans().collect(
            &self.service.loaded().policy,
            &mut self.pending,
            CollectMode::NearlyFull,
        );
        if self.pending.should_flush() {
            self.write();
        }
    }

    /// Writes the pending denials. On failure the spans are lost, and their denials are counted as
    /// dropped.
    fn write(&mut self) {
        if self.retention.days == 0 {
            return;
        }
        let (denial_spans, mut sums) = self.pending.drain();
        for (cause, lost) in core::mem::take(&mut self.unwritten) {
            let known = sums.entry(cause).or_default();
            known.denials += lost.denials;
            known.dropped += lost.dropped;
        }

        let now = to_epoch_secs(self.service.now().utc);
        let members = self.service.peers().connectivity().into_keys();
        let members: BTreeSet<i64> = members.map(u64::cast_signed).collect();
        let written = self.with_store(|store| {
            // A node that is starting may not know the members yet.
            if !members.is_empty() {
                store.record_members(&members, to_epoch_secs(wall_now()))?;
            }
            store.write(&denial_spans, &sums, now)
        });
        if written.is_err() {
            for sums in sums.values_mut() {
                sums.dropped = sums.denials;
            }
            self.unwritten = sums.into_iter().rev().take(UNWRITTEN_MAX).collect();
        }
    }

    fn handle_query(&mut self, query: &StoreQuery) -> HistoryResponse {
        let must_erase = matches!(query, StoreQuery::Erase(..)) && self.path.exists();
        if self.retention.days == 0 && !must_erase {
            return HistoryResponse::Off;
        }
        let answer = self.with_store(|store| match query {
            StoreQuery::DenialSpans(selection) => {
                store.denial_spans(selection).map(HistoryResponse::DenialSpans)
            }
            StoreQuery::Sums(hour, step) => store.sums(*hour, *step).map(HistoryResponse::Sums),
            StoreQuery::Erase(api, filter) => store.erase(api, filter).map(HistoryResponse::Erased),
        });
        answer.unwrap_or_else(|error| HistoryResponse::Unavailable(error.to_string()))
    }

    /// Runs `work` on the store, and publishes the store's health. A corrupt store is replaced with
    /// an empty one, and `work` is retried.
    fn with_store<T>(
        &mut self,
        work: impl Fn(&mut HistoryStore) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut result = self.with_open_store(&work);
        if let Err(error) = &result
            && error.is_corruption()
        {
            logging::error!(
                %error,
                "replacing {} with an empty store: its denial history is lost",
                self.path.display()
            );
            let _ = fs::remove_file(self.path.with_extension("sqlite-journal"));
            result = fs::remove_file(&self.path)
                .map_err(StoreError::from)
                .and_then(|()| self.with_open_store(&work));
        }

        let failure =
            result.as_ref().err().map(|error| format!("cannot record denial history: {error}"));
        if let Some(failure) = &failure
            && self.service.denial_spans().failure().is_none()
        {
            logging::error!(file = %self.path.display(), "{failure}");
        }
        self.service.denial_spans().set_failure(failure);
        result
    }

    /// Runs `work`, opening the store first if necessary. An error closes the store.
    fn with_open_store<T>(
        &mut self,
        work: &dyn Fn(&mut HistoryStore) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut store = match self.store.take().filter(|_| self.path.exists()) {
            Some(store) => store,
            None => {
                self.path.parent().map(create_directory).transpose()?;
                let now = to_epoch_secs(wall_now());
                let store = HistoryStore::open(&self.path, self.retention, now)?;
                store.record_start(self.process_id, now)?;
                store
            }
        };
        let result = work(&mut store)?;
        self.store = Some(store);
        Ok(result)
    }
}
