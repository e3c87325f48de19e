//! A test node with an in-memory store, and a network whose connections the test can break.

use core::pin::Pin;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use openraft::Config;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::store::{Log, StateMachine};
use crate::peer::{
    BoxFuture, LinkDirection, Listen, LocalNode, Net, PeerHandler, Peers, Stream, Tcp,
};
use crate::types::{Member, NodeId, TypeConfig};

pub(super) const CLUSTER: [u8; 16] = [7; 16];
pub(super) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// TCP connections that a test can break or silence.
#[derive(Default)]
pub(super) struct Cuttable {
    pub(super) tcp: Tcp,
    cuts: Arc<AtomicU64>,
    is_mute: Arc<AtomicBool>,
}

impl Cuttable {
    /// Breaks all open connections.
    pub(super) fn cut(&self) {
        self.cuts.fetch_add(1, Relaxed);
    }

    pub(super) fn mute(&self, is_mute: bool) {
        self.is_mute.store(is_mute, Relaxed);
    }
}

impl Net for Cuttable {
    fn connect<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let (cuts, is_mute) = (Arc::clone(&self.cuts), Arc::clone(&self.is_mute));
            let stream = self.tcp.connect(node, address).await?;
            Ok(Box::new(CuttableStream { created: cuts.load(Relaxed), cuts, is_mute, stream })
                as Stream)
        })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        self.tcp.listen(address)
    }
}

struct CuttableStream {
    created: u64,
    cuts: Arc<AtomicU64>,
    is_mute: Arc<AtomicBool>,
    stream: Stream,
}

impl CuttableStream {
    fn check(&self) -> Poll<io::Result<()>> {
        if self.cuts.load(Relaxed) != self.created {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if self.is_mute.load(Relaxed) { Poll::Pending } else { Poll::Ready(Ok(())) }
    }
}

impl AsyncRead for CuttableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        core::task::ready!(self.check())?;
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for CuttableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        core::task::ready!(self.check())?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// What the inbox received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum InboxEvent {
    Frame(NodeId, u64, Bytes),
    Up(NodeId, LinkDirection, u64),
    Down(NodeId, LinkDirection, u64),
}

#[derive(Default)]
pub(super) struct TestInbox {
    pub(super) events: Mutex<Vec<InboxEvent>>,
    /// While set, the inbox takes one frame and no more.
    pub(super) is_full: AtomicBool,
    pub(super) headroom: Arc<Notify>,
}

impl TestInbox {
    pub(super) fn frames(&self) -> Vec<Bytes> {
        let frame = |event: &InboxEvent| match event {
            InboxEvent::Frame(_, _, frame) => Some(frame.clone()),
            _ => None,
        };
        self.events.lock().unwrap().iter().filter_map(frame).collect()
    }

    /// The connection of the link to `peer`, if the link is up.
    pub(super) fn link(&self, peer: NodeId) -> Option<u64> {
        let events = self.events.lock().unwrap();
        events.iter().rev().find_map(|event| match event {
            InboxEvent::Up(link_peer, LinkDirection::Out, connection) if *link_peer == peer => {
                Some(Some(*connection))
            }
            InboxEvent::Down(link_peer, LinkDirection::Out, _) if *link_peer == peer => Some(None),
            _ => None,
        })?
    }
}

impl PeerHandler for TestInbox {
    fn on_frame(
        &self,
        from: NodeId,
        connection: u64,
        frame: Bytes,
    ) -> Option<BoxFuture<'static, ()>> {
        self.events.lock().unwrap().push(InboxEvent::Frame(from, connection, frame));
        let headroom = Arc::clone(&self.headroom);
        let is_full = self.is_full.load(Relaxed);
        is_full
            .then(|| Box::pin(async move { headroom.notified().await }) as BoxFuture<'static, ()>)
    }

    fn on_link_up(&self, peer: NodeId, direction: LinkDirection, connection: u64) {
        self.events.lock().unwrap().push(InboxEvent::Up(peer, direction, connection));
    }

    fn on_link_down(&self, peer: NodeId, direction: LinkDirection, connection: u64) {
        self.events.lock().unwrap().push(InboxEvent::Down(peer, direction, connection));
    }

    fn handle_request(&self, from: crate::peer::Caller, question: Bytes) -> Bytes {
        let mut reply = question.to_vec();
        reply.extend_from_slice(&from.node.to_le_bytes());
        reply.into()
    }
}

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) member: Member,
    pub(super) net: Arc<Cuttable>,
    pub(super) peers: Peers,
    pub(super) raft: Raft,
    pub(super) log: Log,
    pub(super) machine: StateMachine,
    pub(super) inbox: Arc<TestInbox>,
    server: JoinHandle<()>,
}

impl Node {
    pub(super) async fn start(id: NodeId, cluster: [u8; 16], name: &str) -> Self {
        let net = Arc::new(Cuttable::default());
        let (machine, inbox) = (StateMachine::default(), Arc::new(TestInbox::default()));
        let mut local = LocalNode::new(id, cluster, name).unwrap();
        local.is_waiting = cluster == crate::peer::NO_CLUSTER;
        let snapshots = Arc::new(machine.clone());
        let handler = Arc::clone(&inbox);
        let peers = Peers::new(
            Arc::clone(&net) as Arc<dyn Net>,
            local,
            snapshots,
            handler,
            crate::Timing::DEFAULT,
        );
        let config = Config {
            heartbeat_interval: 50,
            election_timeout_min: 300,
            election_timeout_max: 600,
            max_payload_entries: 64,
            enable_pre_vote: Some(true),
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: 0,
            ..Config::default()
        };
        let config = Arc::new(config.validate().unwrap());
        let log = Log::default();
        let raft = Raft::new(id, config, peers.network_factory(), log.clone(), machine.clone())
            .await
            .unwrap();
        let listener = net.listen("127.0.0.1:0").await.unwrap();
        let member = Member { peer: listener.address().unwrap(), clients: String::new() };
        let server = tokio::spawn({
            let (peers, raft) = (peers.clone(), raft.clone());
            async move { peers.serve(listener, raft).await }
        });
        Self { id, member, net, peers, raft, log, machine, inbox, server }
    }

    pub(super) async fn stop(self) {
        self.server.abort();
        let _ = self.raft.shutdown().await;
    }
}

/// Waits until `holds` returns true, at most 30 seconds.
pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..3_000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("never: {what}");
}
