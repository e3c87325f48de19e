//! Replays the log of a node that is down, with the same state machine that nodes run. Does not
//! change the log.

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

/// A report lists at most this many terms and hashes, the last ones.
const LIST_MAX: usize = 1000;

/// What to replay.
pub struct ReplayInput {
    /// The node whose log it is.
    pub node: NodeId,
    /// Its snapshots. If the first entries are purged, the replay starts from a snapshot.
    pub storage: SharedStorage,
    /// Its log.
    pub log: ReadOnlyLog,
    /// The state to which the log is applied. It must be empty. Its audit receives each group.
    pub host: Arc<dyn Host>,
    /// The last entry to apply. `None` means the last one that the node noted as committed.
    pub to: Option<u64>,
}

/// What a replay found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayReport {
    /// The snapshot from which it started: its number, and the index of the last entry in it.
    pub from: Option<(u64, u64)>,
    /// The last entry that was applied.
    pub to: Option<u64>,
    /// How many later entries there are, which were not applied.
    pub not_applied: u64,
    /// How many entries of each kind were applied.
    pub kinds: EntryCounts,
    /// The terms of the applied entries.
    pub terms: Vec<Term>,
    /// The members after the last entry.
    pub members: Vec<ListedMember>,
    /// The hash of the table at each index at which all nodes hashed theirs.
    pub hashes: Vec<(u64, u64)>,
    /// The hash of the table after the last entry.
    pub hash: u64,
    /// The time of the last entry.
    pub now: Now,
}

/// Numbers of entries, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryCounts {
    /// Raft's own entries, which are empty.
    pub blank: u64,
    /// Changes of the membership.
    pub membership: u64,
    /// The first entry of each leader.
    pub fence: u64,
    /// Entries with requests.
    pub batches: u64,
    /// Changes of the policy, of overrides, of identities, and of counters set by an operator.
    pub change: u64,
    /// Entries at which all nodes hash their tables.
    pub checksum: u64,
}

/// A term, with its leader and its applied entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term {
    /// The number of the term.
    pub term: u64,
    /// The leader.
    pub leader: NodeId,
    /// The index of the first entry.
    pub first: u64,
    /// The index of the last entry.
    pub last: u64,
}

/// Replays a log.
///
/// # Errors
/// The remaining entries begin after the last snapshot, a snapshot cannot be read, or an entry
/// cannot be applied.
pub fn replay(input: ReplayInput) -> io::Result<ReplayReport> {
    let ReplayInput { node, storage, log, host, to } = input;
    let clocks = Arc::new(SystemClocks);
    let stats: Arc<NodeStats> = Arc::default();
    // No caller waits for these proposals.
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

/// If the log lacks the first entries, restores the oldest snapshot that covers them. Returns the
/// snapshot's number and the index of its last entry, or `None` if none was restored.
fn restore_snapshot(
    machine: &mut StateMachine,
    storage: &SharedStorage,
    log: &ReadOnlyLog,
) -> io::Result<Option<(u64, u64)>> {
    // A node that begins with a snapshot has an empty log for a moment, before it records the
    // purge.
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
                // A malformed entry is skipped. Most entries have groups.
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

/// Appends to a list of at most [`LIST_MAX`] elements, and drops the oldest one if it is full.
fn push_bounded<T>(list: &mut Vec<T>, element: T) {
    if list.len() == LIST_MAX {
        list.remove(0);
    }
    list.push(element);
}
