//! Tests that a directory's format is raised only when its data requires it, and before that data
//! is written.

use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::state::{State, WallTimeStep};
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Now, SECOND};
use tollkeeper_policy::maxima::FORMAT_3_IDENTITIES_MAX;
use tollkeeper_policy::{Account, Identity, OperatorChange, OperatorRecords};

use crate::{ChangeMeta, ChangeRecord, Format, RestoreFrom, Storage};

use super::{Fault, FaultyDisk, START_UTC, charge, fill, load, open, remaining, save, state, time};

const SNAPSHOT: &str = "000000000001.snap";

fn version(disk: &FaultyDisk, name: &str) -> Option<u8> {
    disk.read(name).ok().map(|bytes| bytes[8])
}

/// Counters of all kinds, and one with this calendar quota.
fn state_with(units: u64, period: Period) -> State {
    let opens_at = (START_UTC / SECOND / 60 * 60) as u32;
    let at = Boundaries { opens_at, ends_at: opens_at + 86_400, next_ends_at: opens_at + 172_800 };
    let quota = Quota::calendar(units, period, at).unwrap();
    let charge = Charge::new(charge(4, 99, 1).key, quota, 1, LimitId(4));
    let state = state();
    fill(&state.table(), 2, time(1));
    assert!(
        state.table().pin().check_one(&charge, &mut DecisionClock::new(|| time(1))).unwrap().fits
    );
    state
}

fn identity(attribute: &str, number: usize) -> OperatorChange {
    let value = [&[0xFF][..], &(number as u128).to_le_bytes()].concat().into();
    let account = Account { account: "a".into(), tier: Some("pro".into()) };
    let (api, attribute) = ("shop".into(), attribute.into());
    OperatorChange::PutIdentity(Identity { api, attribute, value, account })
}

fn record(change: OperatorChange) -> ChangeRecord {
    ChangeRecord { number: 0, time: time(1).time, wall: time(1).utc, change }
}

#[test]
fn only_counters_of_a_year_raise_the_version() {
    // The larger quota makes the counter wide.
    for units in [9, 1 << 40] {
        for (period, versions) in [(Period::Quarter, [3, 1]), (Period::Year, [4, 1])] {
            let (disk, before) = (FaultyDisk::default(), state_with(units, period));
            save(&mut open(&disk).unwrap(), &before, time(2)).unwrap();
            assert_eq!(["instance", SNAPSHOT].map(|name| version(&disk, name).unwrap()), versions);
            assert_eq!(disk.read(SNAPSHOT).unwrap()[120], 3, "the keys stay the same");
            let mut directory = open(&disk).unwrap();
            assert_eq!(directory.identity(), super::identity());
            let after = load(&directory.restore(RestoreFrom::Latest).unwrap().unwrap());
            assert_eq!(remaining(&after, 2, time(2)), remaining(&before.table(), 2, time(2)));
            // The directory's format is never downgraded.
            save(&mut directory, &state(), time(3)).unwrap();
            assert_eq!(version(&disk, "instance"), Some(versions[0]));
        }
    }
}

#[test]
fn a_step_of_wall_time_needs_format_5_and_format_4_does_not_undo_that() {
    let (disk, before) = (FaultyDisk::default(), state());
    before.observe_time(time(1));
    before.observe_time(time(2));
    save(&mut open(&disk).unwrap(), &before, time(2)).unwrap();
    assert_eq!(version(&disk, "instance"), Some(3));
    let later = Now { utc: time(9000).utc, ..time(2) };
    before.observe_time(later);
    save(&mut open(&disk).unwrap(), &before, later).unwrap();
    let mut directory = open(&disk).unwrap();
    let verified = directory.restore(RestoreFrom::Latest).unwrap().unwrap();
    let (after, _) = verified.load(&state(), |limit| Some(limit.id)).unwrap();
    assert_eq!(
        after.saved.wall_time_steps.all(),
        [WallTimeStep { at: later.time, size: later.utc - time(2).utc }]
    );
    save(&mut directory, &state_with(9, Period::Year), later).unwrap();
    assert_eq!(version(&disk, "instance"), Some(5));
}

