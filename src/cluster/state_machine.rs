//! Raft's state machine. Applies the entries of the log to this node's table, and answers the
//! callers whose proposals are in them. Also takes snapshots and restores them.

use std::collections::BTreeSet;
use std::io;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};

use crate::clock::SystemClock;
use crate::disk::{
    DataDirectory, InstanceIdentity, PendingSnapshot, SnapshotHeader, SnapshotMetadata, Totals,
    VerifiedSnapshot, WriteError, pacer,
};
use crate::engine::group::{AppliedGroup, Group, Outcomes, Undecided};
use crate::engine::mutant::{Mutant, planted};
use crate::engine::table::{Stamp, Table};
use crate::engine::time::{Lead, Now, SECOND, UtcTime};
use crate::policy::ChangeResult;

use super::blocking::run_blocking;
use super::counts::{NodeCounts, OwnSnapshot};
use super::entry::{Action, EntryData, Malformed, TOO_NEW, decode_group, has_groups};
use super::host::{Clocks, Disk, Host, SnapshotContents};
use super::proposals::{Proposals, refusal_at};
use super::types::{
    ApplyResponse, EncodedEntry, LogEntry, LogId, Membership, NodeId, REMOVED_NODES_MAX,
    RemovedNodes, Snapshot, SnapshotFile, SnapshotMeta, TypeConfig,
};
use super::wire;

/// A snapshot is given up if more than the table's maximum divided by this changes while it is
/// written. `node/snapshotter.rs` has the same rule for a node that runs alone.
const CHANGES_DIVISOR: u64 = 2;

/// This many counters may change in any case, also in a small table.
const CHANGES_MIN: u64 = 65_536;

/// How often a node that must set the clock looks whether its snapshot is finished.
const COPY_RETRY: Duration = Duration::from_millis(100);

/// A node's snapshots. They are shared by the tasks that write, send and receive them.
pub type SharedHome<S> = Arc<Mutex<DataDirectory<S>>>;

/// Locks the snapshots. If a thread panicked with the lock, the next start removes the files that
/// it left.
pub(super) fn lock<S: Disk>(home: &SharedHome<S>) -> MutexGuard<'_, DataDirectory<S>> {
    home.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The state machine of one node.
pub struct StateMachine<S: Disk> {
    host: Arc<dyn Host>,
    proposals: Arc<Proposals>,
    counts: Arc<NodeCounts>,
    clocks: Arc<dyn Clocks>,
    home: SharedHome<S>,
    identity: InstanceIdentity,
    removed: Arc<RemovedNodes>,
    applied: Option<LogId>,
    membership: Membership,
    now: Now,
    /// The table for the next entry, which sets the clock.
    next_table: Option<Table>,
    group: Group,
    readings: Vec<crate::engine::decision::Reading>,
}

impl<S: Disk> StateMachine<S> {
    /// A state machine that has applied nothing.
    pub fn new(
        host: Arc<dyn Host>,
        proposals: Arc<Proposals>,
        counts: Arc<NodeCounts>,
        clocks: Arc<dyn Clocks>,
        home: SharedHome<S>,
        removed: Arc<RemovedNodes>,
    ) -> Self {
        let identity = lock(&home).identity();
        Self {
            host,
            proposals,
            counts,
            clocks,
            home,
            identity,
            removed,
            applied: None,
            membership: Membership::default(),
            now: Now::default(),
            next_table: None,
            group: Group::default(),
            readings: Vec::new(),
        }
    }

    /// The last applied entry.
    pub(super) fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// The time of the last applied entry that has one.
    pub(super) fn now(&self) -> Now {
        self.now
    }

