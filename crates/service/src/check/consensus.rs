//! How a cluster decides: the [items] that change counters are sent to the cluster's log as one
//! *group*, and wait until this node has applied the entry that contains it.
//!
//! The node that received the requests resolves them. Then every node performs the same commands on
//! its own table. If the policy changes in between, the cluster refuses the group as stale. This
//! node then resolves the requests again, from the values that they kept, and submits a new group.
//!
//! If a caller is about to give up, the node answers without the log, see `corrections.rs`.
//!
//! A group that changes [totals] is *followed*: this node awaits its outcome even after the callers
//! have their answers.
//!
//! [items]: crate::ItemView
//! [totals]: tollkeeper_engine::billing::totals

use core::pin::Pin;
use core::task::{Context, Poll};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tollkeeper_engine::billing::payment::unsplit_shadowed;
use tollkeeper_engine::billing::totals::{NOTES_BYTES_MAX, seconds_of};
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::decision::{Decision, Reading, Refusal};
use tollkeeper_engine::group::{
    AppliedGroup, COMMANDS_MAX, Command, Group, LogHealth, Outcome, Undecided,
};
use tollkeeper_engine::memory::Recall;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::Stamp;
use tollkeeper_engine::time::{Nanos, Now};

use crate::{Core, GroupReply, LoadedPolicy, Service};

use super::billing::mode_gaps::encode_skipped_gaps;
use super::billing::names::{introduce, lacks_name};
use super::corrections::Overtaken;
use super::problem::Problem;
use super::relay::Relayed;
use super::request::policy_change::{may_change, reject_submitted, resolve_again};
use super::request::{ItemStage, Operation, Owner, RefusedItem, Requests, ServiceView};
use super::way::{Chooser, Way};

/// How many times the same requests are submitted if the policy keeps changing.
const TRIES_MAX: u32 = 3;

/// The longest timer. Every wait for the log ends earlier.
const TIMER_MAX: Duration = Duration::from_secs(3600);

/// Requests that wait for the cluster's log.
///
/// If the client disconnects, the frontend drops this. That releases the permits that the client's
/// checks have acquired, or still acquire.
pub(super) struct PendingRequests {
    service: Arc<Service>,
    loaded: Arc<LoadedPolicy>,
    pub(super) requests: Requests,
    reply: GroupReply,
    relayed: Relayed,
    tries: u32,
    /// When the requests were first submitted.
    asked: Now,
    /// The node's uptime at which they are answered without the log, because a caller is about to
    /// give up.
    answer_at: Option<Duration>,
    /// Whether the timer of the requests says when they are answered without the log.
    is_timed: bool,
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
        let log = service.log()?;
        // A quarter of the caller's time is left for a late timer, and for the way back.
        let within = requests
            .submission
            .gives_up_at
            .map(|at| Nanos::new(at.since(stamp.now().time).get() / 4 * 3));
        requests.submission.log_wait_max = within;
        let log_health = log.log_health(within);
        let reply = submit(service, loaded, requests, stamp, log_health)?;

        let answer_at = within.map(|within| {
            let wait = if log_health == LogHealth::Well { within.get() } else { 0 };
            uptime(service) + Duration::from_nanos(wait).min(TIMER_MAX)
        });

