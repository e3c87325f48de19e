//! Tests of the log against an in-memory model, with crashes, I/O errors and corruption.
//!
//! The log must never lose an acknowledged record, revert to an earlier vote, or alter an entry,
//! and must distinguish a torn tail from data loss.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use tollkeeper_engine::test_effort::tiered;

use crate::faulty::{Fault, FaultyDisk};
use crate::storage::Storage;
use crate::{Directory, DiskError};

use super::layout::{RecordLocation, SEGMENT_HEADER_BYTES, SegmentHeader, segment_name};
use super::read_only::ReadOnlyLog;
use super::record::Record;
use super::replay::replay;
use super::state::LogState;
use super::{
    Durability, Entry, Log, Position, RecoveryReport, SEGMENT_BYTES_MIN, Settings, TailStatus,
    TornTail, Vote, WriteCallback, Writer, open_without_thread,
};

const ID: [u8; 16] = *b"a log of a node.";
const BOOT: [u8; 16] = [1; 16];

const FIXTURE: &[u8] = include_bytes!("../../../../tests/fixtures/log-1.log");
const FIXTURE_MANIFEST: &[u8] = include_bytes!("../../../../tests/fixtures/log-1.mark");

pub(super) fn settings(salt: u64) -> Settings {
    Settings {
        segment_bytes: SEGMENT_BYTES_MIN,
        recent_bytes: 1500,
        ..Settings::new(ID, "log".to_owned(), BOOT, salt)
    }
}

/// A step of a test.
#[derive(Clone, Debug)]
pub(super) enum Op {
    /// Adds this many entries of about this many bytes.
    Append(usize, usize),
    Vote,
    /// Drops this many of the last entries.
    Truncate(u64),
    /// Purges this many of the first entries.
    Purge(u64),
    /// Purges up to an index this far after the end, as a snapshot from another node does.
    PurgeBeyond(u64),
    /// Records all entries as committed.
    Commit,
    /// Writes the next batch.
    Write,
}

/// What the log should contain: a model that is simple enough to be right.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Model {
    pub(super) vote: Option<Vote>,
    pub(super) entries: BTreeMap<u64, Entry>,
    pub(super) purged: Option<Position>,
    pub(super) committed: Option<Position>,
    pub(super) term: u64,
}

impl Model {
    pub(super) fn last(&self) -> Option<Position> {
        self.entries.values().last().map(|entry| entry.position).or(self.purged)
    }

    fn next(&self) -> u64 {
        self.last().map_or(0, |last| last.index + 1)
    }

    fn entry(&self, bytes: usize) -> Entry {
        let position = Position { term: self.term, node: self.term % 3, index: self.next() };
        let byte = (position.index * 7 + self.term * 31) as u8;
        let payload = Bytes::from(vec![byte; bytes + (position.index % 11) as usize]);
        Entry { position, kind: byte, payload }
    }
}

/// Compares what readers see of a log with the model.
fn compare(log: &Log, model: &Model) -> Result<(), String> {
    let found = (log.vote(), log.purged(), log.committed(), log.first_index(), log.last());
    let first = model.entries.keys().next().copied();
    let expected = (model.vote, model.purged, model.committed, first, model.last());
    if found != expected {
        return Err(format!("found {found:?}, expected {expected:?}"));
    }
    let entries = log.read(0..u64::MAX, usize::MAX).map_err(|error| error.to_string())?;
    if !entries.iter().eq(model.entries.values()) {
        return Err(format!("{} entries, expected {}", entries.len(), model.entries.len()));
    }
    Ok(())
}

/// An open log, with the model after each record.
pub(super) struct Harness {
    pub(super) log: Log,
    writer: Writer,
    pub(super) states: Vec<Model>,
    /// Index of the last acknowledged state.
    acknowledged: Arc<AtomicUsize>,
    /// Number of callers that got an error.
    failures: Arc<AtomicUsize>,
}

impl Harness {
    pub(super) fn open(
        disk: &FaultyDisk,
        settings: Settings,
        state: Model,
    ) -> Result<Self, DiskError> {
        let (log, writer, _) = open_without_thread(disk.clone(), settings)?;
        let (acknowledged, failures) = (Arc::default(), Arc::default());
        Ok(Self { log, writer, states: vec![state], acknowledged, failures })
    }

    /// A callback that acknowledges all states up to this one.
    fn callback(&self, state: usize) -> WriteCallback {
        let (acknowledged, failures) = (Arc::clone(&self.acknowledged), Arc::clone(&self.failures));
        Box::new(move |outcome| {
            if outcome.is_err() {
                failures.fetch_add(1, Ordering::Relaxed);
                return;
            }
            assert_eq!(failures.load(Ordering::Relaxed), 0, "a success after an error");
            acknowledged.fetch_max(state, Ordering::Relaxed);
        })
    }

