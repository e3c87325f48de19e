//! Queues webhook events and schedules their delivery.
//!
//! In a single FIFO queue, one event that the receiver rejects or hangs on would delay all the
//! others. The outbox follows these rules instead:
//!
//! | Rule | Effect |
//! | --- | --- |
//! | One attempt runs at a time, not counting slow attempts | A fast receiver gets events in order, and a hung attempt delays the next by only `SLOW_NANOS` |
//! | Each event has its own backoff, and events with fewer failures go first | Rejected events do not delay others |
//! | The oldest event goes first, but in a backlog the newest | A flood does not delay later events |
//! | A full outbox evicts the event with the most failures | Rejected events do not crowd out others |
//!
//! This module does no I/O. Times are passed in, as monotonic nanoseconds.

use std::collections::VecDeque;
use std::sync::Arc;

use tollkeeper_engine::time::{SECOND, UtcTime};

pub(super) const EVENTS_MAX: usize = 4096;

/// The maximum number of concurrent attempts. This is more than can become slow before the first
/// one times out.
pub(crate) const ATTEMPTS_MAX: usize = 56;

/// The maximum number of concurrent attempts that are retries.
const RETRIES_MAX: usize = 4;

/// Once an attempt has run for this long, the next may start alongside it. This is also the pause
/// between a failed retry and the next retry.
pub(super) const SLOW_NANOS: u64 = SECOND / 10;

/// A queue whose oldest message is overdue by more than this is served newest first.
const BACKLOG_NANOS: u64 = SECOND / 4;

/// The delay before an attempt, indexed by the number of earlier failures. The last delay repeats.
const BACKOFF_SECS: [u64; 8] = [0, 1, 2, 4, 8, 16, 32, 60];

#[derive(Clone, Debug)]
pub(super) struct Message {
    pub(super) id: u128,
    pub(super) created_at: UtcTime,
    pub(super) body: Arc<str>,
}

struct QueuedMessage {
    due_at: u64,
    message: Message,
}

struct Attempt {
    id: u64,
    message: Message,
    failures: usize,
    started_at: u64,
}

#[derive(Default)]
pub(super) struct Outbox {
    /// Indexed by the number of failures. Each queue is sorted by due time.
    queues: [VecDeque<QueuedMessage>; BACKOFF_SECS.len()],
    attempts: Vec<Attempt>,
    last_attempt_id: u64,
    /// The earliest time for the next retry.
    retry_at: u64,
}

impl Outbox {
    pub(super) fn len(&self) -> usize {
        self.attempts.len() + self.queues.iter().map(VecDeque::len).sum::<usize>()
    }

    /// Returns how many messages to accept from a source that can hold them, as the service does
    /// for low balances. That many evict nothing, and fill at most half of the outbox with untried
    /// messages.
    pub(super) fn spare_capacity(&self) -> usize {
        let untried = self.queues[0].len();
        (EVENTS_MAX / 2).saturating_sub(untried).min(EVENTS_MAX.saturating_sub(self.len()))
    }

    /// Returns all messages, including those in flight.
    pub(super) fn messages(&self) -> impl Iterator<Item = &Message> {
        let queues = self.queues.iter().rev().flatten().map(|queued| &queued.message);
        self.attempts.iter().map(|attempt| &attempt.message).chain(queues)
    }

    pub(super) fn is_sending(&self) -> bool {
        !self.attempts.is_empty()
    }

    pub(super) fn has_failures(&self) -> bool {
        self.queues[1..].iter().any(|queue| !queue.is_empty()) || self.retries() > 0
    }

    fn retries(&self) -> usize {
        self.attempts.iter().filter(|attempt| attempt.failures > 0).count()
    }

    /// Adds a message. If the outbox is full, evicts and returns the message that has failed most
    /// often.
    pub(super) fn enqueue(&mut self, message: Message, now: u64) -> Option<Message> {
        self.queues[0].push_back(QueuedMessage { due_at: now, message });
        if self.len() <= EVENTS_MAX {
            return None;
        }
        self.queues.iter_mut().rev().find_map(VecDeque::pop_front).map(|queued| queued.message)
    }

    /// Starts an attempt if one is due, and returns its id and message. The caller must pass the id
    /// to `finish_attempt`.
    pub(super) fn begin_attempt(&mut self, now: u64) -> Option<(u64, Message)> {
        let is_busy = self.attempts.last().is_some_and(|last| now < last.started_at + SLOW_NANOS);
        if is_busy || self.attempts.len() >= ATTEMPTS_MAX {
            return None;
        }

        let may_retry = now >= self.retry_at && self.retries() < RETRIES_MAX;
        let mut queues = self.queues.iter_mut().enumerate();
        let (failures, queue) = queues.find(|(failures, queue)| {
            (*failures == 0 || may_retry)
                && queue.front().is_some_and(|queued| queued.due_at <= now)
        })?;
        let is_backlog = queue.front().is_some_and(|queued| queued.due_at + BACKLOG_NANOS < now);
        let newest = queue.partition_point(|queued| queued.due_at <= now) - 1;
        let QueuedMessage { message, .. } = queue.remove(if is_backlog { newest } else { 0 })?;

        self.last_attempt_id += 1;
        let id = self.last_attempt_id;
        self.attempts.push(Attempt { id, message: message.clone(), failures, started_at: now });
        Some((id, message))
    }

