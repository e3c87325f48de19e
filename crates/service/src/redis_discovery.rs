//! Remembers which Redis clients find the leader by Sentinel or cluster mode.
//!
//! Such a client must be told about a new leader in a way that would be an error to a client with a
//! fixed address. But libraries discover the nodes on one connection, often to another node, and
//! send their commands on others that look like any client's. So a client is recognized by its IP
//! address and its library's name, and the nodes exchange what they have seen. No I/O.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tollkeeper_engine::cold_sort::ColdSort;

/// The most clients that are remembered. Those that were last seen longest ago are dropped. All
/// must fit into one response to a peer.
const CLIENTS_MAX: usize = 2048;

/// The most clients that one address can add within [`RECENT_HOURS`]. Otherwise one host could
/// evict all other clients by inventing library names.
const CLIENTS_PER_ADDRESS_MAX: usize = 16;

const RECENT_HOURS: u64 = 24;

/// Only this much of a library's name is kept.
pub const LIBRARY_NAME_BYTES_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DiscoveryMode {
    Cluster,
    Sentinel,
}

/// All clients of one library on one host that discover the nodes in one way.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DiscoveryClient {
    pub address: IpAddr,
    /// From `CLIENT SETINFO LIB-NAME`.
    pub library: Vec<u8>,
    pub mode: DiscoveryMode,
}

/// A client, and the hour since the Unix epoch in which it last discovered the nodes. A finer time
/// would make the nodes exchange their tables after every discovery.
pub(crate) type DiscoveryRecord = (DiscoveryClient, u64);

/// The known clients. Tables that have merged each other are equal.
#[derive(Default)]
pub(crate) struct DiscoveryClients {
    last_seen: BTreeMap<DiscoveryClient, u64>,
    digest: u64,
}

impl DiscoveryClients {
    pub(crate) fn contains(&self, client: &DiscoveryClient) -> bool {
        self.last_seen.contains_key(client)
    }

    /// Returns a hash of the table. Other builds may hash differently, which only costs traffic.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns all records, or none if the peer's table has the same `digest`.
    pub(crate) fn records_unless(&self, digest: u64) -> Vec<DiscoveryRecord> {
        if digest == self.digest { Vec::new() } else { Vec::from_iter(self.last_seen.clone()) }
    }

    /// Records a discovery on this node, unless the client is new and its address has too many.
    pub(crate) fn record(&mut self, client: DiscoveryClient, hour: u64) {
        let address = client.address;
        let first = DiscoveryClient { address, library: Vec::new(), mode: DiscoveryMode::Cluster };
        let same_address =
            self.last_seen.range(first..).take_while(|(other, _)| other.address == address);
        let recent = same_address.filter(|(_, seen)| hour.saturating_sub(**seen) < RECENT_HOURS);
        if self.contains(&client) || recent.count() < CLIENTS_PER_ADDRESS_MAX {
            self.merge(vec![(client, hour)]);
        }
    }

    /// Adds `records` without the limit per address, so that the nodes' tables converge.
    pub(crate) fn merge(&mut self, records: Vec<DiscoveryRecord>) {
        let mut has_changed = false;
        for (client, hour) in records.into_iter().take(CLIENTS_MAX) {
            let is_newer = self.last_seen.get(&client) < Some(&hour);
            if is_newer && client.library.len() <= LIBRARY_NAME_BYTES_MAX {
                self.last_seen.insert(client, hour);
                has_changed = true;
            }
        }
        if !has_changed {
            return;
        }

        if let Some(excess @ 1..) = self.last_seen.len().checked_sub(CLIENTS_MAX) {
            let mut records = Vec::from_iter(core::mem::take(&mut self.last_seen));
            records.cold_sort_by(|one, other| (one.1, &one.0).cmp(&(other.1, &other.0)));
            self.last_seen = records.into_iter().skip(excess).collect();
        }
        self.digest = BuildHasherDefault::<DefaultHasher>::default().hash_one(&self.last_seen);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn client(number: u32) -> DiscoveryClient {
        let address = Ipv4Addr::from(number).into();
        DiscoveryClient { address, library: b"redis-py".to_vec(), mode: DiscoveryMode::Cluster }
    }

    #[test]
    fn one_address_cannot_evict_other_clients() {
        let named =
            |name: u32| DiscoveryClient { library: name.to_be_bytes().to_vec(), ..client(2) };
        let mut clients = DiscoveryClients::default();
        clients.record(client(1), 1);
        (0..3000).for_each(|name| clients.record(named(name), 2));
        clients.record(client(3), 2);
        assert!(clients.contains(&client(1)) && clients.contains(&client(3)));
        assert_eq!(clients.last_seen.len(), CLIENTS_PER_ADDRESS_MAX + 2);

        clients.record(client(2), 2 + RECENT_HOURS);
        assert!(clients.contains(&client(2)));
    }

    #[test]
    fn full_tables_converge_on_the_latest_clients() {
        let [mut one, mut other] = [(); 2].map(|()| DiscoveryClients::default());
        one.merge((0..2000).map(|number| (client(number), 2)).collect());
        other.merge((1900..3900).map(|number| (client(number), 1)).collect());

        one.merge(other.records_unless(one.digest()));
        other.merge(one.records_unless(other.digest()));
        assert_eq!(one.records_unless(other.digest()), []);
        assert_eq!(other.records_unless(0).len(), CLIENTS_MAX);
        assert!((0..2000).all(|number| other.contains(&client(number))));
    }
}
