//! The batcher's state for one term as leader: the queue of proposals, and how it is cut into
//! entries.
//!
//! The queue holds command batches, share holders' flushes and Redis effects records. Operators'
//! changes have a queue of their own, so that neither kind waits behind a burst of the other. Delays
//! are measured on the raw monotonic clock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ahash::AHashMap;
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
use crate::formats::versions::{APPLY_VERSION_MIN, IDEMPOTENCY_KEYS_APPLY_VERSION};
use crate::host::{ChangeRefusal, Host};
use crate::peer::BoxFuture;
use crate::proposals::{COALESCED_PARTS_MAX, Proposals};
use crate::stats::NodeStats;
use crate::stats::due::DueEntries;
use crate::timing::batch_delay::{AdaptiveLinger, BatchDelay, LINGER_NANOS_MAX};
use crate::timing::tuning::Tuning;
use crate::types::{LeaderId, NodeId};

use super::capacity::{refuse_without_capacity, set_growth_budget};
use super::evaluation::EvaluationQueue;
use super::forwarding::{ForwardFrame, Proposal};
use super::in_flight::{ENTRIES_MAX, EntryLoad, InFlightEntries};

/// A policy version that never matches, so that apply reports the batch as stale and the origin
/// resolves it again.
const NO_POLICY: u64 = u64::MAX;

pub(super) struct LeaderState {
    pub(super) leader: LeaderId,
    pub(super) stamper: Timestamper,
    pub(super) queue: VecDeque<Proposal>,
    /// The changes that can be proposed next.
    pub(super) changes: VecDeque<Proposal>,
    /// Redis requests, which move to `queue` once they are evaluated.
    pub(super) evaluation: EvaluationQueue,
    pub(super) quorum_ack: QuorumAckClock,
    /// True while entries get past timestamps so that the records of early replies stay valid. Such
    /// entries contain only records. Evaluation pauses meanwhile, so that other proposals are not
    /// held up for long.
    pub(super) is_backdating: bool,
    /// The last proposal that each follower forwarded, for detecting duplicates and gaps.
    received: AHashMap<NodeId, LastReceived>,
    /// The sequence number of the last local proposal.
    own_sequence: u64,
    pub(super) unapplied: FuturesUnordered<BoxFuture<'static, (EntryLoad, EntryOutcome)>>,
    /// The load of the `unapplied` entries.
    pub(super) in_flight: InFlightEntries,
    /// When the queue may have its next entry, if the queue waits for that time.
    pub(super) paced_until: Option<u64>,
    /// Whether the last entry was a change, in which case the queue goes next.
    pub(super) was_last_a_change: bool,
    /// Proposals from entries that Raft did not append.
    pub(super) to_retry: Vec<Proposal>,
    /// A fence or clock change to propose before anything else. Each term starts with a fence.
    pub(super) clock_entry: Option<Action>,
    /// True while a clock change is in flight. The next timestamp depends on its outcome.
    pub(super) awaits_clock: bool,
    /// Delays the next entry until the previous entry's callers have sent their next requests.
    pub(super) linger: AdaptiveLinger,
    /// When queued flushes stop waiting for those of other share holders.
    pub(super) flush_linger_until: Option<u64>,
    /// The apply version that this leader's entries have activated. Those entries may not be
    /// applied yet.
    active_version: u8,
    /// The number of callers in the last entry. Reset to 0 once `linger` has seen it.
    last_callers: usize,
    /// The memory that each of the latest entries may add when it is applied, newest first.
    demands: [MemoryDemand; ENTRIES_MAX],
    /// Reused to validate forwarded batches without allocating.
    scratch_batch: CommandBatch,
    /// The proposal whose wait in `queue` is being measured, and when the wait began.
    timed: Option<(ProposalId, u64)>,
}

/// Where the next entry comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntrySource {
    Changes,
    /// The queue, or an entry that the leader needs itself, such as a fence.
    Queue,
}

