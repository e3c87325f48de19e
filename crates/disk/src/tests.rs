//! Tests of snapshots and the data directory. A node must never load a snapshot that is incomplete,
//! damaged or from another instance.

mod changes;
mod formats;

use std::collections::BTreeMap;

use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::{Align, Kind, Quota};
use tollkeeper_engine::session::{CompletedRequest, IssuedPermit, RequestId, Sessions};
use tollkeeper_engine::state::{State, StateContents};
use tollkeeper_engine::table::{DecisionClock, Table};
use tollkeeper_engine::test_effort::tiered;
use tollkeeper_engine::time::{Nanos, Now, SECOND, Timestamp, UtcTime};

use super::data_directory::{DataDirectory, RestoreFrom};
use super::error::DiskError;
use super::faulty::{Fault, FaultyDisk};
use super::instance::InstanceIdentity;
use super::layout::{LimitName, SectionKind, verify};
use super::snapshot::{PendingSnapshot, VerifiedSnapshot, WriteError, WrittenSnapshot};
use super::storage::Storage;

const SEED: [u8; 16] = *b"seed of 16 bytes";

const FIXTURE: &[u8] = include_bytes!("../../../tests/fixtures/snapshot-1.snap");

/// Wall time at which cluster time is zero.
const START_UTC: u64 = 1_700_000_000 * SECOND;

fn time(seconds: u64) -> Now {
    let nanos = seconds * SECOND;
    Now::new(Timestamp::from_nanos(nanos), UtcTime::from_nanos(START_UTC + nanos))
}

fn identity() -> InstanceIdentity {
    InstanceIdentity { id: [7; 16], seed: SEED, created_at: UtcTime::from_nanos(START_UTC) }
}

fn state() -> State {
    State::new(1 << 20, &Seed::new(SEED))
}

/// [`charge`] charges counters of this many kinds, numbered from 0.
const KINDS: u64 = 9;

fn charge(kind: u64, number: u64, cost: u64) -> Charge {
    let hour = Nanos::from_secs(3600);
    let opens_at = (START_UTC / SECOND) as u32;
    let (ends_at, next_ends_at) = (opens_at + 86_400, opens_at + 2 * 86_400);
    let quota = match kind {
        0 => Quota::bucket(3600, hour, 1000),
        // This rate does not fit a narrow counter.
        1 => Quota::bucket(7, Nanos::from_secs(1), 7_000_000),
        2 => Quota::fixed(1000, hour, Align::Clock),
        3 => Quota::fixed(1000, hour, Align::First),
        4 => Quota::calendar(1000, Period::Day, Boundaries { opens_at, ends_at, next_ends_at }),
        5 => Quota::sliding(1000, hour),
        6 => Quota::sliding(1 << 40, hour),
        7 => Quota::concurrent(1000, hour),
        _ => Quota::level(1 << 40),
    };
    let space = KeySpace::derive(&Seed::new(SEED), [&b"test"[..], &kind.to_le_bytes()]);
    let key = space.key([&number.to_le_bytes()[..]]);
    Charge::new(key, quota.unwrap(), cost, LimitId(kind as u16))
}

fn limits() -> Vec<LimitName> {
    let limit = |id: u16| LimitName {
        id: LimitId(id),
        kind: Kind::Bucket,
        api: "test".to_owned(),
        name: format!("limit {id}"),
        window: String::new(),
    };
    (1..KINDS as u16).map(limit).collect()
}

/// Charges `numbers` counters of each kind. Returns the permits.
fn fill(table: &Table, numbers: u64, now: Now) -> Vec<PermitId> {
    let (mut permits, mut readings) = (Vec::new(), Vec::new());
    for number in 0..numbers {
        for kind in 0..KINDS {
            let cost = if kind == 6 { 1 << 30 } else { 1 + number % 7 };
            let charges = [charge(kind, number, cost)];
            let decision =
                table.pin().check(&charges, &mut DecisionClock::new(|| now), &mut readings);
            let decision = decision.unwrap();
            assert_eq!(decision.verdict, Verdict::Allow, "kind {kind}");
            permits.extend(decision.permit.map(|permit| permit.id));
        }
    }
    permits
}

/// The remaining units of every counter.
fn remaining(table: &Table, numbers: u64, now: Now) -> Vec<u64> {
    let mut readings = Vec::new();
    let charges = (0..numbers).flat_map(|number| (0..KINDS).map(move |kind| (kind, number)));
    charges
        .map(|(kind, number)| {
            let charge = [charge(kind, number, 1)];
            table.pin().peek(&charge, &mut DecisionClock::new(|| now), &mut readings).unwrap();
            readings[0].remaining()
        })
        .collect()
}

