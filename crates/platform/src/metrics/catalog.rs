//! The name, type, labels and help text of every metric.
//!
//! To add a metric:
//!
//! 1. Declare it here. The type parameter is the number of labels.
//! 2. Write its value with one call to [`MetricsPage`](super::export::MetricsPage), in
//!    `crates/admin/src/stats.rs` or, for a cluster metric, `crates/node/src/cluster/status.rs`.
//! 3. Regenerate `docs/reference/metrics.md`, as `docs/internals/contributing.md` describes.
//!
//! Label values never contain keys, only names from the policy and the build, so cardinality is
//! bounded.

use super::export::{Metric, counter, gauge, histogram};

/// The `api` and `limit` label of all inline limits. Clients define these limits in their requests,
/// so they belong to no API in the policy.
pub const INLINE: &str = "inline";

// Checks, by API, limit and rule.

pub const CHECKS: Metric<2> = counter(
    "tollkeeper_checks_total",
    ["api", "decision"],
    "Checks by API and decision: allow, deny, unavailable (no exact decision was possible, so \
     when_unavailable answered; a local denial counts as deny), error (the costs or the number of \
     limits are too large). unavailable and error should not grow.",
);
pub const UNMATCHED: Metric<1> = counter(
    "tollkeeper_unmatched_total",
    ["api"],
    "Checks that passed because no limit applies to them. Also counted as decision=\"allow\". If \
     this grows, the policy may lack a route or a limit.",
);
pub const FROM_SHARE: Metric<1> = counter(
    "tollkeeper_checks_from_memory_total",
    ["api"],
    "Checks that a node of a cluster allowed from memory, without waiting for the log. Also counted \
     as decision=\"allow\".",
);
pub const UNAVAILABLE: Metric<1> = counter(
    "tollkeeper_unavailable_total",
    ["api"],
    "Checks without an exact decision, which when_unavailable answered, except for local denials. \
     Should not grow: look for a full table, a slow disk, or a cluster without a leader.",
);
pub const REPORTS: Metric<1> = counter(
    "tollkeeper_reports_total",
    ["api"],
    "Reports of answered requests, whether a limit has counted them or not.",
);
pub const API_ALARM: Metric<2> = gauge(
    "tollkeeper_api_alarm",
    ["api", "alarm"],
    "1 while limits of an API deny nothing: its requests match none (unmatched), overrides have \
     switched all off (switched_off), one waits for reports that do not come (no_reports), \
     one drops tokens that come after the call (dropped_costs), or an attribute does not arrive \
     (no_attribute). Also while a proxy counts as the client of all requests (proxy_as_client).",
);
pub const DECISIONS: Metric<3> = counter(
    "tollkeeper_decisions_total",
    ["api", "limit", "outcome"],
    "Checks of each limit: allow, deny, or shadow_deny (the limit is in shadow mode and would have \
     denied). A check counts once for each limit that applies to it.",
);
pub const UNITS: Metric<2> = counter(
    "tollkeeper_units_total",
    ["api", "limit"],
    "Units that allowed checks and reports charged, for each limit.",
);
pub const RULES: Metric<3> = counter(
    "tollkeeper_rules_total",
    ["api", "effect", "rule"],
    "Checks that a deny or bypass rule of the policy answered, before any limit.",
);
pub const LIMIT_SKIPS: Metric<2> = counter(
    "tollkeeper_limit_skips_total",
    ["api", "limit"],
    "Requests that a limit did not count because they lacked an attribute of its key, its condition \
     or its tables. Under heavy traffic, this is an estimate.",
);
pub const RULE_SKIPS: Metric<3> = counter(
    "tollkeeper_rule_skips_total",
    ["api", "effect", "rule"],
    "Checks that a rule could not match because they lacked an attribute. Under heavy traffic, this \
     is an estimate.",
);
pub const MISSING_ATTRIBUTES: Metric<2> = counter(
    "tollkeeper_missing_attributes_total",
    ["api", "attribute"],
    "Checks and reports that were refused because a limit needs this attribute, and it was missing or \
     could not be used. Such checks are also counted as decision=\"deny\". If this grows, the gateway \
     may send it under another name.",
);
pub const KEYS: Metric<2> = gauge(
    "tollkeeper_keys",
    ["api", "limit"],
    "Counters in the table, for each limit. Unused ones are removed after a while. A limit at its \
     maximum (80 % of tollkeeper_keys_max, unless the policy says otherwise) takes no new keys.",
);
pub const REFUSED_KEYS: Metric<2> = counter(
    "tollkeeper_refused_keys_total",
    ["api", "limit"],
    "Requests for whose new key a limit had no room. Its when_unavailable answers them: by default \
     the node counts them in private counters.",
);

