//! Validates a peer's claims about votes and the log before openraft sees them.
//!
//! openraft trusts its peers. Values that no correct node would send can make it panic, prevent all
//! future elections, or leave it waiting for entries that do not exist.
//!
//! These checks give no Byzantine fault tolerance: any peer that is accepted as a node can win an
//! election and write to the log. Only certificates keep outsiders out.
//!
//! In openraft, a *vote* is a term and its leader or candidate, and leaders are ordered by term
//! first. If entry 10 of term 3 is committed here, a leader may name entry 12 of term 4 or entry 8
//! of term 2, but not entry 12 of term 2 or entry 10 of term 4.

use std::io;

use crate::types::{LogEntry, LogId, NodeId, Vote};

/// How far a message's term may be ahead of the receiver's.
///
/// Without a bound, one message with the maximum term would prevent all future elections. With this
/// bound, that takes four billion messages, each synced to disk. An election takes at least 150 ms,
/// so a correct node would have to miss 20 years of elections to fall this far behind.
pub(super) const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// The highest term that a new node accepts, since it has no term of its own to compare with.
const FIRST_TERM_MAX: u64 = 1 << 62;

/// The part of this node's Raft state that peers' claims are checked against.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalRaftState {
    pub(super) vote: Vote,
    pub(super) committed: Option<LogId>,
}

impl LocalRaftState {
    /// Checks that `vote` names the peer that sent it, and has a plausible term.
    pub(super) fn check_vote(&self, peer: NodeId, vote: &Vote) -> io::Result<()> {
        let named = vote.leader_id.node_id;
        if named != peer {
            return Err(invalid(format!(
                "node {peer} sent a request that claims to be from node {named}"
            )));
        }
        check_term(vote, self.vote.leader_id.term)
    }

    /// Checks that a leader's `entries`, and `prev` before them, do not contradict what this node
    /// has committed.
    pub(super) fn check_log(
        &self,
        leader: &Vote,
        prev: Option<LogId>,
        entries: &[LogEntry],
    ) -> io::Result<()> {
        let Some(committed) = self.committed else { return Ok(()) };
        // openraft rejects a stale leader itself, and tells it about the newer vote.
        if *leader < self.vote {
            return Ok(());
        }

        // The entries are contiguous, so it is enough to check the one closest to the committed
        // index.
        let nearest = entries.first().and_then(|first| {
            let offset = committed.index.checked_sub(first.log_id.index)?;
            let last = entries.len() - 1;
            Some(entries[usize::try_from(offset).map_or(last, |offset| offset.min(last))].log_id)
        });
        let Some(nearest) = nearest.or(prev) else { return Ok(()) };

        // A later entry must have the same or a later leader, and an earlier entry the same or an
        // earlier one.
        let by_index = nearest.index.cmp(&committed.index);
        let by_leader = nearest.leader_id.cmp(&committed.leader_id);
        if by_leader.is_eq() || by_leader == by_index {
            return Ok(());
        }
        Err(invalid(format!("entry {nearest} contradicts entry {committed}, which is committed")))
    }
}

/// Checks the vote in the response to a request that carried `sent`.
///
/// The vote may be for any node, but a vote for this node cannot be later than `sent`.
pub(super) fn check_answer(sent: &Vote, received: &Vote) -> io::Result<()> {
    let is_for_this_node = received.leader_id.node_id == sent.leader_id.node_id;
    if is_for_this_node && received.leader_id > sent.leader_id {
        return Err(invalid(format!(
            "the response has vote {received}, which this node never cast"
        )));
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
