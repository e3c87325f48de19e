//! Tests of hashing, capturing, restoring and expiring the state as a whole.

use proptest::prelude::*;

use crate::charge::{Amend, Charge, LimitId};
use crate::key::Key;
use crate::quota::Quota;
use crate::reservation::Reservation;
use crate::store::Program;
use crate::table::SweepCursor;
use crate::time::{Nanos, UtcTime};

use super::*;

const SEED: Seed = Seed::new([7; 16]);

fn at(millis: u64) -> Now {
    Now::default().after(Nanos::new(millis * 1_000_000))
}

/// Sets a key of a Redis client, which expires after a second.
fn set_key(state: &State, name: &[u8]) {
    let (names, numbers, mut calls) = ([name, b""], [7, 1000, 0, 0, 0], Vec::new());
    Call { program: Program::Set, project: 0, names, numbers }.encode(&mut calls);
    let command = Command::Call { bytes: calls.len() as u32, bytes_max: u64::MAX };
    let operands = Operands { payload: &calls, ..Operands::default() };
    let outcome = state.apply_at(command, operands, at(0), &mut CommandDetails::default());
    assert!(matches!(outcome, Outcome::StoreApplied(_)));
}

fn has_capacity(state: &State, key: u64, limit: u16) -> bool {
    let key = Key::from_words([key << 56; 2]);
    let charges = &[Charge::new(key, Quota::level(9).unwrap(), 1, LimitId(limit))];
    let command = Command::Check { charges: 1, id: None };
    let operands = Operands { charges, ..Operands::default() };
    matches!(
        state.apply_at(command, operands, at(0), &mut CommandDetails::default()),
        Outcome::Decided(_)
    )
}

#[test]
fn the_hash_covers_live_keys_of_redis_clients_also_after_the_clock_is_set() {
    let state = State::new(9, &SEED);
    set_key(&state, b"k");
    let hash = state.hash(at(0));
    assert_ne!(hash, Some(0));
    state.set_clock(state.table_for_clock(at(9), UtcTime::default()).unwrap());
    assert_eq!([state.hash(at(1000)), state.hash(at(1001))], [hash, Some(0)]);
}

#[test]
fn the_rules_version_follows_each_entry_until_billing_and_then_only_rises() {
    let state = State::new(9, &SEED);
    assert_eq!(state.rules_version(), rules::LATEST);
    state.reset_rules_version(rules::FIRST);

    // The entry's apply version, the state's version after it, and whether buckets keep units.
    let entries = [
        (5, 1, false),
        (7, 7, true),
        (6, 6, true),
        (4, 1, false),
        (8, 8, true),
        (7, 8, true),
        (1, 8, false),
        (10, 10, true),
        (9, 10, true),
    ];
    for (entry, expected, keeps_units) in entries {
        state.apply_rules_version(RulesVersion::for_apply_version(entry));
        state.restore(state.empty_contents());
        assert_eq!(state.rules_version().apply_version(), expected, "after version {entry}");
        assert_eq!(state.totals().rules_version(), state.rules_version());
        assert_eq!(state.table().keeps_units(), keeps_units, "after version {entry}");
    }
}

#[test]
fn a_hash_that_is_finished_later_is_that_of_its_beginning() {
    let state = State::new(9, &SEED);
    set_key(&state, b"a");
    let hash = state.hash(at(0));
    let pending = state.begin_hash(at(0)).unwrap();
    set_key(&state, b"b");
    assert_eq!(pending.finish(|| true), hash);
    assert_ne!(state.hash(at(0)), hash);
}

/// Between the steps of one hash, counters change, the table grows, and the sweep moves them.
#[test]
fn a_hash_ignores_later_changes_and_notices_one_unit_among_many_counters() {
    let count = crate::test_effort::test_effort(10_000, 3_000_000);
    let state = State::new(200_000 + 2 * count, &SEED);
    let add = |number: u64| {
        let key = Key::from_words([number.wrapping_mul(0x9E37_79B9_7F4A_7C15); 2]);
        let charges = &[Charge::new(key, Quota::level(999).unwrap(), 1, LimitId(1))];
        state.table().pin().check(charges, &mut DecisionClock::at(at(0)), &mut Vec::new()).unwrap();
    };
    (0..count).for_each(add);
    let hash = state.hash(at(0)).unwrap();
    add(count / 2);
    let changed = state.hash(at(0)).unwrap();
    assert_ne!(changed, hash);

    let mut cursor = SweepCursor::default();
    let mut later = (0..count).flat_map(|number| [number, count + number]);
    let pending = state.begin_hash(at(0)).unwrap();
    let meanwhile = || {
        later.by_ref().take(2000).for_each(add);
        state.sweep(&mut cursor, || at(0));
        true
    };
    assert_eq!(pending.finish(meanwhile), Some(changed));

    assert_eq!(state.begin_hash(at(0)).unwrap().finish(|| false), None);
    assert!(state.capture(|| ()).is_some());
}