#[test]
fn only_a_policy_in_a_language_after_those_of_format_6_raises_the_version() {
    for (language, expected) in [(1, 3), (7, 3), (8, 7)] {
        let disk = FaultyDisk::default();
        open(&disk).unwrap().instance_file().raise_format_for_language(language).unwrap();
        assert_eq!(version(&disk, "instance"), Some(expected));
        assert_eq!(open(&disk).is_ok(), u32::from(expected) <= Format::LATEST.number());

        let records = crate::encode_records(OperatorRecords::default());
        let (records, format) = records
            .with_min_format(Format::for_language(language))
            .with_format_trailer(Format::Three);
        assert_eq!(format.number(), u32::from(expected));
        assert_eq!(Format::parse_trailer(&records.to_vec()).unwrap_or(3), format.number());
    }
}

#[test]
fn one_identity_more_than_format_3_keeps_needs_format_4() {
    let mut records = OperatorRecords::default();
    (0..FORMAT_3_IDENTITIES_MAX).for_each(|number| records.replay(identity("key", number)));
    assert_eq!(Format::for_records(&records), Format::Three);
    records.replay(identity("key", FORMAT_3_IDENTITIES_MAX));
    assert_eq!(Format::for_records(&records), Format::Four);
}

/// Lets each disk operation fail or lose power. `store` is tried twice, as the threads that write
/// do. `is_stored` says whether a start would find what it stores.
fn assert_the_version_comes_first(
    store: impl Fn(&FaultyDisk) -> bool,
    is_stored: impl Fn(&FaultyDisk) -> bool,
) {
    let new_disk = || {
        let disk = FaultyDisk::default();
        drop(open(&disk).unwrap());
        disk
    };
    let whole = new_disk();
    let first = whole.operations();
    assert!(store(&whole) && is_stored(&whole));
    for at in first..whole.operations() {
        for fault in [Fault::Crash { at }, Fault::Fail { at }] {
            let disk = new_disk();
            disk.set_fault(fault);
            let was_stored = store(&disk) || store(&disk);
            assert!(was_stored || disk.has_lost_power(), "operation {at}");
            for seed in 0..8 {
                let after = disk.after_power_failure(seed);
                assert!(version(&after, "instance").is_some(), "operation {at}");
                assert_eq!(open(&after).unwrap().identity(), super::identity());
                match is_stored(&after) {
                    true => assert_eq!(version(&after, "instance"), Some(4), "operation {at}"),
                    false => assert!(!was_stored, "operation {at}"),
                }
            }
        }
    }
}

#[test]
fn no_crash_leaves_a_new_snapshot_in_a_directory_of_format_3() {
    let state = state_with(9, Period::Year);
    assert_the_version_comes_first(
        |disk| open(disk).is_ok_and(|mut directory| save(&mut directory, &state, time(2)).is_ok()),
        |disk| {
            let restored = open(disk).unwrap().restore(RestoreFrom::Latest).unwrap();
            restored.is_some()
        },
    );
}

#[test]
fn no_crash_leaves_a_new_change_in_a_directory_of_format_3() {
    let (old, new) = (record(identity("key", 1)), record(OperatorChange::Batch(Vec::new())));
    let is_stored = |disk: &FaultyDisk| {
        let read = open(disk).unwrap().read_changes().unwrap();
        read.is_some_and(|read| read.records().any(|found| found == new))
    };
    for is_appended in [false, true] {
        let store = |disk: &FaultyDisk| {
            let Ok(mut file) = open(disk).map(|directory| directory.change_file()) else {
                return false;
            };
            let first = if is_appended { &old } else { &new };
            file.rewrite(ChangeMeta::default(), [first.clone()].into_iter()).is_ok()
                && file.append([&new]).is_ok()
        };
        assert_the_version_comes_first(store, is_stored);
    }
}
