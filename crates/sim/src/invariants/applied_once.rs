//! Each proposal is performed at most once, even if it was forwarded several times, or to several
//! leaders. The sums of charges cannot prove this: a request with an unknown outcome may or may not
//! be in them.

use std::collections::HashMap;

use tollkeeper_cluster::entry::ProposalId;

/// For each node, the index at which it performed each proposal since its last start.
pub(in super::super) struct AppliedOnce(Vec<HashMap<ProposalId, u64>>);

impl AppliedOnce {
    pub(in super::super) fn new(nodes: usize) -> Self {
        Self(vec![HashMap::new(); nodes])
    }

    /// A node applied this proposal in the entry at `index`.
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

    /// The node restarted, and applies its log again.
    pub(in super::super) fn on_restart(&mut self, node: usize) {
        self.0[node].clear();
    }
}
