//! What the service and the cluster tell each other about *early replies*: those that a leader
//! sends before the log has committed their effects.

use std::pin::Pin;

/// Resolves to the fate of a ticket.
pub type Confirming<'a> = Pin<Box<dyn Future<Output = Fate> + Send + 'a>>;

/// A node of a cluster that replies early while it leads.
pub trait EarlyStore: Send + Sync {
    /// Evaluates the first [`Unit`](crate::request::Unit)s of a request, and appends their answer.
    /// `None`: the request has no effect, and must go through the log. What was appended then means
    /// nothing.
    fn evaluate(
        &self,
        units: &[u8],
        bytes_max: &dyn Fn() -> u64,
        answer: &mut Vec<u8>,
    ) -> Option<Due>;

    /// What has become of a ticket. `None`: its effects are on their way.
    fn fate(&self, ticket: Ticket) -> Option<Fate>;

    /// Waits for the fate of a ticket. A node that is cut off learns it only when it is back.
    fn confirm(&self, ticket: Ticket) -> Confirming<'_>;
}

/// Names the effects of one request that a leader has evaluated, and with them all earlier ones of
/// its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The leader's term.
    pub term: u64,
    /// The serial number of its [record](tollkeeper_engine::store::effects::Record).
    pub serial: u64,
}

/// When the answer to a request may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// At once.
    Now(Ticket),
    /// Once its effects are committed, because the bound on the loss has run out meanwhile.
    AfterCommit(Ticket),
}

/// What has become of the effects that a [`Ticket`] names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// This node has applied them.
    Committed,
    /// They are lost, or this node cannot know.
    MaybeLost,
}
