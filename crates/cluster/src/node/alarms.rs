//! Alarms: what an operator must act on. The log, `cluster status` and the metrics all take them
//! from here, and `docs/operating/troubleshooting.md` has a row for each.
//!
//! The monitor asks for them in each [round]. Among their causes are the [flaws] of peers,
//! [write-offs], and the lack of [early replies].
//!
//! [flaws]: crate::Flaw
//! [round]: super::monitor
//! [write-offs]: tollkeeper_engine::memory
//! [early replies]: crate::early

use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tollkeeper_disk::how_to_replace;
use tollkeeper_engine::memory::Shortage;
use tollkeeper_engine::time::{Nanos, Now, SECOND};
use tollkeeper_platform::clock::{Correction, LEAD_NANOS_MIN};
use tollkeeper_policy::format_time;

use crate::host::Host;
use crate::peer::Links;
use crate::storage::log_budget::DiskUse;
use crate::types::{Flaw, NodeId};
use crate::vitals::late_log::{Lateness, LogSecond, needed_round_trip};

use super::ClusterNode;

/// What to do if no leader can replace a node.
pub(crate) const WITHOUT_MAJORITY: &str = "That needs a majority of the nodes, with their \
    data. If most have lost it for good, stop all nodes, and run `tollkeeper cluster recover` at \
    one that has its data";

