//! Raft's state machine. Applies the entries of the log to this node's state, and answers the
//! callers whose [proposals] are in them. Also takes snapshots and restores them.
//!
//! A *slice* is the work that this task does before it lets other tasks have the thread. It is
//! measured in bytes of entries.
//!
//! Each entry names the [rules] by which it is applied, so that nodes of different releases reach
//! the same state. The rules also say whether the state has a [`Bound`] for its [shareholders].
//!
//! [proposals]: crate::Proposals
//! [rules]: crate::versions
//! [shareholders]: tollkeeper_engine::memory::Shareholder

mod hashing;

pub(crate) mod replay;

mod groups;

mod shareholder_feed;

mod snapshots;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tollkeeper_disk::{Format, LastApplied, PendingSnapshot};
use tollkeeper_engine::billing::totals::seconds_of;
use tollkeeper_engine::group::{Details, Group};
use tollkeeper_engine::memory::Bound;
use tollkeeper_engine::table::{Stamp, Table};
use tollkeeper_engine::time::{Now, UtcTime};
use tollkeeper_platform::logging;
use tollkeeper_policy::ChangeResult;

use crate::common_rules::begun_rules;
use crate::early::EarlyReplies;
use crate::formats::entry::{Action, EntryData, Malformed, ProposalId, has_groups};
use crate::formats::versions::{BILLING_RULES, HOLDS_RULES, SKIPS_RULES, UNITS_RULES};
use crate::host::{ChangeRefusal, Clocks, Host};
use crate::proposals::Proposals;
use crate::runtime::blocking::run_blocking;
use crate::shareholder::LocalShareholder;
use crate::state_machine::hashing::Hashing;
use crate::storage::capture::{SnapshotPoint, capture};
use crate::storage::home::{SharedHome, lock, meta_of};
use crate::storage::log_store::LogStore;
use crate::types::{
    ApplyResponse, EncodedEntry, LogEntry, LogId, Membership, NodeId, REMOVED_NODES_MAX,
    RemovedNodes, Snapshot, SnapshotFile, SnapshotMeta, TypeConfig,
};
use crate::vitals::Vitals;
use crate::vitals::files::DamagedFile;
use crate::wire;

use shareholder_feed::ShareholderFeed;
use snapshots::{NO_SNAPSHOT, Restored, SnapshotWriter, restore};

/// How often a node that must set the clock looks whether its snapshot is finished.
const COPY_RETRY: Duration = Duration::from_millis(100);
/// A whole step of expiries counts as this many bytes of a slice.
const EXPIRY_BYTES: usize = 16 << 10;

/// The state machine of one node.
pub struct StateMachine {
    host: Arc<dyn Host>,
    proposals: Arc<Proposals>,
    vitals: Arc<Vitals>,
    clocks: Arc<dyn Clocks>,
    home: SharedHome,
    removed: Arc<RemovedNodes>,
    shareholder: ShareholderFeed,
    early: Option<Arc<EarlyReplies>>,
    /// Has the data of the entries that Raft applies. `None` while a log is replayed.
    log: Option<LogStore>,
    /// How many requests of Redis clients in the present entry have come through followers.
    forwarded_for_store: u64,
    /// The snapshot from which the node starts.
    start_snapshot: Option<(SnapshotMeta, SnapshotFile)>,
    applied: Option<LogId>,
    membership: Membership,
    /// The bound on shares that the state has.
    bound: Option<Bound>,
    now: Now,
    /// The table for the next entry, which sets the clock.
    next_table: Option<Box<Table>>,
    hashing: Option<Hashing>,
    /// The bytes that were applied since other tasks last had the thread.
    slice_bytes: usize,
    scratch: Scratch,
}

/// Buffers that save allocations for each entry and group.
#[derive(Default)]
struct Scratch {
    members: Vec<NodeId>,
    group: Group,
    details: Details,
}

impl StateMachine {
    /// A state machine that has applied nothing.
    pub fn new(
        host: Arc<dyn Host>,
        proposals: Arc<Proposals>,
        vitals: Arc<Vitals>,
        clocks: Arc<dyn Clocks>,
        home: SharedHome,
        removed: Arc<RemovedNodes>,
    ) -> Self {
        host.state().table().set_keeps_units(false);
        host.state().set_bound(None);
        host.state().totals().follow_old_rules();
        host.state().set_holds_begun(false);

        Self {
            host,
            proposals,
            vitals,
            clocks,
            home,
            removed,
            shareholder: ShareholderFeed::default(),
            early: None,
            log: None,
            forwarded_for_store: 0,
            start_snapshot: None,
            applied: None,
            membership: Membership::default(),
            bound: None,
            now: Now::default(),
            next_table: None,
            hashing: None,
            slice_bytes: 0,
            scratch: Scratch::default(),
        }
    }