    /// Ends the attempt with the id `attempt_id`. Queues its message for a retry if `should_retry`
    /// returns true, and otherwise removes and returns the message.
    pub(super) fn finish_attempt(
        &mut self,
        attempt_id: u64,
        now: u64,
        should_retry: impl FnOnce(&Message) -> bool,
    ) -> Option<Message> {
        let index = self.attempts.iter().position(|attempt| attempt.id == attempt_id)?;
        let Attempt { message, failures, .. } = self.attempts.remove(index);
        if !should_retry(&message) {
            return Some(message);
        }

        if failures > 0 {
            self.retry_at = now + SLOW_NANOS;
        }
        let failures = (failures + 1).min(BACKOFF_SECS.len() - 1);
        self.queues[failures]
            .push_back(QueuedMessage { due_at: now + BACKOFF_SECS[failures] * SECOND, message });
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = SECOND / 1000;
    const GOOD: u128 = u128::MAX;

    /// An outbox, and a receiver that takes `GOOD` in a millisecond and fails all others.
    #[derive(Default)]
    struct World {
        outbox: Outbox,
        now: u64,
        /// How long the receiver takes to fail.
        failure_nanos: u64,
        /// Whether it fails `GOOD` too.
        is_down: bool,
        /// When each attempt ends, and its number.
        running: Vec<(u64, u64)>,
        /// The millisecond in which each attempt began, and its id.
        sent: Vec<(u64, u128)>,
    }

    impl World {
        fn add(&mut self, id: u128) -> Option<u128> {
            let message = Message { id, created_at: UtcTime::default(), body: "".into() };
            self.outbox.enqueue(message, self.now).map(|evicted| evicted.id)
        }

        /// Runs for this many milliseconds, or until `GOOD` is delivered. Returns whether it was.
        fn run(&mut self, millis: u64) -> bool {
            (0..millis).any(|_| {
                if let Some((attempt_id, Message { id, .. })) = self.outbox.begin_attempt(self.now)
                {
                    let takes = if id == GOOD { MS } else { self.failure_nanos };
                    self.running.push((self.now + takes, attempt_id));
                    self.sent.push((self.now / MS, id));
                }
                self.now += MS;
                assert!(self.running.len() < ATTEMPTS_MAX && self.outbox.len() <= EVENTS_MAX);
                let ended = self.running.extract_if(.., |(ends_at, _)| *ends_at <= self.now);
                let should_retry = |message: &Message| message.id != GOOD || self.is_down;
                ended
                    .filter_map(|(_, attempt_id)| {
                        self.outbox.finish_attempt(attempt_id, self.now, should_retry)
                    })
                    .count()
                    > 0
            })
        }
    }

    /// Regression: all notices shared one pause, which each rejected one doubled.
    #[test]
    fn a_good_event_does_not_wait_for_rejected_slow_or_hanging_ones() {
        for failure_nanos in [MS, 90 * MS, SECOND, 5 * SECOND] {
            for (bad, wait) in [(5, 0), (5, 20_000), (300, 0), (5000, 0), (5000, 7000)] {
                let mut world = World { failure_nanos, ..World::default() };
                let evicted = (0..bad).filter_map(|id| world.add(id)).count();
                assert_eq!(evicted, (bad as usize).saturating_sub(EVENTS_MAX));
                world.run(wait);
                assert_ne!(world.add(GOOD), Some(GOOD));
                assert!(world.run(400), "{bad} that take {failure_nanos} ns, {wait} ms before");
            }
        }
    }

    #[test]
    fn webhook_events_go_in_order_and_each_has_its_own_pauses() {
        let mut world = World { failure_nanos: MS, ..World::default() };
        (0..3).for_each(|id| _ = world.add(id));
        world.run(200_000);
        assert_eq!(world.sent[..3], [(0, 0), (1, 1), (2, 2)]);
        let of_first = world.sent.iter().filter(|(_, id)| *id == 0).map(|(at, _)| at / 1000);
        assert_eq!(of_first.collect::<Vec<_>>(), [0, 1, 3, 7, 15, 31, 63, 123, 183]);
    }

    #[test]
    fn a_full_outbox_of_rejected_events_evicts_and_spares_the_receiver() {
        let mut world = World { failure_nanos: MS, is_down: true, ..World::default() };
        (0..EVENTS_MAX as u128).for_each(|id| _ = world.add(id));
        world.run(10_000);
        assert!(world.sent.len() < EVENTS_MAX + 100);
        let evicted = world.add(GOOD).unwrap();
        assert!(world.sent.iter().filter(|(_, id)| *id == evicted).count() > 1);
        // A notice that fails once does not queue up behind them either.
        world.run(10);
        world.is_down = false;
        assert!(world.run(1200));
    }
}
