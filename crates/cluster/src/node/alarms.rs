//! Alarms: conditions that need an operator, each with a message that says what to do.
//!
//! The monitor evaluates the alarms in each round. The server log, `cluster status` and the metrics
//! all use these definitions, and `docs/operating/runbook/README.md` has a row for each alarm.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tollkeeper_disk::replacement_remedy;
use tollkeeper_engine::shares::ShareShortage;
use tollkeeper_engine::time::{Nanos, Now, SECOND};
use tollkeeper_platform::clock::{ClockCorrection, WINDOW_OFFSET_NANOS_MIN};
use tollkeeper_policy::format_time;

use crate::host::Host;
use crate::peer::Links;
use crate::stats::late_log::{LateLogReport, LatencySample, needed_round_trip};
use crate::storage::log_budget::DiskUsage;
use crate::types::{MemberFault, NodeId};
use crate::unfit::Unfit;

use super::{ClusterNode, NotReady};

/// Appended to the advice to replace a node, in case there is no leader to do it.
pub(crate) const NO_QUORUM_ADVICE: &str = "That needs a quorum of nodes with their data. If most \
    have lost it permanently, stop all nodes, and run `tollkeeper cluster recover` on one that \
    has its data";

/// A view of a node that measures its latency, and reports its alarms and warnings.
pub struct NodeHealth<'a> {
    pub(super) node: &'a ClusterNode,
}

