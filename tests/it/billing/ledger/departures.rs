//! Tests that totals match the ledger, or report a gap, when nodes are removed, replaced or
//! restarted on a full disk.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;
use tollkeeper_testkit::{Fleet, Output, avoid_midnight, eventually, http, reserve, until};

use super::callers::{Callers, Clock, POLICY, Reply, Work};
use super::model::{CallerOutcome, Ledger, Span};
use super::site::step_wall_time_to;
use super::totals::Totals;
use crate::support::link_proxies::NODES;

/// No request of these passes uncounted.
const WORK: [Work; 6] = [
    Work::Check("closed"),
    Work::Check("local"),
    Work::Check("memory"),
    Work::Check("plan"),
    Work::CheckWithId("local"),
    Work::Report,
];

/// How far a gap may extend around a time of death, even on an overloaded machine.
const GAP_BEFORE_MAX: Duration = Duration::from_secs(15);
const GAP_AFTER_MAX: Duration = Duration::from_secs(5);

struct Shop {
    fleet: Fleet,
    http: Vec<SocketAddr>,
    /// The present number of each node.
    numbers: [u64; NODES],
    ledger: Ledger,
    clock: Clock,
}

impl Shop {
    fn plan(name: &str) -> Fleet {
        Self::plan_with(name, POLICY)
    }

    fn plan_with(name: &str, policy: &str) -> Fleet {
        Fleet::plan(name, &format!("schema = 1{policy}"), NODES)
            .with_flags(&["--election-timeout=500ms", "--answer-within=300ms"])
    }

    fn start(mut fleet: Fleet) -> Self {
        let http = reserve(NODES);
        for (node, address) in http.iter().enumerate() {
            fleet.environment[node].push(("TOLLKEEPER_HTTP".to_owned(), address.to_string()));
        }
        Self {
            fleet: fleet.started(NODES),
            http,
            numbers: [1, 2, 3],
            ledger: Ledger::default(),
            clock: Clock::default(),
        }
    }

    fn follower(&self) -> usize {
        (self.fleet.leader() + 1) % NODES
    }

    fn under_load(&mut self, work: impl FnOnce(&mut Self)) {
        let callers = Callers::start(&self.http, self.clock, &WORK);
        until("a row", || !self.totals().rows.is_empty());
        work(self);
        self.ledger.entries.extend(callers.finish().entries);
    }

    /// Has a node allow requests without the log for some seconds.
    fn accumulate_deferred_writes(&mut self, node: usize, seconds: u64) {
        let callers = Callers::start(&self.http[node..=node], self.clock, &[Work::Check("local")]);
        until("a debt", || self.fleet.node(node).metric("tollkeeper_local_units_open") > 0);
        sleep(Duration::from_secs(seconds));
        self.ledger.entries.extend(callers.finish().entries);
    }

    fn step_wall_time_to(&mut self, time: &str) {
        step_wall_time_to(&self.fleet, &mut self.clock, time.parse().unwrap());
    }

    fn await_answers_from_memory(&self, node: usize) {
        until("answers from memory", || {
            self.fleet.node(node).metric_sum("tollkeeper_checks_from_memory_total") > 0
        });
    }

    fn restart(&mut self, node: usize) {
        self.fleet.stop(node);
        self.fleet.nodes[node] = Some(self.fleet.start_as(node, self.numbers[node]).wait_ready());
        self.fleet.await_ready();
    }

    /// Replaces a node that has ended.
    fn replace(&mut self, node: usize) {
        self.replace_with(node, &[]);
    }

    fn replace_with(&mut self, node: usize, options: &[&str]) -> Output {
        std::fs::remove_dir_all(self.fleet.data_directory(node)).unwrap();
        let old = self.numbers[node].to_string();
        self.numbers[node] += 10;
        let new = self.numbers[node].to_string();

        let starting = self.fleet.start_as(node, self.numbers[node]);
        let command = [&["cluster", "replace", &old, &new], options].concat();
        let output = eventually(|| {
            let output = self.fleet.leader_command(&command);
            if output.code == 0 { Ok(output) } else { Err(output) }
        });
        self.fleet.nodes[node] = Some(starting.wait_ready());
        self.fleet.await_ready();
        output
    }

