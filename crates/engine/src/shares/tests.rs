//! Tests of the individual rules for quota shares and write-offs. The cluster simulation tests them
//! in combination.

use alloc::vec::Vec;

use crate::batch::{CommandBatch, CommandDetails, Operands, Outcomes};
use crate::charge::{Amend, Charge, LimitId};
use crate::codec::ByteWriter;
use crate::command::{Command, Outcome};
use crate::decision::{Retry, Verdict};
use crate::key::{Key, Seed};
use crate::kinds::{Boundaries, Period};
use crate::quota::{Align, Quota};
use crate::state::State;
use crate::table::DecisionClock;
use crate::time::{Nanos, Now};

use super::*;

mod bound;

const LIMIT: LimitId = LimitId(1);
const MINUTE: Nanos = Nanos::from_secs(60);

fn at(millis: u64) -> Now {
    Now::default().after(Nanos::from_millis(millis))
}

fn day(number: u32, units: u64) -> Quota {
    let [opens_at, ends_at, next_ends_at] = [0, 1, 2].map(|later| (number + later) * 86_400);
    Quota::calendar(units, Period::Day, Boundaries { opens_at, ends_at, next_ends_at }).unwrap()
}

/// A state in which the nodes 1 to 3 hold shares of one quota.
struct Cluster {
    state: State,
    quota: Quota,
    details: CommandDetails,
}

impl Cluster {
    fn new(quota: Quota) -> Self {
        let state = State::new(1000, &Seed::new([7; 16]));
        state.set_share_bound(Some(ShareBound { voters: 3 }));
        let mut cluster = Self { state, quota, details: CommandDetails::default() };
        assert!((1..=3).all(|node| cluster.join(node, 0)));
        cluster
    }

    /// Makes a node a share holder. Returns whether it was granted the share.
    fn join(&mut self, node: u64, millis: u64) -> bool {
        let join =
            ShareHolderStep::Join { node, lease: Lease(Nanos::from_secs(1)), may_idle: false };
        let hold = ShareHolderStep::Acquire(Share::for_limit(LIMIT, [&self.quota]).unwrap());
        for (number, step) in
            (1..).zip([join, hold, ShareHolderStep::Flush { confirmed_suspension: 0 }])
        {
            assert!(self.step((node, number), step, &[], millis));
        }
        self.state.share_registry().holders().last().unwrap().shares().count() == 1
    }

    fn charge(&self, key: u64, cost: u64) -> Charge {
        Charge::new(Key::from_words([key << 56, key]), self.quota, cost, LIMIT)
    }

    fn apply(&mut self, command: Command, charges: &[Charge], millis: u64) -> Outcome {
        self.state.expire(&mut DecisionClock::at(at(millis)));
        self.details = CommandDetails::default();
        self.state.apply_at(
            command,
            Operands { charges, ..Operands::default() },
            at(millis),
            &mut self.details,
        )
    }

    fn step(
        &mut self,
        (node, sequence): (u64, u64),
        step: ShareHolderStep,
        charges: &[Charge],
        millis: u64,
    ) -> bool {
        let command = Command::ShareHolder {
            charges: charges.len() as u16,
            holder: ShareHolderId(node),
            sequence,
            step,
        };
        self.apply(command, charges, millis) == Outcome::Accepted
    }

    /// Makes a share holder confirm all suspensions.
    fn confirm(&mut self, node: u64, millis: u64) {
        let registry = self.state.share_registry().clone();
        let last_sequence =
            registry.holders().iter().find(|holder| holder.node == node).unwrap().last_sequence + 1;
        assert!(self.step(
            (node, last_sequence),
            ShareHolderStep::Flush { confirmed_suspension: registry.last_suspension() },
            &[],
            millis
        ));
    }

    /// `None`: the check must wait.
    fn check(&mut self, key: u64, cost: u64, millis: u64) -> Option<Verdict> {
        match self.apply(Command::Check { charges: 1, id: None }, &[self.charge(key, cost)], millis)
        {
            Outcome::Decided(decision) => Some(decision.verdict),
            Outcome::AwaitingFlush(_) => None,
            other => panic!("{other:?}"),
        }
    }

    fn remaining(&self, key: u64, millis: u64) -> u64 {
        let (table, mut readings) = (self.state.table(), Vec::new());
        self.state
            .peek(
                &[self.charge(key, 1)],
                &table.pin(),
                &mut DecisionClock::at(at(millis)),
                &mut readings,
            )
            .unwrap();
        readings[0].remaining()
    }

