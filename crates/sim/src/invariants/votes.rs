//! Invariant: a saved vote survives a power failure. The other invariants cover the durability of
//! entries.

use tollkeeper_disk::log::Vote;

pub(in super::super) struct Votes {
    saved: Vec<Option<Vote>>,
}

fn sort_key(vote: Option<Vote>) -> Option<(u64, u64, bool)> {
    vote.map(|vote| (vote.term, vote.node, vote.is_committed))
}

impl Votes {
    pub(in super::super) fn new(nodes: usize) -> Self {
        Self { saved: vec![None; nodes] }
    }

    /// Records the node's durable vote, and returns whether it has changed.
    pub(in super::super) fn on_saved(&mut self, node: usize, vote: Option<Vote>) -> bool {
        let is_new = self.saved[node] != vote;
        self.saved[node] = vote;
        is_new
    }

    pub(in super::super) fn last_saved(&self, node: usize) -> Option<Vote> {
        self.saved[node]
    }

    pub(in super::super) fn check_recovered(
        &self,
        node: usize,
        vote: Option<Vote>,
    ) -> Result<(), String> {
        let saved = self.saved[node];
        if sort_key(vote) < sort_key(saved) {
            return Err(format!("node {node} saved the vote {saved:?}, but finds {vote:?}"));
        }
        Ok(())
    }
}