    /// Kills a node under load, and waits until the log has marked it as away. Returns its time of
    /// death.
    fn crash_under_load(&mut self, node: usize) -> Timestamp {
        let mut died_at = Timestamp::MIN;
        self.under_load(|shop| {
            shop.await_answers_from_memory(node);
            shop.fleet.kill(node);
            died_at = shop.clock.now();
            until("the node is away", || {
                let admin = shop.fleet.node_addresses[shop.fleet.leader()].admin;
                let totals = http::post(admin, "/v1/history/totals", r#"{"api":"bill"}"#).json();
                !totals["away"][shop.numbers[node].to_string()].is_null()
            });
        });
        died_at
    }

    /// Returns the error of removing a node with a time of death.
    fn refusal(&self, node: usize, died_at: impl ToString) -> String {
        let node = self.numbers[node].to_string();
        let died_at = died_at.to_string();
        let output =
            self.fleet.leader_command(&["cluster", "remove", &node, "--died-at", &died_at]);
        assert_eq!(output.code, 2, "{output:?}");
        output.stderr
    }

    /// Replaces a dead node, and asserts that its gap is short and explains every difference.
    #[allow(clippy::print_stdout, reason = "the gap's length is worth reading")]
    fn replace_dead_node(&mut self, node: usize, died_at: Timestamp) {
        let old = self.numbers[node];
        let output = self.replace_with(node, &["--died-at", &died_at.to_string()]);
        self.judge();

        let totals = self.totals();
        let lost = totals.gaps_of("plan").into_iter().filter(|gap| gap.cause == "node_lost");
        let mut gaps: Vec<_> = lost.collect();
        gaps.dedup();
        let [gap] = gaps[..] else { panic!("{gaps:?}") };
        let Span { from, to } = gap.span;
        println!("the node died at {died_at}, and its gap is from {from} to {to}");
        assert_eq!(gap.direction, "both");
        assert!(died_at - GAP_BEFORE_MAX < from && from <= died_at, "{died_at} {gap:?}");
        assert!(died_at < to && to < died_at + GAP_AFTER_MAX, "{died_at} {gap:?}");
        assert!(output.stdout.contains(&format!("from {from} to {to}")), "{output:?}");

        let audit = format!("time of death of cluster member {old}");
        let time = format!("{died_at:.0}");
        until("the audit line", || {
            let mut logs = self.fleet.running().into_iter().map(|node| self.fleet.node(node).log());
            logs.any(|log| log.lines().any(|line| line.contains(&audit) && line.contains(&time)))
        });
        self.fleet.assert_tables_are_equal();
    }

    fn totals(&self) -> Totals {
        Totals::read(self.fleet.node_addresses[self.fleet.leader()].admin)
    }

    /// Waits until the totals agree with the ledger, and returns the causes of their gaps.
    fn judge(&self) -> Vec<String> {
        assert!(self.ledger.count(|entry| entry.outcome == CallerOutcome::Yes) > 0);
        let totals = eventually(|| {
            let totals = self.totals();
            let differences = self.ledger.differences(&totals);
            if differences.is_empty() { Ok(totals) } else { Err(differences) }
        });
        totals.rows.into_iter().flat_map(|row| row.gaps).map(|gap| gap.cause).collect()
    }

    fn assert_no_gaps(&self) {
        self.judge();
        let mut rows = self.totals().rows;
        rows.retain(|row| !row.gaps.is_empty());
        assert_eq!(rows, []);
    }
}

/// Regression: a removed node served on, and the rows that lacked its units said `complete`.
#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn a_node_that_is_removed_settles_first_and_admits_nothing_more() {
    let mut shop = Shop::start(Shop::plan("ledger-removal"));
    let node = shop.follower();
    let callers = Callers::start(&shop.http, Clock::default(), &WORK);
    until("a row", || !shop.totals().rows.is_empty());
    shop.fleet
        .leader_command(&["override", "set", "bill.reserved", "account=ada", "off"])
        .assert_success();
    shop.fleet
        .leader_command(&["cluster", "remove", &shop.numbers[node].to_string()])
        .assert_success();

