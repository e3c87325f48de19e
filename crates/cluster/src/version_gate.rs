//! Keeps the leader from proposing an entry that some member cannot apply, during a rolling
//! upgrade.
//!
//! A connected member has announced the newest [apply version](crate::versions) that it supports.
//! Remembering that is not enough, because a member that is down may have been downgraded since. So
//! the log records the upgrade. Once all members are connected and support a version from
//! [`UNITS_APPLY_VERSION`] on, that version becomes *active*: every later entry carries it, and
//! every snapshot shows it. From then on each member is assumed to support the version, even while
//! it is down, and the transport rejects nodes that do not.
//!
//! For example, while two members support version 8 and one supports version 7, entries have
//! version 7. Once the third member is upgraded and all are connected, the next entry activates
//! version 8.

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftStateMachine;
use tollkeeper_engine::batch::ANY_POLICY;
use tollkeeper_engine::rules;

use crate::formats::entry::{ProposedBatch, TOO_NEW};
use crate::formats::versions::{
    FIRST_APPLY_VERSION, OLDEST_RELEASED_APPLY_VERSION, UNITS_APPLY_VERSION,
};
use crate::host::Host;
use crate::peer::Links;
use crate::types::{NodeId, TypeConfig};

/// A member that prevents the cluster from using a newer apply version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutdatedMember {
    /// The member is connected, and has announced an older version.
    #[error("node {0} runs an older version, which does not know this change; upgrade it first")]
    Connected(NodeId),
    /// The member is not connected, and the log does not show that it was upgraded.
    #[error(
        "node {0} is not connected, and may run an older version, which does not know this change; \
         start it first, or remove it from the cluster"
    )]
    Absent(NodeId),
}

/// Returns the apply version that is active as of the last applied entry, or the first version if
/// none has been activated.
pub fn active_version(host: &dyn Host) -> u8 {
    host.state().rules_version().apply_version()
}

/// One node's view of the apply versions that the members support.
pub(crate) struct VersionGate<'a, SM: RaftStateMachine<TypeConfig>> {
    raft: &'a Raft<TypeConfig, SM>,
    links: &'a dyn Links,
    active: u8,
}

impl<'a, SM: RaftStateMachine<TypeConfig>> VersionGate<'a, SM> {
    pub(crate) fn new(
        raft: &'a Raft<TypeConfig, SM>,
        links: &'a dyn Links,
        host: &dyn Host,
    ) -> Self {
        Self { raft, links, active: active_version(host) }
    }

    /// Checks that every member is guaranteed to support the apply version `rules`.
    pub(crate) fn require(&self, rules: u8) -> Result<(), OutdatedMember> {
        if rules <= self.active {
            return Ok(());
        }

        match self.find_member(|node| self.guaranteed_version(node) < rules) {
            None => Ok(()),
            Some(node) if self.links.is_up(node) => Err(OutdatedMember::Connected(node)),
            Some(node) => Err(OutdatedMember::Absent(node)),
        }
    }

    /// Returns the minimum apply version for the next entry. If that is above the active version,
    /// the entry activates it.
    pub(crate) fn min_for_entry(&self) -> u8 {
        let with_own_rules = UNITS_APPLY_VERSION..=rules::LATEST.apply_version();
        let newest = with_own_rules.rev().find(|version| self.require(*version).is_ok());
        newest.unwrap_or(FIRST_APPLY_VERSION)
    }

    /// Returns the apply version for an entry with these batches. Batches that some member cannot
    /// decode are marked `TOO_NEW`, so that all nodes skip them.
    ///
    /// This is more lenient than [`Self::require`]: a member that is down counts with the version
    /// it was last seen with, or as up to date if it was never seen. A request can need a newer
    /// version only under a policy that all members supported, and an older leader may have failed
    /// to keep that fact in the log.
    pub(crate) fn for_batches(&self, batches: &mut [ProposedBatch]) -> u8 {
        for batch in batches.iter_mut() {
            let needed = batch.required_version();
            let is_older = |rules: Option<u8>| rules.is_some_and(|rules| rules < needed);
            if needed > self.active
                && batch.policy != ANY_POLICY
                && self.find_member_by_version(is_older).is_some()
            {
                batch.policy = TOO_NEW;
            }
        }
        batches.iter().map(ProposedBatch::required_version).max().unwrap_or(FIRST_APPLY_VERSION)
    }

    /// Finds a member whose apply version satisfies `predicate`.
    ///
    /// A member's version is the one it was last seen with, or the active version if that is newer.
    /// `predicate` gets `None` for a member that this node has never seen.
    pub(crate) fn find_member_by_version(
        &self,
        predicate: impl Fn(Option<u8>) -> bool,
    ) -> Option<NodeId> {
        let apply_version =
            |node| self.links.last_apply_version(node).map(|last| last.max(self.active));
        self.find_member(|node| predicate(apply_version(node)))
    }

    /// Returns the apply version that `node` is guaranteed to support, regardless of the active
    /// version.
    fn guaranteed_version(&self, node: NodeId) -> u8 {
        match self.links.last_apply_version(node) {
            Some(rules) if self.links.is_reachable(node) => rules,
            Some(rules) => rules.min(OLDEST_RELEASED_APPLY_VERSION),
            None => OLDEST_RELEASED_APPLY_VERSION,
        }
    }

    fn find_member(&self, predicate: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        members.map(|(node, _)| *node).find(|node| predicate(*node))
    }
}