// Local fallback.

pub const FALLBACK_DECISIONS: Metric<1> = counter(
    "tollkeeper_local_answers_total",
    ["decision"],
    "Checks that this node has decided by itself, because no exact decision was possible in time. \
     While this grows, a limit may admit more than its quota.",
);
pub const FALLBACK_CHARGED: Metric<0> = counter(
    "tollkeeper_local_units_charged_total",
    [],
    "Units that local answers have admitted, and that the log has charged.",
);
pub const FALLBACK_UNCHARGED: Metric<1> = counter(
    "tollkeeper_local_units_uncharged_total",
    ["reason"],
    "Units that local answers have admitted, and that the log will never charge, by reason.",
);
pub const FALLBACK_PENDING: Metric<0> = gauge(
    "tollkeeper_local_units_open",
    [],
    "Units that local answers have admitted, and that still wait for the log.",
);
pub const FALLBACK_UNREFUNDED: Metric<0> = counter(
    "tollkeeper_local_units_unrefunded_total",
    [],
    "Units of requests that this node has denied, which the log has charged and may not have refunded.",
);
pub const FALLBACK_COUNTERS: Metric<0> = gauge(
    "tollkeeper_private_counters",
    [],
    "Counters in which this node remembers what its local answers have admitted.",
);
pub const FALLBACK_EVICTED: Metric<0> = counter(
    "tollkeeper_private_counters_dropped_total",
    [],
    "Private counters that were dropped for lack of room while their units still counted. Each \
     such key may get its quota once more.",
);

// Memory usage.

pub const KEYS_MAX: Metric<0> = gauge(
    "tollkeeper_keys_max",
    [],
    "The most counters that the table may hold (--max-keys). Raise it before the sum of \
     tollkeeper_keys comes close: in a full table, new keys get no exact decision.",
);
pub const MEMORY_BUDGET: Metric<0> =
    gauge("tollkeeper_memory_budget_bytes", [], "The most memory of this node (--max-memory).");
pub const MEMORY_STATE: Metric<0> = gauge(
    "tollkeeper_memory_state_bytes",
    [],
    "Memory that counters, sessions, reservations, keys of Redis clients, identities and \
     overrides count, with the copies that snapshots may need.",
);
pub const MEMORY_STATE_MAX: Metric<0> = gauge(
    "tollkeeper_memory_state_bytes_max",
    [],
    "From this value of tollkeeper_memory_state_bytes on, there is no room for new keys. In a cluster it \
     follows the member with the least memory.",
);
pub const MEMORY_IDLE: Metric<0> = gauge(
    "tollkeeper_memory_idle_bytes",
    [],
    "Memory that removed counters have left. Only counters of the same kind can use it again.",
);
pub const TOTALS_BYTES: Metric<0> = gauge(
    "tollkeeper_totals_bytes",
    [],
    "Memory that the totals of limits with `keep` use, in bytes.",
);
pub const HISTORY_FAILING: Metric<1> = gauge(
    "tollkeeper_history_failing",
    ["store"],
    "1 while there is no memory for the totals of new customers, or while denials cannot be written.",
);
pub const TOTALS_UTILIZATION: Metric<1> = gauge(
    "tollkeeper_totals_fill_ratio",
    ["api"],
    "How full an API's room for totals is. From 1 on, only known customers get any.",
);
pub const IDEMPOTENCY_KEYS: Metric<0> = gauge(
    "tollkeeper_request_ids",
    [],
    "Request ids that callers have chosen, and that are remembered.",
);
pub const IDEMPOTENCY_KEYS_BYTES: Metric<0> =
    gauge("tollkeeper_request_ids_bytes", [], "Memory that those ids use, in bytes.");
