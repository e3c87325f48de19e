//! Waits for a command that clears keys. The store deletes them at once, and frees and counts them
//! in steps, between which other requests go on.

use std::task::Poll;
use std::time::Duration;

use tokio::time::sleep;

use crate::engine::state::State;
use crate::engine::store::{CallOutcome, StoreReply};
use crate::service::Batch;

/// The pause between two steps. Without it, a thread that waits for the store might not get it.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// A command that clears keys. It is the last one of its batch.
#[derive(Clone, Copy)]
pub(super) struct QueuedClear {
    /// The index of its request.
    pub(super) index: usize,
    /// Whether its reply says how many keys it has deleted.
    pub(super) needs_count: bool,
}

impl QueuedClear {
    /// Returns the count, if the reply needs it and the outcome does not have it. Otherwise waits
    /// only for earlier clears, so that one client cannot pile them up.
    pub(super) async fn finish(self, batch: &Batch, state: &State) -> Option<i64> {
        let Ok([CallOutcome { reply: Ok(StoreReply::Clearing(id)), .. }]) =
            batch.called(self.index)
        else {
            return None;
        };
        let awaited = if self.needs_count { *id } else { id.previous() };
        loop {
            if let Poll::Ready(deleted) = state.store().deleted_by(awaited) {
                return deleted.filter(|_| self.needs_count);
            }
            sleep(STEP_PAUSE).await;
            state.free_cleared();
        }
    }
}
