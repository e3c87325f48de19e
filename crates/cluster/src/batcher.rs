//! Turns proposals into Raft log entries.
//!
//! An entry costs an fsync and a round of messages, so one entry per request would be too slow. A
//! fixed batching interval would add latency on an idle node. The leader instead proposes at once
//! if no entry is in flight. Proposals that arrive meanwhile share the next entry, so entries grow
//! with the load. `BatchDelay` decides when the next entry need not wait for the previous one, and
//! `in_flight` limits how many entries are in flight.
//!
//! Every node runs one batcher task, whose work depends on the node's role:
//!
//! | role | what the batcher does |
//! | --- | --- |
//! | leader with a quorum | merges local and forwarded proposals into entries |
//! | leader without a quorum | proposes nothing, and returns local proposals to `Proposals` |
//! | follower | forwards local proposals to the leader, once it has caught up |
//! | no known leader | leaves local proposals waiting |
//!
//! Proposals also wait until the node has applied an entry of the minimum apply version. A leader's
//! first fence is such an entry.
//!
//! The leader makes every choice that replicas could not make deterministically, and writes the
//! result into the entry: the timestamp, the apply version, which commands to refuse for lack of
//! memory, and the effects of Redis commands. When only time has to advance, the leader proposes a
//! *fence*, an entry that carries nothing else. The batcher never delivers outcomes. The origin
//! node learns them by applying the entry.
//!
//! Early reply permits and the backlog are explained in the `early` module. A variable named `raw`
//! is a reading of this node's raw monotonic clock, in nanoseconds.

mod clock;

mod evaluation;

mod forwarding;

mod inbox;

mod capacity;

mod in_flight;

mod leader;

mod early_permits;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::storage::RaftStateMachine;
use tokio::time::sleep;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_platform::clock::Timestamper;

use crate::early::EarlyReplies;
use crate::formats::entry::{Action, EntryData};
use crate::formats::versions::FIRST_APPLY_VERSION;
use crate::host::{Clocks, Host};
use crate::peer::Links;
use crate::proposals::Proposals;
use crate::stats::NodeStats;
use crate::storage::log_budget::LogCapacity;
use crate::timing::tick::{Tick, after};
use crate::types::{EncodedEntry, LeaderId, Membership, NodeId, TypeConfig, since_quorum_ack};
use crate::version_gate::{VersionGate, active_version, is_min_version_active};

use forwarding::{ForwardFrame, Proposal};
use in_flight::EntryLoad;
use leader::{EntryOutcome, EntrySource, LeaderState};

#[cfg(any(test, fuzzing))]
pub(crate) use forwarding::forwarded_batches;

pub use inbox::Inbox;

/// The leader stops accepting its own proposals once those in its queues represent this many callers.
/// Forwarded proposals have the same limit, which they can exceed by one full inbox.
const QUEUE_MAX: usize = 16_384;

/// The maximum size of a frame of forwarded proposals.
const FRAME_BYTES_MAX: usize = 900 << 10;
/// An upper bound on the framing overhead of one forwarded proposal.
const FRAMING_BYTES_MAX: usize = 64;

/// How often the batcher polls for changes that do not wake it: deadlines and the node's role. An
/// idle batcher polls at each [slow tick](Tick::slow) instead.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait before retrying an entry that Raft did not append.
const RETRY_AFTER: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// This node leads and has a quorum. It has applied an entry of its own term, and therefore all
    /// earlier entries.
    Leader(LeaderId),
    /// This node leads, but has no quorum or has not yet applied an entry of its own term.
    UnreadyLeader,
    /// This node is in contact with the leader.
    Follower { leader: NodeId, term: u64 },
    /// This node knows no leader, has lost contact with it, or follows a leader that has not
    /// activated the minimum apply version.
    NoLeader,
}

