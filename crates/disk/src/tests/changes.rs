//! Tests of the change file and its codec. The file must never lose an acknowledged change, return
//! a change twice, or mistake corruption for a torn tail.

use std::sync::Arc;

use proptest::prelude::*;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::{Boundaries, Period, UNLIMITED};
use tollkeeper_engine::quota::{Align, Quota, UNITS_MAX, WINDOW_MAX, WINDOW_MIN};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::{Nanos, Timestamp, UtcTime};
use tollkeeper_policy::maxima::LAYERS_MAX;
use tollkeeper_policy::{
    Account, Identity, Mode, OperatorChange, OverrideRecord, Permissions, Principal, SetCounter,
    SetCounters,
};

use crate::change_codec::{put_change, read_change};
use crate::change_file::{ChangeFile, ChangeMeta, ChangeRecord, VerifiedChanges};
use crate::error::DiskError;
use crate::faulty::{Fault, FaultyDisk};
use crate::instance::InstanceFile;
use crate::layout::verify;
use crate::snapshot::VerifiedSnapshot;
use crate::storage::Storage;

use super::{START_UTC, identity, open, snapshot_of, time};

const FIXTURE: &[u8] = include_bytes!("../../../../tests/fixtures/changes-1");

const NAME: &str = "changes";

fn text() -> impl Strategy<Value = String> {
    proptest::collection::vec(any::<char>(), 0..6).prop_map(String::from_iter)
}

fn key() -> impl Strategy<Value = Option<Vec<(String, String)>>> {
    proptest::option::of(proptest::collection::vec((text(), text()), 0..4))
}

fn quota() -> impl Strategy<Value = Quota> {
    let units = prop_oneof![1..=9_u64, 1..=UNITS_MAX];
    let window = prop_oneof![
        WINDOW_MIN.get()..=WINDOW_MAX.get(),
        (1..=1000_u64).prop_map(|seconds| seconds * 1_000_000_000),
        Just(WINDOW_MIN.get()),
    ];
    (0..6, units, window.prop_map(Nanos::new), 1..=UNITS_MAX, any::<bool>()).prop_map(
        |(kind, units, window, burst, flag)| {
            let units_or_none = if flag { UNLIMITED } else { units };
            let align = if flag { Align::Clock } else { Align::First };
            let (opens_at, ends_at, next_ends_at) = (1_000, 2_000, 3_000 + (units % 1000) as u32);
            let at = Boundaries { opens_at, ends_at, next_ends_at };
            let result = match kind {
                0 => Quota::bucket(units, window, burst),
                1 => Quota::lockout(units, window, if flag { window } else { Nanos::ZERO }),
                2 => Quota::fixed(units_or_none, window, align),
                3 => Quota::calendar(units_or_none, Period::Week, at),
                4 => Quota::concurrent(units, window),
                _ => Quota::level(units_or_none),
            };
            result.unwrap()
        },
    )
}

fn set_counters() -> impl Strategy<Value = SetCounters> {
    let counter = (any::<[u64; 2]>(), quota(), text(), text(), text()).prop_map(
        |(words, quota, api, limit, window)| SetCounter {
            key: Key::from_words(words),
            quota,
            api: api.into(),
            limit: limit.into(),
            window: window.into(),
        },
    );
    let id = proptest::option::of((any::<u64>(), 1..u64::MAX));
    (0..100_u64, 0..=UNITS_MAX, id, proptest::collection::vec(counter, 1..4)).prop_map(
        |(seconds, used, id, counters)| {
            let id = id.map(|(session, sequence)| RequestId::Numbered { session, sequence });
            SetCounters { now: time(seconds), used, id, counters }
        },
    )
}

fn principal() -> impl Strategy<Value = Principal> {
    let apis = proptest::collection::vec(text().prop_map(String::into_boxed_str), 0..4);
    (text(), proptest::option::of(any::<[u8; 32]>()), 0..0x80_u8, apis).prop_map(
        |(name, token, permissions, apis)| {
            let (name, permissions) = (name.into(), Permissions::from_bits(permissions).unwrap());
            Principal { name, token, permissions, apis: apis.into() }
        },
    )
}

