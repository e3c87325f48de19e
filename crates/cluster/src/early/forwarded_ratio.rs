//! Detects when most Redis requests arrive through followers, and so get no early reply.
//!
//! Every node can measure this from the log. Requests are counted in spans of 10 seconds, and the
//! ratio covers the current span and the previous one. No I/O: `raw` is a reading of the raw
//! monotonic clock.

use tollkeeper_engine::time::SECOND;

const SPAN_NANOS: u64 = 10 * SECOND;

/// Fewer requests than this are probably from an operator or a failover, and are not reported.
const REQUESTS_MIN: u64 = 1000;

#[derive(Clone, Copy, Default)]
struct Counts {
    all: u64,
    forwarded: u64,
}

#[derive(Default)]
pub(super) struct ForwardedRatio {
    /// The index of the current span.
    span: u64,
    current: Counts,
    previous: Counts,
    /// The store's last serial number. Each request consumes one.
    serial: Option<u64>,
}

impl ForwardedRatio {
    /// Counts an entry that advanced the store to `serial`. `forwarded` of its requests came
    /// through followers.
    pub(super) fn record(&mut self, serial: u64, forwarded: u64, raw: u64) {
        self.advance(raw);
        if let Some(before) = self.serial.replace(serial) {
            let all = serial.saturating_sub(before);
            self.current.all += all;
            self.current.forwarded += forwarded.min(all);
        }
    }

    /// Returns the percentage of recent requests that were forwarded, if that is more than half.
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
