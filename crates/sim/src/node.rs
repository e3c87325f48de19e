//! A simulated machine, and the node process that runs on it.
//!
//! Each process has its own single-threaded tokio runtime with a paused clock, which advances only
//! when the simulation runs it. A crash drops the runtime, and with it all tasks.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::task::JoinHandle;
use tollkeeper_cluster::peer::LocalNode;
use tollkeeper_cluster::types::Member;
use tollkeeper_cluster::{
    Clocks, ClusterNode, Host, LogBudget, NodeParts, PriorityList, ReplayInput, Timing, Tuning,
    replay, stable_node_id, stored_batches,
};
use tollkeeper_disk::faulty::FaultyDisk;
use tollkeeper_disk::log::{self, ReadOnlyLog, Settings, Writer};
use tollkeeper_disk::{DataDirectory, DiskError};
use tollkeeper_engine::time::Now;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::SharedDecider;
use tollkeeper_service::check::run_flusher;

use super::clock::{SimClocks, TrueTime};
use super::consensus::{SimConsensus, WeakEarlyReplies};
use super::history::SharedOracle;
use super::host::SimHost;
use super::invariants::same_state::StateDigest;
use super::limits::{CLUSTER, IDENTITY};
use super::network::{Network, address};
use super::random::Random;
use super::tuning::SMALL;

/// Small, so that a short run rotates and purges log segments.
const SEGMENT_BYTES: u64 = 64 << 10;

/// A machine: the disks, clocks and settings that outlive a process.
pub(super) struct Node {
    /// The index in the simulation.
    pub(super) number: usize,
    /// The Raft node id, which changes when the node is replaced.
    pub(super) id: u64,
    pub(super) data_disk: FaultyDisk,
    pub(super) log_disk: FaultyDisk,
    /// Whether the disk reports that it has no free space.
    pub(super) is_full: Arc<AtomicBool>,
    pub(super) is_log_hung: Arc<AtomicBool>,
    pub(super) wall_offset: Arc<AtomicI64>,
    pub(super) drift_ppm: i64,
    /// Incremented at each start and each crash.
    pub(super) boot: u64,
    /// The highest peer protocol that the node advertises. `None` for the current one.
    pub(super) protocol: Option<u16>,
    pub(super) timing: Timing,
    pub(super) replies_early: bool,
    pub(super) leader_priority: u8,
    pub(super) tuning: Tuning,
    /// `None` keeps the whole log, as `--keep-log` does.
    pub(super) log_bytes_max: Option<u64>,
    pub(super) process: Option<RunningNode>,
    pub(super) paused_until: Option<u64>,
    /// The ticks that have passed during the current pause.
    pub(super) missed_ticks: u64,
    pub(super) down_until: u64,
    /// The contents of the deferred writes file.
    deferred_writes: Vec<u8>,
    random: Random,
}

/// One incarnation of a node.
pub(super) struct RunningNode {
    /// Dropped first, because its tasks still use the cluster node when they are dropped.
    runtime: tokio::runtime::Runtime,
    pub(super) cluster_node: Arc<ClusterNode>,
    pub(super) host: Arc<SimHost>,
    /// Set when a log write fails. The node must then stop.
    pub(super) has_failed: Arc<AtomicBool>,
    /// Set when a graceful shutdown is complete, so that a power cut loses nothing.
    pub(super) has_left: Arc<AtomicBool>,
    pub(super) decider: Arc<SharedDecider>,
    pub(super) http_decider: Arc<SharedDecider>,
    clocks: Arc<SimClocks>,
}

/// Returns the initial Raft node id of the node with this index.
pub(super) fn id(node: usize) -> u64 {
    node as u64 + 1
}

pub(super) fn member(node: usize) -> Member {
    Member { peer: address(node), clients: String::new() }
}

impl Node {
    pub(super) fn new(number: usize, mut random: Random, drift_ppm: i64) -> Self {
        Self {
            number,
            id: id(number),
            data_disk: FaultyDisk::default(),
            log_disk: FaultyDisk::default(),
            is_full: Arc::default(),
            is_log_hung: Arc::default(),
            wall_offset: Arc::new(AtomicI64::new(0)),
            drift_ppm,
            boot: 0,
            protocol: None,
            timing: Timing::DEFAULT,
            replies_early: false,
            leader_priority: 0,
            tuning: SMALL,
            log_bytes_max: Some(16 * SEGMENT_BYTES),
            process: None,
            paused_until: None,
            missed_ticks: 0,
            down_until: 0,
            deferred_writes: stored_batches::encode(&[]),
            random: random.fork(),
        }
    }

    pub(super) fn open_data_directory(&self) -> Result<DataDirectory, DiskError> {
        DataDirectory::open_storage(self.data_disk.clone(), "home".to_owned(), IDENTITY)
    }

