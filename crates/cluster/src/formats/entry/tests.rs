//! Tests of the entry and command batch formats: round trips, malformed input and golden bytes.

use proptest::prelude::*;
use tollkeeper_engine::batch::{Command, CommandBatch};
use tollkeeper_engine::charge::{Amend, Charge, ChargeOn, Effect, LimitId};
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::{Align, Quota};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::shares::{ShareHolderId, ShareHolderStep};
use tollkeeper_engine::store::Call;
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime, WindowTime};

use crate::formats::command_batch::has_other_window;

use super::*;

fn quota() -> impl Strategy<Value = Quota> {
    let window = 1_000_000..10_000_000_000_000_u64;
    prop_oneof![
        (1..1_000_000_u64, window.clone(), 1..1_000_000_u64)
            .prop_map(|(units, window, burst)| Quota::bucket(units, Nanos::new(window), burst)),
        (1..1_000_000_u64, window.clone(), prop_oneof![Just(0), window.clone()]).prop_map(
            |(units, window, block)| Quota::lockout(units, Nanos::new(window), Nanos::new(block))
        ),
        (1..1_000_000_u64, window.clone(), any::<bool>()).prop_map(|(units, window, first)| {
            let align = if first { Align::First } else { Align::Clock };
            Quota::fixed(units, Nanos::new(window), align)
        }),
        (1..1_000_000_u64, 0..2_000_000_000_u32).prop_map(|(units, opens_at)| {
            let (ends_at, next_ends_at) = (opens_at + 86_400, opens_at + 2 * 86_400);
            Quota::calendar(units, Period::Day, Boundaries { opens_at, ends_at, next_ends_at })
        }),
        (1..1000_u64, window)
            .prop_map(|(units, lease)| Quota::concurrent(units, Nanos::new(lease))),
        (1..1_000_000_u64).prop_map(Quota::level),
        (1..1_000_000_u64).prop_map(Quota::cap),
        Just(Ok(Quota::Unlimited(tollkeeper_engine::quota::Kind::Sliding))),
        Just(Ok(Quota::Blocked(tollkeeper_engine::quota::Kind::Bucket))),
    ]
    .prop_map(Result::unwrap)
}

fn charge() -> impl Strategy<Value = Charge> {
    let on = prop::sample::select(vec![
        ChargeOn::Allow,
        ChargeOn::Always,
        ChargeOn::Report,
        ChargeOn::Clear,
        ChargeOn::Retroactive,
        ChargeOn::Delay(tollkeeper_engine::delay::MaxDelay::new(Nanos::from_secs(599))),
    ]);
    (0..3_u64, quota(), 0..5_u64, 0..3_u16, any::<bool>(), on).prop_map(
        |(key, quota, cost, limit, shadow, on)| Charge {
            key: Key::from_words([key, key + 7]),
            quota,
            cost,
            limit: LimitId(limit),
            effect: if shadow { Effect::Shadow } else { Effect::Enforce },
            on,
        },
    )
}

fn id() -> impl Strategy<Value = Option<RequestId>> {
    prop::option::of((any::<u64>(), any::<u64>()))
        .prop_map(|id| id.map(|(session, sequence)| RequestId::Numbered { session, sequence }))
}

