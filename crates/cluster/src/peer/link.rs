//! Links: ordered, one-way streams of opaque frames from other components of the node to a peer.
//!
//! Each link has its own connection. If the connection breaks, the queued frames are lost, and the
//! sender is notified so that it can resend them. Every connection gets a new number, which the
//! sender passes with each frame. A frame meant for a broken connection is thus rejected, instead
//! of arriving after a gap on the next connection.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::Notify;
use tollkeeper_platform::logging;

use crate::formats::wire::{self, FrameKind, LINK_BYTES_MAX, Purpose};
use crate::types::NodeId;

use super::connection::{Event, KeepAlive, PeerConnection};
use super::handshake::dial;
use super::net::Backoff;
use super::{Environment, Peer, PeerHandler};

pub const LINK_QUEUE_FRAMES_MAX: usize = 4_096;
pub const LINK_QUEUE_BYTES_MAX: usize = 8 << 20;

/// The reason why a frame was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The peer is reading more slowly than this node sends.
    #[error(
        "the link's queue is full: it holds at most {LINK_QUEUE_FRAMES_MAX} frames or \
         {LINK_QUEUE_BYTES_MAX} bytes"
    )]
    Full,
    /// The given connection is not, or is no longer, the link's current connection.
    #[error("the link is down")]
    Down,
    /// The frame exceeds 1 MiB.
    #[error("the frame must have at most {LINK_BYTES_MAX} bytes")]
    TooLong,
}

/// The direction of a link. Two nodes have one link in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkDirection {
    /// From this node to the peer.
    Out,
    /// From the peer to this node.
    In,
}

/// A bounded queue of frames for one peer. Senders fill it, and the link's task drains it.
#[derive(Default)]
pub(super) struct LinkQueue {
    queue: Mutex<FrameQueue>,
    wake: Notify,
}

#[derive(Default)]
struct FrameQueue {
    /// The number of the current connection, or `None` while the link is down.
    connection: Option<u64>,
    frames: VecDeque<Bytes>,
    bytes: usize,
}

impl LinkQueue {
    pub(super) fn send(&self, connection: u64, frame: Bytes) -> Result<(), LinkError> {
        if frame.len() > LINK_BYTES_MAX {
            return Err(LinkError::TooLong);
        }

        let mut queue = self.lock();
        if queue.connection != Some(connection) {
            return Err(LinkError::Down);
        }
        let bytes = queue.bytes + frame.len();
        if queue.frames.len() >= LINK_QUEUE_FRAMES_MAX || bytes > LINK_QUEUE_BYTES_MAX {
            return Err(LinkError::Full);
        }

        queue.bytes = bytes;
        queue.frames.push_back(frame);
        drop(queue);
        self.wake.notify_one();
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, FrameQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn reset(&self, connection: Option<u64>) {
        *self.lock() = FrameQueue { connection, ..FrameQueue::default() };
    }

    /// Moves frames into the write buffer until the buffer is full. Returns `true` if frames
    /// remain.
    fn fill(&self, connection: &mut PeerConnection) -> io::Result<bool> {
        let mut queue = self.lock();
        while !connection.is_full() {
            let Some(frame) = queue.frames.pop_front() else { return Ok(false) };
            queue.bytes -= frame.len();
            debug_assert!(
                !queue.frames.is_empty() || queue.bytes == 0,
                "an empty queue has no bytes"
            );
            connection.encode_frame(|out| wire::put_link(&frame, out))?;
        }
        Ok(!queue.frames.is_empty())
    }
}

/// A guard that notifies the [`PeerHandler`] when a link's connection opens and, on drop, when it
/// closes.
pub(super) struct LinkConnection {
    handler: Arc<dyn PeerHandler>,
    peer: NodeId,
    direction: LinkDirection,
    pub(super) connection: u64,
}

impl LinkConnection {
    pub(super) fn new(environment: &Environment, peer: NodeId, direction: LinkDirection) -> Self {
        let connection = environment.next_connection.fetch_add(1, Relaxed);
        let handler = Arc::clone(&environment.handler);
        Self { handler, peer, direction, connection }
    }

    pub(super) fn notify_up(&self) {
        logging::debug!(peer = self.peer, way = ?self.direction, connection = self.connection, "link up");
        self.handler.on_link_up(self.peer, self.direction, self.connection);
    }
}

impl Drop for LinkConnection {
    fn drop(&mut self) {
        let connection = self.connection;
        logging::debug!(peer = self.peer, way = ?self.direction, connection, "link down");
        self.handler.on_link_down(self.peer, self.direction, self.connection);
    }
}

/// Keeps the link to `peer` connected, until the task is aborted.
pub(super) async fn run(environment: Arc<Environment>, peer: Arc<Peer>) {
    let mut backoff = Backoff::new();
    loop {
        match dial(&environment, &peer, Purpose::Link).await {
            Ok(mut connection) => {
                connection.set_expected(&[FrameKind::Ping, FrameKind::Callback]);
                let link = LinkConnection::new(&environment, peer.node, LinkDirection::Out);
                let down = DownOnDrop { environment: &environment, peer: &peer };
                environment.incarnations.record_link(peer.node, connection.incarnation);
                peer.link.reset(Some(link.connection));
                link.notify_up();

                let carried = drive_connection(&environment, &peer, &mut connection, &mut backoff);
                if let Err(error) = carried.await {
                    logging::debug!(peer = peer.node, %error, "link closed");
                }
                drop(down);
            }
            Err(error) => {
                logging::debug!(peer = peer.node, %error, "cannot reach the peer");
            }
        }
        backoff.wait().await;
    }
}

/// A guard that marks the link as down, even if the task is aborted.
struct DownOnDrop<'a> {
    environment: &'a Environment,
    peer: &'a Peer,
}

impl Drop for DownOnDrop<'_> {
    fn drop(&mut self) {
        let Self { environment, peer } = self;
        peer.link.reset(None);
        environment.incarnations.record_link(peer.node, None);
    }
}

/// Sends frames until the connection breaks. Resets the backoff once the connection has survived
/// until a keep-alive tick.
async fn drive_connection(
    environment: &Environment,
    peer: &Arc<Peer>,
    connection: &mut PeerConnection,
    backoff: &mut Backoff,
) -> io::Result<()> {
    let mut keep_alive = KeepAlive::dialed(environment);
    loop {
        let has_more = peer.link.fill(connection)?;
        select! {
            event = connection.next_event(has_more) => match event? {
                Event::Frame(frame) if frame.kind == FrameKind::Callback => {
                    let purpose = wire::read_dial_back(&frame.body)?;
                    environment.dial_backs.enqueue_request(peer, purpose);
                }
                // Either the write buffer has capacity again, or a ping arrived.
                Event::Flushed | Event::Frame(_) => {}
            },
            () = peer.link.wake.notified(), if !has_more => {}
            () = keep_alive.wait_tick() => {
                keep_alive.ping(connection)?;
                backoff.reset();
            }
        }
    }
}

/// The outgoing links of a node, which deliver frames in order.
pub trait Links: Send + Sync + 'static {
    /// Queues a frame. Returns `false` if the link is down or its queue is full.
    fn send(&self, to: NodeId, frame: Bytes) -> bool;

    fn is_up(&self, to: NodeId) -> bool;

    /// Returns whether `node` is the local node or its link is up.
    fn is_reachable(&self, node: NodeId) -> bool;

    /// Returns the highest apply version that `node` supported when last connected, or `None` if it
    /// has never been connected.
    fn last_apply_version(&self, node: NodeId) -> Option<u8>;
}
