//! A connection's side of [early replies](tollkeeper_redis::early).
//!
//! An early reply is sent to a Redis client before the cluster's log has committed its command. It
//! comes with a [`CommitTicket`], by which the connection can later ask for the command's [`CommitStatus`].

use std::future::poll_fn;
use std::time::Duration;

use tokio::time::timeout;
use tollkeeper_redis::early::{CommitStatus, CommitTicket, EarlyStore};

use crate::Core;

use super::relay::RelayPoller;

/// Stands for all early replies that a connection has had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnconfirmedReplies(Option<CommitTicket>);

impl UnconfirmedReplies {
    /// Notes another early reply. Its ticket also stands for all earlier ones of the same Raft
    /// term, and replaces them. But a ticket of term 5 says nothing about term 4, so one of term 4
    /// stays unless it is known to be committed.
    pub(super) fn add(&mut self, ticket: CommitTicket, store: &dyn EarlyStore) {
        let is_covered = |last: CommitTicket| {
            last.term == ticket.term || store.commit_status(last) == Some(CommitStatus::Committed)
        };
        if self.0.is_none_or(is_covered) {
            self.0 = Some(ticket);
        }
    }

    /// Waits for the fate of these replies. `None`: it was not known `within` this time.
    pub async fn confirm(self, core: &Core, within: Duration) -> Option<CommitStatus> {
        match core.early_store().zip(self.0) {
            Some((store, ticket)) => confirm(store, ticket, within).await,
            None => Some(CommitStatus::Committed),
        }
    }
}

pub(super) async fn confirm(
    store: &dyn EarlyStore,
    ticket: CommitTicket,
    within: Duration,
) -> Option<CommitStatus> {
    let mut confirming = store.confirm(ticket);
    let mut relay_poller = RelayPoller::default();
    timeout(within, poll_fn(|context| relay_poller.poll(&mut confirming, context))).await.ok()
}
