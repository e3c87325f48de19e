//! Maintains the list of nodes that Redis clients get, so that they can fail over.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_platform::clock::ticks;
use tollkeeper_service::{RedisNode, Service};

use crate::config::{Config, host_and_port};

/// How often this node asks the others for their addresses. Clients see a new leader without this
/// delay.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts to maintain the list. `address` is where this node listens for Redis clients. A node
/// with only a Unix socket has none, and is not listed unless it advertises one.
pub(super) fn start(config: &Config, address: Option<SocketAddr>, service: Arc<Service>) {
    let specific = address.filter(|address| !address.ip().is_unspecified());
    let listened = specific.map(|address| (address.ip().to_string(), address.port()));
    let standalone =
        address.filter(|_| config.cluster.is_none()).map(|address| (String::new(), address.port()));
    let number = service.peers().node();
    if let Some((host, port)) = config.resp.advertise.clone().or(listened).or(standalone) {
        let _ = service.redis().local_node.set(RedisNode { number, host, port });
    }

    if config.cluster.is_some() {
        tokio::spawn(poll_peers(service, number, address));
    }
}

/// Asks the other nodes for their addresses until this one, which has `number`, drains.
async fn poll_peers(service: Arc<Service>, number: u64, address: Option<SocketAddr>) {
    let mut ticks = ticks::aligned_interval(POLL_INTERVAL);
    while !service.is_draining() {
        // This node listens on all its addresses. Clients get the one that its peers use.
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
