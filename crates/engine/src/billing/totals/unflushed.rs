//! When a [shareholder] may have admitted units that the log lacks. If it is written off, these
//! times are [gaps].
//!
//! They cannot be computed afterwards: between the shareholder's last flush and its [write-off],
//! the calendar may skip, stand still or be repaired. So each entry of the log notes its own time
//! for every shareholder that could answer by it.
//!
//! [shareholder]: crate::memory::Shareholder
//! [gaps]: crate::billing::totals::Gap
//! [write-off]: crate::memory

use alloc::vec::Vec;

use crate::time::{Nanos, Now, Timestamp};

use super::gap::Span;
use super::to_epoch_secs;

/// The most spans of one shareholder. Beyond that, the two oldest become one.
pub(super) const SPANS_MAX: usize = 64;

/// The times at which one shareholder may have admitted units that it has not flushed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnflushedSpans {
    pub(super) flushed_at: Timestamp,
    /// In the order of the log, each with the cluster time at which it took over from the one
    /// before.
    pub(super) spans: Vec<(Timestamp, Span)>,
}

impl UnflushedSpans {
    /// The times, by the calendar as it was then.
    pub fn spans(&self) -> impl Iterator<Item = Span> {
        self.spans.iter().map(|(_, span)| *span)
    }

    /// Notes an entry of the log. A second call for the same entry changes nothing.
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

    /// Forgets the spans that a flush covers. A flush that comes in time has all that was admitted
    /// a lease before it.
    fn record_flush(&mut self, flushed_at: Timestamp, lease: Nanos) {
        if flushed_at.since(self.flushed_at) >= lease {
            // This flush may have been on its way for long, with other flushes behind it.
            for (began_at, _) in &mut self.spans {
                *began_at = flushed_at;
            }
        }
        self.flushed_at = flushed_at;

        let old = self.spans.partition_point(|(began_at, _)| began_at.after(lease) <= flushed_at);
        self.spans.drain(..old.saturating_sub(1));
    }
}
