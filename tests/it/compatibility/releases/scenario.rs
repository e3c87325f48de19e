//! Stores every kind of state that the last release supports, and verifies the values after
//! loading.
//!
//! Each round uses its own user, API key and Redis keys.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tollkeeper_protocol::client::{Answer, CheckArgs};
use tollkeeper_protocol::request::RequestId;
use tollkeeper_testkit::{Daemon, WAIT_TIMEOUT, command_for, connect, run};

use super::{format_4, format_5, format_6, format_7, format_8, format_9};

const POLICY: &str = include_str!("../../../fixtures/releases/policy.toml");
pub(super) const ROUNDS: [&str; 2] = ["ada", "bob"];

pub(super) const ORDER: [&str; 2] = ["POST /Orders/Ab7", "ip=2001:db8::7"];

/// The binary that stores the state. It is its own client.
pub(super) struct Release {
    pub(super) binary: String,
}

/// The policy for the releases of a data format.
pub(super) fn policy(format: u8) -> String {
    match format {
        ..=3 => POLICY.to_owned(),
        4 => [POLICY, format_4::POLICY].concat(),
        5 => [POLICY, format_5::POLICY, format_4::POLICY, format_5::RETIRED_LIMIT].concat(),
        6 => {
            [POLICY, format_6::POLICY, format_5::POLICY, format_4::POLICY, format_5::RETIRED_LIMIT]
                .concat()
        }
        7 => [POLICY, format_7::POLICY, &policy(6)[POLICY.len()..]].concat(),
        8 => [POLICY, format_8::POLICY, &policy(7)[POLICY.len()..]].concat(),
        _ => [POLICY, format_9::POLICY, &policy(8)[POLICY.len()..]].concat(),
    }
}

/// Returns the policy without its last API.
pub(super) fn last_policy(format: u8) -> String {
    policy(format).split_once("[api.retired]").unwrap().0.to_owned()
}

impl Release {
    /// Runs a command that uses the binary protocol, and returns its last answer.
    pub(super) fn run_client(&self, daemon: &Daemon, arguments: &[&str]) -> Value {
        let server = ["--json", "--server", &daemon.address.to_string()];
        run(command_for(&self.binary, arguments).args(server))
            .assert_success()
            .json()
            .pop()
            .unwrap()
    }

    /// Runs a command that uses the admin port.
    pub(super) fn operate(&self, daemon: &Daemon, arguments: &[&str]) {
        let mut command = command_for(&self.binary, arguments);
        run(command.args(["--admin", &daemon.admin.to_string()]).env("USER", "ops"))
            .assert_success();
    }

