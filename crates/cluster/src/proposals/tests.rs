//! Tests that a proposal is resent only when that is safe, that every wait ends, and that
//! coalescing does not change outcomes.

use std::sync::atomic::{AtomicU64, Ordering};

use proptest::prelude::*;
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::key::{Key, Seed};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Nanos, Timestamp, UtcTime};
use tollkeeper_platform::clock::ClockReading;

use crate::formats::entry::decode_batch;

use super::*;

/// The waits of the default timing.
const LEADERLESS_NANOS_MAX: u64 = 300_000_000;
const FORWARDED_NANOS_MAX: u64 = 3_000_000_000;

/// A clock that tests set.
#[derive(Default)]
struct ManualClock(AtomicU64);

impl Clocks for ManualClock {
    fn read(&self) -> ClockReading {
        ClockReading { raw: self.0.load(Ordering::Relaxed), wall: 0 }
    }
}

fn new_proposals() -> (Proposals, Arc<ManualClock>) {
    let clock: Arc<ManualClock> = Arc::default();
    (
        Proposals::new(
            7,
            1,
            Arc::clone(&clock) as Arc<dyn Clocks>,
            Timing::DEFAULT,
            Tuning::DEFAULT,
        ),
        clock,
    )
}

fn batch() -> CommandBatch {
    CommandBatch { commands: vec![Command::OpenSession { owner: 7 }], ..CommandBatch::default() }
}

fn charge() -> Charge {
    let quota = Quota::bucket(1, Nanos::from_secs(60), 5).unwrap();
    Charge::new(Key::from_words([1, 2]), quota, 1, LimitId::INLINE)
}

fn entry(term: u64, index: u64) -> LogId {
    LogId { leader_id: openraft::impls::leader_id_adv::LeaderId { term, node_id: 9 }, index }
}

fn now(nanos: u64) -> Option<Now> {
    Some(Now::new(Timestamp::from_nanos(nanos), UtcTime::from_nanos(nanos)))
}

fn forwarded(proposals: &Proposals, term: u64) -> Vec<u64> {
    core::iter::from_fn(|| proposals.next_to_forward(term, |_| true))
        .map(|(id, ..)| id.sequence)
        .collect()
}

#[test]
fn a_proposal_is_forwarded_again_only_once_it_is_known_to_be_lost() {
    let (proposals, _) = new_proposals();
    let answers: Vec<_> = (0..3).map(|_| proposals.submit(&batch(), 5, None)).collect();
    assert_eq!(forwarded(&proposals, 1), [1, 2, 3]);
    // Term 2 has a leader, but entries of term 1 may still arrive. So nothing is forwarded to it.
    proposals.requeue(2);
    assert_eq!(forwarded(&proposals, 2), [0_u64; 0]);
    // One of the three arrives in an entry of term 1.
    proposals.record_applied(entry(1, 10), now(1));
    let id = ProposalId { node: 7, incarnation: 1, sequence: 2 };
    assert!(proposals.is_awaited(&id));
    proposals.complete_batch(&id, Ok(AppliedBatch::default()));
    assert_eq!(forwarded(&proposals, 2), [0_u64; 0]);
    // This is the first entry of term 2, so the other two were lost.
    proposals.record_applied(entry(2, 11), None);
    assert_eq!(forwarded(&proposals, 2), [1, 3]);
    // The connection to the same leader broke. The leader ignores what it has.
    proposals.requeue(2);
    assert_eq!(forwarded(&proposals, 2), [1, 3]);
    drop(answers);
}

#[test]
fn a_resent_proposal_keeps_its_submission_time() {
    let (proposals, clock) = new_proposals();
    proposals.record_applied(entry(1, 10), now(1000));
    clock.0.store(20, Ordering::Relaxed);
    let _answer = proposals.submit(&batch(), 5, None);
    let submitted_at = || proposals.next_to_forward(1, |_| true).unwrap().2;
    clock.0.store(50, Ordering::Relaxed);
    assert_eq!(submitted_at(), Some(UtcTime::from_nanos(1020)));

    clock.0.store(500, Ordering::Relaxed);
    proposals.record_applied(entry(1, 11), now(1500));
    proposals.requeue(1);
    assert_eq!(submitted_at(), Some(UtcTime::from_nanos(1020)));
}

