//! The network as openraft uses it. [`NetworkFactory`] makes one [`PeerNetwork`] for each peer and
//! purpose. Log entries go as a stream of AppendEntries requests with many in flight; votes and
//! transfers go over the control connection.
//!
//! A *purpose* is what a connection carries, such as heartbeats or snapshots (`mod.rs`). A
//! *session* is one stream of requests on a connection, and has nothing to do with the sessions of
//! clients. A follower *acknowledges* entries by answering that it has them. `runs.rs` remembers
//! that, to notice a follower that loses them.

use core::pin::Pin;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use openraft::RPCTypes;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, StreamAppendError,
    StreamAppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::time::{Sleep, sleep};
use tollkeeper_platform::logging;

use crate::tick::after;
use crate::types::{LogId, Member, NodeId, Snapshot, SnapshotFile, TypeConfig, Vote};
use crate::wire::{self, Envelope, FrameKind, Purpose, Sequence};

use super::claims::check_answer;
use super::connection::{KeepAlive, PeerConnection, closed_by_peer};
use super::control::PeerCall;
use super::handshake::dial;
use super::net;
use super::outbox::Outbox;
use super::runs::Runs;
use super::{Environment, Peer, Peers, snapshots};

/// The most requests of one stream that wait for their answer.
const IN_FLIGHT_MAX: usize = 64;
/// The most bytes of these requests. One frame may exceed it.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// The time limit for the answer to one request. A slow disk needs less, a dead one more. A long
/// election timeout raises it.
const APPEND_TIME_MAX: Duration = Duration::from_secs(10);

/// Makes a network for each peer, for openraft.
pub struct NetworkFactory(pub(super) Peers);

/// The connection to one peer for one purpose.
pub struct PeerNetwork {
    environment: Arc<Environment>,
    /// `None` if this node knows too many peers. Every call then fails.
    peer: Option<Arc<Peer>>,
    /// openraft wants the type to be `Sync`, but never shares it. So nobody ever waits for this
    /// lock.
    dialer: Mutex<Dialer>,
}

