//! Decides which [rules] all members know, and so what may go into the log.
//!
//! A member that is connected has told its version. One that is not may have gone back to an older
//! release meanwhile, unless the log forbids that. It does so once all members are connected and
//! know [`UNITS_RULES`] or later ones: these rules *begin*, and every later entry has them. Every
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
use tollkeeper_engine::group::ANY_POLICY;

use crate::formats::entry::{ProposedGroup, TOO_NEW};
use crate::formats::versions::{
    BILLING_RULES, FIRST_RULES, HOLDS_RULES, OLDEST_RELEASED_RULES, SKIPS_RULES, UNITS_RULES,
};
use crate::host::Host;
use crate::peer::Links;
use crate::types::{NodeId, TypeConfig};

/// A member that keeps the cluster from using newer rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OlderMember {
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
pub fn begun_rules(host: &dyn Host) -> u8 {
    let state = host.state();
    let has_skips = !state.skips().all().is_empty();
    if state.have_holds_begun() {
        HOLDS_RULES
    } else if !state.totals().has_old_rules() {
        BILLING_RULES
    } else if has_skips {
        SKIPS_RULES
    } else if state.table().keeps_units() {
        UNITS_RULES
    } else {
        FIRST_RULES
    }
}

/// What one node can tell about the rules of all members.
pub(crate) struct CommonRules<'a, SM: RaftStateMachine<TypeConfig>> {
    raft: &'a Raft<TypeConfig, SM>,
    links: &'a dyn Links,
    begun: u8,
}

impl<'a, SM: RaftStateMachine<TypeConfig>> CommonRules<'a, SM> {
    pub(crate) fn new(
        raft: &'a Raft<TypeConfig, SM>,
        links: &'a dyn Links,
        host: &dyn Host,
    ) -> Self {
        Self { raft, links, begun: begun_rules(host) }
    }

    /// Checks that every member surely knows these rules.
    pub(crate) fn require(&self, rules: u8) -> Result<(), OlderMember> {
        if rules <= self.begun {
            return Ok(());
        }

        match self.find_member(|node| self.sure_rules(node) < rules) {
            None => Ok(()),
            Some(node) if self.links.is_up(node) => Err(OlderMember::Connected(node)),
            Some(node) => Err(OlderMember::Absent(node)),
        }
    }

    /// The rules that the next entry has at least. If they are above those that have begun, it
    /// begins them.
    pub(crate) fn of_every_entry(&self) -> u8 {
        let are_known = |rules: &u8| self.require(*rules).is_ok();
        [HOLDS_RULES, BILLING_RULES, SKIPS_RULES, UNITS_RULES]
            .into_iter()
            .find(are_known)
            .unwrap_or(FIRST_RULES)
    }

    /// The rules for an entry with these groups. Groups that a member cannot read are marked, and
    /// all nodes skip them.
    ///
    /// Here a member that is down counts as it was last seen, and as new if it never was. A request
    /// needs newer rules only by a policy that all members knew, and an older leader may have let
    /// the log forget that.
    pub(crate) fn of_groups(&self, groups: &mut [ProposedGroup]) -> u8 {
        for group in groups.iter_mut() {
            let needed = group.rules();
            let is_older = |rules: Option<u8>| rules.is_some_and(|rules| rules < needed);
            if needed > self.begun
                && group.policy != ANY_POLICY
                && self.member_last_seen(is_older).is_some()
            {
                group.policy = TOO_NEW;
            }
        }
        groups.iter().map(ProposedGroup::rules).max().unwrap_or(FIRST_RULES)
    }

    /// Finds a member whose rules satisfy `is_meant`. A member counts with the rules that it knew
    /// when this node last saw it, or with later ones that have begun. `is_meant` gets `None` for a
    /// member that this node has never seen.
    pub(crate) fn member_last_seen(&self, is_meant: impl Fn(Option<u8>) -> bool) -> Option<NodeId> {
        let rules_of = |node| self.links.last_rules(node).map(|last| last.max(self.begun));
        self.find_member(|node| is_meant(rules_of(node)))
    }

    /// The rules that a member knows even if the log has begun none.
    fn sure_rules(&self, node: NodeId) -> u8 {
        match self.links.last_rules(node) {
            Some(rules) if self.links.is_present(node) => rules,
            Some(rules) => rules.min(OLDEST_RELEASED_RULES),
            None => OLDEST_RELEASED_RULES,
        }
    }

    fn find_member(&self, is_meant: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        members.map(|(node, _)| *node).find(|node| is_meant(*node))
    }
}