    /// Prepares the state machine for a running node, which starts from `start_snapshot`. The
    /// shareholder is told of each entry that may concern it.
    pub(crate) fn for_node(
        self,
        shareholder: Arc<LocalShareholder>,
        early: Option<Arc<EarlyReplies>>,
        start_snapshot: Option<Snapshot>,
    ) -> Self {
        Self {
            shareholder: ShareholderFeed::to(shareholder),
            early,
            start_snapshot: start_snapshot.map(|start| (start.meta, start.snapshot)),
            ..self
        }
    }

    /// Lets it read the data of entries from a log that [defers it](LogStore::deferring_data).
    pub(crate) fn reading_from(self, log: LogStore) -> Self {
        Self { log: Some(log), ..self }
    }

    /// The last applied entry.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// The time of the last applied entry that has one.
    pub(crate) fn now(&self) -> Now {
        self.now
    }

    /// The members, as of the last applied entry.
    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Applies the next entry. In a replay it never waits.
    ///
    /// # Errors
    /// Another version wrote the entry. The node cannot go on, because it would differ from nodes
    /// that know what the entry means.
    pub(crate) async fn apply_entry(&mut self, entry: LogEntry) -> io::Result<()> {
        debug_assert!(
            !self.shareholder.is_behind(),
            "the shareholder has not seen the entry before"
        );

        let log_id = entry.log_id;
        let now = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(EncodedEntry(bytes)) => self.apply_data(log_id, bytes).await?,
            EntryPayload::Membership(membership) => {
                self.note_removed(&membership);
                self.membership = Membership::new(Some(log_id), membership);
                self.set_bound(self.bound.is_some());
                None
            }
        };

