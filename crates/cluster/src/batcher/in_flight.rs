//! Limits the entries that a leader has proposed but not yet applied. No I/O.
//!
//! Each entry has a high fixed cost, so nearby nodes keep only three in flight, or one under heavy
//! load, and entries grow with the load. Between zones, three entries would be proposed in a burst,
//! and a check would then wait most of a round trip for the next. So the leader proposes further
//! entries at even intervals, and their number follows the round-trip time. With 70 ms between the
//! nodes, a busy leader proposes an entry every 9 ms.
//!
//! An operator's change needs an entry of its own. Changes have a separate limit, so a burst of
//! changes does not use up the entries for checks, nor a flood of checks those for changes.
//!
//! Times are nanoseconds on the raw monotonic clock.

use crate::formats::entry::{Action, COMMANDS_PER_ENTRY, ProposedBatch};

/// This many small entries may always be in flight. Two are enough to keep a disk and a local network
/// busy.
const ENTRIES_MIN: usize = 3;

/// Between nearby nodes, the next entry waits while this many commands are in flight. The load is then
/// so high that saving CPU time matters more than overlapping the entries.
const BUSY_COMMANDS_MIN: usize = 256;

/// Nodes are nearby if a round trip takes less than this.
const NEARBY_NANOS_MAX: u64 = 1_000_000;

/// The maximum number of entries in flight, not counting changes.
pub(super) const ENTRIES_MAX: usize = 2 * ENTRIES_PER_ROUND_TRIP as usize;

/// A proposal waits for the next entry for at most this fraction of a round trip.
const ENTRIES_PER_ROUND_TRIP: u64 = 8;

/// The minimum interval between the entries beyond `ENTRIES_MIN`.
const INTERVAL_NANOS_MIN: u64 = 1_000_000;

/// The maximum number of commands in flight. Entries beyond `ENTRIES_MIN` do not raise it.
pub(super) const COMMANDS_MAX: usize = ENTRIES_MIN * COMMANDS_PER_ENTRY;

const CHANGES_MAX: usize = 16;

/// A further change waits while this many bytes of changes are in flight, because checks wait while
/// a large change is applied.
const CHANGE_BYTES_MAX: usize = 64 << 10;

/// What one entry counts against the limits.
#[derive(Clone, Copy, Debug)]
pub(super) enum EntryLoad {
    Change { bytes: usize },
    Other { commands: usize },
}

