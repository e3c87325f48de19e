//! Invites waiting nodes into a cluster, for `cluster init` and `cluster add`.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollkeeper_cluster::peer::Peers;
use tollkeeper_cluster::{Member, NodeId, invite, query_hosts, stable_node_id};
use tollkeeper_disk::InstanceIdentity;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_service::budget::{STATE_BYTES_MIN, format_megabytes};
use tollkeeper_service::observe::activity::{PeerRequest, PeerResponse};

/// How long invitations are retried. An invitation from another cluster expires sooner than this.
pub(super) const JOIN_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub(super) enum InviteError {
    #[error("specify the node by its --node-id, which is {0}")]
    NotStableNodeId(NodeId),
    #[error("the address of node {node} must be HOST:PORT, but is {address:?}")]
    Address { node: NodeId, address: String },
    #[error(
        "node {node} at {address} did not join: {cause}; check that it is running with the same \
         --cluster and with this --node-id, and that it has not already joined a cluster. Nodes in \
         different regions need an --election-timeout of three round trips. Then rerun this \
         command"
    )]
    NotAccepted { node: NodeId, address: String, cause: io::Error },
    #[error(
        "node {node} has {} of memory for the cluster's state, which needs {}: restart the node \
         with a higher --max-memory, then rerun this command",
        format_megabytes(*.planned),
        format_megabytes(*.used)
    )]
    InsufficientMemory { node: NodeId, planned: u64, used: u64 },
}

/// Checks that `node` is a stable node id and that `address` has the form `HOST:PORT`.
pub(super) fn validate_member(node: NodeId, address: &str) -> Result<Member, InviteError> {
    if node != stable_node_id(node) {
        return Err(InviteError::NotStableNodeId(stable_node_id(node)));
    }
    let has_port = address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if !has_port || address.contains(char::is_whitespace) {
        return Err(InviteError::Address { node, address: address.to_owned() });
    }
    Ok(Member { peer: address.to_owned(), clients: String::new() })
}

/// Invites `members` until all accept in the same round, or `JOIN_TIME_MAX` has passed. Earlier
/// rounds do not count, because a node forgets its invitation when it restarts.
pub(super) async fn invite_all(
    peers: &Peers,
    members: &BTreeMap<NodeId, Member>,
    identity: InstanceIdentity,
) -> Result<(), InviteError> {
    let not_accepted = |node: NodeId, cause: io::Error| {
        let address = members[&node].peer.clone();
        InviteError::NotAccepted { node, address, cause }
    };
    for (node, member) in members {
        peers.add_peer(*node, member).map_err(|cause| not_accepted(*node, cause))?;
    }

    let nodes: Vec<NodeId> = members.keys().copied().collect();
    let deadline = SystemClock::raw() + JOIN_TIME_MAX.as_nanos() as u64;
    let mut reasons = BTreeMap::new();
    loop {
        let answers = invite(peers, &nodes, identity).await;
        for (node, answer) in nodes.iter().zip(answers) {
            match answer {
                Ok(()) => _ = reasons.remove(node),
                // Requests also time out between connection attempts, which must not mask the
                // connection error.
                Err(cause) if cause.kind() == io::ErrorKind::TimedOut => {
                    reasons.entry(*node).or_insert(cause);
                }
                Err(cause) => _ = reasons.insert(*node, cause),
            }
        }
        if reasons.is_empty() || SystemClock::raw() >= deadline {
            return reasons
                .pop_first()
                .map_or(Ok(()), |(node, cause)| Err(not_accepted(node, cause)));
        }
        sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Fails if the memory budget of the invited `node` cannot hold `used` bytes of state.
///
/// The query also causes the node to join. A node that does not respond in time passes.
pub(super) async fn ensure_memory(
    peers: &Peers,
    node: NodeId,
    used: u64,
) -> Result<(), InviteError> {
    if used <= STATE_BYTES_MIN {
        return Ok(());
    }

    let query_all = async {
        loop {
            if let [(_, Some(PeerResponse::Budget(budget)))] =
                query_hosts(peers, vec![node], &PeerRequest::Budget, None).await[..]
            {
                return budget.planned;
            }
            sleep(JOIN_RETRY_INTERVAL).await;
        }
    };
    match timeout(JOIN_TIME_MAX / 3, query_all).await {
        Ok(planned) if planned < used => {
            Err(InviteError::InsufficientMemory { node, planned, used })
        }
        _ => Ok(()),
    }
}