    /// Starts a process that recovers from the node's disks.
    pub(super) fn start(
        &mut self,
        network: &Network,
        now: &TrueTime,
        oracle: &SharedOracle,
    ) -> Result<(), String> {
        self.boot += 1;
        let true_now = now.load(Ordering::Relaxed);
        let failed = |cause: &dyn std::fmt::Display| {
            format!("node {} cannot start: {cause}", id(self.number))
        };
        let data_directory = self.open_data_directory().map_err(|error| failed(&error))?;
        let has_failed = Arc::new(AtomicBool::new(false));
        let mut settings =
            Settings::new(CLUSTER, "log".to_owned(), [self.boot as u8; 16], self.random.next_u64());
        settings.segment_bytes = SEGMENT_BYTES;
        settings.recent_bytes = 16 << 10;
        let flag = Arc::clone(&has_failed);
        settings.on_failure = Some(Box::new(move |_| flag.store(true, Ordering::Relaxed)));
        let (log, writer, _) = log::open_without_thread(self.log_disk.clone(), settings)
            .map_err(|error| failed(&error))?;
        let mut known = oracle.lock().unwrap();
        let checked = known.votes.check_recovered(self.number, log.vote());
        known.require(checked);
        known.time.on_restart(self.number);
        known.applied_once.on_restart(self.number);
        known.waits.on_restart(self.number);
        drop(known);
        let clocks = SimClocks {
            now: Arc::clone(now),
            wall_offset: Arc::clone(&self.wall_offset),
            drift_ppm: self.drift_ppm,
            booted_at: true_now,
            raw_at_boot: self.random.between(1_000_000_000, 1 << 50),
            initial_cluster_time: oracle.lock().unwrap().time.initial,
        };
        let clocks = Arc::new(clocks);
        SystemClock::simulate_raw(clocks.read().raw);
        let host = Arc::new(SimHost::new(self.number, Arc::clone(oracle)));
        let local = LocalNode::new(self.id, CLUSTER, "sim");
        let mut local = local.map_err(|error| failed(&error))?;
        local.version_max = self.protocol.unwrap_or(local.version_max);
        let is_full = Arc::clone(&self.is_full);
        let parts = NodeParts {
            local,
            listen: address(self.number),
            storage: Arc::new(Mutex::new(data_directory)),
            log: Arc::new(log),
            log_budget: LogBudget {
                bytes_max: self.log_bytes_max,
                free_bytes: Box::new(move || is_full.load(Ordering::Relaxed).then_some(0)),
            },
            host: Arc::clone(&host) as Arc<dyn Host>,
            clocks: Arc::clone(&clocks) as Arc<dyn Clocks>,
            net: network.interface(self.number),
            incarnation: self.random.next_u64(),
            timing: self.timing,
            tuning: self.tuning,
            replies_early: self.replies_early,
            leader_priorities: PriorityList::new([(stable_node_id(self.id), self.leader_priority)]),
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .map_err(|error| failed(&error))?;
        let writes = LogWriter {
            writer,
            random: self.random.fork(),
            node: self.number,
            has_failed: Arc::clone(&has_failed),
            is_hung: Arc::clone(&self.is_log_hung),
            oracle: Arc::clone(oracle),
        };
        runtime.spawn(writes.run());
        let cluster_node =
            runtime.block_on(ClusterNode::start(parts)).map_err(|error| failed(&error))?;
        let (node, service) = (Arc::downgrade(&cluster_node), host.service());
        service.join_log(Arc::new(SimConsensus {
            node,
            early_replies: cluster_node
                .early_replies
                .as_ref()
                .map(|early_replies| WeakEarlyReplies(Arc::downgrade(early_replies))),
            host: Arc::downgrade(&host),
            oracle: Arc::clone(oracle),
        }));
        stored_batches::decode(&self.deferred_writes)
            .unwrap()
            .iter()
            .for_each(|stored| service.deferred_writes().restore(stored));
        runtime.spawn(run_flusher(Arc::downgrade(service)));
        let decider = SharedDecider::new(Protocol::Envoy, service);
        let http_decider = SharedDecider::new(Protocol::Http, service);
        self.missed_ticks = 0;
        self.paused_until = None;
        self.process = Some(RunningNode {
            cluster_node,
            host,
            has_failed,
            has_left: Arc::default(),
            decider,
            http_decider,
            clocks,
            runtime,
        });
        Ok(())
    }

    /// Replays the node's snapshot and log offline, up to index `to`. Returns the index reached and
    /// the state there.
    pub(super) fn replay(
        &self,
        to: Option<u64>,
        oracle: &SharedOracle,
    ) -> Result<(Option<u64>, Option<StateDigest>), String> {
        let failed =
            |cause: &dyn std::fmt::Display| format!("node {}'s replay: {cause}", id(self.number));
        let data_directory = self.open_data_directory().map_err(|error| failed(&error))?;
        let log_disk = ReadOnlyLog::read(&self.log_disk, "log", CLUSTER, [self.boot as u8; 16]);
        let log_disk = log_disk.map_err(|error| failed(&error))?;
        let mut known = oracle.lock().unwrap();
        known.time.on_restart(self.number);
        known.applied_once.on_restart(self.number);
        drop(known);
        let host = Arc::new(SimHost::new(self.number, Arc::clone(oracle)));
        let plan = ReplayInput {
            node: self.id,
            storage: Arc::new(Mutex::new(data_directory)),
            log: log_disk,
            host: Arc::clone(&host) as Arc<dyn Host>,
            to,
        };
        let replayed = replay(plan).map_err(|error| failed(&error))?;
        Ok((replayed.to, host.last_state()))
    }

    /// Ends the process, and stores what its successor will find: the deferred writes after a
    /// graceful shutdown, and otherwise only their gaps.
    pub(super) fn save_deferred_writes(&mut self) {
        let Some(process) = self.process.take() else { return };
        process.install_clock();
        let service = Arc::clone(process.host.service());
        // The service has only a weak reference to its cluster node.
        let _cluster_node = Arc::clone(&process.cluster_node);
        let is_graceful = process.has_left.load(Ordering::Relaxed);
        let gaps = service
            .deferred_writes()
            .crash_recovery_batch(&service.deferred_writes().totals_at_risk());
        drop(process);
        self.deferred_writes = stored_batches::encode(&if is_graceful {
            service.deferred_writes().drain()
        } else {
            vec![gaps]
        });
    }

    /// Replaces the machine with an empty one that has the Raft node id `id`.
    pub(super) fn wipe(&mut self, id: u64) {
        self.id = id;
        self.data_disk = FaultyDisk::default();
        self.log_disk = FaultyDisk::default();
        self.deferred_writes = stored_batches::encode(&[]);
        self.is_full.store(false, Ordering::Relaxed);
    }

    /// Cuts the power. Unsynced writes may be lost, and peers may or may not see a connection
    /// reset.
    pub(super) fn crash(&mut self, network: &Network) {
        let is_silent = self.random.chance_per_mille(500);
        network.crash(self.number, is_silent);
        let (data_seed, log) = (self.random.next_u64(), self.random.next_u64());
        self.data_disk = self.data_disk.after_power_failure(data_seed);
        self.log_disk = self.log_disk.after_power_failure(log);
        self.process = None;
        self.boot += 1;
    }
}

impl RunningNode {
    /// Runs the process for one tick, after skipping the `missed` ticks of a pause.
    pub(super) fn run(&self, missed: u64) {
        self.install_clock();
        if missed > 0 {
            self.runtime.block_on(async {
                tokio::time::advance(Duration::from_millis(missed)).await;
            });
        }
        self.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
    }

