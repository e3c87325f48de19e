//! Runs openraft's storage test suite on real files, and tests chunked reads and the detection of a
//! full disk.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{
    EntryResponder, IOFlushed, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine,
};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, RaftLogReader, StorageError};
use tollkeeper_disk::Directory;
use tollkeeper_disk::log::{Log, Settings};

use crate::storage::log_budget::{BudgetedLog, LogBudget, LogCapacity};
use crate::types::{
    ApplyResponse, EncodedEntry, LeaderId, LogEntry, LogId, Membership, Snapshot, SnapshotFile,
    SnapshotMeta, TypeConfig, Vote,
};
use crate::{Proposals, Timing, Tuning};

use super::{LogStore, READ_BYTES_MAX};

/// A directory that is removed at the end.
struct TempDirectory(PathBuf);

impl Drop for TempDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn open(recent_bytes: usize) -> (TempDirectory, LogStore) {
    open_with_segments(recent_bytes, 32 << 10)
}

fn open_with_segments(recent_bytes: usize, segment_bytes: u64) -> (TempDirectory, LogStore) {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    let name = format!("tollkeeper-log-store-{}-{number}", std::process::id());
    let directory = TempDirectory(std::env::temp_dir().join(name));
    let storage = Directory::open(&directory.0).unwrap();
    let settings = Settings {
        segment_bytes,
        recent_bytes,
        ..Settings::new([1; 16], directory.0.display().to_string(), [2; 16], number)
    };
    let (log, _) = Log::open(storage, settings).unwrap();
    let clocks = Arc::new(crate::SystemClocks);
    let proposals = Proposals::new(1, 1, clocks, Timing::DEFAULT, Tuning::DEFAULT);
    (directory, LogStore::new(Arc::new(log), Arc::new(proposals)))
}

/// A state machine that remembers only which entry it applied last.
#[derive(Default)]
struct StateMachine {
    applied: Option<LogId>,
    membership: Membership,
    snapshot: Option<SnapshotMeta>,
}

struct Builder(SnapshotMeta);

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        Ok(Snapshot { meta: self.0.clone(), snapshot: SnapshotFile { number: 1 } })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            if let EntryPayload::Membership(members) = entry.payload {
                self.membership = Membership::new(Some(entry.log_id), members);
            }
            if let Some(responder) = responder {
                responder.send(ApplyResponse);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let meta =
            SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        self.snapshot = Some(meta.clone());
        Builder(meta)
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        _: SnapshotFile,
    ) -> Result<(), io::Error> {
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.snapshot = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshot = SnapshotFile { number: 1 };
        Ok(self.snapshot.clone().map(|meta| Snapshot { meta, snapshot }))
    }
}

/// Makes a new log for each test case, and counts them.
struct Stores {
    recent_bytes: usize,
    built: Arc<AtomicU64>,
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDirectory> for Stores {
    async fn build(
        &self,
    ) -> Result<(TempDirectory, LogStore, StateMachine), StorageError<TypeConfig>> {
        self.built.fetch_add(1, Ordering::Relaxed);
        let (directory, store) = open(self.recent_bytes);
        Ok((directory, store, StateMachine::default()))
    }
}

/// Runs the suite twice: with recent entries in memory, and with all entries in files only.
#[test]
fn openraft_accepts_the_log() {
    let run_suite = |recent_bytes| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let built = Arc::new(AtomicU64::new(0));
        let stores = Stores { recent_bytes, built: Arc::clone(&built) };
        runtime.block_on(Suite::test_all(stores)).unwrap();
        assert!(built.load(Ordering::Relaxed) >= 44, "{built:?} cases");
    };
    // The two run at the same time, because the cases mostly sleep.
    std::thread::scope(|scope| {
        for recent_bytes in [1 << 20, 0] {
            scope.spawn(move || run_suite(recent_bytes));
        }
    });
}

/// One read returns a bounded number of bytes, but at least one entry. A stream returns all
/// entries.
#[test]
fn long_reads_come_in_parts() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for (recent_bytes, entries) in [(64 << 20, 200_u64), (0, 200)] {
        let (_directory, mut store) = open(recent_bytes);
        let entry = |index: u64| {
            let leader_id = LeaderId { term: 1, node_id: 1 };
            let bytes = Bytes::from(vec![index as u8; 30_000]);
            LogEntry::new(LogId { leader_id, index }, EntryPayload::Normal(EncodedEntry(bytes)))
        };
        runtime.block_on(async {
            store.append((0..entries).map(entry), IOFlushed::noop()).await.unwrap();
            // The vote is saved after all entries, so they are on disk now.
            store.save_vote(&Vote::new(2, 1)).await.unwrap();
            let part = store.limited_get_log_entries(3, entries).await.unwrap();
            assert_eq!(part.len(), READ_BYTES_MAX / 30_000);
            assert!(part.iter().cloned().eq((3..).take(part.len()).map(entry)));
            let all: Vec<_> = store.entries_stream(5..).await.try_collect().await.unwrap();
            assert!(all.into_iter().eq((5..entries).map(entry)));

            // Regression: a node that caught up held all entries that it had not applied yet.
            let mut store = store.clone().with_deferred_data();
            assert_eq!(store.limited_get_log_entries(3, entries).await.unwrap(), part);
            let all: Vec<_> = store.entries_stream(5..).await.try_collect().await.unwrap();
            assert_eq!(store.try_get_log_entries(5..).await.unwrap(), all);
            assert_eq!(all.len() as u64, entries - 5);
            let mut ahead = std::collections::VecDeque::new();
            for (deferred, following) in all.iter().zip((0..all.len()).rev()) {
                assert_eq!(deferred.payload, EntryPayload::Normal(EncodedEntry(Bytes::new())));
                let whole = store.load_data(deferred.log_id, following, &mut ahead).await.unwrap();
                assert_eq!(whole, entry(deferred.log_id.index));
                assert!(ahead.len() < part.len());
            }
            assert!(store.load_data(entry(entries).log_id, 0, &mut ahead).await.is_err());
        });
    }
}

/// Regression: a busy log began a segment before the next measurement, and the failure ended the node.
#[test]
fn a_log_that_grows_between_two_measurements_finds_its_disk_full() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for full_from in 0..20 {
        let (_directory, mut store) = open_with_segments(0, 1 << 20);
        let free = Arc::new(AtomicU64::new(1 << 30));
        let disk = Arc::clone(&free);
        let free_bytes = Box::new(move || Some(disk.load(Ordering::Relaxed)));
        let log =
            BudgetedLog::new(Arc::clone(&store.log), LogBudget { bytes_max: None, free_bytes });

        for index in (0..30).take_while(|_| log.has_capacity_for(0)) {
            if index == full_from {
                free.store(0, Ordering::Relaxed);
            }
            let id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
            let data = EntryPayload::Normal(EncodedEntry(Bytes::from(vec![0; 40_000])));
            runtime.block_on(store.append([LogEntry::new(id, data)], IOFlushed::noop())).unwrap();
        }
        runtime.block_on(store.save_vote(&Vote::new(2, 1))).unwrap();
        assert_eq!(store.log.size(0).segments, 1, "full from entry {full_from}");
    }
}
