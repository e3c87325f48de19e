//! The cluster's status as one node sees it. The admin API serializes these types.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One node's view of the cluster. A node that is waiting to join sends only `node` and `state`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterStatus {
    /// The id of the reporting node.
    pub node: u64,
    /// The Raft state, such as `leader` or `follower`.
    pub state: String,
    /// The leader's id, if the leader has a quorum and this node is in contact with it.
    pub leader: Option<u64>,
    /// Why the node cannot decide requests, or `None` if it can.
    pub problem: Option<String>,
    /// The message of each raised alarm, by name.
    pub alarms: BTreeMap<String, String>,
    /// Mistakes in the settings that do not affect decisions.
    pub warnings: Vec<String>,
    pub term: u64,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// Cluster time, which counts from the creation of the instance instead of the Unix epoch.
    /// Steps of the system clock do not affect it while the node is running.
    pub cluster_time_ns: u64,
    /// The wall time that clients are told.
    pub wall_time: String,
    /// The time for calendar windows, which are paused while it is ahead of wall time.
    pub calendar_time: String,
    /// How far calendar time is ahead of the clocks of a majority. `None` unless a majority
    /// responds.
    pub clock_lead_seconds: Option<f64>,
    pub log_bytes: u64,
    /// `None` if the log's size is unlimited.
    pub log_bytes_max: Option<u64>,
    /// The free space on the log's disk.
    pub disk_free_bytes: Option<u64>,
    /// The version of the current policy.
    pub policy: String,
    /// The index of the last log entry in the newest snapshot.
    pub snapshot_index: Option<u64>,
    /// The index of the last entry that compaction removed.
    pub purged_index: Option<u64>,
    /// Whether this node's counters have ever differed from another node's at the same log index.
    pub diverged: bool,
    /// The nodes that hold [quota shares](tollkeeper_engine::shares), in ascending order.
    pub holders: Vec<u64>,
    /// How many share holders the cluster has ever written off. A write-off counts the share of an
    /// unresponsive, restarted or removed holder as spent.
    pub write_offs: u64,
    /// The time until leader priorities apply again, or 0 if they are not suspended.
    pub priorities_suspended_seconds: u64,
    /// `None` if no voter has a higher priority than the leader, or priorities are suspended.
    pub priority_transfer: Option<PriorityTransfer>,
    pub nodes: Vec<MemberStatus>,
    pub counts: ClusterCounts,
    /// The apply version that is active as of the last applied entry. `None` from release 0.7.0.
    pub active_version: Option<u8>,
}

/// The next transfer to a voter of higher priority, and what the leader is waiting for.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PriorityTransfer {
    pub node: u64,
    /// Why the node cannot take over, or `None` if it is healthy.
    pub problem: Option<String>,
    /// How often the node has lost leadership or failed to take over.
    pub failures: u32,
    /// How long the node must stay healthy, which grows with `failures`.
    pub probation_seconds: u64,
    /// The part of the probation that the node has yet to pass.
    pub remaining_seconds: u64,
}

/// The status of one cluster member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    pub node: u64,
    /// The address at which peers reach the member.
    pub peer: String,
    /// `voter` or `learner`.
    pub role: String,
    pub reachable: bool,
    /// The index of the last applied log entry.
    pub applied: Option<u64>,
    /// How many log entries the member has yet to apply.
    pub lag: Option<u64>,
    /// A hash of the member's counters. Members must have equal hashes at the same `state_hash_at`.
    pub state_hash: Option<String>,
    /// The index of the log entry after which the hash was computed.
    pub state_hash_at: Option<u64>,
    /// How far the member's wall clock is ahead of the reporting node's.
    pub clock_offset_ms: Option<f64>,
    /// The number of counters. `keys` is the released name in the admin API.
    pub keys: Option<u64>,
    pub holds_shares: bool,
    /// Whether the member runs with `--redis-reply early`.
    pub replies_early: Option<bool>,
    pub leader_priority: Option<u8>,
    /// The address of the member's admin port.
    pub admin: Option<String>,
    /// Set if the member reports that it is not ready, is stopping, or has a disk alarm.
    pub problem: Option<String>,
}

/// One node's replication statistics since it started.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterCounts {
    /// Log entries proposed as the leader.
    pub entries: u64,
    /// Command batches in the proposed entries. `groups` is the released name in the admin API.
    pub groups: u64,
    /// Commands applied from the log, whichever node proposed them.
    pub commands: u64,
    /// The total size of the proposed entries.
    pub entry_bytes: u64,
    /// Command batches and operator changes, such as overrides, forwarded to the leader.
    pub forwarded: u64,
    /// Entries proposed again because Raft had not appended them.
    pub resubmitted: u64,
    /// Checks denied from this node's replica of the counters, without a log entry.
    pub shortcut_denials: u64,
    /// Entries proposed and then applied. The next three fields are percentiles of that latency.
    pub commits: u64,
    pub commit_p50_us: u64,
    pub commit_p99_us: u64,
    pub commit_p999_us: u64,
    /// Command batches and operator changes that are waiting for their log entry.
    pub waiting: usize,
}
