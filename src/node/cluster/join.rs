//! How a node joins a cluster. It waits for an operator to start a new cluster at this node
//! (`cluster init`) or to restore one to its directory, or for a node of an existing cluster to invite it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use crate::clock;
use crate::cluster::peer::{Net, Peers};
use crate::cluster::{ACCEPTED, INVITATION, Invitation, Member, Newcomer, NodeId};
use crate::cluster::{StateMachine, Waiting, ask_hosts, seat_of};
use crate::config::ClusterConfig;
use crate::disk::{Directory, InstanceIdentity, has_instance, lock};
use crate::frontends::http::admin;
use crate::node::certificates::Setup;
use crate::node::log::log_change;
use crate::node::signals::ShutdownSignals;
use crate::node::{StartError, hosts, random_bytes};
use crate::service::budget::{STATE_BYTES_MIN, megabytes};
use crate::service::observe::activity::{Answer, Question};
use crate::service::{Changed, InitCluster, NewCluster};

use super::node_file::NodeFile;
use super::{expect_unused, first_half, system, timing};

/// How long an invited node may take to answer.
const JOIN_TIME_MAX: Duration = Duration::from_secs(10);

/// How often an invitation is repeated until then.
const JOIN_RETRY: Duration = Duration::from_millis(200);

/// Time for the answer to `cluster init` to reach the operator before the admin port closes.
const LAST_ANSWER_TIME: Duration = Duration::from_millis(100);

type NodeMachine = StateMachine<Directory>;

/// Waits until `tollkeeper restore` has filled the directory.
async fn restored(data: &Path) {
    while !has_instance(data) || lock(data).is_err() {
        tokio::time::sleep(JOIN_RETRY).await;
    }
}

/// Waits until the node knows its cluster. Returns `None` if a signal came first.
pub(super) async fn join(
    setup: &Setup<'_>,
    cluster: &ClusterConfig,
    data: &Path,
    shutdown: &mut ShutdownSignals,
) -> Result<Option<NodeFile>, StartError> {
    let config = setup.config;
    let (node, name) = (cluster.node_id, cluster.name.clone());
    let first_ticket = u64::from_le_bytes(first_half(random_bytes()?));
    let first_ticket = cluster.self_replaces.then_some(first_ticket);
    let net: Arc<dyn Net> = Arc::new(setup.peer_network(cluster));
    let waiting =
        Newcomer { seat: node, name, first_ticket }.wait(Arc::clone(&net), timing(cluster));
    let Waiting { peers, problem, invited } = waiting.map_err(system("cluster"))?;
    let listener = net.listen(&cluster.peer_listen.to_string()).await;
    let address = cluster.peer_listen;
    let listen = |frontend, address| move |source| StartError::Listen { frontend, address, source };
    let listener = listener.map_err(listen("peers", address))?;
    let served = peers.clone();
    let served = tokio::spawn(async move { served.serve_questions::<NodeMachine>(listener).await });
    let begun: Arc<Mutex<Option<NodeFile>>> = Arc::default();
    let (begin, mut begins) = mpsc::unbounded_channel::<()>();
    let initialize = initialize(peers.clone(), cluster.clone(), Arc::clone(&begun), begin);
    let (port_access, hosts) = (setup.port_access("admin")?, hosts(config)?);
    let admin = admin::open_joining(config.admin, port_access, node, problem, initialize, hosts)
        .map_err(listen("admin", config.admin))?;
    let (stop, stopped) = oneshot::channel::<()>();
    let admin = tokio::spawn(admin.serve(async move {
        let _ = stopped.await;
    }));
    tracing::info!(
        node = cluster.node_id,
        cluster = cluster.name,
        peers = %cluster.peer_listen,
        admin = %config.admin,
        "waiting to join a cluster: run `tollkeeper cluster init` at one node to start one"
    );
    let outcome = tokio::select! {
        () = restored(data) => match NodeFile::read_for(data, cluster)? {
            None => expect_unused(data, cluster).map(|()| None)?,
            joined => joined,
        },
        Ok(Invitation { node, identity }) = invited => Some(NodeFile {
            identity,
            node,
            name: cluster.name.clone(),
            members: BTreeMap::new(),
        }),
        Some(()) = begins.recv() => begun.lock().unwrap_or_else(PoisonError::into_inner).take(),
        () = shutdown.next() => None,
    };
    // Requests that have arrived are still answered.
    tokio::time::sleep(LAST_ANSWER_TIME).await;
    let _ = stop.send(());
    let _ = admin.await;
    served.abort();
    let _ = served.await;
    Ok(outcome)
}