impl EntryLoad {
    pub(super) fn for_action(action: &Action) -> Self {
        match action {
            Action::Change { change, .. } => Self::Change { bytes: change.len() },
            Action::Batches(batches) => {
                Self::Other { commands: batches.iter().map(ProposedBatch::record_count).sum() }
            }
            _ => Self::Other { commands: 0 },
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct InFlightEntries {
    /// Not counting changes.
    entries: usize,
    commands: usize,
    last_entry_at: u64,
    changes: usize,
    change_bytes: usize,
}

impl InFlightEntries {
    /// Returns the number of entries in flight, not counting changes.
    pub(super) fn entries(&self) -> usize {
        self.entries
    }

    pub(super) fn add(&mut self, load: EntryLoad, raw: u64) {
        match load {
            EntryLoad::Change { bytes } => {
                self.changes += 1;
                self.change_bytes += bytes;
            }
            EntryLoad::Other { commands } => {
                self.entries += 1;
                self.commands += commands;
                self.last_entry_at = raw;
            }
        }
        debug_assert!(self.entries <= ENTRIES_MAX, "too many entries are in flight");
    }

    pub(super) fn remove(&mut self, load: EntryLoad) {
        match load {
            EntryLoad::Change { bytes } => {
                self.changes -= 1;
                self.change_bytes -= bytes;
            }
            EntryLoad::Other { commands } => {
                self.entries -= 1;
                self.commands -= commands;
            }
        }
    }

    pub(super) fn accepts_change(&self) -> bool {
        self.changes < CHANGES_MAX && self.change_bytes < CHANGE_BYTES_MAX
    }

    /// Returns the earliest time for the next entry other than a change, or `None` if an entry in
    /// flight must be applied first. `round_trip` is that to a quorum.
    pub(super) fn next_entry_at(&self, round_trip: u64) -> Option<u64> {
        if round_trip < NEARBY_NANOS_MAX && self.commands >= BUSY_COMMANDS_MIN {
            return None;
        }
        if self.entries < ENTRIES_MIN {
            return Some(0);
        }

        let interval = (round_trip / ENTRIES_PER_ROUND_TRIP).max(INTERVAL_NANOS_MIN);
        // Allow for two round trips, because a commit also waits for the disks.
        let entries_max = ENTRIES_MAX.min((2 * round_trip / interval) as usize);
        (self.entries < entries_max && self.commands + COMMANDS_PER_ENTRY <= COMMANDS_MAX)
            .then(|| self.last_entry_at + interval)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MILLI: u64 = 1_000_000;

    /// Proposes whenever that is allowed, for 100 round trips. Returns the largest number of entries
    /// in flight, and the longest time between two entries.
    fn saturate(round_trip: u64, commands: usize) -> (usize, u64) {
        let load = EntryLoad::Other { commands };
        let mut in_flight = InFlightEntries::default();
        let mut applied_at = VecDeque::new();
        let mut peak = 0;
        let mut longest_pause = 0;
        for raw in (0..100 * round_trip).step_by(round_trip as usize / 200) {
            while applied_at.pop_front_if(|at| *at <= raw).is_some() {
                in_flight.remove(load);
            }
            while in_flight.next_entry_at(round_trip).is_some_and(|at| at <= raw) {
                longest_pause = longest_pause.max(raw - in_flight.last_entry_at);
                in_flight.add(load, raw);
                applied_at.push_back(raw + round_trip + round_trip / 4);
            }
            assert!(in_flight.commands <= COMMANDS_MAX);
            peak = peak.max(in_flight.entries());
        }
        (peak, longest_pause)
    }

    #[test]
    fn nearby_nodes_and_full_entries_keep_three_in_flight() {
        assert_eq!(saturate(MILLI / 5, 1).0, 3);
        assert_eq!(saturate(MILLI, 1).0, 3);
        assert_eq!(saturate(70 * MILLI, COMMANDS_PER_ENTRY).0, 3);
    }

    #[test]
    fn only_nearby_nodes_keep_one_large_entry_in_flight() {
        assert_eq!(saturate(MILLI / 5, BUSY_COMMANDS_MIN).0, 1);
        assert_eq!(saturate(MILLI / 5, BUSY_COMMANDS_MIN / 4).0, 3);
        assert!(saturate(2 * MILLI, BUSY_COMMANDS_MIN).0 >= 3);
    }

    #[test]
    fn between_distant_nodes_a_proposal_waits_an_eighth_of_a_round_trip() {
        for round_trip in [10 * MILLI, 70 * MILLI, 300 * MILLI] {
            let (peak, longest_pause) = saturate(round_trip, 100);
            assert!(peak <= ENTRIES_MAX, "{peak}");
            assert!(longest_pause <= round_trip / 8, "{longest_pause} of {round_trip}");
        }
    }

    #[test]
    fn changes_and_other_entries_have_separate_limits() {
        let mut in_flight = InFlightEntries::default();
        while in_flight.accepts_change() {
            in_flight.add(EntryLoad::Change { bytes: 100 }, 0);
        }
        assert_eq!((in_flight.changes, in_flight.next_entry_at(0)), (CHANGES_MAX, Some(0)));

        let mut in_flight = InFlightEntries::default();
        while in_flight.next_entry_at(0).is_some() {
            in_flight.add(EntryLoad::Other { commands: COMMANDS_PER_ENTRY }, 0);
        }
        assert!(in_flight.accepts_change());
        in_flight.add(EntryLoad::Change { bytes: CHANGE_BYTES_MAX }, 0);
        assert!(!in_flight.accepts_change());
    }
}
