//! Writes the metrics page for Prometheus. Pure: plain values in, text out. No other file knows
//! Prometheus' format.
//!
//! The page is written at each scrape, always in the same order. It uses the line writers of the
//! exporter crate, but not its recorder. The recorder would store every count a second time, and
//! shuffle the page. Nor can it take our histogram: it accepts only single samples, and keeps each
//! until the next scrape. Under load that is gigabytes.
//!
//! Labels never contain keys. They contain only names from the policy and the build, so their
//! number is limited.

use metrics::{Key, Label};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};

use super::cells::ClusterStats;
use super::cells::DURATION_BOUNDS;
use super::process::Process;

/// The media type of the page.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// All inline limits share this name, both as their API and as their limit. Clients define these
/// limits in their requests, so they belong to no API of the policy.
pub const INLINE: &str = "inline";

/// Everything that the page shows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stats {
    /// A row for each API, and one for all inline checks.
    pub apis: Vec<ApiStats>,
    /// A row for each window of each limit, and one for all inline limits.
    pub limits: Vec<LimitStats>,
    /// Each rule.
    pub rules: Vec<RuleStats>,
    /// Each attribute that a limit may need.
    pub missing: Vec<MissingStats>,
    /// Each protocol.
    pub protocols: Vec<ProtocolStats>,
    /// What this node has answered by itself.
    pub local: LocalAnswerStats,
    /// The most counters that the table may hold.
    pub keys_max: u64,
    /// Memory of the table of counters.
    pub table_bytes: u64,
    /// The budget of memory, what the state takes, its maximum, and what it holds unused.
    pub memory_bytes: [u64; 4],
    /// The memory of totals.
    pub totals_bytes: u64,
    /// Whether totals, and whether denials, are not all kept.
    pub history_failing: [bool; 2],
    /// For each API, how full its room for totals is.
    pub totals_fullness: Vec<(String, f64)>,
    /// The request ids that callers have chosen: how many there are, their bytes, how many went early, and
    /// for how many seconds the last of those had lasted.
    pub request_ids: [u64; 4],
    /// Memory of the keys of Redis clients, and its maximum.
    pub redis_bytes: [u64; 2],
    /// Requests of limiters that were written for Redis: the limiter's name, the outcome, and how
    /// many.
    pub redis_requests: Vec<(&'static str, &'static str, u64)>,
    /// The files with certificates, and when the first certificate in each expires, in seconds since
    /// 1970.
    pub certificates: Vec<(&'static str, u64)>,
    /// Connections that the server closed because the client broke the protocol or missed a
    /// deadline.
    pub connections_dropped: u64,
    /// Webhook notices that were delivered, attempts that failed, and notices that were dropped.
    pub notices: [u64; 3],
    /// Reservations that are open.
    pub reservations_open: u64,
    /// How much of the room for reservations is used, from 0 to 1.
    pub reservations_fill: f64,
    /// Reservations that were settled, were cancelled, and expired.
    pub reservations_ended: [u64; 3],
    /// Version of the policy in force.
    pub policy_version: String,
    /// Where the policy came from.
    pub policy_origin: String,
    /// Policy reloads that succeeded, and those that failed.
    pub policy_reloads: [u64; 2],
    /// When the policy was loaded, in seconds since 1970.
    pub policy_loaded_at_seconds: f64,
    /// Version of this program.
    pub build_version: &'static str,
    /// How it was built: `profiled`, `plain` or `unoptimized`.
    pub build: &'static str,
    /// Time since the service started.
    pub uptime_seconds: f64,
    /// How far the system's wall clock is ahead of the service's.
    pub wall_offset_seconds: f64,
    /// Snapshots, if the node runs alone and has a data directory.
    pub snapshots: Option<SnapshotStats>,
    /// The cluster, if the node is in one.
    pub cluster: Option<ClusterStats>,
    /// What the kernel reports about this process.
    pub process: Process,
}

/// Counts of local answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalAnswerStats {
    /// Checks that were allowed, and those that were denied.
    pub answers: [u64; 2],
    /// Admitted units that the log has charged.
    pub charged: u64,
    /// Admitted units that it never will, by reason.
    pub uncharged: Vec<(&'static str, u64)>,
    /// Admitted units that wait for it.
    pub open: u64,
    /// Denied units that it has charged, and may not have refunded.
    pub unrefunded: u64,
    /// Private counters.
    pub counters: u64,
    /// Private counters that were dropped for lack of room.
    pub dropped: u64,
}

/// Counts of snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SnapshotStats {
    /// Snapshots written.
    pub written: u64,
    /// Snapshots that could not be written.
    pub failed: u64,
    /// Time since the last snapshot. `None` if there was none.
    pub age_seconds: Option<f64>,
    /// How long it took to write the last one.
    pub duration_seconds: f64,
    /// Size of the last one.
    pub bytes: u64,
    /// Counters that changed before the last one had reached them, so that their old values were
    /// kept in memory.
    pub before_images: u64,
}

/// Counts of one API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApiStats {
    /// Its name.
    pub api: String,
    /// Checks that were decided and passed, including those to which no limit applies.
    pub allow: u64,
    /// Checks that were denied.
    pub deny: u64,
    /// Checks without an exact decision, except for local denials.
    pub unavailable: u64,
    /// Checks that were answered with an error.
    pub error: u64,
    /// Checks that passed because no limit applies.
    pub unmatched: u64,
    /// Checks that were allowed from memory.
    pub from_memory: u64,
    /// Reports, whether a limit has counted them or not.
    pub reports: u64,
    /// The name of each alarm, and whether it is raised.
    pub alarms: Vec<(&'static str, bool)>,
}

/// Counts of one limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitStats {
    /// Name of its API.
    pub api: String,
    /// Its name, with `.window` if it has several windows.
    pub limit: String,
    /// Checks that had enough units left in this limit.
    pub allow: u64,
    /// Checks that this limit denied.
    pub deny: u64,
    /// Checks that this limit would have denied if it were not in shadow mode.
    pub shadow_deny: u64,
    /// Units charged.
    pub units: u64,
    /// Counters in the table.
    pub keys: u64,
    /// Keys for which it had no room.
    pub refused_keys: u64,
    /// Requests that it skipped for a missing attribute.
    pub skipped: u64,
}