    /// The model after the last step.
    pub(super) fn current(&self) -> &Model {
        self.states.last().unwrap()
    }

    pub(super) fn apply(&mut self, op: &Op) {
        let mut state = self.current().clone();
        match *op {
            Op::Append(count, bytes) => {
                let mut entries = Vec::new();
                for _ in 0..count {
                    let entry = state.entry(bytes);
                    state.entries.insert(entry.position.index, entry.clone());
                    entries.push(entry);
                    self.states.push(state.clone());
                }
                let callback = self.callback(self.states.len() - 1);
                self.log.append(entries, callback);
            }
            Op::Vote => {
                state.term += 1;
                let vote =
                    Vote { term: state.term, node: 2, is_committed: state.term.is_multiple_of(2) };
                state.vote = Some(vote);
                self.states.push(state);
                let callback = self.callback(self.states.len() - 1);
                self.log.save_vote(vote, callback);
            }
            Op::Truncate(count) => {
                for _ in 0..count {
                    state.entries.pop_last();
                }
                state.term += 1;
                self.log.truncate_after(state.last().map(|last| last.index)).unwrap();
                self.states.push(state);
            }
            Op::Purge(count) => {
                for _ in 0..count {
                    let first = state.entries.pop_first();
                    state.purged = first.map(|(_, entry)| entry.position).or(state.purged);
                }
                if let Some(purged) = state.purged {
                    self.log.purge_to(purged);
                    self.states.push(state);
                }
            }
            Op::PurgeBeyond(ahead) => {
                let index = state.next() + ahead;
                let purged = Position { term: state.term, node: 1, index };
                state.entries.clear();
                state.purged = Some(purged);
                self.log.purge_to(purged);
                self.states.push(state);
            }
            Op::Commit => {
                if let Some(last) = state.last() {
                    state.committed = Some(last);
                    self.log.save_committed(last);
                    self.states.push(state);
                }
            }
            Op::Write => self.writer.write_batch(),
        }
    }

    /// The states in which a start may find the log after a power failure: the last acknowledged
    /// one and all later ones.
    fn allowed(&self) -> &[Model] {
        &self.states[self.acknowledged.load(Ordering::Relaxed)..]
    }
}

/// Steps of every kind, over several segments.
fn script() -> Vec<Op> {
    use Op::*;
    vec![
        Vote,
        Write,
        Append(3, 300),
        Write,
        Commit,
        Append(1, 700),
        Append(2, 0),
        Write,
        Truncate(2),
        Append(2, 500),
        Vote,
        Write,
        Commit,
        Write,
        Append(5, 600),
        Write,
        Purge(6),
        Append(1, 90),
        Write,
        Append(4, 900),
        Truncate(3),
        Write,
        Append(3, 400),
        Write,
        Vote,
        Purge(5),
        Write,
        Append(2, 1000),
        Append(2, 1000),
        Write,
        PurgeBeyond(4),
        Write,
        Append(2, 200),
        Write,
    ]
}

fn run_script(disk: &FaultyDisk, ops: &[Op]) -> Option<Harness> {
    let mut harness = Harness::open(disk, settings(1), Model::default()).ok()?;
    ops.iter().for_each(|op| harness.apply(op));
    Some(harness)
}

/// Opens a log and returns its state, which must be one of the allowed ones.
fn open_and_match(disk: &FaultyDisk, salt: u64, allowed: &[Model]) -> Model {
    let (log, _, _) =
        open_without_thread(disk.clone(), settings(salt)).unwrap_or_else(|error| panic!("{error}"));
    let state = allowed.iter().find(|state| compare(&log, state).is_ok());
    state.cloned().unwrap_or_else(|| {
        let problems: Vec<_> = allowed.iter().map(|state| compare(&log, state)).collect();
        panic!("the log has none of the allowed states: {problems:#?}")
    })
}

#[test]
fn the_script_fills_and_purges_several_segments() {
    let disk = FaultyDisk::default();
    let harness = run_script(&disk, &script()).unwrap();
    compare(&harness.log, harness.current()).unwrap();
    assert_eq!(harness.allowed().len(), 1);
    let segments: Vec<_> =
        disk.list().unwrap().into_iter().filter(|name| name.ends_with(".log")).collect();
    // The first segments are purged and removed.
    assert!(
        !segments.contains(&segment_name(1)) && !segments.contains(&segment_name(2)),
        "{segments:?}"
    );
    drop(harness);
    let again = run_script(&disk, &[]).unwrap();
    let last = disk.list().unwrap().into_iter().rfind(|name| name.ends_with(".log")).unwrap();
    assert!(last > segment_name(4), "{last}");
    drop(again);
}

