//! Renumbers a node's [arrears](super::deferred_writes) when a new [edition](crate::numbering) begins. A
//! node that was cut off or stopped may have missed any number of policies.
//!
//! For example, a node owes 5 units on limit number 7. Meanwhile that limit is removed, and a new
//! one gets its number. The 5 units must not be billed to the new limit.

use crate::batch::{CommandBatch, Operands};
use crate::billing::totals::{Gap, GapCause, GapScope, TotalsEvent};
use crate::billing::totals_store::Totals;
use crate::charge::LimitId;
use crate::command::Command;
use crate::numbering::{LimitIdEpoch, LimitNumbering};

use super::LocalFallback;

impl LocalFallback {
    /// Brings all arrears up to the policy in force. Call it before arrears are added or taken.
    pub fn sync_numbering(&mut self, numbering: &LimitNumbering) {
        if numbering.epoch == self.numbering.epoch {
            return;
        }

        self.corrections.renumber(numbering, self.epoch);
        self.in_doubt.renumber(numbering, self.epoch);
        self.pending_events.renumber(numbering, self.epoch);
        self.numbering = numbering.clone();
        self.epoch = self.epoch.max(numbering.epoch);
    }

    /// The numbering that new arrears must have.
    pub fn numbering(&self) -> &LimitNumbering {
        &self.numbering
    }

    /// Adds the edition to a group of arrears that is to be stored. It is written as the `owner` of
    /// a [`Command::OpenSession`]. That cannot be mistaken, because no correction opens a session.
    pub fn push_epoch(&self, batch: &mut CommandBatch) {
        if self.epoch != LimitIdEpoch::default() {
            batch.push(Command::OpenSession { owner: self.epoch.0.into() }, Operands::default());
        }
    }

    /// Queues encoded notes of an edition for the log.
    pub(super) fn enqueue_events_from_epoch(&mut self, mut events: &[u8], epoch: LimitIdEpoch) {
        while let Some(mut event) = TotalsEvent::decode(&mut events) {
            if let TotalsEvent::Mark(limit, _) | TotalsEvent::Gap(GapScope { limit, .. }, _) =
                &mut event
            {
                *limit = self.numbering.current_id(*limit, epoch);
            }
            self.pending_events.enqueue(event);
        }
    }

    /// A limit may have been removed and then added again under another number, so that its arrears
    /// no longer find it. Each limit to which that may have happened gets a [`Gap`] for the time of
    /// those arrears.
    pub(super) fn record_gaps_for_readded_limits(&mut self, totals: &Totals) {
        // Renumbering has put the arrears of all removed limits under `INLINE`.
        let Some(span) = self.pending_events.deferred_spans.remove(&LimitId::INLINE) else {
            return;
        };
        let head = totals.lock_head();
        for limit in self.numbering.reused(LimitIdEpoch::default()) {
            let series = totals.series_of(limit).and_then(|id| head.series.get(&id));
            let mut gaps = series.iter().flat_map(|series| series.record.gaps.all());
            if gaps.any(|gap| gap.cause == GapCause::NotKept) {
                let gap = Gap { cause: GapCause::InDoubt, span };
                self.pending_events.enqueue(TotalsEvent::Gap(GapScope::all(limit), gap));
            }
        }
    }
}

/// The edition that [`LocalFallback::push_epoch`] has added to a group.
pub(super) fn stored_epoch(batch: &CommandBatch) -> LimitIdEpoch {
    match batch.commands.last() {
        Some(&Command::OpenSession { owner }) => LimitIdEpoch(owner.try_into().unwrap_or_default()),
        _ => LimitIdEpoch::default(),
    }
}