pub const IDEMPOTENCY_KEYS_EVICTED: Metric<0> = counter(
    "tollkeeper_request_ids_displaced_total",
    [],
    "Request ids that were forgotten early, for lack of memory.",
);
pub const IDEMPOTENCY_KEYS_EVICTED_AFTER: Metric<0> = gauge(
    "tollkeeper_request_ids_lasted_seconds",
    [],
    "How long the last of those had lasted. 0 if none went early in the last minute.",
);
pub const TABLE_BYTES: Metric<0> = gauge(
    "tollkeeper_table_bytes",
    [],
    "Memory that the table of counters uses, in bytes. It grows with tollkeeper_keys.",
);
pub const REDIS_BYTES: Metric<0> = gauge(
    "tollkeeper_redis_bytes",
    [],
    "Memory that the keys of Redis clients use, in bytes. Expired ones are removed after a while.",
);
pub const REDIS_BYTES_MAX: Metric<0> = gauge(
    "tollkeeper_redis_bytes_max",
    [],
    "The most memory for the keys of Redis clients (--resp-max-bytes). From seven eighths of it on, \
     new keys are refused.",
);
pub const REDIS_REQUESTS: Metric<2> = counter(
    "tollkeeper_redis_requests_total",
    ["project", "outcome"],
    "Requests of limiters that were written for Redis, by project and outcome. If a limiter does \
     not send its quota, all its requests count as allowed.",
);

// Listeners, webhook events and reservations.

pub const REQUESTS: Metric<1> =
    counter("tollkeeper_requests_total", ["protocol"], "Requests answered, by protocol.");
pub const REQUEST_ERRORS: Metric<1> = counter(
    "tollkeeper_request_errors_total",
    ["protocol"],
    "Requests answered with an error, by protocol. A denial is not an error. If this grows, \
     clients send invalid requests, or the server cannot decide.",
);
pub const AUTH_FAILURES: Metric<1> = counter(
    "tollkeeper_authentication_failures_total",
    ["protocol"],
    "Wrong tokens and passwords, by protocol. If this grows, a client has an old token, or somebody \
     guesses: the log names the address.",
);
pub const FAILED_HANDSHAKES: Metric<1> = counter(
    "tollkeeper_tls_handshake_failures_total",
    ["protocol"],
    "TLS handshakes that failed, by protocol. If this grows, a certificate has expired or is from \
     another CA, or a stranger tries: the log says why, and names the address.",
);
pub const UNSERVED: Metric<2> = counter(
    "tollkeeper_unserved_total",
    ["protocol", "cause"],
    "Connections and calls that reached a port and got no decision, by protocol and cause. If this \
     grows, a gateway may let requests pass uncounted: the log says what helps.",
);
pub const CERTIFICATES: Metric<1> = gauge(
    "tollkeeper_certificate_expiration_timestamp_seconds",
    ["file"],
    "When the first certificate in a file of --tls expires, in seconds since 1970. Replace it before: \
     afterwards, nobody can connect.",
);
pub const CONNECTIONS: Metric<1> = gauge(
    "tollkeeper_connections",
    ["protocol"],
    "Open connections, by protocol. At tollkeeper_connections_max further clients wait or are \
     refused.",
);
pub const CONNECTIONS_MAX: Metric<1> = gauge(
    "tollkeeper_connections_max",
    ["protocol"],
    "The most connections that may be open at one time, by protocol. --max-connections sets it for \
     all but admin.",
);
pub const WORKERS: Metric<1> = gauge(
    "tollkeeper_workers",
    ["protocol"],
    "Threads in use, by protocol. For binary and resp it follows the load, from 1 to --workers.",
);
pub const CONNECTIONS_DROPPED: Metric<0> = counter(
    "tollkeeper_connections_dropped_total",
    [],
    "Connections that the server closed because the client broke the protocol or missed a \
     deadline. If this grows, look for a broken client or an attack.",
);
pub const WEBHOOK_EVENTS: Metric<1> = counter(
    "tollkeeper_notices_total",
    ["outcome"],
    "Attempts to send a notice to the webhook, by outcome. One that failed is tried again. One that was \
     dropped is lost: the log says why.",
);
pub const RESERVATIONS_OPEN: Metric<0> = gauge(
    "tollkeeper_reservations_open",
    [],
    "Reservations that wait to be settled. In a cluster, every node has all of them.",
);
pub const RESERVATIONS_UTILIZATION: Metric<0> = gauge(
    "tollkeeper_reservations_fill_ratio",
    [],
    "How much of the room for reservations is used. At 1, when_unavailable answers new ones.",
);
pub const RESERVATIONS: Metric<1> = counter(
    "tollkeeper_reservations_total",
    ["end"],
    "Reservations by how they ended. If many expire, clients die or their leases are too short. In a \
     cluster, every node counts all of them.",
);
pub const DURATION: Metric<1> = histogram(
    "tollkeeper_decision_duration_seconds",
    ["protocol"],
    "Seconds from reading requests to deciding them, by protocol. Requests that arrive \
     together each count with the time of all.",
);

