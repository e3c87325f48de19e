//! Tests that the gaps of a write-off cover every unit that the lost share holder had not flushed.

use alloc::collections::VecDeque;

use crate::billing::totals::from_epoch_secs;
use crate::shares::{Lease, Share, ShareHolderId, ShareHolderStep};
use crate::state::StateContents;

use super::*;

const LEASE: Nanos = Nanos::from_secs(1);

struct Holding {
    node: Node,
    number: u64,
    lease_ends_at: Timestamp,
    /// The seconds in which it has admitted units since it last sent a report.
    unsent: Vec<u32>,
    /// Reports in flight: when each was sent, and the seconds of its units.
    sent: VecDeque<(Timestamp, Vec<u32>)>,
}

impl Holding {
    fn begin() -> Self {
        let node = Node::at_noon();
        let share = Share::for_limit(LIMIT, [&node.charge(0, 0).quota]).unwrap();
        let lease_ends_at = node.now.time;
        let mut holding =
            Self { node, number: 0, lease_ends_at, unsent: Vec::new(), sent: VecDeque::new() };
        holding.step(ShareHolderStep::Join { node: 1, lease: Lease(LEASE), may_idle: false });
        holding.step(ShareHolderStep::Acquire(share));
        holding.flush();
        holding
    }

    fn step(&mut self, step: ShareHolderStep) {
        self.number += 1;
        let command = Command::ShareHolder {
            charges: 1,
            holder: ShareHolderId(1),
            sequence: self.number,
            step,
        };
        assert_eq!(self.node.apply(command, self.node.charge(0, 0), None), Outcome::Accepted);
        self.node.state.observe_time(self.node.now);
    }

    /// Advances time. Meanwhile the share holder admits requests if it is allowed to.
    fn serve(&mut self, millis: u64) {
        for _ in 0..millis / 50 {
            self.node.now = self.node.now.after(Nanos::from_millis(50));
            if self.node.now.time < self.lease_ends_at {
                self.unsent.push(self.node.second());
            }
        }
    }

    fn send(&mut self) {
        self.sent.push_back((self.node.now.time, core::mem::take(&mut self.unsent)));
    }

    fn deliver(&mut self) {
        let (sent_at, _) = self.sent.pop_front().unwrap();
        self.lease_ends_at = sent_at.after(LEASE);
        self.step(ShareHolderStep::Flush { confirmed_suspension: 0 });
    }

    fn flush(&mut self) {
        self.send();
        self.deliver();
    }

    fn repair_clock(&mut self, days: i32) {
        let Node { state, now, .. } = &mut self.node;
        let to = from_epoch_secs(to_epoch_secs(now.utc).saturating_add_signed(days * DAY as i32));
        state.set_clock(state.table_for_clock(*now, to).unwrap());
        now.utc = to;
        state.observe_time(*now);
    }

    /// Passes the totals through their bytes, as a restart does.
    fn restart(&self) {
        let state = &self.node.state;
        let head = state.totals().head();
        let mut bytes = Vec::new();
        head.encode_head(&mut bytes);
        head.encode_extensions(&mut bytes);

        let mut contents: StateContents = state.empty_contents();
        let rest = &mut &bytes[..];
        contents.saved.totals = SavedTotals::decode_head(rest).unwrap();
        contents.saved.totals.decode_extensions(rest).unwrap();
        contents.saved.registry = state.share_registry().clone();
        state.restore(contents);
        state.observe_time(self.node.now);
        assert_eq!(state.totals().head().hash(), head.hash());
    }

    fn write_off(&mut self) -> Vec<Span> {
        self.step(ShareHolderStep::WriteOffEnded);
        let head = self.node.state.totals().head();
        assert!(head.unflushed.is_empty());
        head.series[&SERIES].record.gaps.all().iter().map(|gap| gap.span).collect()
    }
}

/// Regression: the gap was dated by the new time, so the old rows lacked units and said `complete`.
#[test]
fn a_repair_of_the_clock_does_not_move_the_gap_of_an_unresponsive_share_holder() {
    let mut holding = Holding::begin();
    for _ in 0..40 {
        holding.serve(250);
        holding.flush();
    }
    holding.serve(5000);
    holding.repair_clock(2);
    holding.serve(5000);

    assert_eq!(holding.write_off(), [Span { from: NOON + 9, to: NOON + 11 }]);
}

#[test]
fn a_report_that_was_held_up_does_not_hide_the_one_behind_it() {
    let mut holding = Holding::begin();
    holding.send();
    holding.send();
    holding.serve(500);
    holding.send();
    holding.serve(100_000);
    holding.deliver();
    holding.deliver();

    assert_eq!(holding.write_off()[0], Span { from: NOON, to: NOON + 1 });
}

proptest! {
    #[test]
    fn the_gaps_of_a_write_off_cover_all_that_was_not_flushed(
        steps in prop::collection::vec((0..5_u8, 0..1500_u64, -3..4_i32), 0..30),
    ) {
        let mut holding = Holding::begin();
        for (kind, millis, days) in steps {
            holding.serve(millis);
            match kind {
                0 => holding.repair_clock(days),
                1 | 2 if holding.sent.is_empty() => holding.send(),
                1 | 2 => holding.deliver(),
                3 => {
                    holding.node.state.observe_time(holding.node.now);
                    holding.restart();
                }
                _ => {}
            }
        }

        let gaps = holding.write_off();
        let sent = holding.sent.iter().flat_map(|(_, seconds)| seconds);
        for second in sent.chain(&holding.unsent) {
            prop_assert!(gaps.iter().any(|gap| gap.covers(Span::at(*second))), "{second} {gaps:?}");
        }
    }
}