    /// The members, as of the last applied entry.
    pub(super) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// Another version wrote the entry. The node cannot go on, because it would differ from nodes
    /// that know what the entry means.
    pub(super) fn apply_entry(&mut self, entry: LogEntry) -> io::Result<()> {
        let log_id = entry.log_id;
        let now = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(EncodedEntry(bytes)) => self.apply_data(log_id, bytes)?,
            EntryPayload::Membership(membership) => {
                self.note_removed(&membership);
                self.membership = Membership::new(Some(log_id), membership);
                None
            }
        };
        self.applied = Some(log_id);
        self.proposals.note_applied(log_id, now);
        Ok(())
    }

    /// Remembers the nodes that are not members any more.
    fn note_removed(&self, next: &wire::Members) {
        let before = self.membership.membership().nodes().map(|(node, _)| *node);
        self.removed.send_if_modified(|removed| {
            let old = removed.clone();
            removed.extend(before);
            removed.retain(|node| next.get_node(node).is_none());
            while removed.len() > REMOVED_NODES_MAX {
                removed.pop_first();
            }
            *removed != old
        });
    }

    /// Replaces the state by a snapshot of this node.
    ///
    /// # Errors
    /// The snapshot cannot be read or used.
    pub(super) fn restore_snapshot(&mut self, meta: &SnapshotMeta, number: u64) -> io::Result<()> {
        let loaded = load_snapshot(&self.home, &*self.host, number)?;
        self.replace_state(meta, loaded)
    }

    fn replace_state(&mut self, meta: &SnapshotMeta, loaded: LoadedSnapshot) -> io::Result<()> {
        let (restored, removed, now) = loaded;
        self.host.restore(restored).map_err(io::Error::other)?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.removed.send_replace(removed);
        self.now = now;
        self.host.set_time(now);
        self.proposals.note_snapshot(self.applied, now);
        Ok(())
    }

    /// Applies an entry that a leader made, and returns its time. Skips what is malformed. All nodes
    /// have the same bytes, so they all skip the same, also when they start again.
    fn apply_data(&mut self, log_id: LogId, bytes: Bytes) -> io::Result<Option<Now>> {
        let data = match EntryData::decode(bytes) {
            Ok(data) => data,
            Err(other @ Malformed::OtherVersion { .. }) => {
                let message = format!("cannot apply entry {} of the log: {other}", log_id.index);
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            Err(malformed) => {
                self.log_skipped(log_id, malformed);
                return Ok(None);
            }
        };
        // Leaders stamp rising times. If one did not, time would still not go back.
        self.now = self.now.advanced_to(data.now);
        let now = self.now;
        // The table for another clock has been copied already, so that entry must change no counter.
        if !matches!(data.action, Action::SetClock(_)) {
            self.host.reservations().expire(&self.host.table().pin(), &mut Stamp::at(now));
        }
        match data.action {
            Action::Groups(groups) => {
                let host = Arc::clone(&self.host);
                let table = host.table();
                let pinned = table.pin();
                let mut sessions = host.sessions().lock().unwrap_or_else(PoisonError::into_inner);
                let mut reservations = host.reservations();
                let version = host.policy_version();
                let mut position = 0;
                for proposed in groups {
                    if proposed.policy == TOO_NEW {
                        self.proposals.answer_group(&proposed.id, Err(Undecided::OlderNode));
                        continue;
                    }
                    if proposed.policy != version && !planted(Mutant::StaleApplied) {
                        self.proposals.answer_stale(&proposed.id, version);
                        continue;
                    }
                    if let Err(malformed) = decode_group(proposed.body, &mut self.group) {
                        self.log_skipped(log_id, malformed);
                        self.proposals.answer_group(&proposed.id, Err(Undecided::Overloaded));
                        continue;
                    }
                    let audit = host.audit();
                    let needs_outcomes = audit.is_some() || self.proposals.is_awaited(&proposed.id);
                    let mut outcomes = needs_outcomes.then(Outcomes::default);
                    self.group.perform(
                        &pinned,
                        (&mut sessions, &mut reservations),
                        now,
                        |place| refusal_at(&proposed.refused, place),
                        outcomes.as_mut(),
                        &mut self.readings,
                    );
                    if let Some(outcomes) = outcomes {
                        let performed = AppliedGroup { outcomes, index: log_id.index, position };
                        if let Some(audit) = audit {
                            audit.performed(&proposed.id, &self.group, &performed);
                        }
                        self.proposals.answer_group(&proposed.id, Ok(performed));
                    }
                    position += self.group.commands.len() as u32;
                }
                self.counts.applied_commands(position.into());
            }
            Action::Fence => {}
            Action::Lead(seconds) => self.now = now.with_lead(seconds),
            Action::SetClock(to) => {
                let table = self.next_table.take().or_else(self.copy_table(now, to));
                let table = table.ok_or_else(|| io::Error::other("the table is in use"))?;
                self.now = Now::new(now.time, to);
                self.host.replace_table(table, self.now);
                self.host.reservations().note_clock_set();
            }
            Action::Change { id, change } => {
                let before = self.host.policy_version();
                let outcome = if self.host.rules_of(&change) > data.rules {
                    Err("a node runs an older version that does not know this change; upgrade all \
                         nodes first"
                        .to_owned())
                } else {
                    self.host.change(&change, now)
                };
                // An announced policy is not in force yet.
                let is_made = match outcome {
                    Ok(ChangeResult::Policy(_)) => self.host.policy_version() != before,
                    ref outcome => outcome.is_ok(),
                };
                if is_made && id.node != self.proposals.node() {
                    tracing::info!(
                        entry = log_id.index,
                        node = id.node,
                        "changed at another node: its log says who changed what"
                    );
                }
                self.proposals.answer_change(&id, outcome);
            }
            Action::Checksum => {
                let hash = self.host.table().hash(now);
                // The table cannot be hashed while a snapshot is written. That is not a difference.
                if hash != 0 {
                    self.counts.note_checksum(log_id.index, hash ^ self.host.reservations().hash());
                }
            }
        }
        self.host.set_time(self.now);
        Ok(Some(self.now))
    }

    /// Does the slow part of an entry on another thread, so that Raft goes on meanwhile.
    async fn prepare(&mut self, index: u64, data: EntryData) -> io::Result<()> {
        match data.action {
            Action::Change { change, .. } => {
                if let Some(slow_part) = self.host.prepare(&change) {
                    // If the node runs out of memory now, this line says at which entry.
                    tracing::info!(entry = index, "loading the policy of a log entry");
                    run_blocking(slow_part).await?;
                }
            }
            Action::SetClock(to) => loop {
                let copy = self.copy_table(self.now.advanced_to(data.now), to);
                self.next_table = run_blocking(copy).await?;
                if self.next_table.is_some() {
                    break;
                }
                tokio::time::sleep(COPY_RETRY).await;
            },
            _ => {}
        }
        Ok(())
    }

    /// The work of copying the table for the wall time `to`. It fails while a snapshot is written.
    fn copy_table(&self, now: Now, to: UtcTime) -> impl FnOnce() -> Option<Table> + use<S> {
        let host = Arc::clone(&self.host);
        move || host.table().with_clock_set(now, to, host.empty_table())
    }

    fn log_skipped(&self, log_id: LogId, malformed: Malformed) {
        if self.counts.malformed.is_due() {
            tracing::error!(
                index = log_id.index,
                %malformed,
                "skipped a malformed request in the log, as all nodes do: it charged nothing; \
                 report this"
            );
        }
    }
}