        self.applied = Some(log_id);
        if let Some(early) = &self.early {
            early.note_applied(
                log_id.leader_id.term,
                core::mem::take(&mut self.forwarded_for_store),
            );
        }
        self.proposals.note_applied(log_id, now);
        Ok(())
    }

    /// Gives the state a bound on shares for the present voters, or none.
    fn set_bound(&mut self, is_bounded: bool) {
        // While the voters change, there are two sets of them.
        let voters =
            self.membership.membership().get_joint_config().iter().map(BTreeSet::len).min();
        self.bound = is_bounded.then(|| Bound { voters: voters.unwrap_or(1) });
        self.host.state().set_bound(self.bound);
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
    pub(crate) fn restore_snapshot(&mut self, meta: &SnapshotMeta, number: u64) -> io::Result<()> {
        let restored = restore(&self.home, &*self.host, number)?;
        self.follow_snapshot(meta, restored);
        Ok(())
    }

    fn follow_snapshot(&mut self, meta: &SnapshotMeta, restored: Restored) {
        let Restored { now, removed, format } = restored;
        self.now = now;

        // Each entry sets these flags. Until the next one, they tell a leader that the members were
        // upgraded.
        let table = self.host.state().table();
        // Format 4 shows that `UNITS_RULES` have begun: buckets keep their used units when a quota
        // changes. Format 6 shows `BILLING_RULES`, and format 7 `HOLDS_RULES`.
        table.set_keeps_units(format >= Some(Format::Four.number()) || table.has_loaded_rates());
        if format >= Some(Format::Six.number()) {
            self.host.state().totals().end_old_rules();
        }
        if format >= Some(Format::Seven.number()) {
            self.host.state().set_holds_begun(true);
        }

        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.set_bound(begun_rules(&*self.host) >= SKIPS_RULES);
        self.removed.send_replace(removed);

        self.note_time();
        if let Some(early) = &self.early {
            early.note_snapshot();
        }
        self.proposals.note_snapshot(self.applied, self.now);
        self.shareholder.tell(self.now);
    }

    /// Tells the totals who the members are. `before` is the second of the previous entry.
    fn follow_members(&mut self, before: u32) {
        let totals = self.host.state().totals();
        if totals.is_in_use() {
            self.scratch.members.clear();
            self.scratch
                .members
                .extend(self.membership.membership().nodes().map(|(node, _)| *node));
            totals.follow_members(&self.scratch.members, before, self.now);
        }
    }

    fn note_time(&self) {
        self.host.set_time(self.now);
        self.host.state().note_time(self.now);
        if let Some(audit) = self.host.audit() {
            audit.reached(self.now);
        }
    }

    /// Makes the state count by the rules of the next entry. Returns whether the bound has changed.
    fn follow_rules(&mut self, rules: u8) -> bool {
        let state = self.host.state();
        let has_skips = rules >= SKIPS_RULES;
        state.table().set_keeps_units(rules >= UNITS_RULES);
        if rules >= BILLING_RULES {
            state.totals().end_old_rules();
        }
        if rules >= HOLDS_RULES {
            state.set_holds_begun(true);
        }
        if has_skips {
            state.begin_skips(self.now.time)
        } else {
            state.forget_skips()
        }

        let has_changed = has_skips != self.bound.is_some();
        if has_changed {
            self.set_bound(has_skips);
        }
        has_changed
    }

    /// Applies an entry that a leader made, and returns its time. Skips what is malformed. All
    /// nodes have the same bytes, so they all skip the same, also when they start again.
    async fn apply_data(&mut self, log_id: LogId, bytes: Bytes) -> io::Result<Option<Now>> {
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

        let before = seconds_of(self.now.calendar());
        // Leaders stamp rising times. If one did not, time would still not go back.
        self.now = self.now.advanced_to(data.now);
        let now = self.now;
        let host = Arc::clone(&self.host);
        let state = host.state();
        let concerns_shareholder = self.follow_rules(data.rules)
            || state.has_margins()
            || !matches!(data.action, Action::Groups(_));
        // The table for another clock has been copied already, so that entry must change no
        // counter.
        if !matches!(data.action, Action::SetClock(_)) {
            self.expire(now);
        }

        match data.action {
            Action::Groups(groups) => self.apply_groups(log_id, groups).await,
            Action::Fence => {}
            Action::Lead(seconds) => self.now = now.with_lead(seconds),
            Action::SetClock(to) => {
                let table =
                    self.next_table.take().map(|table| *table).or_else(self.copy_table(now, to));
                let table = table.ok_or_else(|| io::Error::other("the table is in use"))?;
                self.now = Now::new(now.time, to);
                host.set_time(self.now);
                state.set_clock(table);
            }
            Action::Change { id, change } => self.apply_change(log_id, &id, &change, data.rules),
            Action::Checksum => self.hash_state(log_id),
        }

        self.follow_members(before);
        self.note_time();
        if concerns_shareholder || state.has_margins() {
            self.shareholder.tell(self.now);
        }
        Ok(Some(self.now))
    }

    /// Makes an operator's change, unless it needs newer rules than the `rules` of its entry.
    fn apply_change(&self, log_id: LogId, id: &ProposalId, change: &[u8], rules: u8) {
        let policy_before = self.host.policy_version();
        let outcome = if self.host.rules_of(change) > rules {
            Err(ChangeRefusal::OlderNode)
        } else {
            self.host.change(change, self.now)
        };

        // An announced policy is not in force yet.
        let is_made = match outcome {
            Ok(ChangeResult::Policy(_)) => self.host.policy_version() != policy_before,
            Ok(ChangeResult::Batch(ref results)) => !results.is_empty(),
            ref outcome => outcome.is_ok(),
        };
        if is_made && id.node != self.proposals.node() {
            logging::info!(
                entry = log_id.index,
                node = id.node,
                "changed at another node: its log says who changed what"
            );
        }

        self.proposals.answer_change(id, outcome);
    }

    /// Hashes the state at this entry, so that the nodes can compare theirs.
    fn hash_state(&mut self, log_id: LogId) {
        // There is no hash while a snapshot is written. That is not a difference.
        let Some(hash) = self.host.state().begin_hash(self.now) else { return };
        let vitals = Arc::clone(&self.vitals);
        let note = move |hash| vitals.report.note_checksum(log_id.index, hash);

        // A replay needs the hash before its next entry.
        if self.is_replay() {
            return note(hash.finish(|| true));
        }
        self.hashing = Some(Hashing::start(hash, note));
    }

    /// Ends what is due at the time of an entry. If much is, further entries must follow.
    fn expire(&mut self, now: Now) {
        if self.host.state().expire(&mut Stamp::at(now)) {
            self.slice_bytes += EXPIRY_BYTES;
            self.vitals.due.expiry.store(true, Ordering::Relaxed);
            self.proposals.wake.notify_one();
        }
    }

    /// Whether it applies the log of a node that is down.
    fn is_replay(&self) -> bool {
        self.shareholder.is_absent()
    }

    fn is_slice_over(&self) -> bool {
        self.slice_bytes > self.proposals.tuning().slice_bytes_max && !self.is_replay()
    }

    /// Counts `bytes` that are about to be applied. It first yields to other tasks if this one has
    /// used up its slice.
    async fn yield_if_due(&mut self, bytes: usize) {
        if self.is_slice_over() {
            tokio::task::yield_now().await;
            self.slice_bytes = 0;
        }
        self.slice_bytes += bytes;
    }

    /// Does the slow part of an entry on another thread, so that Raft goes on meanwhile.
    async fn run_slow_part(&mut self, index: u64, data: EntryData) -> io::Result<()> {
        match data.action {
            Action::Change { change, .. } => {
                if let Some(slow_part) = self.host.prepare(&change) {
                    // If the node runs out of memory now, this line says at which entry.
                    logging::info!(entry = index, "loading the policy of a log entry");
                    run_blocking(slow_part).await?;
                }
            }
            Action::SetClock(to) => loop {
                let copy = self.copy_table(self.now.advanced_to(data.now), to);
                self.next_table = run_blocking(|| copy().map(Box::new)).await?;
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
    fn copy_table(&self, now: Now, to: UtcTime) -> impl FnOnce() -> Option<Table> + use<> {
        let host = Arc::clone(&self.host);
        move || host.state().table_for_clock(now, to)
    }

    fn log_skipped(&self, log_id: LogId, malformed: Malformed) {
        if self.vitals.malformed.is_due() {
            logging::error!(
                index = log_id.index,
                %malformed,
                "skipped a malformed request in the log, as all nodes do: it charged nothing; \
                 report this"
            );
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        self.slice_bytes = 0;
        let mut ahead = VecDeque::new();
        while let Some((mut entry, responder)) = entries.try_next().await? {
            if let Some(log) = &self.log {
                let following = entries.size_hint().0;
                entry = log.complete(entry.log_id, following, &mut ahead).await?;
            }
            if let EntryPayload::Normal(EncodedEntry(bytes)) = &entry.payload
                && !has_groups(bytes)
                && let Ok(data) = EntryData::decode(bytes.clone())
            {
                self.yield_if_due(bytes.len()).await;
                self.run_slow_part(entry.log_id.index, data).await?;
            }

            self.apply_entry(entry).await?;
            if let Some(responder) = responder {
                responder.send(ApplyResponse);
            }
            self.shareholder.catch_up(self.now).await?;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Self::SnapshotBuilder> {
        Some(self.get_snapshot_builder().await)
    }

    /// Fixes the state that the snapshot will have. Raft calls this between two entries, so the
    /// snapshot is exact at one index.
    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        if let Some(hashing) = self.hashing.take() {
            hashing.give_way().await;
        }

        let meta =
            SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        let applied =
            self.applied.map(|id| LastApplied { index: id.index, term: id.leader_id.term });
        let point = SnapshotPoint {
            now: self.now,
            wall: UtcTime::from_nanos(self.clocks.read().wall),
            applied: applied.unwrap_or_default(),
            meta: meta.clone(),
            removed: self.removed.borrow().clone(),
        };

        // Its format lets the snapshot show that these rules have begun, whatever else is in it.
        let format = match begun_rules(&*self.host) {
            HOLDS_RULES.. => Format::Seven,
            BILLING_RULES => Format::Six,
            rules => Format::four_if(rules >= UNITS_RULES),
        };
        let pending = Some(capture(&*self.host, || (point, ())).map(|pending| PendingSnapshot {
            cluster: pending.cluster.at_least(format),
            ..pending
        }));

        let home = Arc::clone(&self.home);
        let vitals = Arc::clone(&self.vitals);
        SnapshotWriter { pending, meta, home, vitals }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let home = Arc::clone(&self.home);
        let host = Arc::clone(&self.host);
        let restored = run_blocking(move || restore(&home, &*host, snapshot.number)).await??;
        self.follow_snapshot(meta, restored);
        self.shareholder.catch_up(self.now).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.applied.is_none() {
            return Ok(self
                .start_snapshot
                .clone()
                .map(|(meta, snapshot)| Snapshot { meta, snapshot }));
        }

        let home = Arc::clone(&self.home);
        let read = move || {
            let home = lock(&home);
            home.last().map(|number| (number, meta_of(&home, number)))
        };
        Ok(run_blocking(read).await?.map(|(number, meta)| match meta {
            Ok(meta) => Snapshot { meta, snapshot: SnapshotFile { number } },
            Err(error) => {
                // Raft would stop with an error, although the state is in memory. It cannot send
                // `NO_SNAPSHOT`, so it tries again, and by then `node/damage.rs` has written a new
                // snapshot.
                self.vitals.files.damage.send_replace(Some(DamagedFile {
                    snapshot: Some(number),
                    what: error.to_string(),
                    found_at: self.clocks.raw(),
                }));
                Snapshot { meta: SnapshotMeta::default(), snapshot: NO_SNAPSHOT }
            }
        }))
    }
}
