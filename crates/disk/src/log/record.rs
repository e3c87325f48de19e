//! What a log holds: votes, entries, and the records that add them and drop them. Pure.

use bytes::Bytes;

/// The position of an entry in the log, with the leader that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The Raft term in which the entry was written.
    pub term: u64,
    /// The leader of that term.
    pub node: u64,
    /// The index. Entries are numbered without gaps.
    pub index: u64,
}

/// A node's vote for a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Vote {
    /// The Raft term in which the vote holds.
    pub term: u64,
    /// The node that gets the vote.
    pub node: u64,
    /// Whether a majority has voted for this node.
    pub is_committed: bool,
}

/// An entry of the log. Clones share the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Where the entry is.
    pub position: Position,
    /// The kind of entry. The caller defines what it means.
    pub kind: u8,
    /// The content. The log does not look into it.
    pub payload: Bytes,
}

/// A change to the log. Records are the unit of writing: a segment is a sequence of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// Adds an entry.
    Entry(Entry),
    /// Replaces the vote.
    Vote(Vote),
    /// Drops all entries after this one, or all entries if there is none.
    Truncate(Option<Position>),
    /// Drops all entries up to this one, because a snapshot has them.
    Purge(Position),
    /// Says that all entries up to this one are committed. No sync is made for it, so a power
    /// failure may lose it.
    Committed(Position),
    /// Says that the log was opened. The random number changes the chained checksum, so that a
    /// record that was cut off before can never seem to follow.
    Opened(u64),
}
