//! Implements openraft's log storage traits on top of [`tollkeeper_disk::log`].
//!
//! openraft collects the entries to apply by count, regardless of their size, which could take too
//! much memory. It therefore gets those entries without their payloads, and the state machine loads
//! the payloads in bounded chunks with [`LogStore::load_data`]. Only `limited_get_log_entries`
//! returns payloads to openraft, which uses no other method for replication.

use core::fmt::Debug;
use core::ops::{Bound, RangeBounds};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tollkeeper_disk::log::{self, Log, Position};

use crate::formats::wire;
use crate::proposals::Proposals;
use crate::runtime::blocking::run_blocking;
use crate::stats::files::DamageReporter;
use crate::types::{EncodedEntry, LeaderId, LogEntry, LogId, TypeConfig, Vote};

/// The maximum size of one read. A single larger entry is still read in full.
pub(crate) const READ_BYTES_MAX: usize = 2 << 20;

// The entry kinds as stored on disk. `wire` uses the same numbers.
const BLANK: u8 = 0;
pub(crate) const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// A node's log, adapted to openraft. All clones share the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Arc<Log>,
    proposals: Arc<Proposals>,
    damage: Option<DamageReporter>,
    defers_data: bool,
}

impl LogStore {
    /// Wraps `log`. `proposals` is notified when entries are received and written.
    pub(crate) fn new(log: Arc<Log>, proposals: Arc<Proposals>) -> Self {
        Self { log, proposals, damage: None, defers_data: false }
    }

    /// Makes the store report a damaged entry that it reads for a follower, instead of failing at
    /// once.
    pub(crate) fn with_damage_reporter(self, damage: DamageReporter) -> Self {
        Self { damage: Some(damage), ..self }
    }

    /// Makes the store omit the payloads of entries to apply. The state machine must then call
    /// [`Self::load_data`].
    pub(crate) fn with_deferred_data(self) -> Self {
        Self { defers_data: true, ..self }
    }

