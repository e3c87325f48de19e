//! Notices members that may owe the log something, and do not pay.
//!
//! A node that is out of contact may answer by itself, and only its own disk knows (`arrears.rs`).
//! So the leader notes in the log that it is *away*, and exports name it. The node takes that back
//! once it has returned and paid. A node that has stopped in order is not away (`standing.rs`).

use std::collections::BTreeMap;
use std::sync::Mutex;

use tollkeeper_engine::billing::totals::{Cause, Concerned, Gap, Note, Span, Standing, seconds_of};
use tollkeeper_engine::group::Group;

use crate::check::arrears::{Arrears, is_well};
use crate::{Consensus, Core, lock};

use super::standing::{Standings, has_restarted, undecided_secs};

/// How long a node without a standing may have been out of contact before it is missed, in seconds.
const NOTICED_WITHIN_SECS: u32 = 10;

/// A connected node is missed if it has not renewed its standing for this many seconds.
const SILENT_SECS_MAX: u32 = 60;

/// After this many looks, a node without a connection is away.
const ABSENT_LOOKS: u32 = 2;

/// The same for a connected node. It needs time to renew its standing after a start, or after a
/// step of the clock.
const SILENT_LOOKS: u32 = 5;

/// A member that this node misses.
#[derive(Clone, Copy)]
pub(in crate::check) struct Missed {
    /// The second from which it may owe something.
    since: u32,
    /// In how many looks in a row it was missed.
    looks: u32,
}

/// Notes in the log which members are away, and leaves gaps for those that are lost.
#[derive(Clone, Copy)]
pub struct Absences<'a> {
    pub(in crate::check) core: &'a Core,
    pub(in crate::check) arrears: Arrears<'a>,
    pub(in crate::check) standings: Standings<'a>,
    pub(in crate::check) missed: &'a Mutex<BTreeMap<u64, Missed>>,
}

impl Absences<'_> {
    /// Looks which members are away, and tends this node's standing. Call it about once a second.
    pub fn watch(self) {
        let totals = self.core.state.totals();
        let Some(log) = self.core.log().filter(|_| totals.is_in_use() && !totals.has_old_rules())
        else {
            return;
        };
        self.standings.tend(log);

        let head = totals.lock_head();
        let away = head.away.clone();
        let standings = head.standings.clone();
        drop(head);
        let presence = log.presence();
        let missed = self.missed_for_long(log, &presence, &standings);
        if !is_well(log) {
            return;
        }

        if away.contains_key(&log.node()) && self.arrears.totals_at_risk().is_empty() {
            self.standings.send_notes(log, &[Note::Away(log.node(), None)]);
        }
        if log.other_leader().is_some() {
            return;
        }

        // The rest is the leader's task.
        for (node, since) in missed.into_iter().filter(|(node, _)| !away.contains_key(node)) {
            self.standings.send_notes(log, &[Note::Away(node, Some(since))]);
        }
        if standings.keys().ne(presence.keys()) && !standings.is_empty() {
            // Any entry makes the totals follow the members.
            log.perform_without_reply(&Group::default(), self.core.loaded().policy.log_version());
        }
        for (node, since) in away {
            if !presence.contains_key(&node) && !standings.contains_key(&node) {
                self.note_lost_node(log, node, since);
            }
        }
    }

    /// Leaves the gap for a node that was removed without a standing, as beside a member of 0.4.0.
    fn note_lost_node(self, log: &dyn Consensus, node: u64, since: u32) {
        let now = seconds_of(self.core.now().calendar());
        let mut notes = self.gaps_of_lost_node(Span { from: since.min(now), to: now });
        notes.push(Note::Away(node, None));
        self.standings.send_notes(log, &notes);
    }

    /// Leaves the gap for a member that is about to be removed while there are no standings, so
    /// that it cannot say what it owes. Returns false if the log has not taken the gap.
    pub async fn cover_removal(self, node: u64) -> bool {
        let totals = self.core.state.totals();
        let lacks_standings = totals.is_in_use() && !totals.tracks_standings();
        let is_member = |log: &&dyn Consensus| log.presence().contains_key(&node);
        let Some(log) = self.core.log().filter(|log| lacks_standings && is_member(log)) else {
            return true;
        };

        // If the node is away, the time before this follows once it is gone.
        let now = seconds_of(self.core.now().calendar());
        let from = now.saturating_sub(NOTICED_WITHIN_SECS);
        let to = now.saturating_add(NOTICED_WITHIN_SECS);
        let gaps = self.gaps_of_lost_node(Span { from, to });
        gaps.is_empty() || self.standings.put_notes(log, &gaps).await
    }

    fn gaps_of_lost_node(self, span: Span) -> Vec<Note<'static>> {
        let gap = Gap { cause: Cause::NodeLost, span };
        let has_old_rules = self.core.state.totals().has_old_rules();
        let mut notes = Vec::new();
        for (_, limit) in self.core.loaded().policy.api_limits() {
            match limit.retention.keep {
                None => {}
                Some(_) if has_old_rules => notes.push(Note::Mark(limit.id, span)),
                Some(_) => notes.push(Note::Gap(Concerned::all(limit.id), gap)),
            }
        }
        notes
    }

    /// The nodes that count as away, each with the second from which it may owe something.
    fn missed_for_long(
        self,
        log: &dyn Consensus,
        presence: &BTreeMap<u64, bool>,
        standings: &BTreeMap<u64, Standing>,
    ) -> BTreeMap<u64, u32> {
        let reached = self.core.state.totals().lock_head().reached;
        let silent_before = reached.saturating_sub(SILENT_SECS_MAX + undecided_secs(log));
        let unnoticed_since =
            seconds_of(self.core.now().calendar()).saturating_sub(NOTICED_WITHIN_SECS);
        let mut missed = lock(self.missed);
        let earlier = core::mem::take(&mut *missed);

        let mut away = BTreeMap::new();
        for (&node, &is_present) in presence {
            let standing = standings.get(&node);
            let is_missed = match standing {
                Some(known) if known.duty.is_over() => has_restarted(log, node, *known),
                Some(known) => !is_present || known.since < silent_before,
                None => !is_present,
            };
            if !is_missed {
                continue;
            }

            let first = Missed { since: unnoticed_since, looks: 0 };
            let before = earlier.get(&node).unwrap_or(&first);
            let since = standing.map_or(before.since, |known| known.since);
            let looks = before.looks.saturating_add(1);
            missed.insert(node, Missed { since, looks });
            if looks >= if is_present { SILENT_LOOKS } else { ABSENT_LOOKS } {
                away.insert(node, since);
            }
        }

        // Without standings, only this tells of a node that was removed right after it was missed.
        for (node, before) in earlier {
            if standings.is_empty() && !presence.contains_key(&node) {
                away.insert(node, before.since);
            }
        }
        away
    }
}
