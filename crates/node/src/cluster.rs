//! Starts and runs a node as a member of a cluster.
//!
//! `tollkeeper_cluster` implements Raft and the peer protocol. This module connects that crate to
//! the data directory, the service and the process. A node goes through these stages, which
//! `docs/internals/lifecycle.md` describes in full:
//!
//! 1. With an empty data directory, the node waits for `cluster init` (`bootstrap`) or
//!    `cluster add` (`join`), and records its cluster in the node file (`node_file`).
//! 2. As a member, the node replays its log and runs Raft on a dedicated thread (`thread`). The
//!    service proposes commands through `control`, and committed entries reach the service through
//!    [`ServiceHost`].
//! 3. With `--self-replace`, a removed or damaged node gives up its Raft node id, and restarts
//!    empty (`retirement`).

mod node_file;

mod address_file;

mod invite;

mod bootstrap;

mod join;

mod event_loop;

mod thread;

mod local_log;

mod policy_change;

pub(super) mod legacy;

pub(super) mod inspect;

pub(super) mod recover;

mod status;

mod control;

pub(super) mod retirement;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use tokio::signal::unix::SignalKind;
use tokio::sync::oneshot;
use tollkeeper_cluster::peer::{LocalNode, Tcp};
use tollkeeper_cluster::{
    ClusterNode, Host, LogBudget, NodeParts, PriorityList, SharedStorage, SystemClocks, Timing,
    Tuning,
};
use tollkeeper_cluster::{run_self_replacement, stable_node_id};
use tollkeeper_disk::{
    DataDirectory, DiskError, DiskSpace, has_instance, lock_empty, replacement_remedy,
};
use tollkeeper_engine::key::Seed;
use tollkeeper_platform::logging;
use tollkeeper_service::Service;

use crate::config::{ClusterConfig, ELECTION_TIMEOUT, PeerTls, WriteOffMode};
use crate::host::ServiceHost;
use crate::policy_sources::PolicySources;

use super::setup::Setup;
use super::signals::{ShutdownSignals, listen_for};
use super::{ReadyNode, StartError, load_policy, random_bytes, serve};

use join::join;
use local_log::{log_bytes_max, open_log};
use node_file::NodeFile;
use policy_change::{first_policy, propose_first_policy};
use retirement::{Retirement, reexec, wait_for_retirement};

pub(super) use thread::ClusterThread;

const LOG_DIRECTORY: &str = "log";

/// A receiver that yields the cluster thread once the log is replayed.
pub(super) type StartReceiver = oneshot::Receiver<Result<ClusterThread, StartError>>;

/// Fails if `data` belongs to a cluster member. A standalone node would start without any of the
/// cluster's counters.
pub(super) fn ensure_standalone(data: &Path) -> Result<(), StartError> {
    let Some(NodeFile { node, name, .. }) = NodeFile::read(data)? else { return Ok(()) };
    let stable_id = stable_node_id(node);
    Err(StartError::Refused(format!(
        "{} belongs to node {node} of cluster `{name}`: start it with `--cluster {name} --node-id \
         {stable_id}`. To continue without the cluster, run `tollkeeper backup FILE` while the cluster \
         runs, and then `tollkeeper restore FILE --data DIR` with an empty directory",
        data.display()
    )))
}

/// Fails unless `data` is empty. Without this check, the node would join and only then fail.
fn ensure_empty(data: &Path, cluster: &ClusterConfig) -> Result<(), StartError> {
    if !has_instance(data) {
        return lock_empty(data).map(drop).map_err(StartError::from);
    }
    let data = data.display();
    let ClusterConfig { name, node_id, .. } = cluster;
    Err(StartError::Refused(format!(
        "{data} belongs to a standalone node: start it without `--cluster`. To move its counters \
         to a cluster, restore its latest snapshot to an empty directory: `tollkeeper restore \
         {data}/NUMBER.snap --data DIR --cluster {name} --member {node_id}=HOST:PORT`"
    )))
}

fn system_error(resource: &'static str) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::System { resource, source }
}

