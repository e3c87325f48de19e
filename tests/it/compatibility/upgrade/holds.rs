//! Tests that a reservation that is open during an upgrade is billed once, at its actual cost.
//!
//! The release with data format 6 charges a reservation's estimate, whereas this build only holds
//! it.

use serde_json::Value;
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, StartingDaemon, avoid_midnight, binary, command_for, eventually,
};

use super::credits::{operate, send_until_ok};
use crate::compatibility::feature_gates::{LATEST_FORMAT, await_format};
use crate::compatibility::releases::binary_of_format;

const POLICY: &str = r#"schema = 1
[api.sold]
log_attrs = ["account"]
[api.sold.limit]
plan    = { on = "/plan", per = ["account"], calendar = "100/month", keep = "400day", split = true, otherwise = "credits" }
credits = { per = ["account"], prepaid = true, keep = "400day", otherwise = "overage" }
overage = { per = ["account"], calendar = "1000/month", keep = "400day" }
wallet  = { on = "/wallet", per = ["account"], prepaid = true, keep = "400day" }
"#;

/// It reaches all links of the chain.
const ESTIMATE: i64 = 170;
const PROLONGED_ESTIMATE: i64 = 180;
const HOLD_ESTIMATE: i64 = 20;
const HOLD_COST: i64 = 15;

#[derive(Clone, Copy, Debug)]
struct Product {
    path: &'static str,
    balance: &'static str,
    included: i64,
    granted: i64,
    has_overage: bool,
}

const PRODUCTS: [Product; 2] = [
    Product { path: "/plan", balance: "credits", included: 100, granted: 50, has_overage: true },
    Product { path: "/wallet", balance: "wallet", included: 0, granted: 200, has_overage: false },
];

impl Product {
    /// What the plan, the balance and overage pay of these units.
    fn parts(self, units: i64) -> [i64; 3] {
        let plan = units.min(self.included);
        let overage = if self.has_overage { (units - plan - self.granted).max(0) } else { 0 };
        [plan, units - plan - overage, overage]
    }
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    Cancel,
    Settle(i64),
    ProlongAndSettle(i64),
}

const ENDINGS: [Ending; 4] =
    [Ending::Cancel, Ending::Settle(60), Ending::Settle(230), Ending::ProlongAndSettle(120)];

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_standalone_node_bills_once_what_format_6_left_open() {
    let Some(old) = binary_of_format(6) else { return };
    avoid_midnight();
    let directory = Directory::new("upgrade-holds-single");
    let daemon = serve(&old, &directory);
    let early = Account::open_all(&daemon, "early");
    let mut late = Account::open_all(&daemon, "late");

    let daemon = restart(daemon, &directory);
    for account in early {
        account.finish(&[&daemon]);
    }
    for account in &mut late {
        account.hold(&daemon);
    }

    let daemon = restart(daemon, &directory);
    for account in late {
        account.finish(&[&daemon]);
    }
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_bills_once_what_format_6_left_open_and_holds_after_its_last_node() {
    let Some(old) = binary_of_format(6) else { return };
    avoid_midnight();
    let mut fleet = Fleet::plan("upgrade-holds", POLICY, 3).with_long_election_timeout();
    fleet.binaries.fill(old);
    fleet.init(3);
    let groups = ["first", "second", "third"].map(|name| Account::open_all(fleet.node(0), name));
    let mut late = Account::open_all(fleet.node(0), "late");

    for (node, group) in groups.into_iter().enumerate() {
        if node == 2 {
            // Beside the release, this build charges estimates too.
            late.extend(Account::open_all(fleet.node(1), "mixed"));
            fleet.assert_tables_are_equal();
        }
        upgrade(&mut fleet, node);
        for account in group {
            account.finish(&nodes_from(&fleet, node));
        }
        fleet.assert_tables_are_equal();
    }

    await_format(&fleet, LATEST_FORMAT);
    for account in &mut late {
        account.hold(fleet.node(0));
    }
    restart_from_snapshots(&mut fleet);
    fleet.assert_tables_are_equal();
    for account in late {
        account.finish(&nodes_from(&fleet, 1));
    }
    fleet.assert_tables_are_equal();
}

/// Regression test: rows were marked `complete` although the removed node's deferred writes were
/// unknown.
#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_removal_beside_format_6_leaves_a_gap() {
    let Some(old) = binary_of_format(6) else { return };
    avoid_midnight();
    let mut fleet = Fleet::plan("upgrade-removal", POLICY, 3).with_long_election_timeout();
    fleet.binaries[1..].fill(old);
    fleet.init(3);
    fleet.make_leader(0);
    send_until_ok(fleet.node(0), "check sold /plan account=ada");

    fleet.admin_command(0, &["cluster", "remove", "3"]).assert_success();
    let rows =
        fleet.admin_command(0, &["history", "totals", "sold", "--json"]).assert_success().json();
    assert_eq!(rows[0]["gaps"][0]["cause"], "node_lost", "{rows:?}");
}