    /// Returns `None` unless a share holder allows a check at its own time `now`, and otherwise
    /// whether the flush is urgent.
    fn admit(&self, cost: u64, applied: Now, now: Now) -> Option<bool> {
        self.admit_behind(cost, applied, now, now)
    }

    /// The same, while the leader's clock may show `latest`.
    fn admit_behind(&self, cost: u64, applied_at: Now, now: Now, latest: Now) -> Option<bool> {
        let (outstanding, window_end_margin) =
            (self.state.outstanding_shares(), Nanos::from_millis(25));
        let shares = [Share::for_limit(LIMIT, [&self.quota]).unwrap()].into();
        let (terms, pending) = (
            ShareTerms { applied_at, outstanding, shares, window_end_margin },
            PendingUnits::default(),
        );
        let (mut journal, table) = (pending.journal(0), self.state.table());
        terms.admit(
            &[self.charge(1, cost)],
            &mut journal,
            &table.pin(),
            now,
            latest.time,
            &mut Vec::new(),
        )?;
        Some(journal.is_urgent())
    }

    /// Writes off node 3, and lets the others leave.
    fn lose_one(&mut self, millis: u64) {
        assert!(self.step((3, 0), ShareHolderStep::WriteOffEnded, &[], millis));
        assert!(
            self.step((1, 4), ShareHolderStep::Leave, &[], millis)
                && self.step((2, 4), ShareHolderStep::Leave, &[], millis)
        );
    }
}

#[test]
fn a_share_is_that_of_the_smallest_tier_that_has_one() {
    let units = |quotas: &[Quota]| Share::for_limit(LIMIT, quotas).map(|share| share.units);
    let minute = |units| Quota::sliding(units, MINUTE).unwrap();
    assert_eq!([15, 16, 60].map(|of| units(&[minute(of)])), [None, Some(1), Some(3)]);
    assert_eq!(units(&[minute(600), minute(10), minute(60)]), Some(3));
    assert_eq!(units(&[day(0, 100), day(0, 1_000_000)]), Some(50));
    assert_eq!([255, 10_000].map(|of| units(&[day(0, of)])), [None, Some(39)]);
    assert_eq!(
        units(&[Quota::fixed(60, MINUTE, Align::First).unwrap(), Quota::level(60).unwrap()]),
        None
    );
}

#[test]
fn the_last_units_wait_until_all_share_holders_have_reported() {
    let mut cluster = Cluster::new(Quota::sliding(60, MINUTE).unwrap());
    assert_eq!(cluster.check(1, 51, 1), Some(Verdict::Allow));
    assert_eq!(cluster.check(1, 1, 2), None);
    assert!(cluster.step(
        (1, 4),
        ShareHolderStep::Flush { confirmed_suspension: 1 },
        &[cluster.charge(1, 2)],
        3
    ));
    // Seven units are left, and two share holders may have used three each.
    assert_eq!([2, 1].map(|cost| cluster.check(1, cost, 4)), [None, Some(Verdict::Allow)]);
    [2, 3].into_iter().for_each(|node| cluster.confirm(node, 5));
    assert_eq!(
        [6, 1].map(|cost| cluster.check(1, cost, 6)),
        [Verdict::Allow, Verdict::Deny].map(Some)
    );
}

#[test]
fn the_share_of_an_unresponsive_share_holder_is_denied_for_a_second() {
    let mut cluster = Cluster::new(Quota::fixed(60, MINUTE, Align::Clock).unwrap());
    assert_eq!(cluster.check(1, 58, 1), None);
    [1, 2].into_iter().for_each(|node| cluster.confirm(node, 2));
    assert_eq!([400, 401].map(|millis| cluster.check(1, 58, millis)), [None, Some(Verdict::Deny)]);
    assert_eq!(cluster.details.readings[0].retry(), Retry::After(Nanos::from_secs(1)));
    assert_eq!((cluster.check(1, 57, 402), cluster.remaining(1, 402)), (Some(Verdict::Allow), 3));
}

