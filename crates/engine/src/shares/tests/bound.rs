//! Tests that crashes cost a customer at most two shares per voter, and cost small quotas nothing.

use proptest::prelude::*;

use super::*;

impl Cluster {
    /// Writes off a node, and lets it join again. Returns whether it was given a share.
    fn crash(&mut self, node: u64, millis: u64) -> bool {
        assert!(self.step((node, 0), ShareHolderStep::WriteOffEnded, &[], millis));
        self.join(node, millis)
    }

    /// Returns how many units of `quota` are unavailable to a key that has never been checked.
    fn lost(&mut self, quota: Quota, millis: u64) -> u64 {
        let usual = core::mem::replace(&mut self.quota, quota);
        let lost = quota.limit() - self.remaining(99, millis);
        self.quota = usual;
        lost
    }
}

fn of_kind(kind: usize, units: u64) -> Quota {
    let quotas = [
        Quota::sliding(units, MINUTE),
        Quota::fixed(units, MINUTE, Align::Clock),
        Quota::bucket(units, MINUTE, units),
    ];
    quotas[kind].unwrap()
}

proptest! {
    /// The share is 20. A bucket that is used now and then pays late, so its payments are added up.
    #[test]
    fn no_crashes_cost_more_than_two_shares_a_voter_and_small_quotas_nothing(
        kind in 0..3_usize,
        events in prop::collection::vec((1..=4_u64, prop_oneof![1..3000_u64, 1..70_000_u64]), 1..80),
    ) {
        let quota = of_kind(kind, 320);
        let (mut cluster, mut millis, mut payments) = (Cluster::new(quota), 0, Vec::new());
        for (node, pause) in events {
            millis += pause;
            if node <= 3 {
                cluster.crash(node, millis);
            } else if let Quota::Bucket(_) = quota {
                let (map, table) = (cluster.state.outstanding_shares(), cluster.state.table().clone());
                payments.push((millis, map.unpaid_write_off_units(&cluster.charge(1, 0), &table.pin(), at(millis)).unwrap()));
                cluster.check(1, 0, millis);
            }
            let recent = payments.iter().filter(|(paid_at, _)| paid_at + 60_000 > millis);
            prop_assert!(recent.map(|(_, units)| units).sum::<u64>() <= 6 * 20);
            prop_assert!(cluster.lost(quota, millis) <= 6 * 20);
            prop_assert_eq!(cluster.lost(of_kind(kind, 319), millis), 0);
        }
        // Nothing of it lasts.
        prop_assert!(cluster.check(2, 0, millis + 125_000).is_some());
        prop_assert_eq!(cluster.state.share_registry().write_off_count(LIMIT), 0);
    }
}

/// Regression: from the 33rd on, the write-offs of one day moved into the next.
#[test]
fn a_crash_loop_stops_costing_and_costs_the_next_day_nothing() {
    let mut cluster = Cluster::new(day(0, 1024));
    let granted: Vec<bool> = (1..=100).map(|second| cluster.crash(3, second * 1000)).collect();
    assert_eq!(granted.iter().position(|is_granted| !is_granted), Some(3));
    assert_eq!((granted[3..].contains(&true), cluster.lost(day(0, 1024), 101_000)), (false, 4 * 4));
    let shortages: Vec<_> =
        cluster.state.share_registry().shortages(ShareBound { voters: 3 }).collect();
    let until = at(1000).time.after(Period::Day.max_length());
    assert_eq!(shortages, [ShareShortage { limit: LIMIT, shares: 2, until }]);
    (1..=40).for_each(|second| _ = cluster.crash(3, 86_400_000 + second));
    assert_eq!(cluster.lost(day(1, 1024), 86_401_000), 0);
    assert!(cluster.crash(3, until.as_nanos() / 1_000_000));
}

#[test]
fn a_small_quota_neither_waits_for_share_holders_nor_is_decided_from_a_share() {
    let mut cluster = Cluster::new(day(0, 100_000));
    let share = Share::for_limit(LIMIT, [&cluster.quota]).unwrap();
    cluster.quota = day(0, 99_839);
    assert!(share.applies_to(&day(0, 99_840)) && !share.applies_to(&cluster.quota));
    assert_eq!(
        [99_839, 1].map(|cost| cluster.check(1, cost, 1)),
        [Verdict::Allow, Verdict::Deny].map(Some)
    );
}

/// While a member is older, nodes count as it does. What they have stored then keeps its size.
#[test]
fn write_offs_from_before_the_bound_go_on_counting_for_the_quotas_that_they_concern() {
    let mut cluster = Cluster::new(day(0, 1024));
    cluster.state.set_share_bound(None);
    assert!((1..=40).all(|second| cluster.crash(3, second * 1000)));
    let lost = |cluster: &mut Cluster| [1024, 200].map(|units| cluster.lost(day(0, units), 50_000));
    assert_eq!(lost(&mut cluster), [160, 160]);
    cluster.state.set_share_bound(Some(ShareBound { voters: 3 }));
    assert_eq!(lost(&mut cluster), [160, 0]);
}

#[test]
fn forgiving_frees_all_customers_and_the_shares_but_not_of_later_write_offs() {
    for kind in 0..3 {
        let mut cluster = Cluster::new(of_kind(kind, 320));
        assert!(!(0..4).all(|_| cluster.crash(3, 1000)));
        // It has paid, or is set, until those write-offs end.
        let reset = Command::Amend { charges: 1, amend: Amend::Set(0), id: None };
        assert!((1..=3).all(|node| cluster.step((node, 4), ShareHolderStep::Leave, &[], 1000)));
        assert_eq!(cluster.apply(reset, &[cluster.charge(1, 0)], 1000), Outcome::Amended(1));
        assert!(cluster.step((0, 0), ShareHolderStep::Forgive(LIMIT), &[], 1000));
        assert_eq!(
            (cluster.remaining(2, 1000), cluster.state.has_outstanding_shares()),
            (320, false)
        );
        assert!((1..=3).all(|node| cluster.join(node, 1000)) && cluster.crash(3, 1000));
        assert_eq!([1, 2].map(|key| cluster.remaining(key, 1000)), [300, 300]);
    }
}