/// A command and its charges.
fn command() -> impl Strategy<Value = (Command, Vec<Charge>)> {
    let charges = || prop::collection::vec(charge(), 0..4);
    let amend = prop_oneof![
        any::<u64>().prop_map(Amend::Add),
        any::<u64>().prop_map(Amend::Subtract),
        any::<u64>().prop_map(Amend::Set),
        Just(Amend::AddCost),
        any::<[u64; 2]>().prop_map(|times| {
            let [aligned, calendar] = times.map(UtcTime::from_nanos);
            Amend::Late(WindowTime { aligned, calendar })
        }),
        any::<(u64, u64)>().prop_map(|(units, at)| Amend::refund(units, Timestamp::from_nanos(at))),
        (any::<[u64; 2]>(), 1..=u32::MAX, any::<bool>()).prop_map(
            |([units, at], second, is_correction)| Amend::Refund {
                units,
                charged_at: Timestamp::from_nanos(at),
                charged_second: second.try_into().ok(),
                is_correction,
            }
        ),
    ];
    prop_oneof![
        4 => (charges(), id()).prop_map(|(charges, id)| {
            (Command::Check { charges: charges.len() as u16, id }, charges)
        }),
        1 => (charges(), amend, id()).prop_map(|(charges, amend, id)| {
            (Command::Amend { charges: charges.len() as u16, amend, id }, charges)
        }),
        1 => (any::<[u8; 16]>(), id()).prop_map(|(permit, id)| {
            (Command::release_on_close(PermitId(permit), id), Vec::new())
        }),
        1 => (any::<[u8; 16]>(), prop::option::of(1..u64::MAX)).prop_map(|(id, lease)| {
            (Command::Renew(PermitId(id), lease.map(Nanos::new)), Vec::new())
        }),
        1 => any::<u64>().prop_map(|owner| (Command::OpenSession { owner }, Vec::new())),
        1 => (charges(), any::<[u64; 2]>(), 1..=8_u8, 1..4096_u64).prop_map(|(charges, [id, sequence], code, word)| {
            let words = [[word, word, 1], [word, 0, 0], [0; 3]];
            let step = words.into_iter().find_map(|words| ShareHolderStep::from_words(code, words));
            let (holder, step) = (ShareHolderId(id), step.unwrap());
            (Command::ShareHolder { charges: charges.len() as u16, holder, sequence, step }, charges)
        }),
    ]
}

/// A batch in which some commands are repeated consecutively, as for a hot key.
fn batch() -> impl Strategy<Value = CommandBatch> {
    prop::collection::vec((command(), 1..4_usize), 0..20).prop_map(|commands| {
        let mut batch = CommandBatch::default();
        for ((command, charges), times) in commands {
            for _ in 0..times {
                batch.commands.push(command);
                batch.charges.extend_from_slice(&charges);
            }
        }
        batch
    })
}

fn data() -> impl Strategy<Value = EntryData> {
    let id = (any::<u64>(), any::<u64>(), any::<u64>())
        .prop_map(|(node, incarnation, sequence)| ProposalId { node, incarnation, sequence });
    let refused = prop::collection::vec((any::<u32>(), prop::option::of(any::<u16>())), 0..3);
    let proposed = (id.clone(), any::<u64>(), refused, batch());
    let proposed = proposed.prop_map(|(id, policy, refused, commands)| {
        let refused = refused.into_iter().map(|(place, limit)| {
            (
                place,
                Refusal::TableFull {
                    limit: limit.map(LimitId),
                    shortage: Shortage::from_word(u64::from(place % 3)),
                },
            )
        });
        ProposedBatch {
            id,
            policy,
            refused: refused.collect(),
            body: encode_batch(&commands),
            callers: 1,
            submitted_at: None,
        }
    });
    let action = prop_oneof![
        prop::collection::vec(proposed, 0..5).prop_map(Action::Batches),
        Just(Action::Fence),
        any::<u32>().prop_map(Action::WindowOffset),
        (0..=TIME_NANOS_MAX).prop_map(|to| Action::SetClock(UtcTime::from_nanos(to))),
        Just(Action::Checksum),
        (id, prop::collection::vec(any::<u8>(), 0..50))
            .prop_map(|(id, change)| Action::Change { id, change: change.into() }),
    ];
    (0..=TIME_NANOS_MAX, 0..=TIME_NANOS_MAX, 1..=APPLY_VERSION_MAX, action).prop_map(
        |(time, utc, apply_version, action)| {
            let (time, utc) = (Timestamp::from_nanos(time), UtcTime::from_nanos(utc));
            EntryData { now: Now::new(time, utc), apply_version, action }
        },
    )
}

