//! What the service and the cluster tell each other about *early replies*: those that a leader
//! sends before the log has committed their effects.

use std::pin::Pin;

/// Resolves to the fate of a ticket.
pub type ConfirmFuture<'a> = Pin<Box<dyn Future<Output = CommitStatus> + Send + 'a>>;

/// A node of a cluster that replies early while it leads.
pub trait EarlyStore: Send + Sync {
    /// Evaluates the first [`AtomicUnit`](crate::request::AtomicUnit)s of a request, and appends their answer.
    /// `None`: the request has no effect, and must go through the log. What was appended then means
    /// nothing.
    fn evaluate(
        &self,
        units: &[u8],
        bytes_max: &dyn Fn() -> u64,
        answer: &mut Vec<u8>,
    ) -> Option<ReplyTiming>;

    /// What has become of a ticket. `None`: its effects are on their way.
    fn commit_status(&self, ticket: CommitTicket) -> Option<CommitStatus>;

    /// Waits for the fate of a ticket. A node that is cut off learns it only when it is back.
    fn confirm(&self, ticket: CommitTicket) -> ConfirmFuture<'_>;
}

/// Names the effects of one request that a leader has evaluated, and with them all earlier ones of
/// its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitTicket {
    /// The leader's term.
    pub term: u64,
    /// The serial number of its [record](tollkeeper_engine::store::effects::Record).
    pub serial: u64,
}

/// When the answer to a request may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyTiming {
    /// At once.
    Now(CommitTicket),
    /// Once its effects are committed, because the bound on the loss has run out meanwhile.
    AfterCommit(CommitTicket),
}

/// What has become of the effects that a [`CommitTicket`] names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitStatus {
    /// This node has applied them.
    Committed,
    /// They are lost, or this node cannot know.
    InDoubt,
}
