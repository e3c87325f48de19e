//! The interface between the service and the cluster for *early replies*: with
//! `--redis-reply early`, the leader replies to store commands before their effects are committed.

use std::pin::Pin;

pub type ConfirmFuture<'a> = Pin<Box<dyn Future<Output = CommitStatus> + Send + 'a>>;

/// A cluster node that, while it leads, evaluates requests on the calling thread and replicates the
/// effects afterwards.
pub trait EarlyReplyStore: Send + Sync {
    /// Evaluates a prefix of the encoded `units`, and appends the response to `response`. Each unit
    /// is one command or transaction (`AtomicUnit`).
    ///
    /// `bytes_max` returns the memory that Redis keys may use. It is a closure so that the value is
    /// computed only when needed, such as when the store grows.
    ///
    /// Returns `None` if the request had no effect and must go through the log instead. The caller
    /// must then discard whatever was appended.
    fn evaluate(
        &self,
        units: &[u8],
        bytes_max: &dyn Fn() -> u64,
        response: &mut Vec<u8>,
    ) -> Option<ReplyTiming>;

    /// Returns `None` while the outcome is pending.
    fn commit_status(&self, ticket: CommitTicket) -> Option<CommitStatus>;

    /// Waits until the outcome of `ticket` is known. On a partitioned node, this lasts until the
    /// partition heals.
    fn confirm(&self, ticket: CommitTicket) -> ConfirmFuture<'_>;
}

/// A reference to the effects of one evaluated request, and to all earlier effects of the same
/// term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitTicket {
    pub term: u64,
    /// The serial number of the request's effects record.
    pub serial: u64,
}

/// When a reply may be sent to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyTiming {
    Now(CommitTicket),
    /// The reply must wait for the commit, because the bound on possible loss was reached during
    /// the evaluation. `tollkeeper_cluster` bounds the age and the bytes of unapplied effects, and
    /// the age of the last quorum acknowledgement.
    AfterCommit(CommitTicket),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitStatus {
    /// This node has applied the effects.
    Committed,
    /// The effects are lost, or this node cannot tell.
    InDoubt,
}
