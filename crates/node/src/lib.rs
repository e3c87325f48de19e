//! A Tollkeeper node: starts, connects and stops the other components, and gives them their
//! sockets, files and threads.
//!
//! **Startup.** [`run`] opens the data directory, loads the policy, and restores the latest
//! snapshot and the operator changes made since. It then opens the frontends, and starts the
//! threads that save snapshots and changes. A cluster node restores its state from the Raft log
//! instead (see `cluster.rs`).
//!
//! **Shutdown.** On SIGTERM or SIGINT, the frontends finish their in-flight requests while the node
//! transfers leadership. The admin frontend closes last, so that `/readyz` can report the drain. A
//! standalone node then writes a final snapshot. A second signal exits the process immediately.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]

pub mod config;

mod allocator;
mod applied_policy;
mod certificates;
mod change_writer;
mod clock_steps;
mod cluster;
mod deferred_writes;
mod heartbeat;
mod history;
mod host;
mod log;
mod memory;
mod memory_limit;
mod open_files;
mod persistence;
mod policy_files;
mod policy_history;
mod policy_sources;
mod port_access;
mod ports;
mod ready;
mod redis_nodes;
mod reload;
mod restore;
mod setup;
mod signals;
mod small_file;
mod snapshotter;
mod start_error;
mod sweeper;
mod watcher;
mod webhook;

#[cfg(any(test, fuzzing))]
mod fuzz;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::signal::unix::SignalKind;
use tokio::task::JoinHandle;
use tollkeeper_admin as admin;
use tollkeeper_disk::{DataDirectory, InstanceIdentity};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Nanos, UtcTime};
use tollkeeper_platform::clock::{self, Clock, ticks};
use tollkeeper_platform::logging;
use tollkeeper_protocol::client::text_file;
use tollkeeper_service::operator::printable_label;
use tollkeeper_service::{Core, LoadedPolicy, Service};

use crate::config::Config;

pub use allocator::Allocator;
pub use cluster::inspect::{
    CommandCallback, CommandCounts, InspectReport, LimitTotals, ReplayedCommand, inspect,
};
pub use cluster::recover::{
    NewInstance, RestoreTarget, read_backup_records, recover, restore_backup,
};
pub use host::ServiceHost;
pub use policy_files::{load_policy, read_policy, read_text};
pub use policy_sources::{PolicySources, PolicyTooLong};
pub use ready::{BoundPort, ReadyNode};
pub use start_error::StartError;
pub use tollkeeper_cluster::stable_node_id;
pub use tollkeeper_disk::RestoreFrom;
pub use tollkeeper_service::budget::memory_for_customers;

use applied_policy::AppliedPolicy;
use cluster::legacy::format_2::{upgrade, upgrade_unless_disk_full};
use history::{HistoryThread, crash_marker};
use persistence::PersistenceThreads;
use ports::{AdminPort, OpenFrontends, RunningFrontends, open_frontends};
use restore::RestoreOutcome;
use setup::{Setup, warn_if_exposed};
use signals::{ShutdownSignals, listen_for};

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

// The default must equal the number that the protocol promises to clients.
const _: () =
    assert!(config::CONNECTIONS_MAX == tollkeeper_protocol::limits::CONNECTIONS_MAX as u64);

/// The exit code of a cluster node that cannot write its Raft log.
pub const EXIT_LOG_FAILED: u8 = 3;

/// The exit code of a cluster node whose Raft instance has stopped with an error.
pub const EXIT_RAFT_ENDED: u8 = 4;

/// The exit code of a cluster node that started from an older copy of its data, or is a clone of
/// another node. Also used if a node fails to re-execute itself.
pub const EXIT_REPLACE: u8 = 5;

/// Returns secure random bytes from the operating system.
///
/// # Errors
///
/// Fails if the operating system cannot provide them.
pub fn random_bytes() -> Result<[u8; 16], StartError> {
    let random = ring::rand::generate(&ring::rand::SystemRandom::new());
    random.map(ring::rand::Random::expose).map_err(|_| StartError::System {
        resource: "random bytes",
        source: io::Error::last_os_error(),
    })
}