impl<S: Disk> RaftStateMachine<TypeConfig> for StateMachine<S> {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotWriter<S>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            if let EntryPayload::Normal(EncodedEntry(bytes)) = &entry.payload
                && !has_groups(bytes)
                && let Ok(data) = EntryData::decode(bytes.clone())
            {
                self.prepare(entry.log_id.index, data).await?;
            }
            self.apply_entry(entry)?;
            if let Some(responder) = responder {
                responder.send(ApplyResponse);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Self::SnapshotBuilder> {
        Some(self.get_snapshot_builder().await)
    }

    /// Fixes the state that the snapshot will have. Raft calls this between two entries, so the
    /// snapshot is exact at one index.
    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        let table = self.host.table();
        let changes_max = (table.usage().keys_max / CHANGES_DIVISOR).max(CHANGES_MIN);
        let moment = PendingSnapshot::mark(table, changes_max);
        let meta =
            SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        let identity = self.identity;
        let header = SnapshotHeader {
            instance: identity.id,
            seed: identity.seed,
            number: 0,
            time: self.now.time,
            utc: self.now.utc,
            wall: UtcTime::from_nanos(self.clocks.read().wall),
            policy: 0,
            next_permit: moment.as_ref().map_or(0, PendingSnapshot::next_permit),
            applied: self.applied.map_or((0, 0), |id| (id.index, id.leader_id.term)),
            sessions_opened: 0,
        };
        let (mut beside, opaque) = self.host.snapshot_metadata(header);
        beside.cluster =
            encode_cluster_section(&meta, &self.removed.borrow(), self.now.lead, &opaque);
        let (home, counts) = (Arc::clone(&self.home), Arc::clone(&self.counts));
        SnapshotWriter { beside, moment, meta, home, counts }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let (home, host) = (Arc::clone(&self.home), Arc::clone(&self.host));
        let load = move || load_snapshot(&home, &*host, snapshot.number);
        let loaded = run_blocking(load).await??;
        self.replace_state(meta, loaded)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let home = Arc::clone(&self.home);
        let read = move || {
            let home = lock(&home);
            let Some(number) = home.last() else { return Ok(None) };
            let meta = meta_of(&home, number)?;
            Ok(Some(Snapshot { meta, snapshot: SnapshotFile { number } }))
        };
        run_blocking(read).await?
    }
}

