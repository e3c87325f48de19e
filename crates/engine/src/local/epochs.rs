//! Keeps deferred writes from being billed to the wrong limit when a limit id is reused.
//!
//! A partitioned or stopped node may miss any number of policies, so a deferred write can outlive
//! its limit. Writes therefore carry the [epoch](crate::numbering) of their limit ids, and an id
//! that has since been reused is replaced with `LimitId::INLINE`.

use crate::batch::{CommandBatch, Operands};
use crate::billing::totals::{Gap, GapCause, GapScope, TotalsEvent};
use crate::billing::totals_store::Totals;
use crate::charge::LimitId;
use crate::command::Command;
use crate::numbering::{LimitIdEpoch, LimitNumbering};

use super::LocalFallback;

impl LocalFallback {
    /// Renumbers all deferred writes for the active policy. Call it before adding or removing
    /// writes.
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

    /// Returns the numbering that new deferred writes must use.
    pub fn numbering(&self) -> &LimitNumbering {
        &self.numbering
    }

    /// Appends the epoch to a batch that will be stored, as the `owner` of a
    /// [`Command::OpenSession`]. This is unambiguous, because no correction opens a session.
    pub fn push_epoch(&self, batch: &mut CommandBatch) {
        if self.epoch != LimitIdEpoch::default() {
            batch.push(Command::OpenSession { owner: self.epoch.0.into() }, Operands::default());
        }
    }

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

    /// Records a gap on each limit that may have been removed and added again under another id,
    /// which its deferred writes can no longer reach.
    pub(super) fn record_gaps_for_readded_limits(&mut self, totals: &Totals) {
        // Renumbering has moved the writes of all removed limits to `INLINE`.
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

/// Reads the epoch that `push_epoch` appended.
pub(super) fn stored_epoch(batch: &CommandBatch) -> LimitIdEpoch {
    match batch.commands.last() {
        Some(&Command::OpenSession { owner }) => LimitIdEpoch(owner.try_into().unwrap_or_default()),
        _ => LimitIdEpoch::default(),
    }
}