proptest! {
    /// Also if repeated commands were folded into one record.
    #[test]
    fn a_decoded_batch_equals_the_encoded_one(command_batch in batch()) {
        let mut read = CommandBatch::default();
        decode_batch(encode_batch(&command_batch), &mut read).unwrap();
        prop_assert_eq!(&read.commands, &command_batch.commands);
        prop_assert_eq!(read.charges.len(), command_batch.charges.len());
        for (read, wrote) in read.charges.iter().zip(&command_batch.charges) {
            let of = |charge: &Charge| {
                let Charge { key, quota, cost, limit, effect, on } = *charge;
                (key, quota, cost, limit, effect, on)
            };
            prop_assert_eq!(of(read), of(wrote));
        }
    }

    #[test]
    fn a_decoded_entry_equals_the_encoded_one(data in data()) {
        let bytes = data.encode();
        let read = EntryData::decode(bytes.clone()).unwrap();
        prop_assert_eq!(read.now, data.now);
        prop_assert_eq!(read.encode(), bytes);
    }

    /// Bytes of a damaged log never cause a panic, and an entry that is cut short or too long is
    /// refused.
    #[test]
    fn malformed_entries_are_refused(
        data in data(), at in any::<prop::sample::Index>(), flip in 1..=255_u8,
        bytes in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let whole = data.encode();
        let cut = at.index(whole.len());
        prop_assert!(EntryData::decode(whole.slice(..cut)).is_err());
        let mut longer = whole.to_vec();
        longer.push(0);
        prop_assert!(EntryData::decode(longer.into()).is_err());
        let mut damaged = whole.to_vec();
        damaged[cut] ^= flip;
        let mut command_batch = CommandBatch::default();
        let decoded = EntryData::decode(damaged.into());
        if let Ok(EntryData { action: Action::Batches(groups), .. }) = decoded {
            for proposed in groups {
                let _ = decode_batch(proposed.body, &mut command_batch);
            }
        }
        let _ = EntryData::decode(bytes.clone().into());
        let _ = decode_batch(bytes.into(), &mut command_batch);
    }
}

#[test]
fn repeated_checks_of_one_key_take_one_record() {
    let quota = Quota::bucket(1, Nanos::from_secs(1), 10).unwrap();
    let charge = Charge::new(Key::from_words([1, 2]), quota, 1, LimitId(3));
    let repeated = |times: usize| CommandBatch {
        commands: vec![Command::Check { charges: 1, id: None }; times],
        charges: vec![charge; times],
        ..CommandBatch::default()
    };
    assert_eq!(encode_batch(&repeated(1)).len(), encode_batch(&repeated(4000)).len());
    let mut read = CommandBatch::default();
    decode_batch(encode_batch(&repeated(4000)), &mut read).unwrap();
    assert_eq!(read.commands.len(), 4000);
}

/// Old logs must stay readable.
#[test]
fn the_bytes_of_format_1_never_change() {
    let quota = Quota::bucket(5, Nanos::from_secs(1), 10).unwrap();
    let charge = Charge::new(Key::from_words([1, 2]), quota, 3, LimitId(4));
    let batch = CommandBatch {
        commands: vec![Command::Check { charges: 1, id: None }],
        charges: vec![charge],
        ..CommandBatch::default()
    };
    let id = ProposalId { node: 1, incarnation: 2, sequence: 3 };
    let proposed = ProposedBatch {
        id,
        policy: 5,
        refused: Vec::new(),
        body: encode_batch(&batch),
        callers: 1,
        submitted_at: None,
    };
    let now = Now::new(Timestamp::from_nanos(6), UtcTime::from_nanos(7));
    let bytes =
        EntryData { now, apply_version: 1, action: Action::Batches(vec![proposed]) }.encode();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = concat!(
        "01010100",
        "01000000",
        "0600000000000000",
        "0700000000000000",
        "0000000000000000",
        // The batch: id, policy, bytes, refused.
        "0100000000000000",
        "0200000000000000",
        "0300000000000000",
        "0500000000000000",
        "46000000",
        "00000000",
        // One record, one template: a bucket of limit 4, 1 unit in 200 ms, at most 10.
        "01000000",
        "01000000",
        "0100040000000000",
        "0100000000000000",
        "00c2eb0b00000000",
        "0a00000000000000",
        // One check with one charge: key, cost, template.
        "01010100",
        "0100000000000000",
        "0200000000000000",
        "0300000000000000",
        "0000",
    );
    assert_eq!(hex, expected);
}

