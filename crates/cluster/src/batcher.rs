//! Forwards this node's [proposals] to the leader. On the leader, it puts proposals into log
//! entries.
//!
//! Each node runs one batcher, as one task. What it does depends on the node's role:
//!
//! | role | what the batcher does |
//! | --- | --- |
//! | leader with a majority | takes its own proposals and forwarded ones, and proposes entries |
//! | leader without a majority | proposes nothing, and takes its own proposals back |
//! | follower | forwards its proposals to the leader |
//! | no leader known | keeps its proposals |
//!
//! The leader proposes at once if no entry is on its way. What arrives meanwhile goes into the next
//! entry, so entries grow with the load. `pace` says when the next entry need not wait.
//!
//! Proposals *gather* while they wait for others to go into the same entry.
//!
//! The leader gives each entry its [stamp] and its [rules], and proposes [fences] when only the
//! time has to move on. Requests of Redis clients go into the log as [records] of their effects.
//! Offers and the backlog belong to [early replies]. A variable named `raw` has the [raw time].
//!
//! [proposals]: crate::Proposals
//! [fences]: crate::entry::Action::Fence
//! [rules]: crate::versions
//! [raw time]: crate::Clocks::raw
//! [stamp]: crate::batcher::clock
//! [records]: tollkeeper_engine::store::effects::Record
//! [early replies]: crate::early

mod clock;

mod evaluation;

mod forwarding;

mod inbox;

mod capacity;

mod leader;

mod offers;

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
use tollkeeper_platform::clock::Stamper;

use crate::common_rules::{CommonRules, begun_rules};
use crate::early::EarlyReplies;
use crate::formats::entry::{Action, EntryData};
use crate::formats::versions::{CLOCK_RULES, FIRST_RULES, UNITS_RULES};
use crate::host::{Clocks, Host};
use crate::peer::Links;
use crate::proposals::Proposals;
use crate::storage::log_budget::LogCapacity;
use crate::timing::tick::{Tick, after};
use crate::types::{EncodedEntry, LeaderId, Membership, NodeId, TypeConfig, since_quorum_ack};
use crate::vitals::Vitals;

use forwarding::{ForwardFrame, Proposal};
use leader::{EntryEnd, LeaderState};

#[cfg(any(test, fuzzing))]
pub(crate) use forwarding::forwarded_groups;

pub use inbox::Inbox;

/// The most entries that a leader has proposed and not applied. With two, the disk and the network
/// always have work. More would make entries smaller, and each entry has a high fixed cost.
const UNAPPLIED_MAX: usize = 3;

/// A leader with this many callers in its queue takes no more. One full inbox may come on top.
const QUEUE_MAX: usize = 16_384;

/// The most bytes of one frame of forwarded proposals.
const FRAME_BYTES_MAX: usize = 900 << 10;
/// An upper bound on the bytes that a frame adds to one proposal.
const FRAMING_BYTES_MAX: usize = 64;

/// How often the batcher looks for changes that nobody notifies it of: deadlines and the node's
/// role. An idle one looks at each [slow tick](Tick::slow).
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How long a leader waits before it proposes an entry again that Raft did not append.
const RETRY_AFTER: Duration = Duration::from_millis(5);

/// This node's role, as far as the batcher needs to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// The leader of this term. It has applied an entry of its own term, so it has applied all
    /// earlier entries too.
    Leader(LeaderId),
    /// A leader that has not applied an entry of its own term yet, or that no majority answers.
    UnreadyLeader,
    /// A follower of this leader, in this term.
    Follower { leader: NodeId, term: u64 },
    /// The node knows no leader, or does not hear from it.
    NoLeader,
}

/// Forwards proposals, or proposes entries. The page of this module has a table of when.
pub struct Batcher<SM: RaftStateMachine<TypeConfig>> {
    raft: Raft<TypeConfig, SM>,
    proposals: Arc<Proposals>,
    inbox: Arc<Inbox>,
    links: Arc<dyn Links>,
    host: Arc<dyn Host>,
    clocks: Arc<dyn Clocks>,
    vitals: Arc<Vitals>,
    early: Option<Arc<EarlyReplies>>,
    /// Set while this node leads. It stays while the leader has no majority, because the leader may
    /// go on in the same term.
    leading: Option<LeaderState>,
    /// The last election that this node has won.
    elected: Election,
    /// Set while this node forwards to a leader.
    forwarding: Option<Forwarding>,
}