impl NodeHealth<'_> {
    /// Returns the name of every alarm, with a message if the alarm is raised.
    pub fn alarms(&self) -> [(&'static str, Option<String>); 13] {
        let disk = self.node.disk_usage();
        let diverged = self.node.stats.counts.diverged.load(Ordering::Relaxed).then(|| {
            "two nodes have different counters at the same log entry: replace the one that differs \
             from the majority"
                .to_owned()
        });

        let slow_wait = self.node.stats.latency.slow_threshold(self.node.timing);
        let slow_commits = self.node.stats.latency.slow_commits().is_raised().then(|| {
            format!(
                "requests keep waiting over {} ms for the log, so gateways may time out or get \
                 local fallback decisions: check the disks, the network and the load of the nodes",
                slow_wait.as_millis()
            )
        });

        let mut late_log_report = self.late_log();
        let distant_nodes =
            late_log_report.take_if(|late| late.is_from_distance()).map(|late| late.to_string());
        let slow_commits = late_log_report.map(|late| late.to_string()).or(slow_commits);
        let clock = self.node.clock().read();

        [
            ("no_early_replies", self.early_reply_alarm()),
            ("disk_low", disk_low_alarm(&disk)),
            ("log_full", log_full_alarm(&disk)),
            ("snapshot_failed", self.node.stats.files.snapshot_alarm()),
            ("clock", clock.and_then(|(now, correction)| clock_alarm(now, correction))),
            ("diverged", diverged),
            ("distant_nodes", distant_nodes),
            ("election_timeout", self.node.stats.latency.quorum_rtt().alarm(self.node.timing)),
            ("slow_commits", slow_commits),
            ("write_offs", write_off_alarm(&*self.node.host, self.node.proposals.applied().now)),
            ("damaged_file", self.node.stats.files.damage_alarm(&*self.node.clocks)),
            ("replace_node", self.faulty_members().find_map(|faulty| self.data_loss_alarm(faulty))),
            ("cloned_node", self.faulty_members().find_map(duplicate_alarm)),
        ]
    }

    /// Returns why this node should not take over as the leader: a disk alarm, or else the reason
    /// that it is not ready.
    pub(super) fn fault(&self) -> Option<Unfit> {
        let disk = self.node.disk_usage();
        let files = &self.node.stats.files;
        Some(match self.node.readiness() {
            Err(NotReady::LogFull) => Unfit::LogFull,
            _ if disk.is_low => Unfit::DiskLow,
            _ if files.snapshot_alarm().is_some() => Unfit::SnapshotFailed,
            _ if files.damage_alarm(&*self.node.clocks).is_some() => Unfit::DamagedFile,
            Err(NotReady::NoLeader) => Unfit::NoLeader,
            Err(NotReady::NoLink(_)) => Unfit::CannotForward,
            Err(NotReady::CatchingUp | NotReady::OldVersion { .. }) => Unfit::CatchingUp,
            Err(NotReady::SlowLog) => Unfit::SlowLog,
            Err(NotReady::NotVoter) => Unfit::NotVoter,
            Ok(()) => return None,
        })
    }

    /// Explains why Redis clients get no early replies, although they are enabled on this node.
    fn early_reply_alarm(&self) -> Option<String> {
        let early_replies = self.node.early_replies.as_ref()?;
        let lacks_flag = |leader: &NodeId| {
            let statuses = self.node.peer_statuses.lock().unwrap_or_else(PoisonError::into_inner);
            statuses.get(leader).is_some_and(|status| !status.replies_early)
        };
        match self.node.leader().filter(lacks_flag) {
            Some(leader) => Some(format!(
                "node {leader} is the leader and runs without `--redis-reply early`, so all \
                 replies wait for the log: set the flag on all nodes"
            )),
            None => early_replies.alarm(),
        }
    }

    /// Records the longest wait for the log since the last call. Call it once per monitor round.
    pub(super) fn record_waits(&self) {
        let commit = self.node.stats.latency.batch_delay().take_longest();
        let longest = commit.max(self.node.proposals.take_longest_wait());
        // Nothing commits without a leader, and that condition is reported separately.
        let longest = longest.filter(|_| self.node.leader().is_some());
        let slow_wait = self.node.stats.latency.slow_threshold(self.node.timing);
        let longest = longest.map(Duration::from_nanos);
        self.node.stats.latency.slow_commits().record_second(longest, slow_wait);
    }

    /// Returns a report if commit latency persistently exceeds the timeouts of this node's callers.
    pub fn late_log(&self) -> Option<LateLogReport> {
        self.node.stats.latency.late_log().report()
    }

    /// Records that the log did not decide a request within its caller's timeout, `within`.
    pub fn record_deadline_miss(&self, within: Nanos) {
        self.node.stats.latency.missed_waits.add(within.get());
    }

    /// Compares commit latency with the callers' timeouts, and adapts batching to the distance
    /// between the nodes. Call it once per monitor round, after the status requests that measure the
    /// round trips.
    pub(super) fn update_late_log(&self, voters: &[NodeId]) {
        let latency = &self.node.stats.latency;
        let log_latency = self.node.proposals.applied_waits.take_average();
        let caller_timeout = latency.missed_waits.take_average();
        let mut round_trips = core::mem::take(&mut *latency.round_trips());
        // Requests to a failed node also time out. Unlike a distant node, it has no link.
        round_trips.retain(|node, _| self.node.links.is_up(*node));
        self.record_round_trips(&round_trips);
        let this_node = self.node.proposals.node();
        round_trips.insert(this_node, Duration::ZERO);
        let to_majority = needed_round_trip(&round_trips, voters, this_node);
        latency.quorum_rtt().record_second(to_majority, self.node.timing);

        let Some(leader) = self.node.leader() else {
            return latency.late_log().record_no_leader();
        };

        let round_trip = needed_round_trip(&round_trips, voters, leader);
        latency.late_log().record_second(LatencySample { log_latency, caller_timeout, round_trip });

        let distance = latency.late_log().distance().as_nanos() as u64;
        latency.batch_delay().set_round_trip(distance);
        self.node.proposals.set_round_trip(distance);
    }

    /// Returns the current members that have lost data or have a duplicate process.
    fn faulty_members(&self) -> impl Iterator<Item = FaultyMember> {
        let members = self.node.raft_status().members;
        let faulty =
            self.node.peers.faults().into_iter().map(|(node, fault)| FaultyMember { node, fault });
        faulty.filter(move |faulty| members.iter().any(|member| member.node == faulty.node))
    }

    fn data_loss_alarm(&self, FaultyMember { node, fault }: FaultyMember) -> Option<String> {
        let description = match fault {
            MemberFault::Empty => "has an empty data directory",
            MemberFault::Regressed => "has started from an older copy of its data",
            MemberFault::Duplicate(_) => return None,
        };

        let self_replaces = self.node.peers.local().reuses_stable_node_ids.load(Ordering::Relaxed);
        let remedy = match fault {
            MemberFault::Empty if self_replaces => {
                "a leader with --self-replace assigns it a new Raft node id automatically"
                    .to_owned()
            }
            _ => replacement_remedy(node),
        };

        let text = format!("node {node} {description}, and no longer participates; {remedy}");
        let has_leader = self.node.leader().is_some();
        Some(if has_leader { text } else { format!("{text}. {NO_QUORUM_ADVICE}") })
    }

    /// Adds the round trips of one monitor round to the histograms.
    fn record_round_trips(&self, round_trips: &BTreeMap<NodeId, Duration>) {
        let mut histograms = self.node.stats.latency.round_trip_histograms();
        for (node, round_trip) in round_trips {
            let nanos = u64::try_from(round_trip.as_nanos()).unwrap_or(u64::MAX);
            histograms.entry(*node).or_default().record(nanos);
        }
    }

    /// Describes the mistakes in `--leader-priorities`.
    pub fn priority_warnings(&self) -> Vec<String> {
        let members: Vec<NodeId> = self.node.connectivity().into_keys().collect();
        let statuses = self.node.peer_statuses().into_iter();
        let digests: Vec<_> =
            statuses.map(|(node, status)| (node, status.priorities_digest)).collect();
        self.node.priorities.warnings(&members, &digests)
    }
}

