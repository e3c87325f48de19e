//! Invariant: all nodes have the same counters, sessions and policy after the same entry.
//!
//! States are compared by timestamp after every entry, and by log index after every tick.

use std::collections::BTreeMap;

use tollkeeper_engine::time::Now;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) struct StateDigest {
    /// The hash of the counter table, or 0 if a snapshot was being written.
    pub(in super::super) table: u64,
    pub(in super::super) sessions: u64,
    pub(in super::super) policy: u64,
}

#[derive(Default)]
pub(in super::super) struct SameState {
    by_timestamp: BTreeMap<u64, Observation>,
    by_index: BTreeMap<u64, Observation>,
}

struct Observation {
    node: usize,
    state: StateDigest,
    utc: u64,
}

impl SameState {
    pub(in super::super) fn check_at_time(
        &mut self,
        node: usize,
        now: Now,
        state: StateDigest,
    ) -> Result<(), String> {
        let (stamp, utc) = (now.time.as_nanos(), now.utc.as_nanos());
        let describe = || format!("after the entry of {stamp}");
        compare(&mut self.by_timestamp, stamp, Observation { node, state, utc }, describe)
    }

    pub(in super::super) fn check_at_index(
        &mut self,
        node: usize,
        index: u64,
        state: StateDigest,
    ) -> Result<(), String> {
        let describe = || format!("after entry {index}");
        compare(&mut self.by_index, index, Observation { node, state, utc: 0 }, describe)
    }

    pub(in super::super) fn entry_count(&self) -> usize {
        self.by_timestamp.len()
    }
}

/// Compares `seen` with the first observation at `at`. A table hash of 0 matches any other.
fn compare(
    all: &mut BTreeMap<u64, Observation>,
    at: u64,
    seen: Observation,
    describe: impl Fn() -> String,
) -> Result<(), String> {
    let Some(known) = all.get_mut(&at) else {
        all.insert(at, seen);
        return Ok(());
    };
    let tables = (known.state.table, seen.state.table);
    if tables.0 == 0 {
        known.state.table = tables.1;
    }
    let state = StateDigest {
        table: if tables.1 == 0 { known.state.table } else { tables.1 },
        ..seen.state
    };
    if known.state == state && known.utc == seen.utc {
        return Ok(());
    }
    Err(format!(
        "{} node {} has {:x?} at {}, node {} has {state:x?} at {}",
        describe(),
        known.node,
        known.state,
        known.utc,
        seen.node,
        seen.utc
    ))
}
