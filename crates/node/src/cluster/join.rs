//! Runs a node that has an empty data directory until it becomes a cluster member.
//!
//! The node opens only its peer and admin ports, and waits for an invitation, `cluster init` or a
//! restore into its data directory. It never forms a cluster unprompted, because losing every disk
//! looks the same as a first start.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tollkeeper_admin::{self as admin, JoiningPort};
use tollkeeper_cluster::peer::Net;
use tollkeeper_cluster::{Invitation, JoinConfig, SystemClocks, WaitingNode};
use tollkeeper_disk::{InstanceIdentity, has_instance, lock};
use tollkeeper_frontends::Listener;
use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use tollkeeper_policy::{ANONYMOUS, Permissions, Principal, Principals};

use crate::config::ClusterConfig;
use crate::ports::{allowed_hosts, open_port, open_socket};
use crate::setup::Setup;
use crate::signals::ShutdownSignals;
use crate::{StartError, random_bytes};

use super::bootstrap::Bootstrapper;
use super::invite::JOIN_RETRY_INTERVAL;
use super::node_file::NodeFile;
use super::retirement::quarantine_directory;
use super::{ensure_empty, random_number, system_error, timing};

/// How long the ports stay open after joining, so that the last responses are sent.
const FINAL_RESPONSE_GRACE: Duration = Duration::from_millis(100);

/// Waits until this node is a member, and returns its node file. Returns `None` on shutdown.
pub(super) async fn join(
    setup: &Setup<'_>,
    cluster: &ClusterConfig,
    data: &Path,
    shutdown: &mut ShutdownSignals,
) -> Result<Option<NodeFile>, StartError> {
    let first_ticket = random_number()?;
    let join_config = JoinConfig {
        stable_node_id: cluster.node_id,
        name: cluster.name.clone(),
        first_ticket: cluster.self_replace.then_some(first_ticket),
        clocks: Arc::new(SystemClocks),
    };
    let net: Arc<dyn Net> = Arc::new(setup.peer_network(cluster));
    let waiting = join_config
        .into_waiting(Arc::clone(&net), timing(cluster))
        .map_err(system_error("cluster"))?;
    let WaitingNode { peers, state, invitation: mut invited } = waiting;

    let address = cluster.peer_listen;
    let listener = net.listen(&address.to_string()).await;
    let listener =
        listener.map_err(|source| StartError::Listen { frontend: "peers", address, source })?;
    let created = Arc::new(Notify::new());
    let bootstrapper = Bootstrapper {
        cluster: cluster.clone(),
        data: data.to_owned(),
        peers: peers.clone(),
        state: Arc::clone(&state),
        identity: new_identity()?,
        created: Arc::clone(&created),
    };
    check_sockets(setup)?;
    let admin = open_admin(setup, bootstrapper)?;

    let served = tokio::spawn(WaitingNode::serve(peers, listener));
    let (stop, stopped) = oneshot::channel::<()>();
    let admin = tokio::spawn(admin.serve(async move {
        let _ = stopped.await;
    }));
    log_waiting(setup, cluster, data);

    let invitation = tokio::select! {
        Ok(invitation) = &mut invited => Some(invitation),
        () = created.notified() => None,
        () = wait_for_restore(data) => None,
        () = shutdown.next() => None,
    };
    state.close();
    // The cluster relies on a node that has joined, so persist the invitation even if a signal
    // arrived at the same time.
    if let Some(Invitation { node, identity }) = invitation.or_else(|| invited.try_recv().ok()) {
        let name = cluster.name.clone();
        let file = NodeFile { identity, node, name, members: BTreeMap::new() };
        file.write(data).map_err(system_error("data directory"))?;
    }

    tokio::time::sleep(FINAL_RESPONSE_GRACE).await;
    let _ = stop.send(());
    let _ = admin.await;
    served.abort();
    let _ = served.await;

    if shutdown.was_received() {
        return Ok(None);
    }
    match NodeFile::read_for(data, cluster)? {
        None => ensure_empty(data, cluster).map(|()| None),
        joined => Ok(joined),
    }
}

/// Waits until `tollkeeper restore` has filled `data` and released its lock.
async fn wait_for_restore(data: &Path) {
    while !has_instance(data) || lock(data).is_err() {
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

fn new_identity() -> Result<InstanceIdentity, StartError> {
    Ok(InstanceIdentity {
        id: random_bytes()?,
        seed: random_bytes()?,
        created_at: clock::wall_now(),
    })
}

/// Opens a reduced admin port, which serves probes and `cluster init`.
fn open_admin(setup: &Setup<'_>, bootstrapper: Bootstrapper) -> Result<Listener, StartError> {
    let config = setup.config;
    let init_certificate_name =
        bootstrapper.cluster.init_certificate_name.clone().filter(|_| !config.is_trusted("admin"));
    let port = JoiningPort {
        stable_node_id: bootstrapper.cluster.node_id,
        problem: Arc::clone(&bootstrapper.state.problem),
        principals: Arc::new(
            init_certificate_name.as_deref().map(principals_for).unwrap_or_default(),
        ),
        hosts: allowed_hosts(config)?,
        initialize: bootstrapper.into_command(),
    };
    let port_access = setup.port_access("admin")?;
    let open = |endpoints| admin::open_joining(endpoints, port_access, port);
    Ok(open_port(config, "admin", &config.settings.admin.into(), open)?.0)
}

/// Checks that the Unix sockets can be opened. Client ports open only after joining, which is too
/// late to fail.
fn check_sockets(setup: &Setup<'_>) -> Result<(), StartError> {
    for path in setup.config.ports().filter_map(|port| port.address.socket) {
        open_socket(setup.config, &path)?;
    }
    Ok(())
}

/// Grants all permissions to the certificate named `init_by`, and read-only access to other
/// certificates.
fn principals_for(init_by: &str) -> Principals {
    let principal = |name: &str, permissions| Principal {
        name: name.into(),
        token: None,
        permissions,
        apis: Box::default(),
    };
    [principal(init_by, Permissions::ALL), principal(ANONYMOUS, Permissions::PEEK)]
        .into_iter()
        .collect()
}

/// Logs what the operator should do next. The node cannot tell whether it is new or has lost its
/// data.
fn log_waiting(setup: &Setup<'_>, cluster: &ClusterConfig, data: &Path) {
    let config = setup.config;
    let what_next = match (quarantine_directory(data), cluster.self_replace) {
        (Some(directory), _) => format!(
            "this node's damaged files are in {}, and a leader with --self-replace will assign it \
             a new Raft node id. If this was the only node, restore a backup",
            directory.display()
        ),
        (None, true) => "if this node is a member that lost its data, it will rejoin \
                         automatically. If it was removed or never added, run `tollkeeper cluster \
                         add` on the leader. Only if the cluster is new, run `tollkeeper cluster \
                         init` on one node"
            .to_owned(),
        (None, false) => "if the cluster is new, run `tollkeeper cluster init` on one node; \
                          otherwise run `tollkeeper cluster add` on the leader"
            .to_owned(),
    };
    logging::info!(
        node = cluster.node_id,
        cluster = cluster.name,
        peers = %cluster.peer_listen,
        admin = %config.settings.admin,
        "waiting to join a cluster: {what_next}"
    );

    let takes_certificates = !config.is_trusted("admin") && config.settings.tls.is_some();
    if takes_certificates
        && cluster.init_certificate_name.is_none()
        && config.settings.admin_token_file.is_none()
    {
        logging::warn!(
            "any certificate issued by the CA can create a cluster on this node and become its \
             admin; restrict this to the operator's certificate with --init-by NAME"
        );
    }
}
