//! Keeps the leader from proposing an entry that some member cannot apply, during a rolling
//! upgrade.
//!
//! A connected member has announced the newest [apply version](crate::versions) that it supports.
//! Remembering that is not enough, because a member that is down may have been downgraded since. So
//! the log records the upgrade. Once all members are connected and support a version, that version
//! becomes *active*: every later entry carries it, and every snapshot shows it. From then on each
//! member is assumed to support the version, even while it is down, and the transport rejects nodes
//! that do not.
//!
//! For example, while two members support version 12 and one supports version 11, entries have
//! version 11. Once the third member is upgraded and all are connected, the next entry activates
//! version 12.
//!
//! [`APPLY_VERSION_MIN`] waits for no member, because this build cannot serve under an earlier
//! version. A leader activates that version with its first fence. Until a node has applied such an
//! entry, the node is not ready, and neither proposes nor forwards anything else.

use std::sync::Arc;

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftStateMachine;
use tollkeeper_engine::batch::ANY_POLICY;

use crate::formats::entry::{ProposedBatch, TOO_NEW};
use crate::formats::versions::{APPLY_VERSION_MAX, APPLY_VERSION_MIN, FIRST_APPLY_VERSION};
use crate::host::Host;
use crate::peer::Links;
use crate::types::{Membership, NodeId, TypeConfig};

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

/// Returns whether this node has applied an entry of at least [`APPLY_VERSION_MIN`].
pub(crate) fn is_min_version_active(host: &dyn Host) -> bool {
    active_version(host) >= APPLY_VERSION_MIN
}

/// One node's view of the apply versions that the members support.
pub(crate) struct VersionGate<'a> {
    members: Arc<Membership>,
    links: &'a dyn Links,
    active: u8,
}

impl<'a> VersionGate<'a> {
    pub(crate) fn new<SM: RaftStateMachine<TypeConfig>>(
        raft: &Raft<TypeConfig, SM>,
        links: &'a dyn Links,
        host: &dyn Host,
    ) -> Self {
        let members = Arc::clone(&raft.metrics().borrow_watched().membership_config);
        Self { members, links, active: active_version(host) }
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
        let mut versions = (APPLY_VERSION_MIN..=APPLY_VERSION_MAX).rev();
        versions.find(|version| self.require(*version).is_ok()).unwrap_or(APPLY_VERSION_MIN)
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
            let is_older =
                |node| self.links.last_apply_version(node).is_some_and(|last| last < needed);
            if needed > self.active
                && batch.policy != ANY_POLICY
                && self.find_member(is_older).is_some()
            {
                batch.policy = TOO_NEW;
            }
        }
        batches.iter().map(ProposedBatch::required_version).max().unwrap_or(FIRST_APPLY_VERSION)
    }

    /// Returns the apply version that `node` is guaranteed to support, regardless of the active
    /// version.
    fn guaranteed_version(&self, node: NodeId) -> u8 {
        let announced = self.links.last_apply_version(node);
        announced.filter(|_| self.links.is_reachable(node)).unwrap_or(APPLY_VERSION_MIN)
    }

    fn find_member(&self, predicate: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        self.members.membership().nodes().map(|(node, _)| *node).find(|node| predicate(*node))
    }
}

#[cfg(test)]
mod tests;
