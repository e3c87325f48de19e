//! Keeps a cluster node's deferred writes across restarts.
//!
//! Deferred writes are the charges and refunds that a node has yet to replicate, for example after
//! [local fallback](tollkeeper_engine::local). Log messages call them debts, corrections, or what
//! the node owes the log. They are queued in memory, so a crash would lose them and silently leave
//! usage totals wrong. No request may wait for the disk, so the writes are not synced as they
//! occur. Instead, a file tells the next incarnation (process lifetime) which totals need a
//! [gap](tollkeeper_engine::billing::totals::Gap), a period in which they may be wrong:
//!
//! | State of the node | Contents of the file |
//! | --- | --- |
//! | Running, with no totals at risk | None: the file does not exist |
//! | Running, with deferred writes | The gaps that a crash would leave |
//! | Shut down gracefully | The deferred writes themselves |
//!
//! At startup, the stored writes are replaced on disk by their gaps before any is flushed, so that
//! no write is replicated twice. The node also announces its start and its shutdown in the Raft
//! log, which updates its `MemberSyncState`.
//!
//! If the disk is full, the preallocated file of `spare_file` takes over. A crash may leave both
//! files in use, but then one of them holds only gaps. While the spare file is in use, the main
//! file is left empty. Release 0.4.0, which does not read the spare file, treats an empty file as
//! corrupt and so still records a gap.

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

/// The released name of the file, which must not change.
const FILE: &str = "debts";

/// A larger file is treated as corrupt. A node has far less memory than this for deferred writes.
const BYTES_MAX: u64 = 1 << 30;

/// How often a node with deferred writes checks that the stored gaps still cover them.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// How far a stored gap extends beyond the latest deferred write, so that the file is rarely
/// rewritten.
const GAP_LOOKAHEAD_SECONDS: u32 = 3;

/// How long shutdown waits for deferred writes to be replicated.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(3);
/// How long shutdown then waits for the remaining writes to reach the disk.
const STORE_TIME_MAX: Duration = Duration::from_secs(5);

/// The background tasks that replicate and persist deferred writes.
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
    /// The gaps that the next start would record if the node crashed now.
    written_gaps: BTreeMap<LimitId, Span>,
    /// Whether the file says that the times of those gaps may be outdated.
    has_outdated_times: bool,
    /// Whether the last write to the file failed.
    is_failing: bool,
}

impl DeferredWriteTasks {
    /// Queues the writes that the previous incarnation left on disk, and starts the tasks.
    pub(super) async fn start(data: &Path, service: &Arc<Service>) -> Self {
        let mut file = DeferredWritesFile {
            service: Arc::clone(service),
            path: data.join(FILE),
            written_gaps: BTreeMap::new(),
            has_outdated_times: false,
            is_failing: false,
        };
        file.resume().await;
        service.deferred_writes().set_background_runtime(tokio::runtime::Handle::current());
        // If this node was leaving the cluster when it stopped, the service must know before it
        // serves requests.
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

    /// Flushes the deferred writes, and stores those that cannot be replicated in time. The
    /// frontends must have stopped.
    pub(super) async fn stop(self) {
        self.announce_task.abort();
        let flush = async {
            self.service.deferred_writes().wait_until_flushed().await;
            self.service.member_sync().announce_stop().await;
        };
        let _ = timeout(FLUSH_TIME_MAX, flush).await;

        self.flush_task.abort();
        let _ = self.flush_task.await;
        // Stop waiting for the outcomes of requests that are still in flight to the log. They are
        // reconciled as unknown.
        self.service.deferred_writes().abort_tracking().await;

        let _ = self.stop.send(());
        if timeout(STORE_TIME_MAX, self.persist_task).await.is_err() {
            logging::error!(
                "timed out writing to disk; this node's unreplicated writes may be lost"
            );
        }
    }
}

impl DeferredWritesFile {
    /// Moves the stored writes into the queue, and replaces them on disk with gaps.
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
        // If the gaps cannot be written, remove the file, which works even on a full disk.
        let writes_are_off_disk =
            self.write_gaps(at_risk.clone()).await || self.write(Vec::new()).await;
        if !writes_are_off_disk {
            // The next start may find the same writes, so this incarnation must replicate only
            // their gaps.
            self.service.deferred_writes().drain();
            self.service
                .deferred_writes()
                .restore(&self.service.deferred_writes().crash_recovery_batch(&at_risk));
        }
    }

