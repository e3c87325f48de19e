//! Maintains the list of nodes that Redis clients use to fail over.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_platform::clock::ticks;
use tollkeeper_service::{RedisNode, Service};

use crate::config::{Config, host_and_port};

/// How often this node asks its peers for their addresses. Clients learn of a new leader without
/// this delay.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Publishes this node's Redis address and, in a cluster, starts polling the peers for theirs.
///
/// `address` is `None` if the Redis frontend has only a Unix socket. The node is then listed only
/// if it advertises an address.
pub(super) fn start(config: &Config, address: Option<SocketAddr>, service: Arc<Service>) {
    let specific = address.filter(|address| !address.ip().is_unspecified());
    let bound = specific.map(|address| (address.ip().to_string(), address.port()));
    let standalone =
        address.filter(|_| config.cluster.is_none()).map(|address| (String::new(), address.port()));
    let number = service.peers().node();
    if let Some((host, port)) = config.resp.advertise.clone().or(bound).or(standalone) {
        let _ = service.redis().local_node.set(RedisNode { number, host, port });
    }

    if config.cluster.is_some() {
        tokio::spawn(poll_peers(service, number, address));
    }
}

/// Refreshes the peers' addresses until the node drains. `number` is this node's Raft node id.
async fn poll_peers(service: Arc<Service>, number: u64, address: Option<SocketAddr>) {
    let mut ticks = ticks::aligned_interval(POLL_INTERVAL);
    while !service.is_draining() {
        // This node listens on a wildcard address, so give clients the host that its peers use.
        if service.redis().local_node.get().is_none()
            && let Some(address) = address
            && let Ok(status) = service.peers().status().await
            && let Some(local_member) = status.nodes.iter().find(|member| member.node == number)
            && let Some((host, _)) = host_and_port(&local_member.peer)
        {
            let _ =
                service.redis().local_node.set(RedisNode { number, host, port: address.port() });
        }
        service.redis_overview().discover_nodes().await;
        ticks.tick().await;
    }
}