/// Lets each disk operation fail or lose power, and then tries several outcomes for the unsynced
/// data. The log must have an allowed state each time. A second power failure, while the log is
/// opened or later, must not lose more.
#[test]
fn a_crash_at_any_operation_loses_no_acknowledged_record() {
    const SEEDS: u64 = 10;
    let whole = FaultyDisk::default();
    drop(run_script(&whole, &script()).unwrap());
    let operations = whole.operations();
    assert!(operations > 90, "{operations}");
    let (mut cases, mut newer, mut cuts) = (0, 0, 0);
    for at in 0..operations {
        for fault in [Fault::Crash { at }, Fault::Fail { at }] {
            let disk = FaultyDisk::default();
            disk.set_fault(fault);
            let harness = run_script(&disk, &script());
            let states = harness
                .as_ref()
                .map_or(vec![Model::default()], |harness| harness.allowed().to_vec());
            if let Some(harness) = &harness {
                let last = harness.failures.load(Ordering::Relaxed);
                assert!(
                    last > 0 || states.len() == 1,
                    "a record was neither acknowledged nor refused"
                );
            }
            for seed in 0..SEEDS {
                let (_, _, recovery_report) =
                    open_without_thread(disk.after_power_failure(seed), settings(2)).unwrap();
                cuts += u64::from(recovery_report.torn_tail.is_some());
                let survivor = disk.after_power_failure(seed);
                // Power fails again while the log is opened.
                survivor.set_fault(Fault::Crash { at: (seed * 7 + at as u64) as usize % 14 });
                drop(open_without_thread(survivor.clone(), settings(2)));
                let survivor = survivor.after_power_failure(seed + 1000);
                let state = open_and_match(&survivor, 3, &states);
                cases += 1;
                newer += u64::from(state != states[0]);
                let mut harness = Harness::open(&survivor, settings(4), state.clone()).unwrap();
                harness.apply(&Op::Append(2, 100));
                harness.apply(&Op::Write);
                harness.apply(&Op::Append(2, 100));
                harness.apply(&Op::Vote);
                harness.apply(&Op::Write);
                assert_eq!(harness.allowed().len(), 1);
                open_and_match(&survivor.after_power_failure(seed + 2000), 5, harness.allowed());
            }
        }
    }
    // Otherwise the test would prove nothing: unsynced data must survive sometimes, but not always.
    assert!(newer > 0 && newer < cases && cuts > 100, "{newer} of {cases}, {cuts} cuts");
}

/// After a failed sync, the page cache has data that the disk lacks, and no later sync writes it.
/// So a start must write the data again.
#[test]
fn records_found_after_a_failed_sync_survive_a_power_failure() {
    let whole = FaultyDisk::default();
    drop(run_script(&whole, &script()).unwrap());
    for at in 0..whole.operations() {
        let disk = FaultyDisk::default();
        disk.set_fault(Fault::Fail { at });
        let harness = run_script(&disk, &script());
        let states =
            harness.as_ref().map_or(vec![Model::default()], |harness| harness.allowed().to_vec());
        let state = open_and_match(&disk, 2, &states);
        for seed in 0..6 {
            open_and_match(&disk.after_power_failure(seed), 3, std::slice::from_ref(&state));
        }
    }
}

/// After the first error the log writes nothing more. Every caller gets the error once, and so does
/// the hook.
#[test]
fn the_first_error_ends_all_writing() {
    let disk = FaultyDisk::default();
    let outcomes = Arc::new(Mutex::new(Vec::new()));
    let hook = Arc::clone(&outcomes);
    let on_failure: super::FailureCallback =
        Box::new(move |error| hook.lock().unwrap().push(("hook", error.raw_os_error())));
    let settings = Settings { on_failure: Some(on_failure), ..settings(1) };
    let mut harness = Harness::open(&disk, settings, Model::default()).unwrap();
    harness.apply(&Op::Append(1, 10));
    harness.apply(&Op::Write);
    // The write of the next batch succeeds, but its sync fails.
    disk.set_fault(Fault::Fail { at: disk.operations() + 1 });
    for _ in 0..3 {
        let outcomes = Arc::clone(&outcomes);
        let entry = harness.current().entry(10);
        harness.states.push({
            let mut state = harness.current().clone();
            state.entries.insert(entry.position.index, entry.clone());
            state
        });
        let callback = move |outcome: io::Result<()>| {
            outcomes.lock().unwrap().push(("append", outcome.unwrap_err().raw_os_error()));
        };
        harness.log.append(vec![entry], Box::new(callback));
    }
    harness.apply(&Op::Write);
    let operations = disk.operations();
    harness.apply(&Op::Vote);
    harness.apply(&Op::Write);
    harness.writer.sync();
    assert_eq!(harness.writer.close().unwrap_err().raw_os_error(), Some(5));
    harness.apply(&Op::Append(1, 10));
    assert_eq!(harness.failures.load(Ordering::Relaxed), 2);
    assert_eq!(disk.operations(), operations);
    let outcomes = outcomes.lock().unwrap().clone();
    assert_eq!(outcomes[0].0, "hook");
    assert_eq!(outcomes[1..], [("append", Some(5)); 3]);
}

