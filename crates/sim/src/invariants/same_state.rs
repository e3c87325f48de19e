//! Nodes that have applied the log up to the same index have equal counters, sessions and policies.
//! This is checked after every entry, which is identified by its time, and after every tick, when
//! the index is known too.

use std::collections::BTreeMap;

use tollkeeper_engine::time::Now;

/// The replicated state, as hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) struct State {
    /// The table's hash; 0 if it could not be hashed because a snapshot was being written.
    pub(in super::super) table: u64,
    pub(in super::super) sessions: u64,
    pub(in super::super) policy: u64,
}

#[derive(Default)]
pub(in super::super) struct SameState {
    by_stamp: BTreeMap<u64, Observation>,
    by_index: BTreeMap<u64, Observation>,
}

/// What the first node had that got there.
struct Observation {
    node: usize,
    state: State,
    utc: u64,
}

impl SameState {
    /// A node applied an entry with this time.
    pub(in super::super) fn at(
        &mut self,
        node: usize,
        now: Now,
        state: State,
    ) -> Result<(), String> {
        let (stamp, utc) = (now.time.as_nanos(), now.utc.as_nanos());
        let what = || format!("after the entry of {stamp}");
        compare(&mut self.by_stamp, stamp, Observation { node, state, utc }, what)
    }

    /// A node has applied the entries up to this index.
    pub(in super::super) fn at_index(
        &mut self,
        node: usize,
        index: u64,
        state: State,
    ) -> Result<(), String> {
        let what = || format!("after entry {index}");
        compare(&mut self.by_index, index, Observation { node, state, utc: 0 }, what)
    }

    /// How many entries were applied.
    pub(in super::super) fn entries(&self) -> usize {
        self.by_stamp.len()
    }
}

fn compare(
    all: &mut BTreeMap<u64, Observation>,
    at: u64,
    seen: Observation,
    what: impl Fn() -> String,
) -> Result<(), String> {
    let Some(known) = all.get_mut(&at) else {
        all.insert(at, seen);
        return Ok(());
    };
    let tables = (known.state.table, seen.state.table);
    if tables.0 == 0 {
        known.state.table = tables.1;
    }
    let state =
        State { table: if tables.1 == 0 { known.state.table } else { tables.1 }, ..seen.state };
    if known.state == state && known.utc == seen.utc {
        return Ok(());
    }
    Err(format!(
        "{} node {} has {:x?} at {}, node {} has {state:x?} at {}",
        what(),
        known.node,
        known.state,
        known.utc,
        seen.node,
        seen.utc
    ))
}
