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

use super::export::{Metric, counter, gauge, histogram, summary};

/// The `api` and `limit` label of all inline limits. Clients define these limits in their requests,
/// so they belong to no API in the policy.
pub const INLINE: &str = "inline";

// Checks, by API, limit and rule.

pub const CHECKS: Metric<2> = counter(
    "tollkeeper_checks_total",
    ["api", "decision"],
    "Number of checks, by API and decision (allow, deny, unavailable or error). unavailable: no \
     exact decision was possible, so when_unavailable applied; a denial by local fallback counts \
     as deny. error: the costs or the number of limits were too large. unavailable and error \
     should not increase.",
);
pub const UNMATCHED: Metric<1> = counter(
    "tollkeeper_unmatched_total",
    ["api"],
    "Number of checks allowed because no limit matched. Also counted as decision=\"allow\". An \
     increase may mean that the policy is missing a route or a limit.",
);
pub const FROM_SHARE: Metric<1> = counter(
    "tollkeeper_checks_from_memory_total",
    ["api"],
    "Number of checks that this cluster node allowed from its quota share, without waiting for \
     replication. Also counted as decision=\"allow\".",
);
pub const UNAVAILABLE: Metric<1> = counter(
    "tollkeeper_unavailable_total",
    ["api"],
    "Number of checks decided by when_unavailable because no exact decision was possible, \
     excluding denials by local fallback. If this increases, check for a full counter table, a \
     slow disk, or a cluster without a leader.",
);
pub const REPORTS: Metric<1> = counter(
    "tollkeeper_reports_total",
    ["api"],
    "Number of reports received for completed requests, whether or not a limit counted them.",
);
pub const PERMIT_WAITERS: Metric<0> = gauge(
    "tollkeeper_permit_waiters",
    [],
    "Number of checks that are waiting at this node for a permit of a concurrency limit.",
);
pub const PERMIT_WAIT: Metric<1> = histogram(
    "tollkeeper_permit_wait_seconds",
    ["outcome"],
    "Time that checks have waited for a permit, by outcome (allowed, timeout, denied or \
     abandoned). timeout: no permit became free within the delay. denied: another limit denied the \
     check. abandoned: the caller left, or moved to another node.",
);
pub const API_ALARM: Metric<2> = gauge(
    "tollkeeper_api_alarm",
    ["api", "alarm"],
    "1 while an alarm indicates that an API's limits are not enforced as intended, otherwise 0. \
     unmatched: requests match no limit. switched_off: overrides have disabled all limits. \
     no_reports: a limit depends on reports, but none arrive. dropped_costs: a limit drops token \
     costs that are reported after the call. no_attribute: requests lack an attribute. \
     proxy_as_client: a proxy is treated as the client of all requests.",
);
pub const DECISIONS: Metric<3> = counter(
    "tollkeeper_decisions_total",
    ["api", "limit", "outcome"],
    "Number of checks evaluated against each limit, by outcome (allow, deny or shadow_deny). \
     shadow_deny: the limit is in shadow mode and would have denied the check. A check counts once \
     for each limit that applies to it.",
);
pub const UNITS: Metric<2> = counter(
    "tollkeeper_units_total",
    ["api", "limit"],
    "Units charged to each limit by allowed checks and by reports.",
);
pub const RULES: Metric<3> = counter(
    "tollkeeper_rules_total",
    ["api", "effect", "rule"],
    "Number of checks decided by a deny or bypass rule in the policy, before any limit was \
     evaluated.",
);
pub const LIMIT_SKIPS: Metric<2> = counter(
    "tollkeeper_limit_skips_total",
    ["api", "limit"],
    "Number of requests that a limit skipped because an attribute used in its key, condition or \
     tables was missing. This is an estimate under heavy traffic.",
);
pub const RULE_SKIPS: Metric<3> = counter(
    "tollkeeper_rule_skips_total",
    ["api", "effect", "rule"],
    "Number of checks that a rule could not match because an attribute was missing. This is an \
     estimate under heavy traffic.",
);
pub const MISSING_ATTRIBUTES: Metric<2> = counter(
    "tollkeeper_missing_attributes_total",
    ["api", "attribute"],
    "Number of checks and reports in which an attribute required by a limit was missing or \
     invalid. These checks are also counted as decision=\"deny\". An increase may mean that the \
     gateway sends the attribute under a different name.",
);
pub const KEYS: Metric<2> = gauge(
    "tollkeeper_keys",
    ["api", "limit"],
    "Number of counters in the counter table, by limit. Idle counters are eventually removed. A \
     limit at its maximum (80% of tollkeeper_keys_max, unless set in the policy) accepts no new \
     keys.",
);
pub const REFUSED_KEYS: Metric<2> = counter(
    "tollkeeper_refused_keys_total",
    ["api", "limit"],
    "Number of requests with a new key for which the limit had no capacity. The limit's \
     when_unavailable applies to these requests; the default is local fallback.",
);

