//! The [`EffectsRecord`]s that the leader has evaluated but not yet applied.
//!
//! A record is *valid* if every node will accept it: it follows the last valid record, and no entry
//! has a timestamp after its `valid_until`. Only valid records get early replies, and the leader
//! must keep them valid.
//!
//! This module reads no clock. A `u64` time is in nanoseconds since boot, and an `i64` time is in
//! milliseconds of cluster time.

use std::collections::VecDeque;

use tollkeeper_engine::store::NEVER;
use tollkeeper_engine::store::effects::EffectsRecord;

/// Replies are early only while the backlog is smaller than this.
const BYTES_MAX: usize = 1 << 20;

/// The bytes counted for each request besides its effects, so that reads also fill the backlog.
const REQUEST_BYTES: usize = 16;

/// The approximate maximum size of a merged record. Workers wait for the store's lock while a
/// record is applied.
const MERGED_RECORD_BYTES_MAX: usize = 16 << 10;

/// The merged effects of consecutive requests that workers evaluated. It carries no reply.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BufferedRecord {
    previous_serial: u64,
    serial: u64,
    valid_until: i64,
    effects: Vec<u8>,
}

impl BufferedRecord {
    pub(crate) fn record(&self) -> EffectsRecord<'_> {
        let Self { previous_serial, serial, valid_until, ref effects } = *self;
        EffectsRecord { previous_serial, serial, valid_until, effects, reply: &[] }
    }
}

/// The metadata of a valid record, kept until the record is applied.
struct UnappliedRecord {
    serial: u64,
    valid_until: i64,
    /// When the record's first request was evaluated.
    began_at: u64,
    bytes: usize,
    /// How many of the record's requests got an early reply.
    replies: u64,
}

/// The unapplied records of one term.
pub(super) struct Backlog {
    /// Workers' records that the batcher has not yet taken.
    buffered: Vec<BufferedRecord>,
    /// When the first record in `buffered` was added.
    buffered_since: u64,
    unapplied: VecDeque<UnappliedRecord>,
    bytes: usize,
    last_valid: u64,
    last_applied: u64,
    /// The latest entry timestamp.
    stamped_at: i64,
}