fn capture(state: &State, now: Now) -> PendingSnapshot {
    let (state, ()) = state.capture(|| ()).unwrap();
    let (wall, limits, cluster) = (now.utc, limits(), Default::default());
    PendingSnapshot {
        state,
        now,
        wall,
        applied: Default::default(),
        policy_version: 5,
        limits,
        cluster,
    }
}

fn save(
    directory: &mut DataDirectory,
    state: &State,
    now: Now,
) -> Result<WrittenSnapshot, WriteError> {
    directory.write(capture(state, now), &mut std::thread::yield_now)
}

fn open(disk: &FaultyDisk) -> Result<DataDirectory, DiskError> {
    DataDirectory::open_storage(disk.clone(), "data".to_owned(), identity())
}

fn load(verified: &VerifiedSnapshot) -> Table {
    let (contents, _) = verified.load(&state(), |limit| Some(limit.id)).unwrap();
    contents.table
}

/// The bytes of a snapshot with `numbers` counters of each kind.
fn snapshot_of(numbers: u64) -> Vec<u8> {
    let disk = FaultyDisk::default();
    let state = state();
    fill(&state.table(), numbers, time(60));
    let mut directory = open(&disk).unwrap();
    save(&mut directory, &state, time(61)).unwrap();
    disk.read("000000000001.snap").unwrap().to_vec()
}

#[test]
fn a_restart_restores_counters_of_every_kind() {
    let disk = FaultyDisk::default();
    let before = state();
    let permits = fill(&before.table(), 50, time(60));
    let mut directory = open(&disk).unwrap();
    let written = save(&mut directory, &before, time(61)).unwrap();
    assert_eq!(written.counts.counters(), 50 * KINDS);
    let verified = open(&disk).unwrap().restore(RestoreFrom::Latest).unwrap().unwrap();
    let after = load(&verified);
    for seconds in [61, 200, 3000] {
        let now = time(seconds);
        assert_eq!(remaining(&after, 50, now), remaining(&before.table(), 50, now));
    }
    assert_eq!(after.usage().keys, before.table().usage().keys);
    assert_eq!(after.keys_of(LimitId(3)), 50);
    // A permit from before the restart can be released.
    let mut clock = DecisionClock::new(|| time(3000));
    assert_eq!(after.pin().release(permits[8], &mut clock), 2);
    assert_eq!(after.pin().release(permits[8], &mut clock), 0);
    // Other permits expire at their original time.
    assert_eq!(remaining(&after, 50, time(3661))[7], 1000);
}

#[test]
fn a_restart_keeps_the_counters_of_quarters_and_years_to_their_end() {
    // The second quota is too large for a narrow counter.
    for units in [9, 1 << 40] {
        for (period, days) in [(Period::Quarter, 92), (Period::Year, 366)] {
            let (opens_at, length) = ((START_UTC / SECOND) as u32 / 60 * 60, days * 86_400);
            let (ends_at, next_ends_at) = (opens_at + length, opens_at + 2 * length);
            let quota =
                Quota::calendar(units, period, Boundaries { opens_at, ends_at, next_ends_at });
            let charges = [Charge { quota: quota.unwrap(), ..charge(4, 0, units) }];
            let check = |table: &Table, seconds: u32| {
                let mut clock = DecisionClock::new(|| time(seconds.into()));
                table.pin().check(&charges, &mut clock, &mut Vec::new()).unwrap().verdict
            };
            let (disk, before) = (FaultyDisk::default(), state());
            assert_eq!(check(&before.table(), 1), Verdict::Allow);
            save(&mut open(&disk).unwrap(), &before, time((length - 60).into())).unwrap();
            let after = load(&open(&disk).unwrap().restore(RestoreFrom::Latest).unwrap().unwrap());
            assert_ne!(check(&after, length - 30), Verdict::Allow);
            assert_eq!(check(&after, length), Verdict::Allow);
        }
    }
}

