//! All private counters of a node, within their part of its memory.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::charge::Charge;
use crate::key::Key;
use crate::kinds::Fill;
use crate::time::Now;

use super::counter::Counter;
use super::{LocalTime, Part};

/// How many counters one sweep looks at.
const SWEEP_COUNTERS: usize = 4096;

/// If there is no room, the least used of so many counters are dropped. Every request that waits for a
/// local answer waits for that too, so not all are looked at.
const SAMPLE_COUNTERS: usize = 256;

/// One of so many in that sample is dropped.
const SAMPLE_PER_DROPPED: usize = 8;

/// Names a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CounterId(Key, u8);

impl CounterId {
    const FIRST: Self = Self(Key::from_words([0, 0]), 0);

    pub(super) fn of(charge: &Charge) -> Self {
        Self(charge.key, charge.quota.kind() as u8)
    }
}

pub(super) struct Counters {
    all: BTreeMap<CounterId, Counter>,
    bytes: u64,
    bytes_max: u64,
    /// Where the next sweep or sample begins.
    cursor: CounterId,
    dropped: u64,
}

impl Counters {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { all: BTreeMap::new(), bytes: 0, bytes_max, cursor: CounterId::FIRST, dropped: 0 }
    }

    /// How many there are, and how many were dropped.
    pub(super) fn size(&self) -> (u64, u64) {
        (self.all.len() as u64, self.dropped)
    }

    /// How full the table's counter and the private one are together.
    pub(super) fn read(&mut self, part: &Part, time: LocalTime) -> Fill {
        let Some(counter) = self.all.get_mut(&CounterId::of(&part.charge)) else {
            return part.known.fill;
        };
        counter.uses = counter.uses.saturating_add(1);
        counter.catch_up(part.charge.quota, time);
        counter.read(part, time.now)
    }

    /// See [`Counter::add`]. Returns the new fill.
    pub(super) fn add(
        &mut self,
        part: &Part,
        fills: [Fill; 2],
        time: LocalTime,
        serial: u64,
    ) -> Fill {
        let counter = self.all.entry(CounterId::of(&part.charge)).or_insert_with(|| {
            let counter = Counter::new(part.charge.quota, time, serial);
            self.bytes += counter.bytes();
            counter
        });
        counter.add(fills, time);
        counter.read(part, time.now)
    }

    /// Removes the units of an admission, unless its counter was dropped or reset since.
    pub(super) fn take_back(&mut self, charge: &Charge, at: Now, serial: u64, now: Now) {
        let counter = self.all.get_mut(&CounterId::of(charge));
        if let Some(counter) = counter.filter(|counter| counter.serial <= serial) {
            counter.take_back(charge, at, now);
        }
    }

    pub(super) fn remove(&mut self, id: CounterId) {
        self.bytes -= self.all.remove(&id).map_or(0, |counter| counter.bytes());
    }

    pub(super) fn sweep(&mut self, now: Now) {
        self.visit(SWEEP_COUNTERS, now);
    }

    /// Drops the counters that were used least, until the others fit their memory.
    pub(super) fn free_capacity(&mut self, now: Now) {
        while self.bytes > self.bytes_max {
            let mut sample = self.visit(SAMPLE_COUNTERS, now);
            if self.bytes <= self.bytes_max {
                break;
            }
            sample.sort_unstable();
            for (_, _, id) in &sample[..sample.len().div_ceil(SAMPLE_PER_DROPPED)] {
                self.remove(*id);
                self.dropped += 1;
            }
        }
    }

    /// Looks at the next counters, and frees those that are fresh. Returns the uses, the serial number
    /// and the name of each other one.
    fn visit(&mut self, count: usize, now: Now) -> Vec<(u32, u64, CounterId)> {
        let mut next = self.all.range(self.cursor..).chain(self.all.range(..self.cursor));
        let (fresh, used): (Vec<_>, Vec<_>) =
            next.by_ref().take(count).partition(|(_, counter)| counter.is_fresh(now));
        let cursor = next.next().map_or(CounterId::FIRST, |(id, _)| *id);
        let used = used.iter().map(|(id, counter)| (counter.uses, counter.serial, **id)).collect();
        let fresh: Vec<CounterId> = fresh.iter().map(|(id, _)| **id).collect();
        for id in fresh {
            self.remove(id);
        }
        self.cursor = cursor;
        used
    }
}