/// One read of a client may bring five batches of 1,024 releases. They once made an entry that no
/// node could apply.
#[test]
fn a_batch_that_no_node_could_apply_is_refused() {
    let (proposals, _) = new_proposals();
    let releases = |count: usize| {
        let release = |number: usize| Command::Release(PermitId((number as u128).to_le_bytes()));
        CommandBatch { commands: (0..count).map(release).collect(), ..CommandBatch::default() }
    };
    let mut refused = proposals.submit(&releases(COMMANDS_MAX + 1), 5, None);
    assert_eq!(refused.try_recv().unwrap().unwrap_err(), SubmitError::Overloaded);
    proposals.submit_without_reply(&releases(COMMANDS_MAX + 1), 5);
    assert_eq!(proposals.waiting(), 0);
    let charges = vec![charge(); 256];
    let commands = vec![Command::Check { charges: 256, id: None }];
    proposals
        .submit_without_reply(&CommandBatch { commands, charges, ..CommandBatch::default() }, 5);
    assert_eq!(proposals.waiting(), 0);
    let largest = releases(COMMANDS_MAX);
    let _answer = proposals.submit(&largest, 5, None);
    let Some((_, ProposalPayload::Batch { body, .. }, _)) = proposals.next_to_forward(1, |_| true)
    else {
        panic!("it is not forwarded");
    };
    let mut read = CommandBatch::default();
    decode_batch(body, &mut read).unwrap();
    assert_eq!(read.commands.len(), COMMANDS_MAX);
}

/// If the policy changed at the moment in which a connection closed, its permits were not released:
/// the releases were refused as stale, and nobody sent them again.
#[test]
fn releases_that_nobody_waits_for_survive_a_change_of_the_policy() {
    let (proposals, _) = new_proposals();
    let commands = vec![Command::Release(PermitId([3; 16]))];
    proposals.submit_without_reply(&CommandBatch { commands, ..CommandBatch::default() }, 5);
    let (id, ProposalPayload::Batch { policy: 5, body }, _) =
        proposals.next_to_forward(1, |_| true).unwrap()
    else {
        panic!("another policy");
    };
    proposals.complete_stale(&id, 6);
    let (again, payload, _) = proposals.next_to_forward(1, |_| true).unwrap();
    assert_eq!(
        (again.sequence, payload),
        (id.sequence + 1, ProposalPayload::Batch { policy: 6, body })
    );
    // Whoever waits resolves its requests by the new policy.
    let mut answer = proposals.submit(&batch(), 5, None);
    let (id, ..) = proposals.next_to_forward(1, |_| true).unwrap();
    proposals.complete_stale(&id, 6);
    assert_eq!(answer.try_recv().unwrap().unwrap_err(), SubmitError::StalePolicy);
    assert_eq!(proposals.waiting(), 1);
}

#[test]
fn proposals_of_other_incarnations_and_nodes_are_not_answered() {
    let (proposals, _) = new_proposals();
    let mut answer = proposals.submit(&batch(), 5, None);
    for id in [
        ProposalId { node: 7, incarnation: 2, sequence: 1 },
        ProposalId { node: 8, incarnation: 1, sequence: 1 },
    ] {
        proposals.complete_batch(&id, Ok(AppliedBatch::default()));
        assert!(answer.try_recv().is_err());
    }
    proposals.complete_batch(
        &ProposalId { node: 7, incarnation: 1, sequence: 1 },
        Err(SubmitError::StalePolicy),
    );
    assert_eq!(answer.try_recv().unwrap().unwrap_err(), SubmitError::StalePolicy);
    assert_eq!(proposals.waiting(), 0);
}

#[test]
fn each_wait_ends_with_the_right_reason() {
    let (proposals, clock) = new_proposals();
    let mut late = proposals.submit(&batch(), 5, Some(100));
    let mut leaderless = proposals.submit(&batch(), 5, None);
    proposals.expire(false);
    assert!(late.try_recv().is_err());
    clock.0.store(100, Ordering::Relaxed);
    proposals.expire(false);
    assert_eq!(late.try_recv().unwrap().unwrap_err(), SubmitError::DeadlineExceeded);
    clock.0.store(LEADERLESS_NANOS_MAX, Ordering::Relaxed);
    proposals.expire(false);
    assert_eq!(leaderless.try_recv().unwrap().unwrap_err(), SubmitError::NoQuorum);
    let mut unknown = proposals.submit(&batch(), 5, Some(1_000));
    assert_eq!(forwarded(&proposals, 1), [3]);
    clock.0.store(LEADERLESS_NANOS_MAX + FORWARDED_NANOS_MAX - 1, Ordering::Relaxed);
    proposals.expire(true);
    assert!(unknown.try_recv().is_err(), "the deadline does not count once a leader took it");
    clock.0.store(LEADERLESS_NANOS_MAX + FORWARDED_NANOS_MAX, Ordering::Relaxed);
    proposals.expire(true);
    assert_eq!(unknown.try_recv().unwrap().unwrap_err(), SubmitError::UnknownOutcome);
}

