//! The follower's end of log replication: passes a leader's `AppendEntries` requests (*appends*)
//! and heartbeats to Raft, and returns the responses.
//!
//! A *session* is one numbered stream of appends (see `append_stream`), not a client session. As in
//! openraft, an entry is *flushed* once the log has reported it as stored.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{StreamExt, poll_fn};
use openraft::EntryPayload;
use openraft::base::BoxStream;
use openraft::errors::Fatal;
use openraft::raft::{AppendEntriesRequest, AppendResult, StreamAppendError, StreamAppendResult};
use openraft::storage::RaftStateMachine;
use tokio::sync::mpsc;

use crate::formats::entry::has_batches;
use crate::formats::wire::{self, Frame, FrameKind, Sequence, WireError};
use crate::peer::connection::{KeepAlive, PeerConnection};
use crate::peer::net::BoxFuture;
use crate::peer::validation::LocalRaftState;
use crate::timing::tick::Tick;
use crate::types::{EncodedEntry, LogId, NodeId, SnapshotFile, TypeConfig};

use super::{Raft, Server};

/// The maximum number of appends per connection that await Raft's response.
const APPENDS_MAX: usize = 64;
/// The total size of pending appends at which reading pauses.
const APPENDS_BYTES_MAX: usize = 32 << 20;

/// How often to poll a full log for capacity.
const CAPACITY_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait for log capacity before disconnecting. The wait is bounded because the leader
/// cannot purge entries while it is sending them.
const CAPACITY_TIME_MAX: Duration = Duration::from_millis(500);

/// How many heartbeats (about a second's worth) get a response while the log flushes nothing. The
/// node then goes silent, so that it counts as down. A long election timeout raises the number.
const STALLED_HEARTBEATS_MAX: u32 = 16;

/// A measure of how long the log has flushed nothing despite pending appends.
#[derive(Clone, Copy, Default)]
struct Stall {
    last_flushed: Option<LogId>,
    /// The number of consecutive heartbeats that found appends pending and `last_flushed`
    /// unchanged.
    heartbeats: u32,
}

/// A reference count of pending appends. Each holds a clone of the server's token, so a count above
/// 1 means that appends are pending.
pub(super) type InFlightToken = Arc<()>;

const _: () = assert!(APPENDS_BYTES_MAX >= wire::APPEND_BYTES_MAX);

impl<M> Server<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotFile>,
{
    /// Serves an append connection. A session ends at its first error, and the leader then starts
    /// the next session.
    pub(super) async fn serve_appends(
        &self,
        connection: &mut PeerConnection,
        peer: NodeId,
    ) -> io::Result<()> {
        connection.set_expected(&[FrameKind::Append, FrameKind::Ping]);
        let mut local = None;
        let mut keep_alive = KeepAlive::accepted(&self.environment);
        let mut session = AppendSession::default();
        let mut next: Option<Append> = None;

        loop {
            // The next session starts only after the current one has sent its last response.
            if session.responses.is_none()
                && let Some(first) = next.take()
            {
                debug_assert!(
                    session.pending.is_empty(),
                    "an ended session has no pending responses"
                );
                session = AppendSession::begin(self.raft()?, first.sequence.session);
                session.append(first, &self.in_flight_token)?;
            }

            // Backpressure: stop reading while a new session waits for the old one, while the
            // session is full, or while its pending appends would fill the log.
            let reads = next.is_none()
                && session.has_capacity()
                && (session.pending.is_empty()
                    || self.environment.handler.has_capacity_for(session.pending_bytes));
            let answer = async {
                match session.responses.as_mut() {
                    Some(responses) => responses.next().await,
                    None => core::future::pending().await,
                }
            };
            select! {
                frame = connection.flush_and_read_if(reads) => {
                    let Some(mut append) = Append::read(&frame?)? else { continue };
                    self.validate_request(peer, &mut append.request, &mut local).await?;
                    self.await_capacity(&append).await?;
                    if append.sequence.session == session.number && session.has_begun {
                        session.append(append, &self.in_flight_token)?;
                    } else {
                        session.input = None;
                        next = Some(append);
                    }
                }
                answer = answer => {
                    // Drain all ready responses, so that they go out in one write.
                    let mut answer = Some(answer);
                    while let Some(ready) = answer.take() {
                        session.send_response(ready, connection)?;
                        let responses = session.responses.as_mut();
                        answer = responses.and_then(|responses| responses.next().now_or_never());
                    }
                }
                () = keep_alive.wait_tick() => {
                    keep_alive.ping(connection)?;
                    session.put_deferred(connection)?;
                }
            }
        }
    }