impl NetworkFactory {
    fn network(&self, node: NodeId, member: &Member, purpose: Purpose) -> PeerNetwork {
        let peer = match self.0.peer(node, member) {
            Ok(peer) => Some(peer),
            Err(error) => {
                logging::error!(peer = node, %error, "the peer is ignored");
                None
            }
        };

        let environment = Arc::clone(&self.0.0.environment);
        let dialer = Mutex::new(Dialer::new(purpose, &environment));
        PeerNetwork { environment, peer, dialer }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> PeerNetwork {
        self.network(target, node, Purpose::Append)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> PeerNetwork {
        self.network(target, node, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Member) -> PeerNetwork {
        self.network(target, node, Purpose::Snapshot)
    }
}

/// A connection that opens when it is needed, and again after it broke. A caller may stop waiting
/// for it at any time.
struct Dialer {
    purpose: Purpose,
    state: DialState,
    backoff: net::Backoff,
    keep_alive: KeepAlive,
    /// The number of the newest stream of requests. Answers to earlier streams are skipped.
    session: u64,
}

enum DialState {
    Down,
    /// Connecting failed. The next attempt comes after this time.
    Waiting(Pin<Box<Sleep>>),
    Dialing(BoxFuture<'static, io::Result<PeerConnection>>),
    Up(PeerConnection),
}

impl Dialer {
    fn new(purpose: Purpose, environment: &Environment) -> Self {
        let backoff = net::Backoff::new();
        let keep_alive = KeepAlive::dialed(environment);
        Self { purpose, state: DialState::Down, backoff, keep_alive, session: 0 }
    }

    fn disconnect(&mut self) {
        self.state = DialState::Down;
    }

    /// Returns the open connection, or opens one.
    fn poll_connect(
        &mut self,
        cx: &mut Context<'_>,
        environment: &Arc<Environment>,
        peer: &Arc<Peer>,
    ) -> Poll<io::Result<&mut PeerConnection>> {
        loop {
            match &mut self.state {
                DialState::Up(connection) => {
                    // The peer may have closed it since it was last used.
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
                        connection.expect(answer_kinds(self.purpose));
                        self.state = DialState::Up(connection);
                        break;
                    }
                    Err(error) => {
                        let wait = Box::pin(sleep(self.backoff.next()));
                        self.state = DialState::Waiting(wait);
                        return Poll::Ready(Err(error));
                    }
                },
                // Without this wait, each heartbeat would dial a peer that is away.
                DialState::Waiting(wait) => {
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

    async fn connect(
        &mut self,
        environment: &Arc<Environment>,
        peer: Option<&Arc<Peer>>,
    ) -> io::Result<()> {
        let Some(peer) = peer else {
            return Err(io::Error::other("this node already knows the most peers allowed"));
        };
        core::future::poll_fn(|cx| self.poll_connect(cx, environment, peer).map_ok(drop)).await
    }
}

/// Discards the frames that have arrived. Returns whether the connection has ended or failed.
fn drain_and_check_closed(connection: &mut PeerConnection, cx: &mut Context<'_>) -> bool {
    loop {
        match connection.poll_frame(cx) {
            Poll::Ready(Ok(Some(_))) => {}
            Poll::Ready(_) => return true,
            Poll::Pending => return false,
        }
    }
}

/// The frames that a follower may send back on a connection with this purpose.
fn answer_kinds(purpose: Purpose) -> &'static [FrameKind] {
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

impl NetBackoff<TypeConfig> for PeerNetwork {
    fn backoff(&self) -> Option<Backoff> {
        let mut backoff = net::Backoff::new();
        Some(Backoff::new(core::iter::repeat_with(move || backoff.next())))
    }
}

impl NetStreamAppend<TypeConfig> for PeerNetwork {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let dialer = self.dialer.get_mut().unwrap_or_else(PoisonError::into_inner);
            dialer.connect(&self.environment, self.peer.as_ref()).await.map_err(unreachable)?;
            dialer.session += 1;

            let local = self.environment.local.node;
            let peer = self.peer.as_ref().map_or(0, |peer| peer.node);
            let time_max = self.environment.timing.stall(APPEND_TIME_MAX);
            Ok(Box::pin(AppendStream {
                local,
                peer,
                dialer,
                runs: &self.environment.runs,
                handler: &*self.environment.handler,
                input: Some(Outbox::new(input, peer)),
                partly_sent: None,
                next: 0,
                in_flight: VecDeque::new(),
                in_flight_bytes: 0,
                deadline: Box::pin(sleep(time_max)),
                time_max,
                is_over: false,
            }) as BoxStream<'s, _>)
        })
    }
}

type Appended = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// A stream of AppendEntries requests to one peer. Many are in flight, and the answers come in
/// order.
struct AppendStream<'s, S> {
    local: NodeId,
    peer: NodeId,
    dialer: &'s mut Dialer,
    runs: &'s Runs,
    handler: &'s dyn super::PeerHandler,
    /// `None` once the input has ended.
    input: Option<Outbox<S>>,
    /// A request that did not fit into one frame: the entries that are yet to be sent.
    partly_sent: Option<AppendEntriesRequest<TypeConfig>>,
    /// The number of the next request in this session.
    next: u64,
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// When the answer to the oldest request is overdue.
    deadline: Pin<Box<Sleep>>,
    /// The time limit for each answer.
    time_max: Duration,
    is_over: bool,
}

/// A request that waits for its answer, with what the answer is checked against.
struct InFlight {
    vote: Vote,
    /// The entry before the request's entries.
    prev: Option<LogId>,
    /// The request's last entry, or `prev` if it has none.
    last: Option<LogId>,
    committed: Option<LogId>,
    /// Whether the peer had acknowledged `prev` when the request was sent.
    was_acknowledged: bool,
    bytes: usize,
}

impl<S> Stream for AppendStream<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    type Item = Appended;

    /// `Ready(None)`: no more answers will come, or an earlier item was an error.
    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Appended>> {
        let this = self.get_mut();
        if this.is_over {
            return Poll::Ready(None);
        }

        match ready!(this.poll_answer(cx)) {
            Ok(Some(answer)) => {
                // After an error, openraft ends the stream. It does not need the other answers.
                this.is_over = answer.is_err();
                Poll::Ready(Some(Ok(answer.map_err(AppendError::from))))
            }
            Ok(None) => {
                this.is_over = true;
                Poll::Ready(None)
            }
            Err(error) => {
                this.is_over = true;
                this.dialer.disconnect();
                Poll::Ready(Some(Err(failed(error, this.local, this.peer, this.time_max))))
            }
        }
    }
}

impl<S> AppendStream<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    fn poll_answer(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Option<StreamAppendResult<TypeConfig>>>> {
        loop {
            let was_full = self.fill(cx)?;
            let DialState::Up(connection) = &mut self.dialer.state else {
                return Poll::Ready(Err(closed_by_peer()));
            };
            if let Poll::Ready(Err(error)) = connection.poll_flush(cx) {
                return Poll::Ready(Err(error));
            }
            if self.input.is_none() && self.partly_sent.is_none() && self.in_flight.is_empty() {
                return Poll::Ready(Ok(None));
            }

            match connection.poll_frame(cx)? {
                Poll::Ready(None) => return Poll::Ready(Err(closed_by_peer())),
                Poll::Ready(Some(frame)) if frame.kind == FrameKind::AppendAnswer => {
                    let (sequence, result) = wire::read_append_answer(&frame.body)?;
                    if sequence.session == self.dialer.session {
                        return Poll::Ready(self.answered(sequence, result).map(Some));
                    }
                }
                Poll::Ready(Some(_)) => {}
                // Everything is written, so the buffer can take more.
                Poll::Pending if was_full && connection.is_flushed() => {}
                Poll::Pending => {
                    if !self.in_flight.is_empty() && self.deadline.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(Err(net::timed_out(self.time_max)));
                    }
                    ready!(self.dialer.keep_alive.poll_due(cx));
                    self.dialer.keep_alive.ping(connection)?;
                }
            }
        }
    }

    /// Sends as many requests as may be in flight. Returns whether it stopped because the
    /// connection's buffer was full.
    fn fill(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        loop {
            let DialState::Up(connection) = &mut self.dialer.state else {
                return Err(closed_by_peer());
            };
            if self.in_flight.len() >= IN_FLIGHT_MAX || self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX
            {
                return Ok(false);
            }
            if connection.is_full() {
                return Ok(true);
            }

            let mut request = match (self.partly_sent.take(), &mut self.input) {
                (Some(request), _) => request,
                (None, None) => return Ok(false),
                (None, Some(input)) => match Pin::new(input).poll_next(cx) {
                    Poll::Ready(Some(request)) => request,
                    Poll::Ready(None) => {
                        self.input = None;
                        return Ok(false);
                    }
                    Poll::Pending => return Ok(false),
                },
            };

            let sequence = Sequence { session: self.dialer.session, number: self.next };
            let envelope = Envelope { vote: request.vote, commit: request.leader_commit };
            let prev = request.prev_log_id;
            let entries = &request.entries;
            let (count, bytes) = connection.put(|out| {
                let before = out.len();
                let count = wire::put_append(sequence, &envelope, prev, entries, out)?;
                Ok((count, out.len() - before))
            })?;

            let last = wire::last_of(prev, &entries[..count]);
            if count < entries.len() {
                request.entries.drain(..count);
                request.prev_log_id = last;
                self.partly_sent = Some(request);
            }

            self.next += 1;
            self.in_flight_bytes += bytes;
            if self.in_flight.is_empty() {
                self.deadline.as_mut().reset(after(self.time_max));
            }
            let Envelope { vote, commit: committed } = envelope;
            let was_acknowledged =
                prev.is_some_and(|prev| self.runs.has_acknowledged(self.peer, vote, prev.index));
            self.in_flight.push_back(InFlight {
                vote,
                prev,
                last,
                committed,
                was_acknowledged,
                bytes,
            });
        }
    }

    /// Takes an answer. It must belong to the oldest request and name an entry of that request,
    /// because openraft relies on it.
    fn answered(
        &mut self,
        sequence: Sequence,
        result: StreamAppendResult<TypeConfig>,
    ) -> io::Result<StreamAppendResult<TypeConfig>> {
        debug_assert!(self.in_flight.len() <= IN_FLIGHT_MAX, "requests in flight are bounded");

        let first = self.next - self.in_flight.len() as u64;
        let Some(append) = self.in_flight.pop_front().filter(|_| sequence.number == first) else {
            return Err(invalid_answer("the peer answered a request that was not sent"));
        };
        self.in_flight_bytes -= append.bytes;
        debug_assert_eq!(
            self.in_flight.is_empty(),
            self.in_flight_bytes == 0,
            "only requests in flight count"
        );
        self.deadline.as_mut().reset(after(self.time_max));

        let matches_request = match &result {
            Ok(matched) => *matched == append.last,
            Err(StreamAppendError::Conflict(log_id)) => Some(*log_id) == append.prev,
            Err(StreamAppendError::HigherVote(vote)) => {
                check_answer(&append.vote, vote)?;
                true
            }
        };

        let had_entries = append.last != append.prev;
        if had_entries && let Some(last) = append.last {
            if let Some(outbox) = &mut self.input {
                outbox.note_written(last);
                if self.handler.keeps_stalling() {
                    outbox.note_needed();
                }
            }
            if matches_request && result.is_ok() {
                let committed = append.committed.map_or(0, |committed| committed.index);
                self.runs.note_acknowledged(self.peer, append.vote, last.index, committed);
            }
        }

        // openraft would silently stop sending to a follower that has lost an acknowledged entry.
        if append.was_acknowledged && matches!(result, Err(StreamAppendError::Conflict(_))) {
            self.runs.note_lost(self.peer);
            return Err(invalid_answer("the peer lacks an entry that it has acknowledged"));
        }
        if matches_request {
            Ok(result)
        } else {
            Err(invalid_answer("the peer's answer names an entry that was not sent"))
        }
    }
}

impl NetVote<TypeConfig> for PeerNetwork {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_for_vote(request.vote, PeerCall::Vote(request), &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_for_vote(request.vote, PeerCall::PreVote(request), &option).await
    }
}

impl NetTransferLeader<TypeConfig> for PeerNetwork {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let call = PeerCall::Transfer(request);
        self.ask(call, &option, RPCTypes::TransferLeader, wire::read_transfer_answer).await
    }
}

impl PeerNetwork {
    async fn ask_for_vote(
        &self,
        vote: Vote,
        call: PeerCall,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let answer = self.ask(call, option, RPCTypes::Vote, wire::read_vote_answer).await?;
        check_answer(&vote, &answer.vote).map_err(|error| NetworkError::new(&error))?;
        Ok(answer)
    }

