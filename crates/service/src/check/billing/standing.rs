//! Keeps this node's [`Standing`] in the log true, so that its removal leaves a gap exactly if it
//! may owe the log something (`arrears.rs`).
//!
//! | when | the node says |
//! | --- | --- |
//! | at its start, and then regularly | that it serves, and up to when it owes nothing |
//! | it stops in order, and has paid | that it has stopped |
//! | the leader has asked it to leave, and it has paid | that it has left |
//!
//! These notes are never queued or stored, because they would be out of date later.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollkeeper_engine::billing::totals::{Duty, Note, Standing, seconds_of};
use tollkeeper_engine::group::{Group, LogHealth};
use tollkeeper_engine::time::Nanos;

use crate::check::arrears::{Arrears, is_well};
use crate::{Consensus, Core};

/// A node renews its standing when the log has moved on by this many seconds. So an idle cluster
/// does it only after the entries that it makes anyway.
const RENEW_AFTER_SECS: u32 = 10;

/// How long the leader waits for a node to leave. A request may be in doubt for half of that.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(10);

/// A node that is still a member after it has been leaving for this many ticks serves again.
const LEAVING_TICKS_MAX: u32 = 30;

/// A request that has waited for less than this was sent after the last tick.
const SINCE_LAST_TICK: Nanos = Nanos::from_millis(500);

/// How often a wait looks whether it is over.
const POLL_EVERY: Duration = Duration::from_millis(20);

/// How far this node is with leaving. Its atomics are relaxed: each is read by itself.
#[derive(Default)]
pub(in crate::check) struct Leave {
    /// Whether the node admits nothing on limits with totals. A node that leaves or stops might
    /// never be able to bill that.
    refuses_billable: AtomicBool,
    /// For how many ticks the log has said that this node leaves.
    leaving_ticks: AtomicU32,
}

impl Leave {
    #[inline]
    pub(in crate::check) fn refuses_billable(&self) -> bool {
        self.refuses_billable.load(Ordering::Relaxed)
    }
}

/// Tells the log when a node starts, serves, stops and leaves.
#[derive(Clone, Copy)]
pub struct Standings<'a> {
    pub(in crate::check) core: &'a Core,
    pub(in crate::check) arrears: Arrears<'a>,
    pub(in crate::check) leave: &'a Leave,
}

