//! One watcher's queue, and the rate limit that keeps the watcher from slowing checks down.
//!
//! A worker takes a credit before it builds a line, and counts the line as dropped if there is
//! none. Only the reader adds credits, so a watcher that stops reading soon costs almost nothing.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::line::TailLine;
use super::query::Selection;

const POLLS_PER_SECOND: u32 = 20;

/// How often a subscription must be polled to get the full rate.
pub const POLL_INTERVAL: Duration = Duration::from_millis(1000 / POLLS_PER_SECOND as u64);

/// The rate of lines per second, and also their burst.
const LINES_MAX: u32 = 1000;

/// The rate of [`TailEvent::FollowUp`] per second. It is higher, because no filter reduces it.
const FOLLOW_UP_RATE: u32 = 20_000;
const FOLLOW_UP_BURST: u32 = 4000;

pub(super) const QUEUED_MAX: usize = (LINES_MAX + FOLLOW_UP_BURST) as usize;

/// An element of a watcher's stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TailEvent {
    /// The first event of a stream.
    Start(TailStart),
    Request(Box<TailLine>),
    /// A request about a permit or a reservation that does not pass the filters. The watcher should
    /// show it if the permit or reservation was shown, which another node may have done.
    FollowUp(Box<TailLine>),
    Dropped(DroppedLines),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TailStart {
    /// The id of the cluster or standalone node.
    pub instance: String,
    /// `None` on a standalone node.
    pub node: Option<u64>,
    /// The names in the query that the policy does not have.
    pub warnings: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DroppedLines {
    pub dropped: u64,
    /// If false, `dropped` includes requests that might not have passed the filters.
    pub exact: bool,
}

/// The workers' end of a subscription. Relaxed ordering is enough for the numbers, because the
/// queue publishes the lines.
pub(crate) struct Watcher {
    pub(crate) selection: Selection,
    events: mpsc::Sender<TailEvent>,
    line_credits: AtomicU32,
    follow_up_credits: AtomicU32,
    dropped: AtomicU64,
    unfiltered: AtomicU64,
}

impl Watcher {
    pub(super) fn new(selection: Selection, events: mpsc::Sender<TailEvent>) -> Self {
        Self {
            selection,
            events,
            line_credits: LINES_MAX.into(),
            follow_up_credits: FOLLOW_UP_BURST.into(),
            dropped: 0.into(),
            unfiltered: 0.into(),
        }
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.line_credits.load(Ordering::Relaxed) > 0
    }

    /// Adds the credits for one [`POLL_INTERVAL`].
    pub(super) fn refill(&self) {
        for (credits, rate, burst) in [
            (&self.line_credits, LINES_MAX, LINES_MAX),
            (&self.follow_up_credits, FOLLOW_UP_RATE, FOLLOW_UP_BURST),
        ] {
            let add = |credits: u32| Some(burst.min(credits + rate / POLLS_PER_SECOND));
            let _ = credits.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        }
    }

    /// Returns the lines that were dropped since the last call, if any.
    pub(super) fn drain_dropped(&self) -> Option<DroppedLines> {
        let unfiltered = self.unfiltered.swap(0, Ordering::Relaxed);
        let dropped = self.dropped.swap(0, Ordering::Relaxed) + unfiltered;
        let exact = unfiltered == 0 || !self.selection.has_filter();
        (dropped > 0).then_some(DroppedLines { dropped, exact })
    }

    fn try_send(&self, credits: &AtomicU32, event: impl FnOnce() -> TailEvent) -> bool {
        try_take(credits) && self.events.try_send(event()).is_ok()
    }
}

fn try_take(credits: &AtomicU32) -> bool {
    let take = |credits: u32| credits.checked_sub(1);
    credits.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
}

/// Sends the lines of one batch to a watcher. Publishes the dropped counts when it is dropped, so
/// that workers do not contend for them on every request.
pub(crate) struct LineSender<'a> {
    pub(crate) watcher: &'a Watcher,
    dropped: u64,
    unfiltered: u64,
}

impl<'a> LineSender<'a> {
    pub(super) fn new(watcher: &'a Watcher) -> Self {
        Self { watcher, dropped: 0, unfiltered: 0 }
    }

    /// Sends the line of a request that has passed the filters.
    pub(crate) fn send(&mut self, line: impl FnOnce() -> TailLine) {
        let event = || TailEvent::Request(Box::new(line()));
        self.dropped += u64::from(!self.watcher.try_send(&self.watcher.line_credits, event));
    }

    pub(crate) fn send_follow_up(&mut self, line: impl FnOnce() -> TailLine) {
        let event = || TailEvent::FollowUp(Box::new(line()));
        self.skip(usize::from(!self.watcher.try_send(&self.watcher.follow_up_credits, event)));
    }

    /// Drops lines without applying the filters.
    pub(crate) fn skip(&mut self, lines: usize) {
        self.unfiltered += lines as u64;
    }
}

impl Drop for LineSender<'_> {
    fn drop(&mut self) {
        let Watcher { dropped, unfiltered, .. } = self.watcher;
        for (total, count) in [(dropped, self.dropped), (unfiltered, self.unfiltered)] {
            if count > 0 {
                total.fetch_add(count, Ordering::Relaxed);
            }
        }
    }
}
