//! A Raft cluster: nodes that decide as one. Only this crate knows openraft.
//!
//! | module | job |
//! | --- | --- |
//! | [`runtime`], [`types`] | what openraft runs on |
//! | `timing` | how long a node waits, and when it wakes |
//! | `formats` | the bytes of an [`entry`] and on the [`wire`], and the [`versions`] of both |
//! | `host` | what this crate needs from the program around it, its [`Host`] |
//! | `vitals` | what the tasks of a node measure and tell each other |
//! | `common_rules` | which rules all members know |
//! | `proposals` | keeps this node's [`Proposals`] until they have an outcome |
//! | `batcher` | forwards them to the leader, and there puts them into entries |
//! | [`peer`] | connects the nodes |
//! | `storage` | keeps the log and the snapshots |
//! | `state_machine` | applies entries, also those of a node that is down |
//! | `shareholder`, `early` | two ways to answer without waiting for the log |
//! | `node` | puts the parts together, and runs their regular work |
//! | `membership` | adds, replaces and removes nodes |
//! | [`legacy`] | what only old releases need |
//!
//! How one request goes through this crate:
//!
//! 1. **Received.** The node that a client asks keeps the request as part of a *proposal*, which
//!    has an id (`proposals`). One proposal has all requests of one read of the client's socket,
//!    or the checks of several clients (`proposals::coalescing`).
//! 2. **To the leader.** A follower forwards the proposal to the leader (`batcher`, `peer`).
//! 3. **Into an entry.** The leader puts all waiting proposals into one log entry (`formats`),
//!    stamps the time on it, and proposes it to Raft.
//! 4. **To all nodes.** Raft sends the entry to every node (`peer`), which writes it to its log
//!    (`storage`). The entry is committed once a majority has written it.
//! 5. **Applied.** Every node performs the requests on its own table, at the stamped time
//!    (`state_machine`). So all tables stay equal.
//! 6. **Back.** The node that the client asked finds the id in the entry, and answers the client
//!    with the outcome on its own table. Nothing travels back from the leader.
//!
//! **If the leader dies meanwhile**, the node that the client asked still has the proposal, but
//! does not know whether it is in the log. It finds out when it applies the first entry of the new
//! leader, because no entry of an older term can follow. If it has not seen the proposal by then,
//! the proposal is lost and nothing was charged, so the node forwards it to the new leader.
//!
//! **If the client asked the leader itself**, its connection breaks, and it cannot know whether it
//! was charged. If its request had an id, it can send it again to any node, and is charged once.
//!
//! **No client waits forever.** If no leader takes the proposal within 0.3 s, there is no quorum,
//! and nothing was charged. If a leader took it, but its entry does not arrive within 3 s, the
//! outcome is unknown. In both cases `when_unavailable` answers: by default the node decides by
//! itself. Once it has waited for 1 s, it does so at once (`proposals::progress`). These times grow
//! with the election timeout (`timing`).
//!
//! An entry costs much more than a request in it. `timing::batch_delay` says when proposals wait to share
//! one, and `peer::outbox` when a follower gets several at once. `timing::tick` keeps an idle node
//! from waking often.
//!
//! A limit with `answer = "memory"` skips all of this while it is far from its quota: see
//! `shareholder`. With `--redis-reply early`, the leader answers its own Redis clients before step
//! 3: see `early`.
//!
//! The crate `sim` tests all of it on a simulated network, clock and disk.
//! `docs/operating/cluster.md` says how to run a cluster, and `docs/internals/formats/cluster.md`
//! how entries are laid out.
//!
//! # What openraft leaves to us
//!
//! - **It trusts what its peers say.** `peer::claims` checks votes and entries first. A follower
//!   takes only commits of the sender's own term.
//! - **It answers heartbeats while its disk is dead.** `peer::server` falls silent after about a
//!   second without a sync of the log, so the node counts as away.
//! - **It waits for every answer, even in a stream that it has given up.** Each request has a time
//!   limit in `peer::append_stream`.
//! - **It refuses to change the members until a new leader has committed an entry.** `membership`
//!   waits for that entry.
//! - **It can send hints with a conflict, and name the leader that transferred to a candidate.**
//!   Our frames have neither, so that all releases understand them. The leader searches for the end
//!   of a follower's log, and `wire` works out the transfer from the terms.
//! - **It stops replicating to a follower that has lost its log.** `peer::incarnations` tells that node,
//!   which must be replaced.
//!
//! Releases up to 0.3.0 have an alpha version of openraft, and may be peers during an upgrade. As a
//! leader, such a peer can pass on the commit of its successor, which the follower ignores. It can
//! also send entries with a gap. The follower then hangs up, and the leader begins again.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the helpers of unit tests, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

/// `tokio::select!`, which polls its branches in random order, so that none starves. Tokio's random
/// numbers cannot be seeded, so a [repeatable](runtime::make_deterministic) thread polls them in the
/// order of the source.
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
pub(crate) mod fuzz;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

pub use batcher::{Batcher, Inbox};
pub use early::{EarlyReplies, EarlyReplyCounts};
pub use formats::entry::ProposalId;
pub use formats::{change, entry, stored_batches, versions, wire};
pub use host::{
    Audit, ChangeRefusal, Clocks, Host, HostReason, LoadedRecords, RestoreError, SavedRecords,
    SystemClocks,
};
pub use membership::self_replacement::{ReplacementError, run_self_replacement};
pub use membership::transfer::TransferError;
pub use membership::waiting::{
    ClusterBootstrap, Invitation, JoinConfig, Refusal, WaitingNode, WaitingState, confirm, invite,
};
pub use membership::{CAUGHT_UP_ENTRIES, CatchUpStatus, MembershipError};
pub use node::{
    BootstrapError, ClockRepairError, ClusterNode, LocalSnapshotError, NodeParts, NodeStatus,
    NotReady, RaftStatus, TooLargeToHash, query_hosts,
};
pub use peer::Links;
pub use proposals::{AppliedState, Proposals};
pub use share_holder::LocalShareHolder;
pub use state_machine::StateMachine;
pub use state_machine::replay::{EntryCounts, ReplayInput, ReplayReport, Term, replay};
pub use stats::NodeStats;
pub use stats::counts::{DurationHistogram, DurationSummary, NodeCounts};
pub use stats::files::LocalSnapshot;
pub use stats::late_log::LateLogReport;
pub use storage::capture::{LoadedSnapshot, SnapshotPoint, capture};
pub use storage::log_budget::{DiskUsage, LogBudget};
pub use storage::section::saved_window_offset;
pub use storage::shared::{SharedStorage, snapshot_meta};
pub use timing::Timing;
pub use timing::tuning::Tuning;
pub use types::{
    ListedMember, Member, MemberFault, NodeId, NotLeader, SnapshotFile, SnapshotMeta,
    stable_node_id,
};
pub use version_gate::{OutdatedMember, active_version};