/// Regression: the release's gap said `too_low`, although it may stand for a refund.
#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn only_gaps_from_after_the_upgrade_are_surely_too_low() {
    let Some(old) = binary_of_format(6) else { return };
    avoid_midnight();
    let mut fleet = Fleet::plan("upgrade-directions", POLICY, 3).with_long_election_timeout();
    fleet.binaries[2] = old;
    fleet.init(3);
    let pass_while_off = |fleet: &Fleet, node, account: &str| {
        operate(fleet.node(node), &format!("override set sold.plan account={account} off"));
        send_until_ok(fleet.node(node), &format!("check sold /plan account={account}"));
        let totals = ["history", "totals", "sold", &format!("account={account}"), "--json"];
        fleet.wait_for("the gap", |fleet| {
            let rows = fleet.admin_command(0, &totals).json();
            Some(rows.first()?["direction"].as_str()?.to_owned())
        })
    };
    assert_eq!(pass_while_off(&fleet, 2, "at_old"), "both");
    assert_eq!(pass_while_off(&fleet, 1, "beside_old"), "both");
    fleet.assert_tables_are_equal();

    upgrade(&mut fleet, 2);
    await_format(&fleet, LATEST_FORMAT);
    assert_eq!(pass_while_off(&fleet, 2, "later"), "too_low");
    restart_from_snapshots(&mut fleet);
    assert_eq!(pass_while_off(&fleet, 2, "at_old"), "both");
    assert_eq!(pass_while_off(&fleet, 2, "later"), "too_low");
}

/// Regression: each link got the whole refund.
#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_refund_beside_format_6_counts_once_on_a_chain_in_shadow_mode() {
    let Some(old) = binary_of_format(6) else { return };
    avoid_midnight();
    let mut fleet = Fleet::plan("upgrade-shadow", POLICY, 3).with_long_election_timeout();
    fleet.binaries[2] = old;
    fleet.init(3);
    let node = fleet.node(0);
    send_until_ok(node, "check sold /plan account=ada --cost 108 --request-id call");
    operate(node, "override set sold.overage account=ada shadow");
    send_until_ok(node, "adjust sold /plan account=ada --by=-5 --request-id refund");

    let units = ["plan", "overage"].map(|limit| {
        operate(node, &format!("history totals sold account=ada --limit {limit}"))["units"].clone()
    });
    assert_eq!(units, [100, 3]);
    fleet.assert_tables_are_equal();
}

fn serve(binary: &str, directory: &Directory) -> Daemon {
    let mut serve = command_for(binary, ["serve", "--listen", "127.0.0.1:0", "--data", "data"]);
    serve.args(["--policy", &directory.write("policy.toml", POLICY)]);
    StartingDaemon::spawn(serve.current_dir(&directory.0)).wait_ready()
}

/// Stops a single node, and starts this build from its snapshot.
fn restart(daemon: Daemon, directory: &Directory) -> Daemon {
    daemon.terminate();
    assert!(daemon.wait().0.success());
    serve(binary(), directory)
}

/// The second node gets the reservations from the release's log, and the others from its snapshots.
fn upgrade(fleet: &mut Fleet, node: usize) {
    if node != 1 {
        fleet.admin_command(node, &["cluster", "snapshot"]).assert_success();
    }
    fleet.stop(node);
    binary().clone_into(&mut fleet.binaries[node]);
    fleet.restart(&[node]);
    fleet.await_ready();
    fleet.make_leader(node);
}

fn restart_from_snapshots(fleet: &mut Fleet) {
    for node in 0..3 {
        fleet.await_caught_up(node, fleet.leader());
        fleet.admin_command(node, &["cluster", "snapshot"]).assert_success();
    }
    fleet.stop_all();
    fleet.restart(&[0, 1, 2]);
    fleet.await_ready();
}

fn nodes_from(fleet: &Fleet, first: usize) -> [&Daemon; 3] {
    [0, 1, 2].map(|offset| fleet.node((first + offset) % 3))
}

