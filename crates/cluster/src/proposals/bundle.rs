//! A *bundle* is one proposal with the checks of several callers.
//!
//! A pool has one check in flight on each connection, and a proposal costs three nodes more than
//! its check does. So checks join the open bundle until the batcher takes it, or until a proposal
//! comes that cannot join. The order of all proposals thus stays the same. In the log, a bundle is
//! an ordinary group.
//!
//! A bundle uses up a sequence number for each caller, and has the last of them. That tells the
//! leader for how many callers it may [wait](crate::timing::pace).

use tollkeeper_engine::group::{ANY_POLICY, Command, Group};

use crate::formats::versions::mark_of;

use super::callers::{Callers, WaitingCaller};

/// The most commands and charges in a bundle.
pub(crate) const BUNDLE_PARTS_MAX: usize = 512;

/// A group with more commands and charges is worth a proposal of its own.
const JOINING_PARTS_MAX: usize = 64;

/// All waits of a bundle count from its first caller, so none joins later than this.
const JOINING_NANOS_MAX: u64 = 5_000_000;

/// What all callers of a bundle must have in common. Otherwise one caller's checks could be skipped
/// because of the policy version or the rules that another caller needs.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct BundleKind {
    pub(super) policy: u64,
    pub(super) is_followed: bool,
    /// See [`mark_of`].
    mark: u8,
}

impl BundleKind {
    /// The kind of bundle that a group may join. Only checks do: other commands concern the
    /// commands after them in their group.
    pub(super) fn of(group: &Group, policy: u64) -> Option<Self> {
        let may_join = (1..=JOINING_PARTS_MAX).contains(&parts_of(group))
            && policy != ANY_POLICY
            && group.commands.iter().all(|command| matches!(command, Command::Check { .. }));
        may_join.then(|| Self { policy, is_followed: group.is_followed, mark: mark_of(group) })
    }
}

/// The open bundle of a node. It may be empty.
#[derive(Default)]
pub(super) struct Bundle {
    pub(super) kind: BundleKind,
    pub(super) group: Group,
    pub(super) callers: Callers,
    /// The raw time at which the first caller joined.
    pub(super) opened_at: Option<u64>,
}

impl Bundle {
    /// Whether a group may join the callers that are here.
    pub(super) fn takes(&self, group: &Group, kind: BundleKind, now: u64) -> bool {
        self.kind == kind
            && self.opened_at.is_some_and(|at| now < at + JOINING_NANOS_MAX)
            && parts_of(&self.group) + parts_of(group) <= BUNDLE_PARTS_MAX
    }

    pub(super) fn join(
        &mut self,
        group: &Group,
        kind: BundleKind,
        caller: WaitingCaller,
        now: u64,
    ) {
        debug_assert!(self.opened_at.is_none() || self.takes(group, kind, now));
        self.kind = kind;
        self.opened_at.get_or_insert(now);
        self.group.commands.extend_from_slice(&group.commands);
        self.group.charges.extend_from_slice(&group.charges);
        self.callers.0.push(caller);
    }
}

fn parts_of(group: &Group) -> usize {
    group.commands.len() + group.charges.len()
}
