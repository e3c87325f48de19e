//! Replicates the rate limiter's state across a Raft cluster, so that all nodes enforce the same
//! counters. No other shipped crate uses openraft.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`runtime`], [`types`] | openraft's async runtime and type configuration |
//! | `timing` | timeouts and timers |
//! | `formats` | the [`entry`] and [`wire`] formats, and their [`versions`] |
//! | `host` | the interface to the replicated application, the [`Host`] |
//! | `placement` | leader priorities, and the back-off that keeps leadership from flapping |
//! | `stats` | measurements and flags that a node's tasks share |
//! | `version_gate` | the apply version (state machine semantics) that all members support |
//! | `proposals` | this node's pending [`Proposals`] |
//! | `batcher` | forwarding proposals, and batching them into entries on the leader |
//! | [`peer`] | the transport between nodes |
//! | `storage` | the log and the snapshots |
//! | `state_machine` | applying entries, on a running node or in an offline replay |
//! | `share_holder` | deciding from this node's quota shares, without waiting for the log |
//! | `early` | early replies to Redis commands, before their effects are committed |
//! | `node` | startup, background tasks and leadership transfer |
//! | `membership` | adding, replacing and removing nodes |
//! | [`legacy`] | the data of older releases |
//!
//! # The path of a request
//!
//! 1. **Propose.** The node that receives the request, the *origin*, stores it in a *proposal* with
//!    a unique id (`proposals`). A proposal holds all requests from one socket read, or the checks
//!    of several clients (`proposals::coalescing`).
//! 2. **Forward.** A follower forwards the proposal to the leader (`batcher`, `peer`).
//! 3. **Batch.** The leader puts all queued proposals into one log entry (`formats`), assigns a
//!    timestamp, and submits the entry to Raft.
//! 4. **Replicate.** Raft sends the entry to every node (`peer`), which appends it to its log
//!    (`storage`). The entry is committed once a quorum has written it.
//! 5. **Apply.** Every node applies the requests to its own table at the entry's timestamp
//!    (`state_machine`), so all tables stay identical.
//! 6. **Respond.** The origin finds its proposal id in the entry, and responds with the outcome
//!    from its own table. The leader sends no response.
//!
//! Most of the cost is per entry, not per request. `timing::batch_delay` decides when proposals
//! wait to share an entry, and `peer::outbox` when a follower receives several entries at once.
//! `timing::tick` limits how often an idle node wakes.
//!
//! A limit with `answer = "memory"` bypasses these steps while it is far from its quota
//! (`share_holder`). With `--redis-reply early`, the leader responds to its own Redis clients
//! before step 3 (`early`).
//!
//! # The Raft thread
//!
//! The Raft thread sends heartbeats, so it must never block for long:
//!
//! - It writes small batches inline only while the disk is fast. If a write takes 5 to 10 ms, a
//!   standby thread takes over the event loop. After two stalls within 2 s, the log's writer thread
//!   does the writing, and both followers get each entry immediately, so commits do not need the
//!   leader's disk.
//! - It applies at most 64 KiB plus one command batch at a time.
//! - It avoids locks that workers often hold. The main thread sends local fallback corrections, and
//!   another thread flushes any share journal that stays locked.
//!
//! # The path of a log entry
//!
//! Each box is a task, and `*` marks openraft's. All but the worker and its relay run on the Raft
//! thread.
//!
//! ```text
//! leader    [worker] ─mutex, Notify─> [batcher] ─mpsc─> [core*] ─> log: write, fdatasync ─watch─> [forwarder*] ─mpsc─> [core*]
//!            recv                                          │ watch
//!                                                          v
//!                                      [replication*, one for each follower] send
//!                                                          │ TCP
//! follower                                   recv [server] ─mpsc─> [core*] ─> log: write, fdatasync
//!                                            send [server] <─oneshot─ [core*] <─mpsc─ [forwarder*] <─watch─┘
//!                                                          │ TCP
//! leader                               recv [replication*] ─mpsc─> [core*] ─mpsc─> [state machine*] ─oneshot─> [batcher]
//!            send [worker] <─ [relay] <─oneshot for each caller────────────────────────┘
//! ```
//!
//! A follower learns of the commit with the next entry, and then applies it in the same way.
//! Threads sleep in `epoll_wait`, and wake each other through an eventfd. Each entry updates three
//! timers: the batch delay, the delay for a follower outside the quorum, and the append timeout.
//!
//! # Failures
//!
//! **If the leader fails**, the origin does not know whether its proposal is in the log. It finds
//! out when it applies the new leader's first entry, because no entry from an earlier term can
//! follow. A proposal that has not appeared by then was lost and charged nothing, so the origin
//! forwards it to the new leader.
//!
//! **If the failed leader was the origin**, the client loses its connection and cannot tell whether
//! it was charged. A request with an idempotency key can be retried on any node, and is charged
//! once.
//!
//! **Every wait is bounded.** If no leader accepts a proposal within 0.3 s, there is no quorum and
//! nothing was charged. If an accepted proposal's entry does not arrive within 3 s, the outcome is
//! unknown. In both cases `when_unavailable` applies, which defaults to local fallback. Once a node
//! has waited 1 s for the log, later requests fall back immediately (`proposals::progress`). These
//! timeouts grow with the election timeout (`timing`).
//!
//! The `sim` crate tests all of this on a simulated network, clock and disk. See
//! `docs/operating/cluster.md` for running a cluster, and `docs/internals/formats/cluster.md` for
//! the layout of entries.
//!
//! # Working with openraft
//!
//! - **openraft trusts its peers.** `peer::validation` checks votes and entries first. A follower
//!   accepts only commits from the sender's own term.
//! - **openraft acknowledges heartbeats even if the disk has failed.** `peer::server` stops
//!   responding after about a second without a log sync, so that the node counts as unavailable.
//! - **openraft waits for every response, even on an abandoned stream.** `peer::append_stream`
//!   gives each request a timeout.
//! - **openraft rejects membership changes until a new leader has committed an entry.**
//!   `membership` waits for that entry.
//! - **openraft can send conflict hints, and name the leader that transferred to a candidate.** Our
//!   frames carry neither, for compatibility with the last release. The leader searches for the end of
//!   a follower's log instead, and `wire` infers a transfer from the terms.
//! - **openraft stops replicating to a follower that has lost its log.** `peer::incarnations`
//!   notifies that node, which must be replaced.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds compile the unit tests' helpers, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