/// Runs a node until it receives SIGTERM or SIGINT. Calls `ready` once all frontends are open.
///
/// A node with a data directory resumes from its saved state.
///
/// # Errors
///
/// Returns a [`StartError`] if the node cannot start.
pub fn run(config: &Config, restore: RestoreFrom, ready: fn(&ReadyNode)) -> Result<(), StartError> {
    let secrets = [
        &config.settings.data,
        &config.settings.admin_token_file,
        &config.settings.resp_password_file,
        &config.settings.webhook_secret_file,
    ];
    for path in secrets.into_iter().flatten() {
        warn_if_exposed(path);
    }
    if cfg!(target_os = "macos") {
        logging::warn!("{}", tollkeeper_platform::macos::DEVELOPMENT_ONLY_WARNING);
    }

    allocator::tune_for_rlimit();
    let config = &with_ipv4_fallback(memory::cap_workers_to_memory(config));
    let setup = Setup::load(config)?;
    match &config.cluster {
        Some(cluster) => run_in_cluster(&setup, cluster, restore, ready),
        None => run_standalone(&setup, restore, ready),
    }
}

fn run_standalone(
    setup: &Setup<'_>,
    restore: RestoreFrom,
    ready: fn(&ReadyNode),
) -> Result<(), StartError> {
    let config = setup.config;
    if let Some(data) = &config.settings.data {
        upgrade_unless_disk_full(data, config.settings.policy.as_deref())?;
        cluster::ensure_standalone(data)?;
    }

    // Cluster time and wall time both continue from this one reading. Otherwise wall time would
    // miss the duration of the restore.
    let started = clock::SystemClock::read_consistent();
    let wall = UtcTime::from_nanos(started.wall);
    if wall.as_nanos() > clock::WALL_NANOS_MAX {
        logging::error!(
            "the system clock shows a date after 2099, and calendar windows end in 2106: correct \
             the clock, then run `tollkeeper cluster clock --repair`"
        );
    }

    let fresh = InstanceIdentity { id: random_bytes()?, seed: random_bytes()?, created_at: wall };
    let directory =
        config.settings.data.as_ref().map(|path| DataDirectory::open_even_if_full(path, fresh));
    let mut directory = directory.transpose()?;
    let identity = directory.as_ref().map_or(fresh, DataDirectory::identity);
    let seed = Seed::new(identity.seed);
    let mut local_policy = load_policy(config.settings.policy.as_deref(), &seed)?;
    let instance = directory.as_ref().map(DataDirectory::instance_file);
    let applied = Arc::new(AppliedPolicy::open(config, instance, &mut local_policy, &seed)?);
    let (policy, origin) = local_policy;

    if let Some(directory) = &directory {
        setup.memory.ensure_snapshot_fits(directory)?;
    }
    let state = State::new(config.capacity.keys_max, &seed);
    let restored = directory
        .as_mut()
        .map(|directory| restore::restore(directory, restore, &policy, &state, wall));
    let mut restored = restored.transpose()?.unwrap_or_default();
    applied.remove_superseded()?;

    let clock = Clock::resume(restored.now(), started);
    if config.is_test_mode {
        logging::warn!("running in test mode: clients can reset this server and move its clock");
        clock.enable_test_control();
    }
    let loaded = LoadedPolicy::new(policy, origin, wall);
    let id = identity.id;
    let connections_max = setup.open_files.connections_max;
    let service = Service::with_state(state, connections_max, id, clock, loaded)
        .map_err(|error| StartError::Policy(error.to_string()))?;
    setup.memory.enforce(config, &service);
    service.records().restore(std::mem::take(&mut restored.records));
    if let Some(data) = &config.settings.data {
        crash_marker::record_start(data, &service);
    }
    clock_steps::warn_of_window_offset(&service);
    service.cells().snapshots.taken_at.store(restored.taken_at.as_nanos(), Ordering::Relaxed);

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|source| StartError::System { resource: "event loop", source })?;
    let mut shutdown = {
        let _inside = runtime.enter();
        ShutdownSignals::listen()?
    };
    let directory = directory.map(|directory| (directory, restored));
    policy_history::restore(config.settings.data.as_deref(), &service);
    applied.register(&service);
    runtime.block_on(serve(setup, service, directory, Some(applied), None, &mut shutdown, ready))
}

