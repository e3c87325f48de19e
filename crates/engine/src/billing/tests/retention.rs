//! Tests that a shorter `keep` deletes totals only after its grace period, and as predicted.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use proptest::prelude::*;

use crate::billing::BillingCommand;
use crate::billing::totals::{
    GRACE_PERIOD_SECS, PAGES, RetainedLimit, SavedTotals, Series, TotalsEvent, UNLISTED_KEEP,
};
use crate::billing::totals_store::{DeletionTiming, PlannedDeletion};
use crate::growth_budget::GrowthBudget;
use crate::rules;

use super::{DAY, LIMIT, Node, SERIES};

impl Node {
    /// Returns a node that keeps totals for 30 days, and has a total for each of the last 20.
    fn with_twenty_days() -> Self {
        let mut node = Self::at_noon();
        node.set_keep(30 * DAY);
        for _ in 0..20 {
            node.check(0, 1);
            node.pass(DAY);
        }
        node
    }

    fn set_keep(&self, keep: u32) {
        let series = Series { keep, ..Series::default() };
        let kept = RetainedLimit { limit: LIMIT, id: SERIES, series, charged_since: None };
        self.state.totals_writer().set_retained_limits(vec![kept], self.second());
    }

    fn plan(&self, keep: u32, timing: DeletionTiming) -> Vec<PlannedDeletion> {
        let keeps = BTreeMap::from([(SERIES, keep)]);
        self.state.totals().planned_deletions(&keeps, timing, self.second())
    }

    /// Returns the window ends of the totals that an export lists.
    fn exported(&self) -> Vec<u32> {
        let saved = self.state.totals().snapshot();
        let windows = saved.customers().flat_map(|(_, customer)| &customer.totals);
        let retained = windows
            .filter(|total| saved.series[&SERIES].retains(total.window, saved.last_applied_second));
        retained.map(|total| total.window.ends_at).collect()
    }

    fn sweep_all_pages(&mut self) {
        (0..PAGES / 4).for_each(|_| self.pass(4));
    }

    /// Replaces the totals with the result of encoding and decoding them.
    fn restart(&self) {
        let saved = self.state.totals().snapshot();
        let mut bytes = Vec::new();
        for (id, period) in saved.grace_periods() {
            period.encode(id, &mut bytes);
        }
        saved.encode_head(&mut bytes);
        let mut rest = &bytes[..];
        let heads = core::iter::from_fn(|| SavedTotals::decode_head(&mut rest));
        let mut read = SavedTotals::from_heads(heads.collect());

        bytes.clear();
        saved.encode_extensions(&mut bytes);
        read.decode_extensions(&mut &bytes[..]).unwrap();
        read.pages = saved.pages.clone();
        assert_eq!(read.hash(), saved.hash());
        self.state.totals_writer().restore(read);
    }
}

#[test]
fn a_shorter_keep_deletes_nothing_until_the_last_second_of_its_grace_period() {
    let mut node = Node::with_twenty_days();
    node.set_keep(10 * DAY);
    node.pass(GRACE_PERIOD_SECS - 1);
    assert_eq!(node.exported().len(), 20);
    node.pass(1);
    assert_eq!(node.exported().len(), 3);

    node.set_keep(30 * DAY);
    assert_eq!(node.exported().len(), 3);
    node.sweep_all_pages();
    assert_eq!(node.days(0).len(), 3);
}

#[test]
fn a_cluster_with_an_older_member_deletes_at_once() {
    let node = Node::with_twenty_days();
    node.state.reset_rules_version(rules::CORRECTIONS);
    let [deletion] = &node.plan(10 * DAY, DeletionTiming::AfterGracePeriod)[..] else { panic!() };
    assert_eq!((deletion.at, deletion.totals), (None, 10));
    node.set_keep(10 * DAY);
    assert_eq!(node.exported().len(), 10);
    assert_eq!(node.state.totals().head().grace_periods().count(), 0);
}

