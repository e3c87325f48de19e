//! The state of a leader: the [proposals] that wait in its queue, and the entries that it makes of
//! them.
//!
//! Besides checks and changes, the queue has flushes of [shareholders], and [records] of what Redis
//! commands have done. With [early replies], the frontends' threads, or workers, make such records
//! too. The leader gives each entry a [stamp] and [rules], and measures its waits in [raw time].
//!
//! [proposals]: crate::Proposals
//! [shareholders]: tollkeeper_engine::memory::Shareholder
//! [rules]: crate::versions
//! [raw time]: crate::Clocks::raw
//! [stamp]: crate::batcher::clock
//! [records]: tollkeeper_engine::store::effects::Record
//! [early replies]: crate::early

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ahash::AHashMap;
use bytes::Buf;
use futures_util::stream::FuturesUnordered;
use tollkeeper_engine::batch::{ANY_POLICY, CommandBatch};
use tollkeeper_engine::state::State;
use tollkeeper_engine::state::headroom::MemoryDemand;
use tollkeeper_engine::time::Now;
use tollkeeper_platform::clock::Timestamper;
use tollkeeper_platform::logging;

use crate::early::{EarlyReplies, QuorumAckClock};
use crate::formats::command_batch::{has_other_window, is_from_share_holder};
use crate::formats::entry::{
    Action, BATCHES_MAX, CHANGE_BYTES_MAX, COMMANDS_PER_ENTRY, ENTRY_BYTES_MAX, HEADER_BYTES,
    Malformed, ProposalId, TOO_NEW, decode_batch,
};
use crate::formats::versions::{BILLING_APPLY_VERSION, FIRST_APPLY_VERSION, UNITS_APPLY_VERSION};
use crate::host::{ChangeRefusal, Host};
use crate::peer::BoxFuture;
use crate::proposals::{COALESCED_PARTS_MAX, Proposals};
use crate::stats::NodeStats;
use crate::stats::due::DueEntries;
use crate::timing::batch_delay::{AdaptiveLinger, BatchDelay, LINGER_NANOS_MAX};
use crate::timing::tuning::Tuning;
use crate::types::{LeaderId, NodeId};

use super::UNAPPLIED_MAX;
use super::capacity::{refuse_without_capacity, set_growth_budget};
use super::evaluation::EvaluationQueue;
use super::forwarding::{ForwardFrame, Proposal};

/// Stands for the version of a policy that is not in force.
const NO_POLICY: u64 = u64::MAX;

/// The state of this node while it leads in one term.
pub(super) struct LeaderState {
    pub(super) leader: LeaderId,
    pub(super) stamper: Timestamper,
    /// Proposals that wait for an entry.
    pub(super) queue: VecDeque<Proposal>,
    /// Requests of Redis clients, which go into the queue once they are evaluated.
    pub(super) evaluation: EvaluationQueue,
    pub(super) quorum_ack: QuorumAckClock,
    /// Whether entries are stamped in the past, so that records with early replies stay valid. Such
    /// entries have only records. Nothing is evaluated meanwhile, so that the other proposals need
    /// not wait long.
    pub(super) is_backdating: bool,
    /// What each other node has forwarded so far.
    received: AHashMap<NodeId, LastReceived>,
    /// The sequence number of the last proposal of this node.
    own_sequence: u64,
    /// Entries that are proposed and not applied.
    pub(super) unapplied: FuturesUnordered<BoxFuture<'static, EntryOutcome>>,
    /// Proposals of entries that Raft did not append. They are proposed again.
    pub(super) to_retry: Vec<Proposal>,
    /// An entry about the time that goes before all others. The first one is an [`Action::Fence`].
    pub(super) clock_entry: Option<Action>,
    /// Whether an entry that changes the clock is on its way. The next stamp depends on it.
    pub(super) awaits_clock: bool,
    /// The wait for the callers of the last entry.
    pub(super) linger: AdaptiveLinger,
    /// Until which raw time flushes wait for those of other shareholders.
    pub(super) flush_linger_until: Option<u64>,
    /// The rules that its entries have begun. They may not be applied yet.
    active_version: u8,
    /// The number of callers in the last entry, until `gathering` has been told of them.
    last_callers: usize,
    /// The memory that the last entries may take once they are applied, the newest first.
    demands: [MemoryDemand; UNAPPLIED_MAX],
    /// Memory for checking forwarded groups.
    scratch_batch: CommandBatch,
}