// The policy, the build and the process.

pub const POLICY_INFO: Metric<2> = gauge(
    "tollkeeper_policy_info",
    ["version", "origin"],
    "The version and the origin of the policy in force, as labels. The value is always 1.",
);
pub const POLICY_RELOADS: Metric<1> = counter(
    "tollkeeper_policy_reload_total",
    ["result"],
    "Reloads of the policy, by result. After a failure the old policy stays in force: `tollkeeper \
     status` says what is wrong with the new one.",
);
pub const POLICY_LOADED: Metric<0> = gauge(
    "tollkeeper_policy_loaded_timestamp_seconds",
    [],
    "When the policy in force was loaded, in seconds since 1970.",
);
pub const BUILD_INFO: Metric<2> = gauge(
    "tollkeeper_build_info",
    ["version", "build"],
    "The version of this program and how it was built, as labels. The value is always 1.",
);
pub const UPTIME: Metric<0> =
    gauge("tollkeeper_uptime_seconds", [], "Seconds since this program started.");
pub const WALL_OFFSET: Metric<0> = gauge(
    "tollkeeper_clock_wall_offset_seconds",
    [],
    "Seconds by which the system clock is ahead of the clock for calendar windows. That clock \
     corrects itself slowly, by at most 0.1 %. If this is over a second either way, calendar \
     windows begin too late or too early: check NTP.",
);
pub const RESIDENT: Metric<0> =
    gauge("process_resident_memory_bytes", [], "Resident memory size in bytes.");
pub const CPU: Metric<0> =
    counter("process_cpu_seconds_total", [], "Total user and system CPU time spent in seconds.");
pub const OPEN_FDS: Metric<0> = gauge("process_open_fds", [], "Number of open file descriptors.");
pub const MAX_FDS: Metric<0> =
    gauge("process_max_fds", [], "Maximum number of open file descriptors.");
pub const START_TIME: Metric<0> = gauge(
    "process_start_time_seconds",
    [],
    "Start time of the process since unix epoch in seconds.",
);

// The cluster, as seen by this node.