/// A leader that lost its majority had taken proposals and put them into no entry. Their callers
/// once waited for three seconds and were told that the requests might be charged.
#[test]
fn a_proposal_in_no_entry_is_answered_as_not_charged() {
    let (proposals, clock) = new_proposals();
    let mut answers: Vec<_> = (0..4).map(|_| proposals.submit(&batch(), 5, None)).collect();
    for sequence in 1..=3 {
        assert_eq!(proposals.next_to_forward(1, |_| true).unwrap().0.sequence, sequence);
    }
    // The first proposal is in an entry, the second and third are not. The fourth was not
    // forwarded.
    proposals.return_unproposed([3, 2].into_iter());
    assert_eq!(forwarded(&proposals, 1), [2, 3, 4]);
    proposals.return_unproposed([2, 3, 4].into_iter());
    clock.0.store(LEADERLESS_NANOS_MAX, Ordering::Relaxed);
    proposals.expire(false);
    for answer in &mut answers[1..] {
        assert_eq!(answer.try_recv().unwrap().unwrap_err(), SubmitError::NoQuorum);
    }
    assert!(answers[0].try_recv().is_err());
    clock.0.store(FORWARDED_NANOS_MAX, Ordering::Relaxed);
    proposals.expire(false);
    assert_eq!(answers[0].try_recv().unwrap().unwrap_err(), SubmitError::UnknownOutcome);
    // Proposals that were answered meanwhile do not return.
    proposals.return_unproposed([1, 2].into_iter());
    assert_eq!(forwarded(&proposals, 1), [0_u64; 0]);
}

#[test]
fn a_snapshot_that_skips_entries_leaves_the_outcome_unknown() {
    let (proposals, _) = new_proposals();
    let mut sent = proposals.submit(&batch(), 5, None);
    assert_eq!(forwarded(&proposals, 1), [1]);
    let mut kept = proposals.submit(&batch(), 5, None);
    proposals.record_snapshot(Some(entry(3, 40)), now(9).unwrap());
    assert_eq!(sent.try_recv().unwrap().unwrap_err(), SubmitError::UnknownOutcome);
    assert!(kept.try_recv().is_err());
    assert_eq!(forwarded(&proposals, 3), [2]);
    proposals.stop();
    assert_eq!(kept.try_recv().unwrap().unwrap_err(), SubmitError::UnknownOutcome);
    let mut refused = proposals.submit(&batch(), 5, None);
    assert_eq!(refused.try_recv().unwrap().unwrap_err(), SubmitError::Stopping);
}

/// Regression: an older snapshot failed the proposal too, so a denied call stayed billed.
#[test]
fn a_snapshot_fails_only_the_proposals_that_it_may_contain() {
    // The proposal is forwarded in term 3, after entry 40 was committed.
    for (last, may_contain) in [
        (entry(3, 39), false),
        (entry(3, 40), false),
        (entry(2, 41), false),
        (entry(3, 41), true),
        (entry(4, 41), true),
    ] {
        for is_overdue in [false, true] {
            let (proposals, clock) = new_proposals();
            let billed = CommandBatch { wants_late_outcomes: true, ..batch() };
            let mut answer = proposals.submit(&billed, 5, None);
            proposals.record_committed(40);
            assert_eq!(forwarded(&proposals, 3), [1]);
            // Resending says nothing about the first copy.
            proposals.record_committed(50);
            proposals.requeue(3);
            assert_eq!(forwarded(&proposals, 3), [1]);
            if is_overdue {
                clock.0.store(FORWARDED_NANOS_MAX, Ordering::Relaxed);
                proposals.expire(true);
            }

            proposals.record_snapshot(Some(last), now(9).unwrap());
            let id = ProposalId { node: 7, incarnation: 1, sequence: 1 };
            proposals.complete_batch(&id, Ok(AppliedBatch::default()));
            let expected = may_contain.then_some(SubmitError::UnknownOutcome);
            assert_eq!(answer.try_recv().unwrap().err(), expected, "{last} {is_overdue}");
        }
    }
}

