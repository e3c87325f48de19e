//! Tracks a connection's [early replies](tollkeeper_redis::early), so that `WAIT` can confirm them.
//!
//! An *early reply* is sent to a Redis client before its command is committed. It comes with a
//! [`CommitTicket`], with which the connection can later query the command's [`CommitStatus`].

use std::future::poll_fn;
use std::time::Duration;

use tokio::time::timeout;
use tollkeeper_redis::early::{CommitStatus, CommitTicket, EarlyReplyStore};

use crate::Core;

use super::relay::RelayPoller;

/// All early replies on one connection, represented by a single ticket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnconfirmedReplies(Option<CommitTicket>);

impl UnconfirmedReplies {
    /// Records another early reply.
    ///
    /// A ticket covers all earlier tickets of its Raft term, and replaces them. It says nothing
    /// about earlier terms, so a ticket from an earlier term is kept unless it is known to be
    /// committed. A ticket that is kept is in doubt, so `confirm` then reports the replies as a
    /// whole as in doubt, and the newer ticket is not needed.
    pub(super) fn add(&mut self, ticket: CommitTicket, store: &dyn EarlyReplyStore) {
        let is_covered = |last: CommitTicket| {
            last.term == ticket.term || store.commit_status(last) == Some(CommitStatus::Committed)
        };
        if self.0.is_none_or(is_covered) {
            self.0 = Some(ticket);
        }
    }

    /// Waits until the writes are committed or lost. Returns `None` on timeout.
    pub async fn confirm(self, core: &Core, timeout: Duration) -> Option<CommitStatus> {
        match core.early_store().zip(self.0) {
            Some((store, ticket)) => confirm(store, ticket, timeout).await,
            None => Some(CommitStatus::Committed),
        }
    }
}

pub(super) async fn confirm(
    store: &dyn EarlyReplyStore,
    ticket: CommitTicket,
    within: Duration,
) -> Option<CommitStatus> {
    let mut confirming = store.confirm(ticket);
    // Unlike a plain `await`, this sends the wakeup through the thread's relay, so that all tasks
    // that one log entry completes share one system call (`relay.rs`).
    let mut relay_poller = RelayPoller::default();
    timeout(within, poll_fn(|context| relay_poller.poll(&mut confirming, context))).await.ok()
}