#[test]
fn reports_count_once_and_in_order() {
    let mut cluster = Cluster::new(Quota::sliding(60, MINUTE).unwrap());
    let (report, charges) =
        (ShareHolderStep::Flush { confirmed_suspension: 0 }, [cluster.charge(1, 3)]);
    assert_eq!(
        [5, 4, 4, 5].map(|number| cluster.step((1, number), report, &charges, 1)),
        [false, true, false, true]
    );
    assert_eq!(
        [10_000, 10_001].map(|millis| cluster.step(
            (1, 0),
            ShareHolderStep::WriteOffSilent,
            &[],
            millis
        )),
        [false, true]
    );
    assert!(!cluster.step((1, 6), report, &charges, 10_002));
    assert_eq!(cluster.remaining(1, 10_002), 60 - 6 - 3);
}

#[test]
fn a_write_off_counts_in_a_window_as_long_as_a_charge_would() {
    for (quota, share, ends_at) in [
        (Quota::fixed(60, MINUTE, Align::Clock).unwrap(), 3, 60_000),
        // The 76 sub-windows from the one that has the write-off.
        (Quota::sliding(60, MINUTE).unwrap(), 3, 70_541),
        (day(0, 1024), 4, 86_400_000),
    ] {
        let (mut cluster, all) = (Cluster::new(quota), quota.limit());
        cluster.lose_one(10_000);
        assert_eq!(
            [all - share + 1, all - share].map(|cost| cluster.check(1, cost, 10_001)),
            [Verdict::Deny, Verdict::Allow].map(Some)
        );
        assert_eq!(
            [ends_at - 1, ends_at].map(|millis| cluster.remaining(2, millis)),
            [all - share, all]
        );
        cluster.check(2, 0, 3 * 86_400_000 / 2);
        assert_eq!(cluster.state.has_outstanding_shares(), matches!(quota, Quota::Calendar(_)));
    }
}

#[test]
fn a_bucket_pays_a_write_off_once() {
    let mut cluster = Cluster::new(Quota::bucket(60, MINUTE, 64).unwrap());
    cluster.lose_one(1000);
    assert_eq!(
        [61, 60].map(|cost| cluster.check(1, cost, 1000)),
        [Verdict::Deny, Verdict::Allow].map(Some)
    );
    assert_eq!([64_000, 65_000].map(|millis| cluster.remaining(1, millis)), [63, 64]);
    assert_eq!([64_999, 65_000].map(|millis| cluster.remaining(2, millis)), [60, 64]);
}

#[test]
fn without_a_bound_a_bucket_with_a_small_override_pays_its_burst_at_most() {
    let mut cluster = Cluster::new(Quota::bucket(100_000, MINUTE, 100_000).unwrap());
    cluster.state.set_share_bound(None);
    cluster.lose_one(1000);
    cluster.quota = Quota::bucket(10, MINUTE, 10).unwrap();
    assert_eq!(
        [1000, 7000].map(|millis| cluster.check(1, 1, millis)),
        [Verdict::Deny, Verdict::Allow].map(Some)
    );
}

/// A single node goes on with the write-offs of a restored cluster, and keeps its caps itself.
#[test]
fn a_bucket_without_capacity_for_its_flag_holds_the_share_back() {
    let mut cluster = Cluster::new(Quota::bucket(60, MINUTE, 64).unwrap());
    cluster.lose_one(1000);
    cluster.state.table().set_limit_cap(LimitId::INLINE, 0);
    assert_eq!(
        [30, 30, 1].map(|cost| cluster.check(1, cost, 1000)),
        [Verdict::Allow, Verdict::Allow, Verdict::Deny].map(Some)
    );
}

#[test]
fn a_reset_lifts_a_write_off() {
    let mut cluster = Cluster::new(day(0, 1024));
    cluster.lose_one(1000);
    let reset = Command::Amend { charges: 1, amend: Amend::Set(0), id: None };
    assert_eq!(cluster.apply(reset, &[cluster.charge(1, 0)], 2000), Outcome::Amended(1));
    assert_eq!([1, 2].map(|key| cluster.remaining(key, 3000)), [1024, 1020]);
}

#[test]
fn a_report_for_an_unknown_window_is_written_off() {
    let mut cluster = Cluster::new(day(0, 1024));
    let future = Charge { quota: day(9, 1024), ..cluster.charge(1, 2) };
    assert!(cluster.step((1, 4), ShareHolderStep::Flush { confirmed_suspension: 0 }, &[future], 1));
    assert_eq!(
        (cluster.state.share_registry().holders().len(), cluster.remaining(1, 2)),
        (2, 1020)
    );
}