/// The policy's time is the wall time, which lags behind the calendar after a clock was set back.
#[test]
fn a_grace_period_starts_no_earlier_than_the_last_command() {
    let mut node = Node::with_twenty_days();
    let series = Series { keep: 10 * DAY, ..Series::default() };
    let kept = RetainedLimit { limit: LIMIT, id: SERIES, series, charged_since: None };
    node.state.totals_writer().set_retained_limits(vec![kept], node.second() - 9 * DAY);
    node.pass(GRACE_PERIOD_SECS - 1);
    assert_eq!(node.exported().len(), 20);
}

#[test]
fn a_node_that_was_stopped_at_the_deadline_can_start_with_the_longer_keep() {
    let mut node = Node::with_twenty_days();
    node.set_keep(10 * DAY);
    node.now = node.now.after(crate::time::Nanos::from_secs((8 * DAY).into()));
    node.set_keep(30 * DAY);
    node.pass(1);
    assert_eq!(node.exported().len(), 20);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Keep(u32),
    KeepAndDeleteNow(u32),
    RemoveLimit,
    /// Removes `keep` from a payment limit, whose series continues.
    RemoveKeep,
    Restart,
    Sweep,
    PassDays(u32),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1..40_u32).prop_map(|days| Step::Keep(days * DAY)),
        1 => (1..40_u32).prop_map(|days| Step::KeepAndDeleteNow(days * DAY)),
        1 => Just(Step::RemoveLimit),
        1 => Just(Step::RemoveKeep),
        2 => Just(Step::Restart),
        1 => Just(Step::Sweep),
        6 => (1..5_u32).prop_map(Step::PassDays),
    ]
}

proptest! {
    /// In the model, a total is deleted for good once it is older than every `keep` of the last
    /// seven days.
    #[test]
    fn totals_follow_the_longest_recent_keep(steps in prop::collection::vec(step(), 1..16)) {
        let mut node = Node::with_twenty_days();
        let mut expected = node.exported();
        let mut keep = 30 * DAY;
        let mut replaced = Vec::new();
        for step in steps {
            match step {
                Step::Keep(next) => {
                    node.set_keep(next);
                    replaced.push((core::mem::replace(&mut keep, next), node.second()));
                }
                Step::KeepAndDeleteNow(next) => {
                    let planned = node.plan(next, DeletionTiming::Immediate);
                    node.set_keep(next);
                    let event = TotalsEvent::EndGracePeriods;
                    node.state.apply_billing(BillingCommand::Event(event, node.now, GrowthBudget::NONE));
                    let count: u64 = planned.iter().map(|deletion| deletion.totals).sum();
                    prop_assert_eq!(count as usize, expected.len() - node.exported().len());
                    keep = next;
                    replaced.clear();
                }
                Step::RemoveLimit => node.keep(false),
                Step::RemoveKeep => node.set_keep(UNLISTED_KEEP),
                Step::Restart => node.restart(),
                Step::Sweep => node.sweep_all_pages(),
                Step::PassDays(days) => node.pass(days * DAY),
            }
            let now = node.second();
            let recent = replaced.iter().filter(|(_, at)| now < at + 7 * DAY);
            let longest = recent.map(|(keep, _)| *keep).fold(keep, u32::max);
            expected.retain(|ends_at| ends_at + longest >= now);
            prop_assert_eq!(&node.exported(), &expected, "after {:?}", step);
        }
    }

    #[test]
    fn each_deadline_deletes_the_predicted_totals(
        changes in prop::collection::vec((1..40_u32, 0..4_u32), 1..5),
    ) {
        let mut node = Node::with_twenty_days();
        let mut planned = Vec::new();
        for (keep_days, days) in changes {
            node.pass(days * DAY);
            planned = node.plan(keep_days * DAY, DeletionTiming::AfterGracePeriod);
            node.set_keep(keep_days * DAY);
        }
        prop_assert_eq!(planned.len(), node.state.totals().head().grace_periods().count());
        for PlannedDeletion { at, totals, .. } in planned {
            node.pass(at.unwrap() - 1 - node.second());
            let before = node.exported().len();
            node.pass(1);
            prop_assert_eq!(before - node.exported().len(), totals as usize);
        }
    }
}
