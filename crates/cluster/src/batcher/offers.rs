//! The batcher's part in [early replies](crate::early).

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftStateMachine;

use crate::early::{EarlyReplies, Offer, Readings};
use crate::timing::tick::Moment;
use crate::types::{TypeConfig, since_quorum_ack};

use super::Batcher;

impl<SM: RaftStateMachine<TypeConfig>> Batcher<SM> {
    pub(crate) fn with_early_replies(self, early: Option<Arc<EarlyReplies>>) -> Self {
        if early.is_some() {
            // A leader that is deposed must withdraw its offer at once. The task ends with Raft.
            let mut roles = self.raft.server_metrics();
            let proposals = Arc::clone(&self.proposals);
            tokio::spawn(async move {
                while roles.changed().await.is_ok() {
                    proposals.wake.notify_one();
                }
            });
        }
        Self { early, ..self }
    }

    /// Whether there are records that must reach the log as they are, and in their order.
    pub(super) fn has_backlog(&self) -> bool {
        self.early.as_ref().is_some_and(|early| early.has_backlog())
    }

    /// Renews the offer to workers if `can_commit`, and else withdraws it.
    pub(super) fn renew_offer(&mut self, can_commit: impl FnOnce() -> bool) {
        if let Some(early) = self.early.clone() {
            early.offer(can_commit().then(|| self.offer()).flatten());
        }
    }

    fn offer(&mut self) -> Option<Offer> {
        // For one election timeout, another candidate of the same election may still depose this
        // leader. If it replied early meanwhile, one failover could lose the replies of two
        // leaders.
        let contested_nanos = self.proposals.timing().election.as_nanos() as u64;
        if self.clocks.raw() < self.elected.ready_at + contested_nanos {
            return None;
        }

        let leading = self.leading.as_mut().filter(|leading| !leading.is_backdating)?;
        let readings = Readings { since_boot: self.clocks.since_boot(), moment: Moment::now() };
        let confirmed_at = if self.raft.voter_ids().count() == 1 {
            readings.since_boot
        } else {
            let age = since_quorum_ack(&self.raft.as_leader().ok()?)?;
            leading.confirmation.since_boot(readings.moment.checked_sub(age)?, readings)?
        };

        let raw = self.clocks.raw();
        Some(Offer {
            shared: Arc::clone(&leading.evaluation.shared),
            now: self.proposals.applied().now.advanced_to(leading.stamper.now(raw)),
            raw,
            until: confirmed_at + self.proposals.timing().election.as_nanos() as u64,
        })
    }

    /// Queues the records of workers if they are due, or if an entry is made anyway. They go before
    /// the other proposals, so that a backup has all that was answered before it was asked for.
    pub(super) fn queue_gathered(&mut self) {
        let Some(early) = &self.early else { return };
        let Some(leading) = &mut self.leading else { return };
        if early.due_in().is_some_and(|nanos| nanos == 0 || !leading.queue.is_empty()) {
            leading.queue_gathered(&self.proposals);
        }
    }
}