    /// Serves a heartbeat connection, one heartbeat at a time.
    pub(super) async fn serve_heartbeats(
        &self,
        connection: &mut PeerConnection,
        peer: NodeId,
    ) -> io::Result<()> {
        connection.set_expected(&[FrameKind::Append, FrameKind::Ping]);
        let mut local = None;
        let mut keep_alive = KeepAlive::accepted(&self.environment);
        let mut answering: Option<BoxFuture<'_, io::Result<(Sequence, _)>>> = None;
        let mut committed = 0;
        let mut stall = Stall::default();

        loop {
            let is_free = answering.is_none();
            let answer = async {
                match answering.as_mut() {
                    Some(answering) => answering.await,
                    None => core::future::pending().await,
                }
            };
            select! {
                frame = connection.flush_and_read_if(is_free) => {
                    let Some(append) = Append::read(&frame?)? else { continue };
                    let Append { sequence, mut request, .. } = append;
                    committed = request.leader_commit.map_or(0, |log_id| log_id.index);
                    self.validate_request(peer, &mut request, &mut local).await?;
                    answering = Some(Box::pin(async move {
                        Ok((sequence, self.handle_heartbeat(request, stall).await?))
                    }));
                }
                answer = answer => {
                    answering = None;
                    let (sequence, (result, stalled)) = answer?;
                    stall = stalled;
                    if result.is_ok() {
                        self.environment.handler.on_heartbeat(committed);
                    }
                    connection.encode_frame(|out| wire::put_append_response(sequence, &result, out))?;
                }
                () = keep_alive.wait_tick() => keep_alive.ping(connection)?,
            }
        }
    }

    /// Passes a heartbeat to Raft, and withholds the response during a long log stall.
    ///
    /// Raft responds whether or not the disk works, so the leader would otherwise rely on a
    /// follower that cannot store anything.
    async fn handle_heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        stall: Stall,
    ) -> io::Result<(StreamAppendResult<TypeConfig>, Stall)> {
        let raft = self.raft()?;
        let answer = raft.append_entries(request).await.map_err(io::Error::other)?;
        let answer = answer.map_err(StreamAppendError::from);

        let progress = raft.watch_log_progress();
        let flushed = || progress.get().and_then(|point| point.last_log_id);
        let is_stalled =
            || Arc::strong_count(&self.in_flight_token) > 1 && flushed() == stall.last_flushed;
        if !is_stalled() {
            return Ok((answer, Stall { last_flushed: flushed(), heartbeats: 0 }));
        }

        let heartbeats_max =
            self.environment.timing.stall_ticks(STALLED_HEARTBEATS_MAX, Tick::FAST);
        if stall.heartbeats < heartbeats_max || answer.is_err() {
            return Ok((answer, Stall { heartbeats: stall.heartbeats.saturating_add(1), ..stall }));
        }

        while is_stalled() {
            tokio::time::sleep(Tick::FAST).await;
        }
        Ok((answer, Stall { last_flushed: flushed(), heartbeats: 0 }))
    }

    /// Waits until the log has capacity, if `append` contains client requests. Other entries are
    /// exempt, because they are rare and elections depend on them.
    async fn await_capacity(&self, append: &Append) -> io::Result<()> {
        let has_requests = append.request.entries.iter().any(|entry| match &entry.payload {
            EntryPayload::Normal(EncodedEntry(data)) => has_batches(data),
            _ => false,
        });

        let mut waited = Duration::ZERO;
        while has_requests && !self.environment.handler.has_capacity_for(0) {
            if waited >= CAPACITY_TIME_MAX {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the log is full"));
            }
            tokio::time::sleep(CAPACITY_INTERVAL).await;
            waited += CAPACITY_INTERVAL;
        }
        Ok(())
    }

    /// Validates a request before Raft sees it. `local` caches this node's Raft state between the
    /// requests of a connection.
    async fn validate_request(
        &self,
        peer: NodeId,
        request: &mut AppendEntriesRequest<TypeConfig>,
        local: &mut Option<LocalRaftState>,
    ) -> io::Result<()> {
        let leader = request.vote.leader_id;
        // Once an entry of this leader is committed, all later entries must be this leader's too,
        // so the cached state is sufficient.
        let is_enough = |local: &LocalRaftState| {
            local.committed.is_some_and(|committed| committed.leader_id == leader)
        };
        let local = match local {
            Some(local) if is_enough(local) => local,
            local => local.insert(self.local_raft_state().await?),
        };
        local.check_vote(peer, &request.vote)?;
        local.check_log(&request.vote, request.prev_log_id, &request.entries)?;

        // Ignore a commit that names another leader's entry. openraft takes the minimum of the
        // commit and its own last log id, comparing leaders first, so an old leader with a high
        // index would name an entry that does not exist. Nothing is lost, because a leader commits
        // older entries together with its own first entry.
        request.leader_commit = request.leader_commit.filter(|commit| commit.leader_id == leader);
        for entry in &request.entries {
            if let EntryPayload::Normal(EncodedEntry(data)) = &entry.payload {
                let checked = self.environment.handler.check_entry(data);
                checked.map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
            }
        }
        Ok(())
    }
}

