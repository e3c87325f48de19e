//! Maintains the list of nodes that Redis clients use to fail over, and notices when this node's
//! clients should move to the leader.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_platform::clock::ticks;
use tollkeeper_service::{RedisNode, RoleChange, Service};

use crate::config::{Config, host_and_port};

/// How often this node asks its peers for their addresses. Clients learn of a new leader without
/// this delay.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A demoted node sends its clients away once it has seen another leader in this many consecutive
/// polls. By then, no other node names it as the master any more.
const DEMOTION_POLLS: u32 = 2;

/// The same for a restarted node, whose former clients reconnect with a back-off of up to 2.2 s.
const RESTART_POLLS: u32 = 7;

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
    let peers = service.peers();
    let mut roles = RoleWatch {
        last_led_term: peers.last_led_term(),
        is_demotion_pending: peers.last_led_term() > 0,
        is_restart_pending: peers.has_restarted(),
        polls_as_follower: 0,
    };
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
        let overview = service.redis_overview();
        // Without early replies, a follower serves clients almost as well as the leader does.
        if service.replies_early() {
            tokio::join!(overview.discover_nodes(), overview.fetch_discovery_clients());
            if let Some(change) = roles.poll(peers.other_leader(), peers.last_led_term()) {
                service.redis().record_role_change(change);
            }
        } else {
            overview.discover_nodes().await;
        }
        ticks.tick().await;
    }
}

/// Detects that this node has become a follower. No I/O.
#[derive(Default)]
struct RoleWatch {
    last_led_term: u64,
    is_demotion_pending: bool,
    is_restart_pending: bool,
    polls_as_follower: u32,
}

impl RoleWatch {
    /// Returns each change once, when it is due.
    fn poll(&mut self, other_leader: Option<u64>, last_led_term: u64) -> Option<RoleChange> {
        let has_led = core::mem::replace(&mut self.last_led_term, last_led_term) < last_led_term;
        self.is_demotion_pending |= has_led;
        self.is_restart_pending &= !has_led;
        self.polls_as_follower = match other_leader {
            Some(_) if !has_led => self.polls_as_follower.saturating_add(1),
            _ => 0,
        };

        match self.polls_as_follower {
            DEMOTION_POLLS if core::mem::take(&mut self.is_demotion_pending) => {
                Some(RoleChange::Demotion)
            }
            RESTART_POLLS if core::mem::take(&mut self.is_restart_pending) => {
                Some(RoleChange::Restart)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_demotion_and_restart_is_reported_once() {
        let mut roles = RoleWatch { is_restart_pending: true, ..RoleWatch::default() };
        let mut changes = |other_leader, term| {
            Vec::from_iter((0..20).filter_map(|_| roles.poll(other_leader, term)))
        };
        assert_eq!(changes(Some(2), 0), [RoleChange::Restart]);
        assert_eq!(changes(None, 0), [], "an election");
        assert_eq!(changes(Some(3), 0), [], "a change between other nodes");
        assert_eq!(changes(None, 4), [], "this node leads");
        assert_eq!(changes(Some(2), 4), [RoleChange::Demotion]);
        assert_eq!(changes(Some(2), 6), [RoleChange::Demotion], "it led between two polls");
    }
}
