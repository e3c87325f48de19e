//! Coalesces small batches of checks from many callers into one proposal.
//!
//! A connection pool has one check in flight per connection, and the overhead of a proposal on
//! three nodes exceeds the cost of the check itself. Checks therefore join an open batch until the
//! batcher takes it or an incompatible proposal arrives, which preserves the order of submission.
//! In the log, a coalesced batch is an ordinary batch.
//!
//! A coalesced batch consumes one sequence number per caller, and uses the last as its id. The
//! leader infers from this how many callers to wait for (see `timing::batch_delay`).

use tollkeeper_engine::batch::{ANY_POLICY, Command, CommandBatch};

use crate::formats::versions::version_tag;

use super::callers::{Callers, WaitingCaller};

/// The maximum number of commands plus charges in a coalesced batch.
pub(crate) const COALESCED_PARTS_MAX: usize = 512;

/// A batch with more commands plus charges than this gets its own proposal.
const COALESCE_INPUT_PARTS_MAX: usize = 64;

/// How long a coalesced batch accepts callers. It is short because the batch's timeouts count from
/// the first caller.
const COALESCE_NANOS_MAX: u64 = 5_000_000;

/// The properties that batches must share to be coalesced. Otherwise one caller's checks could be
/// skipped because of the policy version or apply version that another caller needs.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct CoalesceKey {
    pub(super) policy: u64,
    pub(super) wants_late_outcomes: bool,
    version_tag: u8,
}

impl CoalesceKey {
    /// Returns `None` if `batch` cannot be coalesced. Only checks can, because other commands
    /// affect the commands that follow them in a batch.
    pub(super) fn for_batch(batch: &CommandBatch, policy: u64) -> Option<Self> {
        let may_join = (1..=COALESCE_INPUT_PARTS_MAX).contains(&part_count(batch))
            && policy != ANY_POLICY
            && batch.commands.iter().all(|command| matches!(command, Command::Check { .. }));
        may_join.then(|| Self {
            policy,
            wants_late_outcomes: batch.wants_late_outcomes,
            version_tag: version_tag(batch),
        })
    }
}

/// The batch that is open for coalescing. It may be empty.
#[derive(Default)]
pub(super) struct CoalescedChecks {
    pub(super) key: CoalesceKey,
    pub(super) batch: CommandBatch,
    pub(super) callers: Callers,
    /// The monotonic time at which the first caller joined, or `None` if the batch is empty.
    pub(super) opened_at: Option<u64>,
}

impl CoalescedChecks {
    pub(super) fn accepts(&self, batch: &CommandBatch, kind: CoalesceKey, now: u64) -> bool {
        self.key == kind
            && self.opened_at.is_some_and(|at| now < at + COALESCE_NANOS_MAX)
            && part_count(&self.batch) + part_count(batch) <= COALESCED_PARTS_MAX
    }

    pub(super) fn push(
        &mut self,
        batch: &CommandBatch,
        kind: CoalesceKey,
        caller: WaitingCaller,
        now: u64,
    ) {
        debug_assert!(self.opened_at.is_none() || self.accepts(batch, kind, now));
        self.key = kind;
        self.opened_at.get_or_insert(now);
        self.batch.commands.extend_from_slice(&batch.commands);
        self.batch.charges.extend_from_slice(&batch.charges);
        self.callers.0.push(caller);
    }
}

fn part_count(batch: &CommandBatch) -> usize {
    batch.commands.len() + batch.charges.len()
}
