//! Replays the log of a stopped node, through the same state machine that a running node uses. The
//! log is not modified.

use std::io;
use std::sync::Arc;

use futures_util::FutureExt;
use openraft::EntryPayload;
use tollkeeper_disk::log::{Entry, Position, ReadOnlyLog};
use tollkeeper_engine::time::Now;

use crate::formats::entry::{Action, EntryData};
use crate::host::{Host, SystemClocks};
use crate::proposals::Proposals;
use crate::state_machine::StateMachine;
use crate::stats::NodeStats;
use crate::storage::log_store::from_disk;
use crate::storage::shared::{SharedStorage, lock, snapshot_meta};
use crate::timing::Timing;
use crate::timing::tuning::Tuning;
use crate::types::{self, ListedMember, LogEntry, NodeId, list_members};

/// A report lists at most this many terms and hashes, and keeps the most recent.
const LIST_MAX: usize = 1000;

/// The input to [`replay`].
pub struct ReplayInput {
    /// The node that wrote the log.
    pub node: NodeId,
    /// The node's snapshots. If the start of the log is purged, the replay begins from a snapshot.
    pub storage: SharedStorage,
    pub log: ReadOnlyLog,
    /// The host to apply the log to, whose state must be empty. Its audit hook receives every
    /// batch.
    pub host: Arc<dyn Host>,
    /// The index of the last entry to apply. `None` means the last entry that the node recorded as
    /// committed.
    pub to: Option<u64>,
}

/// The result of a replay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayReport {
    /// The number and last log index of the snapshot that the replay began from, if any.
    pub from: Option<(u64, u64)>,
    /// The index of the last applied entry.
    pub to: Option<u64>,
    /// How many entries follow the last applied one.
    pub not_applied: u64,
    pub kinds: EntryCounts,
    /// The terms of the applied entries.
    pub terms: Vec<Term>,
    /// The members after the last applied entry.
    pub members: Vec<ListedMember>,
    /// The log index and state hash at each checksum entry.
    pub hashes: Vec<(u64, u64)>,
    /// The state hash after the last applied entry.
    pub hash: u64,
    /// The time of the last applied entry.
    pub now: Now,
}

/// The number of applied entries of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryCounts {
    /// Empty entries that openraft appends itself.
    pub blank: u64,
    pub membership: u64,
    /// Entries that only concern time: fences, such as the first entry of each leader, and changes
    /// of the window offset or the clock.
    pub fence: u64,
    /// Entries with command batches, and malformed entries.
    pub batches: u64,
    /// Operator changes, such as to the policy, overrides, identities or counters.
    pub change: u64,
    pub checksum: u64,
}

/// A Raft term, with the indices of its first and last applied entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term {
    pub term: u64,
    pub leader: NodeId,
    pub first: u64,
    pub last: u64,
}

/// Replays a log.
///
/// # Errors
///
/// Fails if no snapshot covers the purged entries, a snapshot cannot be read, or an entry cannot be
/// applied.
pub fn replay(input: ReplayInput) -> io::Result<ReplayReport> {
    let ReplayInput { node, storage, log, host, to } = input;
    let clocks = Arc::new(SystemClocks);
    let stats: Arc<NodeStats> = Arc::default();
    // The state machine needs this, but no caller waits for a proposal during a replay.
    let proposals =
        Arc::new(Proposals::new(node, 0, clocks.clone(), Timing::DEFAULT, Tuning::DEFAULT));
    let mut machine = StateMachine::new(
        Arc::clone(&host),
        proposals,
        Arc::clone(&stats),
        clocks,
        Arc::clone(&storage),
        Arc::default(),
    );

    let mut replayed = ReplayReport {
        from: restore_snapshot(&mut machine, &storage, &log)?,
        ..ReplayReport::default()
    };
    let to = to.or(log.committed().map(|committed| committed.index));
    let after = machine.applied().map(|applied| applied.index);
    log.for_each(|entry| {
        let index = entry.position.index;
        if after.is_some_and(|after| index <= after) {
            return Ok(());
        }
        if to.is_none_or(|to| index > to) {
            replayed.not_applied += 1;
            return Ok(());
        }

        replayed.record(&entry)?;
        let applied = machine.apply_entry(from_disk(entry)?).now_or_never();
        applied.ok_or_else(|| io::Error::other("the replay of an entry has stalled"))??;
        if let Some(checksum) = stats.report.checksum().filter(|latest| latest.index == index) {
            push_bounded(&mut replayed.hashes, (index, checksum.hash));
        }
        Ok::<_, io::Error>(())
    })?;

    replayed.to = machine.applied().map(|applied| applied.index);
    replayed.members = list_members(machine.membership());
    replayed.now = machine.now();
    replayed.hash = host.state().hash(replayed.now).unwrap_or_default();
    Ok(replayed)
}

/// Restores the oldest snapshot that covers the purged entries, if the log does not start at the
/// beginning.
///
/// Returns the snapshot's number and last log index, or `None` if no snapshot was restored.
fn restore_snapshot(
    machine: &mut StateMachine,
    storage: &SharedStorage,
    log: &ReadOnlyLog,
) -> io::Result<Option<(u64, u64)>> {
    // An empty log may still need a snapshot: a node that begins from one has an empty log until it
    // records the purge.
    if log.purged().is_none() && log.last().is_some() {
        return Ok(None);
    }

    let purged = log.purged().map(|purged| purged.index);
    let numbers = lock(storage).snapshot_numbers().to_vec();
    for number in numbers {
        let meta = snapshot_meta(&lock(storage), number)?;
        let Some(index) = meta.last_log_id.as_ref().map(|log_id| log_id.index) else { continue };
        if Some(index) >= purged {
            machine.restore_snapshot(&meta, number)?;
            return Ok(Some((number, index)));
        }
    }

    let Some(purged) = purged else { return Ok(None) };
    let message = format!(
        "entries up to {purged} are purged and no snapshot covers them, so the log cannot be \
         replayed"
    );
    Err(io::Error::new(io::ErrorKind::NotFound, message))
}

impl ReplayReport {
    /// Counts an entry that is about to be applied.
    fn record(&mut self, entry: &Entry) -> io::Result<()> {
        let Position { term, node: leader, index } = entry.position;
        match self.terms.last_mut() {
            Some(latest) if latest.term == term && latest.leader == leader => latest.last = index,
            _ => push_bounded(&mut self.terms, Term { term, leader, first: index, last: index }),
        }

        let LogEntry { payload, .. } = from_disk(entry.clone())?;
        let kind = match payload {
            EntryPayload::Blank => &mut self.kinds.blank,
            EntryPayload::Membership(_) => &mut self.kinds.membership,
            EntryPayload::Normal(types::EncodedEntry(bytes)) => {
                let data = EntryData::decode(bytes);
                // A malformed entry counts as `batches`, the most common kind.
                match data.map(|data| data.action) {
                    Ok(Action::Batches(_)) | Err(_) => &mut self.kinds.batches,
                    Ok(Action::Fence | Action::WindowOffset(_) | Action::SetClock(_)) => {
                        &mut self.kinds.fence
                    }
                    Ok(Action::Change { .. }) => &mut self.kinds.change,
                    Ok(Action::Checksum) => &mut self.kinds.checksum,
                }
            }
        };
        *kind += 1;
        Ok(())
    }
}

/// Appends `element`, and drops the oldest element if the list already has [`LIST_MAX`].
fn push_bounded<T>(list: &mut Vec<T>, element: T) {
    if list.len() == LIST_MAX {
        list.remove(0);
    }
    list.push(element);
}
