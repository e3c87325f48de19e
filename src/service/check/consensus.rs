//! How a cluster decides: the items that change counters are sent to the cluster's log as one
//! *group*, and wait until this node has applied the entry that contains it.
//!
//! The node that received the requests resolves them. Then every node performs the same commands on
//! its own table. If the policy changes in between, the cluster refuses the group as stale. This
//! node then resolves the requests again, from the values that they kept, and submits a new group.

use core::cell::LazyCell;
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::sync::Arc;

use tokio::runtime;
use tokio::sync::oneshot;

use crate::engine::charge::{Amend, CHARGES_MAX, Charge, LimitId};
use crate::engine::decision::{Refusal, Verdict};
use crate::engine::group::{Command, Details, Group, Operands, Outcome, Undecided};
use crate::engine::quota::Quota;
use crate::engine::session::RequestId;
use crate::engine::table::Stamp;
use crate::engine::time::Now;
use crate::service::{GroupReply, LoadedPolicy, Problem, Service};

use super::request::{Intent, ItemStage, Operation, Requests, ServiceView};

/// How many times the same requests are submitted if the policy keeps changing.
const TRIES_MAX: u32 = 3;

impl Service {
    /// Performs commands without operands, whose outcomes nobody needs: at once, or through the
    /// cluster's log.
    pub fn perform_without_reply<F: FnMut() -> Now>(
        &self,
        commands: Vec<Command>,
        stamp: &mut Stamp<F>,
    ) {
        if let Some(consensus) = self.log() {
            let group = Group { commands, ..Group::default() };
            return consensus.perform_without_reply(&group, self.policy.load().policy.version());
        }
        let (table, details) = (self.state.table(), &mut Details::default());
        for command in commands {
            self.state.apply((command, Operands::default()), &table.pin(), stamp, details);
        }
    }
}

/// Requests that wait for the cluster's log.
///
/// If the client disconnects, the frontend drops this. That releases the permits that the client's
/// checks have acquired, or still acquire.
pub(super) struct PendingRequests {
    service: Arc<Service>,
    loaded: Arc<LoadedPolicy>,
    pub(super) requests: Requests,
    reply: GroupReply,
    tries: u32,
}

impl PendingRequests {
    /// Takes the requests and submits those that must go through the log. If there are none, or the
    /// node is in no cluster, it returns `None` and leaves the requests: the caller can decide them
    /// at once.
    pub(super) fn submit<F: FnMut() -> Now>(
        service: &Arc<Service>,
        loaded: &Arc<LoadedPolicy>,
        requests: &mut Requests,
        stamp: &mut Stamp<F>,
    ) -> Option<Box<Self>> {
        let reply = submit(service, loaded, requests, stamp)?;
        let (service, loaded) = (Arc::clone(service), Arc::clone(loaded));
        let requests = core::mem::take(requests);
        Some(Box::new(Self { service, loaded, requests, reply, tries: 1 }))
    }
}

impl Future for PendingRequests {
    /// The requests, which can now be decided, and the policy by which they were resolved last.
    type Output = (Requests, Arc<LoadedPolicy>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            let performed = ready!(Pin::new(&mut this.reply).poll(context));
            // The sender is dropped without a reply when the node stops.
            let performed = performed.unwrap_or(Err(Undecided::Unknown));
            let is_stale = matches!(performed, Err(Undecided::Stale));
            let mut stamp = this.service.clock.stamp();
            let newer =
                (is_stale && this.tries < TRIES_MAX).then(|| this.service.policy.load_full());
            if let Some(loaded) = newer.filter(|new| this.requests.may_change(&this.loaded, new)) {
                this.tries += 1;
                let table = this.service.state.table();
                let view = ServiceView { loaded: &loaded, pinned: &table.pin() };
                this.requests.resolve_again(&this.loaded, view, stamp.now());
                this.loaded = loaded;
            } else {
                if is_stale && this.requests.has_memory_answers {
                    this.requests.reject_submitted(&this.loaded);
                }
                let from = this.requests.outcomes.list.len();
                this.requests.record_performed(performed);
                if this.requests.outcomes.list[from..].iter().any(|of| lacks_room(of).is_some()) {
                    go_on_without_room(&this.service, &this.loaded, &mut this.requests, from);
                }
                if !this.requests.has_more {
                    break;
                }
            }
            match submit(&this.service, &this.loaded, &mut this.requests, &mut stamp) {
                Some(reply) => this.reply = reply,
                None => break,
            }
        }
        Poll::Ready((core::mem::take(&mut this.requests), Arc::clone(&this.loaded)))
    }
}