/// A caller that follows how far the log is synced gets the newest position first.
#[test]
fn the_callbacks_of_a_batch_run_from_last_to_first() {
    let mut harness = Harness::open(&FaultyDisk::default(), settings(1), Model::default()).unwrap();
    let outcomes = Arc::new(Mutex::new(Vec::new()));
    for number in 0..6 {
        let outcomes = Arc::clone(&outcomes);
        let callback: WriteCallback =
            Box::new(move |outcome| outcomes.lock().unwrap().push((number, outcome.is_ok())));
        if number % 2 == 0 {
            let position = Position { term: 1, node: 1, index: number / 2 };
            harness.log.append(vec![Entry { position, kind: 0, payload: Bytes::new() }], callback);
        } else {
            harness.log.save_vote(Vote { term: number, node: 1, is_committed: false }, callback);
        }
        if number == 2 {
            harness.apply(&Op::Write);
        }
    }
    harness.apply(&Op::Write);
    harness.apply(&Op::Write);
    assert_eq!(*outcomes.lock().unwrap(), [2, 1, 0, 5, 4, 3].map(|number| (number, true)));
}

#[test]
fn a_batch_takes_one_write_and_one_sync() {
    let disk = FaultyDisk::default();
    let mut harness = Harness::open(&disk, settings(1), Model::default()).unwrap();
    harness.apply(&Op::Append(2, 10));
    harness.apply(&Op::Vote);
    harness.apply(&Op::Commit);
    harness.apply(&Op::Append(2, 10));
    let before = disk.operations();
    harness.apply(&Op::Write);
    assert_eq!(disk.operations(), before + 2);
    assert_eq!(harness.allowed().len(), 1);
    // Nobody waits for a commit record, so it needs no sync.
    harness.apply(&Op::Commit);
    harness.apply(&Op::Write);
    assert_eq!(disk.operations(), before + 3);
}

#[test]
fn an_invalid_request_is_refused_and_others_go_on() {
    let disk = FaultyDisk::default();
    let mut harness = Harness::open(&disk, settings(1), Model::default()).unwrap();
    harness.apply(&Op::Append(2, 10));
    let outcomes = Arc::new(Mutex::new(Vec::new()));
    let wrong = |index, bytes| {
        let position = Position { term: 1, node: 1, index };
        let entry = Entry { position, kind: 0, payload: Bytes::from(vec![0; bytes]) };
        let outcomes = Arc::clone(&outcomes);
        let callback = move |outcome: io::Result<()>| {
            let error = outcome.unwrap_err();
            outcomes.lock().unwrap().push((error.kind(), error.to_string()));
        };
        harness.log.append(vec![entry], Box::new(callback));
    };
    wrong(5, 0);
    wrong(1, 0);
    wrong(2, SEGMENT_BYTES_MIN as usize);
    harness.log.truncate_after(Some(7)).unwrap();
    harness.apply(&Op::Append(1, 10));
    harness.apply(&Op::Purge(2));
    let error = harness.log.truncate_after(Some(0)).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    harness.apply(&Op::Write);
    compare(&harness.log, harness.current()).unwrap();
    let outcomes = outcomes.lock().unwrap();
    assert!(outcomes.iter().all(|(kind, _)| *kind == io::ErrorKind::InvalidInput));
    assert!(outcomes[2].1.contains("the next entry must have index 2, but has 5"), "{outcomes:?}");
    assert!(
        outcomes[0].1.contains("entry 2 must have at most 3880 bytes, but has 4096"),
        "{outcomes:?}"
    );
}

/// Copies all files to another disk. `change` may alter a file or leave it out.
fn copy(disk: &FaultyDisk, change: impl Fn(&str, Vec<u8>) -> Option<Vec<u8>>) -> FaultyDisk {
    let copy = FaultyDisk::default();
    for name in disk.list().unwrap() {
        if let Some(bytes) = change(&name, disk.read(&name).unwrap().to_vec()) {
            copy.create(&name).unwrap().write_all_at(&bytes, 0).unwrap();
        }
    }
    copy
}

/// Opens the log and returns what was found, or the message of the error.
fn recover(disk: &FaultyDisk) -> Result<RecoveryReport, String> {
    open_without_thread(disk.clone(), settings(9))
        .map(|(_, _, recovery_report)| recovery_report)
        .map_err(|e| e.to_string())
}