impl ClusterNode {
    /// Returns the name of each alarm. A raised alarm also has a text that says what is wrong and
    /// what to do.
    pub fn alarms(&self) -> [(&'static str, Option<String>); 13] {
        let disk = self.disk_use();
        let diverged = self.vitals.counts.diverged.load(Ordering::Relaxed).then(|| {
            "two nodes have different counters at the same log entry: replace the one that differs \
             from the majority"
                .to_owned()
        });

        let slow_wait = self.vitals.latency.slow_wait(self.timing);
        let slow_commits = self.vitals.latency.slow_commits().is_raised().then(|| {
            format!(
                "requests keep waiting over {} ms for the log, so gateways may give up or get local \
                 answers: check the disks, the network and the load of the nodes",
                slow_wait.as_millis()
            )
        });

        let mut lateness = self.lateness();
        let distant_nodes =
            lateness.take_if(|late| late.is_from_distance()).map(|late| late.to_string());
        let slow_commits = lateness.map(|late| late.to_string()).or(slow_commits);

        [
            ("no_early_replies", self.early_alarm()),
            ("disk_low", disk_low_alarm(&disk)),
            ("log_full", log_full_alarm(&disk)),
            ("snapshot_failed", self.vitals.files.snapshot_alarm()),
            ("clock", self.clock().and_then(|(now, correction)| clock_alarm(now, correction))),
            ("diverged", diverged),
            ("distant_nodes", distant_nodes),
            ("election_timeout", self.vitals.latency.reach().alarm(self.timing)),
            ("slow_commits", slow_commits),
            ("write_offs", write_off_alarm(&*self.host, self.proposals.applied().now)),
            ("damaged_file", self.vitals.files.damage_alarm(&*self.clocks)),
            ("replace_node", self.flaws().find_map(|flawed| self.lost_data(flawed))),
            ("cloned_node", self.flaws().find_map(cloned)),
        ]
    }

    /// Why Redis clients get no early replies, although this node was told to give them.
    fn early_alarm(&self) -> Option<String> {
        let early = self.early.as_ref()?;
        let lacks_flag = |leader: &NodeId| {
            let statuses = self.peer_statuses.lock().unwrap_or_else(PoisonError::into_inner);
            statuses.get(leader).is_some_and(|status| !status.replies_early)
        };
        match self.leader().filter(lacks_flag) {
            Some(leader) => Some(format!(
                "node {leader} leads without `--redis-reply early`, so all replies wait for the \
                 log: set it at all nodes"
            )),
            None => early.alarm(),
        }
    }

    /// Notes how long this node has waited for the log. Call it in each round.
    pub(super) fn note_waits(&self) {
        let commit = self.vitals.latency.pace().take_longest();
        let longest = commit.max(self.proposals.take_longest_wait());
        // Without a leader nothing is committed, and the node says that instead.
        let longest = longest.filter(|_| self.leader().is_some());
        let slow_wait = self.vitals.latency.slow_wait(self.timing);
        self.vitals
            .latency
            .slow_commits()
            .note_second(longest.map(Duration::from_nanos), slow_wait);
    }

    /// How late the log is, if it keeps taking longer than this node's callers wait.
    pub fn lateness(&self) -> Option<Lateness> {
        self.vitals.latency.late_log().lateness()
    }

    /// Notes a request that the log has not decided `within` the time that its caller could wait.
    pub fn note_miss(&self, within: Nanos) {
        self.vitals.latency.missed_waits.add(within.get());
    }

    /// Compares the time of the log with that of its callers. Call it in each round, after the
    /// other nodes were asked for their status.
    pub(super) fn note_lateness(&self, voters: &[NodeId]) {
        let log_takes = self.proposals.applied_waits.take();
        let callers_wait = self.vitals.latency.missed_waits.take();
        let mut round_trips = core::mem::take(&mut *self.vitals.latency.round_trips());
        // A node that is gone lets requests time out too, but loses its link.
        round_trips.retain(|node, _| self.links.is_up(*node));
        let this_node = self.proposals.node();
        round_trips.insert(this_node, Duration::ZERO);
        let to_majority = needed_round_trip(&round_trips, voters, this_node);
        self.vitals.latency.reach().note_second(to_majority, self.timing);

        let Some(leader) = self.leader() else {
            return self.vitals.latency.late_log().note_no_leader();
        };

        let round_trip = needed_round_trip(&round_trips, voters, leader);
        self.vitals.latency.late_log().note_second(LogSecond {
            log_takes,
            callers_wait,
            round_trip,
        });
    }

    /// The members that have lost their data, or have a clone.
    fn flaws(&self) -> impl Iterator<Item = FlawedNode> {
        let members = self.raft_status().members;
        let flawed = self.peers.flaws().into_iter().map(|(node, flaw)| FlawedNode { node, flaw });
        flawed.filter(move |flawed| members.iter().any(|member| member.node == flawed.node))
    }

    /// The alarm about a member that has lost all or part of its data.
    fn lost_data(&self, FlawedNode { node, flaw }: FlawedNode) -> Option<String> {
        let what = match flaw {
            Flaw::Empty => "has an empty data directory",
            Flaw::Older => "has started from an older copy of its data",
            Flaw::Cloned(_) => return None,
        };

        let self_replaces = self.peers.local().reuses_seats.load(Ordering::Relaxed);
        let remedy = match flaw {
            Flaw::Empty if self_replaces => {
                "the leader gives it a new number by itself, if it runs with --self-replace"
                    .to_owned()
            }
            _ => how_to_replace(node),
        };

        let text = format!("node {node} {what}, and takes no part any more; {remedy}");
        Some(if self.leader().is_some() { text } else { format!("{text}. {WITHOUT_MAJORITY}") })
    }
}

struct FlawedNode {
    node: NodeId,
    flaw: Flaw,
}

/// The alarm about a second process with a member's number.
fn cloned(FlawedNode { node, flaw }: FlawedNode) -> Option<String> {
    let Flaw::Cloned(address) = flaw else { return None };
    Some(format!(
        "a clone of node {node} has connected from {address}, and is refused: stop that process, \
         and delete its data directory"
    ))
}

fn disk_low_alarm(disk: &DiskUse) -> Option<String> {
    let free = disk.free.filter(|_| disk.is_low)?;
    Some(format!(
        "the disk has {} MiB left, but the log and snapshots need {} MiB: make room, or lower \
         --log-max-bytes",
        free >> 20,
        disk.free_min() >> 20
    ))
}

fn log_full_alarm(disk: &DiskUse) -> Option<String> {
    disk.is_stuck.then(|| {
        format!(
            "the log has {} MiB and cannot grow, so this node takes no requests: make room on the \
             disk, or raise --log-max-bytes",
            disk.log >> 20
        )
    })
}

/// The alarm about limits whose write-offs keep nodes from answering from memory.
fn write_off_alarm(host: &dyn Host, now: Now) -> Option<String> {
    let state = host.state();
    let bound = state.margins().bound()?;

    let mut shortages: Vec<Shortage> = state.registry().shortages(bound).collect();
    let shares = if shortages.is_empty() { Vec::new() } else { host.shares() };
    shortages.retain(|shortage| shares.iter().any(|share| share.limit == shortage.limit));
    let worst = shortages.iter().max_by_key(|shortage| shortage.until)?;
    let name = host.limit_name(worst.limit)?;

    let others = match shortages.len() - 1 {
        0 => String::new(),
        1 => ", and so does 1 other limit".to_owned(),
        more => format!(", and so do {more} other limits"),
    };
    Some(format!(
        "after too many write-offs, `{name}` uses the log at {} of {} nodes until {}{others}: \
         find out why nodes crash. `tollkeeper cluster forgive {name}` ends it sooner",
        bound.voters - worst.shares,
        bound.voters,
        format_time(now.after(worst.until.since(now.time)).utc),
    ))
}

/// The alarm about a cluster whose wall time is far from the clocks of a majority.
fn clock_alarm(now: Now, correction: Correction) -> Option<String> {
    let cluster_wall = now.aligned().as_nanos();
    let way = if cluster_wall > correction.target { "ahead of" } else { "behind" };
    let effect = if now.calendar() > now.utc { ", so calendar windows stand still" } else { "" };

    // No alarm while this node catches up: its own time is old, but the cluster's may be right.
    let is_off =
        cluster_wall.abs_diff(correction.target) > LEAD_NANOS_MIN && correction.skip_to.is_none();
    is_off.then(|| {
        format!(
            "the cluster is {} s {way} the clocks of most machines{effect}: check these \
             clocks. If they are right, run `tollkeeper cluster clock --repair`",
            cluster_wall.abs_diff(correction.target) / SECOND
        )
    })
}