/// If a command was refused for want of room: the limit that is full, or `None` for the table.
fn lacks_room(outcome: &Outcome) -> Option<Option<LimitId>> {
    if let Outcome::Refused(Refusal::TableFull { limit, .. }) = outcome {
        Some(*limit)
    } else {
        None
    }
}

/// Prepares a second try for the items that found no room, among the outcomes from this index on.
#[cold]
fn go_on_without_room(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    from: usize,
) {
    let (table, now) = (service.state.table(), service.clock.now());
    let view = ServiceView { loaded, pinned: &table.pin() };
    for index in 0..requests.len() {
        if let ItemStage::Performed(outcome) = requests.items[index].progress
            && outcome >= from
            && let Some(full) = lacks_room(&requests.outcomes.list[outcome])
            && requests.go_on_without_room(index, full, (view, now), &service.refused_keys)
        {
            requests.has_more = true;
        }
    }
}

impl Drop for PendingRequests {
    fn drop(&mut self) {
        let release = |outcome: &Outcome, id: Option<RequestId>| match outcome {
            Outcome::Decided(decision) | Outcome::Repeated(decision) => {
                decision.permit.map(|permit| Command::after_close(permit.id, id))
            }
            _ => None,
        };
        let (mut releases, mut awaited) = (Vec::new(), Vec::new());
        for (index, item) in self.requests.items.iter().enumerate() {
            let Command::Check { id, .. } = self.requests.command(index) else { continue };
            if id.is_some() && !item.is_tied {
                // It keeps its permit: the client can send it again, and gets the same.
                continue;
            }
            if let ItemStage::Performed(outcome) = item.progress {
                releases.extend(release(&self.requests.outcomes.list[outcome], id));
            }
            let charges = &self.requests.charges[item.charges.clone()];
            if let ItemStage::Submitted(number) = item.progress
                && charges.iter().any(|of| matches!(of.quota, Quota::Concurrent(_)))
            {
                awaited.push((number, id));
            }
        }
        if awaited.is_empty() && releases.is_empty() {
            return;
        }
        // Without a runtime the thread is ending. The permits then end with their leases.
        let Ok(runtime) = runtime::Handle::try_current() else { return };
        let service = Arc::clone(&self.service);
        let reply = core::mem::replace(&mut self.reply, oneshot::channel().1);
        runtime.spawn(async move {
            if let Ok(Ok(performed)) = reply.await {
                let outcome = |at: usize| performed.outcomes.list.get(at);
                let awaited = awaited.into_iter();
                releases.extend(awaited.filter_map(|(at, id)| release(outcome(at)?, id)));
            }
            if !releases.is_empty() {
                service.perform_without_reply(releases, &mut service.clock.stamp());
            }
        });
    }
}

