//! How a node joins a cluster. It waits for an operator to start a new cluster at this node
//! (`cluster init`), or for a node of an existing cluster to invite it (`cluster add`).

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use crate::clock;
use crate::cluster::ask_hosts;
use crate::cluster::peer::{self, BoxFuture, LinkDirection, LocalNode, NO_CLUSTER, Net, Peers};
use crate::cluster::{INVITATION, Member, NodeId, SnapshotFile, SnapshotMeta, StateMachine};
use crate::config::ClusterConfig;
use crate::disk::{Directory, InstanceIdentity, how_to_replace};
use crate::frontends::http::admin;
use crate::node::certificates::Setup;
use crate::node::log::log_change;
use crate::node::signals::ShutdownSignals;
use crate::node::{StartError, hosts, random_bytes};
use crate::service::budget::{STATE_BYTES_MIN, megabytes};
use crate::service::observe::activity::{Answer, Question};
use crate::service::{Changed, InitCluster, NewCluster};

use super::node_file::NodeFile;
use super::{system, timing};

/// How long an invited node may take to answer.
const JOIN_TIME_MAX: Duration = Duration::from_secs(10);

/// How often an invitation is repeated until then.
const JOIN_RETRY: Duration = Duration::from_millis(200);

/// Time for the answer to `cluster init` to reach the operator before the admin port closes.
const LAST_ANSWER_TIME: Duration = Duration::from_millis(100);

type NodeMachine = StateMachine<Directory>;

/// Answers other nodes while this one has not joined.
struct JoinInbox {
    node: NodeId,
    joined: mpsc::UnboundedSender<InstanceIdentity>,
    is_invited: AtomicBool,
    /// Why the node cannot join, once it knows.
    problem: Arc<OnceLock<String>>,
}

impl JoinInbox {
    /// Notes that a peer takes this node for a member. Unless it has just joined, it has lost its data.
    fn note_member(&self, peer: NodeId) {
        let node = self.node;
        if !self.is_invited.load(Ordering::Relaxed) && self.problem.get().is_none() {
            let problem = self.problem.get_or_init(|| {
                format!(
                    "node {peer} knows node {node} as a member, but this data directory is empty, so \
                     the node takes no part; {}",
                    how_to_replace(node)
                )
            });
            tracing::error!("{problem}");
        }
    }
}

impl peer::PeerHandler for JoinInbox {
    fn on_frame(&self, _: NodeId, _: u64, _: Bytes) -> Option<BoxFuture<'static, ()>> {
        None
    }

    fn on_link_up(&self, _: NodeId, _: LinkDirection, _: u64) {}

    fn on_link_down(&self, _: NodeId, _: LinkDirection, _: u64) {}

    fn answer_question(&self, from: NodeId, question: Bytes) -> Bytes {
        let identity = match question.split_first() {
            Some((&INVITATION, identity)) => InstanceIdentity::decode(identity),
            _ => {
                self.note_member(from);
                return Bytes::new();
            }
        };
        match identity {
            Ok(identity) => {
                tracing::info!(peer = from, node = self.node, "joins a cluster");
                self.is_invited.store(true, Ordering::Relaxed);
                let _ = self.joined.send(identity);
                Bytes::from_static(b"ok")
            }
            Err(_) => Bytes::new(),
        }
    }

    fn on_join(&self, _cluster: [u8; 16], _from: NodeId) -> io::Result<()> {
        Ok(())
    }
}

struct NoSnapshots;

impl peer::SnapshotStore for NoSnapshots {
    fn read(&self, _: SnapshotFile) -> io::Result<Box<dyn peer::OutgoingSnapshot>> {
        Err(io::Error::other("the node has not joined, and has no snapshots"))
    }

    fn receive(&self, _: &SnapshotMeta, _: u64) -> io::Result<Box<dyn peer::IncomingSnapshot>> {
        Err(io::Error::other("the node has not joined"))
    }
}

/// Waits until the node knows its cluster, because an operator has started one here or another node
/// has invited it. Returns `None` if a signal came first.
pub(super) async fn join(
    setup: &Setup<'_>,
    cluster: &ClusterConfig,
    shutdown: &mut ShutdownSignals,
) -> Result<Option<NodeFile>, StartError> {
    let config = setup.config;
    let local = LocalNode::new(cluster.node_id, NO_CLUSTER, cluster.name.clone());
    let local = local.map_err(system("cluster"))?;
    let (joined, mut joins) = mpsc::unbounded_channel();
    let (node, problem, is_invited) = (cluster.node_id, Arc::default(), false.into());
    let inbox = Arc::new(JoinInbox { node, joined, is_invited, problem: Arc::clone(&problem) });
    let net: Arc<dyn Net> = Arc::new(setup.peer_network(cluster));
    let peers = Peers::new(Arc::clone(&net), local, Arc::new(NoSnapshots), inbox, timing(cluster));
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
        Some(identity) = joins.recv() => Some(NodeFile {
            identity,
            node: cluster.node_id,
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
                Ok(answer) if &answer[..] == b"ok" => return,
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
