//! Dials the connections on which a leader sends entries, heartbeats and snapshots.

use core::pin::Pin;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use openraft::base::BoxFuture;
use tokio::time::{Sleep, sleep};

use crate::formats::wire::{FrameKind, Purpose};

use super::connection::{KeepAlive, PeerConnection, closed_by_peer};
use super::handshake::dial;
use super::{Environment, Peer, net};

/// A connection to one peer that is opened on demand and reopened after a failure. Connecting is
/// cancel safe.
pub(super) struct Dialer {
    purpose: Purpose,
    pub(super) state: DialState,
    backoff: net::Backoff,
    pub(super) keep_alive: KeepAlive,
    /// The number of the current append stream. Responses to earlier streams are ignored.
    pub(super) session: u64,
}

pub(super) enum DialState {
    Down,
    /// The last dial failed. Without this delay, every heartbeat would dial a peer that is down.
    Backoff(Pin<Box<Sleep>>),
    Dialing(BoxFuture<'static, io::Result<PeerConnection>>),
    Up(PeerConnection),
}

impl Dialer {
    pub(super) fn new(purpose: Purpose, environment: &Environment) -> Self {
        let backoff = net::Backoff::new();
        let keep_alive = KeepAlive::dialed(environment);
        Self { purpose, state: DialState::Down, backoff, keep_alive, session: 0 }
    }

    pub(super) fn disconnect(&mut self) {
        self.state = DialState::Down;
    }

    /// Returns the open connection, dialing first if necessary.
    fn poll_connect(
        &mut self,
        cx: &mut Context<'_>,
        environment: &Arc<Environment>,
        peer: &Arc<Peer>,
    ) -> Poll<io::Result<&mut PeerConnection>> {
        loop {
            match &mut self.state {
                DialState::Up(connection) => {
                    // The peer may have closed the connection since its last use.
                    if !drain_and_check_closed(connection, cx) {
                        break;
                    }
                    self.state = DialState::Down;
                }
                DialState::Down => {
                    let environment = Arc::clone(environment);
                    let peer = Arc::clone(peer);
                    let purpose = self.purpose;
                    self.state = DialState::Dialing(Box::pin(async move {
                        dial(&environment, &peer, purpose).await
                    }));
                }
                DialState::Dialing(dialing) => match ready!(dialing.as_mut().poll(cx)) {
                    Ok(mut connection) => {
                        self.backoff.reset();
                        self.keep_alive = KeepAlive::dialed(environment);
                        connection.set_expected(response_kinds(self.purpose));
                        self.state = DialState::Up(connection);
                        break;
                    }
                    Err(error) => {
                        let wait = Box::pin(sleep(self.backoff.next()));
                        self.state = DialState::Backoff(wait);
                        return Poll::Ready(Err(error));
                    }
                },
                DialState::Backoff(wait) => {
                    ready!(wait.as_mut().poll(cx));
                    self.state = DialState::Down;
                }
            }
        }

        match &mut self.state {
            DialState::Up(connection) => Poll::Ready(Ok(connection)),
            _ => Poll::Ready(Err(closed_by_peer())),
        }
    }

    pub(super) async fn connect(
        &mut self,
        environment: &Arc<Environment>,
        peer: Option<&Arc<Peer>>,
    ) -> io::Result<()> {
        let Some(peer) = peer else {
            return Err(io::Error::other("this node already has the maximum number of peers"));
        };
        core::future::poll_fn(|cx| self.poll_connect(cx, environment, peer).map_ok(drop)).await
    }
}

/// Discards the frames that arrived while the connection was idle. Returns `true` if it has closed
/// or failed.
fn drain_and_check_closed(connection: &mut PeerConnection, cx: &mut Context<'_>) -> bool {
    loop {
        match connection.poll_frame(cx) {
            Poll::Ready(Ok(Some(_))) => {}
            Poll::Ready(_) => return true,
            Poll::Pending => return false,
        }
    }
}

/// Returns the frame kinds that a follower may send on a connection with this purpose.
fn response_kinds(purpose: Purpose) -> &'static [FrameKind] {
    match purpose {
        Purpose::Snapshot => &[
            FrameKind::SnapshotReady,
            FrameKind::SnapshotWorking,
            FrameKind::SnapshotDone,
            FrameKind::SnapshotFailed,
            FrameKind::Ping,
        ],
        _ => &[FrameKind::AppendAnswer, FrameKind::Ping],
    }
}
