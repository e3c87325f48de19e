//! Starts a node of a cluster.
//!
//! A node that has not joined a cluster yet waits until `tollkeeper cluster init` or `cluster add`
//! names it (`join.rs`, `founding.rs`), and then remembers its cluster in the data directory
//! (`node_file.rs`). It opens its log, and starts Raft on a thread of its own (`thread.rs`). From
//! then on the service decides through the log (`control.rs`), and the log changes the service
//! ([`ServiceHost`]). With `--self-replace` it can become empty again (`retirement.rs`).
//! `docs/internals/lifecycle.md` has all these states.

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
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use tokio::signal::unix::SignalKind;
use tokio::sync::oneshot;
use tollkeeper_cluster::peer::{LocalNode, Tcp};
use tollkeeper_cluster::{
    ClusterNode, Host, LogBudget, NodeParts, SharedStorage, SystemClocks, Timing, Tuning,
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

/// The folder of the log, in the data directory.
const LOG_DIRECTORY: &str = "log";

/// Resolves once the node has replayed its log.
pub(super) type StartReceiver = oneshot::Receiver<Result<ClusterThread, StartError>>;

/// Checks that the data directory of a node that runs alone does not belong to a cluster. The node
/// would have none of the cluster's counters.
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

/// Checks that a node which has not joined a cluster has an empty data directory. Otherwise it
/// would join, and then fail.
fn ensure_empty(data: &Path, cluster: &ClusterConfig) -> Result<(), StartError> {
    if !has_instance(data) {
        return lock_empty(data).map(drop).map_err(StartError::from);
    }
    let data = data.display();
    let ClusterConfig { name, node_id, .. } = cluster;
    Err(StartError::Refused(format!(
        "{data} belongs to a node that runs alone: start it without `--cluster`. To move its counters \
         to a cluster, restore its last snapshot to an empty directory: `tollkeeper restore \
         {data}/NUMBER.snap --data DIR --cluster {name} --member {node_id}=HOST:PORT`"
    )))
}

fn system_error(resource: &'static str) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::System { resource, source }
}

/// Runs a node of a cluster until a signal ends it. If it has not joined yet, it first waits to
/// join.
pub(super) fn run(
    setup: &Setup<'_>,
    cluster: &ClusterConfig,
    ready: fn(&ReadyNode),
) -> Result<(), StartError> {
    let config = setup.config;
    let Some(data) = &config.settings.data else {
        let source = io::Error::other("a node of a cluster needs --data to store its log");
        return Err(StartError::System { resource: "data directory", source });
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(system_error("event loop"))?;
    if cluster.peer_tls == PeerTls::Accept {
        logging::warn!(
            "this node trusts everybody who can reach its peer port; once all nodes have \
             certificates, restart it without --peer-tls accept"
        );
    }

    let _inside = runtime.enter();
    let mut shutdown = ShutdownSignals::listen()?;
    // Otherwise this signal would end a node that waits or replays.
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

/// Returns why the node must give up its number, or `None` if a signal has ended it.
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
            // A cluster that began with a wrong policy would never be ready.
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

/// Begins to replay the log of a node that has joined.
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
            DiskError::Identity { .. } | DiskError::Foreign { .. } => {
                StartError::Refused(format!("{error}. Or {}", replacement_remedy(node_file.node)))
            }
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
        node_file,
        data_directory,
        host,
        net,
        log_cache_bytes: setup.memory.plan.log_cache,
        policy,
        retire,
    };

    // The replay has a thread of its own, so that probes and signals are answered meanwhile.
    let (started, starting) = oneshot::channel();
    let replay = std::thread::Builder::new().name("replay".to_owned());
    replay
        .spawn(|| drop(started.send(member.replay())))
        .map_err(system_error("thread for the replay"))?;
    Ok((service, starting))
}

/// What the thread of the replay takes along.
struct MemberStart {
    data: PathBuf,
    cluster: ClusterConfig,
    node_file: NodeFile,
    data_directory: DataDirectory,
    host: Arc<ServiceHost>,
    net: Arc<Tcp>,
    /// The bytes of recent entries that the log keeps in memory.
    log_cache_bytes: u64,
    /// Is put in force if the cluster has no policy yet.
    policy: PolicySources,
    retire: oneshot::Sender<Retirement>,
}

impl MemberStart {
    /// Opens the log, replays it, and connects the service to the cluster. This blocks.
    fn replay(self) -> Result<ClusterThread, StartError> {
        let Self {
            data,
            cluster,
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
            tuning: Tuning::DEFAULT,
        };

        let thread = ClusterThread::start(parts, node_file.members)?;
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

async fn warn_of_removal(node: Arc<ClusterNode>, service: Arc<Service>) {
    node.wait_removed().await;
    if service.state().totals().is_in_use() {
        let unbilled_units = service.local_fallback().stats().pending;
        logging::warn!(unbilled_units, "this node was removed, and denies limits with totals");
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