/// What Raft needs to know about a snapshot.
///
/// # Errors
/// The snapshot cannot be read.
pub(super) fn meta_of<S: Disk>(home: &DataDirectory<S>, number: u64) -> io::Result<SnapshotMeta> {
    let verified = home.read(number).map_err(io::Error::other)?;
    if verified.cluster().is_empty() {
        // Earlier versions let a cluster's node run alone.
        let path = home.path_of(number);
        let why = format!("{path} was written while this node ran alone; move the file away");
        return Err(io::Error::other(why));
    }
    decode_cluster_section(verified.cluster()).map(|(meta, ..)| meta)
}

/// Set in the length of the meta if removed nodes follow it. No meta is that long.
const HAS_REMOVED_NODES: u32 = 1 << 31;

/// Set in the length of the meta if a lead follows.
const HAS_LEAD: u32 = 1 << 30;

/// Encodes the section of a snapshot that only clusters read: the length of the meta, the meta, the
/// removed nodes and the lead if there are any, then the bytes of the host.
pub(super) fn encode_cluster_section(
    meta: &SnapshotMeta,
    removed: &BTreeSet<NodeId>,
    lead: Lead,
    opaque: &[u8],
) -> Vec<u8> {
    // Raft's proposals bound the size of a membership, so this cannot fail.
    let meta = wire::encode_snapshot_meta(meta).unwrap_or_default();
    let mut out = Vec::with_capacity(4 + meta.len() + opaque.len());
    let flag = if removed.is_empty() { 0 } else { HAS_REMOVED_NODES };
    let flag = if lead == Lead::NONE { flag } else { flag | HAS_LEAD };
    out.extend_from_slice(&(meta.len() as u32 | flag).to_le_bytes());
    out.extend_from_slice(&meta);
    if !removed.is_empty() {
        out.extend_from_slice(&(removed.len() as u32).to_le_bytes());
        removed.iter().for_each(|node| out.extend_from_slice(&node.to_le_bytes()));
    }
    if lead != Lead::NONE {
        out.extend([lead.seconds, lead.calendar_at].map(u32::to_le_bytes).as_flattened());
    }
    out.extend_from_slice(opaque);
    out
}

