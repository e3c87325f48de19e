//! Tests of request deduplication and session eviction.

use alloc::collections::{BTreeMap, BTreeSet};
use core::cmp::Reverse;

use proptest::prelude::*;

use super::*;

fn at(seconds: u64) -> Timestamp {
    Timestamp::from_nanos(0).after(Nanos::from_secs(seconds))
}

proptest! {
    /// Compared with a set of all numbers that were ever done.
    #[test]
    fn a_request_is_remembered_once_done(numbers in prop::collection::vec(
        prop_oneof![1..=20_u64, 1..=3000_u64, 1..=1_000_000_u64], 1..200,
    )) {
        let sessions = Sessions::new(&Seed::new([1; 16]));
        let session = sessions.open(7, at(1));
        let (mut request, mut highest) = (BTreeSet::new(), 0);
        for sequence in numbers {
            let id = RequestId::Numbered { session, sequence };
            let known = sessions.lock(id).find(at(2));
            if sequence + WINDOW <= highest {
                let lowest = highest + 1 - WINDOW;
                prop_assert_eq!(known, Err(SessionError::Stale { lowest }));
                continue;
            }
            let request = (!request.insert(sequence)).then_some(CompletedRequest::default());
            prop_assert_eq!(known, Ok(request));
            sessions.lock(id).mark_completed(None);
            highest = highest.max(sequence);
        }
    }
}

#[test]
fn the_latest_permits_are_remembered() {
    let sessions = Sessions::new(&Seed::new([1; 16]));
    let session = sessions.open(7, at(1));
    let id = |sequence| RequestId::Numbered { session, sequence };
    let permit = |sequence: u64| IssuedPermit {
        id: PermitId(u128::from(sequence).to_le_bytes()),
        expires_at: at(sequence),
        references: 1,
    };
    let issued_count = PERMITS_MAX as u64 + 1;
    for sequence in 1..=issued_count {
        assert_eq!(sessions.lock(id(sequence)).find(at(1)), Ok(None));
        sessions.lock(id(sequence)).mark_completed(Some(permit(sequence)));
    }
    assert_eq!(sessions.lock(id(1)).find(at(1)), Ok(Some(CompletedRequest::default())));
    for sequence in 2..=issued_count {
        let completed =
            CompletedRequest { permit: Some(permit(sequence)), ..CompletedRequest::default() };
        assert_eq!(sessions.lock(id(sequence)).find(at(1)), Ok(Some(completed)));
    }
    sessions.lock(id(issued_count + WINDOW)).mark_completed(None);
    let (_, saved) = sessions.lock_all().snapshot();
    assert_eq!(saved[0].permits, []);
}

#[test]
fn idle_sessions_are_removed_first() {
    let sessions = Sessions::new(&Seed::new([1; 16]));
    let names: BTreeSet<u64> = (0..SESSIONS_MAX).map(|_| sessions.open(7, at(1))).collect();
    assert_eq!(names.len(), SESSIONS_MAX);
    let used = RequestId::Numbered { session: *names.first().unwrap(), sequence: 1 };
    assert_eq!(sessions.lock(used).find(at(500)), Ok(None));
    sessions.open(7, at(602));
    assert_eq!(sessions.lock(used).find(at(602)), Ok(None));
    let evicted = RequestId::Numbered { session: *names.last().unwrap(), sequence: 1 };
    assert_eq!(sessions.lock(evicted).find(at(602)), Err(SessionError::Unknown));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, ..ProptestConfig::default() })]

    /// Regression: one client took all sessions, and nobody else got one for ten minutes. Now
    /// an owner with less than its fair part never loses a session, and everybody gets a new
    /// one.
    #[test]
    fn nobody_loses_a_session_because_others_open_many(
        bursts in prop::collection::vec((0..4_u64, 1..5000_usize, any::<bool>()), 1..8),
    ) {
        let sessions = Sessions::new(&Seed::new([1; 16]));
        let mut opened: BTreeMap<u64, Vec<RequestId>> = BTreeMap::new();
        for (second, (owner, count, is_used)) in (1..).zip(bursts) {
            for _ in 0..count {
                let id = RequestId::Numbered { session: sessions.open(owner, at(second)), sequence: 1 };
                prop_assert_eq!(sessions.lock(id).find(at(second)), Ok(None));
                if is_used {
                    sessions.lock(id).mark_completed(None);
                }
                opened.entry(owner).or_default().push(id);
            }
            prop_assert!(sessions.lock_all().snapshot().1.len() <= SESSIONS_MAX);
        }
        let fair_part = SESSIONS_MAX / opened.len();
        for ids in opened.values().filter(|ids| ids.len() < fair_part) {
            prop_assert!(ids.iter().all(|id| sessions.lock(*id).find(at(9)).is_ok()));
        }
    }
}