/// Like `tokio::select!`, but polls the branches in source order on a
/// [deterministic](runtime::make_deterministic) thread.
///
/// Tokio polls in random order to prevent starvation, and its RNG cannot be seeded.
macro_rules! select {
    ($($branches:tt)*) => {
        if $crate::runtime::is_deterministic() {
            tokio::select! { biased; $($branches)* }
        } else {
            tokio::select! { $($branches)* }
        }
    };
}

pub mod runtime;

pub mod types;

mod timing;

mod formats;

mod host;

mod unfit;

mod priority_list;

mod placement;

mod stats;

mod version_gate;

mod proposals;

mod batcher;

pub mod peer;

mod storage;

mod state_machine;

mod share_holder;

mod early;

mod node;

mod membership;

pub mod legacy;

#[cfg(any(test, fuzzing))]
// Implements the fuzz targets that `fuzzing` exports.
pub(crate) mod fuzz;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

pub use batcher::{Batcher, Inbox};
pub use early::{EarlyReplies, EarlyReplyCounts};
pub use formats::entry::ProposalId;
pub use formats::{change, entry, stored_batches, versions, wire};
// `HostReason` is an error message from the host, which is passed on to the operator.
pub use host::{
    Audit, ChangeRefusal, Clocks, Host, HostReason, LoadedRecords, RestoreError, SavedRecords,
    SystemClocks,
};
pub use membership::self_replacement::{
    ReplacementError, replace_empty_node, run_self_replacement,
};
pub use membership::waiting::{
    ClusterBootstrap, Invitation, JoinConfig, Refusal, WaitingNode, WaitingState, confirm, invite,
};
pub use membership::{CAUGHT_UP_ENTRIES, CatchUpStatus, MembershipChanges, MembershipError};
pub use node::{
    BootstrapError, ClockRepairError, ClusterClock, ClusterNode, Leadership, LocalSnapshotError,
    LocalSnapshots, NodeHealth, NodeParts, NodeStatus, NotReady, RaftStatus, StageTimes,
    TransferError, confirm_applied, query_hosts, release_shares, request_checksum,
};
pub use peer::Links;
pub use placement::{PendingTransfer, PrioritySuspension};
pub use priority_list::PriorityList;
pub use proposals::{AppliedState, Proposals};
pub use share_holder::LocalShareHolder;
pub use state_machine::StateMachine;
pub use state_machine::replay::{EntryCounts, ReplayInput, ReplayReport, Term, replay};
pub use stats::NodeStats;
pub use stats::counts::{DurationHistogram, DurationSummary, NodeCounts};
pub use stats::files::LocalSnapshot;
// Reports that commits take longer than callers can wait.
pub use stats::late_log::LateLogReport;
pub use storage::capture::{LoadedSnapshot, SnapshotPoint, capture};
pub use storage::log_budget::{DiskUsage, LogBudget};
// Reads from a snapshot how far windows run ahead of wall time.
pub use storage::section::saved_window_offset;
pub use storage::shared::{SharedStorage, snapshot_meta};
pub use timing::Timing;
pub use timing::tuning::Tuning;
pub use types::{
    ListedMember, Member, MemberFault, NodeId, NotLeader, SnapshotFile, SnapshotMeta,
    stable_node_id,
};
pub use unfit::Unfit;
pub use version_gate::{OutdatedMember, active_version};
