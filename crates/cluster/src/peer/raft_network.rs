//! Implements openraft's network traits on top of the peer connections.
//!
//! [`NetworkFactory`] creates one [`PeerNetwork`] per peer and purpose. Log entries travel as a
//! pipelined stream of `AppendEntries` requests. Votes and leadership transfers use the control
//! connection.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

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
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use tollkeeper_platform::logging;

use crate::formats::wire::{self, Purpose};
use crate::types::{Member, NodeId, Snapshot, SnapshotFile, TypeConfig, Vote};

use super::append_stream::{AppendOutcome, AppendStream};
use super::connection::closed_by_peer;
use super::control::PeerCall;
use super::dialer::{DialState, Dialer};
use super::validation::check_answer;
use super::{Environment, Peer, Peers, net, snapshots};

pub struct NetworkFactory(pub(super) Peers);

/// openraft's client for one peer and one purpose.
pub struct PeerNetwork {
    environment: Arc<Environment>,
    /// `None` if this node already knows the maximum number of peers. Every call then fails.
    peer: Option<Arc<Peer>>,
    /// Never contended: openraft requires the type to be `Sync`, but does not share it.
    dialer: Mutex<Dialer>,
}

impl NetworkFactory {
    fn network(&self, node: NodeId, member: &Member, purpose: Purpose) -> PeerNetwork {
        let peer = match self.0.get_or_add(node, member) {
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
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let dialer = self.dialer.get_mut().unwrap_or_else(PoisonError::into_inner);
            dialer.connect(&self.environment, self.peer.as_ref()).await.map_err(unreachable)?;
            dialer.session += 1;

            let peer = self.peer.as_ref().map_or(0, |peer| peer.node);
            let stream = AppendStream::new(input, peer, dialer, &self.environment);
            Ok(Box::pin(stream) as BoxStream<'s, _>)
        })
    }
}

impl NetVote<TypeConfig> for PeerNetwork {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(request.vote, PeerCall::Vote(request), &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(request.vote, PeerCall::PreVote(request), &option).await
    }
}

impl NetTransferLeader<TypeConfig> for PeerNetwork {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let call = PeerCall::Transfer(request);
        self.call(call, &option, RPCTypes::TransferLeader, wire::read_transfer_response).await
    }
}

impl PeerNetwork {
    async fn request_vote(
        &self,
        vote: Vote,
        call: PeerCall,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let answer = self.call(call, option, RPCTypes::Vote, wire::read_vote_response).await?;
        check_answer(&vote, &answer.vote).map_err(|error| NetworkError::new(&error))?;
        Ok(answer)
    }

    /// Sends a call on the control connection, which all of a peer's `PeerNetwork`s share.
    async fn call<T>(
        &self,
        call: PeerCall,
        option: &RPCOption,
        action: RPCTypes,
        read: impl FnOnce(&[u8]) -> Result<(u64, T), wire::WireError>,
    ) -> Result<T, RPCError<TypeConfig>> {
        let Some(peer) = &self.peer else {
            return Err(unreachable(io::Error::other(
                "this node already has the maximum number of peers",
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

            // A machine that loses power does not close its connections, and a healthy receiver can
            // be silent for a long time. So the transfer also ends if the peer restarts.
            let node = peer.map_or(0, |peer| peer.node);
            let restarted = environment.incarnations.wait_replaced(node, connection.incarnation);
            let answer = tokio::select! {
                biased;
                answer = snapshots::send(environment, connection, vote, meta, file) => answer?,
                () = restarted => return Err(io::Error::other("the peer has restarted")),
            };
            check_answer(&vote, &answer).map(|()| answer)
        };

        let sent = select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = send => sent.map_err(|error| StreamingError::from(unreachable(error))),
        };

        // After an error the connection may be in the middle of a snapshot, so it is never reused.
        dialer.disconnect();
        let node = self.peer.as_ref().map(|peer| peer.node);
        if let Err(error) = &sent {
            logging::warn!(?node, %error, "the snapshot was not sent");
        }
        sent.map(SnapshotResponse::new)
    }
}

/// Returns the error that makes openraft back off from the peer.
fn unreachable(error: io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}