impl Standings<'_> {
    fn standing_of(self, node: u64) -> Option<Standing> {
        self.core.state.totals().lock_head().standings.get(&node).copied()
    }

    /// Sends notes to the log once. The next tick shows whether they have arrived.
    pub(in crate::check) fn send_notes(self, log: &dyn Consensus, notes: &[Note<'_>]) {
        if !notes.is_empty() {
            log.perform_without_reply(&group_of(notes), self.core.loaded().policy.log_version());
        }
    }

    /// Returns whether the log has taken the notes.
    pub(in crate::check) async fn put_notes(self, log: &dyn Consensus, notes: &[Note<'_>]) -> bool {
        let version = self.core.loaded().policy.log_version();
        matches!(log.perform(&group_of(notes), version, None, None).await, Ok(Ok(_)))
    }

    async fn put_standing(self, log: &dyn Consensus, node: u64, standing: Standing) -> bool {
        self.put_notes(log, &[Note::Standing(node, standing)]).await
    }

    fn owes_nothing(self) -> bool {
        self.arrears.totals_at_risk().is_empty() && !self.arrears.local.lock().has_notes()
    }

    /// The standing of this node if it serves on.
    fn renewed(self, log: &dyn Consensus, known: Standing) -> Standing {
        let clear_until =
            seconds_of(self.core.now().calendar()).saturating_sub(undecided_secs(log));
        let since =
            if self.arrears.totals_at_risk().is_empty() { clear_until } else { known.since };
        Standing { since, duty: Duty::Serving }
    }

    /// Does what is due for this node's standing. It is called at each tick, once a second.
    pub(in crate::check) fn tend(self, log: &dyn Consensus) {
        if log.is_removed() {
            return self.leave.refuses_billable.store(true, Ordering::Relaxed);
        }
        let Some(known) = self.standing_of(log.node()).filter(|_| !self.core.is_draining()) else {
            return;
        };

        let leave = self.leave;
        let is_leaving = matches!(known.duty, Duty::Leaving | Duty::Left);
        let leaving_ticks = if is_leaving {
            leave.leaving_ticks.load(Ordering::Relaxed).saturating_add(1)
        } else {
            0
        };
        leave.leaving_ticks.store(leaving_ticks, Ordering::Relaxed);
        leave.refuses_billable.store(is_leaving, Ordering::Relaxed);
        if !is_well(log) {
            return;
        }

        let renewed = self.renewed(log, known);
        let reached = self.core.state.totals().lock_head().reached;
        let due_at = known.since.saturating_add(undecided_secs(log) + RENEW_AFTER_SECS);
        let is_old = reached >= due_at && renewed != known;
        let has_all_outcomes =
            leaving_ticks > 1 && log.log_health(Some(SINCE_LAST_TICK)) == LogHealth::Well;
        let next = match known.duty {
            Duty::Stopped(_) => renewed,
            Duty::Serving if is_old => renewed,
            _ if leaving_ticks > LEAVING_TICKS_MAX => renewed,
            Duty::Leaving if has_all_outcomes && self.owes_nothing() => {
                Standing { duty: Duty::Left, ..renewed }
            }
            _ => return,
        };
        self.send_notes(log, &[Note::Standing(log.node(), next)]);
    }

    /// Tells the log, as soon as that is possible, that this node runs again.
    pub async fn sign_on(self) {
        let Some(log) = self.core.log() else { return };
        while self.standing_of(log.node()).is_some() && !is_well(log) && !log.is_removed() {
            sleep(POLL_EVERY).await;
        }

        // The node may not have applied the note of its last stop yet.
        if let Some(known) = self.standing_of(log.node())
            && matches!(known.duty, Duty::Serving | Duty::Stopped(_))
            && !self.core.is_draining()
        {
            self.send_notes(log, &[Note::Standing(log.node(), self.renewed(log, known))]);
        }
    }

    /// Has a node that has drained refuse billable requests, waits until it owes nothing, and says
    /// so in the log. It gives up if most members are gone. The caller must bound the time.
    pub async fn sign_off(self) {
        let Some(log) = self.core.log() else { return };
        let Some(run) = log.run_of(log.node()) else { return };
        self.leave.refuses_billable.store(true, Ordering::Relaxed);

        while self.standing_of(log.node()).is_some() && !log.is_removed() && may_have_majority(log)
        {
            let since = seconds_of(self.core.now().calendar());
            let stopped = Standing { since, duty: Duty::Stopped(run) };
            if is_well(log)
                && self.owes_nothing()
                && self.put_standing(log, log.node(), stopped).await
            {
                return;
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Has a node that is about to be removed refuse billable requests and pay its arrears, and
    /// waits for that. Returns false if the node may still owe something.
    pub async fn ask_to_leave(self, node: u64) -> bool {
        let Some(log) = self.core.log() else { return true };
        let unfinished_standing = || {
            self.standing_of(node)
                .filter(|known| !known.duty.is_over() || has_restarted(log, node, *known))
        };

        let left = async {
            while let Some(known) = unfinished_standing()
                && log.presence().get(&node) == Some(&true)
            {
                if known.duty == Duty::Serving {
                    self.put_standing(log, node, Standing { duty: Duty::Leaving, ..known }).await;
                }
                sleep(POLL_EVERY).await;
            }
        };
        let _ = timeout(LEAVE_TIME_MAX, left).await;
        unfinished_standing().is_none()
    }
}

/// Whether a node runs again although the log says that it has stopped.
pub(in crate::check) fn has_restarted(log: &dyn Consensus, node: u64, known: Standing) -> bool {
    let Duty::Stopped(stopped) = known.duty else { return false };
    log.run_of(node).is_some_and(|run| run != stopped)
}

/// For how many seconds a request may wait for the log, and so still lead to arrears.
pub(in crate::check) fn undecided_secs(log: &dyn Consensus) -> u32 {
    log.longest_wait().as_secs() as u32 + 1
}

fn may_have_majority(log: &dyn Consensus) -> bool {
    let presence = log.presence();
    let present = presence.values().filter(|is_present| **is_present).count();
    // Some of the absent ones may have no vote.
    2 * present >= presence.len()
}

fn group_of(notes: &[Note<'_>]) -> Group {
    let mut bytes = Vec::new();
    for note in notes {
        note.encode(&mut bytes);
    }
    let mut group = Group::default();
    group.push_notes(&bytes);
    group
}
