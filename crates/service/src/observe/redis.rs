//! Reports on the Redis frontend: the nodes that serve it, and its most used keys.

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::store::{DATABASES, PAGES, Store, StoreEntry};
use tollkeeper_redis::known;

use crate::{Core, RedisNode, RedisState, lock};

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
        let found =
            peer_responses.into_iter().filter_map(|(number, peer_response)| match peer_response? {
                PeerResponse::RedisNode(node) => Some(RedisNode { number, ..node? }),
                _ => None,
            });
        *lock(&self.redis.others) = found.collect();
    }

    /// Returns the nodes that serve Redis clients: the leader first, then this node. A partitioned
    /// node returns none, so that its clients ask another node.
    pub fn nodes(self) -> Vec<RedisNode> {
        let mut nodes = lock(&self.redis.others).clone();
        let peers = self.core.peers();
        if !nodes.is_empty() || peers.is_in_contact() {
            nodes.extend(self.redis.local_node.get().cloned());
        }

        let leader = peers.other_leader();
        nodes.cold_sort_by_key(|node| (Some(node.number) != leader, node.number != peers.node()));
        nodes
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