#[test]
fn lost_data_is_refused_and_an_unfinished_end_is_cut_off() {
    let disk = FaultyDisk::default();
    let mut harness = Harness::open(&disk, settings(1), Model::default()).unwrap();
    for _ in 0..3 {
        harness.apply(&Op::Append(2, 100));
        harness.apply(&Op::Write);
    }
    let at = |record: u64| {
        let mut offset = None;
        let bytes = disk.read(&segment_name(1)).unwrap();
        let each = |location: RecordLocation, _: &Record, _: &LogState| {
            if location.record == record {
                offset = Some(location.offset);
            }
        };
        replay("log", ID, None, &[(1, bytes)], each).unwrap();
        offset.unwrap()
    };
    let end = at(7) + 56 + 112;
    assert!(recover(&copy(&disk, |_, bytes| Some(bytes))).unwrap().torn_tail.is_none());
    // Nothing proves that the last record of the last batch was ever synced.
    let flipped = |record: u64, byte: u64| {
        let offset = (at(record) + byte) as usize;
        recover(&copy(&disk, |name, mut bytes| {
            if name.ends_with(".log") {
                bytes[offset] ^= 4;
            }
            Some(bytes)
        }))
    };
    let TornTail { path, offset, detail } = flipped(7, 70).unwrap().torn_tail.unwrap();
    assert_eq!((path, offset), ("log/000000000001.log".to_owned(), at(7)));
    assert!(detail.contains("checksum is wrong"), "{detail}");
    // Byte 1 is a part of the record's length.
    assert!(flipped(7, 1).unwrap().torn_tail.unwrap().detail.contains("header"));
    // Record 5 ends the batch before. The last batch says that it was synced.
    for byte in [0, 2, 50, 54, 70] {
        let error = flipped(5, byte).unwrap_err();
        for part in [
            "log/000000000001.log is damaged at offset",
            &format!("offset {}", at(5)),
            "record 5 was synced, but is lost",
            "record 7 at offset",
            "tollkeeper cluster replace OLD NEW",
        ] {
            assert!(error.contains(part), "{error}");
        }
    }
    // If everything after a record is lost as well, nothing proves that it was synced.
    let zeroed = |from: u64| {
        recover(&copy(&disk, |name, mut bytes| {
            if name.ends_with(".log") {
                bytes[from as usize..].fill(0);
            }
            Some(bytes)
        }))
    };
    assert_eq!(zeroed(end).unwrap().records, 8 - 1);
    assert_eq!(zeroed(at(6)).unwrap().records, 5);
    // After the log was closed, the manifest proves that all records were synced.
    harness.writer.close().unwrap();
    assert!(
        zeroed(at(7))
            .unwrap_err()
            .contains("record 7 was synced, but is lost: the rest of the segment is zeros")
    );
    assert!(flipped(7, 70).unwrap_err().contains("record 7"));
    let missing = recover(&copy(&disk, |name, bytes| (name == "mark").then_some(bytes)));
    assert!(missing.unwrap_err().contains("000000000001.log is missing"));
}

#[test]
fn a_log_with_missing_damaged_or_foreign_files_is_refused() {
    let disk = FaultyDisk::default();
    let mut harness = Harness::open(&disk, settings(1), Model::default()).unwrap();
    for _ in 0..8 {
        harness.apply(&Op::Append(2, 900));
        harness.apply(&Op::Write);
    }
    let last = (1..).take_while(|number| disk.read(&segment_name(*number)).is_ok()).last().unwrap();
    assert!(last >= 4, "{last}");
    for number in 1..=last {
        let without = copy(&disk, |name, bytes| (name != segment_name(number)).then_some(bytes));
        let error = recover(&without).unwrap_err();
        assert!(error.contains(&format!("{} is missing", segment_name(number))), "{error}");
        let header = copy(&disk, |name, mut bytes| {
            if name == segment_name(number) {
                bytes[SEGMENT_HEADER_BYTES - 30] ^= 1;
            }
            Some(bytes)
        });
        let error = recover(&header).unwrap_err();
        assert!(
            error.contains(&format!("{} is damaged at offset 0", segment_name(number))),
            "{error}"
        );
    }
    let other = Settings { id: [9; 16], ..settings(2) };
    let error = open_without_thread(disk.clone(), other).err().unwrap().to_string();
    assert!(error.contains("belongs to instance"), "{error}");
    // After a power failure, a removed segment may be back although the next one is gone.
    harness.apply(&Op::Purge(13));
    harness.apply(&Op::Write);
    assert!(disk.read(&segment_name(2)).is_err());
    let left = copy(&disk, |_, bytes| Some(bytes));
    let old = harness.current().clone();
    left.create(&segment_name(1)).unwrap().write_all_at(b"anything", 0).unwrap();
    open_and_match(&left, 3, &[old]);
    assert!(left.read(&segment_name(1)).is_err());
}

