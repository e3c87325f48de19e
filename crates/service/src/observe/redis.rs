//! Reports on the Redis frontend: the nodes that serve it, the clients that discover them, and its
//! most used keys.

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::store::{DATABASES, PAGES, Store, StoreEntry};
use tollkeeper_engine::time::SECOND;
use tollkeeper_redis::known;

use crate::{Core, DiscoveryClient, RedisNode, RedisState, lock};

use super::activity::{PeerRequest, PeerResponse};

/// A view of the service that reports on the Redis frontend.
#[derive(Clone, Copy)]
pub struct RedisOverview<'a> {
    pub(super) core: &'a Core,
    pub(super) redis: &'a RedisState,
}

impl RedisOverview<'_> {
    /// Refreshes the list of peers that serve Redis clients.
    pub async fn discover_nodes(self) {
        let peer_responses =
            self.core.peers().query_peers(PeerRequest::RedisNode).await.unwrap_or_default();
        let mut found = Vec::new();
        let mut without_address = Vec::new();
        // With early replies, no other node is named as the master, so the leader's address must
        // outlast a late response. Otherwise, clients are better off at a node that responds.
        let leader = self.core.peers().other_leader().filter(|_| self.core.replies_early());
        for (number, peer_response) in peer_responses {
            match peer_response {
                Some(PeerResponse::RedisNode(Some(node))) => {
                    found.push(RedisNode { number, ..node })
                }
                Some(_) => without_address.push(number),
                None if Some(number) == leader => {
                    let others = lock(&self.redis.others);
                    found.extend(others.iter().find(|node| node.number == number).cloned());
                }
                None => {}
            }
        }
        *lock(&self.redis.others) = found;
        *lock(&self.redis.others_without_address) = without_address;
    }

    /// Returns the nodes that serve Redis clients: the leader first, then this node. A partitioned
    /// node returns none, so that its clients ask another node.
    pub fn nodes(self) -> Vec<RedisNode> {
        self.nodes_led_by(self.core.peers().leader())
    }

    /// Returns the nodes like [`Self::nodes`], for a reply that names the first one as the master.
    ///
    /// With early replies, a client must not settle on a follower. So this returns `None` during an
    /// election, and until the leader has said whether it has an address.
    pub fn nodes_with_master(self) -> Option<Vec<RedisNode>> {
        let leader = self.core.peers().leader();
        let nodes = self.nodes_led_by(leader);
        let is_known = |leader: u64| {
            leader == self.core.peers().node()
                || nodes.first().is_some_and(|first| first.number == leader)
                || lock(&self.redis.others_without_address).contains(&leader)
        };
        (!self.core.replies_early() || leader.is_some_and(is_known)).then_some(nodes)
    }

    fn nodes_led_by(self, leader: Option<u64>) -> Vec<RedisNode> {
        let mut nodes = lock(&self.redis.others).clone();
        let peers = self.core.peers();
        if !nodes.is_empty() || peers.is_in_contact() {
            nodes.extend(self.redis.local_node.get().cloned());
        }
        nodes.cold_sort_by_key(|node| (Some(node.number) != leader, node.number != peers.node()));
        nodes
    }

    /// Records that `client` has asked this node for the master.
    pub fn record_discovery(self, client: DiscoveryClient) {
        let hour = self.core.now().utc.as_nanos() / (3600 * SECOND);
        lock(&self.redis.discovery_clients).record(client, hour);
    }

    /// Returns whether `client` is known to have asked any node for the master.
    pub fn has_discovered(self, client: &DiscoveryClient) -> bool {
        lock(&self.redis.discovery_clients).contains(client)
    }

    /// Learns which clients have asked the other nodes for the master.
    pub async fn fetch_discovery_clients(self) {
        let request = PeerRequest::RedisClients(lock(&self.redis.discovery_clients).digest());
        for (_, response) in self.core.peers().query_peers(request).await.unwrap_or_default() {
            if let Some(PeerResponse::RedisClients(records)) = response {
                lock(&self.redis.discovery_clients).merge(records);
            }
        }
    }

    /// Returns the `count` selected keys with the highest usage, highest first. Scans the whole
    /// store, but locks it only to fetch each page.
    pub fn fullest_keys(
        self,
        count: usize,
        is_selected: impl Fn(Key, &StoreEntry) -> bool,
    ) -> Vec<(Key, StoreEntry)> {
        let now = self.core.now().time;
        let keys = Store::new(self.core.state.seed());

        let mut found: Vec<(Key, StoreEntry)> = Vec::new();
        for page in (0..PAGES).map_while(|index| self.core.state.store().page(index)) {
            for entry in page.live(now).filter(|entry| entry.database() < DATABASES) {
                let key = keys.key(entry.name());
                if !is_selected(key, entry) || known::is_timestamp_key(entry) {
                    continue;
                }

                let is_before = |(_, other): &(Key, StoreEntry)| other.used(now) >= entry.used(now);
                if found.len() < count || !found.last().is_some_and(is_before) {
                    found.insert(found.partition_point(is_before), (key, entry.clone()));
                    found.truncate(count);
                }
            }
        }
        found
    }
}