// Local fallback.

pub const FALLBACK_DECISIONS: Metric<1> = counter(
    "tollkeeper_local_answers_total",
    ["decision"],
    "Number of checks that this node decided by local fallback because no exact decision was \
     possible in time. While this increases, a limit may admit more than its quota.",
);
pub const FALLBACK_CHARGED: Metric<0> = counter(
    "tollkeeper_local_units_charged_total",
    [],
    "Units admitted by local fallback and later charged through the Raft log.",
);
pub const FALLBACK_UNCHARGED: Metric<1> = counter(
    "tollkeeper_local_units_uncharged_total",
    ["reason"],
    "Units admitted by local fallback that will never be charged through the Raft log, by reason.",
);
pub const FALLBACK_PENDING: Metric<0> = gauge(
    "tollkeeper_local_units_open",
    [],
    "Units admitted by local fallback that are still waiting to be replicated.",
);
pub const FALLBACK_UNREFUNDED: Metric<0> = counter(
    "tollkeeper_local_units_unrefunded_total",
    [],
    "Units of locally denied requests that were charged through the Raft log and may not have been \
     refunded.",
);
pub const FALLBACK_COUNTERS: Metric<0> = gauge(
    "tollkeeper_private_counters",
    [],
    "Number of local fallback counters, which track the units that this node has admitted locally.",
);
pub const FALLBACK_EVICTED: Metric<0> = counter(
    "tollkeeper_private_counters_dropped_total",
    [],
    "Number of local fallback counters evicted for lack of capacity before their units expired. \
     Each evicted key may get one extra quota.",
);

// Memory usage.

pub const KEYS_MAX: Metric<0> = gauge(
    "tollkeeper_keys_max",
    [],
    "Maximum number of counters in the counter table (--max-keys). Raise it before the sum of \
     tollkeeper_keys approaches this value: when the table is full, new keys get no exact \
     decision.",
);
pub const MEMORY_BUDGET: Metric<0> = gauge(
    "tollkeeper_memory_budget_bytes",
    [],
    "Memory budget of this node (--max-memory), in bytes.",
);
pub const MEMORY_STATE: Metric<0> = gauge(
    "tollkeeper_memory_state_bytes",
    [],
    "Memory accounted to counters, sessions, reservations, Redis keys, identities and overrides, \
     including the copies that snapshots may need, in bytes.",
);
pub const MEMORY_STATE_MAX: Metric<0> = gauge(
    "tollkeeper_memory_state_bytes_max",
    [],
    "Value of tollkeeper_memory_state_bytes at which the node stops accepting new keys. In a \
     cluster, the member with the least memory determines this value.",
);
pub const MEMORY_IDLE: Metric<0> = gauge(
    "tollkeeper_memory_idle_bytes",
    [],
    "Memory that is still allocated for removed counters, in bytes. Only counters of the same kind \
     can reuse this memory.",
);
pub const TOTALS_BYTES: Metric<0> = gauge(
    "tollkeeper_totals_bytes",
    [],
    "Memory used by the usage totals of limits with `keep` (a retention period), in bytes.",
);
pub const HISTORY_FAILING: Metric<1> = gauge(
    "tollkeeper_history_failing",
    ["store"],
    "1 while there is no memory for new customers' totals (store=\"totals\") or the denial history \
     cannot be written (store=\"denials\"), otherwise 0.",
);
pub const TOTALS_UTILIZATION: Metric<1> = gauge(
    "tollkeeper_totals_fill_ratio",
    ["api"],
    "Fraction of an API's capacity for usage totals that is in use. At 1 or above, totals are \
     recorded only for existing customers.",
);
pub const IDEMPOTENCY_KEYS: Metric<0> = gauge(
    "tollkeeper_request_ids",
    [],
    "Number of caller-supplied request ids (idempotency keys) currently stored.",
);
pub const IDEMPOTENCY_KEYS_BYTES: Metric<0> = gauge(
    "tollkeeper_request_ids_bytes",
    [],
    "Memory used by stored request ids (idempotency keys), in bytes.",
);
pub const IDEMPOTENCY_KEYS_EVICTED: Metric<0> = counter(
    "tollkeeper_request_ids_displaced_total",
    [],
    "Number of request ids (idempotency keys) evicted early for lack of memory.",
);
pub const IDEMPOTENCY_KEYS_EVICTED_AFTER: Metric<0> = gauge(
    "tollkeeper_request_ids_lasted_seconds",
    [],
    "Age at eviction of the last request id (idempotency key) that was evicted early, in seconds, \
     or 0 if none was evicted in the last minute.",
);
pub const TABLE_BYTES: Metric<0> = gauge(
    "tollkeeper_table_bytes",
    [],
    "Memory used by the counter table, in bytes. Grows with tollkeeper_keys.",
);
pub const REDIS_BYTES: Metric<0> = gauge(
    "tollkeeper_redis_bytes",
    [],
    "Memory used by the keys of Redis clients, in bytes. Expired keys are eventually removed.",
);
pub const REDIS_BYTES_MAX: Metric<0> = gauge(
    "tollkeeper_redis_bytes_max",
    [],
    "Maximum memory for the keys of Redis clients (--resp-max-bytes), in bytes. New keys are \
     rejected once usage reaches 7/8 of this value.",
);
pub const REDIS_REQUESTS: Metric<2> = counter(
    "tollkeeper_redis_requests_total",
    ["project", "outcome"],
    "Number of requests from Redis rate limiter libraries, by project and outcome. If a library \
     does not send its quota, all of its requests count as allowed.",
);