/// A customer with a reservation that was charged its estimate.
#[derive(Debug)]
struct Account {
    key: String,
    product: Product,
    ending: Ending,
    reservation: String,
    /// A second reservation, from after the upgrade.
    hold: Option<String>,
    /// The units that its totals must have.
    posted: i64,
}

impl Account {
    /// Opens one for each product and ending.
    fn open_all(node: &Daemon, group: &str) -> Vec<Self> {
        let mut all = Vec::new();
        for product in PRODUCTS {
            for ending in ENDINGS {
                let name = format!("{group}-{}", all.len());
                let key = format!("account={name}");
                let Product { balance, granted, .. } = product;
                operate(node, &format!("credits grant sold.{balance} {key} {granted} --id {name}"));
                let reservation = reserve(node, product, &key, ESTIMATE);
                let account =
                    Self { key, product, ending, reservation, hold: None, posted: ESTIMATE };
                account.assert_ledger(node);
                all.push(account);
            }
        }
        all
    }

    fn hold(&mut self, node: &Daemon) {
        self.hold = Some(reserve(node, self.product, &self.key, HOLD_ESTIMATE));
        self.assert_ledger(node);
    }

    /// Ends its reservations.
    fn finish(mut self, nodes: &[&Daemon]) {
        self.assert_ledger(nodes[0]);
        let id = self.reservation.clone();
        if let Ending::ProlongAndSettle(_) = self.ending {
            let prolong = format!("prolong {id} --cost {PROLONGED_ESTIMATE} --lease 1h");
            self.follow_up(nodes, &prolong, PROLONGED_ESTIMATE);
        }
        match self.ending {
            Ending::Cancel => self.follow_up(nodes, &format!("cancel {id}"), 0),
            Ending::Settle(cost) | Ending::ProlongAndSettle(cost) => {
                self.follow_up(nodes, &format!("settle {id} --cost {cost}"), cost);
            }
        }
        if let Some(id) = self.hold.take() {
            let settle = format!("settle {id} --cost {HOLD_COST}");
            self.follow_up(nodes, &settle, self.posted + HOLD_COST);
        }
        assert_eq!(self.statement(nodes[0])["reserved"], 0, "{self:?}");
    }

    /// Sends a step to the first node, and repeats it at the last. Then all must have booked these units.
    fn follow_up(&mut self, nodes: &[&Daemon], command: &str, posted: i64) {
        let words: Vec<&str> = command.split(' ').collect();
        for node in [nodes[0], nodes[nodes.len() - 1]] {
            eventually(|| {
                let output = node.client_command(&words);
                // A step exits with 1 if its reservation has ended.
                if output.code < 2 { Ok(()) } else { Err(output) }
            });
        }
        self.posted = posted;
        for node in nodes {
            self.assert_ledger(node);
        }
    }

    /// A statement counts a hold, and totals do not.
    fn assert_ledger(&self, node: &Daemon) {
        let held = if self.hold.is_some() { HOLD_ESTIMATE } else { 0 };
        let used = self.product.parts(self.posted + held)[1];
        let statement = self.statement(node);
        assert_eq!(statement["used"], used, "{self:?}: {statement}");
        assert_eq!(statement["balance"], self.product.granted - used, "{self:?}: {statement}");

        let rows = eventually(|| {
            let output = node.admin_command(&["history", "totals", "sold", &self.key, "--json"]);
            if output.code == 0 { Ok(output.json()) } else { Err(output) }
        });
        let units = ["plan.month", self.product.balance, "overage.month"].map(|limit| {
            let own = rows.iter().filter(|row| row["limit"] == limit);
            own.map(|row| row["units"].as_i64().unwrap()).sum::<i64>()
        });
        assert_eq!(units, self.product.parts(self.posted), "{self:?}: {rows:?}");
        assert!(rows.iter().all(|row| row["complete"] == true), "{rows:?}");
        assert!(rows.iter().all(|row| row["estimated"] == 0), "{rows:?}");
    }

    fn statement(&self, node: &Daemon) -> Value {
        operate(node, &format!("credits show sold.{} {}", self.product.balance, self.key))
    }
}

fn reserve(node: &Daemon, product: Product, key: &str, estimate: i64) -> String {
    let options = format!("--cost {estimate} --lease 1h --request-id {key}-{estimate}");
    let answer = send_until_ok(node, &format!("reserve sold {} {key} {options}", product.path));
    answer["reservation"]["id"].as_str().unwrap().to_owned()
}