    // A limit that is off would need a gap, which the node could not send any more.
    for path in ["/open", "/local", "/memory", "/reserved"] {
        let body = json!({ "api": "bill", "method": "GET", "path": path, "attributes": { "account": "ada" } });
        let reply = Reply::to(shop.http[node], "/v1/check", &body);
        assert!(matches!(reply, Reply::DeniedLocally(_) | Reply::Unavailable), "{reply:?}");
    }
    shop.fleet.stop(node);
    shop.ledger = callers.finish();
    shop.assert_no_gaps();
}

/// Regression: a crashed node's gap lasted until its replacement.
#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn the_gap_of_a_dead_follower_ends_at_its_time_of_death() {
    avoid_midnight();
    let mut shop = Shop::start(Shop::plan("ledger-dead-follower"));
    let node = shop.follower();
    let leader = shop.fleet.leader();
    let died_at = shop.crash_under_load(node);

    let hour = Duration::from_secs(3600);
    assert!(shop.refusal(node, died_at + hour).contains("is in the future"));
    assert!(shop.refusal(node, "2026-11-30").contains("must be a time"));
    assert!(shop.refusal(leader, died_at - hour).contains("is running"));
    shop.replace_dead_node(node, died_at);
}

#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn the_last_contact_of_a_dead_leader_survives_snapshots_and_restarts() {
    avoid_midnight();
    let mut shop = Shop::start(Shop::plan("ledger-dead-leader"));
    let node = shop.fleet.leader();
    let died_at = shop.crash_under_load(node);
    let too_early = died_at - GAP_BEFORE_MAX;
    let last_contact = |shop: &Shop| -> Timestamp {
        let refusal = shop.refusal(node, too_early);
        let (_, time) =
            refusal.split_once("last contact with the cluster was at ").expect(&refusal);
        time.trim().parse().unwrap()
    };
    let before = last_contact(&shop);
    assert!(too_early < before && before <= died_at, "{before} {died_at}");

    let survivors = shop.fleet.running();
    shop.fleet.admin_command(survivors[0], &["cluster", "snapshot"]).assert_success();
    shop.fleet.stop_all();
    shop.fleet.restart(&survivors);
    shop.fleet.await_ready();

    // The restart can shift the cluster's wall time slightly.
    let after = last_contact(&shop);
    assert!(after.duration_since(before).as_secs().abs() <= 1, "{before} {after}");
    shop.replace_dead_node(node, died_at);
}

/// Regression: each replacement gave all rows a gap.
#[test]
#[ignore = "takes long; .ci/long runs it"]
fn long_a_month_of_planned_work_on_every_node_has_no_gap() {
    let mut fleet = Shop::plan_with("ledger-planned", &POLICY.replace("/day", "/month"));
    if !fleet.fake_clocks() {
        return;
    }
    let mut shop = Shop::start(fleet);

    for (node, day) in ["01", "06", "11"].into_iter().enumerate() {
        shop.step_wall_time_to(&format!("2050-03-{day}T12:00:00Z"));
        shop.under_load(|shop| {
            shop.await_answers_from_memory(node);
            shop.restart(node);
        });
    }
    for day in ["16", "21", "31"] {
        shop.step_wall_time_to(&format!("2050-03-{day}T12:00:00Z"));
        let is_old = |node: &usize| shop.numbers[*node] <= NODES as u64;
        let node = [shop.fleet.leader(), 0, 1, 2].into_iter().find(is_old).unwrap();
        shop.under_load(|shop| {
            shop.await_answers_from_memory(node);
            shop.fleet.stop(node);
            // Long enough for the leader to miss it.
            sleep(Duration::from_secs(3));
            shop.replace(node);
        });
    }

    shop.step_wall_time_to("2050-04-02T00:00:00Z");
    until("final rows", || shop.totals().rows.iter().all(|row| row.is_final));
    shop.assert_no_gaps();
    shop.fleet.assert_tables_are_equal();
}