// Listeners, webhook events and reservations.

pub const REQUESTS: Metric<1> =
    counter("tollkeeper_requests_total", ["protocol"], "Number of requests handled, by protocol.");
pub const REQUEST_ERRORS: Metric<1> = counter(
    "tollkeeper_request_errors_total",
    ["protocol"],
    "Number of requests that got an error response, by protocol. A denial is not an error. An \
     increase means that clients are sending invalid requests or that the server cannot make \
     decisions.",
);
pub const AUTH_FAILURES: Metric<1> = counter(
    "tollkeeper_authentication_failures_total",
    ["protocol"],
    "Number of authentication attempts with an invalid token or password, by protocol. An increase \
     means that a client has an outdated token or is guessing credentials. The server log has the \
     client's address.",
);
pub const FAILED_HANDSHAKES: Metric<1> = counter(
    "tollkeeper_tls_handshake_failures_total",
    ["protocol"],
    "Number of failed TLS handshakes, by protocol. An increase means that a certificate has \
     expired or was issued by another CA, or that an unauthenticated client is trying to connect. \
     The server log has the reason and the client's address.",
);
pub const UNSERVED: Metric<2> = counter(
    "tollkeeper_unserved_total",
    ["protocol", "cause"],
    "Number of connections and calls that reached a port but got no decision, by protocol and \
     cause. If this increases, a gateway may be failing open and passing requests uncounted. The \
     server log suggests a fix.",
);
pub const CERTIFICATES: Metric<1> = gauge(
    "tollkeeper_certificate_expiration_timestamp_seconds",
    ["file"],
    "Earliest expiry time of the certificates in each --tls file, in seconds since the Unix epoch. \
     Renew the certificate before this time, or TLS connections will fail.",
);
pub const CONNECTIONS: Metric<1> = gauge(
    "tollkeeper_connections",
    ["protocol"],
    "Number of open connections, by protocol. At tollkeeper_connections_max, new connections wait \
     or are refused.",
);
pub const CONNECTIONS_MAX: Metric<1> = gauge(
    "tollkeeper_connections_max",
    ["protocol"],
    "Maximum number of concurrent connections, by protocol. Set by --max-connections for every \
     protocol except admin, or lower if open files or the memory budget allow fewer. The client \
     ports share that memory.",
);
pub const WORKERS: Metric<1> = gauge(
    "tollkeeper_workers",
    ["protocol"],
    "Number of worker threads in use, by protocol. For binary and resp, the number scales with \
     load from 1 to --workers.",
);
pub const CONNECTIONS_DROPPED: Metric<0> = counter(
    "tollkeeper_connections_dropped_total",
    [],
    "Number of connections that the server closed because the client violated the protocol or \
     timed out. If this increases, check for a faulty client or an attack.",
);
pub const WEBHOOK_EVENTS: Metric<1> = counter(
    "tollkeeper_notices_total",
    ["outcome"],
    "Number of webhook event delivery attempts, by outcome (delivered, failed or dropped). Failed \
     deliveries are retried. Dropped events are lost, and the server log has the reason.",
);
pub const RESERVATIONS_OPEN: Metric<0> = gauge(
    "tollkeeper_reservations_open",
    [],
    "Number of open reservations that are waiting to be settled (finalized). In a cluster, every \
     node reports all reservations.",
);
pub const RESERVATIONS_UTILIZATION: Metric<0> = gauge(
    "tollkeeper_reservations_fill_ratio",
    [],
    "Fraction of the capacity for reservations that is in use. At 1, when_unavailable applies to \
     new reservations.",
);
pub const RESERVATIONS: Metric<1> = counter(
    "tollkeeper_reservations_total",
    ["end"],
    "Number of reservations that have ended, by outcome (settled, cancelled or expired). Frequent \
     expiry means that clients are crashing or their leases are too short. In a cluster, every \
     node counts all reservations.",
);
pub const DURATION: Metric<1> = histogram(
    "tollkeeper_decision_duration_seconds",
    ["protocol"],
    "Time from reading a request to deciding it, in seconds, by protocol. Requests that arrive \
     together are each recorded with the duration of the whole batch.",
);