/// The task that proposes this node's proposals, or forwards them to the leader.
pub struct Batcher<SM: RaftStateMachine<TypeConfig>> {
    raft: Raft<TypeConfig, SM>,
    proposals: Arc<Proposals>,
    inbox: Arc<Inbox>,
    links: Arc<dyn Links>,
    host: Arc<dyn Host>,
    clocks: Arc<dyn Clocks>,
    stats: Arc<NodeStats>,
    early_replies: Option<Arc<EarlyReplies>>,
    /// `None` on a follower, and on a new leader that is still waiting for clock reports. Kept when
    /// the leader loses its quorum, because it may resume in the same term.
    leader_state: Option<LeaderState>,
    last_election: Election,
    forwarding: Option<ForwardingState>,
    /// The log index that a follower must apply before it forwards: the leader's commit index when
    /// contact began, or 0 once that entry is applied. `None` in other roles.
    catch_up_index: Option<u64>,
}

struct RaftStopped;

/// The last election that this node won.
#[derive(Default)]
struct Election {
    term: u64,
    /// When this node first became a ready leader in `term`, on the raw clock.
    ready_at: u64,
}

/// A follower's position in the stream of proposals to one leader in one term.
#[derive(Clone, Copy)]
struct ForwardingState {
    leader: NodeId,
    term: u64,
    /// The highest sequence number sent over the current connection, or 0.
    last_sequence: u64,
}

impl<SM: RaftStateMachine<TypeConfig>> Batcher<SM> {
    pub fn new(
        raft: Raft<TypeConfig, SM>,
        proposals: Arc<Proposals>,
        inbox: Arc<Inbox>,
        links: Arc<dyn Links>,
        host: Arc<dyn Host>,
        clocks: Arc<dyn Clocks>,
        stats: Arc<NodeStats>,
    ) -> Self {
        Self {
            raft,
            proposals,
            inbox,
            links,
            host,
            clocks,
            stats,
            early_replies: None,
            leader_state: None,
            last_election: Election::default(),
            forwarding: None,
            catch_up_index: None,
        }
    }

    /// Runs until Raft stops.
    pub(crate) async fn run(mut self, log: Arc<dyn LogCapacity>, tick: Tick) {
        let proposals = Arc::clone(&self.proposals);
        let mut check_timer = pin!(sleep(Duration::ZERO));
        let mut gather_timer = pin!(sleep(Duration::ZERO));

        let mut is_idle = false;
        let mut linger_timer = None;

        loop {
            let is_timer_due = select! {
                () = poll_fn(|context| self.poll_in_flight(context)) => false,
                () = proposals.wake.notified() => false,
                () = &mut check_timer => true,
                () = &mut gather_timer, if linger_timer.is_some() => {
                    linger_timer = None;
                    false
                }
            };
            // An entry may have completed even if another branch won the select.
            let _ = poll_fn(|context| Poll::Ready(self.poll_in_flight(context))).await;
            let role = self.role();
            let raw = self.clocks.raw();
            let is_catching_up = self.hold_while_catching_up(role);

            // An idle batcher may not yet have told `Proposals` that the leader is gone.
            if is_timer_due || (is_idle && role == Role::NoLeader) {
                self.proposals.expire(self.has_leader_for_proposals(role));
            }
            if is_timer_due || is_idle {
                is_idle = is_timer_due && self.is_idle(role) && log.has_capacity_for(0);
                check_timer.as_mut().reset(match is_idle {
                    // An early reply permit expires after two ticks, so it must be renewed.
                    true if self.early_replies.is_some() && self.leader_state.is_some() => {
                        tick.fast()
                    }
                    true => tick.slow(),
                    false => after(CHECK_INTERVAL),
                });
            }

            match role {
                Role::Leader(leader) => {
                    if self.lead(leader, is_timer_due, raw, &*log).await.is_err() {
                        break;
                    }
                }
                Role::Follower { leader, term } => {
                    // A later term has begun, so this node's own term cannot resume. The other
                    // nodes will resend their proposals to the new leader.
                    self.leader_state = None;
                    self.inbox.drain();
                    // With a full log, this node could not apply the entry to respond to its
                    // callers.
                    if !is_catching_up && log.has_capacity_for(0) {
                        self.forward(leader, term);
                    }
                }
                Role::UnreadyLeader | Role::NoLeader => self.return_unproposed(),
            }

            self.renew_early_permit(|| matches!(role, Role::Leader(_)) && log.has_capacity_for(0));

            let until = self.batch_delay_until(raw, role);
            if core::mem::replace(&mut linger_timer, until) != until
                && let Some(until) = until
            {
                gather_timer.as_mut().reset(after(Duration::from_nanos(until - raw)));
            }
        }

        self.proposals.stop();
    }

