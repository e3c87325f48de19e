//! Logs each change of leader, readiness, peer responsiveness, alarms or warnings once, and ignores
//! brief interruptions.
//!
//! All times are nanoseconds on this node's raw monotonic clock.

use std::collections::BTreeMap;

use tollkeeper_engine::time::SECOND;
use tollkeeper_platform::logging;

use crate::types::NodeId;

use super::NotReady;

/// Shorter outages are not logged. A typical election is faster than this, and logging the new
/// leader is enough.
const OUTAGE_NANOS_MIN: u64 = SECOND;

/// A peer is logged as unresponsive after this many consecutive missed status requests. A busy peer
/// may miss one.
const MISSED_MAX: u64 = 3;

/// How long an alarm must stay off before it is logged as over. This prevents flapping, because
/// free space rises and falls with each snapshot.
const ALARM_CLEAR_NANOS: u64 = 10 * SECOND;

#[derive(Default)]
pub(super) struct StatusLogger {
    /// The last leader that was logged, and its term.
    leader: Option<(NodeId, u64)>,
    outage: Option<Outage>,
    /// The peers that missed the last status request.
    unresponsive: BTreeMap<NodeId, UnresponsivePeer>,
    /// When each active alarm was last seen raised.
    alarms: BTreeMap<&'static str, u64>,
    /// When each recent warning was last seen.
    warnings: BTreeMap<String, u64>,
}

/// A period during which this node is not ready.
struct Outage {
    since: u64,
    is_logged: bool,
}

struct UnresponsivePeer {
    since: u64,
    missed: u64,
}

impl StatusLogger {
    pub(super) fn record_leader(&mut self, this_node: NodeId, leader: Option<(NodeId, u64)>) {
        let Some((node, term)) = leader.filter(|_| leader != self.leader) else { return };
        self.leader = leader;
        if node == this_node {
            logging::info!(node, term, "this node leads the cluster");
        } else {
            logging::info!(node, term, "another node leads the cluster");
        }
    }

    pub(super) fn record_readiness(&mut self, now: u64, readiness: Result<(), NotReady>) {
        let is_long = |outage: &Outage| now.saturating_sub(outage.since) >= OUTAGE_NANOS_MIN;
        match (readiness, &mut self.outage) {
            (Ok(()), None) => {}
            (Ok(()), outage) => {
                if let Some(Outage { since, is_logged: true }) = outage.take() {
                    let seconds = seconds_between(since, now);
                    logging::info!(seconds, "this node gets exact decisions again");
                }
            }
            (Err(_), None) => self.outage = Some(Outage { since: now, is_logged: false }),
            (Err(not_ready), Some(outage)) if !outage.is_logged && is_long(outage) => {
                outage.is_logged = true;
                logging::warn!(
                    why = not_ready.to_string(),
                    "this node gets no exact decisions: requests are decided by \
                     `when_unavailable`. Only if a majority of nodes is permanently lost, see \
                     `tollkeeper cluster recover`"
                );
            }
            (Err(_), Some(_)) => {}
        }
    }

    pub(super) fn record_response(&mut self, now: u64, node: NodeId, has_answered: bool) {
        if !has_answered {
            let peer =
                self.unresponsive.entry(node).or_insert(UnresponsivePeer { since: now, missed: 0 });
            peer.missed += 1;
            if peer.missed == MISSED_MAX {
                logging::warn!(node, "a node is not responding");
            }
        } else if let Some(UnresponsivePeer { since, missed }) = self.unresponsive.remove(&node)
            && missed >= MISSED_MAX
        {
            logging::info!(
                node,
                seconds = seconds_between(since, now),
                "a node is responding again"
            );
        }
    }

    pub(super) fn record_alarm(&mut self, now: u64, alarm: &'static str, text: Option<String>) {
        if let Some(text) = text {
            if self.alarms.insert(alarm, now).is_none() {
                logging::error!(alarm, "{text}");
            }
        } else if self
            .alarms
            .get(alarm)
            .is_some_and(|at| now.saturating_sub(*at) >= ALARM_CLEAR_NANOS)
        {
            self.alarms.remove(alarm);
            logging::info!(alarm, "an alarm has cleared");
        }
    }

    /// Logs the new warnings. A warning may be absent for a while without being logged again,
    /// because a peer can miss a status request.
    pub(super) fn record_warnings(&mut self, now: u64, warnings: Vec<String>) {
        for warning in warnings {
            if !self.warnings.contains_key(&warning) {
                logging::warn!("{warning}");
            }
            self.warnings.insert(warning, now);
        }
        self.warnings.retain(|_, seen_at| now.saturating_sub(*seen_at) < ALARM_CLEAR_NANOS);
    }

    pub(super) fn retain_members(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.unresponsive.retain(|node, _| is_member(*node));
    }
}

fn seconds_between(since: u64, now: u64) -> u64 {
    now.saturating_sub(since) / SECOND
}
