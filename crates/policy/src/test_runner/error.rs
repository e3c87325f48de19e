//! The reasons why a test step cannot be executed. A failure shows the message as the value found.

use tollkeeper_engine::decision::Refusal;

use crate::runtime::handle::Handle;
use crate::runtime::resolved::ResolveError;

#[derive(Debug, thiserror::Error)]
pub(super) enum StepError<'h> {
    #[error("no decision: {}", error.describe(handle))]
    UnresolvedRequest { error: ResolveError, handle: &'h Handle },
    #[error("{}", error.describe(handle))]
    UnresolvedReport { error: ResolveError, handle: &'h Handle },
    #[error("no decision: {0}")]
    RefusedRequest(Refusal),
    #[error("{0}")]
    RefusedAmendment(Refusal),
    #[error("no decision")]
    Undecided,
    #[error("the request has no counter in that limit")]
    NoCounter,
    #[error("no reservation named {0}")]
    UnknownReservation(String),
    #[error("{0} has ended")]
    EndedReservation(String),
}