    /// Runs one iteration as the leader. `is_timer_due` is true if the periodic checks should run.
    async fn lead(
        &mut self,
        leader: LeaderId,
        is_timer_due: bool,
        raw: u64,
        log: &dyn LogCapacity,
    ) -> Result<(), RaftStopped> {
        if self.leader_state.as_ref().is_none_or(|leader_state| leader_state.leader != leader) {
            self.start_leading(leader);
        } else if is_timer_due {
            self.correct_clock();
            self.request_fence_for_reservations();
            self.request_version_activation();
        }

        // With a full log, the leader accepts no proposals. They soon time out, and their callers
        // can be told that nothing was charged.
        let mut has_more = false;
        let queued = self.leader_state.as_ref().map_or(0, |leader_state| leader_state.queue.len());
        if log.has_capacity_for(0) && is_min_version_active(&*self.host) {
            self.fill_queue();
            self.enqueue_buffered();
            has_more = self.evaluate(raw);
        } else {
            self.return_unproposed();
            self.enqueue_buffered();
        }

        if let Some(leader_state) = &mut self.leader_state {
            leader_state.start_queue_timer(queued, raw);
        }
        self.propose(log).await?;
        if has_more {
            self.proposals.wake.notify_one();
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Holds a follower's proposals until it has applied the entries that it missed while it had no
    /// leader. Returns whether they are held.
    fn hold_while_catching_up(&mut self, role: Role) -> bool {
        if !matches!(role, Role::Follower { .. }) {
            self.catch_up_index = None;
            return false;
        }

        let index = self.catch_up_index.unwrap_or(u64::MAX).min(self.inbox.committed());
        let is_held = index > 0 && self.proposals.hold_until_applied(index);
        self.catch_up_index = Some(if is_held { index } else { 0 });
        is_held
    }

    /// Returns whether a leader would currently accept a new proposal from this node.
    fn has_leader_for_proposals(&self, role: Role) -> bool {
        match role {
            Role::Leader(_) => true,
            Role::Follower { term, .. } => !self.proposals.has_in_doubt_before(term),
            Role::UnreadyLeader | Role::NoLeader => false,
        }
    }

    /// Returns when the earliest batching delay after `raw` ends, on the raw clock.
    fn batch_delay_until(&self, raw: u64, role: Role) -> Option<u64> {
        let at_leader = self
            .leader_state
            .as_ref()
            .and_then(|leading| {
                leading.paced_until.or(leading.linger.until()).or(leading.flush_linger_until)
            })
            .filter(|until| *until > raw);
        let at_callers = self.proposals.batch_delay_until(raw);
        let early_replies = self.early_replies.as_ref().filter(|_| matches!(role, Role::Leader(_)));
        let at_workers =
            early_replies.and_then(|early_replies| early_replies.due_in()).map(|nanos| raw + nanos);
        at_leader.into_iter().chain(at_callers).chain(at_workers).min()
    }

    fn role(&self) -> Role {
        if let Ok(leader) = self.raft.as_leader() {
            let has_quorum =
                has_quorum(&self.raft, since_quorum_ack(&leader), self.contact_timeout());
            let leader = leader.to_committed_leader_id();
            let is_ready = has_quorum && self.proposals.applied().leader() == Some(leader);
            return if is_ready { Role::Leader(leader) } else { Role::UnreadyLeader };
        }

        if !is_min_version_active(&*self.host) {
            return Role::NoLeader;
        }

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        match metrics.current_leader {
            Some(leader) if leader != self.proposals.node() && self.is_in_contact_with(leader) => {
                Role::Follower { leader, term: metrics.current_term }
            }
            _ => Role::NoLeader,
        }
    }

    /// Returns whether the batcher can sleep until the next slow tick, unless it is woken.
    fn is_idle(&self, role: Role) -> bool {
        let is_settled = match role {
            Role::Leader(leader) => {
                self.leader_state.as_ref().is_some_and(|leader_state| {
                    leader_state.leader == leader
                        && leader_state.queue.is_empty()
                        && leader_state.changes.is_empty()
                        && leader_state.evaluation.is_idle()
                }) && !self.is_reservation_due(Tick::SLOW)
            }
            Role::Follower { .. } => true,
            Role::UnreadyLeader | Role::NoLeader => false,
        };
        is_settled && self.proposals.waiting() == 0
    }

    fn contact_timeout(&self) -> Duration {
        self.proposals.timing().contact_timeout()
    }

    fn is_in_contact_with(&self, leader: NodeId) -> bool {
        self.inbox.has_recent_heartbeat(self.clocks.raw(), self.contact_timeout())
            && self.links.is_up(leader)
    }

    /// Sets up the leader state. Leaves it `None` if timestamps cannot be assigned yet, so that the
    /// next iteration tries again.
    fn start_leading(&mut self, leader: LeaderId) {
        let reading = self.clocks.read();
        if self.last_election.term != leader.term {
            self.last_election = Election { term: leader.term, ready_at: reading.raw };
        }

        let applied = self.proposals.applied();
        let timing = self.proposals.timing();
        let first_time = self.clocks.initial_time();
        let since = self.last_election.ready_at;
        let timestamper = clock::start(&applied, &self.stats, reading, first_time, since, timing);

        self.forwarding = None;
        let tuning = self.proposals.tuning();
        self.leader_state = timestamper.map(|timestamper| {
            LeaderState::new(leader, timestamper, tuning, self.early_replies.clone())
        });
        if let Some(early_replies) = &self.early_replies
            && self.leader_state.is_some()
        {
            early_replies.begin_term(leader.term);
        }
        self.proposals.requeue(leader.term);
        self.correct_clock();
    }

    /// Requests a fence if a reservation is due to expire. Reservations expire only during apply,
    /// and there may be no entries while all nodes deny requests from their own tables.
    fn request_fence_for_reservations(&self) {
        if self.is_reservation_due(Duration::ZERO) {
            self.stats.due.fence.store(true, Ordering::Relaxed);
        }
    }

    /// Requests a fence once the last member is upgraded. The fence carries the new apply version,
    /// which activates that version on all nodes.
    fn request_version_activation(&self) {
        let version_gate = VersionGate::new(&self.raft, &*self.links, &*self.host);
        if version_gate.min_for_entry() > active_version(&*self.host) {
            self.stats.due.fence.store(true, Ordering::Relaxed);
        }
    }

    /// Evaluates queued Redis requests. Returns true if it stopped early and should be called again
    /// soon.
    fn evaluate(&mut self, raw: u64) -> bool {
        let Some(leader_state) = &mut self.leader_state else { return false };
        if leader_state.evaluation.is_idle() || leader_state.is_backdating {
            return false;
        }

        let now = self.proposals.applied().now.advanced_to(leader_state.stamper.now(raw));
        let clocks = Arc::clone(&self.clocks);
        let clock = move || now.after(Nanos::new(clocks.raw().saturating_sub(raw)));
        leader_state.evaluation.advance(&self.host, &self.proposals, clock, &mut leader_state.queue)
    }

    fn is_reservation_due(&self, within: Duration) -> bool {
        let now = self.proposals.applied().now_at(self.clocks.raw());
        let then = now.map(|now| now.after(Nanos::new(within.as_nanos() as u64)));
        then.is_some_and(|then| self.host.state().reservations().is_due(then.time))
    }

    /// Steers wall time towards the majority's clocks, and schedules an entry if one is needed.
    fn correct_clock(&mut self) {
        let Some(leader_state) =
            self.leader_state.as_mut().filter(|leader_state| !leader_state.awaits_clock)
        else {
            return;
        };
        if matches!(leader_state.clock_entry, Some(Action::SetClock(_))) {
            return;
        }

        let applied = self.proposals.applied().now;
        let raw = self.clocks.raw();
        if let Some(entry) = clock::correct(&mut leader_state.stamper, applied, &self.stats, raw)
            && (matches!(entry, Action::Fence) || is_min_version_active(&*self.host))
        {
            leader_state.clock_entry = Some(entry);
        }
    }

    /// Sends this node's unsent proposals to the leader, in order.
    ///
    /// After a reconnect or a change of leader, starts again from the first pending proposal,
    /// because frames may have been lost. The leader ignores duplicates.
    fn forward(&mut self, leader: NodeId, term: u64) {
        // Pairs with the store in `Inbox::record_reconnected`. If the link reconnects after this
        // swap, the frames below follow a gap. The leader drops them, and the next iteration
        // resends everything.
        let is_reconnected = self.inbox.is_reconnected.swap(false, Ordering::AcqRel);
        let mut last_sequence = match self.forwarding {
            Some(to) if (to.leader, to.term) == (leader, term) && !is_reconnected => {
                to.last_sequence
            }
            _ => {
                self.proposals.requeue(term);
                0
            }
        };

        self.proposals.record_committed(self.inbox.committed());
        loop {
            let mut frame = ForwardFrame::new(term, last_sequence);
            let mut bytes = 0;
            while let Some((id, payload, submitted_at)) = self
                .proposals
                .next_to_forward(term, |more| bytes == 0 || bytes + more < FRAME_BYTES_MAX)
            {
                let proposal = Proposal::new(id, payload, submitted_at);
                bytes += proposal.bytes() + FRAMING_BYTES_MAX;
                last_sequence = last_sequence.max(id.sequence);
                frame.submitted_at = frame.submitted_at.into_iter().chain(submitted_at).min();
                frame.proposals.push(proposal);
            }

            if frame.proposals.is_empty() {
                break;
            }

            let count = frame.proposals.len() as u64;
            if !self.links.send(leader, frame.encode()) {
                // Make the next iteration resend everything.
                self.forwarding = None;
                return;
            }
            self.stats.counts.forwarded.fetch_add(count, Ordering::Relaxed);
        }

        self.forwarding = Some(ForwardingState { leader, term, last_sequence });
    }

    /// Moves rejected, local and forwarded proposals into the leader's queue, in that order.
    fn fill_queue(&mut self) {
        let Some(leader_state) = &mut self.leader_state else { return };
        leader_state.requeue_rejected();
        let term = leader_state.leader.term;

        // A full queue applies backpressure. Local proposals stay in `Proposals` until they expire.
        // Forwarded ones stay in the inbox, and a full inbox pauses the links.
        let (mut local, forwarded) = leader_state.queued_callers_by_origin();
        while local < QUEUE_MAX
            && let Some((id, payload, submitted_at)) =
                self.proposals.next_to_forward(term, |_| true)
        {
            // No deduplication is needed: `Proposals` hands out a proposal again only after it was
            // returned.
            local += leader_state.push_local(Proposal::new(id, payload, submitted_at));
        }

        if forwarded >= QUEUE_MAX {
            return;
        }

        let metrics = self.raft.metrics();
        // Only members may write to the log. A joining node is not affected, because it hears from
        // the leader only once it is a member.
        for frame in self.inbox.drain() {
            if is_from_member(&frame, &metrics.borrow_watched().membership_config) {
                leader_state.receive(frame, &*self.host, &self.stats);
            }
        }
    }

    /// Moves this node's proposals from the leader's queue back to `Proposals`. They are in no
    /// entry, so if they expire, their callers can be told that nothing was charged.
    ///
    /// Effects records stay in the queue while there is a backlog of early replies.
    fn return_unproposed(&mut self) {
        let has_backlog = self.has_backlog();
        let Some(leader_state) = &mut self.leader_state else { return };
        leader_state.requeue_rejected();

        let node = self.proposals.node();
        let (mut returned, forwarded) = core::mem::take(&mut leader_state.queue)
            .into_iter()
            .partition::<VecDeque<Proposal>, _>(|proposal| {
            let must_stay = || has_backlog && proposal.is_for_redis();
            proposal.id().node == node && !must_stay()
        });
        leader_state.queue = forwarded;

        let (local_changes, forwarded_changes) = core::mem::take(&mut leader_state.changes)
            .into_iter()
            .partition::<VecDeque<Proposal>, _>(|change| change.id().node == node);
        leader_state.changes = forwarded_changes;

        returned.extend(local_changes);
        returned.extend(leader_state.evaluation.remove_from_node(node));
        self.proposals.return_unproposed(returned.iter().map(|proposal| proposal.id().sequence));
    }

    /// Returns where the next entry comes from, or `None` if the entry has to wait for earlier
    /// entries or for more proposals. If both sources are ready, they take turns.
    fn next_source(&mut self) -> Option<EntrySource> {
        let has_backlog = self.has_backlog();
        let leader_state = self.leader_state.as_mut()?;
        if (has_backlog || leader_state.awaits_clock) && !leader_state.unapplied.is_empty() {
            return None;
        }

        let has_change = leader_state.has_ready_change();
        let batch_delay = *self.stats.latency.batch_delay();
        let raw = self.clocks.raw();
        let is_queue_ready = !leader_state.should_wait(batch_delay, raw)
            && !leader_state.should_wait_for_flushes(self.host.state(), batch_delay, raw);
        let is_queue_next =
            is_queue_ready && leader_state.was_last_a_change && !leader_state.queue.is_empty();
        if has_change && !is_queue_next {
            return Some(EntrySource::Changes);
        }
        is_queue_ready.then_some(EntrySource::Queue)
    }

    /// Returns the next entry's action and timestamp, or `None` if there is nothing to propose.
    fn next_entry(
        &mut self,
        source: EntrySource,
        log: &dyn LogCapacity,
        raw: u64,
    ) -> Option<(Action, Now)> {
        let has_backlog = self.has_backlog();
        let leader_state = self.leader_state.as_mut()?;
        if core::mem::take(&mut leader_state.awaits_clock) {
            // Raft may have rejected the clock change, so take the time from the applied state.
            let applied = self.proposals.applied();
            leader_state.stamper = Timestamper::resume(applied.now, applied.raw);
        }
        let stamp = leader_state.stamper.now(raw);
        let now = || self.proposals.applied().now.advanced_to(stamp);

        let latest = self
            .early_replies
            .as_ref()
            .and_then(|early_replies| early_replies.clamp_timestamp(stamp.time));
        let was_backdating = core::mem::replace(&mut leader_state.is_backdating, latest.is_some());
        if was_backdating && !leader_state.is_backdating {
            self.proposals.wake.notify_one();
        }
        if has_backlog {
            leader_state.requeue_rejected();
        }
        if let Some(latest) = latest {
            // This entry is backdated so that the backlog's records stay valid. It contains no
            // checks, because a check must not be decided at a time before it arrived. Nodes take
            // their time from the last entry, so a fence with the current time has to follow.
            self.stats.due.fence.store(true, Ordering::Relaxed);
            leader_state.enqueue_buffered(&self.proposals);
            let records = leader_state.next_records(&*self.host, log.entry_bytes_max(), now())?;
            return Some((records, leader_state.stamper.next_timestamp_capped(raw, latest)));
        }

        if source == EntrySource::Changes {
            return Some((leader_state.next_change()?, leader_state.stamper.next_timestamp(raw)));
        }

        let action = match leader_state.next_action(&self.stats.due) {
            Some(action) => action,
            None if leader_state.queue.is_empty() => return None,
            None if log.has_capacity_for(0) => {
                leader_state.next_batches(&*self.host, log.entry_bytes_max(), now())?
            }
            // Records that were replied to early must not be dropped. They still fit, because a
            // full log has half a segment to spare and no further records are created.
            None if has_backlog => {
                leader_state.next_records(&*self.host, log.entry_bytes_max(), now())?
            }
            None => return None,
        };
        Some((action, leader_state.stamper.next_timestamp(raw)))
    }

    /// Proposes entries until the queue is empty or the next entry has to wait.
    async fn propose(&mut self, log: &dyn LogCapacity) -> Result<(), RaftStopped> {
        loop {
            let Some(source) = self.next_source() else { return Ok(()) };
            let proposed_at = self.clocks.raw();
            let Some((mut action, now)) = self.next_entry(source, log, proposed_at) else {
                return Ok(());
            };
            let Some(leader_state) = &mut self.leader_state else { return Ok(()) };
            if let Some(waited) = leader_state.stop_queue_timer(proposed_at) {
                self.stats.latency.leader_queue.record(waited);
            }

            let version_gate = VersionGate::new(&self.raft, &*self.links, &*self.host);
            let needed = required_apply_version(&mut action, &version_gate, &*self.host);
            let apply_version =
                leader_state.advance_apply_version(needed.max(version_gate.min_for_entry()));
            let data = EntryData { now, apply_version, action };
            let bytes = data.encode();
            self.stats.counts.record_proposed(&data, bytes.len());

            let (responder, response_rx) = ProgressResponder::complete_only();
            let write = self.raft.write(EncodedEntry(bytes));
            let write = write.with_leader(leader_state.leader).responder(responder);
            if write.await.is_err() {
                return Err(RaftStopped);
            }

            let load = EntryLoad::for_action(&data.action);
            leader_state.in_flight.add(load, proposed_at);
            leader_state.was_last_a_change = matches!(load, EntryLoad::Change { .. });
            leader_state.unapplied.push(Box::pin(async move {
                let outcome = match response_rx.await {
                    Ok(Ok(_)) => EntryOutcome::Applied { proposed_at },
                    Ok(Err(ClientWriteError::ForwardToLeader(_))) => {
                        sleep(RETRY_AFTER).await;
                        EntryOutcome::Rejected(data.into_proposals())
                    }
                    _ => EntryOutcome::Unknown,
                };
                (load, outcome)
            }));
        }
    }

    /// Collects the outcomes of proposed entries. Ready if there was at least one.
    fn poll_in_flight(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(leader_state) = &mut self.leader_state else { return Poll::Pending };
        let mut any = Poll::Pending;
        while let Poll::Ready(Some((load, end))) = leader_state.unapplied.poll_next_unpin(context) {
            any = Poll::Ready(());
            leader_state.in_flight.remove(load);
            match end {
                EntryOutcome::Applied { proposed_at } => {
                    self.stats.record_commit(self.clocks.raw().saturating_sub(proposed_at));
                }
                EntryOutcome::Rejected(proposals) => {
                    self.stats.counts.resubmitted.fetch_add(1, Ordering::Relaxed);
                    leader_state.to_retry.extend(proposals);
                }
                EntryOutcome::Unknown => {}
            }
        }
        any
    }
}

/// Returns the apply version that `action` needs. Marks batches that some member could not decode
/// as `TOO_NEW`, so that all nodes skip them.
fn required_apply_version(
    action: &mut Action,
    version_gate: &VersionGate<'_>,
    host: &dyn Host,
) -> u8 {
    match action {
        Action::Change { change, .. } => {
            let needed = host.required_apply_version(change);
            // If some member is too old, label the entry with a lower version than the change
            // needs. All nodes then refuse the change.
            version_gate.require(needed).map_or(FIRST_APPLY_VERSION, |()| needed)
        }
        Action::Batches(batches) => version_gate.for_batches(batches),
        Action::Fence | Action::Checksum | Action::WindowOffset(_) | Action::SetClock(_) => {
            FIRST_APPLY_VERSION
        }
    }
}

/// Returns whether a quorum has acknowledged this leader within `span`. A sole voter receives no
/// acknowledgements, and is its own quorum.
pub(crate) fn has_quorum<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
    since_ack: Option<Duration>,
    span: Duration,
) -> bool {
    // A restarted leader still has its vote, but does not lead until it is re-elected.
    since_ack.is_some_and(|since| since < span) || raft.voter_ids().count() == 1 && raft.is_leader()
}

fn is_from_member(frame: &ForwardFrame, members: &Membership) -> bool {
    let Some(first) = frame.proposals.first() else { return false };
    members.membership().get_node(&first.id().node).is_some()
}
