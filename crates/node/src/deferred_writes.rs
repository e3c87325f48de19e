//! Pays the [arrears] of a cluster's node, and keeps the file that tells its next run of them.
//!
//! | the node | the file has |
//! | --- | --- |
//! | runs, and no total depends on what only it knows | nothing: there is no file |
//! | runs in arrears | the gaps that its crash would leave |
//! | has stopped in order | the arrears themselves |
//!
//! No request waits for the file. A start replaces stored arrears by their gaps before it pays any,
//! so nothing is paid twice. On a full disk, `spare_file.rs` takes the place of the file. A crash
//! may leave both, but then one of them has only gaps. While the spare file is in use, the file is
//! empty. 0.4.0 knows no spare file, takes an empty file for a damaged one, and so leaves a gap.
//!
//! If arrears are lost, the [totals] of customers lack units, and get a [gap] that says so. To sign
//! on or off is to change the [standing] of this node in the log.
//!
//! [arrears]: Service::deferred_writes
//! [totals]: tollkeeper_engine::billing::totals
//! [gap]: tollkeeper_engine::billing::totals::Gap
//! [standing]: tollkeeper_engine::billing::totals::Standing

mod spare_file;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};
use tollkeeper_cluster::stored_batches;
use tollkeeper_engine::batch::CommandBatch;
use tollkeeper_engine::billing::totals::{Span, to_epoch_secs};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_platform::logging;
use tollkeeper_service::Service;
use tollkeeper_service::check::run_flusher;

use crate::small_file;

/// Operators filter the events of this file by this name.
const LOG_TARGET: &str = "tollkeeper::node::debts";

/// The name is from a release that called arrears debts.
const FILE: &str = "debts";

/// A larger file counts as damaged. A node has far less memory for its arrears.
const BYTES_MAX: u64 = 1 << 30;

/// How often a node in arrears looks whether the file still says so.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How long it waits after a write has failed.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The gaps in the file reach so many seconds beyond the latest arrears, so that writes are rare.
const GAP_LOOKAHEAD_SECONDS: u32 = 3;

/// How long a node that stops tries to pay, and how long it waits for its disk.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(3);
const STORE_TIME_MAX: Duration = Duration::from_secs(5);

/// The tasks that pay a node's arrears, and that keep the file.
pub(super) struct DeferredWriteTasks {
    service: Arc<Service>,
    announce_task: JoinHandle<()>,
    flush_task: JoinHandle<()>,
    persist_task: JoinHandle<()>,
    stop: oneshot::Sender<()>,
}

struct DeferredWritesFile {
    service: Arc<Service>,
    path: PathBuf,
    /// The gaps that it has.
    written_gaps: BTreeMap<LimitId, Span>,
    is_failing: bool,
}

impl DeferredWriteTasks {
    /// Takes over the arrears of the last run, and begins to pay.
    pub(super) async fn start(data: &Path, service: &Arc<Service>) -> Self {
        let mut file = DeferredWritesFile {
            service: Arc::clone(service),
            path: data.join(FILE),
            written_gaps: BTreeMap::new(),
            is_failing: false,
        };
        file.resume().await;
        service.deferred_writes().set_background_runtime(tokio::runtime::Handle::current());
        // If this node was leaving the cluster when it stopped, the service must learn that before
        // the ports open.
        service.absence_detector().tick();

        let starting = Arc::clone(service);
        let (stop, stopped) = oneshot::channel();
        Self {
            service: Arc::clone(service),
            announce_task: tokio::spawn(
                async move { starting.member_sync().announce_start().await },
            ),
            flush_task: tokio::spawn(run_flusher(Arc::downgrade(service))),
            persist_task: tokio::spawn(file.run(stopped)),
            stop,
        }
    }

    /// Pays what the log takes now, and stores the rest. The frontends must have ended.
    pub(super) async fn stop(self) {
        self.announce_task.abort();
        let paid = async {
            self.service.deferred_writes().wait_until_flushed().await;
            self.service.member_sync().announce_stop().await;
        };
        let _ = timeout(FLUSH_TIME_MAX, paid).await;

        self.flush_task.abort();
        let _ = self.flush_task.await;
        self.service.deferred_writes().abort_tracking().await;

        let _ = self.stop.send(());
        if timeout(STORE_TIME_MAX, self.persist_task).await.is_err() {
            logging::error!(target: LOG_TARGET, "the disk does not answer, so what this node owes the log may be lost");
        }
    }
}

impl DeferredWritesFile {
    /// Hands the stored arrears to the service, and leaves only their gaps in the file.
    async fn resume(&mut self) {
        let files = read_main_and_spare(&self.path);
        if files.is_empty() {
            return;
        }
        for file in files {
            let stored = file.ok().and_then(|bytes| stored_batches::decode(&bytes));
            for batch in stored.unwrap_or_else(|| vec![self.unknown_writes_gap()]) {
                self.service.deferred_writes().restore(&batch);
            }
        }

        let at_risk = self.service.deferred_writes().totals_at_risk();
        // If the gaps cannot be written, the file is removed, which works even on a full disk.
        let are_off_disk = self.write_gaps(at_risk.clone()).await || self.write(Vec::new()).await;
        if !are_off_disk {
            // The next start may find the same arrears, so this run must not pay them.
            self.service.deferred_writes().drain();
            self.service
                .deferred_writes()
                .restore(&self.service.deferred_writes().crash_recovery_batch(&at_risk));
        }
    }