/// Counts of one rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleStats {
    /// Name of its API.
    pub api: String,
    /// `deny` or `bypass`.
    pub effect: &'static str,
    /// Its code. A rule without one has `#` and its position in the list.
    pub rule: String,
    /// Checks that it answered.
    pub checks: u64,
    /// Checks that it skipped for a missing attribute.
    pub skipped: u64,
}

/// How many checks were denied for lack of an attribute.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingStats {
    /// Name of the API.
    pub api: String,
    /// Name of the attribute.
    pub attribute: String,
    /// Checks that were denied because it was missing or could not be used.
    pub denials: u64,
}

/// Counts of one protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProtocolStats {
    /// Its name.
    pub protocol: &'static str,
    /// Requests answered.
    pub requests: u64,
    /// Requests answered with an error.
    pub errors: u64,
    /// Wrong tokens and passwords.
    pub wrong_tokens: u64,
    /// TLS handshakes that failed.
    pub failed_handshakes: u64,
    /// Callers that got no decision, by cause.
    pub unserved: Vec<(&'static str, u64)>,
    /// Open connections.
    pub connections: u64,
    /// The most connections that may be open at one time.
    pub connections_max: u64,
    /// The threads that serve connections now.
    pub workers: u64,
    /// Requests in each bucket of the histogram: one for each of [`DURATION_BOUNDS`], and one for
    /// longer durations.
    pub durations: [u64; DURATION_BOUNDS.len() + 1],
    /// Sum of the durations.
    pub duration_nanos: u64,
}

/// The name, type and description of a metric.
struct Metric {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
}

const fn counter(name: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: "counter", help }
}

const fn gauge(name: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: "gauge", help }
}

const CHECKS: Metric = counter(
    "tollkeeper_checks_total",
    "Checks by API and decision: allow, deny, unavailable (no exact decision was possible, so \
     when_unavailable answered; a local denial counts as deny), error (the costs or the number of \
     limits are too large). unavailable and error should not grow.",
);
const UNMATCHED: Metric = counter(
    "tollkeeper_unmatched_total",
    "Checks that passed because no limit applies to them. Also counted as decision=\"allow\". If \
     this grows, the policy may lack a route or a limit.",
);
const FROM_MEMORY: Metric = counter(
    "tollkeeper_checks_from_memory_total",
    "Checks that a node of a cluster allowed from memory, without waiting for the log. Also counted \
     as decision=\"allow\".",
);
const UNAVAILABLE: Metric = counter(
    "tollkeeper_unavailable_total",
    "Checks without an exact decision, which when_unavailable answered, except for local denials. \
     Should not grow: look for a full table, a slow disk, or a cluster without a leader.",
);
const REPORTS: Metric = counter(
    "tollkeeper_reports_total",
    "Reports of answered requests, whether a limit has counted them or not.",
);
const API_ALARM: Metric = gauge(
    "tollkeeper_api_alarm",
    "1 while limits of an API deny nothing: its requests match none (unmatched), overrides have \
     switched all off (switched_off), one waits for reports that do not come (no_reports), \
     one drops tokens that come after the call (dropped_costs), or an attribute does not arrive \
     (no_attribute). Also while a proxy counts as the client of all requests (proxy_as_client).",
);
const LOCAL_ANSWERS: Metric = counter(
    "tollkeeper_local_answers_total",
    "Checks that this node has decided by itself, because no exact decision was possible in time. \
     While this grows, a limit may admit more than its quota.",
);
const LOCAL_CHARGED: Metric = counter(
    "tollkeeper_local_units_charged_total",
    "Units that local answers have admitted, and that the log has charged.",
);
const LOCAL_UNCHARGED: Metric = counter(
    "tollkeeper_local_units_uncharged_total",
    "Units that local answers have admitted, and that the log will never charge, by reason.",
);
const LOCAL_OPEN: Metric = gauge(
    "tollkeeper_local_units_open",
    "Units that local answers have admitted, and that still wait for the log.",
);
const LOCAL_UNREFUNDED: Metric = counter(
    "tollkeeper_local_units_unrefunded_total",
    "Units of requests that this node has denied, which the log has charged and may not have refunded.",
);
const PRIVATE_COUNTERS: Metric = gauge(
    "tollkeeper_private_counters",
    "Counters in which this node remembers what its local answers have admitted.",
);
const PRIVATE_DROPPED: Metric = counter(
    "tollkeeper_private_counters_dropped_total",
    "Private counters that were dropped for lack of room while their units still counted. Each \
     such key may get its quota once more.",
);
const DECISIONS: Metric = counter(
    "tollkeeper_decisions_total",
    "Checks of each limit: allow, deny, or shadow_deny (the limit is in shadow mode and would have \
     denied). A check counts once for each limit that applies to it.",
);
const RULES: Metric = counter(
    "tollkeeper_rules_total",
    "Checks that a deny or bypass rule of the policy answered, before any limit.",
);
const LIMIT_SKIPS: Metric = counter(
    "tollkeeper_limit_skips_total",
    "Requests that a limit did not count because they lacked an attribute of its key, its condition \
     or its tables. Under heavy traffic, this is an estimate.",
);
const RULE_SKIPS: Metric = counter(
    "tollkeeper_rule_skips_total",
    "Checks that a rule could not match because they lacked an attribute. Under heavy traffic, this \
     is an estimate.",
);
const MISSING: Metric = counter(
    "tollkeeper_missing_attributes_total",
    "Checks and reports that were refused because a limit needs this attribute, and it was missing or \
     could not be used. Such checks are also counted as decision=\"deny\". If this grows, the gateway \
     may send it under another name.",
);
const UNITS: Metric = counter(
    "tollkeeper_units_total",
    "Units that allowed checks and reports charged, for each limit.",
);
const KEYS: Metric = gauge(
    "tollkeeper_keys",
    "Counters in the table, for each limit. Unused ones are removed after a while. A limit at its \
     maximum (80 % of tollkeeper_keys_max, unless the policy says otherwise) takes no new keys.",
);
const REFUSED_KEYS: Metric = counter(
    "tollkeeper_refused_keys_total",
    "Requests for whose new key a limit had no room. Its when_unavailable answers them: by default \
     the node counts them in private counters.",
);
const KEYS_MAX: Metric = gauge(
    "tollkeeper_keys_max",
    "The most counters that the table may hold (--max-keys). Raise it before the sum of \
     tollkeeper_keys comes close: in a full table, new keys get no exact decision.",
);
const REDIS_BYTES: Metric = gauge(
    "tollkeeper_redis_bytes",
    "Memory that the keys of Redis clients use, in bytes. Expired ones are removed after a while.",
);
const REDIS_BYTES_MAX: Metric = gauge(
    "tollkeeper_redis_bytes_max",
    "The most memory for the keys of Redis clients (--resp-max-bytes). From seven eighths of it on, \
     new keys are refused.",
);
const REDIS_REQUESTS: Metric = counter(
    "tollkeeper_redis_requests_total",
    "Requests of limiters that were written for Redis, by project and outcome. If a limiter does \
     not send its quota, all its requests count as allowed.",
);
const MEMORY_BYTES: [Metric; 4] = [
    gauge("tollkeeper_memory_budget_bytes", "The most memory of this node (--max-memory)."),
    gauge(
        "tollkeeper_memory_state_bytes",
        "Memory that counters, sessions, reservations, keys of Redis clients, identities and \
         overrides count, with the copies that snapshots may need.",
    ),
    gauge(
        "tollkeeper_memory_state_bytes_max",
        "From this value of tollkeeper_memory_state_bytes on, there is no room for new keys. In a cluster it \
         follows the member with the least memory.",
    ),
    gauge(
        "tollkeeper_memory_idle_bytes",
        "Memory that removed counters have left. Only counters of the same kind can use it again.",
    ),
];
const TOTALS_BYTES: Metric =
    gauge("tollkeeper_totals_bytes", "Memory that the totals of limits with `keep` use, in bytes.");