fn run_in_cluster(
    setup: &Setup<'_>,
    cluster: &config::ClusterConfig,
    restore: RestoreFrom,
    ready: fn(&ReadyNode),
) -> Result<(), StartError> {
    if restore == RestoreFrom::Previous {
        return Err(StartError::Refused(
            "`--restore previous` is only for a standalone node: start without it. If this node's \
             snapshot is damaged, remove the node with `tollkeeper cluster remove`, and add it \
             again with an empty data directory and a new --node-id"
                .to_owned(),
        ));
    }
    if let Some(data) = &setup.config.settings.data {
        cluster::retirement::clear_if_retired(data)?;
        cluster::recover::finish_recovery(data)?;
        upgrade(data, None)?;
    }
    cluster::run(setup, cluster, ready)
}

/// Replaces `[::]` with `0.0.0.0` if the kernel has no IPv6, so that `[::]` always means all
/// addresses.
fn with_ipv4_fallback(config: Config) -> Config {
    let has_ipv6 = std::net::UdpSocket::bind("[::]:0").is_ok();
    if has_ipv6 { config } else { config.without_ipv6() }
}

/// Opens the ports, serves until a shutdown signal arrives, and shuts down gracefully.
async fn serve(
    setup: &Setup<'_>,
    service: Arc<Service>,
    data_directory: Option<(DataDirectory, RestoreOutcome)>,
    applied: Option<Arc<AppliedPolicy>>,
    cluster: Option<cluster::StartReceiver>,
    shutdown: &mut ShutdownSignals,
    ready: fn(&ReadyNode),
) -> Result<(), StartError> {
    let config = setup.config;
    service.redis().bytes_max.store(config.resp.bytes_max, Ordering::Relaxed);
    service.redis().scripts.get_or_init(|| config.resp.scripts.clone());
    let admin = AdminPort::start(setup, &service)?;
    let cluster = tokio::select! {
        biased;
        started = await_replay(cluster, &admin.monitor) => started?,
        () = shutdown.next() => return Ok(()),
    };

    webhook::start(config, &service)?;
    let history = HistoryThread::start(config, &service);
    service.idempotency().set_ttls(config.idempotency_ttls);
    if let Some(within) = config.decision_timeout {
        service
            .local_fallback()
            .set_decision_timeout(Nanos::from_millis(within.as_millis() as u64));
    }
    let OpenFrontends { listeners, binary, addresses } =
        open_frontends(setup, &service, &admin.port)?;

    // Start these before the frontends serve, so that even the first operator change is saved.
    let threads = data_directory.map(|(data_directory, restore_outcome)| {
        PersistenceThreads::start(config, &service, data_directory, restore_outcome)
    });
    let threads = threads.transpose()?;
    let deferred_writes = match config.settings.data.as_deref().filter(|_| cluster.is_some()) {
        Some(data) => Some(deferred_writes::DeferredWriteTasks::start(data, &service).await),
        None => None,
    };

    let mut frontends = RunningFrontends::start(listeners);
    admin.monitor.is_serving.store(true, Ordering::Relaxed);
    let background_tasks = start_background_tasks(setup, &service, admin.monitor, applied)?;
    let line = ready_line(setup, &service, &addresses);
    let runs_built_in_policy = service.loaded().origin == policy_files::built_in_origin();
    ready(&ReadyNode { line, binary, admin: admin.port, runs_built_in_policy });

    shutdown.next().await;
    logging::info!("draining; send a second signal to exit immediately");
    service.drain();
    frontends.begin_drain();
    let mut admin = admin.frontend;
    let drained = async {
        drain_and_leave(&mut frontends, deferred_writes, cluster.as_ref()).await;
        // The admin frontend closes last, so that `/readyz` can report the drain.
        admin.begin_drain();
        admin.drained().await;
        let data = config.settings.data.clone();
        let _ = tokio::task::spawn_blocking(|| stop_persistence(threads, history, data)).await;
    };
    tokio::select! {
        () = drained => {}
        () = shutdown.next() => exit_immediately(),
    }

    for task in background_tasks {
        task.abort();
    }
    log::log_changes(&service);
    Ok(())
}

/// Waits until a cluster node has replayed its log and has a policy. Returns `None` for a
/// standalone node.
async fn await_replay(
    cluster: Option<cluster::StartReceiver>,
    monitor: &admin::NodeMonitor,
) -> Result<Option<cluster::ClusterThread>, StartError> {
    let Some(starting) = cluster else { return Ok(None) };
    let stopped = |_| StartError::Refused("log replay stopped unexpectedly".to_owned());
    let cluster = starting.await.map_err(stopped)??;
    monitor.is_replaying.store(false, Ordering::Release);

    // Without a policy, a node that has just joined would tell clients that their APIs do not
    // exist.
    cluster.wait_for_policy().await;
    Ok(Some(cluster))
}