/// What has become of a proposed entry.
pub(super) enum EntryOutcome {
    /// It was proposed at this raw time.
    Applied { proposed_at: u64 },
    /// Raft did not append it. If this node still leads, it tries again.
    Rejected(Vec<Proposal>),
    /// The next leader decides, or Raft has stopped.
    Unknown,
}

/// The last proposal that a node forwarded.
#[derive(Clone, Copy)]
struct LastReceived {
    incarnation: u64,
    sequence: u64,
}

impl LeaderState {
    pub(super) fn new(
        leader: LeaderId,
        stamper: Timestamper,
        tuning: &Tuning,
        early: Option<Arc<EarlyReplies>>,
    ) -> Self {
        Self {
            leader,
            stamper,
            queue: VecDeque::new(),
            evaluation: EvaluationQueue::new(leader.term, tuning.redis, early),
            quorum_ack: QuorumAckClock::default(),
            is_backdating: false,
            received: AHashMap::new(),
            own_sequence: 0,
            unapplied: FuturesUnordered::new(),
            to_retry: Vec::new(),
            clock_entry: Some(Action::Fence),
            awaits_clock: false,
            linger: AdaptiveLinger::new(tuning.callers_min),
            flush_linger_until: None,
            active_version: FIRST_APPLY_VERSION,
            last_callers: 0,
            demands: Default::default(),
            scratch_batch: CommandBatch::default(),
        }
    }

    /// The rules for the next entry, which are at least the `needed` ones. Rules that have begun
    /// never end, even if a member goes down while the first entry with them is on its way.
    pub(super) fn advance_apply_version(&mut self, needed: u8) -> u8 {
        let rules = needed.max(self.active_version);
        if rules >= UNITS_APPLY_VERSION {
            self.active_version = rules;
        }
        rules
    }

    pub(super) fn queued_callers(&self) -> usize {
        self.queue.iter().map(Proposal::callers).sum()
    }

    /// Queues a proposal of this node, and returns by how many callers the queue has grown.
    pub(super) fn push_local(&mut self, proposal: Proposal) -> usize {
        let queued = self.queue.len();
        let before = core::mem::replace(&mut self.own_sequence, proposal.id().sequence);
        self.push(proposal, before);
        self.queue.get(queued).map_or(0, Proposal::callers)
    }

    /// Queues a proposal that this leader has not had yet. `before` is the sequence number of the
    /// last one from its node, or 0.
    #[inline]
    fn push(&mut self, proposal: Proposal, before: u64) {
        match proposal {
            Proposal::Batch(batch) if batch.policy == ANY_POLICY => self.evaluation.push(batch),
            Proposal::Batch(mut batch) if before > 0 => {
                // Each caller in a bundle uses up a sequence number (`proposals/coalescing.rs`). So if
                // proposal 15 follows proposal 12, it has three callers.
                let numbers = batch.id.sequence.saturating_sub(before);
                batch.callers = numbers.clamp(1, COALESCED_PARTS_MAX as u64) as usize;
                self.queue.push_back(Proposal::Batch(batch));
            }
            proposal => self.queue.push_back(proposal),
        }
    }

    /// Queues the records of workers behind the other records, and before what came after those.
    pub(super) fn enqueue_buffered(&mut self, proposals: &Proposals) {
        self.requeue_rejected();
        let behind = self.queue.iter().rposition(Proposal::is_for_redis).map_or(0, |last| last + 1);
        let later = self.queue.split_off(behind);
        self.queue.extend(self.evaluation.drain_buffered(proposals));
        self.queue.extend(later);
    }

    /// Puts rejected proposals back at the front of the queue, in their order.
    pub(super) fn requeue_rejected(&mut self) {
        for proposal in self.to_retry.drain(..).rev() {
            self.queue.push_front(proposal);
        }
    }