    /// Returns the entry `id` with its payload.
    ///
    /// May read up to `following` more entries into `ahead`. Those entries must be committed, and
    /// the caller must request them next.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read, or does not contain the entry.
    pub(crate) async fn load_data(
        &self,
        id: LogId,
        following: usize,
        ahead: &mut VecDeque<LogEntry>,
    ) -> io::Result<LogEntry> {
        if ahead.is_empty() {
            let end = id.index.saturating_add(1 + following as u64);
            *ahead = self.read_bounded(id.index, end, READ_BYTES_MAX).await?.into();
        }
        let entry = ahead.pop_front().filter(|entry| entry.log_id == id);
        entry.ok_or_else(|| io::Error::other(format!("the log lacks the committed entry {id}")))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Log) -> T + Send + 'static,
    ) -> io::Result<T> {
        let log = Arc::clone(&self.log);
        run_blocking(move || work(&log)).await
    }

    /// Reads as many of the entries `from..to` as fit in `bytes_max`, but at least one if there is
    /// any.
    async fn read_bounded(
        &self,
        from: u64,
        to: u64,
        bytes_max: usize,
    ) -> io::Result<Vec<LogEntry>> {
        let entries = if self.log.is_in_memory(from) {
            self.log.read(from..to, bytes_max)
        } else {
            self.run_blocking(move |log| log.read(from..to, bytes_max)).await?
        };
        entries?.into_iter().map(from_disk).collect()
    }

    /// Returns a stream that reads the entries `from..to` lazily, in bounded chunks.
    fn read_stream(
        &self,
        from: u64,
        to: u64,
    ) -> impl Stream<Item = io::Result<LogEntry>> + Send + 'static {
        let store = self.clone();
        let parts = stream::try_unfold((store, from), move |(store, from)| async move {
            if from >= to {
                return Ok(None);
            }
            let mut entries = store.read_bounded(from, to, READ_BYTES_MAX).await?;
            for entry in &mut entries {
                if store.defers_data
                    && let EntryPayload::Normal(data) = &mut entry.payload
                {
                    *data = EncodedEntry(bytes::Bytes::new());
                }
            }
            let next = entries.last().map(|entry| entry.log_id.index.saturating_add(1));
            Ok::<_, io::Error>(next.map(|next| {
                let entries = stream::iter(entries.into_iter().map(Ok::<_, io::Error>));
                (entries, (store, next))
            }))
        });
        parts.try_flatten().boxed()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<LogEntry>, io::Error> {
        let (from, to) = indices(&range);
        self.read_stream(from, to).try_collect().await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.log.vote().map(to_vote))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, io::Error> {
        let read = self.read_bounded(start, end, READ_BYTES_MAX).await;
        // Returning the error would stop Raft, although the state in memory is intact. An empty
        // result makes openraft retry, and meanwhile `node/damage.rs` replaces the entries with a
        // snapshot.
        if let Err(error) = &read
            && let Some(damage) = &mut self.damage
            && error.kind() == io::ErrorKind::InvalidData
            && damage.report(start, error.to_string())
        {
            return Ok(Vec::new());
        }
        read
    }

    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = Result<LogEntry, io::Error>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = indices(&range);
        self.read_stream(from, to)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        Ok(LogState {
            last_purged_log_id: self.log.purged().map(to_log_id),
            last_log_id: self.log.last().map(to_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (sender, saved) = tokio::sync::oneshot::channel();
        let vote = log::Vote {
            term: vote.leader_id.term,
            node: vote.leader_id.node_id,
            is_committed: vote.committed,
        };
        let on_written: log::WriteCallback = Box::new(move |outcome| {
            // The caller may have stopped waiting.
            let _ = sender.send(outcome);
        });

        if self.log.has_capacity() {
            self.log.save_vote(vote, on_written);
        } else {
            self.run_blocking(move |log| log.save_vote(vote, on_written)).await?;
        }
        saved.await.map_err(io::Error::other)?
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.log.save_committed(to_position(&committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.committed().map(to_log_id))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Result<Vec<_>, io::Error> = entries.into_iter().map(to_disk).collect();
        let entries = entries?;
        if let Some(last) = entries.iter().rfind(|entry| entry.kind == NORMAL) {
            self.proposals.record_received(to_log_id(last.position));
        }

        let proposals = Arc::clone(&self.proposals);
        let on_written: log::WriteCallback = Box::new(move |outcome| {
            // If a later write has already been reported, openraft ignores this notification.
            callback.io_completed(outcome);
            proposals.record_written();
        });

        if self.log.has_capacity() {
            self.log.append(entries, on_written);
            return Ok(());
        }
        self.run_blocking(move |log| log.append(entries, on_written)).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.log.truncate_after(last.map(|last| last.index))
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.log.purge_to(to_position(&upto));
        Ok(())
    }
}

/// Converts `range` to a half-open range.
fn indices(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(from) => from.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(to) => to.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

fn to_position(log_id: &LogId) -> Position {
    let LeaderId { term, node_id: node } = log_id.leader_id;
    Position { term, node, index: log_id.index }
}

fn to_log_id(position: Position) -> LogId {
    let Position { term, node, index } = position;
    LogId { leader_id: LeaderId { term, node_id: node }, index }
}

fn to_vote(vote: log::Vote) -> Vote {
    let leader_id = LeaderId { term: vote.term, node_id: vote.node };
    Vote { leader_id, committed: vote.is_committed }
}

fn to_disk(entry: LogEntry) -> io::Result<log::Entry> {
    let (kind, payload) = match entry.payload {
        EntryPayload::Blank => (BLANK, bytes::Bytes::new()),
        EntryPayload::Normal(EncodedEntry(bytes)) => (NORMAL, bytes),
        EntryPayload::Membership(members) => (MEMBERSHIP, wire::encode_membership(&members)?),
    };
    Ok(log::Entry { position: to_position(&entry.log_id), kind, payload })
}

pub(crate) fn from_disk(entry: log::Entry) -> io::Result<LogEntry> {
    let payload = match entry.kind {
        BLANK => EntryPayload::Blank,
        NORMAL => EntryPayload::Normal(EncodedEntry(entry.payload)),
        MEMBERSHIP => EntryPayload::Membership(wire::decode_membership(&entry.payload)?),
        kind => {
            let message =
                format!("entry {} of the log has the unknown kind {kind}", entry.position.index);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
    };
    Ok(LogEntry { log_id: to_log_id(entry.position), payload })
}

#[cfg(test)]
mod tests;
