//! Links carry [frames] of other parts of the node to one peer, in order, over a connection of
//! their own. The transport does not look into the frames. If the connection breaks, the queued
//! frames are lost. The sender is told, and sends them again.
//!
//! Each connection of a link gets a new number, and a sender names that number with each frame. So
//! a frame meant for a broken connection is refused, and cannot follow a gap on the next one.
//!
//! [frames]: crate::wire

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

/// The most frames in the queue of one link.
pub const LINK_QUEUE_FRAMES_MAX: usize = 4_096;
/// The most bytes in the queue of one link.
pub const LINK_QUEUE_BYTES_MAX: usize = 8 << 20;

/// Why a frame was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The peer does not read as fast as this node sends.
    #[error(
        "the link's queue is full: it takes {LINK_QUEUE_FRAMES_MAX} frames or \
         {LINK_QUEUE_BYTES_MAX} bytes"
    )]
    Full,
    /// This connection does not exist, or not any more.
    #[error("the link is down")]
    Down,
    /// The frame has more than 1 MiB.
    #[error("the frame must have at most {LINK_BYTES_MAX} bytes")]
    TooLong,
}

/// The direction of a link. There are two links between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkDirection {
    /// From this node to the peer.
    Out,
    /// From the peer to this node.
    In,
}

/// The frames that wait for one link. Senders fill the queue, and the task of the link empties it.
#[derive(Default)]
pub(super) struct LinkQueue {
    queue: Mutex<FrameQueue>,
    wake: Notify,
}

#[derive(Default)]
struct FrameQueue {
    /// The number of the link's connection. It is `None` while the link is down.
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

    /// Moves frames to the connection until its buffer is full. Returns whether frames are left.
    fn fill(&self, connection: &mut PeerConnection) -> io::Result<bool> {
        let mut queue = self.lock();
        while !connection.is_full() {
            let Some(frame) = queue.frames.pop_front() else { return Ok(false) };
            queue.bytes -= frame.len();
            debug_assert!(
                !queue.frames.is_empty() || queue.bytes == 0,
                "an empty queue has no bytes"
            );
            connection.put(|out| wire::put_link(&frame, out))?;
        }
        Ok(!queue.frames.is_empty())
    }
}

/// Tells the [`PeerHandler`] when a connection of a link opens, and when it closes for any reason.
pub(super) struct LinkConnection {
    handler: Arc<dyn PeerHandler>,
    peer: NodeId,
    direction: LinkDirection,
    /// The number by which the handler tells this connection from earlier ones.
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

/// Keeps the link to `peer` open.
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

/// Marks the link as down when dropped, also if its task is aborted.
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

/// Sends frames until the connection breaks. Resets the backoff once the connection has lasted
/// until a tick of `KeepAlive`.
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
                // The buffer can take more frames, or a ping came.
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

/// Sends frames to other nodes, in order.
pub trait Links: Send + Sync + 'static {
    /// Queues a frame. Returns `false` if the link is down or its queue is full.
    fn send(&self, to: NodeId, frame: Bytes) -> bool;

    /// Whether the link is up.
    fn is_up(&self, to: NodeId) -> bool;

    /// Whether a node is this one, or its link is up.
    fn is_reachable(&self, node: NodeId) -> bool;

    /// The highest rules for log entries that a node knew when it was last connected, if it ever
    /// was.
    fn last_apply_version(&self, node: NodeId) -> Option<u8>;
}