    /// Queues the proposals that a follower forwarded, except those that are here already, and
    /// those that no node could perform.
    ///
    /// It ignores a frame of another term, and a frame that does not follow the ones before it. The
    /// follower sends both again: it hears of the new term, and of the broken connection that made
    /// the gap.
    pub(super) fn receive(&mut self, frame: ForwardFrame, host: &dyn Host, stats: &NodeStats) {
        let Some(first) = frame.proposals.first() else { return };
        let ProposalId { node, incarnation, .. } = *first.id();
        let known = self.received.get(&node).filter(|known| known.incarnation == incarnation);
        let last = known.map_or(0, |known| known.sequence);
        let follows_gap = frame.prev_sequence > last;
        if frame.term != self.leader.term || follows_gap {
            return;
        }

        for proposal in frame.proposals {
            let ProposalId { node, incarnation, sequence } = *proposal.id();
            let last =
                self.received.entry(node).or_insert(LastReceived { incarnation, sequence: 0 });
            if last.incarnation != incarnation {
                *last = LastReceived { incarnation, sequence: 0 };
            }
            if sequence <= last.sequence {
                continue;
            }
            let before = core::mem::replace(&mut last.sequence, sequence);

            match validate(&proposal, host, &mut self.scratch_batch) {
                Ok(()) => self.push(proposal, before),
                Err(invalid) if stats.malformed_log_throttle.try_acquire() => {
                    logging::warn!(
                        peer = node,
                        why = invalid.to_string(),
                        "refused a forwarded proposal"
                    );
                }
                // The proposal is dropped here too. Only the warning is left out, because it is not
                // due.
                Err(_) => {}
            }
        }
    }

    /// Whether the queue should wait: for entries that are `unapplied`, or for the callers that the
    /// last one has answered.
    pub(super) fn should_wait(
        &mut self,
        batch_delay: BatchDelay,
        unapplied: usize,
        raw: u64,
    ) -> bool {
        let mut bytes = 0;
        let is_short = self.queue.iter().all(|proposal| {
            bytes += proposal.bytes();
            batch_delay.should_delay(bytes)
        });
        if unapplied > 0 {
            return is_short && batch_delay.should_delay(0);
        }

        let waiting = self.queued_callers();
        if self.last_callers > 0 && batch_delay.should_delay(0) {
            self.linger.begin(waiting, self.last_callers, raw);
        }
        self.last_callers = 0;
        self.linger.should_wait(waiting, is_short, raw)
    }

    /// Whether the queue has only flushes, which should wait for those of the other shareholders.
    /// All shareholders flush at the same moments, so that one entry can have them all.
    pub(super) fn should_wait_for_flushes(
        &mut self,
        state: &State,
        batch_delay: BatchDelay,
        raw: u64,
    ) -> bool {
        let is_flush = |proposal: &Proposal| match proposal {
            Proposal::Batch(batch) => is_from_share_holder(&batch.body),
            Proposal::Change(..) => false,
        };
        let gathers = state.has_outstanding_shares()
            && batch_delay.should_delay(0)
            && !self.queue.is_empty()
            && {
                let registry = state.share_registry();
                self.queue.len() < registry.holders().len()
                    && self.queue.iter().all(is_flush)
                    && !registry.is_awaiting_flush()
            };

        self.flush_linger_until =
            gathers.then(|| self.flush_linger_until.unwrap_or(raw + LINGER_NANOS_MAX));
        self.flush_linger_until.is_some_and(|until| raw < until)
    }

    /// What the next entry does, if there is anything but requests to do.
    pub(super) fn next_action(&mut self, due: &DueEntries) -> Option<Action> {
        if let Some(action) = self.clock_entry.take() {
            self.awaits_clock = !matches!(action, Action::Fence);
            return Some(action);
        }
        if due.fence.swap(false, Ordering::Relaxed) {
            return Some(Action::Fence);
        }
        if due.take_checksum_request() {
            return Some(Action::Checksum);
        }
        if let Some(Proposal::Change(..)) = self.queue.front() {
            let Some(Proposal::Change(id, change)) = self.queue.pop_front() else { return None };
            return Some(Action::Change { id, change });
        }
        let is_idle = self.queue.is_empty() && self.unapplied.is_empty();
        (is_idle && due.expiry.swap(false, Ordering::Relaxed)).then_some(Action::Fence)
    }

