//! A customer who buys and uses prepaid credits during a rolling upgrade.

use serde_json::Value;
use tollkeeper_testkit::{Daemon, Fleet, Output, eventually};

pub(super) const POLICY: &str = r#"
[api.sold.limit]
plan = { per = ["account"], calendar = "10/year", keep = "400day", split = true, otherwise = "credits" }
credits = { per = ["account"], prepaid = true, keep = "400day" }
"#;

const INCLUDED: u64 = 10;
const GRANT: u64 = 100;
const ESTIMATE: u64 = 50;
const COST: u64 = 30;
/// The part of each grant that is revoked.
const REFUNDED: u64 = 5;

/// Has a reservation open whenever a node changes its build.
#[derive(Default)]
pub(super) struct Customer {
    steps: u64,
    reservation: Option<String>,
}

impl Customer {
    /// Settles the last step's reservation at this node, buys credits, and reserves again. Then all nodes
    /// must have the balance that the customer expects.
    pub(super) fn take_step(&mut self, fleet: &Fleet, node: usize) {
        if let Some(id) = self.reservation.take() {
            assert_eq!(self.reserve(fleet, node), id, "a repeat gets the same reservation");
            send_until_ok(fleet.node(node), &format!("settle {id} --cost {COST}"));
        }

        self.steps += 1;
        operate(
            fleet.node(node),
            &format!("credits grant sold.credits account=a {GRANT} --id {}", self.steps),
        );
        let options = format!("--id {} --refunded {REFUNDED}", self.steps);
        operate(fleet.node(node), &format!("credits revoke sold.credits {options}"));
        self.reservation = Some(self.reserve(fleet, node));

        let settled = (self.steps - 1) * COST;
        let balance = INCLUDED + self.steps * (GRANT - REFUNDED) - settled - ESTIMATE;
        for node in 0..3 {
            let statement = operate(fleet.node(node), "credits show sold.credits account=a");
            assert_eq!(statement["balance"], balance, "{statement}");
            assert_eq!(billed(fleet.node(node)), settled, "a hold is not billed");
        }
    }

    fn reserve(&self, fleet: &Fleet, node: usize) -> String {
        let options = format!("--cost {ESTIMATE} --lease 1h --request-id {}", self.steps);
        let answer =
            send_until_ok(fleet.node(node), &format!("reserve sold / account=a {options}"));
        answer["reservation"]["id"].as_str().unwrap().to_owned()
    }
}

/// Returns the sum of the customer's totals.
fn billed(node: &Daemon) -> u64 {
    let rows = eventually(|| {
        let output = node.admin_command(&["history", "totals", "sold", "account=a", "--json"]);
        if output.code == 0 { Ok(output.json()) } else { Err(output) }
    });
    rows.iter().map(|row| row["units"].as_u64().unwrap()).sum()
}

/// Sends a command to the binary port until it succeeds. All of these may be repeated.
pub(super) fn send_until_ok(node: &Daemon, command: &str) -> Value {
    repeat(command, |words| node.client_command(words))
}

/// The same for the admin port.
pub(super) fn operate(node: &Daemon, command: &str) -> Value {
    repeat(command, |words| node.admin_command(words))
}

fn repeat(command: &str, send: impl Fn(&[&str]) -> Output) -> Value {
    let words: Vec<&str> = command.split(' ').chain(["--json"]).collect();
    eventually(|| {
        let output = send(&words);
        if output.code == 0 { Ok(output.json().remove(0)) } else { Err((command, output)) }
    })
}
