//! The Raft state machine, which applies committed entries to this node's state and completes the
//! [proposals] in them. It also takes and installs snapshots.
//!
//! Every node must reach the same state, even during a rolling upgrade. Each entry therefore names
//! the [apply version](crate::versions) whose semantics it is applied with. The apply version also
//! determines whether the state has a [`ShareBound`] for its [share holders].
//!
//! The state machine runs on the thread that sends heartbeats. It moves slow work to other threads,
//! and yields after each *slice* of work, which is measured in bytes of entries.
//!
//! [proposals]: crate::Proposals
//! [share holders]: tollkeeper_engine::shares::QuotaShareHolder

mod hashing;

pub(crate) mod replay;

mod batches;

mod share_holder_feed;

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
use tollkeeper_disk::{LastApplied, PendingSnapshot};
use tollkeeper_engine::batch::{CommandBatch, CommandDetails};
use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::rules::{self, RulesVersion};
use tollkeeper_engine::shares::ShareBound;
use tollkeeper_engine::table::{DecisionClock, Table};
use tollkeeper_engine::time::{Now, UtcTime};
use tollkeeper_platform::logging;
use tollkeeper_policy::ChangeResult;

use crate::early::EarlyReplies;
use crate::formats::entry::{Action, EntryData, Malformed, ProposalId, has_batches};
use crate::host::{ChangeRefusal, Clocks, Host};
use crate::proposals::Proposals;
use crate::runtime::blocking::run_blocking;
use crate::share_holder::LocalShareHolder;
use crate::state_machine::hashing::HashTask;
use crate::stats::NodeStats;
use crate::stats::files::DamagedFile;
use crate::storage::capture::{SnapshotPoint, capture};
use crate::storage::log_store::LogStore;
use crate::storage::shared::{SharedStorage, lock, snapshot_meta};
use crate::types::{
    ApplyResponse, EncodedEntry, LogEntry, LogId, Membership, NodeId, REMOVED_NODES_MAX,
    RemovedNodes, Snapshot, SnapshotFile, SnapshotMeta, TypeConfig,
};
use crate::wire;

use share_holder_feed::ShareHolderFeed;
use snapshots::{
    NO_SNAPSHOT, RestoredMeta, SnapshotWriter, format_for, restore, restored_rules_version,
};

/// How often to retry the table copy for a `SetClock` entry while a snapshot is being written.
const COPY_RETRY: Duration = Duration::from_millis(100);
/// How many bytes of a slice a full round of expiry counts as.
const EXPIRY_BYTES: usize = 16 << 10;

/// The Raft state machine of one node.
pub struct StateMachine {
    host: Arc<dyn Host>,
    proposals: Arc<Proposals>,
    stats: Arc<NodeStats>,
    clocks: Arc<dyn Clocks>,
    storage: SharedStorage,
    removed: Arc<RemovedNodes>,
    share_holder: ShareHolderFeed,
    early_replies: Option<Arc<EarlyReplies>>,
    /// The source of entry payloads, which openraft does not pass to `apply`. `None` in a replay.
    log: Option<LogStore>,
    /// How many Redis requests in the current entry were forwarded by followers.
    forwarded_redis_requests: u64,
    start_snapshot: Option<(SnapshotMeta, SnapshotFile)>,
    applied: Option<LogId>,
    membership: Membership,
    /// The share bound that was last set on the state.
    bound: Option<ShareBound>,
    now: Now,
    /// The table copy that `prepare_entry` has prepared for the upcoming `SetClock` entry.
    next_table: Option<Box<Table>>,
    hashing: Option<HashTask>,
    /// The bytes applied since this task last yielded.
    slice_bytes: usize,
    scratch: Scratch,
}

/// Buffers that are reused across entries and batches, to avoid allocation.
#[derive(Default)]
struct Scratch {
    members: Vec<NodeId>,
    /// The nodes that submitted the command batches of the current entry.
    proposers: Vec<NodeId>,
    batch: CommandBatch,
    details: CommandDetails,
}