    /// Like [`LeaderState::next_batches`], with nothing but the records of Redis clients.
    pub(super) fn next_records(
        &mut self,
        host: &dyn Host,
        bytes_max: usize,
        now: Now,
    ) -> Option<Action> {
        let (records, others) = self.queue.drain(..).partition(Proposal::is_for_redis);
        self.queue = records;
        let action = self.next_batches(host, bytes_max, now);
        self.queue.extend::<VecDeque<_>>(others);
        action
    }

    /// The requests for the next entry, which is applied at about `now`. It has at most
    /// `bytes_max`, unless a single group has more. The largest group fits into a segment of a real
    /// node.
    pub(super) fn next_batches(
        &mut self,
        host: &dyn Host,
        bytes_max: usize,
        now: Now,
    ) -> Option<Action> {
        let table = host.state().table();
        let mut headroom = host.state().headroom(&table);
        for unapplied in self.demands.iter().take(self.unapplied.len()) {
            headroom.add(*unapplied);
        }

        let mut demand = MemoryDemand::default();
        let mut batches = Vec::new();
        let mut bytes = HEADER_BYTES;
        let mut commands = 0;
        while let Some(Proposal::Batch(_)) = self.queue.front() {
            let Some(Proposal::Batch(mut batch)) = self.queue.pop_front() else { break };
            // A body begins with the number of its commands.
            let count = batch
                .body
                .get(..size_of::<u32>())
                .map_or(0, |mut count| count.get_u32_le() as usize);
            let mut needs = MemoryDemand::default();
            let is_never_refused =
                is_from_share_holder(&batch.body) || matches!(batch.policy, ANY_POLICY | TOO_NEW);
            if !is_never_refused {
                if has_other_window(&batch.body, now) {
                    // The group was resolved for another calendar window than that of `now`.
                    // Without a policy, all nodes find it stale, and its own node resolves it
                    // again.
                    batch.policy = NO_POLICY;
                }
                needs = refuse_without_capacity(&table, &mut headroom, &mut batch, count, now);
            }
            if host.state().totals().is_in_use()
                || batch.required_version() >= BILLING_APPLY_VERSION
            {
                set_growth_budget(host.state(), &headroom, &mut batch);
            }

            // The group is measured last, because its refusals may have far more bytes than its
            // body.
            bytes += batch.bytes();
            commands += count;
            let is_entry_full = bytes > bytes_max.min(ENTRY_BYTES_MAX)
                || commands > COMMANDS_PER_ENTRY
                || batches.len() >= BATCHES_MAX;
            if is_entry_full && !batches.is_empty() {
                self.queue.push_front(Proposal::Batch(batch));
                break;
            }

            demand += needs;
            batches.push(batch);
        }

        self.last_callers = batches.iter().map(|batch| batch.callers).sum();
        if batches.is_empty() {
            return None;
        }
        debug_assert!(batches.len() <= BATCHES_MAX, "no node could decode the entry");
        self.demands.rotate_right(1);
        self.demands[0] = demand;
        Some(Action::Batches(batches))
    }
}

/// Why the leader keeps a forwarded proposal out of the log.
#[derive(Debug, thiserror::Error)]
enum InvalidProposal {
    #[error(transparent)]
    Batch(Malformed),
    #[error("a change must have at most {CHANGE_BYTES_MAX} bytes, but has {0}")]
    ChangeTooLong(usize),
    #[error(transparent)]
    Change(ChangeRefusal),
}

/// Checks that every node can perform a proposal. `scratch` saves allocating a group for each one.
fn validate(
    proposal: &Proposal,
    host: &dyn Host,
    scratch: &mut CommandBatch,
) -> Result<(), InvalidProposal> {
    match proposal {
        Proposal::Batch(proposed) => {
            decode_batch(proposed.body.clone(), scratch).map_err(InvalidProposal::Batch)
        }
        Proposal::Change(_, change) if change.len() > CHANGE_BYTES_MAX => {
            Err(InvalidProposal::ChangeTooLong(change.len()))
        }
        Proposal::Change(_, change) => host.check_change(change).map_err(InvalidProposal::Change),
    }
}