const HISTORY_FAILING: Metric = gauge(
    "tollkeeper_history_failing",
    "1 while there is no memory for the totals of new customers, or while denials cannot be written.",
);
const TOTALS_FILL: Metric = gauge(
    "tollkeeper_totals_fill_ratio",
    "How full an API's room for totals is. From 1 on, only known customers get any.",
);
const REQUEST_IDS: Metric = gauge(
    "tollkeeper_request_ids",
    "Request ids that callers have chosen, and that are remembered.",
);
const REQUEST_IDS_BYTES: Metric =
    gauge("tollkeeper_request_ids_bytes", "Memory that those ids use, in bytes.");
const REQUEST_IDS_DISPLACED: Metric = counter(
    "tollkeeper_request_ids_displaced_total",
    "Request ids that were forgotten early, for lack of memory.",
);
const REQUEST_IDS_LASTED: Metric = gauge(
    "tollkeeper_request_ids_lasted_seconds",
    "How long the last of those had lasted. 0 if none went early in the last minute.",
);
const TABLE_BYTES: Metric = gauge(
    "tollkeeper_table_bytes",
    "Memory that the table of counters uses, in bytes. It grows with tollkeeper_keys.",
);
const REQUESTS: Metric = counter("tollkeeper_requests_total", "Requests answered, by protocol.");
const REQUEST_ERRORS: Metric = counter(
    "tollkeeper_request_errors_total",
    "Requests answered with an error, by protocol. A denial is not an error. If this grows, \
     clients send invalid requests, or the server cannot decide.",
);
const NOTICES: Metric = counter(
    "tollkeeper_notices_total",
    "Attempts to send a notice to the webhook, by outcome. One that failed is tried again. One that was \
     dropped is lost: the log says why.",
);
const RESERVATIONS_OPEN: Metric = gauge(
    "tollkeeper_reservations_open",
    "Reservations that wait to be settled. In a cluster, every node has all of them.",
);
const RESERVATIONS_FILL: Metric = gauge(
    "tollkeeper_reservations_fill_ratio",
    "How much of the room for reservations is used. At 1, when_unavailable answers new ones.",
);
const RESERVATIONS: Metric = counter(
    "tollkeeper_reservations_total",
    "Reservations by how they ended. If many expire, clients die or their leases are too short. In a \
     cluster, every node counts all of them.",
);
const WRONG_TOKENS: Metric = counter(
    "tollkeeper_authentication_failures_total",
    "Wrong tokens and passwords, by protocol. If this grows, a client has an old token, or somebody \
     guesses: the log names the address.",
);
const FAILED_HANDSHAKES: Metric = counter(
    "tollkeeper_tls_handshake_failures_total",
    "TLS handshakes that failed, by protocol. If this grows, a certificate has expired or is from \
     another CA, or a stranger tries: the log says why, and names the address.",
);
const UNSERVED: Metric = counter(
    "tollkeeper_unserved_total",
    "Connections and calls that reached a port and got no decision, by protocol and cause. If this \
     grows, a gateway may let requests pass uncounted: the log says what helps.",
);
const CERTIFICATES: Metric = gauge(
    "tollkeeper_certificate_expiration_timestamp_seconds",
    "When the first certificate in a file of --tls expires, in seconds since 1970. Replace it before: \
     afterwards, nobody can connect.",
);
const CONNECTIONS: Metric = gauge(
    "tollkeeper_connections",
    "Open connections, by protocol. At tollkeeper_connections_max further clients wait or are \
     refused.",
);
const CONNECTIONS_MAX: Metric = gauge(
    "tollkeeper_connections_max",
    "The most connections that may be open at one time, by protocol. --max-connections sets it for \
     all but admin.",
);
const WORKERS: Metric = gauge(
    "tollkeeper_workers",
    "Threads in use, by protocol. For binary and resp it follows the load, from 1 to --workers.",
);
const CONNECTIONS_DROPPED: Metric = counter(
    "tollkeeper_connections_dropped_total",
    "Connections that the server closed because the client broke the protocol or missed a \
     deadline. If this grows, look for a broken client or an attack.",
);
const DURATION: Metric = Metric {
    name: "tollkeeper_decision_duration_seconds",
    kind: "histogram",
    help: "Seconds from reading requests to deciding them, by protocol. Requests that arrive \
           together each count with the time of all.",
};
const POLICY_INFO: Metric = gauge(
    "tollkeeper_policy_info",
    "The version and the origin of the policy in force, as labels. The value is always 1.",
);
const POLICY_LOADED: Metric = gauge(
    "tollkeeper_policy_loaded_timestamp_seconds",
    "When the policy in force was loaded, in seconds since 1970.",
);
const POLICY_RELOADS: Metric = counter(
    "tollkeeper_policy_reload_total",
    "Reloads of the policy, by result. After a failure the old policy stays in force: `tollkeeper \
     status` says what is wrong with the new one.",
);
const BUILD_INFO: Metric = gauge(
    "tollkeeper_build_info",
    "The version of this program and how it was built, as labels. The value is always 1.",
);
const UPTIME: Metric = gauge("tollkeeper_uptime_seconds", "Seconds since this program started.");
const WALL_OFFSET: Metric = gauge(
    "tollkeeper_clock_wall_offset_seconds",
    "Seconds by which the system clock is ahead of the clock for calendar windows. That clock \
     corrects itself slowly, by at most 0.1 %. If this is over a second either way, calendar \
     windows begin too late or too early: check NTP.",
);
const CLUSTER_LEADS: Metric = gauge(
    "tollkeeper_cluster_leader",
    "1 if this node leads the cluster, else 0. The sum over all nodes should be 1, except for a \
     few seconds after a failure.",
);
const CLUSTER_TERM: Metric = gauge(
    "tollkeeper_cluster_term",
    "The Raft term. It grows with each election. If it keeps growing, the nodes lose contact with \
     each other.",
);
const CLUSTER_APPLIED: Metric = gauge(
    "tollkeeper_cluster_applied_index",
    "Index of the last log entry that this node has applied. If it stands still while other nodes \
     advance, this node is stuck.",
);
const CLUSTER_CONTACT: Metric = gauge(
    "tollkeeper_cluster_in_contact",
    "1 if this node can decide requests, as /readyz and `tollkeeper cluster status` say: it is in \
     contact with a leader that has a majority, and has caught up with it.",
);
const CLUSTER_DIVERGED: Metric = gauge(
    "tollkeeper_cluster_diverged",
    "1 if this node and another one had different counters at the same log entry. Must be 0. The \
     log says which node: replace the one that differs from the majority, and report the bug.",
);
const CLUSTER_CLOCK_HANDOVERS: Metric = counter(
    "tollkeeper_cluster_clock_handovers_total",
    "How often this node gave up the lead because most nodes found its clock too fast. Must not \
     grow: check the hardware of this node.",
);
const CLUSTER_ENTRIES: Metric = counter(
    "tollkeeper_cluster_entries_total",
    "Log entries that this node has proposed as the leader.",
);
const CLUSTER_GROUPS: Metric = counter(
    "tollkeeper_cluster_groups_total",
    "Groups of requests in the log entries that this node has proposed. The checks of several \
     connections may be one group, so tollkeeper_cluster_commands_total says more about the load.",
);
const CLUSTER_ENTRY_BYTES: Metric = counter(
    "tollkeeper_cluster_entry_bytes_total",
    "Size of the log entries that this node has proposed, in bytes.",
);
const CLUSTER_COMMANDS: Metric = counter(
    "tollkeeper_cluster_commands_total",
    "Requests that this node has applied from the log, whichever node received them.",
);
const CLUSTER_FORWARDED: Metric = counter(
    "tollkeeper_cluster_forwarded_total",
    "Groups of requests that this node has forwarded to the leader.",
);
const CLUSTER_EARLY_REPLIES: Metric = counter(
    "tollkeeper_cluster_early_replies_total",
    "Requests of Redis clients that got an early reply. Commands that arrive together count once. \
     DEL and UNLINK count too, although they then wait for the log.",
);
const CLUSTER_EARLY_REPLIES_LOST: Metric = counter(
    "tollkeeper_cluster_early_replies_lost_total",
    "Early replies whose effects may be lost. A leader that is killed cannot count them.",
);
const CLUSTER_RESUBMITTED: Metric = counter(
    "tollkeeper_cluster_resubmitted_total",
    "Log entries that this node has proposed again, because Raft had not accepted them. A few at a \
     change of leaders are normal.",
);
const CLUSTER_SHORTCUTS: Metric = counter(
    "tollkeeper_cluster_shortcut_denials_total",
    "Checks that this node has denied by its own counters, without a log entry.",
);
const CLUSTER_HOLDERS: Metric = gauge(
    "tollkeeper_cluster_holders",
    "Nodes that hold shares, so that they may answer from memory. 0 if no limit has answer = \"memory\".",
);
const CLUSTER_FROM_MEMORY: Metric = gauge(
    "tollkeeper_cluster_answers_from_memory",
    "1 if this node answers from memory now. At 0, all its checks use the log.",
);
const CLUSTER_WRITE_OFFS: Metric = counter(
    "tollkeeper_cluster_write_offs_total",
    "Holders that were gone without a last flush, so that their shares counted as spent. Every \
     node counts all of them, since the cluster began. The log says which node it was.",
);
const CLUSTER_RECALLS: Metric = counter(
    "tollkeeper_cluster_recalls_total",
    "How often this node has waited for the flushes of the holders: for requests near a limit, and \
     for changes by operators.",
);
const CLUSTER_WAITING: Metric = gauge(
    "tollkeeper_cluster_waiting",
    "Groups of requests from clients of this node that wait for their log entry. If it stays high, \
     there is no leader, or disks or network are too slow.",
);
const CLUSTER_COMMIT: Metric = gauge(
    "tollkeeper_cluster_commit_seconds",
    "Seconds from proposing a log entry to applying it on this node, as quantiles since the start. \
     Most of it is disk syncs and network.",
);
const CLUSTER_COMMITS: Metric = counter(
    "tollkeeper_cluster_commits_total",
    "Log entries that this node has proposed and then applied.",
);
const CLUSTER_LAG: Metric = gauge(
    "tollkeeper_cluster_peer_lag_entries",
    "How many log entries another node is behind this one. If it keeps growing, that node is too \
     slow or cannot be reached.",
);
const CLUSTER_OFFSET: Metric = gauge(
    "tollkeeper_cluster_peer_clock_offset_seconds",
    "Seconds by which the wall clock of another node is ahead of this node's. If it is over a \
     second either way, check NTP on both.",
);
const CLUSTER_SNAPSHOT: Metric = gauge(
    "tollkeeper_cluster_snapshot_index",
    "Index of the last log entry in the newest snapshot of this node.",
);
const CLUSTER_LOG: Metric = gauge(
    "tollkeeper_cluster_log_bytes",
    "Size of the files of this node's log. It stays below --log-max-bytes.",
);
const CLUSTER_LEAD: Metric = gauge(
    "tollkeeper_cluster_clock_lead_seconds",
    "Seconds by which the cluster's windows are ahead of the clocks of most machines. Above 60, \
     calendar windows stand still: run tollkeeper cluster clock.",
);
const CLUSTER_LATE_LOG: Metric = gauge(
    "tollkeeper_cluster_late_log_seconds",
    "How long the log takes, while it keeps taking longer than callers wait. Otherwise 0.",
);
const CLUSTER_CALLER_WAIT: Metric = gauge(
    "tollkeeper_cluster_caller_wait_seconds",
    "How long callers wait for the log, while it keeps taking longer. Otherwise 0.",
);
const CLUSTER_ALARM: Metric = gauge(
    "tollkeeper_cluster_alarm",
    "1 while an alarm is raised at this node. tollkeeper cluster status says what to do.",
);
const SNAPSHOTS: Metric = counter(
    "tollkeeper_snapshots_total",
    "Snapshots by outcome: written, failed. After a failure the previous snapshot is still valid. \
     The log says why it failed: often the disk is full.",
);
const SNAPSHOT_AGE: Metric = gauge(
    "tollkeeper_snapshot_age_seconds",
    "Seconds since the last snapshot. A crash now would forget what was charged since then. Should \
     not be far over --snapshot-interval while requests arrive.",
);
const SNAPSHOT_DURATION: Metric = gauge(
    "tollkeeper_snapshot_duration_seconds",
    "Seconds that it took to write the last snapshot. A crash forgets at most what was charged in \
     --snapshot-interval plus this time.",
);
const SNAPSHOT_BYTES: Metric = gauge(
    "tollkeeper_snapshot_bytes",
    "Size of the last snapshot, in bytes. The data directory needs room for three.",
);
const SNAPSHOT_NOTED: Metric = gauge(
    "tollkeeper_snapshot_overlay_slots",
    "Counters that changed before the last snapshot had reached them, so that their old values \
     were kept in memory. If those that wait to be written exceed their part of the memory budget, \
     the snapshot fails.",
);
const RESIDENT: Metric = gauge("process_resident_memory_bytes", "Resident memory size in bytes.");
const CPU: Metric =
    counter("process_cpu_seconds_total", "Total user and system CPU time spent in seconds.");