#[test]
fn a_mass_expiry_takes_small_steps_and_loses_no_low_balance_event() {
    use crate::billing::credits::{CreditChange, NewGrant};

    const CUSTOMERS: u64 = 17_000;
    let state = State::new(9, &SEED);
    let series = crate::billing::totals::SeriesId(1);
    state.credits_mut().set_low_thresholds([(series, 0)].into());
    for number in 0..CUSTOMERS {
        let grant = NewGrant {
            debt: 0,
            series,
            key: Key::from_words([number.reverse_bits(); 2]),
            name: Box::default(),
            id: format!("{number}").into(),
            amount: 5,
            used: 0,
            expires_at: Some(9),
            reason: Box::default(),
        };
        state.credits_mut().apply(&CreditChange::Grant(grant), 1).unwrap();
    }

    let steps = (0..).take_while(|_| state.expire(&mut DecisionClock::at(at(10_000)))).count();
    assert!(steps as u64 > CUSTOMERS / 100);
    let events = state.credits_mut().drain_low_balance_events();
    assert_eq!((events.queue.len() as u64, events.dropped), (CUSTOMERS, 0));
}

/// Regression: the size included only the table's counters. With few counters and a million Redis
/// keys, all nodes paused for the hash every half minute.
#[test]
fn the_size_has_all_that_the_hash_reads() {
    let state = State::new(9, &SEED);
    let mut contents = state.empty_contents();
    contents.saved.reservations.insert(Reservation::read(&mut &[0; 128][..]).unwrap().into());
    state.restore(contents);
    set_key(&state, b"a");
    set_key(&state, b"b");
    assert!(has_capacity(&state, 1, 1));
    assert_eq!(state.size(), 4);
}

#[test]
fn a_capture_has_no_later_key_and_excludes_another() {
    let state = State::new(9, &SEED);
    set_key(&state, b"a");
    let (capture, ()) = state.capture(|| ()).unwrap();
    set_key(&state, b"b");
    assert_eq!(capture.saved.store.live(at(0).time).count(), 1);
    assert!(state.capture(|| ()).is_none() && state.hash(at(0)).is_none());
    drop(capture);
    assert!(state.hash(at(0)).is_some());
}

#[test]
fn caps_and_reserves_survive_a_restore_and_a_new_clock() {
    let replacements: [fn(&State); 2] = [
        |state| state.restore(state.empty_contents()),
        |state| state.set_clock(state.table_for_clock(at(0), UtcTime::default()).unwrap()),
    ];
    for replace in replacements {
        let state = State::new(20, &SEED);
        state.table().set_limit_cap(LimitId(1), 2);
        state.table().set_reserves(&[(LimitId(3), 4)].into());
        replace(&state);
        let admitted = |limit: u16| {
            (0..20).filter(|key| has_capacity(&state, u64::from(limit) * 20 + key, limit)).count()
        };
        assert_eq!([1, 2, 3].map(admitted), [2, 14, 4]);

        state.table().disable_cap_enforcement();
        replace(&state);
        assert_eq!(admitted(1), 20);
    }
}

