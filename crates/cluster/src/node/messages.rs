//! Connects the peer transport to the node: forwarded proposals, status requests and host requests.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tollkeeper_platform::logging;

use crate::batcher::Inbox;
use crate::formats::entry::{ENTRY_BYTES_MAX, EntryData, Malformed};
use crate::formats::wire;
use crate::host::{Clocks, Host};
use crate::peer::{self, BoxFuture, Caller, LinkDirection, Links, Peers};
use crate::proposals::{PENDING_BYTES_MAX, Proposals};
use crate::stats::NodeStats;
use crate::storage::log_budget::LogCapacity;
use crate::types::{MemberFault, NodeId};
use crate::version_gate::active_version;

use super::status::{INVITATION, NodeStatus, STATUS_REQUEST, SUSPENSION, decode_suspension};

/// The first byte of a request that is passed to [`Host::handle_request`].
const HOST_REQUEST: u8 = 3;

/// Returns the size limit for a node's pending proposals, and for the entries queued for its log.
///
/// The leader queues the proposals of all nodes, so the limit depends on the memory budget of the
/// smallest member.
pub(super) fn queue_bytes_max(host: &dyn Host) -> usize {
    let part = usize::try_from(host.state().budget().max() / 32).unwrap_or(usize::MAX);
    part.clamp(ENTRY_BYTES_MAX, PENDING_BYTES_MAX)
}

/// Sends `request` to the hosts of `nodes` concurrently. The response is `None` for a node that
/// times out or does not support the request.
pub async fn query_hosts<A: DeserializeOwned>(
    peers: &Peers,
    nodes: Vec<NodeId>,
    request: &impl Serialize,
    within: Option<Duration>,
) -> Vec<(NodeId, Option<A>)> {
    let request = wire::encode_host_message(request).unwrap_or_default();
    let request = Bytes::from([&[HOST_REQUEST][..], &request].concat());
    let answers = join_all(
        nodes.iter().map(|node| peers.request_with_timeout(*node, request.clone(), within)),
    )
    .await;
    let answers = answers.into_iter().map(|answer| wire::decode_host_message(&answer.ok()?));
    nodes.into_iter().zip(answers).collect()
}

pub(super) struct MessageHandler {
    pub(super) inbox: Arc<Inbox>,
    pub(super) proposals: Arc<Proposals>,
    pub(super) stats: Arc<NodeStats>,
    pub(super) host: Arc<dyn Host>,
    pub(super) clocks: Arc<dyn Clocks>,
    pub(super) log: Arc<dyn LogCapacity>,
    /// The id of the outgoing connection to each peer whose link is up. Shared with [`PeerLinks`].
    pub(super) connections: Arc<Mutex<HashMap<NodeId, u64>>>,
}

impl peer::PeerHandler for MessageHandler {
    fn on_frame(
        &self,
        from: NodeId,
        _connection: u64,
        frame: Bytes,
    ) -> Option<BoxFuture<'static, ()>> {
        match self.inbox.push(from, frame) {
            Ok(has_capacity) => {
                self.proposals.wake.notify_one();
                if has_capacity {
                    return None;
                }

                // Apply backpressure: the link is not read until this future completes.
                let inbox = Arc::clone(&self.inbox);
                Some(Box::pin(async move {
                    while !inbox.has_capacity() {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                }))
            }
            Err(malformed) => {
                if self.stats.malformed_log_throttle.try_acquire() {
                    logging::warn!(peer = from, %malformed, "ignored forwarded proposals");
                }
                None
            }
        }
    }

    fn on_link_up(&self, peer: NodeId, direction: LinkDirection, connection: u64) {
        if direction == LinkDirection::Out {
            let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
            connections.insert(peer, connection);
            // Set the flag after storing the connection, so that a batcher that sees the flag uses
            // the new connection.
            self.inbox.record_reconnected();
            self.proposals.wake.notify_one();
        }
    }

    fn on_link_down(&self, peer: NodeId, direction: LinkDirection, connection: u64) {
        if direction == LinkDirection::Out {
            let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
            if connections.get(&peer) == Some(&connection) {
                connections.remove(&peer);
            }
        }
    }

    fn handle_request(&self, _from: Caller, request: Bytes) -> Bytes {
        match request.first() {
            Some(&STATUS_REQUEST) => {
                NodeStatus::collect(&self.proposals, &self.stats, &*self.host, &*self.clocks)
                    .encode()
            }
            // Only nodes of this cluster can send requests, so this is a repeated invitation.
            Some(&INVITATION) => Bytes::from_static(b"ok"),
            Some(&SUSPENSION) => {
                if let Some(suspension) = decode_suspension(request.slice(1..)) {
                    self.stats.placement().merge_suspension(suspension, self.clocks.raw());
                }
                Bytes::new()
            }
            Some(&HOST_REQUEST) => self.host.handle_request(&request[1..]).unwrap_or_default(),
            _ => Bytes::new(),
        }
    }

    fn handle_request_async(&self, request: &[u8]) -> Option<BoxFuture<'static, Bytes>> {
        self.host.handle_request_async(request.strip_prefix(&[HOST_REQUEST])?)
    }

    fn check_entry(&self, data: &[u8]) -> Result<(), Malformed> {
        EntryData::check_version(data)
    }

    fn active_version(&self) -> u8 {
        active_version(&*self.host)
    }

    fn has_capacity_for(&self, bytes: usize) -> bool {
        bytes <= queue_bytes_max(&*self.host) && self.log.has_capacity_for(bytes)
    }

    fn is_disk_stalling(&self) -> bool {
        self.log.is_disk_stalling()
    }

    fn last_index(&self) -> u64 {
        self.log.last_index().max(self.proposals.applied().log_id.map_or(0, |last| last.index))
    }

    fn on_fault(&self, by: NodeId, fault: MemberFault) {
        self.stats.fault.send_replace(Some((by, fault)));
    }

    fn on_heartbeat(&self, committed: u64) {
        self.inbox.record_heartbeat(self.clocks.raw(), committed);
    }
}

/// The batcher's view of the links to other nodes.
pub(super) struct PeerLinks {
    pub(super) peers: Peers,
    pub(super) connections: Arc<Mutex<HashMap<NodeId, u64>>>,
}

impl Links for PeerLinks {
    fn send(&self, to: NodeId, frame: Bytes) -> bool {
        let connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(connection) = connections.get(&to).copied() else { return false };
        drop(connections);
        self.peers.send(to, connection, frame).is_ok()
    }

    fn is_up(&self, to: NodeId) -> bool {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&to)
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        node == self.peers.local().node || self.is_up(node)
    }

    fn last_apply_version(&self, node: NodeId) -> Option<u8> {
        self.peers.apply_version_of(node)
    }
}
