//! Decides which [rules] all members know, and so what may go into the log.
//!
//! A member that is connected has told its version. One that is not may have gone back to an older
//! release meanwhile, unless the log forbids that. It does so once all members are connected and
//! know [`UNITS_APPLY_VERSION`] or later ones: these rules *begin*, and every later entry has them. Every
//! snapshot shows them too. From then on each member counts as knowing them, also while it is down,
//! and the transport refuses nodes that do not.
//!
//! For example, while two members know rules 8 and one knows rules 7, entries have rules 7. Once
//! the third is upgraded and all are connected, the next entry begins rules 8.
//!
//! [rules]: crate::versions

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftStateMachine;
use tollkeeper_engine::batch::ANY_POLICY;

use crate::formats::entry::{ProposedBatch, TOO_NEW};
use crate::formats::versions::{
    BILLING_APPLY_VERSION, FIRST_APPLY_VERSION, HOLDS_APPLY_VERSION, OLDEST_RELEASED_APPLY_VERSION,
    UNITS_APPLY_VERSION, WALL_TIME_STEPS_APPLY_VERSION,
};
use crate::host::Host;
use crate::peer::Links;
use crate::types::{NodeId, TypeConfig};

/// A member that keeps the cluster from using newer rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutdatedMember {
    /// The member is connected, and has told its version.
    #[error("node {0} runs an older version, which does not know this change; upgrade it first")]
    Connected(NodeId),
    /// The log does not show that it was upgraded.
    #[error(
        "node {0} is not connected, and may run an older version, which does not know this change; \
         start it first, or remove it from the cluster"
    )]
    Absent(NodeId),
}

/// The rules that have begun as of the last applied entry, or the first rules if none have.
pub fn active_version(host: &dyn Host) -> u8 {
    let state = host.state();
    let has_wall_time_steps = !state.wall_time_steps().all().is_empty();
    if state.are_holds_enabled() {
        HOLDS_APPLY_VERSION
    } else if !state.totals().has_legacy_rules() {
        BILLING_APPLY_VERSION
    } else if has_wall_time_steps {
        WALL_TIME_STEPS_APPLY_VERSION
    } else if state.table().keeps_units() {
        UNITS_APPLY_VERSION
    } else {
        FIRST_APPLY_VERSION
    }
}

/// What one node can tell about the rules of all members.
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

    /// Checks that every member surely knows these rules.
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

    /// The rules that the next entry has at least. If they are above those that have begun, it
    /// begins them.
    pub(crate) fn min_for_entry(&self) -> u8 {
        let are_known = |rules: &u8| self.require(*rules).is_ok();
        [
            HOLDS_APPLY_VERSION,
            BILLING_APPLY_VERSION,
            WALL_TIME_STEPS_APPLY_VERSION,
            UNITS_APPLY_VERSION,
        ]
        .into_iter()
        .find(are_known)
        .unwrap_or(FIRST_APPLY_VERSION)
    }

    /// The rules for an entry with these groups. Groups that a member cannot read are marked, and
    /// all nodes skip them.
    ///
    /// Here a member that is down counts as it was last seen, and as new if it never was. A request
    /// needs newer rules only by a policy that all members knew, and an older leader may have let
    /// the log forget that.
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

    /// Finds a member whose rules satisfy `is_meant`. A member counts with the rules that it knew
    /// when this node last saw it, or with later ones that have begun. `is_meant` gets `None` for a
    /// member that this node has never seen.
    pub(crate) fn find_member_by_version(
        &self,
        predicate: impl Fn(Option<u8>) -> bool,
    ) -> Option<NodeId> {
        let rules_of = |node| self.links.last_apply_version(node).map(|last| last.max(self.active));
        self.find_member(|node| predicate(rules_of(node)))
    }

    /// The rules that a member knows even if the log has begun none.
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