// The policy, the build and the process.

pub const POLICY_INFO: Metric<2> = gauge(
    "tollkeeper_policy_info",
    ["version", "origin"],
    "Version and origin of the active policy, as labels. The value is always 1.",
);
pub const POLICY_RELOADS: Metric<1> = counter(
    "tollkeeper_policy_reload_total",
    ["result"],
    "Number of policy reloads, by result. After a failed reload, the previous policy remains \
     active and `tollkeeper status` shows the error.",
);
pub const POLICY_LOADED: Metric<0> = gauge(
    "tollkeeper_policy_loaded_timestamp_seconds",
    [],
    "Time at which the active policy was loaded, in seconds since the Unix epoch.",
);
pub const BUILD_INFO: Metric<2> = gauge(
    "tollkeeper_build_info",
    ["version", "build"],
    "Version and build type of the binary, as labels. The value is always 1.",
);
pub const UPTIME: Metric<0> =
    gauge("tollkeeper_uptime_seconds", [], "Time since the server started, in seconds.");
pub const WALL_OFFSET: Metric<0> = gauge(
    "tollkeeper_clock_wall_offset_seconds",
    [],
    "Seconds by which the system clock is ahead of the wall time used for calendar windows. Wall \
     time is slewed towards the system clock at a rate of at most 0.1%. If the offset exceeds one \
     second in either direction, calendar windows start late or early: check NTP.",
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
    "1 if this node is the Raft leader, otherwise 0. The sum over all nodes should be 1, except \
     for a few seconds during a failover.",
);
pub const CLUSTER_TERM: Metric<0> = gauge(
    "tollkeeper_cluster_term",
    [],
    "Current Raft term, which increases with each election. A steady increase means that nodes \
     keep losing contact with each other.",
);
pub const CLUSTER_ACTIVE_VERSION: Metric<0> = gauge(
    "tollkeeper_cluster_active_version",
    [],
    "Apply version that is active as of the last Raft log entry applied on this node. The node is \
     not ready below version 11.",
);
pub const CLUSTER_APPLIED: Metric<0> = gauge(
    "tollkeeper_cluster_applied_index",
    [],
    "Index of the last Raft log entry applied on this node. If the index stops increasing while \
     other nodes advance, this node is stuck.",
);
pub const CLUSTER_CONTACT: Metric<0> = gauge(
    "tollkeeper_cluster_in_contact",
    [],
    "1 if this node is connected to a leader with a quorum and has caught up, otherwise 0. At 1, \
     the node can decide requests, as also reported by /readyz and `tollkeeper cluster status`.",
);
pub const CLUSTER_DIVERGED: Metric<0> = gauge(
    "tollkeeper_cluster_diverged",
    [],
    "1 if this node and a peer had different counters at the same Raft log index, otherwise 0. \
     Must always be 0. The server log identifies the peer: replace the node that differs from the \
     majority, and report the bug.",
);
pub const CLUSTER_CLOCK_LEADER_TRANSFERS: Metric<0> = counter(
    "tollkeeper_cluster_clock_handovers_total",
    [],
    "Number of times this node transferred leadership because a majority of nodes reported that \
     its clock runs fast. If this increases, check this node's hardware.",
);
pub const CLUSTER_PRIORITY_TRANSFERS: Metric<0> = counter(
    "tollkeeper_cluster_priority_transfers_total",
    [],
    "Number of times this node transferred leadership to a node of higher priority. If this keeps \
     increasing, find out why that node loses leadership.",
);
pub const CLUSTER_PRIORITIES_SUSPENDED: Metric<0> = gauge(
    "tollkeeper_cluster_priorities_suspended_seconds",
    [],
    "Time until leader priorities apply again after `tollkeeper cluster transfer`, or 0 if they \
     are not suspended.",
);
pub const CLUSTER_ENTRIES: Metric<0> = counter(
    "tollkeeper_cluster_entries_total",
    [],
    "Number of Raft log entries that this node proposed as leader.",
);
pub const CLUSTER_BATCHES: Metric<0> = counter(
    "tollkeeper_cluster_groups_total",
    [],
    "Number of command batches in the Raft log entries that this node proposed. One batch can hold \
     checks from several connections, so tollkeeper_cluster_commands_total is a better measure of \
     load.",
);
pub const CLUSTER_ENTRY_BYTES: Metric<0> = counter(
    "tollkeeper_cluster_entry_bytes_total",
    [],
    "Total size of the Raft log entries that this node proposed, in bytes.",
);
pub const CLUSTER_COMMANDS: Metric<0> = counter(
    "tollkeeper_cluster_commands_total",
    [],
    "Number of requests that this node applied from the Raft log, regardless of which node \
     received them.",
);
pub const CLUSTER_FORWARDED: Metric<0> = counter(
    "tollkeeper_cluster_forwarded_total",
    [],
    "Number of command batches that this node forwarded to the leader.",
);
pub const CLUSTER_RESUBMITTED: Metric<0> = counter(
    "tollkeeper_cluster_resubmitted_total",
    [],
    "Number of log entries that this node proposed again because Raft did not accept them. A few \
     are normal during a leader change.",
);
pub const CLUSTER_SHORTCUTS: Metric<0> = counter(
    "tollkeeper_cluster_shortcut_denials_total",
    [],
    "Number of checks that this node denied from its own replica of the counters, without a Raft \
     log entry.",
);
pub const CLUSTER_EARLY_REPLIES: Metric<0> = counter(
    "tollkeeper_cluster_early_replies_total",
    [],
    "Number of Redis requests that got an early reply, before their writes were committed. \
     Commands that arrive together count once. DEL and UNLINK are included, although their replies \
     wait for the commit.",
);
pub const CLUSTER_EARLY_REPLIES_LOST: Metric<0> = counter(
    "tollkeeper_cluster_early_replies_lost_total",
    [],
    "Number of early replies to Redis clients whose writes may have been lost. Replies lost \
     because the leader was killed are not counted.",
);
pub const CLUSTER_SHARE_HOLDERS: Metric<0> = gauge(
    "tollkeeper_cluster_holders",
    [],
    "Number of nodes that hold quota shares, which let them allow checks without waiting for \
     replication. 0 if no limit has answer = \"memory\".",
);
pub const CLUSTER_FROM_SHARE: Metric<0> = gauge(
    "tollkeeper_cluster_answers_from_memory",
    [],
    "1 if this node is currently deciding checks from its quota shares, otherwise 0. At 0, all of \
     the node's checks go through the Raft log.",
);
pub const CLUSTER_WRITE_OFFS: Metric<0> = counter(
    "tollkeeper_cluster_write_offs_total",
    [],
    "Number of times a node's quota shares were forfeited (counted as spent) because the node was \
     lost without a final flush. Every node counts all write-offs since the cluster was created. \
     The server log identifies the lost node.",
);
pub const CLUSTER_FLUSH_WAITS: Metric<0> = counter(
    "tollkeeper_cluster_recalls_total",
    [],
    "Number of times this node waited for quota share holders to flush, for a request close to a \
     limit or for an operator change.",
);
pub const CLUSTER_WAITING: Metric<0> = gauge(
    "tollkeeper_cluster_waiting",
    [],
    "Number of command batches from this node's clients that are waiting to be committed. A \
     persistently high value means that there is no leader, or that the disks or the network are \
     too slow.",
);
pub const CLUSTER_COMMIT: Metric<1> = summary(
    "tollkeeper_cluster_commit_seconds",
    "Latency from proposing a Raft log entry to applying it on this node, in seconds, as quantiles \
     since startup. Dominated by disk syncs and network round trips.",
);
pub const CLUSTER_COMMITS: Metric<0> = counter(
    "tollkeeper_cluster_commits_total",
    [],
    "Number of Raft log entries that this node proposed and then applied.",
);
pub const CLUSTER_QUEUE: Metric<1> = histogram(
    "tollkeeper_cluster_queue_duration_seconds",
    ["queue"],
    "Time that requests wait before they are in a Raft log entry, in seconds, by queue. `local` is \
     the wait on the node that received them. `leader` is the wait on the leader, and is sampled.",
);
pub const CLUSTER_FSYNC: Metric<0> = histogram(
    "tollkeeper_cluster_fsync_duration_seconds",
    [],
    "Time taken to sync the Raft log to this node's disk, in seconds.",
);
pub const CLUSTER_ROUND_TRIP: Metric<1> = histogram(
    "tollkeeper_cluster_peer_round_trip_seconds",
    ["peer"],
    "Round-trip time to a connected peer, in seconds. Measured every second or two with a request \
     that needs no disk. A request that times out is recorded with the time that it waited.",
);
pub const CLUSTER_LAG: Metric<1> = gauge(
    "tollkeeper_cluster_peer_lag_entries",
    ["peer"],
    "Number of Raft log entries by which a peer lags behind this node. A steady increase means \
     that the peer is too slow or unreachable.",
);
pub const CLUSTER_CLOCK_OFFSET: Metric<1> = gauge(
    "tollkeeper_cluster_peer_clock_offset_seconds",
    ["peer"],
    "Seconds by which a peer's wall clock is ahead of this node's. If the offset exceeds one \
     second in either direction, check NTP on both nodes.",
);
pub const CLUSTER_SNAPSHOT: Metric<0> = gauge(
    "tollkeeper_cluster_snapshot_index",
    [],
    "Index of the last Raft log entry included in this node's latest snapshot.",
);
pub const CLUSTER_LOG: Metric<0> = gauge(
    "tollkeeper_cluster_log_bytes",
    [],
    "Size of this node's Raft log on disk, in bytes. Stays below --log-max-bytes.",
);
pub const CLUSTER_WINDOW_OFFSET: Metric<0> = gauge(
    "tollkeeper_cluster_clock_lead_seconds",
    [],
    "Seconds by which the cluster's windows are ahead of the system clocks of a majority of nodes \
     (the window offset). Above 60, calendar windows are paused: run `tollkeeper cluster clock`.",
);
pub const CLUSTER_LATE_LOG: Metric<0> = gauge(
    "tollkeeper_cluster_late_log_seconds",
    [],
    "Commit latency in seconds while it persistently exceeds caller timeouts, otherwise 0.",
);
pub const CLUSTER_CALLER_WAIT: Metric<0> = gauge(
    "tollkeeper_cluster_caller_wait_seconds",
    [],
    "Caller timeout in seconds while commit latency persistently exceeds it, otherwise 0.",
);
pub const CLUSTER_ALARM: Metric<1> = gauge(
    "tollkeeper_cluster_alarm",
    ["alarm"],
    "1 while the named alarm is raised on this node, otherwise 0. Run `tollkeeper cluster status` \
     for the recommended action.",
);