const OPEN_FDS: Metric = gauge("process_open_fds", "Number of open file descriptors.");
const MAX_FDS: Metric = gauge("process_max_fds", "Maximum number of open file descriptors.");
const START_TIME: Metric =
    gauge("process_start_time_seconds", "Start time of the process since unix epoch in seconds.");

/// Writes the page.
pub fn render(stats: &Stats) -> String {
    let mut page = MetricsPage::default();
    put_apis(&mut page, &stats.apis);
    put_local(&mut page, &stats.local);
    put_limits(&mut page, stats);
    put_stores(&mut page, stats);
    put_requests(&mut page, stats);
    put_versions(&mut page, stats);
    if let Some(cluster) = &stats.cluster {
        put_cluster(&mut page, cluster);
    }
    if let Some(snapshots) = stats.snapshots {
        put_snapshots(&mut page, snapshots);
    }
    put_process(&mut page, stats);
    page.text
}

fn put_apis(page: &mut MetricsPage, apis: &[ApiStats]) {
    page.begin(&CHECKS);
    for ApiStats { api, allow, deny, unavailable, error, .. } in apis {
        let decisions =
            [("allow", allow), ("deny", deny), ("unavailable", unavailable), ("error", error)];
        for (decision, count) in decisions {
            page.line(&CHECKS, &[("api", api), ("decision", decision)], count);
        }
    }
    page.each(&UNMATCHED, apis, |row| ([("api", row.api.as_str())], row.unmatched));
    page.each(&FROM_MEMORY, apis, |row| ([("api", row.api.as_str())], row.from_memory));
    page.each(&UNAVAILABLE, apis, |row| ([("api", row.api.as_str())], row.unavailable));
    page.each(&REPORTS, apis, |row| ([("api", row.api.as_str())], row.reports));
    page.begin(&API_ALARM);
    for ApiStats { api, alarms, .. } in apis {
        for (alarm, is_raised) in alarms {
            page.line(&API_ALARM, &[("api", api), ("alarm", alarm)], u64::from(*is_raised));
        }
    }
}

