//! A *bundle* is one proposal with the checks of several callers.
//!
//! A pool has one check in flight on each connection, and a proposal costs three nodes more than
//! its check does. So checks join the open bundle until the batcher takes it, or until a proposal
//! comes that cannot join. The order of all proposals thus stays the same. In the log, a bundle is
//! an ordinary group.
//!
//! A bundle uses up a sequence number for each caller, and has the last of them. That tells the
//! leader for how many callers it may [wait](crate::timing::batch_delay).

use tollkeeper_engine::batch::{ANY_POLICY, Command, CommandBatch};

use crate::formats::versions::version_tag;

use super::callers::{Callers, WaitingCaller};

/// The most commands and charges in a bundle.
pub(crate) const COALESCED_PARTS_MAX: usize = 512;

/// A group with more commands and charges is worth a proposal of its own.
const COALESCE_INPUT_PARTS_MAX: usize = 64;

/// All waits of a bundle count from its first caller, so none joins later than this.
const COALESCE_NANOS_MAX: u64 = 5_000_000;

/// What all callers of a bundle must have in common. Otherwise one caller's checks could be skipped
/// because of the policy version or the rules that another caller needs.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct CoalesceKey {
    pub(super) policy: u64,
    pub(super) wants_late_outcomes: bool,
    /// See [`version_tag`].
    version_tag: u8,
}

impl CoalesceKey {
    /// The kind of bundle that a group may join. Only checks do: other commands concern the
    /// commands after them in their group.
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

/// The open bundle of a node. It may be empty.
#[derive(Default)]
pub(super) struct CoalescedChecks {
    pub(super) key: CoalesceKey,
    pub(super) batch: CommandBatch,
    pub(super) callers: Callers,
    /// The raw time at which the first caller joined.
    pub(super) opened_at: Option<u64>,
}

impl CoalescedChecks {
    /// Whether a group may join the callers that are here.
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