// Snapshots of a standalone node.

pub const SNAPSHOTS: Metric<1> = counter(
    "tollkeeper_snapshots_total",
    ["outcome"],
    "Number of snapshot attempts on a standalone node, by outcome (written or failed). After a \
     failure, the previous snapshot is still valid. The server log has the reason, which is often \
     a full disk.",
);
pub const SNAPSHOT_AGE: Metric<0> = gauge(
    "tollkeeper_snapshot_age_seconds",
    [],
    "Time since the last snapshot, in seconds. A crash loses all charges made since that snapshot. \
     Should not be much higher than --snapshot-interval while the node is receiving requests.",
);
pub const SNAPSHOT_DURATION: Metric<0> = gauge(
    "tollkeeper_snapshot_duration_seconds",
    [],
    "Time taken to write the last snapshot, in seconds. A crash loses at most the charges made \
     during --snapshot-interval plus this time.",
);
pub const SNAPSHOT_BYTES: Metric<0> = gauge(
    "tollkeeper_snapshot_bytes",
    [],
    "Size of the last snapshot, in bytes. The data directory needs space for three snapshots.",
);
pub const SNAPSHOT_PRE_IMAGES: Metric<0> = gauge(
    "tollkeeper_snapshot_overlay_slots",
    [],
    "Number of counters whose old values were kept in memory because they changed before the last \
     snapshot reached them. A snapshot fails if the old values waiting to be written exceed their \
     part of the memory budget.",
);