/// Starts the node's periodic tasks. The caller aborts them once the node has drained.
fn start_background_tasks(
    setup: &Setup<'_>,
    service: &Arc<Service>,
    monitor: Arc<admin::NodeMonitor>,
    applied: Option<Arc<AppliedPolicy>>,
) -> Result<Vec<JoinHandle<()>>, StartError> {
    let config = setup.config;
    heartbeat::start(service);
    let mut tasks = vec![
        tokio::spawn(run_maintenance(Arc::clone(service), monitor)),
        tokio::spawn(sweeper::run(Arc::clone(service))),
        tokio::spawn(memory::run(Arc::clone(service), memory::budgets_file(config))),
        tokio::spawn(log::run(Arc::clone(service))),
    ];

    let hang_up = listen_for(SignalKind::hangup())?;
    let reload = reload::run(config.settings.policy.clone(), applied, Arc::clone(service), hang_up);
    tasks.push(tokio::spawn(reload));

    let hang_up = listen_for(SignalKind::hangup())?;
    if let Some(tls) = setup.tls.clone() {
        tasks.push(tokio::spawn(certificates::watch(tls, hang_up)));
    }
    Ok(tasks)
}

fn ready_line(setup: &Setup<'_>, core: &Core, addresses: &str) -> String {
    format!(
        "tollkeeper {} ready · {addresses} · policy: {} · at most {} keys and {} · {}",
        env!("CARGO_PKG_VERSION"),
        printable_label(&core.policy_origin()),
        setup.config.capacity.keys_max,
        setup.memory.describe(),
        tollkeeper_platform::build::DESCRIPTION,
    )
}

/// Drains the frontends and flushes deferred writes, concurrently with `prepare_shutdown` on a
/// cluster node. Doing both in sequence could take too long.
async fn drain_and_leave(
    frontends: &mut RunningFrontends,
    deferred_writes: Option<deferred_writes::DeferredWriteTasks>,
    cluster: Option<&cluster::ClusterThread>,
) {
    let drained = async {
        frontends.drained().await;
        if let Some(deferred_writes) = deferred_writes {
            deferred_writes.stop().await;
        }
    };
    match cluster {
        Some(cluster) => _ = tokio::join!(drained, cluster.prepare_shutdown()),
        None => drained.await,
    }
}

fn stop_persistence(
    threads: Option<PersistenceThreads>,
    history: Option<HistoryThread>,
    data: Option<PathBuf>,
) {
    if let Some(threads) = threads {
        threads.stop(data.as_deref());
    }
    if let Some(history) = history {
        history.stop();
    }
}

/// Exits on a second signal, which means that the operator will not wait for open connections.
fn exit_immediately() -> ! {
    std::process::exit(1)
}

/// Runs housekeeping once per second: slews wall time, samples statistics, logs warnings, expires
/// overrides and releases free memory.
async fn run_maintenance(service: Arc<Service>, monitor: Arc<admin::NodeMonitor>) {
    let mut interval = ticks::aligned_interval(MAINTENANCE_INTERVAL);
    // Samples must be a second apart, even if that breaks the alignment with other tasks' ticks.
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        clock_steps::sync_clock(&service);
        let ahead_nanos = service.clock().slew();
        monitor.observe(&service, ahead_nanos);
        service.monitor().observe();
        service.local_fallback().sweep_counters();
        service.absence_detector().tick();
        log::log_unserved(&service);
        log::log_check_warnings(&service);
        service.records().remove_expired_overrides().await;
        log::log_expired_outage_overrides(&service);
        allocator::release_idle_pages();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RawSettings;

    /// A cluster's node ignored the flag, although the error about a damaged snapshot suggests it.
    #[test]
    fn a_node_of_a_cluster_refuses_to_restore_the_previous_snapshot() {
        // Nobody can make this directory, so the node never starts.
        let text = "cluster = 'shop'\nnode_id = 1\ndata = '/dev/null/data'";
        let config =
            Config::resolve(RawSettings::default(), RawSettings::parse("f.toml", text).unwrap())
                .unwrap();
        let error = run(&config, RestoreFrom::Previous, |_| {}).unwrap_err().to_string();
        assert!(error.contains("only for a standalone node"), "{error}");
    }
}