pub(super) enum EntryOutcome {
    /// `proposed_at` is on the raw clock.
    Applied { proposed_at: u64 },
    /// Raft did not append the entry. Its proposals are retried if this node still leads.
    Rejected(Vec<Proposal>),
    /// Raft has stopped, or the next leader determines whether the entry commits.
    Unknown,
}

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
            changes: VecDeque::new(),
            evaluation: EvaluationQueue::new(leader.term, tuning.redis, early),
            quorum_ack: QuorumAckClock::default(),
            is_backdating: false,
            received: AHashMap::new(),
            own_sequence: 0,
            unapplied: FuturesUnordered::new(),
            in_flight: InFlightEntries::default(),
            paced_until: None,
            was_last_a_change: false,
            to_retry: Vec::new(),
            clock_entry: Some(Action::Fence),
            awaits_clock: false,
            linger: AdaptiveLinger::new(tuning.callers_min),
            flush_linger_until: None,
            active_version: APPLY_VERSION_MIN,
            last_callers: 0,
            demands: Default::default(),
            scratch_batch: CommandBatch::default(),
            timed: None,
        }
    }

    /// Returns the apply version for the next entry, which is at least `needed`.
    ///
    /// An activated version stays active, even if a member goes down while the first entry of that
    /// version is in flight.
    pub(super) fn advance_apply_version(&mut self, needed: u8) -> u8 {
        self.active_version = needed.max(self.active_version);
        self.active_version
    }

    /// Returns the number of callers that the queued proposals from this node represent, and the
    /// number for all other nodes.
    pub(super) fn queued_callers_by_origin(&self) -> (usize, usize) {
        let mut local = 0;
        let mut forwarded = 0;
        for proposal in self.queue.iter().chain(&self.changes) {
            let is_local = proposal.id().node == self.leader.node_id;
            *if is_local { &mut local } else { &mut forwarded } += proposal.callers();
        }
        (local, forwarded)
    }

    /// Starts to measure the wait of the proposal at `position`, which has just been queued. Only
    /// one proposal is measured at a time, so proposals need no timestamps.
    pub(super) fn start_queue_timer(&mut self, position: usize, raw: u64) {
        if self.timed.is_none() || position == 0 {
            self.timed = self.queue.get(position).map(|proposal| (*proposal.id(), raw));
        }
    }

    /// Returns how long the measured proposal has waited, if it has left the queue.
    pub(super) fn stop_queue_timer(&mut self, raw: u64) -> Option<u64> {
        let has_left =
            |(id, _): &mut (ProposalId, u64)| self.queue.iter().all(|proposal| proposal.id() != id);
        self.timed.take_if(has_left).map(|(_, queued_at)| raw.saturating_sub(queued_at))
    }

    /// Queues one of this node's proposals, and returns how many callers that added to `queue`.
    pub(super) fn push_local(&mut self, proposal: Proposal) -> usize {
        let queued = self.queue.len();
        let prev_sequence = core::mem::replace(&mut self.own_sequence, proposal.id().sequence);
        self.push(proposal, prev_sequence);
        self.queue.get(queued).map_or(0, Proposal::callers)
    }

    /// Queues a new proposal. `prev_sequence` is the previous sequence number from the same node,
    /// or 0.
    #[inline]
    fn push(&mut self, proposal: Proposal, prev_sequence: u64) {
        match proposal {
            Proposal::Batch(batch) if batch.policy == ANY_POLICY => self.evaluation.push(batch),
            Proposal::Batch(mut batch) if prev_sequence > 0 => {
                // Each caller in a coalesced batch consumes a sequence number (see
                // `proposals/coalescing.rs`). If proposal 15 follows proposal 12, it has three
                // callers.
                let numbers = batch.id.sequence.saturating_sub(prev_sequence);
                batch.callers = numbers.clamp(1, COALESCED_PARTS_MAX as u64) as usize;
                self.queue.push_back(Proposal::Batch(batch));
            }
            Proposal::Change(..) => self.changes.push_back(proposal),
            Proposal::Batch(_) => self.queue.push_back(proposal),
        }
    }

    /// Queues the workers' buffered records directly behind the last queued record, or at the front
    /// if there is none.
    pub(super) fn enqueue_buffered(&mut self, proposals: &Proposals) {
        self.requeue_rejected();
        let behind = self.queue.iter().rposition(Proposal::is_for_redis).map_or(0, |last| last + 1);
        let later = self.queue.split_off(behind);
        self.queue.extend(self.evaluation.drain_buffered(proposals));
        self.queue.extend(later);
    }

    pub(super) fn requeue_rejected(&mut self) {
        for proposal in self.to_retry.drain(..).rev() {
            match proposal {
                Proposal::Batch(_) => self.queue.push_front(proposal),
                Proposal::Change(..) => self.changes.push_front(proposal),
            }
        }
    }

    /// Queues a forwarded frame's proposals, skipping duplicates and invalid ones.
    ///
    /// Drops a frame that is from another term or follows a gap. The follower resends the proposals
    /// when it learns of the new term, or of the broken connection that caused the gap.
    pub(super) fn receive(&mut self, frame: ForwardFrame, host: &dyn Host, stats: &NodeStats) {
        let Some(first) = frame.proposals.first() else { return };
        let ProposalId { node, incarnation, .. } = *first.id();
        let known = self.received.get(&node).filter(|known| known.incarnation == incarnation);
        let last = known.map_or(0, |known| known.sequence);
        let follows_gap = frame.prev_sequence > last;
        if frame.term != self.leader.term || follows_gap {
            return;
        }

        for mut proposal in frame.proposals {
            let ProposalId { node, incarnation, sequence } = *proposal.id();
            let last =
                self.received.entry(node).or_insert(LastReceived { incarnation, sequence: 0 });
            if last.incarnation != incarnation {
                *last = LastReceived { incarnation, sequence: 0 };
            }
            if sequence <= last.sequence {
                continue;
            }
            let prev_sequence = core::mem::replace(&mut last.sequence, sequence);
            if let Proposal::Batch(batch) = &mut proposal {
                batch.submitted_at = frame.submitted_at;
            }

            match validate(&proposal, host, &mut self.scratch_batch) {
                Ok(()) => self.push(proposal, prev_sequence),
                Err(invalid) if stats.malformed_log_throttle.try_acquire() => {
                    logging::warn!(
                        peer = node,
                        why = invalid.to_string(),
                        "refused a forwarded proposal"
                    );
                }
                // The proposal is still dropped. Only the warning is throttled.
                Err(_) => {}
            }
        }
    }

    /// Returns whether a change is waiting, and may be proposed now.
    pub(super) fn has_ready_change(&self) -> bool {
        !self.changes.is_empty() && self.clock_entry.is_none() && self.in_flight.accepts_change()
    }

    pub(super) fn next_change(&mut self) -> Option<Action> {
        let Proposal::Change(id, change) = self.changes.pop_front()? else { return None };
        Some(Action::Change { id, change })
    }

    /// Returns whether to delay the queue's next entry: until entries in flight are applied, until
    /// `paced_until`, or until the previous entry's callers have sent their next requests.
    pub(super) fn should_wait(&mut self, batch_delay: BatchDelay, raw: u64) -> bool {
        let next_entry_at = self.in_flight.next_entry_at(batch_delay.round_trip());
        self.paced_until = next_entry_at.filter(|at| raw < *at && !self.queue.is_empty());
        if next_entry_at.is_none_or(|at| raw < at) {
            return true;
        }

        let mut bytes = 0;
        let is_small = self.queue.iter().all(|proposal| {
            bytes += proposal.bytes();
            batch_delay.should_delay(bytes)
        });
        if self.in_flight.entries() > 0 {
            return is_small && batch_delay.should_delay(0);
        }

        let waiting = self.queue.iter().map(Proposal::callers).sum();
        if self.last_callers > 0 && batch_delay.should_delay(0) {
            self.linger.begin(waiting, self.last_callers, raw);
        }
        self.last_callers = 0;
        self.linger.should_wait(waiting, is_small, raw)
    }

    /// Returns whether the queue holds only flushes that should wait for those of other share
    /// holders. All holders flush at the same times, so that their flushes can share one entry.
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
        let should_linger = state.has_outstanding_shares()
            && batch_delay.should_delay(0)
            && !self.queue.is_empty()
            && {
                let registry = state.share_registry();
                self.queue.len() < registry.holders().len()
                    && self.queue.iter().all(is_flush)
                    && !registry.is_awaiting_flush()
            };

        self.flush_linger_until =
            should_linger.then(|| self.flush_linger_until.unwrap_or(raw + LINGER_NANOS_MAX));
        self.flush_linger_until.is_some_and(|until| raw < until)
    }

    /// Returns the next action that the leader needs itself, if one is due.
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
        let is_idle = self.queue.is_empty() && self.unapplied.is_empty();
        (is_idle && due.expiry.swap(false, Ordering::Relaxed)).then_some(Action::Fence)
    }

    /// Like `next_batches`, but takes only Redis effects records.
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

    /// Takes batches from the front of the queue for an entry that will be applied at about `now`.
    ///
    /// The entry exceeds `bytes_max` only if its first batch does. Even the largest batch fits in a
    /// log segment of production size.
    pub(super) fn next_batches(
        &mut self,
        host: &dyn Host,
        bytes_max: usize,
        now: Now,
    ) -> Option<Action> {
        let table = host.state().table();
        let mut headroom = host.state().refresh_headroom(&table);
        for unapplied in self.demands.iter().take(self.in_flight.entries()) {
            headroom.add(*unapplied);
        }

        let mut demand = MemoryDemand::default();
        let mut batches = Vec::new();
        let mut bytes = HEADER_BYTES;
        let mut commands = 0;
        while let Some(Proposal::Batch(_)) = self.queue.front() {
            let Some(Proposal::Batch(mut batch)) = self.queue.pop_front() else { break };
            let count = batch.record_count();
            let mut needs = MemoryDemand::default();
            let is_never_refused =
                is_from_share_holder(&batch.body) || matches!(batch.policy, ANY_POLICY | TOO_NEW);
            if !is_never_refused {
                if has_other_window(&batch.body, batch.submitted_at, now) {
                    batch.policy = NO_POLICY;
                }
                needs = refuse_without_capacity(&table, &mut headroom, &mut batch, count, now);
            }
            if host.state().totals().is_in_use()
                || batch.required_version() >= IDEMPOTENCY_KEYS_APPLY_VERSION
            {
                set_growth_budget(host.state(), &headroom, &mut batch);
            }

            // Measure the batch last, because its refusals can be much larger than its body.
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

#[derive(Debug, thiserror::Error)]
enum InvalidProposal {
    #[error(transparent)]
    Batch(Malformed),
    #[error("a change must have at most {CHANGE_BYTES_MAX} bytes, but has {0}")]
    ChangeTooLong(usize),
    #[error(transparent)]
    Change(ChangeRefusal),
}

/// Checks that every node will be able to apply a forwarded proposal.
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
