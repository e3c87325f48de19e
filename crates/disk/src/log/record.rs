//! The values that the log stores, independent of openraft's types.

use bytes::Bytes;

/// A Raft log id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    pub term: u64,
    /// The leader that created the entry.
    pub node: u64,
    /// Indices are consecutive.
    pub index: u64,
}

/// A Raft vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Vote {
    pub term: u64,
    /// The node that was voted for.
    pub node: u64,
    /// Whether a quorum has granted the vote.
    pub is_committed: bool,
}

/// A Raft log entry. `kind` and `payload` are opaque to the log, and clones share the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub position: Position,
    pub kind: u8,
    pub payload: Bytes,
}

/// One change to the log, as stored in a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    Entry(Entry),
    Vote(Vote),
    /// Removes the entries after this position, or all entries.
    Truncate(Option<Position>),
    /// Removes the entries up to and including this position.
    Purge(Position),
    /// The entries up to this position are committed. This record triggers no sync, so a power
    /// failure may lose it.
    Committed(Position),
    /// Written each time the log is opened. The random salt changes the chain checksum, so that a
    /// record from a discarded tail can never become valid again.
    Opened(u64),
}