/// Flips each bit of a log. Either the log is refused, or it loses only unsynced records at its
/// end. No record changes.
#[test]
fn no_flipped_bit_changes_a_record() {
    // Only the full effort flips every bit.
    let step = tiered(37, 7, 1);
    let disk = FaultyDisk::default();
    let settings = Settings { segment_bytes: 16 << 10, ..settings(1) };
    let mut harness = Harness::open(&disk, settings, Model::default()).unwrap();
    harness.apply(&Op::Vote);
    while disk.read(&segment_name(4)).is_err() {
        harness.apply(&Op::Append(3, 500));
        harness.apply(&Op::Commit);
        harness.apply(&Op::Write);
        harness.apply(&Op::Truncate(1));
    }
    for _ in 0..3 {
        harness.apply(&Op::Append(4, 300));
        harness.apply(&Op::Write);
    }
    let mut segments: Vec<(u64, Vec<u8>)> = (1..=4)
        .map(|number| (number, disk.read(&segment_name(number)).unwrap().to_vec()))
        .collect();
    let mut expected = Vec::new();
    let whole = replay("log", ID, None, &segments, |_, record, _| expected.push(record.clone()));
    let whole = whole.unwrap();
    let (mut refused, mut cut, mut same) = (0_u64, 0_u64, 0_u64);
    for at in 0..segments.len() {
        for bit in (0..segments[at].1.len() * 8).step_by(step) {
            segments[at].1[bit / 8] ^= 1 << (bit % 8);
            let mut count = 0;
            let outcome = replay("log", ID, None, &segments, |_, record, _| {
                assert!(expected[count] == *record, "segment {}, bit {bit}", at + 1);
                count += 1;
            });
            match outcome {
                Err(_) => refused += 1,
                Ok(replayed) => {
                    assert_eq!(replayed.next.record, count as u64 + 1);
                    assert!(count as u64 >= whole.last_synced, "segment {}, bit {bit}", at + 1);
                    if count == expected.len() {
                        same += 1;
                    } else {
                        assert!(replayed.torn_tail.is_some());
                        cut += 1;
                    }
                }
            }
            segments[at].1[bit / 8] ^= 1 << (bit % 8);
        }
    }
    assert!(refused > 300_000 / step as u64 && cut > 1000 / step as u64 && same > 0);
}

#[test]
fn a_log_that_acknowledges_early_reports_a_power_failure() {
    for durability in [Durability::Os, Durability::Interval(Duration::from_secs(1))] {
        let disk = FaultyDisk::default();
        let weak = |boot_id: u8| Settings {
            durability,
            boot_id: [boot_id; 16],
            ..settings(boot_id.into())
        };
        let tail = |disk: &FaultyDisk, boot_id| {
            open_without_thread(disk.clone(), weak(boot_id))
                .map(|(_, writer, recovery_report)| (writer, recovery_report.tail_status))
        };
        let mut harness = Harness::open(&disk, weak(1), Model::default()).unwrap();
        let before = disk.operations();
        harness.apply(&Op::Append(2, 50));
        harness.apply(&Op::Vote);
        harness.apply(&Op::Write);
        assert_eq!(harness.allowed().len(), 1);
        assert_eq!(disk.operations(), before + 1);
        // If only the process is killed, the page cache still has everything.
        assert_eq!(tail(&disk, 1).unwrap().1, TailStatus::Complete);
        // Another boot id means that power may have failed.
        let lost = disk.after_power_failure(1);
        let (mut writer, found) = tail(&lost, 2).unwrap();
        assert_eq!(found, TailStatus::MaybeLost);
        // The log remembers that, even if it is closed properly.
        writer.close().unwrap();
        assert_eq!(tail(&lost, 2).unwrap().1, TailStatus::MaybeLost);
        let always = Settings { boot_id: [3; 16], ..settings(3) };
        assert_eq!(
            open_without_thread(lost.clone(), always).unwrap().2.tail_status,
            TailStatus::MaybeLost
        );
        // A log that was closed properly survives a power failure.
        harness.apply(&Op::Append(2, 50));
        harness.writer.close().unwrap();
        let state = harness.current().clone();
        let disk = disk.after_power_failure(2);
        assert_eq!(tail(&disk, 2).unwrap().1, TailStatus::Complete);
        open_and_match(&disk, 77, &[state]);
    }
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        5 => (0..5_usize, 0..900_usize).prop_map(|(count, bytes)| Op::Append(count, bytes)),
        1 => Just(Op::Vote),
        1 => (1..4_u64).prop_map(Op::Truncate),
        1 => (1..6_u64).prop_map(Op::Purge),
        1 => (0..3_u64).prop_map(Op::PurgeBeyond),
        1 => Just(Op::Commit),
        4 => Just(Op::Write),
    ]
}