    /// What stands for a file that cannot be read: a gap since this node's last entry, or since it
    /// was missed.
    fn unknown_writes_gap(&self) -> CommandBatch {
        logging::error!(
            target: LOG_TARGET,
            "cannot read {}, so totals get a gap for what it may have had",
            self.path.display()
        );

        let head = self.service.state().totals().head();
        let now = to_epoch_secs(tollkeeper_platform::clock::wall_now());
        let written = fs::metadata(&self.path).map_or(now, |found| found.mtime() as u32);
        let sync_state =
            head.sync_states.get(&self.service.peers().node()).map(|local_state| local_state.since);
        let since = head
            .disconnected_since
            .into_values()
            .chain(sync_state)
            .fold(head.last_applied_second.min(written).min(now), u32::min);

        let loaded = self.service.loaded();
        // The inline limit stands for those that were removed since.
        let limits = loaded.policy.limits().iter().map(|limit| limit.id).chain([LimitId::INLINE]);
        self.service.deferred_writes().crash_recovery_batch(
            &limits.map(|limit| (limit, Span { from: since, to: now })).collect(),
        )
    }

    /// Keeps the file up to date until the node stops.
    async fn run(mut self, mut stopped: oneshot::Receiver<()>) {
        let path = self.path.with_file_name(spare_file::FILE);
        if let Ok(Err(error)) = spawn_blocking(move || spare_file::allocate(&path)).await {
            logging::warn!(target: LOG_TARGET, %error, "cannot reserve room for debts: make room, and restart this node");
        }

        loop {
            let at_risk = self.service.deferred_writes().totals_at_risk();
            let is_clear = at_risk.is_empty();
            if !self.covers(&at_risk) {
                self.write_gaps(at_risk).await;
            }
            let change = async {
                sleep(if self.is_failing { RETRY_AFTER } else { CHECK_INTERVAL }).await;
                if is_clear && self.written_gaps.is_empty() {
                    self.service.deferred_writes().wait_for_writes().await;
                }
            };
            tokio::select! {
                () = change => {}
                _ = &mut stopped => break,
            }
        }

        self.persist_unflushed().await;
    }

    /// Stores the arrears themselves, or else their gaps.
    async fn persist_unflushed(&mut self) {
        let at_risk = self.service.deferred_writes().totals_at_risk();
        let deferred_writes = self.service.deferred_writes().drain();
        if deferred_writes.is_empty() {
            if !self.written_gaps.is_empty() {
                self.write(deferred_writes).await;
            }
        } else if self.write(deferred_writes).await {
            logging::info!(
                target: LOG_TARGET,
                "this node owes the log some corrections, and sends them at its next start"
            );
        } else if !at_risk.is_empty() && self.write_gaps(at_risk).await {
            logging::warn!(target: LOG_TARGET, "the disk has no room for what this node owes, so totals get a gap");
        }
    }

    /// Whether the file has these gaps with a second to spare, and none for other limits.
    fn covers(&self, at_risk: &BTreeMap<LimitId, Span>) -> bool {
        let mut spans = self.written_gaps.values().zip(at_risk.values());
        self.written_gaps.keys().eq(at_risk.keys())
            && spans.all(|(gap, span)| gap.from <= span.from && gap.to > span.to)
    }

    /// Writes the gaps that a crash would leave. Returns whether that has worked.
    async fn write_gaps(&mut self, mut at_risk: BTreeMap<LimitId, Span>) -> bool {
        for span in at_risk.values_mut() {
            span.to = span.to.saturating_add(GAP_LOOKAHEAD_SECONDS);
        }
        let gaps = (!at_risk.is_empty())
            .then(|| self.service.deferred_writes().crash_recovery_batch(&at_risk));
        let is_written = self.write(gaps.into_iter().collect()).await;
        if is_written {
            self.written_gaps = at_risk;
        }
        is_written
    }

    /// Replaces the file, or removes it if there are no arrears. Returns whether that has worked.
    async fn write(&mut self, deferred_writes: Vec<CommandBatch>) -> bool {
        let path = self.path.clone();
        let written = spawn_blocking(move || replace(&path, &deferred_writes)).await;
        let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
        if let Err(error) = &written
            && !self.is_failing
        {
            logging::error!(target: LOG_TARGET, %error, "cannot write {}: if this node ends now, totals lack units and show no gap", self.path.display());
        }
        self.is_failing = written.is_err();
        written.is_ok()
    }
}

/// The bytes of the file and of the spare file, as far as they are in use.
fn read_main_and_spare(path: &Path) -> Vec<io::Result<Vec<u8>>> {
    let spare = spare_file::read(&path.with_file_name(spare_file::FILE)).transpose();
    let stored = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Ok(found) if found.len() == 0 && spare.is_some() => None,
        Ok(found) if found.len() > BYTES_MAX => Some(Err(io::ErrorKind::InvalidData.into())),
        _ => Some(fs::read(path)),
    };
    stored.into_iter().chain(spare).collect()
}

fn replace(path: &Path, deferred_writes: &[CommandBatch]) -> io::Result<()> {
    let spare = path.with_file_name(spare_file::FILE);
    if deferred_writes.is_empty() {
        remove(path)?;
        return spare_file::clear(&spare);
    }

    let bytes = stored_batches::encode(deferred_writes);
    if let Err(error) = small_file::replace(path, &bytes) {
        spare_file::write(&spare, &bytes).map_err(|_| error)?;
        // An empty file takes no block. Even so, there may be no room for its name.
        return truncate(path).or_else(|_| remove(path));
    }
    small_file::sync_parent(path)?;
    spare_file::clear(&spare)
}

fn truncate(path: &Path) -> io::Result<()> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?.sync_all()?;
    small_file::sync_parent(path)
}

fn remove(path: &Path) -> io::Result<()> {
    if path.exists() {
        fs::remove_file(path)?;
    }
    small_file::sync_parent(path)
}