/// Raft takes no more entries, so the batcher ends.
struct RaftStopped;

/// An election that this node has won.
#[derive(Default)]
struct Election {
    term: u64,
    /// The raw time at which the node was first ready to lead in that term.
    ready_at: u64,
}

/// How far this node has forwarded its proposals to one leader.
#[derive(Clone, Copy)]
struct Forwarding {
    leader: NodeId,
    term: u64,
    /// The highest sequence number sent to this leader over the present connection; 0 if none was.
    last_sequence: u64,
}

impl<SM: RaftStateMachine<TypeConfig>> Batcher<SM> {
    /// A batcher for the node that has these proposals.
    pub fn new(
        raft: Raft<TypeConfig, SM>,
        proposals: Arc<Proposals>,
        inbox: Arc<Inbox>,
        links: Arc<dyn Links>,
        host: Arc<dyn Host>,
        clocks: Arc<dyn Clocks>,
        vitals: Arc<Vitals>,
    ) -> Self {
        Self {
            raft,
            proposals,
            inbox,
            links,
            host,
            clocks,
            vitals,
            early: None,
            leading: None,
            elected: Election::default(),
            forwarding: None,
        }
    }

    /// Runs until Raft stops.
    pub(crate) async fn run(mut self, log: Arc<dyn LogCapacity>, tick: Tick) {
        let proposals = Arc::clone(&self.proposals);
        let mut check_timer = pin!(sleep(Duration::ZERO));
        let mut gather_timer = pin!(sleep(Duration::ZERO));

        let mut is_idle = false;
        let mut gathers_until = None;

        loop {
            let is_timer_due = select! {
                () = poll_fn(|context| self.poll_entries(context)) => false,
                () = proposals.wake.notified() => false,
                () = &mut check_timer => true,
                () = &mut gather_timer, if gathers_until.is_some() => {
                    gathers_until = None;
                    false
                }
            };
            // Another branch may have won, although an entry has ended too.
            let _ = poll_fn(|context| Poll::Ready(self.poll_entries(context))).await;
            let role = self.role();
            let raw = self.clocks.raw();

            // An idle batcher may not have noted yet that its leader is gone.
            if is_timer_due || (is_idle && role == Role::NoLeader) {
                self.proposals.expire(self.has_leader_for_proposals(role));
            }
            if is_timer_due || is_idle {
                is_idle = is_timer_due && self.is_idle(role) && log.has_capacity_for(0);
                check_timer.as_mut().reset(match is_idle {
                    // An offer of early replies ends after two ticks, so it must be renewed.
                    true if self.early.is_some() && self.leading.is_some() => tick.fast(),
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
                    // This node's own leadership is over for good, because a later term has begun.
                    // The other nodes forward their proposals again, to the new leader.
                    self.leading = None;
                    self.inbox.drain();
                    // With a full log, this node could not apply the entry and answer its callers.
                    if log.has_capacity_for(0) {
                        self.forward(leader, term);
                    }
                }
                Role::UnreadyLeader | Role::NoLeader => self.return_unproposed(),
            }

            self.renew_offer(|| matches!(role, Role::Leader(_)) && log.has_capacity_for(0));

            let until = self.gathers_until(raw, role);
            if core::mem::replace(&mut gathers_until, until) != until
                && let Some(until) = until
            {
                gather_timer.as_mut().reset(after(Duration::from_nanos(until - raw)));
            }
        }

        self.proposals.stop();
    }

    /// Does one pass of a leader's work. `is_timer_due` says that the periodic check is due.
    async fn lead(
        &mut self,
        leader: LeaderId,
        is_timer_due: bool,
        raw: u64,
        log: &dyn LogCapacity,
    ) -> Result<(), RaftStopped> {
        if self.leading.as_ref().is_none_or(|leading| leading.leader != leader) {
            self.start_leading(leader);
        } else if is_timer_due {
            self.correct_clock();
            self.request_fence_for_reservations();
            self.announce_rules();
        }

        // With a full log the leader takes no proposals. They soon time out, and their callers can
        // be told that nothing was charged.
        let mut has_more = false;
        if log.has_capacity_for(0) {
            self.fill_queue();
            self.queue_gathered();
            has_more = self.evaluate(raw);
        } else {
            self.return_unproposed();
            self.queue_gathered();
        }

        self.propose(log).await?;
        if has_more {
            self.proposals.wake.notify_one();
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Whether some leader would take a new proposal of this node now.
    fn has_leader_for_proposals(&self, role: Role) -> bool {
        match role {
            Role::Leader(_) => true,
            Role::Follower { term, .. } => !self.proposals.has_doubts_before(term),
            Role::UnreadyLeader | Role::NoLeader => false,
        }
    }

    /// The first raw time after `raw` at which proposals stop waiting for others to share their
    /// entry.
    fn gathers_until(&self, raw: u64, role: Role) -> Option<u64> {
        let at_leader = self
            .leading
            .as_ref()
            .and_then(|leading| leading.gathering.until().or(leading.flushes_until))
            .filter(|until| *until > raw);
        let at_callers = self.proposals.gathers_until(raw);
        let early = self.early.as_ref().filter(|_| matches!(role, Role::Leader(_)));
        let at_workers = early.and_then(|early| early.due_in()).map(|nanos| raw + nanos);
        at_leader.into_iter().chain(at_callers).chain(at_workers).min()
    }

    fn role(&self) -> Role {
        if let Ok(leader) = self.raft.as_leader() {
            let has_quorum =
                has_quorum(&self.raft, since_quorum_ack(&leader), self.out_of_contact());
            let leader = leader.to_committed_leader_id();
            let is_ready = has_quorum && self.proposals.applied().leader() == Some(leader);
            return if is_ready { Role::Leader(leader) } else { Role::UnreadyLeader };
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

    /// Whether nothing here needs attention before the next slow tick, unless it wakes the batcher.
    fn is_idle(&self, role: Role) -> bool {
        let is_settled = match role {
            Role::Leader(leader) => {
                self.leading.as_ref().is_some_and(|leading| {
                    leading.leader == leader
                        && leading.queue.is_empty()
                        && leading.evaluation.is_idle()
                }) && !self.is_reservation_due(Tick::SLOW)
            }
            Role::Follower { .. } => true,
            Role::UnreadyLeader | Role::NoLeader => false,
        };
        is_settled && self.proposals.waiting() == 0
    }

    fn out_of_contact(&self) -> Duration {
        self.proposals.timing().out_of_contact()
    }

    fn is_in_contact_with(&self, leader: NodeId) -> bool {
        self.inbox.has_heard_leader(self.clocks.raw(), self.out_of_contact())
            && self.links.is_up(leader)
    }

    /// Begins to lead, once this node knows the time.
    fn start_leading(&mut self, leader: LeaderId) {
        let reading = self.clocks.read();
        if self.elected.term != leader.term {
            self.elected = Election { term: leader.term, ready_at: reading.raw };
        }

        let applied = self.proposals.applied();
        let timing = self.proposals.timing();
        let first_time = self.clocks.first_time();
        let since = self.elected.ready_at;
        let stamper = clock::start(&applied, &self.vitals, reading, first_time, since, timing);

        self.forwarding = None;
        let tuning = self.proposals.tuning();
        self.leading =
            stamper.map(|stamper| LeaderState::new(leader, stamper, tuning, self.early.clone()));
        if let Some(early) = &self.early
            && self.leading.is_some()
        {
            early.begin(leader.term);
        }
        self.proposals.requeue(leader.term);
        self.correct_clock();
    }

    /// Asks for an entry if a reservation is due. Only entries end reservations, and there may be
    /// none while all nodes deny from their own tables.
    fn request_fence_for_reservations(&self) {
        if self.is_reservation_due(Duration::ZERO) {
            self.vitals.due.fence.store(true, Ordering::Relaxed);
        }
    }

    /// Asks for an entry once the last member is upgraded. That entry has the new rules, which
    /// tells all nodes of the upgrade.
    fn announce_rules(&self) {
        let common = CommonRules::new(&self.raft, &*self.links, &*self.host);
        if common.of_every_entry() > begun_rules(&*self.host) {
            self.vitals.due.fence.store(true, Ordering::Relaxed);
        }
    }

    /// Evaluates requests of Redis clients. Returns whether it should go on soon.
    fn evaluate(&mut self, raw: u64) -> bool {
        let Some(leading) = &mut self.leading else { return false };
        if leading.evaluation.is_idle() || leading.is_backdating {
            return false;
        }

        let now = self.proposals.applied().now.advanced_to(leading.stamper.now(raw));
        let common = CommonRules::new(&self.raft, &*self.links, &*self.host);
        let are_all_upgraded =
            common.require(UNITS_RULES).is_ok() || self.host.state().store().serials().applied > 0;

        let clocks = Arc::clone(&self.clocks);
        let clock = move || now.after(Nanos::new(clocks.raw().saturating_sub(raw)));
        leading.evaluation.go_on(
            &self.host,
            &self.proposals,
            clock,
            are_all_upgraded,
            &mut leading.queue,
        )
    }

    fn is_reservation_due(&self, within: Duration) -> bool {
        let now = self.proposals.applied().now_at(self.clocks.raw());
        let then = now.map(|now| now.after(Nanos::new(within.as_nanos() as u64)));
        then.is_some_and(|then| self.host.state().reservations().is_due(then.time))
    }

    /// Makes wall time follow the clocks of a majority.
    fn correct_clock(&mut self) {
        let Some(leading) = self.leading.as_mut().filter(|leading| !leading.awaits_clock) else {
            return;
        };
        if matches!(leading.clock_entry, Some(Action::SetClock(_))) {
            return;
        }

        let applied = self.proposals.applied().now;
        let raw = self.clocks.raw();
        let common = CommonRules::new(&self.raft, &*self.links, &*self.host);
        // Every version knows a fence. The other entries need `CLOCK_RULES`. If windows are ahead
        // (`applied.lead`), an entry with these rules is applied already, so all members know them.
        if let Some(entry) = clock::correct(&mut leading.stamper, applied, &self.vitals, raw)
            && (matches!(entry, Action::Fence)
                || applied.lead.seconds > 0
                || common.require(CLOCK_RULES).is_ok())
        {
            leading.clock_entry = Some(entry);
        }
    }

    /// Forwards this node's unsent proposals to the leader, in order.
    ///
    /// After a new connection or a new leader, it starts again from the first proposal: frames may
    /// have been lost with the old connection. The leader ignores those that it has.
    fn forward(&mut self, leader: NodeId, term: u64) {
        // Pairs with `Inbox::note_reconnected`. If the link reconnects after this line, the frames
        // below leave a gap. The leader drops them, and the next pass starts again.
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

        loop {
            let mut frame = ForwardFrame { term, after: last_sequence, proposals: Vec::new() };
            let mut bytes = 0;
            while let Some((id, payload)) = self
                .proposals
                .next_to_forward(term, |more| bytes == 0 || bytes + more < FRAME_BYTES_MAX)
            {
                let proposal = Proposal::new(id, payload);
                bytes += proposal.bytes() + FRAMING_BYTES_MAX;
                last_sequence = last_sequence.max(id.sequence);
                frame.proposals.push(proposal);
            }

            if frame.proposals.is_empty() {
                break;
            }

            let count = frame.proposals.len() as u64;
            if !self.links.send(leader, frame.encode()) {
                // The next pass forwards everything again.
                self.forwarding = None;
                return;
            }
            self.vitals.counts.forwarded.fetch_add(count, Ordering::Relaxed);
        }

        self.forwarding = Some(Forwarding { leader, term, last_sequence });
    }

    /// Moves this node's proposals, and those that other nodes forwarded, into the leader's queue.
    fn fill_queue(&mut self) {
        let Some(leading) = &mut self.leading else { return };
        leading.requeue_rejected();
        let term = leading.leader.term;

        // If the queue is full, this node's proposals stay in `Proposals` until they expire.
        // Forwarded ones stay in the inbox, which then stops the links.
        let mut callers = leading.queued_callers();
        while callers < QUEUE_MAX
            && let Some((id, payload)) = self.proposals.next_to_forward(term, |_| true)
        {
            // No check for duplicates: `Proposals` hands out each proposal once, or again after it
            // was returned.
            callers += leading.push_own(Proposal::new(id, payload));
        }

        if callers >= QUEUE_MAX {
            return;
        }

        let metrics = self.raft.metrics();
        // Only members may write to the log. A node that joins hears from its leader only once it
        // is a member.
        for frame in self.inbox.drain() {
            if is_from_member(&frame, &metrics.borrow_watched().membership_config) {
                leading.receive(frame, &*self.host, &self.vitals);
            }
        }
    }

    /// Takes this node's own proposals back out of the leader's queue. They are in no entry, so
    /// they were not charged. If no majority answers soon, their callers are told so.
    fn return_unproposed(&mut self) {
        let keeps_records = self.has_backlog();
        let Some(leading) = &mut self.leading else { return };
        leading.requeue_rejected();

        let node = self.proposals.node();
        let (mut returned, forwarded) = core::mem::take(&mut leading.queue)
            .into_iter()
            .partition::<VecDeque<Proposal>, _>(|proposal| {
                let must_stay = || keeps_records && proposal.is_for_store();
                proposal.id().node == node && !must_stay()
            });
        leading.queue = forwarded;

        returned.extend(leading.evaluation.take_of(node));
        self.proposals.return_unproposed(returned.iter().map(|proposal| proposal.id().sequence));
    }

    /// Whether the next entry need not wait, neither for earlier entries nor for more proposals.
    fn may_propose(&mut self) -> bool {
        let unapplied_max = if self.has_backlog() { 1 } else { UNAPPLIED_MAX };
        let Some(leading) = &mut self.leading else { return false };
        let unapplied = leading.unapplied.len();
        debug_assert!(unapplied <= UNAPPLIED_MAX, "too many entries are on their way");
        let is_clock_changing = leading.awaits_clock && unapplied > 0;
        if unapplied >= unapplied_max || is_clock_changing {
            return false;
        }

        let pace = *self.vitals.latency.pace();
        let raw = self.clocks.raw();
        !leading.should_wait(pace, unapplied, raw)
            && !leading.gathers_flushes(self.host.state(), pace, raw)
    }

    /// What the entry that is made at the raw time `raw` does, and its stamp.
    fn next_entry(&mut self, log: &dyn LogCapacity, raw: u64) -> Option<(Action, Now)> {
        let has_backlog = self.has_backlog();
        let leading = self.leading.as_mut()?;
        if core::mem::take(&mut leading.awaits_clock) {
            // The log says whether the clock was set: Raft may have rejected the entry.
            let applied = self.proposals.applied();
            leading.stamper = Stamper::begin(applied.now, applied.raw);
        }
        let stamp = leading.stamper.now(raw);
        let now = || self.proposals.applied().now.advanced_to(stamp);

        let latest = self.early.as_ref().and_then(|early| early.latest_stamp(stamp.time));
        let was_backdating = core::mem::replace(&mut leading.is_backdating, latest.is_some());
        if was_backdating && !leading.is_backdating {
            self.proposals.wake.notify_one();
        }
        if has_backlog {
            leading.requeue_rejected();
        }
        if let Some(latest) = latest {
            // This entry is stamped in the past, so that the records of the backlog stay valid. It
            // takes no checks, because none may be decided at a time before it was asked. All nodes
            // take their time from the last entry, so a fence with the present time follows.
            self.vitals.due.fence.store(true, Ordering::Relaxed);
            leading.queue_gathered(&self.proposals);
            let records = leading.next_records(&*self.host, log.entry_bytes_max(), now())?;
            return Some((records, leading.stamper.stamp_by(raw, latest)));
        }

        let action = match leading.next_action(&self.vitals.due) {
            Some(action) => action,
            None if leading.queue.is_empty() => return None,
            None if log.has_capacity_for(0) => {
                leading.next_groups(&*self.host, log.entry_bytes_max(), now())?
            }
            // Records that have had early replies must not be dropped. They still fit, because a
            // full log has half a segment to spare, and no further records are made.
            None if has_backlog => {
                leading.next_records(&*self.host, log.entry_bytes_max(), now())?
            }
            None => return None,
        };
        Some((action, leading.stamper.stamp(raw)))
    }

    /// Proposes entries until the queue is empty or [`UNAPPLIED_MAX`] entries are on their way.
    async fn propose(&mut self, log: &dyn LogCapacity) -> Result<(), RaftStopped> {
        loop {
            if !self.may_propose() {
                return Ok(());
            }
            let proposed_at = self.clocks.raw();
            let Some((mut action, now)) = self.next_entry(log, proposed_at) else { return Ok(()) };
            let Some(leading) = &mut self.leading else { return Ok(()) };

            let common = CommonRules::new(&self.raft, &*self.links, &*self.host);
            let needed = rules_needed(&mut action, &common, &*self.host);
            let rules = leading.keep_rules(needed.max(common.of_every_entry()));
            let data = EntryData { now, rules, action };
            let bytes = data.encode();
            self.vitals.counts.proposed(&data, bytes.len());

            let (responder, done) = ProgressResponder::complete_only();
            let write = self.raft.write(EncodedEntry(bytes));
            let write = write.with_leader(leading.leader).responder(responder);
            if write.await.is_err() {
                return Err(RaftStopped);
            }

            leading.unapplied.push(Box::pin(async move {
                match done.await {
                    Ok(Ok(_)) => EntryEnd::Applied { proposed_at },
                    Ok(Err(ClientWriteError::ForwardToLeader(_))) => {
                        sleep(RETRY_AFTER).await;
                        EntryEnd::Rejected(data.into_proposals())
                    }
                    _ => EntryEnd::Unknown,
                }
            }));
        }
    }

    /// Takes note of the entries that have ended. Ready if there were any.
    fn poll_entries(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(leading) = &mut self.leading else { return Poll::Pending };
        let mut any = Poll::Pending;
        while let Poll::Ready(Some(end)) = leading.unapplied.poll_next_unpin(context) {
            any = Poll::Ready(());
            match end {
                EntryEnd::Applied { proposed_at } => {
                    self.vitals.committed(self.clocks.raw().saturating_sub(proposed_at));
                }
                EntryEnd::Rejected(proposals) => {
                    self.vitals.counts.resubmitted.fetch_add(1, Ordering::Relaxed);
                    leading.rejected.extend(proposals);
                }
                EntryEnd::Unknown => {}
            }
        }
        any
    }
}

/// The rules that the entry for an action needs. Groups that some member could not read are marked,
/// so that all nodes skip them.
fn rules_needed<SM: RaftStateMachine<TypeConfig>>(
    action: &mut Action,
    common: &CommonRules<'_, SM>,
    host: &dyn Host,
) -> u8 {
    match action {
        Action::Change { change, .. } => {
            let needed = host.rules_of(change);
            // With lower rules than it needs, all nodes refuse the change.
            common.require(needed).map_or(FIRST_RULES, |()| needed)
        }
        Action::Groups(groups) => common.of_groups(groups),
        Action::Fence | Action::Checksum => FIRST_RULES,
        Action::Lead(_) | Action::SetClock(_) => CLOCK_RULES,
    }
}

/// Whether a majority answered this leader less than `span` ago. The only voter of a cluster is its
/// own majority, and gets no answers.
pub(crate) fn has_quorum<SM: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, SM>,
    since_ack: Option<Duration>,
    span: Duration,
) -> bool {
    // After a restart, a former leader still has its vote, but leads only once it is elected again.
    since_ack.is_some_and(|since| since < span) || raft.voter_ids().count() == 1 && raft.is_leader()
}

fn is_from_member(frame: &ForwardFrame, members: &Membership) -> bool {
    let Some(first) = frame.proposals.first() else { return false };
    members.membership().get_node(&first.id().node).is_some()
}