/// Threads race to send the same numbered checks. Whenever all sessions are locked, as they are for
/// a snapshot, the counter must equal the number of completed requests.
#[test]
fn concurrent_duplicates_are_charged_once_and_atomically_with_their_record() {
    const SEQUENCES: u64 = 500;
    let state = State::new(9, &SEED);
    let sessions: Vec<u64> = (0..8).map(|owner| state.sessions.open(owner, at(0).time)).collect();
    let quota = Quota::level(1_000_000).unwrap();
    let charges = &[Charge::new(Key::from_words([1; 2]), quota, 1, LimitId(1))];
    let send_all = || {
        let (mut details, mut charged) = (CommandDetails::default(), 0);
        for sequence in 1..=SEQUENCES {
            for &session in &sessions {
                let id = Some(RequestId::Numbered { session, sequence });
                let operands = Operands { charges, ..Operands::default() };
                match state.apply_at(
                    Command::Check { charges: 1, id },
                    operands,
                    at(0),
                    &mut details,
                ) {
                    Outcome::Decided(_) => charged += 1,
                    outcome => assert!(matches!(outcome, Outcome::Replayed(_)), "{outcome:?}"),
                }
            }
        }
        charged
    };
    // A run keeps its session locked from one check to the next.
    let send_all_in_runs = || {
        let (table, mut outcomes) = (state.table(), Outcomes::default());
        let (clock, details) = (&mut DecisionClock::at(at(0)), &mut CommandDetails::default());
        for first in (1..=SEQUENCES).step_by(10) {
            let (pinned, mut previous) = (table.pin(), None);
            for &session in &sessions {
                for sequence in first..first + 10 {
                    let (id, out) =
                        (&RequestId::Numbered { session, sequence }, Some(&mut outcomes));
                    state.apply_check(
                        charges,
                        Some(id),
                        &mut previous,
                        &pinned,
                        clock,
                        details,
                        out,
                    );
                }
            }
        }
        outcomes.list.iter().filter(|outcome| matches!(outcome, Outcome::Decided(_))).count() as u64
    };
    let completed_and_used = || {
        let locked = state.sessions.lock_all();
        let words = locked.snapshot().1.into_iter().flat_map(|session| session.completed);
        let completed = words.map(|word| u64::from(word.count_ones())).sum::<u64>();
        let fill = state.table().pin().read(&charges[0], at(0)).unwrap();
        (completed, fill.used().unwrap())
    };

    let charged: u64 = std::thread::scope(|scope| {
        let threads = [
            scope.spawn(send_all),
            scope.spawn(send_all),
            scope.spawn(send_all_in_runs),
            scope.spawn(send_all_in_runs),
        ];
        while !threads.iter().all(std::thread::ScopedJoinHandle::is_finished) {
            let (completed, used) = completed_and_used();
            assert_eq!(completed, used);
            std::thread::yield_now();
        }
        threads.map(|thread| thread.join().unwrap()).iter().sum()
    });
    assert_eq!(charged, 8 * SEQUENCES);
    assert_eq!(completed_and_used(), (charged, charged));
}

/// Regression: one limit's low cap made the leader examine every command of every batch.
#[test]
fn a_cap_ends_ample_capacity_only_for_its_own_limit_and_once_it_is_reached() {
    let state = State::new(1000, &SEED);
    state.table().set_limit_cap(LimitId(1), 20);
    let is_ample = |limits: &[u16], more| {
        state.table().has_ample_capacity_in(limits.iter().copied().map(LimitId), more)
    };
    assert!((1..20).all(|key| has_capacity(&state, key, 1)));
    assert!(is_ample(&[1, 2], 100));
    assert!(has_capacity(&state, 20, 1));
    assert!(!is_ample(&[2, 1], 100));
    assert!(is_ample(&[2], 779) && !is_ample(&[2], 780));
}

proptest! {
    /// A batch keeps a session locked from one check to the next, which must not change any result.
    #[test]
    fn a_batch_has_the_results_of_its_commands_applied_one_by_one(
        requests in prop::collection::vec(
            (0..12_u8, 0..7_usize, prop_oneof![9 => 1..9_u64, 1 => 1020..1040_u64]),
            1..80,
        ),
    ) {
        let [batched, single] = [(); 2].map(|()| State::new(99, &SEED));
        let sessions = [&batched, &single].map(|state| [0, 1].map(|_| state.sessions.open(1, at(0).time)));
        // The first session is the most likely, and session 5 does not exist.
        let [first, second] = sessions[0];
        let sessions = [first, first, first, first, second, second, 5];

        let key = Key::from_words([1 << 56; 2]);
        let charges = &[Charge::new(key, Quota::level(12).unwrap(), 1, LimitId(1))];
        let (mut batch, mut refused) = (CommandBatch::default(), Vec::new());
        for (index, (kind, session, sequence)) in (0..).zip(requests) {
            let id = Some(RequestId::Numbered { session: sessions[session], sequence });
            let command = match kind {
                0 => Command::OpenSession { owner: 2 },
                1 => Command::Amend { charges: 1, amend: Amend::Subtract(2), id },
                2 => Command::Check { charges: 1, id: None },
                _ => Command::Check { charges: 1, id },
            };
            if kind == 3 {
                refused.push((index, Refusal::at_key_cap(None, 1)));
            }
            let charges = &charges[..command.charges()];
            batch.push(command, Operands { charges, ..Operands::default() });
        }

        let (mut found, mut expected) = (Outcomes::default(), Outcomes::default());
        let details = &mut CommandDetails::default();
        batched.apply_batch(&batch, at(1), &refused, Some(&mut found), details);
        for (index, (command, operands)) in batch.iter().enumerate() {
            let mut alone = CommandBatch::default();
            alone.push(command, operands);
            let refused = Vec::from_iter(refusal_at(&refused, index).map(|refusal| (0, refusal)));
            single.apply_batch(&alone, at(1), &refused, Some(&mut expected), details);
            prop_assert_eq!(found.readings(index), expected.readings(index));
        }
        prop_assert_eq!(found.list, expected.list);
        prop_assert_eq!(batched.saved_sessions(), single.saved_sessions());
    }
}