    /// Stores a round, and returns the ids that the server gave out.
    pub(super) fn store_round(&self, daemon: &Daemon, round: &str) -> Value {
        let run_line = |line: &str| self.run_client(daemon, &words(&line.replace("ROUND", round)));
        let operate = |line: &str| self.operate(daemon, &words(&line.replace("ROUND", round)));
        run_line(&format!("check|shop|{}|user=ROUND|--count|7", ORDER.join("|")));
        run_line("check|shop|PUT /files|user=ROUND|--cost|30");
        run_line("adjust|shop|PUT /files|user=ROUND|--limit|storage|--by=-10");

        let [held, released] =
            [(); 2].map(|()| run_line("check|shop|POST /jobs|user=ROUND")["permit"].take());
        run_line(&format!("renew|{}", held.as_str().unwrap()));
        run_line(&format!("release|{}", released.as_str().unwrap()));

        let session = Runtime::new().unwrap().block_on(async {
            connect(daemon.address, WAIT_TIMEOUT).await.session().await.unwrap().number()
        });
        let of_session = check_once(daemon, round, session, 1).permit.unwrap().id.to_string();
        assert!(check_once(daemon, round, session, 2).is_allowed());

        operate("override|set|shop.storage|user=big-ROUND|5000|--until|2100-01-01|--reason|a deal");
        operate("override|set|shop.storage|user=ROUND|off");
        operate("override|remove|shop.storage|user=ROUND");
        run_line("check|shop|PUT /files|user=big-ROUND|--cost|700");

        operate("identity|put|api_key=secret-ROUND|account=of-ROUND|tier=pro");
        operate("identity|put|api_key=revoked-ROUND|account=of-ROUND|tier=pro");
        operate("identity|remove|api_key=revoked-ROUND");
        run_line("check|shop|GET /plan|api_key=secret-ROUND|--count|15");

        redis(daemon, &format!("CL.THROTTLE {round} 99 1 86400 11"), 6);
        let mut recorded = json!({ "permit": held, "session": session, "of_session": of_session });
        operate("principal|add|anonymous|--rights|all");
        operate("principal|add|gateway-ROUND|--rights|check|--api|shop");
        let reserved = run_line("reserve|shop|PUT /files|user=open-ROUND|--cost|60|--lease|12h");
        recorded["reservation"] = reserved["reservation"]["id"].clone();
        redis(daemon, &format!("INCRBY hits-{round} 5"), 1);
        redis(daemon, &format!("EXPIRE hits-{round} 9000000"), 1);
        recorded["more"] = format_4::store_round(&self.binary, daemon, round, session);
        recorded["paid"] = format_5::store_round(&self.binary, daemon, round, session);
        recorded["sold"] = format_6::store_round(&self.binary, daemon, round);
        recorded
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split('|').collect()
}

/// Sends a request of a session. The first takes a permit, and the second 4 units of storage.
fn check_once(daemon: &Daemon, round: &str, session: u64, sequence: u64) -> Answer {
    let (method, path, cost) =
        if sequence == 1 { ("POST", "/jobs", 1) } else { ("PUT", "/files", 4) };
    let args = CheckArgs::new().value("method", method).value("path", path).value("user", round);
    let args = args.cost("requests", cost).once(RequestId { session, sequence });
    Runtime::new().unwrap().block_on(async {
        let client = connect(daemon.address, WAIT_TIMEOUT).await;
        client.check(&client.prepare("shop", None).await.unwrap(), &args).await.unwrap()
    })
}

/// Sends a command as Redis clients do, and returns the given number of reply lines.
fn redis(daemon: &Daemon, command: &str, lines: usize) -> Vec<String> {
    let mut stream = TcpStream::connect(daemon.address_for("resp")).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    write!(stream, "{command}\r\n").unwrap();
    BufReader::new(stream).lines().take(lines).map(Result::unwrap).collect()
}

/// What is left of each limit of a request.
pub(super) fn left(daemon: &Daemon, request: &[&str]) -> BTreeMap<String, u64> {
    let peeked = daemon
        .client_command(&[&["peek", "shop", "--json"], request].concat())
        .assert_success()
        .json()
        .remove(0);
    let left = |limit: &Value| {
        let names = ["name", "window"].iter().filter_map(|part| limit[part].as_str());
        (names.collect::<Vec<_>>().join("."), limit["remaining"].as_u64().unwrap())
    };
    peeked["limits"].as_array().unwrap().iter().map(left).collect()
}

/// Compares the counters, permits and sessions of a round. Like [`assert_round`], it changes no value.
pub(super) fn assert_counters(daemon: &Daemon, round: &str, recorded: &Value) {
    let (user, text) = (format!("user={round}"), |name: &str| recorded[name].as_str().unwrap());
    let orders = left(daemon, &[ORDER[0], ORDER[1], &user]);
    assert_eq!(orders.len(), 15, "{orders:?}");
    for (name, left) in &orders {
        let quota =
            [("wide", 1_000_000), ("fixed.366day", 200)].into_iter().find(|entry| entry.0 == name);
        assert_eq!(*left, quota.map_or(100, |entry| entry.1) - 7, "{name} of {round}: {orders:?}");
    }
    let session = recorded["session"].as_u64().unwrap();
    let permit = check_once(daemon, round, session, 1).permit.unwrap();
    assert_eq!(permit.id.to_string(), text("of_session"));
    assert!(check_once(daemon, round, session, 2).is_allowed());
    assert_eq!(left(daemon, &["PUT /files", &user])["storage"], 100 - 30 + 10 - 4);
    assert_eq!(left(daemon, &["POST /jobs", &user])["jobs"], 8);
    daemon.client_command(&["renew", text("permit")]).assert_success();
    assert_eq!(redis(daemon, &format!("CL.THROTTLE {round} 99 1 86400 0"), 6)[3], ":89");
}

/// Compares all that a round has stored.
pub(super) fn assert_round(daemon: &Daemon, round: &str, recorded: &Value) {
    assert_counters(daemon, round, recorded);
    let list = |what| daemon.admin_command(&[what, "list", "--json"]).assert_success().stdout;
    assert_eq!(left(daemon, &["PUT /files", &format!("user=big-{round}")])["storage"], 4300);
    let overrides = list("override");
    assert_eq!(overrides.matches("a deal").count(), 2, "{overrides}");
    assert_eq!(overrides.matches("2100-01-01").count(), 2, "{overrides}");
    assert_eq!(left(daemon, &["GET /plan", &format!("api_key=secret-{round}")])["plan"], 985);
    assert_eq!(list("identity").matches(&format!("of-{round}")).count(), 1);
    if let Some(reservation) = recorded["reservation"].as_str() {
        assert_eq!(left(daemon, &["PUT /files", &format!("user=open-{round}")])["storage"], 40);
        daemon.client_command(&["prolong", reservation]).assert_success();
        assert!(list("principal").contains(&format!("gateway-{round}")));
        assert_eq!(redis(daemon, &format!("GET hits-{round}"), 2)[1], "5");
        let seconds: u64 = redis(daemon, &format!("TTL hits-{round}"), 1)[0][1..].parse().unwrap();
        assert!((8_990_000..=9_000_000).contains(&seconds), "{seconds}");
    }
}