        let mut pending = Box::new(Self {
            service: Arc::clone(service),
            loaded: Arc::clone(loaded),
            requests: core::mem::take(requests),
            reply,
            relayed: Relayed::default(),
            tries: 1,
            asked: stamp.now(),
            answer_at,
            is_timed: false,
        });
        pending.set_timer(None);
        Some(pending)
    }

    /// Sets the timer for the group that was just submitted. The log sets no time limit for a group
    /// that is followed to its outcome, so this timer must.
    fn set_timer(&mut self, recall: Option<Recall>) {
        let log = self.service.log().filter(|_| self.requests.submission.group.is_followed);
        let recall_wait = Duration::from_nanos(recall.map_or(0, |recall| recall.wait_max.get()));
        let longest = log.map(|log| recall_wait + log.longest_wait());
        let left = self.answer_at.map(|at| at.saturating_sub(uptime(&self.service)));
        let wait = longest.into_iter().chain(left).min();

        self.is_timed = wait.is_some();
        match (&mut self.requests.submission.timer, wait) {
            (_, None) => {}
            (Some(timer), Some(wait)) => timer.as_mut().reset(sleep(wait).deadline()),
            (timer, Some(wait)) => *timer = Some(Box::pin(sleep(wait))),
        }
    }

    fn is_due(&mut self, context: &mut Context<'_>) -> bool {
        let timer = self.requests.submission.timer.as_mut().filter(|_| self.is_timed);
        timer.is_some_and(|timer| timer.as_mut().poll(context).is_ready())
    }

    /// Answers the submitted items as if their outcome would never come, and leaves it to a task.
    #[cold]
    fn overtake_log(&mut self) {
        let Self { service, loaded, requests, .. } = self;
        let table = service.state.table();
        let problem = Problem::Undecided(Undecided::Unknown);
        let view = ServiceView { loaded, pinned: &table.pin() };
        let mut overtaken = Vec::new();
        let now = service.now();

        for index in 0..requests.len() {
            let ItemStage::Submitted(number) = requests.items[index].stage else { continue };
            requests.items[index].stage = ItemStage::Rejected(problem);
            // The client will retry with the same id, and so learns this try's outcome.
            if requests.item(index).id().is_some() && !requests.item(index).is_last_attempt() {
                continue;
            }
            let (_, answered) =
                service.local_answers().answer_inexactly(requests, index, view, problem, now);
            if !matches!(requests.items[index].operation, Operation::FollowUp)
                && let Some(answered) = answered
            {
                overtaken.push((number, answered));
            }
        }

        let overtaken =
            Overtaken::new(Arc::clone(service), overtaken, seconds_of(self.asked.calendar()));
        let reply = core::mem::replace(&mut self.reply, oneshot::channel().1);
        tokio::spawn(overtaken.follow(reply));
    }
}

impl Future for PendingRequests {
    /// The requests, which can now be decided, and the policy by which they were resolved last.
    type Output = (Requests, Arc<LoadedPolicy>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            let Poll::Ready(performed) = this.relayed.poll(&mut this.reply, context) else {
                if !this.is_due(context) {
                    return Poll::Pending;
                }
                this.overtake_log();
                break;
            };

            // The sender is dropped without a reply when the node stops.
            let performed = performed.unwrap_or(Err(Undecided::Unknown));
            if matches!(performed, Err(Undecided::Unknown))
                && this.requests.submission.group.is_followed
            {
                this.reply = oneshot::channel().1;
                this.overtake_log();
                break;
            }

            let is_stale = matches!(performed, Err(Undecided::Stale));
            let mut stamp = this.service.clock.stamp();
            let newer =
                (is_stale && this.tries < TRIES_MAX).then(|| this.service.policy.load_full());
            if let Some(loaded) = newer.filter(|new| may_change(&this.requests, &this.loaded, new))
            {
                this.tries += 1;
                let table = this.service.state.table();
                let view = ServiceView { loaded: &loaded, pinned: &table.pin() };
                resolve_again(&mut this.requests, &this.loaded, view, stamp.now());
                this.loaded = loaded;
            } else {
                record_group(&this.service, &this.loaded, &mut this.requests, performed);
                if !this.requests.submission.has_more {
                    break;
                }
            }

            let recall = this.requests.submission.recall;
            match submit(
                &this.service,
                &this.loaded,
                &mut this.requests,
                &mut stamp,
                LogHealth::Well,
            ) {
                Some(reply) => this.reply = reply,
                None => break,
            }
            drop(stamp);
            this.set_timer(recall);
        }
        Poll::Ready((core::mem::take(&mut this.requests), Arc::clone(&this.loaded)))
    }
}