fn change() -> impl Strategy<Value = OperatorChange> {
    let modes = [None, Some(Mode::Enforce), Some(Mode::Shadow), Some(Mode::Off)];
    let record = (
        (text(), text(), key(), proptest::option::of(text())),
        (
            proptest::sample::select(modes.to_vec()),
            proptest::option::of(any::<u64>()),
            any::<u64>(),
        ),
        (text(), text(), 0..=LAYERS_MAX),
    )
        .prop_map(
            |((api, limit, key, quota), (mode, until, set_at), (author, reason, layer))| {
                let (until, set_at) = (until.map(UtcTime::from_nanos), UtcTime::from_nanos(set_at));
                OverrideRecord {
                    api,
                    limit,
                    key,
                    quota,
                    mode,
                    until,
                    set_at,
                    author,
                    reason,
                    layer,
                }
            },
        );
    let named = || (text(), text(), proptest::collection::vec(any::<u8>(), 0..9));
    prop_oneof![
        record.prop_map(OperatorChange::SetOverride),
        (text(), text(), key(), text(), 0..=LAYERS_MAX).prop_map(
            |(api, limit, key, author, layer)| {
                OperatorChange::RemoveOverride { api, limit, key, author, layer }
            }
        ),
        (named(), text(), proptest::option::of(text())).prop_map(
            |((api, attribute, value), account, tier)| {
                let account = Account { account: account.into(), tier: tier.map(Into::into) };
                let (api, attribute, value) = (api.into(), attribute.into(), value.into());
                OperatorChange::PutIdentity(Identity { api, attribute, value, account })
            }
        ),
        named().prop_map(|(api, attribute, value)| OperatorChange::RemoveIdentity {
            api: api.into(),
            attribute: attribute.into(),
            value: value.into(),
        }),
        proptest::collection::vec(named(), 0..4).prop_map(|all| {
            let removal = |(api, attribute, value): (String, String, Vec<u8>)| {
                let (api, attribute, value) = (api.into(), attribute.into(), value.into());
                OperatorChange::RemoveIdentity { api, attribute, value }
            };
            OperatorChange::Batch(all.into_iter().map(removal).collect())
        }),
        set_counters().prop_map(OperatorChange::SetCounters),
        principal().prop_map(OperatorChange::PutPrincipal),
        text().prop_map(|name| OperatorChange::RemovePrincipal(name.into())),
    ]
}

/// A change that contains its own number.
fn numbered(number: u64) -> ChangeRecord {
    let value = number.to_le_bytes().repeat(1 + number as usize % 200).into();
    ChangeRecord {
        number,
        time: Timestamp::from_nanos(number),
        wall: UtcTime::from_nanos(START_UTC + number),
        change: OperatorChange::RemoveIdentity { api: "a".into(), attribute: "k".into(), value },
    }
}

fn stamp(number: u64) -> ChangeMeta {
    let ChangeRecord { number, time, wall, .. } = numbered(number);
    ChangeMeta { number, time, wall }
}

fn file(disk: &FaultyDisk) -> ChangeFile {
    let disk = Arc::new(disk.clone());
    ChangeFile::new(disk.clone(), Arc::new(InstanceFile::new(disk, identity())))
}

