//! Tests of the conditions for each decision path.

use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::batch::{CommandBatch, CommandDetails, Operands};
use tollkeeper_engine::charge::{ChainPosition, ChargeOn, CostSharing, LimitId};
use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::shares::{FlushWait, Lease, Share, ShareHolderId, ShareHolderStep};
use tollkeeper_engine::time::Nanos;

use super::*;
use crate::check::request::Intent;
use crate::tests::moment;
use crate::{BatchReply, Peers};

const SEED: Seed = Seed::new([7; 16]);
const POLICY: u64 = 77;
const MINUTE: Nanos = Nanos::from_secs(60);

/// The limit of which the node holds a share, and one of which it holds none.
const SHARED: LimitId = LimitId(1);
const EXACT: LimitId = LimitId(2);

/// A node of a cluster. Its table has used up the key `spent` of both limits.
struct Node {
    state: State,
    is_in_contact: bool,
    has_units: bool,
    log_health: LogHealth,
    contact_queries: AtomicU64,
}

impl Peers for Node {
    fn is_in_contact(&self) -> bool {
        self.contact_queries.fetch_add(1, Ordering::Relaxed);
        self.is_in_contact
    }
}

impl Consensus for Node {
    fn try_allow(
        &self,
        _: &[Charge],
        policy: u64,
        now: Now,
        _: &mut Vec<Reading>,
    ) -> Option<Decision> {
        assert_eq!(policy, POLICY);
        self.has_units.then(|| Decision::plain(Verdict::Allow, None, now))
    }

    fn submit(&self, _: &CommandBatch, _: u64, _: Option<u64>, _: Option<FlushWait>) -> BatchReply {
        unreachable!("a chooser submits nothing")
    }

    fn submit_without_reply(&self, _: &CommandBatch, _: u64) {
        unreachable!("a chooser submits nothing")
    }

    fn count_shortcuts(&self, _: u64) {
        unreachable!("a chooser counts nothing")
    }
}

impl Node {
    fn new() -> Self {
        let state = State::new(1000, &SEED);
        let apply = |command, charges: &[Charge]| {
            let (table, operands) = (state.table(), Operands { charges, ..Operands::default() });
            let (clock, details) =
                (&mut DecisionClock::at(moment()), &mut CommandDetails::default());
            state.apply(command, operands, &table.pin(), clock, details);
        };
        for limit in [SHARED, EXACT] {
            let all = Charge { cost: 100, ..charge(limit, "spent") };
            apply(Command::Check { charges: 1, id: None }, &[all]);
        }
        let join = ShareHolderStep::Join { node: 1, lease: Lease(MINUTE), may_idle: false };
        let hold = ShareHolderStep::Acquire(Share {
            limit: SHARED,
            units: 1,
            lifetime: MINUTE,
            is_paid_late: false,
        });
        for (sequence, step) in
            (1..).zip([join, hold, ShareHolderStep::Flush { confirmed_suspension: 0 }])
        {
            apply(
                Command::ShareHolder { charges: 0, holder: ShareHolderId(1), sequence, step },
                &[],
            );
        }
        let (log_health, contact_queries) = (LogHealth::Healthy, AtomicU64::new(0));
        Self { state, is_in_contact: true, has_units: true, log_health, contact_queries }
    }

    /// Returns the decision paths of the requests that `add` adds to one batch.
    fn paths<R>(&self, add: impl FnOnce(&mut Requests) -> R) -> Vec<&'static str> {
        let mut requests = Requests::default();
        add(&mut requests);
        self.select_all(&mut requests, EarlierReads::NONE)
    }

    /// Selects the paths of `requests`, and marks those for the log as submitted.
    fn select_all(&self, requests: &mut Requests, earlier: EarlierReads<'_>) -> Vec<&'static str> {
        let table = self.state.table();
        let (pinned, clock) = (table.pin(), &mut DecisionClock::at(moment()));
        let mut selector =
            PathSelector::new(self, &self.state, &pinned, POLICY, self.log_health, earlier);
        let count = requests.len();
        let path = |index| match selector.select(requests, index, clock, &mut Vec::new()) {
            Ok(DecisionPath::LocalTable) => "own table",
            Ok(DecisionPath::Share(_)) => "memory",
            Ok(DecisionPath::DenialShortcut(_)) => "denial",
            Ok(DecisionPath::Unavailable(_)) => "without log",
            Ok(DecisionPath::Log(_)) => {
                requests.item_mut(index).submit(index, selector.is_denied_by_table);
                "log"
            }
            Err(error) => error.code(),
        };
        (0..count).map(path).collect()
    }

    /// Returns the decision paths of plain checks, one for each charge.
    fn checks(&self, charges: &[Charge]) -> Vec<&'static str> {
        self.paths(|requests| charges.iter().for_each(|charge| _ = check(requests, *charge)))
    }
}