#[test]
fn times_out_of_range_are_refused() {
    let decode = |[time, utc, to]: [u64; 3]| {
        let now = Now::new(Timestamp::from_nanos(time), UtcTime::from_nanos(utc));
        let action = Action::SetClock(UtcTime::from_nanos(to));
        EntryData::decode(EntryData { now, apply_version: APPLY_VERSION_MAX, action }.encode())
    };
    assert!(decode([TIME_NANOS_MAX; 3]).is_ok());
    let late = TIME_NANOS_MAX + 1;
    for times in [[late, 0, 0], [0, late, 0], [0, 0, late]] {
        assert!(
            matches!(decode(times), Err(Malformed::InvalidField { found, .. }) if found == late)
        );
    }
}

#[test]
fn calls_of_the_store_come_back_and_malformed_ones_are_refused() {
    let (mut batch, mut decoded) = (CommandBatch::default(), CommandBatch::default());
    for program in tollkeeper_engine::store::Program::ALL {
        let before = batch.payload.len();
        Call { program, project: 1, names: [b"a", b"b"], numbers: [7; 5] }
            .encode(&mut batch.payload);
        batch
            .commands
            .push(Command::Call { bytes: (batch.payload.len() - before) as u32, bytes_max: 9 });
    }
    decode_batch(encode_batch(&batch), &mut decoded).unwrap();
    assert_eq!((&decoded.commands, &decoded.payload), (&batch.commands, &batch.payload));
    batch.payload[0] = 200;
    assert_eq!(
        decode_batch(encode_batch(&batch), &mut decoded),
        Err(malformed("a Redis store call", 200_u8))
    );
}

proptest! {
    #[test]
    fn checks_of_others_are_found_without_decoding_their_batches(data in data(), is_own: bool) {
        let groups = if let Action::Batches(groups) = &data.action { Some(groups) } else { None };
        let first = groups.and_then(|groups| groups.first());
        let node = first.filter(|_| is_own).map_or(0, |command_batch| command_batch.id.node);
        let is_plain = |proposed: &ProposedBatch| {
            let mut command_batch = CommandBatch::default();
            decode_batch(proposed.body.clone(), &mut command_batch).unwrap();
            let is_check = |command: &Command| matches!(command, Command::Check { .. });
            proposed.id.node != node && command_batch.commands.iter().all(is_check)
        };
        let expected = groups.is_some_and(|groups| groups.iter().all(is_plain));
        prop_assert_eq!(has_only_remote_checks(&data.encode(), node), expected);
    }
}

const DAY: u32 = 86_400;

/// Returns whether a leader rejects a check for the second day of the epoch at `second`.
fn is_stale(submitted_at: Option<UtcTime>, second: u32) -> bool {
    let at = Boundaries { opens_at: DAY, ends_at: 2 * DAY, next_ends_at: 3 * DAY };
    let quota = Quota::calendar(5, Period::Day, at).unwrap();
    let batch = CommandBatch {
        commands: vec![Command::Check { charges: 1, id: None }],
        charges: vec![Charge::new(Key::from_words([1, 2]), quota, 1, LimitId(1))],
        ..CommandBatch::default()
    };
    let now = tollkeeper_engine::billing::totals::from_epoch_secs(second);
    has_other_window(&encode_batch(&batch), submitted_at, Now::new(Timestamp::default(), now))
}

/// Regression: a check from a node whose time was ahead opened tomorrow's counter before midnight.
#[test]
fn a_leader_takes_no_window_before_it_opens() {
    let seconds = [DAY - 1, DAY, 3 * DAY - 1, 3 * DAY];
    assert_eq!(seconds.map(|second| is_stale(None, second)), [true, false, false, true]);
}

/// Regression: a crashed node's delayed check was billed in the next window, without a gap.
#[test]
fn a_batch_is_stale_if_its_window_has_ended_since_it_was_submitted() {
    let midnight_millis = i64::from(2 * DAY) * 1000;
    let verdicts = [-60_000, -1, 0, 500].map(|millis| {
        let submitted_at = UtcTime::from_nanos((midnight_millis + millis) as u64 * 1_000_000);
        [2 * DAY - 1, 2 * DAY].map(|second| is_stale(Some(submitted_at), second))
    });
    assert_eq!(verdicts, [[false, true], [false, true], [false; 2], [false; 2]]);
}
