//! Checks what a peer says about votes and the log before openraft sees it. openraft trusts its
//! peers: numbers that no honest node sends make it panic, end all elections, or wait for entries
//! that do not exist.
//!
//! These checks do not catch a plausible lie. Any peer that is accepted as a node can win an
//! election and write to the log. Only certificates keep strangers out.

use std::io;

use crate::types::{LogEntry, LogId, NodeId, Vote};

/// A message may name a term that is this far above the receiver's own. Each election raises the
/// term by one and takes at least 150 ms, so a node would have to be away for 20 years of elections
/// to fall further behind. Without this maximum, one message could name the last term and end all
/// elections. With it, that takes four billion messages, each of them synced to disk.
pub(super) const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// The highest term that a new node accepts. It has no term of its own to compare with.
const FIRST_TERM_MAX: u64 = 1 << 62;

/// What a node knows by itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalRaftState {
    /// Its vote.
    pub(super) vote: Vote,
    /// The last entry that it has committed.
    pub(super) committed: Option<LogId>,
}

impl LocalRaftState {
    /// Checks the vote in a request from `peer`. A peer may only send a vote for itself.
    pub(super) fn check_vote(&self, peer: NodeId, vote: &Vote) -> io::Result<()> {
        let found = vote.leader_id.node_id;
        if found != peer {
            return Err(invalid(format!("node {peer} sent a request in the name of node {found}")));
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
            let place = committed.index.checked_sub(first.log_id.index)?;
            let last = entries.len() - 1;
            Some(entries[usize::try_from(place).map_or(last, |place| place.min(last))].log_id)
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
pub(super) fn check_answer(sent: &Vote, found: &Vote) -> io::Result<()> {
    let own = sent.leader_id;
    let other = found.leader_id;
    if other.node_id == own.node_id && other > own {
        return Err(invalid(format!("the answer has vote {found}, which this node never cast")));
    }
    check_term(found, own.term)
}

fn check_term(vote: &Vote, own: u64) -> io::Result<()> {
    let (found, max) = match own {
        0 => (vote.leader_id.term, FIRST_TERM_MAX),
        _ => (vote.leader_id.term, own.saturating_add(TERMS_AHEAD_MAX)),
    };
    if found <= max {
        return Ok(());
    }
    Err(invalid(format!("the term must be at most {max}, but is {found}")))
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}