pub const CLUSTER_IS_LEADER: Metric<0> = gauge(
    "tollkeeper_cluster_leader",
    [],
    "1 if this node leads the cluster, else 0. The sum over all nodes should be 1, except for a \
     few seconds after a failure.",
);
pub const CLUSTER_TERM: Metric<0> = gauge(
    "tollkeeper_cluster_term",
    [],
    "The Raft term. It grows with each election. If it keeps growing, the nodes lose contact with \
     each other.",
);
pub const CLUSTER_APPLIED: Metric<0> = gauge(
    "tollkeeper_cluster_applied_index",
    [],
    "Index of the last log entry that this node has applied. If it stands still while other nodes \
     advance, this node is stuck.",
);
pub const CLUSTER_CONTACT: Metric<0> = gauge(
    "tollkeeper_cluster_in_contact",
    [],
    "1 if this node can decide requests, as /readyz and `tollkeeper cluster status` say: it is in \
     contact with a leader that has a majority, and has caught up with it.",
);
pub const CLUSTER_DIVERGED: Metric<0> = gauge(
    "tollkeeper_cluster_diverged",
    [],
    "1 if this node and another one had different counters at the same log entry. Must be 0. The \
     log says which node: replace the one that differs from the majority, and report the bug.",
);
pub const CLUSTER_CLOCK_LEADER_TRANSFERS: Metric<0> = counter(
    "tollkeeper_cluster_clock_handovers_total",
    [],
    "How often this node gave up the lead because most nodes found its clock too fast. Must not \
     grow: check the hardware of this node.",
);
pub const CLUSTER_ENTRIES: Metric<0> = counter(
    "tollkeeper_cluster_entries_total",
    [],
    "Log entries that this node has proposed as the leader.",
);
pub const CLUSTER_BATCHES: Metric<0> = counter(
    "tollkeeper_cluster_groups_total",
    [],
    "Groups of requests in the log entries that this node has proposed. The checks of several \
     connections may be one group, so tollkeeper_cluster_commands_total says more about the load.",
);
pub const CLUSTER_ENTRY_BYTES: Metric<0> = counter(
    "tollkeeper_cluster_entry_bytes_total",
    [],
    "Size of the log entries that this node has proposed, in bytes.",
);
pub const CLUSTER_COMMANDS: Metric<0> = counter(
    "tollkeeper_cluster_commands_total",
    [],
    "Requests that this node has applied from the log, whichever node received them.",
);
pub const CLUSTER_FORWARDED: Metric<0> = counter(
    "tollkeeper_cluster_forwarded_total",
    [],
    "Groups of requests that this node has forwarded to the leader.",
);
pub const CLUSTER_RESUBMITTED: Metric<0> = counter(
    "tollkeeper_cluster_resubmitted_total",
    [],
    "Log entries that this node has proposed again, because Raft had not accepted them. A few at a \
     change of leaders are normal.",
);
pub const CLUSTER_SHORTCUTS: Metric<0> = counter(
    "tollkeeper_cluster_shortcut_denials_total",
    [],
    "Checks that this node has denied by its own counters, without a log entry.",
);
pub const CLUSTER_EARLY_REPLIES: Metric<0> = counter(
    "tollkeeper_cluster_early_replies_total",
    [],
    "Requests of Redis clients that got an early reply. Commands that arrive together count once. \
     DEL and UNLINK count too, although they then wait for the log.",
);
pub const CLUSTER_EARLY_REPLIES_LOST: Metric<0> = counter(
    "tollkeeper_cluster_early_replies_lost_total",
    [],
    "Early replies whose effects may be lost. A leader that is killed cannot count them.",
);
pub const CLUSTER_SHARE_HOLDERS: Metric<0> = gauge(
    "tollkeeper_cluster_holders",
    [],
    "Nodes that hold shares, so that they may answer from memory. 0 if no limit has answer = \"memory\".",
);
pub const CLUSTER_FROM_SHARE: Metric<0> = gauge(
    "tollkeeper_cluster_answers_from_memory",
    [],
    "1 if this node answers from memory now. At 0, all its checks use the log.",
);
pub const CLUSTER_WRITE_OFFS: Metric<0> = counter(
    "tollkeeper_cluster_write_offs_total",
    [],
    "Holders that were gone without a last flush, so that their shares counted as spent. Every \
     node counts all of them, since the cluster began. The log says which node it was.",
);
pub const CLUSTER_FLUSH_WAITS: Metric<0> = counter(
    "tollkeeper_cluster_recalls_total",
    [],
    "How often this node has waited for the flushes of the holders: for requests near a limit, and \
     for changes by operators.",
);
pub const CLUSTER_WAITING: Metric<0> = gauge(
    "tollkeeper_cluster_waiting",
    [],
    "Groups of requests from clients of this node that wait for their log entry. If it stays high, \
     there is no leader, or disks or network are too slow.",
);
pub const CLUSTER_COMMIT: Metric<1> = gauge(
    "tollkeeper_cluster_commit_seconds",
    ["quantile"],
    "Seconds from proposing a log entry to applying it on this node, as quantiles since the start. \
     Most of it is disk syncs and network.",
);
pub const CLUSTER_COMMITS: Metric<0> = counter(
    "tollkeeper_cluster_commits_total",
    [],
    "Log entries that this node has proposed and then applied.",
);
pub const CLUSTER_LAG: Metric<1> = gauge(
    "tollkeeper_cluster_peer_lag_entries",
    ["peer"],
    "How many log entries another node is behind this one. If it keeps growing, that node is too \
     slow or cannot be reached.",
);
pub const CLUSTER_CLOCK_OFFSET: Metric<1> = gauge(
    "tollkeeper_cluster_peer_clock_offset_seconds",
    ["peer"],
    "Seconds by which the wall clock of another node is ahead of this node's. If it is over a \
     second either way, check NTP on both.",
);
pub const CLUSTER_SNAPSHOT: Metric<0> = gauge(
    "tollkeeper_cluster_snapshot_index",
    [],
    "Index of the last log entry in the newest snapshot of this node.",
);
pub const CLUSTER_LOG: Metric<0> = gauge(
    "tollkeeper_cluster_log_bytes",
    [],
    "Size of the files of this node's log. It stays below --log-max-bytes.",
);
pub const CLUSTER_WINDOW_OFFSET: Metric<0> = gauge(
    "tollkeeper_cluster_clock_lead_seconds",
    [],
    "Seconds by which the cluster's windows are ahead of the clocks of most machines. Above 60, \
     calendar windows stand still: run tollkeeper cluster clock.",
);
pub const CLUSTER_LATE_LOG: Metric<0> = gauge(
    "tollkeeper_cluster_late_log_seconds",
    [],
    "How long the log takes, while it keeps taking longer than callers wait. Otherwise 0.",
);
pub const CLUSTER_CALLER_WAIT: Metric<0> = gauge(
    "tollkeeper_cluster_caller_wait_seconds",
    [],
    "How long callers wait for the log, while it keeps taking longer. Otherwise 0.",
);
pub const CLUSTER_ALARM: Metric<1> = gauge(
    "tollkeeper_cluster_alarm",
    ["alarm"],
    "1 while an alarm is raised at this node. tollkeeper cluster status says what to do.",
);