fn put_limits(page: &mut MetricsPage, stats: &Stats) {
    let limits = &stats.limits;
    page.begin(&DECISIONS);
    for LimitStats { api, limit, allow, deny, shadow_deny, .. } in limits {
        for (outcome, count) in [("allow", allow), ("deny", deny), ("shadow_deny", shadow_deny)] {
            page.line(&DECISIONS, &[("api", api), ("limit", limit), ("outcome", outcome)], count);
        }
    }
    page.each(&UNITS, limits, |row| (row.labels(), row.units));
    page.begin(&RULES);
    for RuleStats { api, effect, rule, checks, .. } in &stats.rules {
        page.line(&RULES, &[("api", api), ("effect", effect), ("rule", rule)], checks);
    }
    page.each(&LIMIT_SKIPS, limits, |row| (row.labels(), row.skipped));
    page.begin(&RULE_SKIPS);
    for RuleStats { api, effect, rule, skipped, .. } in &stats.rules {
        page.line(&RULE_SKIPS, &[("api", api), ("effect", effect), ("rule", rule)], skipped);
    }
    page.each(&MISSING, &stats.missing, |row| {
        ([("api", row.api.as_str()), ("attribute", row.attribute.as_str())], row.denials)
    });
    page.each(&KEYS, limits, |row| (row.labels(), row.keys));
    page.each(&REFUSED_KEYS, limits, |row| (row.labels(), row.refused_keys));
}

