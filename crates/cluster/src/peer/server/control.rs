//! The server side of the control connection. Votes and leadership transfers go to Raft, and peer
//! requests go to the `PeerHandler`.

use std::io;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::raft::{TransferLeaderResponse, VoteResponse};
use openraft::storage::RaftStateMachine;

use crate::formats::wire::{self, Frame, FrameKind, WireError};
use crate::peer::Caller;
use crate::peer::connection::{KeepAlive, PeerConnection};
use crate::peer::net::BoxFuture;
use crate::peer::validation::LocalRaftState;
use crate::types::{NodeId, SnapshotFile, TypeConfig};

use super::Server;

/// The maximum number of calls in progress per connection.
const CALLS_MAX: usize = 64;

impl<M> Server<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotFile>,
{
    /// Serves calls concurrently, and responds in order of completion.
    pub(super) async fn serve_calls(
        &self,
        connection: &mut PeerConnection,
        peer: NodeId,
    ) -> io::Result<()> {
        connection.set_expected(&[
            FrameKind::Vote,
            FrameKind::PreVote,
            FrameKind::Transfer,
            FrameKind::Ask,
            FrameKind::Ping,
        ]);
        let mut keep_alive = KeepAlive::accepted(&self.environment);
        let mut answering = FuturesUnordered::new();

        loop {
            select! {
                frame = connection.flush_and_read_if(answering.len() < CALLS_MAX) => {
                    let frame = frame?;
                    match frame.kind {
                        FrameKind::Ask => {
                            let (number, request) = wire::read_numbered(frame.body)?;
                            let handler = &self.environment.handler;
                            if let Some(reply) = handler.handle_request_async(&request) {
                                let response = async move { Response::Reply(number, reply.await) };
                                answering.push(Box::pin(response) as BoxFuture<'_, Response>);
                            } else {
                                let caller = Caller { cluster: connection.cluster, node: peer };
                                let reply = handler.handle_request(caller, request);
                                put_reply(connection, number, &reply)?;
                            }
                        }
                        FrameKind::Ping => {}
                        _ => {
                            let local = self.local_raft_state().await?;
                            answering.push(self.dispatch(peer, &local, frame)?);
                        }
                    }
                }
                Some(response) = answering.next() => response.put(connection)?,
                () = keep_alive.wait_tick() => keep_alive.ping(connection)?,
            }
        }
    }

    /// Validates a vote or a leadership transfer, and returns a future that passes it to Raft.
    fn dispatch(
        &self,
        peer: NodeId,
        local: &LocalRaftState,
        frame: Frame,
    ) -> io::Result<BoxFuture<'_, Response>> {
        let raft = self.raft()?;
        Ok(match frame.kind {
            kind @ (FrameKind::Vote | FrameKind::PreVote) => {
                let (number, request) = wire::read_vote(&frame.body, local.vote)?;
                local.check_vote(peer, &request.vote)?;

                // A node with no vote and no entries may have lost them. It therefore votes only
                // for a candidate with no entry after index 0, as during cluster bootstrap.
                let is_empty =
                    local.vote.leader_id.term == 0 && self.environment.handler.last_index() == 0;
                // No last log id, and the vote is not granted.
                let refusal = VoteResponse::new(local.vote, None, false);
                Box::pin(async move {
                    let candidate_has_log = request.last_log_id.is_some_and(|last| last.index > 0);
                    let answer = if is_empty && candidate_has_log {
                        Ok(refusal)
                    } else if kind == FrameKind::Vote {
                        raft.vote(request).await
                    } else {
                        raft.pre_vote(request).await
                    };
                    answer.map_or_else(Response::failed(number), |response| {
                        Response::Vote(number, response)
                    })
                })
            }
            FrameKind::Transfer => {
                let (number, request) = wire::read_transfer(&frame.body)?;
                local.check_vote(peer, request.from_leader())?;
                Box::pin(async move {
                    let answer = raft.handle_transfer_leader(request).await;
                    answer.map_or_else(Response::failed(number), |response| {
                        Response::Transfer(number, response)
                    })
                })
            }
            kind => return Err(WireError::Kind(kind as u8).into()),
        })
    }
}

/// Encodes `reply`, or a failure if the reply is too long for a frame.
fn put_reply(connection: &mut PeerConnection, number: u64, reply: &Bytes) -> io::Result<()> {
    let put =
        connection.encode_frame(|out| wire::put_numbered(FrameKind::AskAnswer, number, reply, out));
    if let Err(error) = put {
        connection.encode_frame(|out| wire::put_failure(number, &error.to_string(), out))?;
    }
    Ok(())
}

/// The response to a call. The first field is the call's number.
enum Response {
    Vote(u64, VoteResponse<TypeConfig>),
    Transfer(u64, TransferLeaderResponse<TypeConfig>),
    Reply(u64, Bytes),
    Failure(u64, String),
}

impl Response {
    fn failed<E: core::fmt::Display>(number: u64) -> impl FnOnce(E) -> Self {
        move |error| Self::Failure(number, error.to_string())
    }

    fn put(&self, connection: &mut PeerConnection) -> io::Result<()> {
        Ok(match self {
            Self::Vote(number, answer) => {
                connection.encode_frame(|out| wire::put_vote_response(*number, answer, out))
            }
            Self::Transfer(number, answer) => {
                connection.encode_frame(|out| wire::put_transfer_response(*number, answer, out))
            }
            Self::Reply(number, reply) => return put_reply(connection, *number, reply),
            Self::Failure(number, reason) => {
                connection.encode_frame(|out| wire::put_failure(*number, reason, out))
            }
        }?)
    }
}
