//! Notices that most requests of Redis clients come through followers, and so get no early reply.
//! Each node sees that in the log. Pure.
//!
//! It looks at the present span of 10 s and the one before. If 1,500 of their 2,000 requests were
//! forwarded, it reports 75 %. A parameter `raw` is the present [raw time](crate::Clocks::raw).

use tollkeeper_engine::time::SECOND;

/// Requests are counted in spans of this length.
const SPAN_NANOS: u64 = 10 * SECOND;

/// Fewer requests are those of an operator, or of a failover.
const REQUESTS_MIN: u64 = 1000;

#[derive(Clone, Copy, Default)]
struct Counts {
    all: u64,
    forwarded: u64,
}

#[derive(Default)]
pub(super) struct ForwardedRatio {
    /// The number of the present span.
    span: u64,
    current: Counts,
    previous: Counts,
    /// The store's last serial number. Each request takes one.
    serial: Option<u64>,
}

impl ForwardedRatio {
    /// Counts an entry that has brought the store to `serial`, with so many requests of followers.
    pub(super) fn record(&mut self, serial: u64, forwarded: u64, raw: u64) {
        self.advance(raw);
        if let Some(before) = self.serial.replace(serial) {
            let all = serial.saturating_sub(before);
            self.current.all += all;
            self.current.forwarded += forwarded.min(all);
        }
    }

    /// The percentage that has lately come through followers, if that is most.
    pub(super) fn majority_percent(&mut self, raw: u64) -> Option<u64> {
        self.advance(raw);
        let all = self.previous.all + self.current.all;
        let forwarded = self.previous.forwarded + self.current.forwarded;
        (all >= REQUESTS_MIN && 2 * forwarded > all).then(|| 100 * forwarded / all)
    }

    fn advance(&mut self, raw: u64) {
        let span = raw / SPAN_NANOS;
        if span > self.span {
            let ended = core::mem::take(&mut self.current);
            self.previous = if span == self.span + 1 { ended } else { Counts::default() };
            self.span = span;
        }
    }
}