    /// Sends a call over the control connection, which all networks of a peer share.
    async fn ask<T>(
        &self,
        call: PeerCall,
        option: &RPCOption,
        action: RPCTypes,
        read: impl FnOnce(&[u8]) -> Result<(u64, T), wire::WireError>,
    ) -> Result<T, RPCError<TypeConfig>> {
        let Some(peer) = &self.peer else {
            return Err(unreachable(io::Error::other(
                "this node already knows the most peers allowed",
            )));
        };

        let timeout = option.soft_ttl();
        match peer.control.call(call, timeout).await {
            Ok(frame) => match read(&frame.body) {
                Ok((_, answer)) => Ok(answer),
                Err(error) => Err(NetworkError::new(&error).into()),
            },
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                let id = self.environment.local.node;
                let target = peer.node;
                Err(Timeout { action, id, target, timeout }.into())
            }
            Err(error) => Err(unreachable(error)),
        }
    }
}

impl NetSnapshot<TypeConfig> for PeerNetwork {
    type SnapshotData = SnapshotFile;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let dialer = self.dialer.get_mut().unwrap_or_else(PoisonError::into_inner);
        let environment = &self.environment;
        let peer = self.peer.as_ref();

        let send = async {
            dialer.connect(environment, peer).await?;
            let DialState::Up(connection) = &mut dialer.state else { return Err(closed_by_peer()) };
            let Snapshot { meta, snapshot: file } = snapshot;

            // A machine that loses power closes no connection, and a receiver may be silent for
            // long. So sending also ends when another process answers for the peer.
            let node = peer.map_or(0, |peer| peer.node);
            let restarted = environment.runs.replaced(node, connection.incarnation);
            let answer = tokio::select! {
                biased;
                answer = snapshots::send(environment, connection, vote, meta, file) => answer?,
                () = restarted => return Err(io::Error::other("the peer has started again")),
            };
            check_answer(&vote, &answer).map(|()| answer)
        };

        let sent = select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = send => sent.map_err(|error| StreamingError::from(unreachable(error))),
        };

        // After an error, the connection may be in the middle of a snapshot. The next snapshot
        // needs a new one.
        dialer.disconnect();
        let node = self.peer.as_ref().map(|peer| peer.node);
        if let Err(error) = &sent {
            logging::warn!(?node, %error, "the snapshot was not sent");
        }
        sent.map(SnapshotResponse::new)
    }
}

fn invalid_answer(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Tells openraft to leave the peer alone for a while.
fn unreachable(error: io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

/// Tells openraft that a connection broke while it was in use.
fn failed(error: io::Error, id: NodeId, target: NodeId, timeout: Duration) -> RPCError<TypeConfig> {
    if error.kind() == io::ErrorKind::TimedOut {
        let action = RPCTypes::AppendEntries;
        return RPCError::Timeout(Timeout { action, id, target, timeout });
    }
    RPCError::Network(NetworkError::new(&error))
}