pub(super) fn ops() -> impl Strategy<Value = Vec<Op>> {
    proptest::collection::vec(op(), 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tiered(60, 300, 300)))]

    /// Performs random steps, with memory for few entries or for none, and reopens the log at a
    /// random step. Every read must return what the model has.
    #[test]
    fn the_log_agrees_with_the_model(
        ops in ops(),
        recent_bytes in prop_oneof![Just(0_usize), 0..5000_usize],
        opened_after in 0..60_usize,
        ranges in proptest::collection::vec((0..60_u64, 0..60_u64, 0..4000_usize), 1..8),
    ) {
        let disk = FaultyDisk::default();
        disk.enable_short_writes();
        let settings = |salt| Settings { recent_bytes, ..settings(salt) };
        let mut harness = Harness::open(&disk, settings(1), Model::default()).unwrap();
        for (number, op) in ops.iter().enumerate() {
            if let Op::Truncate(count) = op
                && *count > harness.current().entries.len() as u64
            {
                continue;
            }
            harness.apply(op);
            prop_assert_eq!(compare(&harness.log, harness.current()), Ok(()));
            let all = &harness.current().entries;
            for (from, to, bytes_max) in &ranges {
                let found = harness.log.read(*from..*to, *bytes_max).unwrap();
                let mut bytes = 0;
                let expected = all.range(*from..(*to).max(*from)).map(|(_, entry)| entry);
                let expected: Vec<_> = expected
                    .enumerate()
                    .take_while(|(place, entry)| {
                        bytes += entry.payload.len();
                        *place == 0 || bytes <= *bytes_max
                    })
                    .map(|(_, entry)| entry.clone())
                    .collect();
                prop_assert_eq!(found, expected);
            }
            if number == opened_after {
                harness.apply(&Op::Write);
                let state = harness.current().clone();
                drop(harness);
                harness = Harness::open(&disk, settings(2), state).unwrap();
            }
        }
    }
}

/// `cargo test --lib -- --ignored writes_the_log_fixture` wrote the fixture when the format was
/// new. It must never be written again.
#[test]
fn a_log_of_version_1_can_always_be_read() {
    let disk = FaultyDisk::default();
    disk.create(&segment_name(1)).unwrap().write_all_at(FIXTURE, 0).unwrap();
    disk.create("mark").unwrap().write_all_at(FIXTURE_MANIFEST, 0).unwrap();
    let (written, _) = fixture();
    open_and_match(&disk, 5, &[written]);
    let (log, _, recovery_report) = open_without_thread(disk, settings(6)).unwrap();
    // 11 records from the steps, and one for each of the two times that the log was opened.
    assert_eq!((recovery_report.records, recovery_report.tail_status), (13, TailStatus::Complete));
    assert_eq!(log.vote(), Some(Vote { term: 3, node: 2, is_committed: false }));
    assert_eq!(log.purged(), Some(Position { term: 1, node: 1, index: 1 }));
    let entries = log.read(3..4, 0).unwrap();
    assert_eq!(entries[0].position, Position { term: 2, node: 2, index: 3 });
    assert_eq!((entries[0].kind, &entries[0].payload[..]), (83, &[83; 33][..]));
}

/// A log with every kind of record.
fn fixture() -> (Model, FaultyDisk) {
    let disk = FaultyDisk::default();
    let ops = [
        Op::Vote,
        Op::Append(5, 30),
        Op::Commit,
        Op::Write,
        Op::Truncate(2),
        Op::Append(1, 30),
        Op::Vote,
        Op::Purge(2),
        Op::Write,
    ];
    let mut harness = Harness::open(&disk, settings(42), Model::default()).unwrap();
    for op in &ops {
        harness.apply(op);
    }
    harness.writer.close().unwrap();
    (harness.current().clone(), disk)
}

#[test]
#[ignore = "writes the fixture of the test above"]
fn writes_the_log_fixture() {
    let (_, disk) = fixture();
    for (name, ending) in [(&*segment_name(1), "log"), ("mark", "mark")] {
        let path = format!("{}/../../tests/fixtures/log-1.{ending}", env!("CARGO_MANIFEST_DIR"));
        std::fs::write(path, disk.read(name).unwrap()).unwrap();
    }
}

