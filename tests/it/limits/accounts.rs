//! Tests account tiers, and paginated listing of identities and overrides.

use serde_json::{Value, json};
use tollkeeper_testkit::http::{get, post};
use tollkeeper_testkit::{Daemon, Directory, Fleet, command, run};

const POLICY: &str = r#"
schema = 1
[api.shop]
tiers = ["free", "pro"]
tier_default = "free"
subject.account = ["key"]
limit.plan = { per = ["account"], fixed.tier = { free = "500/day", pro = "900/day" } }
headers.always.X-Account = "{attr.account}"
"#;

fn admin(daemon: &Daemon, words: &str) -> String {
    daemon.admin_command(&words.split(' ').collect::<Vec<_>>()).assert_success().stdout
}

fn admin_json(daemon: &Daemon, words: &str) -> Value {
    serde_json::from_str(&admin(daemon, &format!("{words} --json"))).unwrap()
}

/// The tier of two keys of account `a7`, and of the account itself.
fn tiers(daemon: &Daemon) -> Value {
    let tier = |subject| admin_json(daemon, &format!("usage shop {subject}"))["tier"].take();
    json!(["key=k1", "key=k2", "account=a7"].map(tier))
}

/// Regression: a new tier was only for one key, `usage account=…` showed the default tier, and
/// `{attr.account}` was empty.
#[test]
fn a_tier_belongs_to_the_account_and_survives_a_kill_and_a_backup() {
    let directory = Directory::new("accounts-alone");
    let path = |name: &str| directory.0.join(name).to_str().unwrap().to_owned();
    let policy = directory.write("shop.toml", POLICY);
    let start = |data: &str| Daemon::start_with(&["--policy", &policy, "--data", &path(data)]);
    let daemon = start("data");
    admin(&daemon, "identity put key=k1 account=a7 tier=free");
    admin(&daemon, "identity put key=k2 account=a7 tier=pro");
    assert_eq!(tiers(&daemon), json!(["pro", "pro", "pro"]));
    let checked =
        daemon.client_command(&["check", "shop", "GET /", "key=k1", "--json"]).json().remove(0);
    assert!(checked["headers"].to_string().contains("a7"), "{checked}");
    let stdout = admin(&daemon, "identity put account=a7 tier=free");
    assert_eq!(stdout, "recorded in shop; the tier was pro\n");
    assert_eq!(tiers(&daemon), json!(["free", "free", "free"]));
    admin(&daemon, "identity put account=a7 tier=pro");
    daemon.wait_for_log("tier of an account of shop");
    admin(&daemon, &format!("backup {}", path("backup")));
    daemon.kill();
    daemon.wait();
    run(&mut command(["restore", &path("backup"), "--data", &path("restored")])).assert_success();
    for daemon in ["data", "restored"].map(start) {
        assert_eq!(tiers(&daemon), json!(["pro", "pro", "pro"]));
        let counts =
            ["", " --accounts"].map(|flag| admin_json(&daemon, &format!("identity list{flag}")));
        assert_eq!([&counts[0]["all"], &counts[1]["all"]], [2, 1]);
        assert_eq!(admin_json(&daemon, "identity get account=a7")["identities"][0]["tier"], "pro");
        admin(&daemon, "identity remove account=a7");
        assert_eq!(tiers(&daemon), json!(["free", "free", "free"]));
        assert_eq!(daemon.admin_command(&["identity", "get", "account=a7"]).code, 1);
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_tier_is_set_while_a_node_is_down_and_reaches_a_node_that_joins() {
    let mut fleet = Fleet::plan("accounts-fleet", POLICY, 4).started(3);
    let leader = fleet.leader();
    let down = (leader + 1) % 3;
    for words in ["key=k1 account=a7 tier=free", "key=k2 account=a7"] {
        admin(fleet.node(leader), &format!("identity put {words}"));
    }
    fleet.kill(down);
    fleet.leader_command(&["identity", "put", "account=a7", "tier=pro"]).assert_success();
    fleet.leader_command(&["cluster", "snapshot"]).assert_success();
    fleet.restart(&[down]);
    fleet.join(3);
    for node in [down, 3] {
        fleet.await_caught_up(node, leader);
        assert_eq!(tiers(fleet.node(node)), json!(["pro", "pro", "pro"]));
    }
    // Regression: a node without a majority found a file unchanged, by records that could be stale.
    (0..3).for_each(|node| fleet.kill(node));
    let file = fleet.directory.write("keys.csv", "key,account\nk2,a7\n");
    let url = format!("http://{}/readyz", fleet.node_addresses[3].admin);
    fleet.wait_for("the node knows that it is alone", |_| ureq::get(&url).call().err());
    assert_eq!(fleet.admin_command(3, &["identity", "import", &file]).code, 2);
}

#[test]
fn pages_list_each_record_once_while_others_come_and_go() {
    let directory = Directory::new("accounts-pages");
    let daemon = Daemon::start_with(&["--policy", &directory.write("shop.toml", POLICY)]);
    let put = |name: &str| {
        let identity = json!({ "attribute": "key", "value": name, "account": name });
        let key = json!({ "account": name });
        let set = json!({ "api": "shop", "limit": "plan", "key": key, "quota": "7/day" });
        assert_eq!(post(daemon.admin, "/v1/identities", &identity.to_string()).status, 200);
        assert_eq!(post(daemon.admin, "/v1/overrides", &set.to_string()).status, 200);
    };
    let names: Vec<String> = (10..40).map(|number| format!("old{number}")).collect();
    names.iter().for_each(|name| put(name));
    let in_order = admin_json(&daemon, "override list");
    let in_order =
        in_order["overrides"].as_array().unwrap().iter().map(|record| &record["key"]["account"]);
    assert!(in_order.eq(&names));
    for (noun, list, field) in
        [("identity", "identities", "/account"), ("override", "overrides", "/key/account")]
    {
        let (mut found, mut after) = (Vec::new(), Some(String::new()));
        while let Some(cursor) = after {
            let page = admin_json(&daemon, &format!("{noun} list --limit 7 --after={cursor}"));
            let records = page[list].as_array().unwrap();
            assert!(records.len() <= 7 && page["all"].as_u64() >= Some(30), "{page}");
            found.extend(
                records
                    .iter()
                    .map(|record| record.pointer(field).unwrap().as_str().unwrap().to_owned()),
            );
            after = page["next"].as_str().map(str::to_owned);
            put(&format!("new{}", found.len()));
            put("old20");
        }
        found.retain(|name| name.starts_with("old"));
        found.sort();
        assert_eq!(found, names);
        assert!(
            admin(&daemon, &format!("{noun} list --limit 2")).contains("continue with --after")
        );
        for query in ["after=x", "limit=0", "limit=10001"] {
            assert_eq!(get(daemon.admin, &format!("/v1/{list}?{query}")).status, 400, "{query}");
        }
    }
}