/// The sessions that remain when one is opened at `now`, found by scanning all sessions.
fn remaining_sessions(mut sessions: Vec<SavedSession>, now: Timestamp) -> Vec<SavedSession> {
    sessions.retain(|session| now.since(session.used_at) <= IDLE_TIMEOUT);
    if sessions.len() < FEW {
        return sessions;
    }
    let rank = |session: &SavedSession| (session.highest > 0, session.used_at, session.id);
    let mut by_owner: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    for session in &sessions {
        by_owner.entry(session.owner).or_default().push(rank(session));
    }
    let largest = by_owner
        .into_values()
        .max_by_key(|owned| (owned.len(), Reverse(owned.iter().min().copied())));
    let mut evicted = largest.unwrap();
    evicted.sort_unstable();
    evicted.truncate(evicted.len().div_ceil(8));
    sessions.retain(|session| !evicted.contains(&rank(session)));
    sessions
}

const FEW: usize = 20;

proptest! {
    /// Nodes of other versions scan all sessions, and must remove the same ones.
    #[test]
    fn the_same_sessions_go_as_by_a_look_at_all(
        steps in prop::collection::vec((0..5_u8, 0..12_u64, 0..400_u64), 1..200),
    ) {
        let sessions =
            Sessions { sessions_max: FEW, ..Sessions::new(&Seed::new([1; 16])) };
        let (mut now, mut names) = (at(1), Vec::new());
        for (step, number, seconds) in steps {
            match step {
                0 => now = now.after(Nanos::from_secs(seconds)),
                1 | 2 => {
                    let (_, before) = sessions.lock_all().snapshot();
                    let is_full = before.len() == FEW;
                    let stay = if is_full { remaining_sessions(before, now) } else { before };
                    let name = sessions.open(number, now);
                    let (_, mut after) = sessions.lock_all().snapshot();
                    after.retain(|session| session.id != name);
                    prop_assert_eq!(after, stay);
                    names.push(name);
                }
                _ => {
                    let Some(&session) = names.iter().rev().nth(2 * number as usize) else {
                        continue;
                    };
                    let id = RequestId::Numbered { session, sequence: 1 + seconds };
                    if sessions.lock(id).find(now) == Ok(None) && step == 3 {
                        sessions.lock(id).mark_completed(None);
                    }
                }
            }
        }
    }
}

/// Regression: at the maximum number of sessions, each new session scanned all of them. This test
/// took minutes.
#[test]
fn a_new_session_takes_no_look_at_all_others() {
    let sessions = Sessions::new(&Seed::new([1; 16]));
    let owners = 5 * SESSIONS_MAX as u64;
    (0..owners).for_each(|owner| _ = sessions.open(owner, at(1 + owner / 1000)));
    let (_, saved) = sessions.lock_all().snapshot();
    assert_eq!(saved.len(), SESSIONS_MAX);
    assert!(saved.iter().all(|session| session.owner >= owners - SESSIONS_MAX as u64));
}

#[test]
fn sessions_that_remember_no_request_go_first() {
    let sessions = Sessions::new(&Seed::new([1; 16]));
    let used = RequestId::Numbered { session: sessions.open(7, at(1)), sequence: 1 };
    sessions.lock(used).mark_completed(None);
    (0..2 * SESSIONS_MAX).for_each(|_| _ = sessions.open(7, at(2)));
    assert_eq!(sessions.lock(used).find(at(2)), Ok(Some(CompletedRequest::default())));
}