fn put_stores(page: &mut MetricsPage, stats: &Stats) {
    page.single(&KEYS_MAX, stats.keys_max);
    for (metric, bytes) in MEMORY_BYTES.iter().zip(stats.memory_bytes) {
        page.single(metric, bytes);
    }
    page.single(&TOTALS_BYTES, stats.totals_bytes);
    let stores = [0, 1].map(|store| (["totals", "denials"][store], stats.history_failing[store]));
    page.each(&HISTORY_FAILING, &stores, |(store, fails)| ([("store", *store)], u64::from(*fails)));
    page.each(&TOTALS_FILL, &stats.totals_fullness, |(api, fullness)| {
        ([("api", api.as_str())], *fullness)
    });
    let of_ids = [REQUEST_IDS, REQUEST_IDS_BYTES, REQUEST_IDS_DISPLACED, REQUEST_IDS_LASTED];
    for (metric, value) in of_ids.iter().zip(stats.request_ids) {
        page.single(metric, value);
    }
    page.single(&TABLE_BYTES, stats.table_bytes);
    page.single(&REDIS_BYTES, stats.redis_bytes[0]);
    page.single(&REDIS_BYTES_MAX, stats.redis_bytes[1]);
    page.each(&REDIS_REQUESTS, &stats.redis_requests, |&(project, outcome, count)| {
        ([("project", project), ("outcome", outcome)], count)
    });
}

fn put_requests(page: &mut MetricsPage, stats: &Stats) {
    let protocols = &stats.protocols;
    let labelled = |row: &ProtocolStats, value: u64| ([("protocol", row.protocol)], value);
    page.each(&REQUESTS, protocols, |row| labelled(row, row.requests));
    page.each(&REQUEST_ERRORS, protocols, |row| labelled(row, row.errors));
    page.each(&WRONG_TOKENS, protocols, |row| labelled(row, row.wrong_tokens));
    page.each(&FAILED_HANDSHAKES, protocols, |row| labelled(row, row.failed_handshakes));
    page.begin(&UNSERVED);
    for ProtocolStats { protocol, unserved, .. } in protocols {
        for (cause, count) in unserved {
            page.line(&UNSERVED, &[("protocol", protocol), ("cause", cause)], count);
        }
    }
    page.each(&CERTIFICATES, &stats.certificates, |(file, at)| ([("file", *file)], *at));
    page.each(&CONNECTIONS, protocols, |row| labelled(row, row.connections));
    page.each(&CONNECTIONS_MAX, protocols, |row| labelled(row, row.connections_max));
    page.each(&WORKERS, protocols, |row| labelled(row, row.workers));
    page.single(&CONNECTIONS_DROPPED, stats.connections_dropped);
    page.begin(&NOTICES);
    for (outcome, count) in ["delivered", "failed", "dropped"].into_iter().zip(stats.notices) {
        page.line(&NOTICES, &[("outcome", outcome)], count);
    }
    page.single(&RESERVATIONS_OPEN, stats.reservations_open);
    page.single(&RESERVATIONS_FILL, stats.reservations_fill);
    page.begin(&RESERVATIONS);
    for (end, count) in ["settled", "cancelled", "expired"].iter().zip(stats.reservations_ended) {
        page.line(&RESERVATIONS, &[("end", *end)], count);
    }
    page.begin(&DURATION);
    for row in protocols {
        page.histogram(
            &DURATION,
            &[("protocol", row.protocol)],
            &row.durations,
            row.duration_nanos,
        );
    }
}

fn put_versions(page: &mut MetricsPage, stats: &Stats) {
    page.begin(&POLICY_INFO);
    let policy = [("version", &*stats.policy_version), ("origin", &*stats.policy_origin)];
    page.line(&POLICY_INFO, &policy, 1);
    page.begin(&POLICY_RELOADS);
    for (result, count) in ["success", "failure"].into_iter().zip(stats.policy_reloads) {
        page.line(&POLICY_RELOADS, &[("result", result)], count);
    }
    page.single(&POLICY_LOADED, stats.policy_loaded_at_seconds);
    page.begin(&BUILD_INFO);
    page.line(&BUILD_INFO, &[("version", stats.build_version), ("build", stats.build)], 1);
    page.single(&UPTIME, stats.uptime_seconds);
    page.single(&WALL_OFFSET, stats.wall_offset_seconds);
}

fn put_snapshots(page: &mut MetricsPage, snapshots: SnapshotStats) {
    page.begin(&SNAPSHOTS);
    for (outcome, count) in [("written", snapshots.written), ("failed", snapshots.failed)] {
        page.line(&SNAPSHOTS, &[("outcome", outcome)], count);
    }
    if let Some(age) = snapshots.age_seconds {
        page.single(&SNAPSHOT_AGE, age);
    }
    page.single(&SNAPSHOT_DURATION, snapshots.duration_seconds);
    page.single(&SNAPSHOT_BYTES, snapshots.bytes);
    page.single(&SNAPSHOT_NOTED, snapshots.before_images);
}

