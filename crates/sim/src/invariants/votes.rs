//! A vote that was reported as saved survives a loss of power. For entries, the other invariants
//! check the same.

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

    /// The log told a node that this vote is on disk. Returns whether the vote is new.
    pub(in super::super) fn on_saved(&mut self, node: usize, vote: Option<Vote>) -> bool {
        let is_new = self.saved[node] != vote;
        self.saved[node] = vote;
        is_new
    }

    /// The last vote of a node that is on disk.
    pub(in super::super) fn last_saved(&self, node: usize) -> Option<Vote> {
        self.saved[node]
    }

    /// A node started and found this vote.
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