/// Returns the function that starts a new cluster: it sends the new id and seed to all members.
fn initialize(
    peers: Peers,
    cluster: ClusterConfig,
    begun: Arc<Mutex<Option<NodeFile>>>,
    begin: mpsc::UnboundedSender<()>,
) -> InitCluster {
    // If some nodes do not answer, the others have joined already. So the next attempt must go on with
    // the same cluster.
    let identity: Arc<Mutex<Option<InstanceIdentity>>> = Arc::default();
    Box::new(move |by, members| {
        let (peers, cluster, identity) = (peers.clone(), cluster.clone(), Arc::clone(&identity));
        let (begun, begin) = (Arc::clone(&begun), begin.clone());
        Box::pin(async move {
            if !members.contains_key(&cluster.node_id) {
                return Err(format!(
                    "this is node {}, but the members are {:?}: send this command to one of them",
                    cluster.node_id,
                    members.keys().collect::<Vec<_>>()
                ));
            }
            let random = || random_bytes().map_err(|error| error.to_string());
            let fresh =
                InstanceIdentity { id: random()?, seed: random()?, made_at: clock::wall_now() };
            let identity =
                *identity.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(fresh);
            peers.local().set_cluster(identity.id);
            let members: BTreeMap<NodeId, Member> = members
                .into_iter()
                .map(|(node, peer)| (node, Member { peer, clients: String::new() }))
                .collect();
            for (node, member) in &members {
                if *node != cluster.node_id {
                    invite(&peers, *node, member, identity).await?;
                }
            }
            let peers: BTreeMap<NodeId, String> =
                members.iter().map(|(node, member)| (*node, member.peer.clone())).collect();
            let name = cluster.name.clone();
            let joined = NodeFile { identity, node: cluster.node_id, name, members };
            *begun.lock().unwrap_or_else(PoisonError::into_inner) = Some(joined);
            let _ = begin.send(());
            let id = crate::disk::format_id(identity.id);
            log_change(Changed {
                by,
                what: format!("cluster {}", cluster.name),
                before: "none".to_owned(),
                after: format!("members {peers:?}"),
            });
            Ok(NewCluster { cluster: cluster.name, id, members: peers })
        })
    })
}

/// Invites a node to the cluster, by sending it the id and the seed. Repeats that until the node
/// accepts.
pub(super) async fn invite(
    peers: &Peers,
    node: NodeId,
    member: &Member,
    identity: InstanceIdentity,
) -> Result<(), String> {
    if node != seat_of(node) {
        return Err(format!("name the node by its --node-id, which is {}", seat_of(node)));
    }
    let mut question = vec![INVITATION];
    question.extend_from_slice(&identity.encode());
    let question = Bytes::from(question);
    let failed = |why: String| {
        format!(
            "node {node} at {} did not join: {why}; check that it was started with the same \
             --cluster, with this --node-id, and with an empty --data. Then run the same command again, \
             at the same node",
            member.peer
        )
    };
    peers.add_peer(node, member).map_err(|error| failed(error.to_string()))?;
    let mut why = "no answer".to_owned();
    let asking = async {
        loop {
            match peers.ask(node, question.clone()).await {
                Ok(answer) if answer == ACCEPTED => return,
                Ok(_) => "it already belongs to a cluster".clone_into(&mut why),
                // Questions also time out between two attempts to connect. That must not hide why
                // these fail.
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
                Err(error) => why = error.to_string(),
            }
            tokio::time::sleep(JOIN_RETRY).await;
        }
    };
    let asked = tokio::time::timeout(JOIN_TIME_MAX, asking).await;
    asked.map_err(|_| failed(why))
}

/// Checks that a node which was just invited has memory for a state of `used` bytes. One of an older
/// release does not tell, and is taken as it is.
pub(super) async fn expect_memory(peers: &Peers, node: NodeId, used: u64) -> Result<(), String> {
    if used <= STATE_BYTES_MIN {
        return Ok(());
    }
    let asking = async {
        loop {
            if let [(_, Some(Answer::Budget(budget)))] =
                ask_hosts(peers, vec![node], &Question::Budget, None).await[..]
            {
                return budget.planned;
            }
            tokio::time::sleep(JOIN_RETRY).await;
        }
    };
    match tokio::time::timeout(JOIN_TIME_MAX / 3, asking).await {
        Ok(planned) if planned < used => Err(format!(
            "node {node} has {} for the cluster's state, which takes {}: start it again with a higher \
             --max-memory, and run the same command again",
            megabytes(planned),
            megabytes(used)
        )),
        _ => Ok(()),
    }
}