impl Backlog {
    /// Creates a backlog for a store whose last applied record has the serial number `applied`.
    pub(super) fn new(applied: u64) -> Self {
        Self {
            buffered: Vec::new(),
            buffered_since: 0,
            unapplied: VecDeque::new(),
            bytes: 0,
            last_valid: applied,
            last_applied: applied,
            stamped_at: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unapplied.is_empty()
    }

    /// Returns the serial number of the last record that this node has applied.
    pub(super) fn last_applied(&self) -> u64 {
        self.last_applied
    }

    /// Returns how many early replies a failover would lose.
    pub(super) fn replies(&self) -> u64 {
        self.unapplied.iter().map(|record| record.replies).sum()
    }

    /// Returns whether a reply at `now` keeps the possible loss within `span_nanos` and
    /// `BYTES_MAX`.
    pub(super) fn is_within(&self, span_nanos: u64, now: u64) -> bool {
        let is_young = |oldest: &UnappliedRecord| now < oldest.began_at + span_nanos;
        self.bytes < BYTES_MAX && self.unapplied.front().is_none_or(is_young)
    }

    pub(super) fn buffered_since(&self) -> Option<u64> {
        (!self.buffered.is_empty()).then_some(self.buffered_since)
    }

    pub(super) fn drain_buffered(&mut self) -> Vec<BufferedRecord> {
        core::mem::take(&mut self.buffered)
    }

    /// Buffers a worker's record, merging it into the previous one if possible. Returns false if
    /// the record is not valid, in which case its effects will never be applied.
    pub(super) fn buffer(&mut self, record: &EffectsRecord<'_>, now: u64) -> bool {
        let EffectsRecord { previous_serial, serial, valid_until, effects, .. } = *record;
        if !self.is_valid(record) {
            self.push_invalid(record, now);
            return false;
        }

        let bytes = REQUEST_BYTES + effects.len();
        match (self.buffered.last_mut(), self.unapplied.back_mut()) {
            (Some(shared), Some(last))
                if shared.serial == previous_serial
                    && last.bytes + bytes <= MERGED_RECORD_BYTES_MAX =>
            {
                shared.serial = serial;
                shared.valid_until = shared.valid_until.min(valid_until);
                shared.effects.extend_from_slice(effects);
                last.serial = serial;
                last.valid_until = shared.valid_until;
                last.bytes += bytes;
                self.bytes += bytes;
                self.last_valid = serial;
            }
            _ => {
                self.push(record, now);
                self.track(record, now);
            }
        }
        true
    }

    /// Buffers a placeholder for `record` that all nodes will refuse. The refusal makes the
    /// evaluator discard the record's pending effects.
    pub(super) fn push_invalid(&mut self, record: &EffectsRecord<'_>, now: u64) {
        self.push(&EffectsRecord { valid_until: i64::MIN, effects: &[], ..*record }, now);
    }

    fn push(&mut self, record: &EffectsRecord<'_>, now: u64) {
        if self.buffered.is_empty() {
            self.buffered_since = now;
        }
        let EffectsRecord { previous_serial, serial, valid_until, effects, .. } = *record;
        self.buffered.push(BufferedRecord {
            previous_serial,
            serial,
            valid_until,
            effects: effects.to_vec(),
        });
    }

    /// Counts an early reply to the most recently buffered request.
    pub(super) fn count_reply(&mut self) {
        if let Some(last) = self.unapplied.back_mut() {
            last.replies += 1;
        }
    }

    /// Tracks a record that is proposed separately, because later records depend on it.
    pub(super) fn track(&mut self, record: &EffectsRecord<'_>, now: u64) {
        if self.is_valid(record) {
            let EffectsRecord { serial, valid_until, effects, reply, .. } = *record;
            let bytes = REQUEST_BYTES + effects.len() + reply.len();
            self.unapplied.push_back(UnappliedRecord {
                serial,
                valid_until,
                began_at: now,
                bytes,
                replies: 0,
            });
            self.bytes += bytes;
            self.last_valid = serial;
        }
    }

    /// Returns whether apply will accept `record`.
    fn is_valid(&self, record: &EffectsRecord<'_>) -> bool {
        record.previous_serial == self.last_valid && record.valid_until >= self.stamped_at
    }

    /// Returns and records the next entry's timestamp: `now`, or an earlier time that keeps all
    /// records valid.
    pub(super) fn next_timestamp(&mut self, now: i64) -> i64 {
        let valid_until = self.unapplied.iter().map(|record| record.valid_until).min();
        let millis = now.min(valid_until.unwrap_or(NEVER));
        self.stamped_at = self.stamped_at.max(millis);
        millis
    }

    /// Removes applied records, given the serial numbers that the store last applied and refused.
    /// Returns false if the store refused a valid record, so that all remaining records are lost.
    pub(super) fn record_applied(&mut self, applied: u64, refused: u64) -> bool {
        while let Some(record) = self.unapplied.pop_front_if(|record| record.serial <= applied) {
            self.bytes -= record.bytes;
        }
        self.last_applied = applied;
        self.last_valid = self.last_valid.max(applied);
        self.unapplied.front().is_none_or(|next| next.serial > refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(
        previous_serial: u64,
        serial: u64,
        valid_until: i64,
        effects: &[u8],
    ) -> EffectsRecord<'_> {
        EffectsRecord { previous_serial, serial, valid_until, effects, reply: &[] }
    }

    #[test]
    fn requests_share_a_record_that_holds_the_stamps_back() {
        let mut backlog = Backlog::new(7);
        assert!(backlog.buffer(&record(7, 8, 50, b"a"), 1000));
        assert!(backlog.buffer(&record(8, 9, NEVER, b"b"), 1090));
        assert_eq!(backlog.drain_buffered()[0].record(), record(7, 9, 50, b"ab"));
        assert_eq!([1099, 1100].map(|now| backlog.is_within(100, now)), [true, false]);
        assert_eq!([40, 900].map(|now| backlog.next_timestamp(now)), [40, 50]);

        assert!(backlog.record_applied(9, 0) && backlog.is_within(100, 5000));
        assert_eq!(backlog.next_timestamp(900), 900);
    }

    /// A worker is paused during an evaluation, and meanwhile its key expires.
    #[test]
    fn a_record_that_a_stamp_has_overtaken_is_given_up_with_all_behind_it() {
        let mut backlog = Backlog::new(7);
        assert!(backlog.buffer(&record(7, 8, NEVER, b"a"), 0));
        backlog.next_timestamp(51);
        assert!(!backlog.buffer(&record(8, 9, 50, b"b"), 0));
        assert!(!backlog.buffer(&record(9, 10, NEVER, b"c"), 0));
        let effects: Vec<_> =
            backlog.drain_buffered().into_iter().flat_map(|buffered| buffered.effects).collect();
        assert_eq!(effects, b"a");

        assert!(backlog.record_applied(8, 9));
        assert!(backlog.buffer(&record(8, 11, NEVER, b"d"), 0));
        assert!(backlog.record_applied(8, 10));
        assert!(!backlog.record_applied(8, 11));
    }

    #[test]
    fn its_bytes_have_a_maximum() {
        let mut backlog = Backlog::new(0);
        let fitting = (0..).take_while(|after| {
            backlog.buffer(&record(*after, after + 1, NEVER, &[0; 1008]), 0)
                && backlog.is_within(1, 0)
        });
        assert_eq!(fitting.count(), 1023);
        assert_eq!(backlog.drain_buffered().len(), 64);
    }
}