pub(super) fn decode_cluster_section(
    bytes: &[u8],
) -> io::Result<(SnapshotMeta, BTreeSet<NodeId>, Lead, Bytes)> {
    let damaged = || io::Error::other("the snapshot's cluster section is cut off");
    let (length, rest) = bytes.split_first_chunk::<4>().ok_or_else(damaged)?;
    let length = u32::from_le_bytes(*length);
    let meta_length = (length & !(HAS_REMOVED_NODES | HAS_LEAD)) as usize;
    let (meta, mut opaque) = rest.split_at_checked(meta_length).ok_or_else(damaged)?;
    let meta = wire::decode_snapshot_meta(meta).map_err(io::Error::other)?;
    let mut removed = BTreeSet::new();
    if length & HAS_REMOVED_NODES != 0 {
        let (count, rest) = opaque.split_first_chunk::<4>().ok_or_else(damaged)?;
        let bytes = 8 * u64::from(u32::from_le_bytes(*count));
        let bytes = usize::try_from(bytes).map_err(|_| damaged())?;
        let (nodes, rest) = rest.split_at_checked(bytes).ok_or_else(damaged)?;
        removed.extend(nodes.as_chunks().0.iter().map(|node| NodeId::from_le_bytes(*node)));
        opaque = rest;
    }
    let mut lead = Lead::NONE;
    if length & HAS_LEAD != 0 {
        let mut number = || opaque.try_get_u32_le().map_err(|_| damaged());
        lead = Lead { seconds: number()?, calendar_at: number()? };
    }
    Ok((meta, removed, lead, Bytes::copy_from_slice(opaque)))
}

/// The contents of a snapshot, the nodes that were removed, and its time.
type LoadedSnapshot = (SnapshotContents, BTreeSet<NodeId>, Now);

/// Loads a snapshot of this node completely before it replaces any state.
fn load_snapshot<S: Disk>(
    home: &SharedHome<S>,
    host: &dyn Host,
    number: u64,
) -> io::Result<LoadedSnapshot> {
    let (verified, path) = {
        let home = lock(home);
        (home.read(number).map_err(io::Error::other)?, home.path_of(number))
    };
    let loaded = load_verified(&verified, host);
    loaded.map_err(|error| io::Error::other(format!("{path}: {error}")))
}

/// Loads the contents of a snapshot.
pub(super) fn load_verified<B>(
    verified: &VerifiedSnapshot<B>,
    host: &dyn Host,
) -> io::Result<LoadedSnapshot>
where
    B: Deref<Target = [u8]> + Sync,
{
    let header = verified.outline().header;
    let (_, removed, lead, opaque) = decode_cluster_section(verified.cluster())?;
    let mut table: Table = host.empty_table();
    // A limit has the same number on all nodes, for as long as the cluster exists.
    let loaded = verified.load(&mut table, |limit| Some(limit.id));
    loaded.map_err(|damage| io::Error::other(damage.to_string()))?;
    table.number_permits_from(header.next_permit);
    let now = Now { time: header.time, utc: header.utc, lead };
    let mut sessions = (header.sessions_opened, verified.sessions());
    if planted(Mutant::SessionsNotRestored) {
        sessions.1.clear();
    }
    let reservations = verified.reservations(|limit| Some(limit.id));
    let reservations = reservations.map_err(|damage| io::Error::other(damage.to_string()))?;
    Ok((SnapshotContents { table, sessions, reservations, opaque, now }, removed, now))
}