fn charge(limit: LimitId, subject: &str) -> Charge {
    let space = KeySpace::derive(&SEED, [&limit.0.to_le_bytes()[..]]);
    let quota = Quota::bucket(100, MINUTE, 100).unwrap();
    Charge::new(space.key_of_one(subject.as_bytes()), quota, 1, limit)
}

fn check(requests: &mut Requests, charge: Charge) -> usize {
    requests.inline(&[charge], Intent::Charge)
}

#[test]
fn changes_of_state_need_the_log_in_a_cluster() {
    let paths = Node::new().paths(|requests| {
        check(requests, charge(EXACT, "fresh"));
        requests.amend_inline(charge(EXACT, "spent"), Amend::Set(0), None);
        requests.open_session(1);
    });
    assert_eq!(paths, ["log"; 3]);
}

#[test]
fn a_peek_in_a_cluster_takes_the_own_table_and_holds_up_nothing() {
    let paths = Node::new().paths(|requests| {
        requests.inline(&[charge(SHARED, "fresh")], Intent::Peek);
        check(requests, charge(EXACT, "spent"))
    });
    assert_eq!(paths, ["own table", "denial"]);
}

#[test]
fn memory_answers_only_for_a_share_that_has_units() {
    let charges = [charge(SHARED, "fresh"), charge(EXACT, "fresh")];
    assert_eq!(Node::new().checks(&charges), ["memory", "log"]);
    let charges = [charge(SHARED, "spent"), charge(SHARED, "fresh")];
    assert_eq!(Node { has_units: false, ..Node::new() }.checks(&charges), ["denial", "log"]);
}

#[test]
fn memory_overtakes_checks_but_no_other_command() {
    let paths = Node::new().paths(|requests| {
        check(requests, charge(EXACT, "fresh"));
        check(requests, charge(SHARED, "fresh"));
        requests.amend_inline(charge(SHARED, "fresh"), Amend::Set(100), None);
        check(requests, charge(SHARED, "fresh"))
    });
    assert_eq!(paths, ["log", "memory", "log", "log"]);
}

/// Regression: behind the first check for the log, all denials went through the log too.
#[test]
fn the_table_denies_behind_checks_for_the_log() {
    let (node, spent) = (Node::new(), charge(EXACT, "spent"));
    let paths =
        node.checks(&[spent, charge(SHARED, "fresh"), spent, charge(EXACT, "fresh"), spent]);
    assert_eq!(paths, ["denial", "memory", "denial", "log", "denial"]);
    assert_eq!(node.contact_queries.into_inner(), 1);
}

#[test]
fn behind_the_log_only_a_connection_with_denials_reads_the_table() {
    for (had_denials, path) in [(false, "log"), (true, "denial")] {
        let mut requests = Requests::default();
        check(&mut requests, charge(EXACT, "fresh"));
        check(&mut requests, charge(EXACT, "spent"));
        let earlier = EarlierReads { had_denials, ..EarlierReads::NONE };
        assert_eq!(Node::new().select_all(&mut requests, earlier), ["log", path]);
    }
}

#[test]
fn a_denial_overtakes_no_other_command_and_no_charge_of_its_counter() {
    let spent = charge(EXACT, "spent");
    let fresh = charge(EXACT, "fresh");
    let paths = Node::new().paths(|requests| {
        check(requests, spent);
        check(requests, fresh);
        // The pending charge is on a counter that does not deny this check.
        requests.inline(&[fresh, spent], Intent::Charge);
        requests.amend_inline(charge(EXACT, "other"), Amend::Set(0), None);
        check(requests, spent)
    });
    assert_eq!(paths, ["denial", "log", "denial", "log", "log"]);

    let paths = Node::new().checks(&[spent, Charge { on: ChargeOn::Always, ..spent }, spent]);
    assert_eq!(paths, ["denial", "log", "log"]);
}