struct Append {
    sequence: Sequence,
    request: AppendEntriesRequest<TypeConfig>,
    bytes: usize,
}

impl Append {
    /// Decodes an append. Returns `None` for a ping.
    fn read(frame: &Frame) -> Result<Option<Self>, WireError> {
        if frame.kind != FrameKind::Append {
            return Ok(None);
        }
        let (sequence, request) = wire::read_append(&frame.body)?;
        Ok(Some(Self { sequence, request, bytes: frame.body.len() }))
    }
}

type ResponseStream = BoxStream<'static, Result<AppendResult<TypeConfig>, Fatal<TypeConfig>>>;

/// An append that awaits Raft's response.
struct PendingAppend {
    sequence: Sequence,
    bytes: usize,
    has_entries: bool,
    _token: InFlightToken,
}

/// The follower's state for one session. Responses are sent in order, up to the first error.
#[derive(Default)]
struct AppendSession {
    number: u64,
    has_begun: bool,
    /// `None` once no more requests will arrive.
    input: Option<mpsc::Sender<AppendEntriesRequest<TypeConfig>>>,
    /// `None` once no more responses will arrive.
    responses: Option<ResponseStream>,
    pending: VecDeque<PendingAppend>,
    pending_bytes: usize,
    /// The sequence number and matched log id for a request that carried only a commit. The leader
    /// does not wait for this response, so it is sent with the next response or at the next slow
    /// tick.
    deferred_response: Option<(Sequence, Option<LogId>)>,
}

impl AppendSession {
    fn begin<M>(raft: &Raft<M>, number: u64) -> Self
    where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotFile>,
    {
        let (input, mut requests) = mpsc::channel(APPENDS_MAX);
        let responses: ResponseStream =
            Box::pin(raft.stream_append(poll_fn(move |cx| requests.poll_recv(cx))));
        let input = Some(input);
        let responses = Some(responses);
        Self { number, has_begun: true, input, responses, ..Self::default() }
    }

    fn has_capacity(&self) -> bool {
        self.pending.len() < APPENDS_MAX && self.pending_bytes < APPENDS_BYTES_MAX
    }

    /// Passes a request to Raft, or ignores it if the session has ended with an error.
    fn append(&mut self, append: Append, token: &InFlightToken) -> io::Result<()> {
        let Some(input) = self.input.as_ref().filter(|_| self.responses.is_some()) else {
            return Ok(());
        };

        let has_entries = !append.request.entries.is_empty();
        match input.try_send(append.request) {
            Ok(()) => {
                self.pending.push_back(PendingAppend {
                    sequence: append.sequence,
                    bytes: append.bytes,
                    has_entries,
                    _token: Arc::clone(token),
                });
                self.pending_bytes += append.bytes;
                debug_assert!(self.pending.len() <= APPENDS_MAX, "a full session is not read");
                Ok(())
            }
            // Raft has ended the stream with an error, which will be the next response.
            Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err(io::Error::other("more AppendEntries requests are queued than are pending"))
            }
        }
    }

    /// Encodes or defers a response from Raft. `None` ends the session.
    fn send_response(
        &mut self,
        answer: Option<Result<AppendResult<TypeConfig>, Fatal<TypeConfig>>>,
        connection: &mut PeerConnection,
    ) -> io::Result<()> {
        let Some(answer) = answer else {
            self.end();
            return Ok(());
        };
        let result = answer.map_err(io::Error::other)?.map_err(StreamAppendError::from);
        let Some(PendingAppend { sequence, bytes, has_entries, .. }) = self.pending.pop_front()
        else {
            return Err(io::Error::other("a response matches no pending AppendEntries request"));
        };
        self.pending_bytes -= bytes;
        debug_assert_eq!(
            self.pending.is_empty(),
            self.pending_bytes == 0,
            "only pending requests count"
        );

        // The first request of a session probes where the logs match, so its response is never
        // deferred.
        if let Ok(matched) = result
            && !has_entries
            && sequence.number > 0
            && self.deferred_response.is_none()
        {
            self.deferred_response = Some((sequence, matched));
            return Ok(());
        }

        self.put_deferred(connection)?;
        connection.encode_frame(|out| wire::put_append_response(sequence, &result, out))?;
        if result.is_err() {
            self.end();
        }
        Ok(())
    }

    fn put_deferred(&mut self, connection: &mut PeerConnection) -> io::Result<()> {
        let Some((sequence, matched)) = self.deferred_response.take() else { return Ok(()) };
        Ok(connection.encode_frame(|out| wire::put_append_response(sequence, &Ok(matched), out))?)
    }

    /// Drops all requests and responses. The session number is kept, so that later requests of this
    /// session are ignored.
    fn end(&mut self) {
        *self = Self { number: self.number, has_begun: self.has_begun, ..Self::default() };
    }
}