#[test]
fn an_older_snapshot_of_a_later_term_proves_that_a_proposal_is_lost() {
    let (proposals, _) = new_proposals();
    let _answer = proposals.submit(&batch(), 5, None);
    proposals.record_committed(40);
    assert_eq!(forwarded(&proposals, 3), [1]);
    proposals.record_snapshot(Some(entry(4, 40)), now(9).unwrap());
    assert_eq!(forwarded(&proposals, 4), [1]);
}

#[test]
fn a_held_proposal_waits_as_long_as_a_forwarded_one() {
    for (catches_up, fails_at, reason) in [
        (false, FORWARDED_NANOS_MAX, SubmitError::NoQuorum),
        (true, LEADERLESS_NANOS_MAX + FORWARDED_NANOS_MAX, SubmitError::UnknownOutcome),
    ] {
        let (proposals, clock) = new_proposals();
        let expire_at = |nanos| {
            clock.0.store(nanos, Ordering::Relaxed);
            proposals.expire(true);
        };
        let mut answer = proposals.submit(&batch(), 5, None);
        assert!(proposals.hold_until_applied(40));
        expire_at(FORWARDED_NANOS_MAX / 2);
        if catches_up {
            proposals.record_snapshot(Some(entry(3, 40)), now(9).unwrap());
            assert!(!proposals.hold_until_applied(40));
            assert_eq!(forwarded(&proposals, 3), [1]);
        }

        expire_at(fails_at - 1);
        assert!(answer.try_recv().is_err());
        expire_at(fails_at);
        assert_eq!(answer.try_recv().unwrap().unwrap_err(), reason);
    }
}

#[test]
fn proposals_beyond_the_maximum_are_refused() {
    let (proposals, _) = new_proposals();
    let answers: Vec<_> = (0..PENDING_MAX).map(|_| proposals.submit(&batch(), 5, None)).collect();
    let mut over = proposals.submit(&batch(), 5, None);
    assert_eq!(over.try_recv().unwrap().unwrap_err(), SubmitError::Overloaded);

    // A flood of checks leaves room for changes, which are bounded too.
    let submit_change = || proposals.submit_change(Bytes::from_static(b"change"));
    let mut changes: Vec<_> = (0..CHANGE_RESERVE).map(|_| submit_change()).collect();
    assert!(changes.iter_mut().all(|change| change.try_recv().is_err()));
    assert_eq!(submit_change().try_recv().unwrap().unwrap_err(), SubmitError::Overloaded);
    drop(answers);
}

/// Regression: while changes waited in a burst, checks skipped the log.
#[test]
fn a_waiting_change_does_not_make_the_log_look_late() {
    let (proposals, clock) = new_proposals();
    let _change = proposals.submit_change(Bytes::from_static(b"change"));
    assert_eq!(forwarded(&proposals, 1), [1]);
    clock.0.store(FORWARDED_NANOS_MAX / 2, Ordering::Relaxed);
    proposals.expire(true);
    assert_eq!(proposals.log_health(Some(Nanos::from_millis(1))), LogHealth::Healthy);
}

#[test]
fn only_a_later_batch_proves_that_an_overdue_batch_is_lost() {
    let (proposals, clock) = new_proposals();
    let advance = |nanos| {
        clock.0.fetch_add(nanos, Ordering::Relaxed);
        proposals.expire(true);
    };
    let id = |sequence| ProposalId { node: 7, incarnation: 1, sequence };
    let billed = CommandBatch { wants_late_outcomes: true, ..batch() };
    let mut overdue = proposals.submit(&billed, 5, None);
    let _change = proposals.submit_change(Bytes::from_static(b"change"));
    assert_eq!(forwarded(&proposals, 1), [1, 2]);
    advance(FORWARDED_NANOS_MAX);

    proposals.complete_change(&id(2), Ok(ChangeResult::Batch(Vec::new())));
    let _later = proposals.submit(&batch(), 5, None);
    assert_eq!(forwarded(&proposals, 1), [3]);
    advance(0);
    advance(LEADERLESS_NANOS_MAX);
    assert!(overdue.try_recv().is_err());

    proposals.complete_batch(&id(3), Err(SubmitError::StalePolicy));
    advance(0);
    advance(LEADERLESS_NANOS_MAX);
    assert_eq!(overdue.try_recv().unwrap().unwrap_err(), SubmitError::Overloaded);
}