struct FaultyMember {
    node: NodeId,
    fault: MemberFault,
}

fn duplicate_alarm(FaultyMember { node, fault }: FaultyMember) -> Option<String> {
    let MemberFault::Duplicate(address) = fault else { return None };
    Some(format!(
        "a clone of node {node} has connected from {address}, and is refused: stop that process, \
         and delete its data directory"
    ))
}

fn disk_low_alarm(disk: &DiskUsage) -> Option<String> {
    let free = disk.free.filter(|_| disk.is_low)?;
    Some(format!(
        "the disk has {} MiB left, but the log and snapshots need {} MiB: free disk space, or \
         lower --log-max-bytes",
        free >> 20,
        disk.free_min() >> 20
    ))
}

fn log_full_alarm(disk: &DiskUsage) -> Option<String> {
    disk.is_stuck.then(|| {
        format!(
            "the log has {} MiB and cannot grow, so this node accepts no requests: free disk \
             space, or raise --log-max-bytes",
            disk.log >> 20
        )
    })
}

/// Reports limits with so many write-offs that some nodes are refused a quota share.
fn write_off_alarm(host: &dyn Host, now: Now) -> Option<String> {
    let state = host.state();
    let bound = state.outstanding_shares().bound()?;

    let mut shortages: Vec<ShareShortage> = state.share_registry().shortages(bound).collect();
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
        "after too many write-offs, `{name}` uses the log instead of quota shares on {} of {} \
         nodes until {}{others}: find out why nodes crash. `tollkeeper cluster forgive {name}` \
         restores the shares sooner",
        bound.voters - worst.shares,
        bound.voters,
        format_time(now.after(worst.until.since(now.time)).utc),
    ))
}

/// Reports that the cluster's wall time is far from the clocks of a majority.
fn clock_alarm(now: Now, correction: ClockCorrection) -> Option<String> {
    let cluster_wall = now.aligned().as_nanos();
    let direction = if cluster_wall > correction.target { "ahead of" } else { "behind" };
    let effect = if now.calendar() > now.utc { ", so calendar windows are paused" } else { "" };

    // A pending step raises no alarm. This node's time is stale while it catches up, but the
    // cluster's time may be correct.
    let is_off = cluster_wall.abs_diff(correction.target) > WINDOW_OFFSET_NANOS_MIN
        && correction.step_to.is_none();
    is_off.then(|| {
        format!(
            "the cluster is {} s {direction} the clocks of most machines{effect}: check these \
             clocks. If they are right, run `tollkeeper cluster clock --repair`",
            cluster_wall.abs_diff(correction.target) / SECOND
        )
    })
}