/// Records what came of the last group, and prepares the items that need another one.
#[inline(always)]
fn record_group(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    performed: Result<AppliedGroup, Undecided>,
) {
    let is_stale = matches!(performed, Err(Undecided::Stale));
    if is_stale && requests.submission.has_memory_answers {
        reject_submitted(requests, loaded);
    }

    let first_outcome = requests.outcomes.list.len();
    requests.record_performed(performed);
    let new_outcomes = &requests.outcomes.list[first_outcome..];
    if new_outcomes.iter().any(lacks_capacity) {
        go_on_without_capacity(service, loaded, requests, first_outcome);
    }
}

fn uptime(core: &Core) -> Duration {
    Duration::from_nanos(core.uptime().get())
}

fn lacks_capacity(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Refused(Refusal::TableFull { .. }))
}

/// Prepares a second try for the items that found no capacity, among the outcomes from this index
/// on.
#[cold]
fn go_on_without_capacity(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    first_outcome: usize,
) {
    let table = service.state.table();
    let now = service.now();
    let view = ServiceView { loaded, pinned: &table.pin() };
    for index in 0..requests.len() {
        if let ItemStage::Performed(outcome) = requests.items[index].stage
            && outcome >= first_outcome
            && let Outcome::Refused(Refusal::TableFull { limit, .. }) =
                requests.outcomes.list[outcome]
            && RefusedItem::new(requests, index).go_on_without_capacity(limit, view, now, service)
        {
            requests.submission.has_more = true;
        }
    }
}

impl Drop for PendingRequests {
    fn drop(&mut self) {
        let mut releases = Vec::new();
        let mut awaited = Vec::new();
        for (index, item) in self.requests.items.iter().enumerate() {
            let Command::Check { id, .. } = self.requests.item(index).command() else { continue };
            if id.is_some() && !item.is_tied {
                // The check keeps its permit: the client can send it again, and gets the same one.
                continue;
            }
            if let ItemStage::Performed(outcome) = item.stage {
                releases.extend(release_of(&self.requests.outcomes.list[outcome], id));
            }
            let charges = &self.requests.charges[item.charges.clone()];
            if let ItemStage::Submitted(number) = item.stage
                && charges.iter().any(|charge| matches!(charge.quota, Quota::Concurrent(_)))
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
                for (number, id) in awaited {
                    if let Some(outcome) = performed.outcomes.list.get(number) {
                        releases.extend(release_of(outcome, id));
                    }
                }
            }
            if !releases.is_empty() {
                service.perform_without_reply(releases, &mut service.clock.stamp());
            }
        });
    }
}

/// The command that releases the permit of an outcome, if it has one.
#[inline]
fn release_of(outcome: &Outcome, id: Option<RequestId>) -> Option<Command> {
    let (Outcome::Decided(decision) | Outcome::Repeated(decision)) = outcome else { return None };
    decision.permit.map(|permit| Command::after_close(permit.id, id))
}

