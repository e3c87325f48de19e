//! Checks what a peer says about votes and the log before openraft sees it. openraft trusts its
//! peers: numbers that no honest node sends make it panic, end all elections, or wait for entries
//! that do not exist.
//!
//! These checks do not catch a plausible lie. Any peer that is accepted as a node can win an
//! election and write to the log. Only certificates keep strangers out.
//!
//! A *vote* is openraft's pair of a term and the node that leads it or wants to. Leaders are
//! ordered by their terms first. For example, if entry 10 of term 3 is committed here, a leader may
//! name entry 12 of term 4 or entry 8 of term 2, but not entry 12 of term 2 or entry 10 of term 4.

use std::io;

use crate::types::{LogEntry, LogId, NodeId, Vote};

/// A message may name a term that is this far above the receiver's own. Each election raises the
/// term by one and takes at least 150 ms, so a node would have to be away for 20 years of elections
/// to fall further behind. Without this maximum, one message could name the last term and end all
/// elections. With it, that takes four billion messages, each of them synced to disk.
pub(super) const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// The highest term that a new node accepts. It has no term of its own to compare with.
const FIRST_TERM_MAX: u64 = 1 << 62;

/// What this node's own Raft knows. The claims of peers are compared with it.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalRaftState {
    pub(super) vote: Vote,
    /// The last entry that this node has committed.
    pub(super) committed: Option<LogId>,
}

impl LocalRaftState {
    /// Checks the vote in a request from `peer`. A peer may only send a vote for itself.
    pub(super) fn check_vote(&self, peer: NodeId, vote: &Vote) -> io::Result<()> {
        let named = vote.leader_id.node_id;
        if named != peer {
            return Err(invalid(format!("node {peer} sent a request in the name of node {named}")));
        }
        check_term(vote, self.vote.leader_id.term)
    }

    /// Checks the entries that a leader sends, and `prev`, the entry before them. They must not
    /// contradict what this node has committed.
    pub(super) fn check_log(
        &self,
        leader: &Vote,
        prev: Option<LogId>,
        entries: &[LogEntry],
    ) -> io::Result<()> {
        let Some(committed) = self.committed else { return Ok(()) };
        // openraft refuses an old leader, and tells it of the new one.
        if *leader < self.vote {
            return Ok(());
        }

        // The entries have no gap. So it is enough to check the one whose index is nearest to that
        // of the committed entry.
        let nearest = entries.first().and_then(|first| {
            let offset = committed.index.checked_sub(first.log_id.index)?;
            let last = entries.len() - 1;
            Some(entries[usize::try_from(offset).map_or(last, |offset| offset.min(last))].log_id)
        });
        let Some(nearest) = nearest.or(prev) else { return Ok(()) };

        // A later entry must have the same leader, or a later one.
        let by_index = nearest.index.cmp(&committed.index);
        let by_leader = nearest.leader_id.cmp(&committed.leader_id);
        if by_leader.is_eq() || by_leader == by_index {
            return Ok(());
        }
        Err(invalid(format!("entry {nearest} contradicts entry {committed}, which is committed")))
    }
}

/// Checks the vote in an answer to a request with the vote `sent`. It may be a vote for any node.
/// But a vote for this node cannot be later than the one that this node sent.
pub(super) fn check_answer(sent: &Vote, received: &Vote) -> io::Result<()> {
    let is_for_this_node = received.leader_id.node_id == sent.leader_id.node_id;
    if is_for_this_node && received.leader_id > sent.leader_id {
        return Err(invalid(format!("the answer has vote {received}, which this node never cast")));
    }
    check_term(received, sent.leader_id.term)
}

fn check_term(vote: &Vote, local_term: u64) -> io::Result<()> {
    let term = vote.leader_id.term;
    let max =
        if local_term == 0 { FIRST_TERM_MAX } else { local_term.saturating_add(TERMS_AHEAD_MAX) };
    if term <= max {
        return Ok(());
    }
    Err(invalid(format!("the term must be at most {max}, but is {term}")))
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}