/// Regression: a node's deferred writes produced no row and no gap once their limit was removed.
#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn deferred_writes_on_a_limit_that_is_removed_meanwhile_leave_a_gap() {
    avoid_midnight();
    let mut shop = Shop::start(Shop::plan("ledger-unkept"));
    shop.fleet.stop(1);
    shop.fleet.stop(2);
    shop.accumulate_deferred_writes(0, 1);
    shop.fleet.stop(0);

    shop.fleet.restart(&[1, 2]);
    shop.fleet.await_ready();
    let others = POLICY.lines().filter(|line| !line.starts_with("local"));
    let policy = format!("schema = 1{}", Vec::from_iter(others).join("\n"));
    let path = shop.fleet.directory.write("fewer.toml", &policy);
    shop.fleet.leader_command(&["policy", "apply", &path]).assert_success();

    shop.fleet.restart(&[0]);
    shop.judge();
    // Checks that were sent to the stopped leader leave a gap `in_doubt` besides.
    let totals = shop.totals();
    let gaps = totals.gaps_of("local");
    assert!(gaps.iter().any(|gap| gap.cause == "uncounted"), "{gaps:?}");
}

/// Regression: the gap began when a leader missed the node, and there had been no leader.
#[test]
#[ignore = "takes long; .ci/long runs it"]
fn long_answers_of_a_node_that_is_lost_without_witnesses_lie_in_its_gap() {
    let mut shop = Shop::start(Shop::plan("ledger-lost"));
    // The graceful shutdown must not count as proof that the next incarnation has no deferred
    // writes.
    shop.under_load(|shop| shop.restart(0));
    shop.fleet.leader_command(&["cluster", "snapshot"]).assert_success();
    shop.fleet.kill(1);
    shop.fleet.kill(2);
    shop.accumulate_deferred_writes(0, 15);
    shop.fleet.kill(0);
    shop.fleet.restart(&[1, 2]);
    shop.replace(0);

    assert!(shop.judge().contains(&"node_lost".to_owned()));
    let close = shop.fleet.leader_command(&["history", "totals", "bill", "--csv"]).assert_success();
    assert!(close.stdout.lines().any(|line| line.ends_with(",both")), "{close:?}");
    assert!(close.stderr.contains("0 can only be too low"), "{close:?}");
}

/// Regression: a node could store neither its deferred writes nor their gap.
#[test]
#[ignore = "takes long; .ci/long runs it"]
fn long_deferred_writes_survive_a_stop_and_a_crash_on_a_full_disk() {
    let mut fleet = Shop::plan("ledger-full");
    if !fleet.mount_small_disks(64) {
        return;
    }
    let mut shop = Shop::start(fleet);
    shop.under_load(|_| ());

    for is_graceful in [true, false] {
        shop.fleet.stop(1);
        shop.fleet.stop(2);
        until("no leader", || {
            http::get(shop.fleet.node_addresses[0].admin, "/readyz").status != 200
        });
        let fill = format!("! cat /dev/zero >{}/ballast 2>/dev/null", shop.fleet.data_directory(0));
        shop.fleet.namespaces[0].as_ref().unwrap().run(&fill);
        shop.accumulate_deferred_writes(0, 2);
        if is_graceful {
            // Its exit code may say that it could not close its log.
            let daemon = shop.fleet.nodes[0].take().unwrap();
            daemon.terminate();
            let _ = daemon.wait();
        } else {
            shop.fleet.kill(0);
        }

        // An empty file makes 0.4.0, which knows no reserve, leave a gap.
        let is_empty = format!("test $(stat -c %s {}/debts) = 0", shop.fleet.data_directory(0));
        shop.fleet.namespaces[0].as_ref().unwrap().run(&is_empty);

        shop.fleet.clear_disk(0);
        shop.fleet.restart(&[0, 1, 2]);
        shop.fleet.await_ready();
        assert_eq!(shop.judge().contains(&"node_lost".to_owned()), !is_graceful);
    }
}