fn read(bytes: Vec<u8>) -> Result<Vec<ChangeRecord>, String> {
    let read = VerifiedChanges::verify(bytes.into(), identity().id)
        .map_err(|damage| damage.to_string())?;
    Ok(read.records().collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn a_decoded_change_equals_the_encoded_one(change in change()) {
        let mut bytes = Vec::new();
        let kind = put_change(&mut bytes, &change);
        // Without its last byte, an override on top is one of layer 0.
        let needed = bytes.len() - usize::from(change.is_stacked_override() && change.parts().len() == 1);
        prop_assert_eq!(read_change(kind, &bytes), Ok(change));
        for length in 0..needed {
            prop_assert!(read_change(kind, &bytes[..length]).is_err(), "{} bytes", length);
        }
    }

    /// A small substitute for the fuzzer. Most inputs differ from a good file in a few bytes, so
    /// that they pass the first checks.
    #[test]
    fn decoders_never_panic_on_arbitrary_bytes(
        kind in 0..9_u16,
        bytes in proptest::collection::vec(any::<u8>(), 0..300),
        edits in proptest::collection::vec((any::<u32>(), any::<u8>()), 0..6),
        cut in any::<u32>(),
    ) {
        let _ = read_change(kind, &bytes);
        let _ = read(bytes.clone());
        prop_assert!(VerifiedSnapshot::verify(bytes.clone().into()).is_err());
        static SNAPSHOT: std::sync::LazyLock<Vec<u8>> =
            std::sync::LazyLock::new(|| snapshot_of(3));
        for good in [FIXTURE, &SNAPSHOT] {
            let mut bytes = good.to_vec();
            for (place, byte) in &edits {
                let place = *place as usize % bytes.len();
                bytes[place] = *byte;
            }
            bytes.truncate(1 + cut as usize % (2 * bytes.len()));
            let _ = read(bytes.clone());
            let _ = verify(&bytes);
        }
    }

    /// Changes bytes inside one change, where no checksum protects the decoder.
    #[test]
    fn a_change_with_altered_bytes_is_refused_or_consistent(
        kind in 0..9_u16,
        edits in proptest::collection::vec((any::<u32>(), any::<u8>()), 1..6),
        change in change(),
    ) {
        let mut bytes = Vec::new();
        put_change(&mut bytes, &change);
        for (place, byte) in edits {
            let place = place as usize % bytes.len();
            bytes[place] = byte;
        }
        if let Ok(found) = read_change(kind, &bytes) {
            let mut again = Vec::new();
            prop_assert_eq!(put_change(&mut again, &found), kind);
            prop_assert_eq!(read_change(kind, &again), Ok(found));
        }
    }
}

/// A file that was rewritten with one change, and then got three batches.
fn sample() -> Vec<u8> {
    let disk = FaultyDisk::default();
    let mut file = file(&disk);
    file.rewrite(stamp(1), [numbered(1)].into_iter()).unwrap();
    file.append(&[numbered(2), numbered(3)]).unwrap();
    file.append(&[numbered(4)]).unwrap();
    file.append(&[numbered(5)]).unwrap();
    disk.read(NAME).unwrap().to_vec()
}

#[test]
fn every_flipped_bit_before_the_last_marker_is_found() {
    let mut bytes = sample();
    let all: Vec<ChangeRecord> = (1..=5).map(numbered).collect();
    assert_eq!(read(bytes.clone()), Ok(all.clone()));
    let marker = bytes.len() - 64;
    for bit in 0..bytes.len() * 8 {
        bytes[bit / 8] ^= 1 << (bit % 8);
        match read(bytes.clone()) {
            // Only the last marker may be damaged, because no change comes after it.
            Ok(found) => assert!(bit / 8 >= marker && found == all, "bit {bit}: {found:?}"),
            Err(error) => assert!(bit / 8 < marker, "bit {bit} of the last marker: {error}"),
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

#[test]
fn an_unfinished_end_is_ignored_but_a_file_without_a_marker_is_refused() {
    let bytes = sample();
    let all: Vec<ChangeRecord> = (1..=5).map(numbered).collect();
    let mut found_before = 0;
    for length in 0..bytes.len() {
        match read(bytes[..length].to_vec()) {
            Ok(found) => {
                assert_eq!(found[..], all[..found.len()], "{length} bytes");
                assert!(found.len() >= found_before && !found.is_empty());
                found_before = found.len();
            }
            Err(_) => assert_eq!(found_before, 0, "{length} bytes"),
        }
    }
    assert_eq!(found_before, 5);
    let mut other = identity().id;
    other[0] ^= 1;
    let error = VerifiedChanges::verify(bytes.into(), other).err().unwrap();
    assert!(error.to_string().contains("another instance"), "{error}");
}

#[test]
fn an_error_about_damage_says_where_it_is_and_what_to_do() {
    let disk = FaultyDisk::default();
    let directory = open(&disk).unwrap();
    assert!(directory.read_changes().unwrap().is_none());
    let mut file = directory.change_file();
    assert!(file.append(&[numbered(1)]).is_err(), "the file was not rewritten yet");
    file.rewrite(stamp(1), [numbered(1)].into_iter()).unwrap();
    file.append(&[numbered(2)]).unwrap();
    let read = directory.read_changes().unwrap().unwrap();
    assert_eq!((read.records().count(), read.last(), read.torn_bytes()), (2, stamp(2), 0));
    disk.flip_bit(NAME, 8 * 50);
    let error = directory.read_changes().err().unwrap();
    assert!(matches!(error, DiskError::ChangeFileDamaged { .. }));
    let error = error.to_string();
    for part in ["data/changes", "offset 40", "without overrides", "from a copy"] {
        assert!(error.contains(part), "{error}");
    }
}

/// Adds batches of changes, and rewrites the file now and then. Returns how many changes were
/// acknowledged, and how many there were.
fn add_batches(disk: &FaultyDisk) -> (u64, u64) {
    let mut file = file(disk);
    let (mut kept, mut number) = (0, 0);
    for round in 0..8_u64 {
        let batch: Vec<ChangeRecord> =
            (0..1 + round % 3).map(|more| numbered(number + 1 + more)).collect();
        number += batch.len() as u64;
        let added = file.is_open() && round % 4 != 3 && file.append(&batch).is_ok();
        let rewritten =
            |file: &mut ChangeFile| file.rewrite(stamp(number), (1..=number).map(numbered)).is_ok();
        // The thread that writes changes also tries again, a second later.
        if added || rewritten(&mut file) || rewritten(&mut file) {
            kept = number;
        }
    }
    (kept, number)
}

/// Lets each disk operation fail or lose power, and then tries several outcomes for the unsynced
/// data. Every acknowledged change must be there once, in order, and the file must not seem
/// damaged.
#[test]
fn a_crash_at_any_operation_loses_no_acknowledged_change() {
    const SEEDS: u64 = 24;
    let whole = FaultyDisk::default();
    let (kept, all) = add_batches(&whole);
    assert_eq!(kept, all);
    let operations = whole.operations();
    assert!(operations > 30, "{operations}");
    let (mut cases, mut more, mut torn) = (0_u64, 0_u64, 0_u64);
    for at in 0..operations {
        for fault in [Fault::Crash { at }, Fault::Fail { at }] {
            let disk = FaultyDisk::default();
            disk.set_fault(fault);
            let (kept, all) = add_batches(&disk);
            if matches!(fault, Fault::Fail { .. }) {
                assert_eq!(kept, all, "{fault:?}: the next attempt must succeed");
            }
            for seed in 0..SEEDS {
                let left = disk.after_power_failure(seed);
                let found = match left.read(NAME) {
                    Ok(bytes) => {
                        let read = VerifiedChanges::verify(bytes, identity().id);
                        let read =
                            read.unwrap_or_else(|damage| panic!("{fault:?} {seed}: {damage}"));
                        torn += u64::from(read.torn_bytes() > 0);
                        read.records().collect()
                    }
                    Err(_) => Vec::new(),
                };
                let count = found.len() as u64;
                assert!(count >= kept && count <= all, "{count} of {kept}: {fault:?} {seed}");
                assert_eq!(found, (1..=count).map(numbered).collect::<Vec<_>>());
                cases += 1;
                more += u64::from(count > kept);
            }
        }
    }
    // Otherwise the test would prove nothing: unsynced changes must survive sometimes, not always.
    assert!(more > 0 && torn > 100 && more < cases, "{more} and {torn} of {cases}");
}

#[test]
fn a_full_disk_loses_no_acknowledged_change_and_short_writes_are_completed() {
    let whole = FaultyDisk::default();
    whole.enable_short_writes();
    let (kept, all) = add_batches(&whole);
    assert_eq!(kept, all);
    assert_eq!(
        read(whole.after_power_failure(1).read(NAME).unwrap().to_vec()).unwrap().len() as u64,
        all
    );
    for bytes in (0..16_000).step_by(97) {
        let disk = FaultyDisk::default();
        disk.set_fault(Fault::Full { bytes });
        let (kept, _) = add_batches(&disk);
        disk.set_fault(Fault::None);
        let left = disk.after_power_failure(bytes as u64).read(NAME);
        let found = left.map_or(0, |bytes| read(bytes.to_vec()).unwrap().len() as u64);
        assert!(found >= kept, "{found} of {kept} with {bytes} bytes");
    }
}

#[test]
fn the_file_is_long_once_more_was_added_than_it_had_before() {
    let disk = FaultyDisk::default();
    let mut file = file(&disk);
    file.rewrite(stamp(0), std::iter::empty()).unwrap();
    let mut number = 0;
    while !file.needs_rewrite() {
        let batch: Vec<ChangeRecord> = (1..=100).map(|more| numbered(number + more)).collect();
        number += 100;
        file.append(&batch).unwrap();
    }
    let (bytes, added) = file.bytes();
    assert!((1 << 20..2 << 20).contains(&added) && bytes == added + 40 + 64, "{bytes}, {added}");
    file.rewrite(stamp(number), [numbered(number)].into_iter()).unwrap();
    assert!(!file.needs_rewrite());
    assert_eq!(read(disk.read(NAME).unwrap().to_vec()), Ok(vec![numbered(number)]));
}

/// One change of each kind.
fn fixture() -> Vec<u8> {
    let key = Some(vec![("team".to_owned(), "t1".to_owned())]);
    let record = OverrideRecord {
        layer: 0,
        api: "media".to_owned(),
        limit: "images.minute".to_owned(),
        key: key.clone(),
        quota: Some("600/min burst 1200".to_owned()),
        mode: Some(Mode::Shadow),
        until: Some(UtcTime::from_nanos(START_UTC)),
        set_at: UtcTime::from_nanos(START_UTC - 7),
        author: "ada".to_owned(),
        reason: "ticket 7".to_owned(),
    };
    let account = Account { account: "a1".into(), tier: Some("pro".into()) };
    let (api, attribute, value) = ("media".into(), "api_key".into(), (*b"k\xFF1").into());
    let counter = |number: u64, quota: Result<Quota, _>| SetCounter {
        key: Key::from_words([number, !number]),
        quota: quota.unwrap(),
        api: "media".into(),
        limit: "images".into(),
        window: "minute".into(),
    };
    let minute = Nanos::from_secs(60);
    let at = Boundaries { opens_at: 86_400, ends_at: 172_800, next_ends_at: 259_200 };
    let counters = vec![
        counter(1, Quota::bucket(7, Nanos::from_secs(1), 9)),
        counter(2, Quota::sliding(5, minute)),
        counter(3, Quota::fixed(UNLIMITED, minute, Align::First)),
        counter(4, Quota::calendar(5, Period::Day, at)),
        counter(5, Quota::concurrent(5, minute)),
        counter(6, Quota::level(5)),
    ];
    let id = Some(RequestId::Numbered { session: 3, sequence: 4 });
    let set = SetCounters { now: time(5), used: 0, id, counters };
    let changes = [
        OperatorChange::SetOverride(record),
        OperatorChange::PutIdentity(Identity { api, attribute, value, account }),
        OperatorChange::SetCounters(set),
        OperatorChange::RemoveOverride {
            layer: 0,
            api: "media".to_owned(),
            limit: "*".to_owned(),
            key: None,
            author: String::new(),
        },
        OperatorChange::RemoveIdentity {
            api: "media".into(),
            attribute: "api_key".into(),
            value: (*b"k\xFF1").into(),
        },
    ];
    let record = |(index, change)| {
        let ChangeRecord { number, time, wall, .. } = numbered(index as u64 + 1);
        ChangeRecord { number, time, wall, change }
    };
    let records: Vec<ChangeRecord> = changes.into_iter().enumerate().map(record).collect();
    let disk = FaultyDisk::default();
    let mut file = file(&disk);
    file.rewrite(stamp(2), records[..2].iter().cloned()).unwrap();
    file.append(&records[2..]).unwrap();
    disk.read(NAME).unwrap().to_vec()
}

/// `cargo test --lib -- --ignored writes_the_changes_fixture` wrote the fixture when the
/// format was new. It must never be written again.
#[test]
fn a_change_file_of_version_1_can_always_be_read() {
    let found = read(FIXTURE.to_vec()).unwrap();
    assert_eq!(found, read(fixture()).unwrap());
    assert_eq!(found.len(), 5);
}

#[test]
#[ignore = "writes the fixture of the test above"]
fn writes_the_changes_fixture() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/changes-1");
    std::fs::write(path, fixture()).unwrap();
}

#[test]
fn bytes_after_the_last_record_count_as_an_unfinished_end() {
    let disk = FaultyDisk::default();
    file(&disk).rewrite(stamp(1), [numbered(1)].into_iter()).unwrap();
    let mut handle = disk.open_append(NAME).unwrap();
    std::io::Write::write_all(&mut handle, b"CHNG and more").unwrap();
    handle.sync().unwrap();
    let read = VerifiedChanges::verify(disk.read(NAME).unwrap(), identity().id).unwrap();
    assert_eq!((read.torn_bytes(), read.records().count()), (13, 1));
}