/// When a majority came back, an idle node told some callers that too many requests were waiting.
#[test]
fn a_proposal_that_waited_for_a_leader_is_not_answered_as_overloaded() {
    let (proposals, clock) = new_proposals();
    let mut before = proposals.submit(&batch(), 5, None);
    proposals.expire(false);
    clock.0.store(1, Ordering::Relaxed);
    let mut after = proposals.submit(&batch(), 5, None);
    clock.0.store(1 + LEADERLESS_NANOS_MAX, Ordering::Relaxed);
    proposals.expire(true);
    assert_eq!(before.try_recv().unwrap().unwrap_err(), SubmitError::NoQuorum);
    assert_eq!(after.try_recv().unwrap().unwrap_err(), SubmitError::Overloaded);
}

/// One caller's submission in the property test below.
#[derive(Clone, Debug)]
struct Call {
    checks: u64,
    has_other_command: bool,
    policy: u64,
    deadline: Option<u64>,
    then_expires: bool,
}

fn calls() -> impl Strategy<Value = Vec<Call>> {
    let rare = || proptest::bool::weighted(0.05);
    let fields = (1..12_u64, rare(), rare(), proptest::option::of(0..200_u64), rare());
    let call =
        fields.prop_map(|(checks, has_other_command, is_old, deadline, then_expires)| Call {
            checks,
            has_other_command,
            policy: if is_old { 4 } else { 5 },
            deadline,
            then_expires,
        });
    proptest::collection::vec(call, 1..100)
}

/// Checks on one or two counters. Their outcomes depend on all checks before them.
fn batch_for(call: &Call) -> CommandBatch {
    let quota = Quota::bucket(1, Nanos::from_secs(60), 2000).unwrap();
    let mut checks = if call.has_other_command { batch() } else { CommandBatch::default() };
    for cost in 1..=call.checks {
        let charges = [1, 2]
            .map(|key| Charge::new(Key::from_words([key, key]), quota, cost, LimitId::INLINE));
        let count = 1 + cost as u16 % 2;
        checks.commands.push(Command::Check { charges: count, id: None });
        checks.charges.extend(&charges[..count.into()]);
    }
    checks
}

/// Returns a model log that applies batches as if they were all in one entry, under policy
/// version 5.
fn new_log() -> impl FnMut(&CommandBatch, u64) -> Result<AppliedBatch, SubmitError> {
    let state = State::new(1000, &Seed::new([7; 16]));
    let mut position = 0;
    move |batch, policy| {
        if policy != 5 {
            return Err(SubmitError::StalePolicy);
        }
        let mut applied = AppliedBatch { position, ..AppliedBatch::default() };
        state.apply_batch(
            batch,
            now(1).unwrap(),
            &[],
            Some(&mut applied.outcomes),
            &mut Default::default(),
        );
        position += batch.commands.len() as u32;
        Ok(applied)
    }
}

proptest! {
    #[test]
    fn callers_are_told_the_same_as_if_each_had_its_own_proposal(calls in calls()) {
        let (proposals, clock) = new_proposals();
        let mut answers = Vec::new();
        for call in &calls {
            answers.push(proposals.submit(&batch_for(call), call.policy, call.deadline));
            clock.0.fetch_add(1, Ordering::Relaxed);
            if call.then_expires {
                proposals.expire(false);
            }
        }

        let mut log = new_log();
        while let Some((id, ProposalPayload::Batch { policy, body }, _)) = proposals.next_to_forward(1, |_| true) {
            let mut commands = CommandBatch::default();
            decode_batch(body, &mut commands).unwrap();
            proposals.complete_batch(&id, log(&commands, policy));
        }
        prop_assert_eq!(proposals.waiting(), 0);

        let mut model = new_log();
        for (at, call) in calls.iter().enumerate() {
            let is_late = call.deadline.is_some_and(|nanos| at + nanos as usize <= calls.len());
            let expected = if is_late { Err(SubmitError::DeadlineExceeded) } else { model(&batch_for(call), call.policy) };
            prop_assert_eq!(format!("{:?}", answers[at].try_recv().unwrap()), format!("{expected:?}"));
        }
    }
}

#[test]
fn the_checks_of_a_pool_are_one_proposal_whose_number_counts_them() {
    let (proposals, _) = new_proposals();
    let commands = vec![Command::Check { charges: 1, id: None }];
    let check = CommandBatch { commands, charges: vec![charge()], ..CommandBatch::default() };
    let _answers: Vec<_> = (0..300).map(|_| proposals.submit(&check, 5, None)).collect();
    assert_eq!(proposals.waiting(), 300);
    assert_eq!(forwarded(&proposals, 1), [256, 300]);
}