    /// Returns the substitute for an unreadable file: a gap for every limit. The gap starts at the
    /// earliest of the last applied entry, the file's modification time, this node's
    /// `MemberSyncState`, and any node's recorded loss of contact.
    fn unknown_writes_gap(&self) -> CommandBatch {
        logging::error!(
            "cannot read {}; recording a gap in the usage totals for any deferred writes in that \
             file",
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
        // Limits that have since been removed from the policy cannot be listed. `LimitId::INLINE`,
        // which belongs to no limit in a policy, stands in for them.
        let limits = loaded.policy.limits().iter().map(|limit| limit.id).chain([LimitId::INLINE]);
        self.service.deferred_writes().crash_recovery_batch(
            &limits.map(|limit| (limit, Span { from: since, to: now })).collect(),
        )
    }

    /// Keeps the stored gaps up to date until `stopped` fires, then stores the unflushed writes.
    async fn run(mut self, mut stopped: oneshot::Receiver<()>) {
        let path = self.path.with_file_name(spare_file::FILE);
        if let Ok(Err(error)) = spawn_blocking(move || spare_file::allocate(&path)).await {
            logging::warn!(
                %error,
                "cannot reserve disk space for deferred writes: free up space and restart this \
                 node"
            );
        }

        loop {
            let at_risk = self.service.deferred_writes().totals_at_risk();
            let has_no_totals_at_risk = at_risk.is_empty();
            if !self.covers(&at_risk) {
                self.write_gaps(at_risk).await;
            }
            let change = async {
                sleep(if self.is_failing { RETRY_AFTER } else { CHECK_INTERVAL }).await;
                if has_no_totals_at_risk && self.written_gaps.is_empty() {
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

    /// Stores the queued writes for the next start, or gaps if the writes do not fit.
    async fn persist_unflushed(&mut self) {
        let at_risk = self.service.deferred_writes().totals_at_risk();
        let deferred_writes = self.service.deferred_writes().drain();
        if deferred_writes.is_empty() {
            if !self.written_gaps.is_empty() {
                self.write(deferred_writes).await;
            }
        } else if self.write(deferred_writes).await {
            logging::info!(
                "this node has unreplicated corrections and will replicate them at its next start"
            );
        } else if !at_risk.is_empty() && self.write_gaps(at_risk).await {
            logging::warn!(
                "no disk space for this node's unreplicated writes; recording a gap in the usage \
                 totals"
            );
        }
    }

    /// Returns whether the stored gaps name exactly the limits in `at_risk`, and cover their spans
    /// with a second to spare, and agree on outdated times.
    fn covers(&self, at_risk: &BTreeMap<LimitId, Span>) -> bool {
        let mut spans = self.written_gaps.values().zip(at_risk.values());
        let has_outdated_times = self.service.deferred_writes().has_outdated_times();
        self.written_gaps.keys().eq(at_risk.keys())
            && (at_risk.is_empty() || self.has_outdated_times == has_outdated_times)
            && spans.all(|(gap, span)| gap.from <= span.from && gap.to > span.to)
    }

    /// Replaces the file's contents with gaps for `at_risk`. Returns `false` on failure.
    async fn write_gaps(&mut self, mut at_risk: BTreeMap<LimitId, Span>) -> bool {
        for span in at_risk.values_mut() {
            span.to = span.to.saturating_add(GAP_LOOKAHEAD_SECONDS);
        }
        let has_outdated_times = self.service.deferred_writes().has_outdated_times();
        let gaps = (!at_risk.is_empty())
            .then(|| self.service.deferred_writes().crash_recovery_batch(&at_risk));
        let is_written = self.write(gaps.into_iter().collect()).await;
        if is_written {
            self.written_gaps = at_risk;
            self.has_outdated_times = has_outdated_times;
        }
        is_written
    }

    /// Replaces the file's contents, or removes the file if `deferred_writes` is empty. Returns
    /// `false` on failure.
    async fn write(&mut self, deferred_writes: Vec<CommandBatch>) -> bool {
        let path = self.path.clone();
        let written = spawn_blocking(move || replace(&path, &deferred_writes)).await;
        let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
        if let Err(error) = &written
            && !self.is_failing
        {
            logging::error!(
                %error,
                "cannot write {}: if this node stops now, usage totals will be missing units with \
                 no gap recorded",
                self.path.display()
            );
        }
        self.is_failing = written.is_err();
        written.is_ok()
    }
}

/// Returns the contents of the main file and the spare file, omitting a file that holds nothing.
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

/// Durably replaces the stored batches, and falls back to the spare file if the main file cannot be
/// written.
fn replace(path: &Path, deferred_writes: &[CommandBatch]) -> io::Result<()> {
    let spare = path.with_file_name(spare_file::FILE);
    if deferred_writes.is_empty() {
        remove(path)?;
        return spare_file::clear(&spare);
    }

    let bytes = stored_batches::encode(deferred_writes);
    if let Err(error) = small_file::replace(path, &bytes) {
        spare_file::write(&spare, &bytes).map_err(|_| error)?;
        // An empty file needs no data block, but there may be no space for its directory entry.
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