#[test]
fn counters_of_removed_limits_count_as_inline_ones() {
    let bytes = snapshot_of(5);
    let verified = VerifiedSnapshot::verify(bytes.into()).unwrap();
    let loaded = verified.load(&state(), |limit| (limit.id.0 == 2).then_some(LimitId(9)));
    let (StateContents { table, .. }, loaded) = loaded.unwrap();
    assert_eq!((loaded.counters, loaded.orphaned), (45, 35));
    assert_eq!(table.keys_of(LimitId(9)), 5);
    assert_eq!(table.keys_of(LimitId::INLINE), 45 - 5 + 5);
    // A request with their keys finds their debt.
    assert_eq!(remaining(&table, 5, time(61))[8], (1 << 40) - 1);
}

#[test]
fn a_restart_restores_sessions() {
    let disk = FaultyDisk::default();
    let sessions = Sessions::new(&Seed::new(SEED));
    let session = sessions.open(7, time(1).time);
    let id = |sequence| RequestId::Numbered { session, sequence };
    let permit = IssuedPermit { id: PermitId([7; 16]), expires_at: time(9).time, references: 2 };
    for (sequence, permit) in [(70, None), (69, Some(permit))] {
        assert_eq!(sessions.lock(id(sequence)).find(time(2).time), Ok(None));
        sessions.lock(id(sequence)).mark_completed(permit);
    }
    let mut directory = open(&disk).unwrap();
    let mut snapshot = capture(&state(), time(3));
    (snapshot.state.saved.sessions_opened, snapshot.state.saved.sessions) =
        sessions.lock_all().snapshot();
    directory.write(snapshot, &mut std::thread::yield_now).unwrap();
    let verified = open(&disk).unwrap().restore(RestoreFrom::Latest).unwrap().unwrap();
    let restored = Sessions::new(&Seed::new(SEED));
    let saved = verified.load(&state(), |_| None).unwrap().0.saved;
    restored.lock_all().restore(saved.sessions_opened, saved.sessions);
    let known = [
        (70, Some(CompletedRequest::default())),
        (69, Some(CompletedRequest { permit: Some(permit), ..CompletedRequest::default() })),
        (71, None),
    ];
    for (sequence, completed) in known {
        assert_eq!(restored.lock(id(sequence)).find(time(4).time), Ok(completed));
    }
    assert_ne!(restored.open(7, time(5).time), session);
}