/// Runs a cluster node until shutdown. If the node retires, the process re-executes itself instead
/// of returning.
pub(super) fn run(
    setup: &Setup<'_>,
    cluster: &ClusterConfig,
    ready: fn(&ReadyNode),
) -> Result<(), StartError> {
    let config = setup.config;
    let Some(data) = &config.settings.data else {
        let source = io::Error::other("a cluster node needs --data to store its log");
        return Err(StartError::System { resource: "data directory", source });
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(system_error("event loop"))?;
    if cluster.peer_tls == PeerTls::Accept {
        logging::warn!(
            "this node trusts any client that can reach its peer port; once all nodes have \
             certificates, restart it without --peer-tls accept"
        );
    }

    let _inside = runtime.enter();
    let mut shutdown = ShutdownSignals::listen()?;
    // Without a handler, SIGHUP would kill a node that is waiting or replaying.
    let _hang_up = listen_for(SignalKind::hangup())?;

    let retired = runtime.block_on(run_until_retired(setup, cluster, data, &mut shutdown, ready));
    let retirement = match retired {
        Ok(None) => return Ok(()),
        Ok(Some(retirement)) => retirement,
        Err(StartError::Data(error)) if cluster.self_replace && error.is_data_loss() => {
            Retirement::Damaged(error)
        }
        Err(error) => return Err(error),
    };
    retirement.record(data).map_err(system_error("data directory"))?;
    if runtime.block_on(shutdown.hand_over_to_exec()) { reexec() } else { Ok(()) }
}

/// Joins a cluster if necessary, and then serves. Returns `None` on shutdown.
async fn run_until_retired(
    setup: &Setup<'_>,
    cluster: &ClusterConfig,
    data: &Path,
    shutdown: &mut ShutdownSignals,
    ready: fn(&ReadyNode),
) -> Result<Option<Retirement>, StartError> {
    let joined = match NodeFile::read_for(data, cluster)? {
        Some(joined) => Some(joined),
        None => {
            ensure_empty(data, cluster)?;
            // Validate the policy before joining, because a cluster whose first policy is invalid
            // never becomes ready. The real seed is not known yet.
            load_policy(setup.config.settings.policy.as_deref(), &Seed::new([0; 16]))?;
            join(setup, cluster, data, shutdown).await?
        }
    };
    let Some(joined) = joined else { return Ok(None) };

    let (retire, retired) = oneshot::channel();
    let (service, starting) = start_member(setup, cluster, data, joined, retire)?;
    tokio::select! {
        served = serve(setup, service, None, None, Some(starting), shutdown, ready) => {
            served.map(|()| None)
        }
        Ok(retirement) = retired => Ok(Some(retirement)),
    }
}

/// Creates the service, and starts replaying the log into it on another thread, so that probes and
/// signals are handled meanwhile.
fn start_member(
    setup: &Setup<'_>,
    cluster: &ClusterConfig,
    data: &Path,
    node_file: NodeFile,
    retire: oneshot::Sender<Retirement>,
) -> Result<(Arc<Service>, StartReceiver), StartError> {
    let config = setup.config;
    let data_directory =
        DataDirectory::open(data, node_file.identity).map_err(|error| match error {
            DiskError::Identity { .. } if cluster.self_replace => error.into(),
            DiskError::Identity { .. } | DiskError::Foreign { .. } => StartError::Refused(format!(
                "{error}. Alternatively, {}",
                replacement_remedy(node_file.node)
            )),
            error => error.into(),
        })?;
    setup.memory.ensure_snapshot_fits(&data_directory)?;

    let identity = data_directory.identity();
    let connections_max = setup.open_files.connections_max;
    let host = Arc::new(ServiceHost::empty(identity, config.capacity.keys_max, connections_max)?);
    let service = Arc::clone(&host.service);
    setup.memory.enforce(config, &service);

    let policy = first_policy(config.settings.policy.as_deref())?;
    policy.check_length().map_err(|error| StartError::Policy(error.to_string()))?;
    let addresses = Arc::new(address_file::open(data));
    let net = Arc::new(Tcp { addresses, ..setup.peer_network(cluster) });
    let member = MemberStart {
        data: data.to_owned(),
        cluster: cluster.clone(),
        admin: config.settings.admin,
        node_file,
        data_directory,
        host,
        net,
        log_cache_bytes: setup.memory.plan.log_cache,
        policy,
        retire,
    };

    let (started, starting) = oneshot::channel();
    let replay = std::thread::Builder::new().name("replay".to_owned());
    replay
        .spawn(|| drop(started.send(member.replay())))
        .map_err(system_error("log replay thread"))?;
    Ok((service, starting))
}

/// The inputs of the replay thread.
struct MemberStart {
    data: PathBuf,
    cluster: ClusterConfig,
    admin: SocketAddr,
    node_file: NodeFile,
    data_directory: DataDirectory,
    host: Arc<ServiceHost>,
    net: Arc<Tcp>,
    /// The size of the log's in-memory cache of recent entries.
    log_cache_bytes: u64,
    /// Proposed only if the cluster has no policy yet.
    policy: PolicySources,
    retire: oneshot::Sender<Retirement>,
}

impl MemberStart {
    /// Opens and replays the log, starts Raft, and connects the service to the cluster. Blocks.
    fn replay(self) -> Result<ClusterThread, StartError> {
        let Self {
            data,
            cluster,
            admin,
            node_file,
            data_directory,
            host,
            net,
            log_cache_bytes,
            policy,
            retire,
        } = self;
        let service = Arc::clone(&host.service);
        let identity = host.identity();

        let bytes_max = log_bytes_max(&data, &cluster);
        let data_directory = SharedStorage::new(Mutex::new(data_directory));
        let volume = data.clone();
        // From here on, `node_id` is the Raft node id rather than the stable node id.
        let cluster = ClusterConfig { node_id: node_file.node, ..cluster };
        let parts = NodeParts {
            local: LocalNode::new(node_file.node, identity.id, cluster.name.clone())
                .map_err(system_error("cluster"))?,
            listen: cluster.peer_listen.to_string(),
            storage: Arc::clone(&data_directory),
            log: Arc::new(open_log(
                &data.join(LOG_DIRECTORY),
                identity,
                &cluster,
                bytes_max,
                log_cache_bytes,
            )?),
            log_budget: LogBudget {
                bytes_max: (!cluster.retains_log).then_some(bytes_max),
                free_bytes: Box::new(move || DiskSpace::for_path(&volume).map(|disk| disk.free)),
            },
            host: Arc::clone(&host) as Arc<dyn Host>,
            clocks: Arc::new(SystemClocks),
            net,
            incarnation: random_number()?,
            timing: timing(&cluster),
            replies_early: cluster.early_replies,
            leader_priorities: PriorityList::new(cluster.leader_priorities.clone()),
            tuning: Tuning::DEFAULT,
        };

        let thread = ClusterThread::start(parts, node_file.members)?;
        thread.node.announce_admin_address(admin);
        control::connect(&service, &thread, &host, data_directory, cluster.self_replace);
        thread.runtime.spawn(warn_of_removal(Arc::clone(&thread.node), Arc::clone(&service)));
        if cluster.self_replace {
            thread.runtime.spawn(run_self_replacement(Arc::downgrade(&thread.node), identity));
            let retired = wait_for_retirement(Arc::clone(&thread.node));
            thread.runtime.spawn(async { drop(retire.send(retired.await)) });
        }
        thread.runtime.spawn(propose_first_policy(Arc::clone(&thread.node), host, policy));
        Ok(thread)
    }
}

/// Logs a warning when the node is removed, if usage totals are in use.
async fn warn_of_removal(node: Arc<ClusterNode>, service: Arc<Service>) {
    node.wait_removed().await;
    if service.state().totals().is_in_use() {
        let unbilled_units = service.local_fallback().stats().pending;
        logging::warn!(
            unbilled_units,
            "this node was removed from the cluster and now denies requests for limits with usage \
             totals"
        );
    }
}

const _: () = assert!(ELECTION_TIMEOUT.as_nanos() == Timing::DEFAULT.election.as_nanos());

fn timing(cluster: &ClusterConfig) -> Timing {
    Timing {
        election: cluster.election_timeout,
        may_suspend: cluster.write_off == WriteOffMode::OnRestart,
    }
}

fn random_number() -> Result<u64, StartError> {
    let bytes = random_bytes()?;
    Ok(u64::from_le_bytes(core::array::from_fn(|at| bytes[at])))
}