/// Checks that this node can use a snapshot that another one has sent: `meta` is what it announced.
/// Otherwise the node would end when it installs the snapshot, and again after each start.
pub(super) fn check_received<B>(
    verified: &VerifiedSnapshot<B>,
    meta: &SnapshotMeta,
    host: &dyn Host,
) -> Result<(), String>
where
    B: Deref<Target = [u8]> + Sync,
{
    let section = decode_cluster_section(verified.cluster());
    let (found, .., opaque) = section.map_err(|error| error.to_string())?;
    if found != *meta {
        return Err("the snapshot is not the one that was announced".to_owned());
    }
    let loaded = verified.load(&mut host.empty_table(), |limit| Some(limit.id));
    loaded.map_err(|damage| damage.to_string())?;
    verified.reservations(|limit| Some(limit.id)).map_err(|damage| damage.to_string())?;
    host.check_snapshot(opaque)
}

/// Writes a snapshot whose state is fixed.
pub struct SnapshotWriter<S: Disk> {
    beside: SnapshotMetadata,
    moment: Option<PendingSnapshot<Arc<Table>>>,
    meta: SnapshotMeta,
    home: SharedHome<S>,
    counts: Arc<NodeCounts>,
}

impl<S: Disk> RaftSnapshotBuilder<TypeConfig> for SnapshotWriter<S> {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let written = self.write().await;
        let index = self.meta.last_log_id.map_or(0, |log_id| log_id.index);
        self.counts.own_snapshot.send_replace(Some(match &written {
            Ok((number, totals)) => Ok(OwnSnapshot { number: *number, index, totals: *totals }),
            Err(error) => Err(error.to_string()),
        }));
        match written {
            Ok((number, _)) => {
                Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotFile { number } })
            }
            Err(error) => {
                // Raft would stop with an error, although this node is healthy: its log still has
                // everything. An empty meta tells Raft that nothing is new.
                tracing::error!(
                    %error,
                    "the snapshot could not be written; the log is kept until the next one"
                );
                Ok(Snapshot { meta: SnapshotMeta::default(), snapshot: SnapshotFile { number: 0 } })
            }
        }
    }
}

impl<S: Disk> SnapshotWriter<S> {
    async fn write(&mut self) -> io::Result<(u64, Totals)> {
        let moment = self.moment.take();
        let moment = moment.ok_or_else(|| io::Error::other("another snapshot is being written"))?;
        let home = Arc::clone(&self.home);
        let mut beside = SnapshotMetadata {
            header: self.beside.header,
            limits: core::mem::take(&mut self.beside.limits),
            sessions: core::mem::take(&mut self.beside.sessions),
            reservations: core::mem::take(&mut self.beside.reservations),
            cluster: core::mem::take(&mut self.beside.cluster),
        };
        let written = run_blocking(move || {
            let began = SystemClock::raw();
            let draft = lock(&home).draft();
            beside.header.number = draft.number();
            let totals = draft.write(&beside, moment, &mut pacer())?.totals;
            let number = lock(&home).keep_at(&draft, beside.header.applied.0)?;
            let nanos = SystemClock::raw().saturating_sub(began);
            let (index, seconds) = (beside.header.applied.0, nanos as f64 / SECOND as f64);
            let (counters, bytes) = (totals.counters(), totals.bytes);
            tracing::info!(index, counters, bytes, seconds, "took a snapshot");
            Ok::<_, WriteError>((number, totals))
        });
        written.await?.map_err(|error| io::Error::other(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The bytes of the host may begin with anything.
        #[test]
        fn the_cluster_section_is_read_as_it_was_written(
            removed in btree_set(any::<NodeId>(), 0..5),
            opaque in vec(any::<u8>(), 0..20),
            seconds in 0..3_u32,
        ) {
            let meta = SnapshotMeta::default();
            let lead = Lead { seconds, calendar_at: 7 * seconds };
            let section = encode_cluster_section(&meta, &removed, lead, &opaque);
            let read = decode_cluster_section(&section).unwrap();
            prop_assert_eq!(read, (meta, removed, lead, Bytes::from(opaque)));
        }
    }
}