// Snapshots of a standalone node.

pub const SNAPSHOTS: Metric<1> = counter(
    "tollkeeper_snapshots_total",
    ["outcome"],
    "Snapshots by outcome: written, failed. After a failure the previous snapshot is still valid. \
     The log says why it failed: often the disk is full.",
);
pub const SNAPSHOT_AGE: Metric<0> = gauge(
    "tollkeeper_snapshot_age_seconds",
    [],
    "Seconds since the last snapshot. A crash now would forget what was charged since then. Should \
     not be far over --snapshot-interval while requests arrive.",
);
pub const SNAPSHOT_DURATION: Metric<0> = gauge(
    "tollkeeper_snapshot_duration_seconds",
    [],
    "Seconds that it took to write the last snapshot. A crash forgets at most what was charged in \
     --snapshot-interval plus this time.",
);
pub const SNAPSHOT_BYTES: Metric<0> = gauge(
    "tollkeeper_snapshot_bytes",
    [],
    "Size of the last snapshot, in bytes. The data directory needs room for three.",
);
pub const SNAPSHOT_PRE_IMAGES: Metric<0> = gauge(
    "tollkeeper_snapshot_overlay_slots",
    [],
    "Counters that changed before the last snapshot had reached them, so that their old values \
     were kept in memory. If those that wait to be written exceed their part of the memory budget, \
     the snapshot fails.",
);