#[test]
fn a_denial_does_not_overtake_a_check_of_its_chain() {
    let link = |rank, subject| {
        let position = ChainPosition { chain: 0, rank, sharing: CostSharing::Whole };
        Charge { on: ChargeOn::Chain(position), ..charge(EXACT, subject) }
    };
    let spent = charge(EXACT, "spent");
    let paths = Node::new().paths(|requests| {
        requests.inline(&[spent, link(0, "user"), link(1, "pool")], Intent::Charge);
        requests.inline(&[link(0, "other user"), link(1, "pool")], Intent::Charge);
        requests.inline(&[spent, link(0, "user"), link(1, "pool")], Intent::Charge)
    });
    assert_eq!(paths, ["denial", "log", "log"]);
}

#[test]
fn a_denial_in_the_log_does_not_send_later_reads_there() {
    let node = Node::new();
    let spent = charge(EXACT, "spent");
    let read_after = |earlier: &Requests, charge, has_only_checks| {
        let mut requests = Requests::default();
        check(&mut requests, charge);
        let for_each_read = |visit: &mut dyn FnMut(&Requests)| visit(earlier);
        let earlier =
            EarlierReads { pending: Some(&for_each_read), has_only_checks, had_denials: true };
        (node.select_all(&mut requests, earlier)[0], requests)
    };

    let (_, charging) = read_after(&Requests::default(), Charge { cost: 0, ..spent }, true);
    let (path, denied) = read_after(&charging, spent, true);
    assert_eq!(path, "log");
    assert_eq!(read_after(&denied, spent, true).0, "denial");
    assert_eq!(read_after(&denied, spent, false).0, "log");
}

#[test]
fn the_table_denies_nothing_without_contact() {
    let node = Node { is_in_contact: false, ..Node::new() };
    assert_eq!(node.checks(&[charge(EXACT, "spent")]), ["log"]);
}

#[test]
fn a_denial_that_changes_its_counter_needs_the_log() {
    let spent = charge(EXACT, "spent");
    assert_eq!(Node::new().checks(&[Charge { on: ChargeOn::Always, ..spent }]), ["log"]);
    let quota = Quota::bucket(50, MINUTE, 50).unwrap();
    assert_eq!(Node::new().checks(&[Charge { quota, ..spent }]), ["log"]);
}

#[test]
fn a_check_with_an_id_needs_the_log_unless_the_id_may_be_forgotten() {
    let once = Intent::ChargeOnce(RequestId::Numbered { session: 1, sequence: 1 });
    for (charge, path) in [(charge(SHARED, "fresh"), "memory"), (charge(EXACT, "spent"), "denial")]
    {
        assert_eq!(Node::new().paths(|requests| requests.inline(&[charge], once)), ["log"]);
        let paths = Node::new().paths(|requests| {
            let index = requests.inline(&[charge], once);
            requests.item_mut(index).set_id_optional();
        });
        assert_eq!(paths, [path]);
    }
}

#[test]
fn a_late_or_large_check_is_rejected_and_holds_up_nothing() {
    let paths = Node::new().paths(|requests| {
        let late = check(requests, charge(SHARED, "fresh"));
        requests.item_mut(late).set_deadline(moment().time);
        requests.inline(&[charge(EXACT, "fresh"); CHARGES_MAX + 1], Intent::Charge);
        check(requests, charge(EXACT, "spent"))
    });
    assert_eq!(paths, ["DEADLINE_EXCEEDED", "TOO_MANY_ITEMS", "denial"]);
}

#[test]
fn a_log_that_is_not_healthy_gets_no_check_whose_client_retries() {
    for log_health in
        [LogHealth::Late(SubmitError::SlowLog), LogHealth::Stalled(SubmitError::NoQuorum)]
    {
        let paths = Node { log_health, ..Node::new() }.paths(|requests| {
            for subject in ["spent", "fresh"] {
                let index = check(requests, charge(EXACT, subject));
                requests.item_mut(index).set_attempt(Attempt::NotLast);
            }
            check(requests, charge(SHARED, "fresh"));
            // Without a policy, nothing else could answer it.
            check(requests, charge(EXACT, "fresh"))
        });
        assert_eq!(paths, ["denial", "without log", "memory", "log"]);
    }
}
