//! The client side of the control connection, which carries votes, leadership transfers and peer
//! requests.
//!
//! A *peer request* is a message from another component of the node, and is opaque to the transport
//! (see `Peers::request`). Many calls can be in flight. Calls are numbered per connection, and each
//! has one response, which echoes the number.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use tokio::sync::{mpsc, oneshot};
use tollkeeper_platform::logging;

use crate::formats::wire::{self, Frame, FrameKind, Purpose, WireError};
use crate::types::TypeConfig;

use super::connection::{Event, KeepAlive, PeerConnection};
use super::handshake::dial;
use super::net::{Backoff, with_timeout};
use super::{Environment, Peer};

/// The maximum number of queued calls per peer, and also of calls in flight.
pub(super) const CALLS_MAX: usize = 64;

const RESPONSE_KINDS: &[FrameKind] = &[
    FrameKind::VoteAnswer,
    FrameKind::TransferAnswer,
    FrameKind::AskAnswer,
    FrameKind::Failure,
    FrameKind::Ping,
];

pub(super) enum PeerCall {
    Vote(VoteRequest<TypeConfig>),
    PreVote(VoteRequest<TypeConfig>),
    Transfer(TransferLeaderRequest<TypeConfig>),
    Request(Bytes),
}

impl PeerCall {
    fn put(&self, number: u64, out: &mut BytesMut) -> Result<(), WireError> {
        match self {
            Self::Vote(request) => wire::put_vote(FrameKind::Vote, number, request, out),
            Self::PreVote(request) => wire::put_vote(FrameKind::PreVote, number, request, out),
            Self::Transfer(request) => wire::put_transfer(number, request, out),
            Self::Request(bytes) => wire::put_numbered(FrameKind::Ask, number, bytes, out),
        }
    }
}

/// The sending end of a peer's call queue.
pub(super) struct CallSender {
    calls: mpsc::Sender<PendingCall>,
}

struct PendingCall {
    call: PeerCall,
    response: oneshot::Sender<io::Result<Frame>>,
}

impl PendingCall {
    fn fail(self, error: &io::Error) {
        // The send fails only if the caller has stopped waiting.
        let _ = self.response.send(Err(io::Error::new(error.kind(), error.to_string())));
    }
}

impl CallSender {
    pub(super) fn new() -> (Self, CallReceiver) {
        let (calls, receiver) = mpsc::channel(CALLS_MAX);
        (Self { calls }, CallReceiver(receiver))
    }

    /// Sends a call and waits up to `time` for the response. Fails immediately if the queue is
    /// full.
    pub(super) async fn call(&self, call: PeerCall, time: Duration) -> io::Result<Frame> {
        let (response, answered) = oneshot::channel();
        self.calls.try_send(PendingCall { call, response }).map_err(|_| {
            let text = format!(
                "{CALLS_MAX} requests are already queued for this peer, which is the maximum"
            );
            io::Error::new(io::ErrorKind::WouldBlock, text)
        })?;

        let answered = async {
            answered.await.unwrap_or_else(|_| Err(io::Error::other("the connection closed")))
        };
        let frame = with_timeout(time, answered).await?;
        if frame.kind == FrameKind::Failure {
            let (_, text) = wire::read_numbered(frame.body)?;
            return Err(io::Error::other(wire::read_text(&text)));
        }
        Ok(frame)
    }
}

pub(super) struct CallReceiver(mpsc::Receiver<PendingCall>);

/// Sends the queued calls to `peer`, and dials on demand. A failed dial fails all queued calls.
pub(super) async fn run(environment: Arc<Environment>, peer: Arc<Peer>, mut calls: CallReceiver) {
    let mut backoff = Backoff::new();
    while let Some(first) = calls.0.recv().await {
        if first.response.is_closed() {
            continue;
        }

        match dial(&environment, &peer, Purpose::Control).await {
            Ok(mut connection) => {
                backoff.reset();
                connection.set_expected(RESPONSE_KINDS);
                if let Err(error) =
                    drive_connection(&environment, &mut connection, &mut calls, first).await
                {
                    logging::debug!(peer = peer.node, %error, "control connection closed");
                }
            }
            Err(error) => {
                logging::debug!(peer = peer.node, %error, "cannot reach the peer");
                first.fail(&error);
                while let Ok(waiting) = calls.0.try_recv() {
                    waiting.fail(&error);
                }
                backoff.wait().await;
            }
        }
    }
}

/// Sends calls and dispatches their responses until the connection breaks.
async fn drive_connection(
    environment: &Environment,
    connection: &mut PeerConnection,
    calls: &mut CallReceiver,
    first: PendingCall,
) -> io::Result<()> {
    let mut in_flight = BTreeMap::new();
    let mut keep_alive = KeepAlive::dialed(environment);
    let mut number = 0;
    let mut next = Some(first);

    loop {
        if let Some(PendingCall { call, response }) = next.take() {
            match connection.encode_frame(|out| call.put(number, out)) {
                Ok(()) => _ = in_flight.insert(number, response),
                Err(error) => _ = response.send(Err(error.into())),
            }
            number += 1;
        }

        debug_assert!(in_flight.len() <= CALLS_MAX, "open calls are bounded");
        select! {
            waiting = calls.0.recv(), if in_flight.len() < CALLS_MAX => match waiting {
                Some(waiting) => next = Some(waiting),
                None => return Ok(()),
            },
            event = connection.next_event(false) => {
                let Event::Frame(frame) = event? else { continue };
                if frame.kind == FrameKind::Ping {
                    continue;
                }
                let (number, _) = wire::read_numbered(frame.body.clone())?;
                if let Some(response) = in_flight.remove(&number) {
                    let _ = response.send(Ok(frame));
                }
            }
            () = keep_alive.wait_tick() => {
                in_flight.retain(|_, response: &mut oneshot::Sender<_>| !response.is_closed());
                keep_alive.ping(connection)?;
            }
        }
    }
}
