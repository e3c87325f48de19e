//! Tracks when a share holder may have admitted units that it has not flushed. If the holder is
//! written off, these spans become gaps.
//!
//! The spans cannot be computed at the write-off, because calendar time may have been stepped,
//! paused or repaired since the last flush. Each log entry therefore records its own calendar time
//! for every holder that could decide on the basis of that entry.

use alloc::vec::Vec;

use crate::time::{Nanos, Now, Timestamp};

use super::gap::Span;
use super::to_epoch_secs;

/// The number of spans above which the oldest two are merged.
pub(super) const SPANS_MAX: usize = 64;

/// The periods in which one share holder may have admitted unflushed units.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnflushedSpans {
    /// When the holder's last flush was applied.
    pub(super) flushed_at: Timestamp,
    /// Each span with the cluster time at which it began, oldest first.
    pub(super) spans: Vec<(Timestamp, Span)>,
}

impl UnflushedSpans {
    pub fn spans(&self) -> impl Iterator<Item = Span> {
        self.spans.iter().map(|(_, span)| *span)
    }

    /// Records that the holder may admit units from `now` until its lease expires. Idempotent for
    /// the same log entry.
    pub(crate) fn record_entry(&mut self, flushed_at: Timestamp, lease: Nanos, now: Now) {
        self.record_flush(flushed_at, lease);

        let lease_left = flushed_at.after(lease).since(now.time);
        if lease_left == Nanos::ZERO {
            return;
        }

        let from = to_epoch_secs(now.calendar());
        let to = to_epoch_secs(now.calendar().after(lease_left));
        match self.spans.last_mut() {
            Some((_, last)) if last.from == from => last.to = last.to.max(to),
            _ => self.spans.push((now.time, Span { from, to })),
        }

        if self.spans.len() > SPANS_MAX {
            let (_, oldest) = self.spans.remove(0);
            let (_, next) = &mut self.spans[0];
            *next = next.union(oldest);
        }
    }

    /// Drops the spans that a flush covers. A timely flush includes everything that was admitted at
    /// least one lease earlier.
    fn record_flush(&mut self, flushed_at: Timestamp, lease: Nanos) {
        if flushed_at.since(self.flushed_at) >= lease {
            // This flush may have been delayed for long, with more flushes queued behind it.
            for (began_at, _) in &mut self.spans {
                *began_at = flushed_at;
            }
        }
        self.flushed_at = flushed_at;

        let old = self.spans.partition_point(|(began_at, _)| began_at.after(lease) <= flushed_at);
        self.spans.drain(..old.saturating_sub(1));
    }
}