impl StateMachine {
    /// Creates a state machine that has applied nothing, and resets the state to the semantics of
    /// the first apply version.
    pub fn new(
        host: Arc<dyn Host>,
        proposals: Arc<Proposals>,
        stats: Arc<NodeStats>,
        clocks: Arc<dyn Clocks>,
        storage: SharedStorage,
        removed: Arc<RemovedNodes>,
    ) -> Self {
        host.state().reset_rules_version(rules::FIRST);
        host.state().set_share_bound(None);

        Self {
            host,
            proposals,
            stats,
            clocks,
            storage,
            removed,
            share_holder: ShareHolderFeed::default(),
            early_replies: None,
            log: None,
            forwarded_redis_requests: 0,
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

    /// Configures the state machine for a running node, which starts from `start_snapshot`.
    /// `share_holder` is notified of every entry that may concern it.
    pub(crate) fn for_node(
        self,
        share_holder: Arc<LocalShareHolder>,
        early_replies: Option<Arc<EarlyReplies>>,
        start_snapshot: Option<Snapshot>,
    ) -> Self {
        Self {
            share_holder: ShareHolderFeed::new(share_holder),
            early_replies,
            start_snapshot: start_snapshot.map(|start| (start.meta, start.snapshot)),
            ..self
        }
    }

    /// Makes `apply` load entry payloads from `log`. See [`LogStore::with_deferred_data`].
    pub(crate) fn with_log(self, log: LogStore) -> Self {
        Self { log: Some(log), ..self }
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Returns the time of the last applied entry that has a timestamp.
    pub(crate) fn now(&self) -> Now {
        self.now
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Applies the next entry. In a replay, the future is always ready at once.
    ///
    /// # Errors
    ///
    /// Fails if the entry has a version that this release does not support. The node must then
    /// stop, or it would diverge from the nodes that understand the entry.
    pub(crate) async fn apply_entry(&mut self, entry: LogEntry) -> io::Result<()> {
        debug_assert!(
            !self.share_holder.is_behind(),
            "the share holder has not seen the previous entry"
        );

        let log_id = entry.log_id;
        let now = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(EncodedEntry(bytes)) => self.apply_data(log_id, bytes).await?,
            EntryPayload::Membership(membership) => {
                self.record_removed(&membership);
                self.membership = Membership::new(Some(log_id), membership);
                self.set_bound(self.bound.is_some());
                None
            }
        };

        self.applied = Some(log_id);
        if let Some(early_replies) = &self.early_replies {
            early_replies.record_applied(
                log_id.leader_id.term,
                core::mem::take(&mut self.forwarded_redis_requests),
            );
        }
        self.proposals.record_applied(log_id, now);
        Ok(())
    }

    /// Sets the state's share bound from the current number of voters, or clears the bound.
    fn set_bound(&mut self, is_bounded: bool) {
        // A joint configuration has two voter sets. Use the smaller.
        let voters =
            self.membership.membership().get_joint_config().iter().map(BTreeSet::len).min();
        self.bound = is_bounded.then(|| ShareBound { voters: voters.unwrap_or(1) });
        self.host.state().set_share_bound(self.bound);
    }

    /// Adds the members that are missing from `next` to the removed nodes, and drops any removed
    /// node that is a member again.
    fn record_removed(&self, next: &wire::Members) {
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

    /// Replaces the state with the local snapshot `number`. Fails if the snapshot cannot be read or
    /// used.
    pub(crate) fn restore_snapshot(&mut self, meta: &SnapshotMeta, number: u64) -> io::Result<()> {
        let restored = restore(&self.storage, &*self.host, number)?;
        self.on_snapshot_restored(meta, restored);
        Ok(())
    }

    fn on_snapshot_restored(&mut self, meta: &SnapshotMeta, restored: RestoredMeta) {
        let RestoredMeta { now, removed, format } = restored;
        self.now = now;

        // Until the next entry, the snapshot tells a leader how far the members were upgraded.
        let state = self.host.state();
        state.apply_rules_version(restored_rules_version(state, format));

        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.set_bound(self.host.state().rules_version() >= rules::WALL_TIME_STEPS);
        self.removed.send_replace(removed);

        self.publish_time();
        if let Some(early_replies) = &self.early_replies {
            early_replies.record_snapshot();
        }
        self.proposals.record_snapshot(self.applied, self.now);
        self.share_holder.notify(self.now);
    }

    /// Passes the current members to the usage totals. `before` is the time of the previous entry,
    /// in Unix seconds.
    fn sync_members(&mut self, before: u32) {
        let state = self.host.state();
        if state.totals().is_in_use() {
            self.scratch.members.clear();
            self.scratch
                .members
                .extend(self.membership.membership().nodes().map(|(node, _)| *node));
            let Scratch { members, proposers, .. } = &self.scratch;
            let now = self.now;
            state.apply_billing(BillingCommand::SyncMembers { members, proposers, before, now });
        }
        self.scratch.proposers.clear();
    }

    fn publish_time(&self) {
        self.host.set_time(self.now);
        self.host.state().observe_time(self.now);
        if let Some(audit) = self.host.audit() {
            audit.on_time_advanced(self.now);
        }
    }

    /// Switches the state to the semantics of an entry's apply version. Returns whether the share
    /// bound has changed.
    fn activate_apply_version(&mut self, apply_version: u8) -> bool {
        let state = self.host.state();
        let version = RulesVersion::for_apply_version(apply_version);
        state.apply_rules_version(version);

        // The steps and the bound follow the entry even if the state has a higher version.
        let has_wall_time_steps = version >= rules::WALL_TIME_STEPS;
        if has_wall_time_steps {
            state.enable_wall_time_steps(self.now.time)
        } else {
            state.reset_wall_time_steps()
        }

        let has_changed = has_wall_time_steps != self.bound.is_some();
        if has_changed {
            self.set_bound(has_wall_time_steps);
        }
        has_changed
    }

    /// Applies an entry that a leader proposed, and returns its time.
    ///
    /// A malformed entry is skipped, and gives `None`. This is deterministic: every node sees the
    /// same bytes, also after a restart.
    async fn apply_data(&mut self, log_id: LogId, bytes: Bytes) -> io::Result<Option<Now>> {
        let data = match EntryData::decode(bytes) {
            Ok(data) => data,
            Err(other @ Malformed::UnsupportedVersion { .. }) => {
                let message = format!("cannot apply entry {} of the log: {other}", log_id.index);
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            Err(malformed) => {
                self.log_skipped(log_id, malformed);
                return Ok(None);
            }
        };

        let before = to_epoch_secs(self.now.calendar());
        // Leaders assign increasing timestamps, but time must not move backwards even if one fails
        // to.
        self.now = self.now.advanced_to(data.now);
        let now = self.now;
        let host = Arc::clone(&self.host);
        let state = host.state();
        let concerns_share_holder = self.activate_apply_version(data.apply_version)
            || state.has_outstanding_shares()
            || !matches!(data.action, Action::Batches(_));
        // A `SetClock` entry must not change any counter, because the table has already been
        // copied.
        if !matches!(data.action, Action::SetClock(_)) {
            self.expire(now);
        }

        match data.action {
            Action::Batches(batches) => self.apply_batches(log_id, batches).await,
            Action::Fence => {}
            Action::WindowOffset(seconds) => self.now = now.with_window_offset(seconds),
            Action::SetClock(to) => {
                let table =
                    self.next_table.take().map(|table| *table).or_else(self.copy_table(now, to));
                let table = table.ok_or_else(|| io::Error::other("the table is in use"))?;
                self.now = Now::new(now.time, to);
                host.set_time(self.now);
                state.set_clock(table);
            }
            Action::Change { id, change } => {
                self.apply_change(log_id, &id, &change, data.apply_version)
            }
            Action::Checksum => self.hash_state(log_id),
        }

        self.sync_members(before);
        self.publish_time();
        if concerns_share_holder || state.has_outstanding_shares() {
            self.share_holder.notify(self.now);
        }
        Ok(Some(self.now))
    }

    /// Applies an operator's change, unless it needs a newer apply version than `rules`, the
    /// version of its entry.
    fn apply_change(&self, log_id: LogId, id: &ProposalId, change: &[u8], rules: u8) {
        let policy_before = self.host.policy_version();
        let outcome = if self.host.required_apply_version(change) > rules {
            Err(ChangeRefusal::OutdatedNode)
        } else {
            self.host.apply_change(change, self.now)
        };

        // A policy that is only announced is not in force yet.
        let is_applied = match outcome {
            Ok(ChangeResult::Policy(_)) => self.host.policy_version() != policy_before,
            Ok(ChangeResult::Batch(ref results)) => !results.is_empty(),
            ref outcome => outcome.is_ok(),
        };
        if is_applied && id.node != self.proposals.node() {
            logging::info!(
                entry = log_id.index,
                node = id.node,
                "changed at another node: its log says who changed what"
            );
        }

        self.proposals.complete_change(id, outcome);
    }

    /// Starts hashing the state as of this entry, so that nodes can detect divergence.
    fn hash_state(&mut self, log_id: LogId) {
        // No hash can be taken while a snapshot is being written. A missing hash does not count as
        // divergence.
        let Some(hash) = self.host.state().begin_hash(self.now) else { return };
        let stats = Arc::clone(&self.stats);
        let record_checksum = move |hash| stats.report.record_checksum(log_id.index, hash);

        // A replay needs the hash before it applies the next entry.
        if self.is_replay() {
            return record_checksum(hash.finish(|| true));
        }
        self.hashing = Some(HashTask::start(hash, record_checksum));
    }

    /// Expires what is due at `now`. The work per entry is bounded, so this requests another entry
    /// if more is due.
    fn expire(&mut self, now: Now) {
        if self.host.state().expire(&mut DecisionClock::at(now)) {
            self.slice_bytes += EXPIRY_BYTES;
            self.stats.due.expiry.store(true, Ordering::Relaxed);
            self.proposals.wake.notify_one();
        }
    }

    /// Returns whether this state machine is replaying the log of a stopped node.
    fn is_replay(&self) -> bool {
        self.share_holder.is_absent()
    }

    fn is_slice_over(&self) -> bool {
        self.slice_bytes > self.proposals.tuning().slice_bytes_max && !self.is_replay()
    }

    /// Yields to other tasks if the slice is used up, then counts `bytes` that are about to be
    /// applied.
    async fn yield_if_due(&mut self, bytes: usize) {
        if self.is_slice_over() {
            tokio::task::yield_now().await;
            self.slice_bytes = 0;
        }
        self.slice_bytes += bytes;
    }

    /// Does the expensive preparation for an entry on another thread, so that Raft keeps running.
    async fn prepare_entry(&mut self, index: u64, data: EntryData) -> io::Result<()> {
        match data.action {
            Action::Change { change, .. } => {
                if let Some(slow_part) = self.host.prepare(&change) {
                    // If the node runs out of memory here, this log line identifies the entry.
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

    /// Returns a closure that copies the table for the wall time `to`. The closure returns `None`
    /// while a snapshot is being written.
    fn copy_table(&self, now: Now, to: UtcTime) -> impl FnOnce() -> Option<Table> + use<> {
        let host = Arc::clone(&self.host);
        move || host.state().table_for_clock(now, to)
    }

    fn log_skipped(&self, log_id: LogId, malformed: Malformed) {
        if self.stats.malformed_log_throttle.try_acquire() {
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
                entry = log.load_data(entry.log_id, following, &mut ahead).await?;
            }
            if let EntryPayload::Normal(EncodedEntry(bytes)) = &entry.payload
                && !has_batches(bytes)
                && let Ok(data) = EntryData::decode(bytes.clone())
            {
                self.yield_if_due(bytes.len()).await;
                self.prepare_entry(entry.log_id.index, data).await?;
            }

            self.apply_entry(entry).await?;
            if let Some(responder) = responder {
                responder.send(ApplyResponse);
            }
            self.share_holder.catch_up(self.now).await?;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Self::SnapshotBuilder> {
        Some(self.get_snapshot_builder().await)
    }

    /// Captures the state for a snapshot. openraft calls this between two entries, so the snapshot
    /// is exact at one log index.
    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        if let Some(hash_task) = self.hashing.take() {
            hash_task.cancel().await;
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

        // The format records the active apply version. After a restart from this snapshot, the
        // entries that follow it must be applied by the same rules.
        let format = format_for(self.host.state().rules_version());
        let pending = Some(capture(&*self.host, || (point, ())).map(|pending| PendingSnapshot {
            cluster: pending.cluster.with_format(format),
            ..pending
        }));

        let storage = Arc::clone(&self.storage);
        let stats = Arc::clone(&self.stats);
        SnapshotWriter { pending, meta, storage, stats }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let storage = Arc::clone(&self.storage);
        let host = Arc::clone(&self.host);
        let restored = run_blocking(move || restore(&storage, &*host, snapshot.number)).await??;
        self.on_snapshot_restored(meta, restored);
        self.share_holder.catch_up(self.now).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.applied.is_none() {
            return Ok(self
                .start_snapshot
                .clone()
                .map(|(meta, snapshot)| Snapshot { meta, snapshot }));
        }

        let storage = Arc::clone(&self.storage);
        let read = move || {
            let storage = lock(&storage);
            storage.latest_number().map(|number| (number, snapshot_meta(&storage, number)))
        };
        Ok(run_blocking(read).await?.map(|(number, meta)| match meta {
            Ok(meta) => Snapshot { meta, snapshot: SnapshotFile { number } },
            Err(error) => {
                // Returning the error would stop Raft, although the state in memory is intact.
                // `NO_SNAPSHOT` cannot be sent, so openraft retries, and by then `node/damage.rs`
                // has written a new snapshot.
                self.stats.files.damage.send_replace(Some(DamagedFile {
                    snapshot: Some(number),
                    description: error.to_string(),
                    found_at: self.clocks.raw(),
                }));
                Snapshot { meta: SnapshotMeta::default(), snapshot: NO_SNAPSHOT }
            }
        }))
    }
}