/// A directory that is removed at the end of the test.
struct TemporaryDirectory(std::path::PathBuf);

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Every caller gets one callback, and a second start reads all entries.
#[test]
fn a_thread_writes_real_files() {
    for durability in
        [Durability::Always, Durability::Interval(Duration::from_millis(1)), Durability::Os]
    {
        let name = format!("tollkeeper-log-{}-{durability:?}", std::process::id());
        let directory = TemporaryDirectory(std::env::temp_dir().join(name));
        let open = || {
            let settings = Settings { durability, ..settings(3) };
            Log::open(Directory::open(&directory.0).unwrap(), settings).unwrap()
        };
        let (log, recovery_report) = open();
        assert_eq!(
            recovery_report,
            RecoveryReport { records: 0, torn_tail: None, tail_status: TailStatus::Complete }
        );
        let mut model = Model::default();
        let (sender, receiver) = std::sync::mpsc::channel();
        for number in 0..200 {
            let entry = model.entry(100);
            model.entries.insert(entry.position.index, entry.clone());
            let sender = sender.clone();
            let callback =
                move |outcome: io::Result<()>| sender.send((number, outcome.is_ok())).unwrap();
            log.append(vec![entry], Box::new(callback));
        }
        let mut outcomes: Vec<_> = receiver.iter().take(200).collect();
        outcomes.sort_unstable();
        assert!(outcomes.iter().copied().eq((0..200).map(|number| (number, true))));
        log.purge_to(model.entries[&99].position);
        log.close().unwrap();
        let refused = sender.clone();
        log.save_vote(
            Vote { term: 9, node: 9, is_committed: false },
            Box::new(move |outcome| refused.send((999, outcome.is_ok())).unwrap()),
        );
        assert_eq!(receiver.recv(), Ok((999, false)));
        drop(log);
        let (log, recovery_report) = open();
        assert_eq!(
            (recovery_report.torn_tail, recovery_report.tail_status),
            (None, TailStatus::Complete)
        );
        let entries = log.read(0..u64::MAX, usize::MAX).unwrap();
        assert!(entries.iter().eq(model.entries.range(100..).map(|(_, entry)| entry)));
        assert!(!directory.0.join(segment_name(1)).exists());
    }
}

/// Whichever thread writes a batch, each entry is acknowledged once, and a second start reads it.
#[test]
fn a_caller_and_the_thread_write_in_turns() {
    for durability in
        [Durability::Always, Durability::Interval(Duration::from_millis(1)), Durability::Os]
    {
        let disk = FaultyDisk::default();
        let (log, _) = Log::open(disk.clone(), Settings { durability, ..settings(3) }).unwrap();
        log.enable_inline_writes();
        let (mut model, mut left) = (Model::default(), 0);
        let (sender, receiver) = std::sync::mpsc::channel();
        for number in 0..300 {
            let (entry, sender) = (model.entry(100), sender.clone());
            model.entries.insert(entry.position.index, entry.clone());
            // Stands for a quick disk and for a slow one, however busy this machine is.
            log.shared.lock().inline_until = if number % 3 == 0 { 0 } else { u64::MAX };
            log.append(vec![entry], Box::new(move |result| sender.send((number, result)).unwrap()));
            left += usize::from(log.has_inline_batch());
            log.write_inline().into_iter().for_each(|call_back| call_back());
            assert!(matches!(receiver.recv().unwrap(), (result, Ok(())) if result == number));
        }
        assert!(left > 0);
        log.close().unwrap();
        drop(log);
        let (log, _) = Log::open(disk.after_power_failure(1), settings(4)).unwrap();
        assert!(log.read(0..u64::MAX, usize::MAX).unwrap().iter().eq(model.entries.values()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn a_read_only_log_has_all_entries_and_changes_nothing(ops in ops()) {
        let disk = FaultyDisk::default();
        let mut harness = Harness::open(&disk, settings(1), Model::default()).unwrap();
        for op in &ops {
            harness.apply(op);
        }
        harness.apply(&Op::Write);
        let model = harness.current().clone();
        let before = disk.operations();
        let log = ReadOnlyLog::read(&disk, "log", ID, BOOT).unwrap();
        let found =
            (log.vote(), log.purged(), log.committed(), log.first_index(), log.last());
        let first = model.entries.keys().next().copied();
        let expected = (model.vote, model.purged, model.committed, first, model.last());
        prop_assert_eq!(found, expected);
        let mut entries = Vec::new();
        log.for_each(|entry| { entries.push(entry); Ok::<_, ()>(()) }).unwrap();
        prop_assert!(entries.iter().eq(model.entries.values()), "{} entries", entries.len());
        let ended = log.for_each(|entry| Err(entry.position.index));
        prop_assert_eq!(ended.err(), first);
        prop_assert_eq!(disk.operations(), before);
        prop_assert!(log.torn_tail().is_none() && log.tail_status() == TailStatus::Complete);
    }
}

/// Such a segment header once made the start panic.
#[test]
fn a_segment_that_is_shorter_than_its_header_is_refused() {
    let state = LogState::default();
    let header = SegmentHeader { id: ID, number: 1, first_record: 1, bytes: 159, chain: 0, state };
    let replayed = replay("log", ID, None, &[(1, header.encode().to_vec())], |_, _, _| {});
    assert!(matches!(replayed, Err(DiskError::LogDamaged { .. })));
}
