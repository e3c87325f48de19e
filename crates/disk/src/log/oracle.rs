//! A differential test of the log against the `raft-log` crate.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;

use proptest::prelude::*;
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::{Config, RaftLog, Types};

use crate::faulty::FaultyDisk;

use super::record::Position;
use super::tests::{Harness, Model, Op, ops, settings};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LogTypes;

impl Types for LogTypes {
    type LogId = (u64, u64);
    type LogPayload = Vec<u8>;
    type Vote = (u64, u64);
    type Callback = SyncSender<io::Result<()>>;
    type UserData = String;

    fn log_index(log_id: &Self::LogId) -> u64 {
        log_id.1
    }

    fn payload_size(payload: &Self::LogPayload) -> u64 {
        payload.len() as u64
    }
}

fn id(position: Position) -> (u64, u64) {
    (position.term, position.index)
}

/// Applies `op` to the reference log. `before` and `after` are the model's states around `op`.
fn apply(other: &mut RaftLog<LogTypes>, op: &Op, before: &Model, after: &Model) -> io::Result<()> {
    match op {
        Op::Append(..) => {
            let new = after
                .entries
                .values()
                .filter(|entry| before.entries.get(&entry.position.index) != Some(entry));
            let new = new.map(|entry| (id(entry.position), entry.payload.to_vec()));
            other.append(new.collect::<Vec<_>>())?;
        }
        Op::Vote => {
            let vote = after.vote.unwrap();
            other.save_vote((vote.term, vote.node))?;
        }
        Op::Truncate(_) => {
            other.truncate(after.last().map_or(0, |last| last.index + 1))?;
        }
        Op::Purge(_) | Op::PurgeBeyond(_) => {
            if let Some(purged) = after.purged {
                other.purge(id(purged))?;
            }
        }
        Op::Commit => {
            if let Some(committed) = after.committed {
                other.commit(id(committed))?;
            }
        }
        Op::Write => {
            let (sender, receiver) = std::sync::mpsc::sync_channel(1);
            other.flush(true, Some(sender))?;
            receiver.recv().unwrap()?;
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn our_log_agrees_with_raft_log(ops in ops(), opened_after in 0..60_usize) {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let name = format!(
            "tollkeeper-oracle-{}-{}",
            std::process::id(),
            RUNS.fetch_add(1, Ordering::Relaxed)
        );
        let directory = std::env::temp_dir().join(name);
        std::fs::create_dir(&directory).unwrap();
        let mut config = Config::new(directory.display());
        config.wal.chunk_max_records = Some(20);
        let config = Arc::new(config);
        let mut other = RaftLog::<LogTypes>::open(Arc::clone(&config)).unwrap();
        let disk = FaultyDisk::default();
        let mut harness = Harness::open(&disk, settings(1), Model::default()).unwrap();
        for (number, op) in ops.iter().enumerate() {
            let before = harness.current().clone();
            if let Op::Truncate(count) = op {
                // `raft-log` refuses to truncate committed entries.
                let kept = before.last().map_or(0, |last| last.index + 1).checked_sub(*count);
                let committed = before.committed.map_or(0, |committed| committed.index + 1);
                if *count > before.entries.len() as u64 || kept.is_none_or(|kept| kept < committed) {
                    continue;
                }
            }
            harness.apply(op);
            let after = harness.current().clone();
            apply(&mut other, op, &before, &after).unwrap();
            if number == opened_after {
                harness.apply(&Op::Write);
                apply(&mut other, &Op::Write, &after, &after).unwrap();
                drop((harness, other));
                harness = Harness::open(&disk, settings(2), after).unwrap();
                other = RaftLog::open(Arc::clone(&config)).unwrap();
            }
            let state = other.log_state();
            prop_assert_eq!(harness.log.last().map(id), state.last().copied());
            prop_assert_eq!(harness.log.purged().map(id), state.purged().copied());
            prop_assert_eq!(harness.log.committed().map(id), state.committed().copied());
            prop_assert_eq!(
                harness.log.vote().map(|vote| (vote.term, vote.node)),
                state.vote().copied()
            );
            let ours = harness.log.read(0..u64::MAX, usize::MAX).unwrap();
            let ours: BTreeMap<_, _> =
                ours.into_iter().map(|entry| (id(entry.position), entry.payload.to_vec())).collect();
            let theirs: Result<BTreeMap<_, _>, _> = other.read(0, u64::MAX).collect();
            prop_assert_eq!(ours, theirs.unwrap());
        }
        drop(other);
        std::fs::remove_dir_all(directory).unwrap();
    }
}