    /// Makes this thread's `SystemClock` read this node's clock. All nodes share the thread, so
    /// call this before calling into the service.
    pub(super) fn install_clock(&self) {
        SystemClock::simulate_raw(self.clocks.read().raw);
    }

    /// Returns the cluster time according to this node's clock. `None` before the first entry.
    pub(super) fn now(&self) -> Option<Now> {
        self.cluster_node.proposals.applied().now_at(self.clocks.read().raw)
    }

    /// Calls `f` inside the node's runtime. Outside it, Raft would read the real clock.
    pub(super) fn in_runtime<T>(&self, f: impl FnOnce(&ClusterNode) -> T) -> T {
        let _inside = self.runtime.enter();
        f(&self.cluster_node)
    }

    /// Polls `work` once, as a worker thread would while the Raft thread is not running.
    pub(super) fn poll<T>(&self, work: Pin<&mut dyn Future<Output = T>>) -> Poll<T> {
        self.install_clock();
        self.in_runtime(|_| work.poll(&mut Context::from_waker(Waker::noop())))
    }

    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(work);
    }

    pub(super) fn spawn_with_handle<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.runtime.spawn(work)
    }
}

/// A task that replaces the log's writer thread, with random disk latency.
struct LogWriter {
    writer: Writer,
    random: Random,
    node: usize,
    has_failed: Arc<AtomicBool>,
    is_hung: Arc<AtomicBool>,
    oracle: SharedOracle,
}

impl LogWriter {
    async fn run(mut self) {
        loop {
            let is_slow = self.random.chance_per_mille(5);
            let (min_ticks, max_ticks) = if is_slow { (20, 80) } else { (1, 3) };
            let takes = self.random.between(min_ticks, max_ticks);
            tokio::time::sleep(Duration::from_millis(takes)).await;
            if self.is_hung.load(Ordering::Relaxed) {
                continue;
            }
            self.writer.write_batch();
            if self.has_failed.load(Ordering::Relaxed) {
                // The last records were never reported as durable.
                return;
            }
            self.oracle.lock().unwrap().on_vote_saved(self.node, self.writer.vote());
        }
    }
}
