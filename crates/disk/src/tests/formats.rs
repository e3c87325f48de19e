//! Tests that a directory of an earlier format is raised before anything is stored in it.

use tollkeeper_policy::{OperatorChange, OperatorRecords};

use crate::{ChangeMeta, ChangeRecord, Format, LazyChunks, RestoreFrom, Storage};

use super::{Fault, FaultyDisk, open, save, state, time};

fn version(disk: &FaultyDisk) -> Option<u8> {
    disk.read("instance").ok().map(|bytes| bytes[8])
}

/// Returns a disk with an empty directory of format 3.
fn disk_of_format_3() -> FaultyDisk {
    let disk = FaultyDisk::default();
    let mut bytes = super::identity().encode();
    bytes[8] = 3;
    let checksum = crc32c::crc32c(&bytes[..60]);
    bytes[60..].copy_from_slice(&checksum.to_le_bytes());
    crate::instance::write(&disk, &bytes).unwrap();
    disk
}

fn record(change: OperatorChange) -> ChangeRecord {
    ChangeRecord { number: 0, time: time(1).time, wall: time(1).utc, change }
}

#[test]
fn a_new_directory_has_the_latest_format_and_opening_raises_no_old_one() {
    for (disk, expected) in [(FaultyDisk::default(), 9), (disk_of_format_3(), 3)] {
        assert_eq!(open(&disk).unwrap().identity(), super::identity());
        assert_eq!(version(&disk), Some(expected));
    }
}

#[test]
fn records_have_the_latest_trailer_unless_a_format_is_given() {
    let records = || crate::encode_records(OperatorRecords::default()).with_prefix(vec![1]);
    let trailer =
        |records: LazyChunks| Format::parse_trailer(&records.with_format_trailer().to_vec());
    assert_eq!(trailer(records()), Some(9));
    assert_eq!(trailer(records().with_format(Format::Seven)), Some(7));
    assert_eq!(trailer(records().with_format(Format::Three)), None);
}

/// Lets each disk operation fail or lose power. `store` is tried twice, as the threads that write
/// do. `is_stored` says whether a start would find what it stores.
fn assert_the_version_comes_first(
    store: impl Fn(&FaultyDisk) -> bool,
    is_stored: impl Fn(&FaultyDisk) -> bool,
) {
    let whole = disk_of_format_3();
    let first = whole.operations();
    assert!(store(&whole) && is_stored(&whole));
    for at in first..whole.operations() {
        for fault in [Fault::Crash { at }, Fault::Fail { at }] {
            let disk = disk_of_format_3();
            disk.set_fault(fault);
            let was_stored = store(&disk) || store(&disk);
            assert!(was_stored || disk.has_lost_power(), "operation {at}");
            for seed in 0..8 {
                let after = disk.after_power_failure(seed);
                assert!(version(&after).is_some(), "operation {at}");
                assert_eq!(open(&after).unwrap().identity(), super::identity());
                match is_stored(&after) {
                    true => assert_eq!(version(&after), Some(9), "operation {at}"),
                    false => assert!(!was_stored, "operation {at}"),
                }
            }
        }
    }
}

#[test]
fn no_crash_leaves_a_new_snapshot_in_a_directory_of_format_3() {
    let state = state();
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
    let new = record(OperatorChange::Batch(Vec::new()));
    let is_stored = |disk: &FaultyDisk| {
        let read = open(disk).unwrap().read_changes().unwrap();
        read.is_some_and(|read| read.records().any(|found| found == new))
    };
    for is_appended in [false, true] {
        let store = |disk: &FaultyDisk| {
            let Ok(mut file) = open(disk).map(|directory| directory.change_file()) else {
                return false;
            };
            let first = (!is_appended).then(|| new.clone());
            file.rewrite(ChangeMeta::default(), first.into_iter()).is_ok()
                && file.append([&new]).is_ok()
        };
        assert_the_version_comes_first(store, is_stored);
    }
}