/// Flips every bit of a snapshot of more than 64 KiB, and cuts it to every length.
#[test]
fn every_flipped_bit_and_every_truncation_is_found() {
    let mut bytes = snapshot_of(100);
    assert!(bytes.len() >= 64 << 10, "{}", bytes.len());
    let outline = verify(&bytes).unwrap();
    for kind in [
        SectionKind::Limits,
        SectionKind::Windows,
        SectionKind::Narrow,
        SectionKind::Cells,
        SectionKind::Rings,
        SectionKind::PermitEntries,
    ] {
        assert!(outline.sections.iter().any(|section| section.kind == kind), "{kind:?}");
    }
    for bit in (0..bytes.len() * 8).step_by(tiered(7, 1, 1)) {
        bytes[bit / 8] ^= 1 << (bit % 8);
        let damage = verify(&bytes).expect_err("a flipped bit");
        // The reported offset is at the flipped bit or before it.
        assert!(damage.offset as usize <= bit / 8, "{damage} of bit {bit}");
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
    for length in 0..bytes.len() {
        assert!(verify(&bytes[..length]).is_err(), "{length} bytes");
    }
    bytes.push(0);
    assert!(verify(&bytes).is_err(), "one byte more");
}

#[test]
fn an_error_about_damage_says_where_it_is_and_what_to_do() {
    let disk = FaultyDisk::default();
    let state = state();
    let mut directory = open(&disk).unwrap();
    fill(&state.table(), 5, time(60));
    save(&mut directory, &state, time(61)).unwrap();
    let before = remaining(&state.table(), 5, time(63));
    fill(&state.table(), 5, time(62));
    save(&mut directory, &state, time(63)).unwrap();
    drop(directory);
    disk.flip_bit("000000000002.snap", 8 * 600);
    let error = open(&disk).unwrap().restore(RestoreFrom::Latest).err().unwrap().to_string();
    for part in ["data/000000000002.snap", "section", "offset", "--restore previous", "0001.snap"] {
        assert!(error.contains(part), "{error}");
    }
    let mut directory = open(&disk).unwrap();
    let verified = directory.restore(RestoreFrom::Previous).unwrap().unwrap();
    assert_eq!(remaining(&load(&verified), 5, time(63)), before);
    // The next start ignores the damaged snapshot, and does not use its number again.
    assert_eq!(open(&disk).unwrap().next_number(), 3);
    assert!(open(&disk).unwrap().restore(RestoreFrom::Latest).unwrap().is_some());
    let error = open(&disk).unwrap().restore(RestoreFrom::Previous).err().unwrap().to_string();
    assert!(error.contains("no snapshot before"), "{error}");
}

#[test]
fn files_of_others_are_refused() {
    let disk = FaultyDisk::default();
    drop(disk.create("mine.txt").unwrap());
    let error = open(&disk).err().unwrap().to_string();
    assert!(error.contains("mine.txt") && error.contains("empty directory"), "{error}");
    let disk = FaultyDisk::default();
    let mut directory = open(&disk).unwrap();
    save(&mut directory, &state(), time(1)).unwrap();
    disk.remove("instance").unwrap();
    let error = open(&disk).err().unwrap().to_string();
    assert!(error.contains("000000000001.snap"), "{error}");
    // Another instance's snapshot.
    let other = FaultyDisk::default();
    let identity = InstanceIdentity { id: [8; 16], ..identity() };
    drop(DataDirectory::open_storage(other.clone(), "other".to_owned(), identity).unwrap());
    let mut file = other.create("000000000001.snap").unwrap();
    std::io::Write::write_all(&mut file, &disk.read("000000000001.snap").unwrap()).unwrap();
    let error = open(&other).unwrap().restore(RestoreFrom::Latest).err().unwrap().to_string();
    assert!(error.contains("belongs to instance 07070707"), "{error}");
    other.flip_bit("instance", 200);
    let error = open(&other).err().unwrap().to_string();
    assert!(error.contains("checksum"), "{error}");
}

/// Regression: the file of an earlier version was called damaged, and its owner was told to restore
/// it from a copy.
#[test]
fn files_of_other_versions_are_not_called_damaged() {
    let disk = FaultyDisk::default();
    drop(open(&disk).unwrap());
    // This turns version 9 into 2.
    for bit in [0, 1, 3] {
        disk.flip_bit("instance", 8 * 8 + bit);
    }
    let error = open(&disk).err().unwrap().to_string();
    assert!(error.contains("has format version 2") && !error.contains("damaged"), "{error}");
    // A backup has left its directory, so it has the version of its keys too.
    let mut bytes = snapshot_of(1);
    bytes[120] += 1;
    let checksum = crc32c::crc32c(&bytes[..124]).to_le_bytes();
    bytes[124..128].copy_from_slice(&checksum);
    let error = verify(&bytes).unwrap_err().to_string();
    assert!(error.contains("key derivation version is 4"), "{error}");
}

/// Writes three snapshots, and returns how many of the writes succeeded. In snapshot `i`, each
/// counter of kind [`Kind::Level`] has `i` units.
fn write_three(disk: &FaultyDisk) -> u64 {
    let state = state();
    let Ok(mut directory) = open(disk) else { return 0 };
    let mut written = 0;
    for _ in 1..=3 {
        for number in 0..LEVELS {
            let level = charge(8, number, 1);
            let mut clock = DecisionClock::new(|| time(1));
            assert!(state.table().pin().check_one(&level, &mut clock).unwrap().fits);
        }
        if save(&mut directory, &state, time(2)).is_err() {
            break;
        }
        written += 1;
    }
    written
}

const LEVELS: u64 = 200;

/// Restores the last snapshot, if there is one, and returns how many units each level has.
fn restored_units(disk: &FaultyDisk) -> Option<u64> {
    let mut directory = open(disk).unwrap_or_else(|error| panic!("{error}"));
    let restored = directory.restore(RestoreFrom::Latest).unwrap_or_else(|error| panic!("{error}"));
    let table = load(&restored?);
    let left = remaining(&table, LEVELS, time(2));
    let levels = left.chunks(KINDS as usize).map(|kinds| (1 << 40) - kinds[8]);
    let counts: BTreeMap<u64, usize> = levels.fold(BTreeMap::new(), |mut counts, units| {
        *counts.entry(units).or_default() += 1;
        counts
    });
    assert_eq!(counts.len(), 1, "parts of two snapshots: {counts:?}");
    counts.into_keys().next()
}

/// Lets each disk operation fail or lose power, and then tries several outcomes for the unsynced
/// data. A node that starts must find a complete snapshot: the last one that was reported as
/// written, or the next.
#[test]
fn a_crash_at_any_operation_leaves_the_old_snapshot_or_the_new() {
    const SEEDS: u64 = 12;
    let whole = FaultyDisk::default();
    assert_eq!(write_three(&whole), 3);
    let operations = whole.operations();
    assert!(operations > 30, "{operations}");
    let (mut cases, mut newer) = (0, 0);
    for at in 0..operations {
        for fault in [Fault::Crash { at }, Fault::Fail { at }] {
            let disk = FaultyDisk::default();
            disk.set_fault(fault);
            let written = write_three(&disk);
            for seed in 0..SEEDS {
                let found = restored_units(&disk.after_power_failure(seed)).unwrap_or_default();
                assert!(found == written || found == written + 1, "{found}, {written}: {fault:?}");
                cases += 1;
                newer += u64::from(found > written);
            }
        }
    }
    // The next snapshot must survive sometimes, not always. Otherwise the test proves nothing.
    assert!(newer > 0 && newer < cases, "{newer} of {cases}");
}

fn snapshot_files(disk: &FaultyDisk) -> Vec<String> {
    disk.list().unwrap().into_iter().filter(|name| name.starts_with('0')).collect()
}

/// Regression: if the sync after the rename failed, the file stayed and was never deleted.
#[test]
fn a_failed_snapshot_leaves_no_file() {
    for offset in 0.. {
        let disk = FaultyDisk::default();
        let mut directory = open(&disk).unwrap();
        disk.set_fault(Fault::Fail { at: disk.operations() + offset });
        if save(&mut directory, &state(), time(1)).is_ok() {
            assert!(offset > 3 && !disk.take_fault_fired(), "{offset}");
            break;
        }
        assert_eq!(snapshot_files(&disk), [""; 0], "{offset}");
    }
}

/// Regression: the copy was committed without being read back, and stayed if the import failed.
#[test]
fn an_imported_snapshot_is_verified_and_leaves_no_file_on_failure() {
    let snapshot = VerifiedSnapshot::verify(snapshot_of(2).into()).unwrap();
    let import = |instance, fault_offset: usize| {
        let disk = FaultyDisk::default();
        let mut directory = open(&disk).unwrap();
        let mut header = snapshot.outline().header;
        header.instance = instance;
        disk.set_fault(Fault::Fail { at: disk.operations() + fault_offset });
        let is_imported = directory.import_snapshot(&snapshot, &header).is_ok();
        assert_eq!(snapshot_files(&disk).len(), usize::from(is_imported), "{fault_offset}");
        is_imported
    };

    let operations = (0..1000).find(|offset| import(identity().id, *offset)).unwrap();
    assert!(operations > 3, "{operations}");
    assert!(!import([0xEE; 16], operations));
}

#[test]
fn a_full_disk_keeps_the_old_snapshot_and_short_writes_are_completed() {
    let whole = FaultyDisk::default();
    whole.enable_short_writes();
    assert_eq!(write_three(&whole), 3);
    assert_eq!(restored_units(&whole.after_power_failure(1)), Some(3));
    for bytes in (0..20_000).step_by(97) {
        let disk = FaultyDisk::default();
        disk.set_fault(Fault::Full { bytes });
        let written = write_three(&disk);
        assert!(written < 3);
        disk.set_fault(Fault::None);
        assert_eq!(restored_units(&disk).unwrap_or_default(), written, "{bytes} bytes");
    }
}

/// `cargo test --lib -- --ignored writes_the_fixture` wrote the fixture when the format was
/// new. Never write it again.
#[test]
fn a_snapshot_of_version_1_can_always_be_read() {
    let verified = VerifiedSnapshot::verify(FIXTURE.to_vec().into()).unwrap();
    let header = verified.outline().header;
    assert_eq!((header.number, header.time), (1, time(61).time));
    let limits = verified.limits().unwrap();
    assert_eq!((limits.len(), &*limits[0].name), (KINDS as usize - 1, "limit 1"));
    let restored = load(&verified);
    let expected = state().empty_contents().table;
    let permits = fill(&expected, 10, time(60));
    for seconds in [61, 100, 3000] {
        let now = time(seconds);
        assert_eq!(remaining(&restored, 10, now), remaining(&expected, 10, now));
    }
    for permit in permits {
        assert!(restored.pin().release(permit, &mut DecisionClock::new(|| time(61))) > 0);
    }
}

#[test]
#[ignore = "writes the fixture of the test above"]
fn writes_the_fixture() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/snapshot-1.snap");
    std::fs::write(path, snapshot_of(10)).unwrap();
}