#[test]
fn only_checks_overtake_a_command_that_waits() {
    let cluster = Cluster::new(Quota::sliding(60, MINUTE).unwrap());
    let (check, mut batch) = (Command::Check { charges: 1, id: None }, CommandBatch::default());
    let add = Command::Amend { charges: 1, amend: Amend::Add(1), id: None };
    for (command, key, cost) in [(check, 1, 60), (check, 2, 1), (add, 2, 0), (check, 2, 1)] {
        batch.push(
            command,
            Operands { charges: &[cluster.charge(key, cost)], ..Operands::default() },
        );
    }
    let mut outcomes = Outcomes::default();
    cluster.state.apply_batch(
        &batch,
        at(1),
        &[],
        Some(&mut outcomes),
        &mut CommandDetails::default(),
    );
    let waits = outcomes.list.iter().map(|outcome| matches!(outcome, Outcome::AwaitingFlush(_)));
    assert_eq!(waits.collect::<Vec<_>>(), [true, false, true, true]);
}

#[test]
fn a_ledger_is_read_as_it_was_written() {
    let mut cluster = Cluster::new(Quota::sliding(60, MINUTE).unwrap());
    assert!(cluster.step((3, 0), ShareHolderStep::WriteOffEnded, &[], 5));
    assert_eq!(cluster.check(1, 57, 6), None);
    let registry = cluster.state.share_registry().clone();
    let words = registry.to_words().unwrap();
    let read = |words: &[u64]| {
        let mut bytes = Vec::new();
        bytes.write_u64s(words);
        ShareRegistry::read(&mut &bytes[..])
    };
    assert_eq!(read(&words), Some(registry));
    for at in 0..words.len() {
        assert_eq!(read(&words[..at]), None);
        // Whatever a damaged word leaves valid must not make a later command panic.
        let mut damaged = words.clone();
        damaged[at] = u64::MAX;
        if let Some(registry) = read(&damaged) {
            let mut contents = cluster.state.empty_contents();
            contents.saved.registry = registry;
            cluster.state.restore(contents);
            cluster.check(1, 57, 2000);
        }
    }
    assert_eq!((ShareRegistry::default().to_words(), ShareRegistry::default().hash()), (None, 0));
}

#[test]
fn a_report_is_urgent_for_a_filling_share_a_near_limit_and_a_short_or_ending_window() {
    let fixed = |seconds| Quota::fixed(1600, Nanos::from_secs(seconds), Align::Clock).unwrap();
    // Each share is 100 units, so 300 are outstanding.
    for (seconds, used, cost, millis, is_urgent) in [
        (60, 1, 25, 0, false),
        (60, 1, 26, 0, true),
        (60, 1000, 1, 0, false),
        (60, 1001, 1, 0, true),
        (10, 1, 1, 0, false),
        (9, 1, 1, 0, true),
        (60, 1, 1, 59_874, false),
        (60, 1, 1, 59_875, true),
    ] {
        let mut cluster = Cluster::new(fixed(seconds));
        assert_eq!(cluster.check(1, used, 0), Some(Verdict::Allow));
        let found = cluster.admit(cost, at(0), at(millis));
        assert_eq!(found, Some(is_urgent), "{seconds} s, {used} + {cost} at {millis}");
    }
}

/// The log may exhaust a suspended counter in entries that the share holder has not applied yet.
#[test]
fn a_counter_opens_by_the_time_of_the_log_and_not_by_the_clock_of_a_share_holder() {
    let mut cluster = Cluster::new(Quota::sliding(60, MINUTE).unwrap());
    assert!(cluster.admit(1, at(0), at(0)).is_some());
    assert_eq!(cluster.check(1, 58, 1), None);
    assert_eq!(
        [1, 2000, 2001].map(|applied| cluster.admit(1, at(applied), at(2500)).is_some()),
        [false, false, true]
    );
}

/// Regression: after a pause, a share holder applied an entry from before midnight, which moved its
/// time backwards. The requests that it then allowed were billed to the previous day.
#[test]
fn a_share_holder_leaves_a_window_to_the_log_once_it_may_have_ended() {
    let cluster = Cluster::new(day(0, 1024));
    let evening = at(86_399_200);
    let admits = |applied, latest| cluster.admit_behind(1, applied, evening, latest).is_some();

    assert!(admits(evening, at(86_399_974)));
    assert!(!admits(evening, at(86_399_975)));
    // The check was resolved by the old time, and the node has caught up since.
    assert!(!admits(at(86_400_700), at(86_400_700)));
}