/// Submits the items that change counters, as one group. Returns `None` if there are none.
///
/// A check that this node may allow from memory is allowed at once, unless an item before it must go
/// to the log and is no check. One that this node's table already denies is denied at once, unless any
/// item before it must go to the log: that one could free units. A bucket with a new quota needs the
/// log once, because it refills at the old rate until then.
///
/// A group has the earliest deadline of its items. If it misses that, the items with more time go with
/// the next group. So no item is refused because of another one's shorter deadline.
fn submit<F: FnMut() -> Now>(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    stamp: &mut Stamp<F>,
) -> Option<GroupReply> {
    let consensus = service.log()?;
    // Asked only when needed, because it takes a lock.
    let is_in_contact = LazyCell::new(|| consensus.is_in_contact());
    let (version, mut has_only_checks) = (loaded.policy.version(), true);
    let table = service.state.table();
    let pinned = table.pin();
    let mut group = core::mem::take(&mut requests.group);
    group.clear();
    let mut readings = core::mem::take(&mut requests.readings);
    let (mut denied, mut group_deadline) = (0, None);
    requests.has_more = false;
    for index in 0..requests.len() {
        let item = &requests.items[index];
        let is_new = matches!(item.progress, ItemStage::New);
        if !is_new || !changes_counters(&item.operation, item.charges.len()) {
            continue;
        }
        requests.note_before(index, &pinned, stamp);
        let item = &requests.items[index];
        let charges = &requests.charges[item.charges.clone()];
        let command = requests.command(index);
        let deadline = item.deadline;
        let is_plain =
            matches!(command, Command::Check { id, .. } if id.is_none() || item.may_forget_id);
        let progress = if deadline.is_some_and(|deadline| stamp.renew().time >= deadline) {
            ItemStage::Rejected(Problem::Undecided(Undecided::Late))
        } else if charges.len() > CHARGES_MAX {
            // Refused here, because no node could apply a log entry with such a command.
            let refusal = Refusal::TooManyCharges { found: charges.len() };
            ItemStage::Rejected(Problem::Refused(refusal))
        } else if service.state.has_margin(charges)
            && has_only_checks
            && is_plain
            && let Some(decision) = consensus.allow(charges, version, stamp.now(), &mut readings)
        {
            (requests.items[index].is_from_memory, requests.has_memory_answers) = (true, true);
            requests.outcomes.push(Outcome::Decided(decision), &readings);
            ItemStage::Performed(requests.outcomes.list.len() - 1)
        } else if group.commands.is_empty()
            && (is_plain || matches!(command, Command::Reservation { id: None, .. }))
            && !charges.iter().any(Charge::counts_denials)
            && let Ok(decision) = service.state.peek(charges, &pinned, stamp, &mut readings)
            && decision.verdict == Verdict::Deny
            && !charges.iter().any(|charge| pinned.would_convert(charge, decision.now))
            && *is_in_contact
        {
            denied += 1;
            requests.outcomes.push(Outcome::Decided(decision), &readings);
            ItemStage::Performed(requests.outcomes.list.len() - 1)
        } else {
            group_deadline = deadline.into_iter().chain(group_deadline).min();
            has_only_checks &= matches!(command, Command::Check { .. });
            group.push(command, requests.operands(index));
            ItemStage::Submitted(group.commands.len() - 1)
        };
        requests.items[index].progress = progress;
    }
    if denied > 0 {
        consensus.count_shortcuts(denied);
    }
    let left = group_deadline.map(|deadline| deadline.since(stamp.now().time).get());
    let recall = requests.recall.take();
    let reply =
        (!group.commands.is_empty()).then(|| consensus.perform(&group, version, left, recall));
    (requests.group, requests.readings) = (group, readings);
    reply
}

/// Whether an operation with this many charges may change a counter. Every node of a cluster must
/// then perform it.
pub(super) fn changes_counters(operation: &Operation, charges: usize) -> bool {
    match operation {
        Operation::CheckOne { .. } => true,
        Operation::Check { resolved: Some(resolved), intent, .. } => {
            intent.charges() && resolved.rule.is_none() && (charges > 0 || intent.id().is_some())
        }
        Operation::Check { resolved: None, .. } => false,
        Operation::CheckInline(intent) => *intent != Intent::Peek,
        // Gateways may report every request, and the policy counts few of them.
        Operation::Amend { amend: Amend::AddCost, id: None, .. } => charges > 0,
        _ => true,
    }
}