fn put_process(page: &mut MetricsPage, stats: &Stats) {
    let process = &stats.process;
    page.single(&RESIDENT, process.resident_bytes);
    page.single(&CPU, process.cpu_seconds);
    page.single(&OPEN_FDS, process.open_fds);
    page.single(&MAX_FDS, process.max_fds);
    page.single(&START_TIME, process.start_time_seconds);
}

impl LimitStats {
    fn labels(&self) -> [(&'static str, &str); 2] {
        [("api", &self.api), ("limit", &self.limit)]
    }
}

/// The page as written so far.
#[derive(Default)]
struct MetricsPage {
    text: String,
}

impl MetricsPage {
    /// Starts a metric, with its description and type.
    fn begin(&mut self, metric: &Metric) {
        write_help_line(&mut self.text, metric.name, None, None, metric.help);
        write_type_line(&mut self.text, metric.name, None, None, metric.kind);
    }

    fn line(&mut self, metric: &Metric, labels: &[(&'static str, &str)], value: impl ToString) {
        let labels = label_set(metric, labels);
        let value = value.to_string();
        write_metric_line::<&str, _>(&mut self.text, metric.name, None, &labels, None, value, None);
    }

    fn single(&mut self, metric: &Metric, value: impl ToString) {
        self.begin(metric);
        self.line(metric, &[], value);
    }

    /// Writes a metric with one line for each row.
    fn each<'r, R, V: core::fmt::Display, const N: usize>(
        &mut self,
        metric: &Metric,
        rows: &'r [R],
        sample: impl Fn(&'r R) -> ([(&'static str, &'r str); N], V),
    ) {
        self.begin(metric);
        for row in rows {
            let (labels, value) = sample(row);
            self.line(metric, &labels, value);
        }
    }

    /// Writes a histogram. Prometheus expects cumulative buckets. Ours count each request once, so
    /// we add them up here.
    fn histogram(
        &mut self,
        metric: &Metric,
        labels: &[(&'static str, &str)],
        counts: &[u64; DURATION_BOUNDS.len() + 1],
        sum_nanos: u64,
    ) {
        let labels = label_set(metric, labels);
        let text = &mut self.text;
        let mut cumulative = 0;
        let bounds = DURATION_BOUNDS.iter().map(|&bound| seconds(bound).to_string());
        let bounds = bounds.chain(core::iter::once("+Inf".to_owned()));
        for (bound, count) in bounds.zip(counts) {
            cumulative += count;
            let le = Some(("le", bound));
            write_metric_line(text, metric.name, Some("bucket"), &labels, le, cumulative, None);
        }
        let sum = seconds(sum_nanos);
        write_metric_line::<&str, _>(text, metric.name, Some("sum"), &labels, None, sum, None);
        let count = cumulative;
        write_metric_line::<&str, _>(text, metric.name, Some("count"), &labels, None, count, None);
    }
}

fn put_local(page: &mut MetricsPage, local: &LocalAnswerStats) {
    page.begin(&LOCAL_ANSWERS);
    for (decision, count) in ["allow", "deny"].into_iter().zip(local.answers) {
        page.line(&LOCAL_ANSWERS, &[("decision", decision)], count);
    }
    page.single(&LOCAL_CHARGED, local.charged);
    page.each(&LOCAL_UNCHARGED, &local.uncharged, |row| ([("reason", row.0)], row.1));
    page.single(&LOCAL_OPEN, local.open);
    page.single(&LOCAL_UNREFUNDED, local.unrefunded);
    page.single(&PRIVATE_COUNTERS, local.counters);
    page.single(&PRIVATE_DROPPED, local.dropped);
}

fn put_cluster(page: &mut MetricsPage, cluster: &ClusterStats) {
    page.single(&CLUSTER_LEADS, u64::from(cluster.leads));
    page.single(&CLUSTER_TERM, cluster.term);
    page.single(&CLUSTER_APPLIED, cluster.applied);
    page.single(&CLUSTER_CONTACT, u64::from(cluster.in_contact));
    page.single(&CLUSTER_DIVERGED, u64::from(cluster.diverged));
    page.single(&CLUSTER_CLOCK_HANDOVERS, cluster.clock_handovers);
    page.single(&CLUSTER_ENTRIES, cluster.entries);
    page.single(&CLUSTER_GROUPS, cluster.groups);
    page.single(&CLUSTER_ENTRY_BYTES, cluster.entry_bytes);
    page.single(&CLUSTER_COMMANDS, cluster.commands);
    page.single(&CLUSTER_FORWARDED, cluster.forwarded);
    page.single(&CLUSTER_RESUBMITTED, cluster.resubmitted);
    page.single(&CLUSTER_SHORTCUTS, cluster.shortcut_denials);
    page.single(&CLUSTER_EARLY_REPLIES, cluster.early_replies);
    page.single(&CLUSTER_EARLY_REPLIES_LOST, cluster.early_replies_lost);
    page.single(&CLUSTER_HOLDERS, cluster.holders);
    page.single(&CLUSTER_FROM_MEMORY, u64::from(cluster.answers_from_memory));
    page.single(&CLUSTER_WRITE_OFFS, cluster.write_offs);
    page.single(&CLUSTER_RECALLS, cluster.recalls);
    page.single(&CLUSTER_WAITING, cluster.waiting);
    page.begin(&CLUSTER_COMMIT);
    for (quantile, seconds) in ["0.5", "0.99", "0.999"].into_iter().zip(cluster.commit_seconds) {
        page.line(&CLUSTER_COMMIT, &[("quantile", quantile)], seconds);
    }
    page.single(&CLUSTER_COMMITS, cluster.commits);
    page.begin(&CLUSTER_LAG);
    for peer in &cluster.peers {
        page.line(&CLUSTER_LAG, &[("peer", &peer.node.to_string())], peer.lag_entries);
    }
    page.begin(&CLUSTER_OFFSET);
    for peer in &cluster.peers {
        let node = peer.node.to_string();
        page.line(&CLUSTER_OFFSET, &[("peer", &node)], peer.clock_offset_seconds);
    }
    page.single(&CLUSTER_SNAPSHOT, cluster.snapshot_index);
    page.single(&CLUSTER_LOG, cluster.log_bytes);
    page.single(&CLUSTER_LEAD, cluster.clock_lead_seconds);
    page.single(&CLUSTER_LATE_LOG, cluster.late_log_seconds);
    page.single(&CLUSTER_CALLER_WAIT, cluster.caller_wait_seconds);
    page.each(&CLUSTER_ALARM, &cluster.alarms, |&(name, is_raised)| {
        ([("alarm", name)], u64::from(is_raised))
    });
}

fn label_set(metric: &Metric, labels: &[(&'static str, &str)]) -> LabelSet {
    let labels: Vec<Label> =
        labels.iter().map(|(name, value)| Label::new(*name, (*value).to_owned())).collect();
    LabelSet::from_key_and_global(&Key::from_parts(metric.name, labels), &Default::default())
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats() -> Stats {
        let mut durations = [0; DURATION_BOUNDS.len() + 1];
        (durations[0], durations[2], durations[16]) = (3, 2, 1);
        let admin = ProtocolStats {
            protocol: "admin",
            durations,
            duration_nanos: 2_500_000_000,
            ..ProtocolStats::default()
        };
        let api = ApiStats { api: "a".into(), allow: 5, unmatched: 2, ..ApiStats::default() };
        let limit = "x.minute".into();
        Stats {
            apis: vec![api],
            limits: vec![LimitStats { api: "a".into(), limit, deny: 7, ..Default::default() }],
            rules: vec![RuleStats {
                api: "a".into(),
                effect: "deny",
                rule: "#1".into(),
                checks: 4,
                skipped: 0,
            }],
            missing: vec![MissingStats { api: "a".into(), attribute: "team".into(), denials: 3 }],
            protocols: vec![admin],
            policy_origin: "odd \"name\"\n\\x".into(),
            build_version: "1.2.3",
            build: "plain",
            cluster: None,
            snapshots: Some(SnapshotStats { age_seconds: Some(2.5), ..Default::default() }),
            ..Stats::default()
        }
    }

    #[test]
    fn lines_say_what_was_counted() {
        let page = render(&stats());
        for line in [
            "tollkeeper_checks_total{api=\"a\",decision=\"allow\"} 5",
            "tollkeeper_checks_total{api=\"a\",decision=\"error\"} 0",
            "tollkeeper_unmatched_total{api=\"a\"} 2",
            "tollkeeper_decisions_total{api=\"a\",limit=\"x.minute\",outcome=\"deny\"} 7",
            "tollkeeper_rules_total{api=\"a\",effect=\"deny\",rule=\"#1\"} 4",
            "tollkeeper_missing_attributes_total{api=\"a\",attribute=\"team\"} 3",
            "tollkeeper_keys{api=\"a\",limit=\"x.minute\"} 0",
            "tollkeeper_build_info{version=\"1.2.3\",build=\"plain\"} 1",
            "tollkeeper_snapshot_age_seconds 2.5",
            "tollkeeper_policy_info{version=\"\",origin=\"odd \\\"name\\\"\\n\\\\x\"} 1",
            "# TYPE tollkeeper_decision_duration_seconds histogram",
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is not in\n{page}");
        }
    }

    #[test]
    fn only_a_cluster_has_holders_and_write_offs() {
        let mut stats = stats();
        assert!(!render(&stats).contains("tollkeeper_cluster_"));
        stats.apis[0].from_memory = 3;
        stats.cluster = Some(ClusterStats {
            holders: 2,
            answers_from_memory: true,
            write_offs: 4,
            recalls: 9,
            ..ClusterStats::default()
        });
        let page = render(&stats);
        for line in [
            "tollkeeper_checks_from_memory_total{api=\"a\"} 3",
            "tollkeeper_cluster_holders 2",
            "tollkeeper_cluster_answers_from_memory 1",
            "tollkeeper_cluster_write_offs_total 4",
            "tollkeeper_cluster_recalls_total 9",
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is not in\n{page}");
        }
    }

    /// In cumulative buckets, the last one equals the count.
    #[test]
    fn the_histogram_has_the_buckets_of_the_cells() {
        let page = render(&stats());
        let name = "tollkeeper_decision_duration_seconds";
        let buckets: Vec<(&str, u64)> = page
            .lines()
            .filter_map(|line| {
                line.strip_prefix(name)?.strip_prefix("_bucket{protocol=\"admin\",le=\"")
            })
            .filter_map(|line| line.split_once("\"} "))
            .map(|(bound, count)| (bound, count.parse().unwrap()))
            .collect();
        assert_eq!(buckets.len(), DURATION_BOUNDS.len() + 1);
        assert_eq!(
            &buckets[..4],
            [("0.000001", 3), ("0.0000025", 3), ("0.000005", 5), ("0.00001", 5)]
        );
        assert_eq!(&buckets[15..], [("1", 5), ("+Inf", 6)]);
        assert!(page.contains(&format!("{name}_sum{{protocol=\"admin\"}} 2.5\n")));
        assert!(page.contains(&format!("{name}_count{{protocol=\"admin\"}} 6\n")));
    }

    /// Each metric has one description and one type, before its lines. Names end with their unit.
    /// All counters end with `_total`, and no other metric does.
    #[test]
    fn names_keep_the_rules() {
        let page = render(&stats());
        let mut known = Vec::new();
        for line in page.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').unwrap();
                assert!(!known.contains(&name), "{name} twice");
                known.push(name);
                assert!(name.starts_with("tollkeeper_") || name.starts_with("process_"), "{name}");
                assert_eq!(kind == "counter", name.ends_with("_total"), "{name}");
                assert!(!["_ms", "_ns", "_nanos", "_kb"].iter().any(|unit| name.ends_with(unit)));
            } else if !line.starts_with('#') {
                let name = known.last().unwrap();
                assert!(line.starts_with(name), "{line} comes after {name}");
            }
        }
        let helps = page.lines().filter(|line| line.starts_with("# HELP ")).count();
        assert_eq!(helps, known.len());
    }
}
