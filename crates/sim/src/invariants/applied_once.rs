//! Invariant: no proposal is applied twice, even if it is forwarded repeatedly or to several
//! leaders.
//!
//! Counter sums cannot prove this, because they may or may not include requests with an unknown
//! outcome.

use std::collections::HashMap;

use tollkeeper_cluster::entry::ProposalId;

/// For each node, the log index at which it applied each proposal since it last started.
pub(in super::super) struct AppliedOnce(Vec<HashMap<ProposalId, u64>>);

impl AppliedOnce {
    pub(in super::super) fn new(nodes: usize) -> Self {
        Self(vec![HashMap::new(); nodes])
    }

    pub(in super::super) fn on_applied(
        &mut self,
        node: usize,
        id: &ProposalId,
        index: u64,
    ) -> Result<(), String> {
        match self.0[node].insert(*id, index) {
            None => Ok(()),
            Some(before) => {
                Err(format!("{id:?} is performed twice, in entries {before} and {index}"))
            }
        }
    }

    /// Clears the node's record, because a restarted node applies its log again.
    pub(in super::super) fn on_restart(&mut self, node: usize) {
        self.0[node].clear();
    }
}