/// Submits the items that need the log, as one group. Returns `None` if there are none.
///
/// `way.rs` says which items those are. Items that it answers without the log get their outcome
/// here.
///
/// A group has the earliest deadline of its items. If it misses that, the items with more time go
/// with the next group. So no item is refused because of another one's shorter deadline.
fn submit<F: FnMut() -> Now>(
    service: &Service,
    loaded: &LoadedPolicy,
    requests: &mut Requests,
    stamp: &mut Stamp<F>,
    log_health: LogHealth,
) -> Option<GroupReply> {
    let consensus = service.log()?;
    let version = loaded.policy.log_version();
    let table = service.state.table();
    let pinned = table.pin();
    let mut chooser = Chooser::new(consensus, &service.state, &pinned, version, log_health);
    chooser.refuses_billable = service.check.leave.refuses_billable();

    let mut group = core::mem::take(&mut requests.submission.group);
    group.clear();
    let mut readings = core::mem::take(&mut requests.submission.readings);
    let mut denied = 0;
    let mut deadline = None;
    let mut names = Vec::new();
    let totals = service.state.totals();
    requests.submission.has_more = false;

    for index in 0..requests.len() {
        if !matches!(requests.items[index].stage, ItemStage::New) {
            continue;
        }
        chooser.brings_name = lacks_name(requests.item(index), loaded, totals);
        let brings_gaps = !requests.item(index).skipped_limits().is_empty();
        let has_notes = chooser.brings_name || brings_gaps || !names.is_empty();
        if has_notes && is_too_full_for_names(&group, &names) {
            requests.submission.has_more = true;
            break;
        }

        let view = ServiceView { loaded, pinned: &pinned };
        let way = match requests.item(index).owner(&service.state, view) {
            Owner::Client => chooser.choose(requests, index, stamp, &mut readings),
            Owner::OtherApi => Err(Problem::OtherApi),
            Owner::Unknown => {
                requests.push_probe(index, &mut group);
                break;
            }
        };

        requests.items[index].stage = match way {
            Ok(Way::OwnTable) => continue,
            Ok(Way::Memory(allow)) => record_share_decision(requests, index, allow, &readings),
            Ok(Way::TableDenial(decision)) => {
                denied += 1;
                record_decision(requests, decision, &readings)
            }
            Ok(Way::WithoutLog(cause)) => ItemStage::Rejected(Problem::Undecided(cause)),
            Ok(Way::Log(command)) => {
                requests.note_before(index, &pinned, stamp);
                deadline = requests.items[index].deadline.into_iter().chain(deadline).min();
                let item = requests.item(index);
                if chooser.brings_name {
                    introduce(item, loaded, totals, stamp.now(), &mut group, &mut names);
                }
                if brings_gaps {
                    encode_skipped_gaps(item, loaded, totals, stamp.now(), &mut names);
                }
                push_item(&service.state, requests, index, command, &mut group)
            }
            Err(problem) => ItemStage::Rejected(problem),
        };
    }

    group.push_notes(&names);
    group.is_followed = changes_totals(&group, totals);
    if denied > 0 {
        consensus.count_shortcuts(denied);
    }
    let left = deadline.map(|deadline| deadline.since(stamp.now().time).get());
    let recall = requests.submission.recall.take();
    let reply =
        (!group.commands.is_empty()).then(|| consensus.perform(&group, version, left, recall));
    requests.submission.group = group;
    requests.submission.readings = readings;
    reply
}

/// Adds the command of an item to a group, and returns the item's new stage.
#[inline(always)]
fn push_item(
    state: &State,
    requests: &mut Requests,
    index: usize,
    command: Command,
    group: &mut Group,
) -> ItemStage {
    // An amendment denies nothing, and unsplit it would change each link by its whole amount.
    if !state.have_holds_begun() && !matches!(command, Command::Amend { .. }) {
        let charges = requests.items[index].charges.clone();
        unsplit_shadowed(&mut requests.charges[charges]);
    }
    group.push(command, requests.item(index).operands());
    ItemStage::Submitted(group.commands.len() - 1)
}

/// Whether a group could not take another item together with its notes. That needs up to three
/// commands: the note of an account, the item's own, and the names that end the group.
#[inline(always)]
fn is_too_full_for_names(group: &Group, names: &[u8]) -> bool {
    names.len() >= NOTES_BYTES_MAX || group.commands.len() + 3 > COMMANDS_MAX
}

/// Like [`record_decision`], for an item that this node has allowed from its quota share.
#[inline(always)]
fn record_share_decision(
    requests: &mut Requests,
    index: usize,
    decision: Decision,
    readings: &[Reading],
) -> ItemStage {
    requests.items[index].is_from_memory = true;
    requests.submission.has_memory_answers = true;
    record_decision(requests, decision, readings)
}

/// Stores a decision that was made without the log, and returns the new stage of its item.
#[inline(always)]
fn record_decision(requests: &mut Requests, decision: Decision, readings: &[Reading]) -> ItemStage {
    requests.outcomes.push(Outcome::Decided(decision), readings);
    ItemStage::Performed(requests.outcomes.list.len() - 1)
}

#[inline(always)]
fn changes_totals(group: &Group, totals: &Totals) -> bool {
    totals.is_in_use()
        && group.charges.iter().any(|charge| totals.series_of(charge.limit).is_some())
}
