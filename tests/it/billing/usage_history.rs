//! Tests usage totals and denial history: persistence, export, permissions and erasure.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use tollkeeper::policy::parse_time;
use tollkeeper_protocol::client::{CheckArgs, Client};
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, avoid_midnight, command, eventually, http, relaxed_options, run,
};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"schema = 1
[api.shop]
log_attrs = ["user"]
deny = [{ when = { user = "mallory" } }]
[api.shop.limit]
plan = { on = "/buy", per = ["user"], calendar = "5/month", keep = "400day", when_unavailable = "deny" }
days = { on = "/see", per = ["user"], calendar = "unlimited/day", keep = "35day", answer = "memory" }
once = { on = "/once", per = ["user"], bucket = "1/day" }
next = { on = "/see", per = ["user"], bucket = "1/day burst 2", mode = "shadow" }
all = { on = "/buy", per = [], bucket = "1000000/s" }
"#;

fn serve(directory: &Directory, flags: &[&str]) -> Daemon {
    let (policy, data) = (directory.write("p.toml", POLICY), directory.0.join("data"));
    serve_policy(&policy, &[&["--data", data.to_str().unwrap()], flags].concat())
}

/// Returns how many checks were allowed.
fn check(daemon: &Daemon, path: &str, user: &str, count: usize) -> usize {
    let body =
        json!({ "api": "shop", "method": "GET", "path": path, "attributes": { "user": user } });
    let is_allowed = |_: &usize| {
        http::post(daemon.admin, "/v1/check", &body.to_string()).json()["decision"] == "allow"
    };
    (0..count).filter(is_allowed).count()
}

fn list(daemon: &Daemon, words: &[&str]) -> Vec<Value> {
    daemon.admin_command(&[&["history"], words, &["--json"]].concat()).assert_success().json()
}

/// The sum of a field for each user and the value of another field.
fn sums(rows: &[Value], by: &str, field: &str) -> Value {
    let mut sums: BTreeMap<String, i64> = BTreeMap::new();
    for row in rows {
        let name = [&row["key"]["user"], &row[by]].map(|text| text.as_str().unwrap()).join(" ");
        *sums.entry(name).or_default() += row[field].as_i64().unwrap();
    }
    json!(sums)
}

fn totals(daemon: &Daemon) -> Value {
    sums(&list(daemon, &["totals", "shop"]), "limit", "units")
}

fn stop(daemon: Daemon) {
    daemon.terminate();
    assert!(daemon.wait().0.success());
}

#[test]
fn totals_survive_a_reset_and_a_restart_and_a_crash_leaves_a_gap() {
    avoid_midnight();
    let directory = Directory::new("history-totals");
    let (daemon, long) = (serve(&directory, &[]), "é".repeat(128));
    assert_eq!(check(&daemon, "/buy", "ada", 8), 5);
    daemon.client_command(&["reset", "shop", "GET /buy", "user=ada"]).assert_success();
    assert_eq!(check(&daemon, "/buy", "ada", 2) + check(&daemon, "/see", &long, 3), 5);
    let expected = json!({ "ada plan.month": 7, format!("{long} days.day"): 3 });
    assert_eq!(totals(&daemon), expected);
    let ada = list(&daemon, &["totals", "shop", "user=ada"]);
    assert_eq!(
        (ada.len(), &ada[0]["final"], &ada[0]["complete"]),
        (1, &json!(false), &json!(true))
    );
    assert!(list(&daemon, &["totals", "shop", "--to", "2020-01-01"]).is_empty());

    stop(daemon);
    let daemon = serve(&directory, &[]);
    assert_eq!(list(&daemon, &["totals", "shop", "user=ada"]), ada);
    drop(daemon);
    let daemon = serve(&directory, &[]);
    assert_eq!(totals(&daemon), expected);
    assert_eq!(list(&daemon, &["totals", "shop", "user=ada"])[0]["complete"], false);
}

#[test]
fn pages_have_each_total_once_and_csv_keeps_text_as_text() {
    let directory = Directory::new("history-pages");
    let daemon = serve(&directory, &[]);
    (0..40).for_each(|user| _ = check(&daemon, "/buy", &format!("={user},\"x\""), 1));
    let (mut query, mut rows) = (json!({ "api": "shop", "limit": 7 }), Vec::new());
    while rows.is_empty() || !query["after"].is_null() {
        let mut page = http::post(daemon.admin, "/v1/history/totals", &query.to_string()).json();
        rows.append(page["totals"].as_array_mut().unwrap());
        query["after"] = page["next"].take();
    }
    assert_eq!((rows.len(), sums(&rows, "limit", "units").as_object().unwrap().len()), (40, 40));
    let csv = daemon.admin_command(&["history", "totals", "shop", "--csv"]).assert_success().stdout;
    assert!(csv.starts_with(
        "limit,from,to,units,meter,final,complete,id,hash,key,key.user,carried,gaps,estimated,direction\n"
    ));
    assert!(csv.contains(",\"'=7,\"\"x\"\"\",0,,0,\n"), "{csv}");
    for (words, expected_error) in [
        (&["totals", "shp"][..], "choose one of shop"),
        (&["totals", "shop", "usr=ada"], "`user`"),
        (&["denials", "shop", "--from", "yesterday"], "must be a time"),
        (&["erase", "shop"], "must name one customer"),
    ] {
        let output = daemon.admin_command(&[&["history"], words].concat());
        assert!(output.code != 0 && output.stderr.contains(expected_error), "{output:?}");
    }
}

#[test]
fn denials_name_their_cause_and_shadow_mode_counts_customers() {
    let directory = Directory::new("history-denials");
    let daemon = serve(&directory, &[]);
    assert_eq!(check(&daemon, "/buy", "ada", 9) + check(&daemon, "/buy", "mallory", 2), 5);
    (0..30).for_each(|user| assert_eq!(check(&daemon, "/see", &user.to_string(), 4), 4));
    let of_user = |user| sums(&list(&daemon, &["denials", "shop", user]), "by", "count");
    assert_eq!(of_user("user=ada"), json!({ "ada limit": 4 }));
    assert_eq!(of_user("user=mallory"), json!({ "mallory rule": 2 }));
    assert_eq!(of_user("user=7"), json!({ "7 shadow": 2 }));
    assert_eq!(list(&daemon, &["shadow", "shop"]).len(), 30);
    let table = daemon.admin_command(&["history", "shadow", "shop"]).assert_success().stdout;
    assert!(table.ends_with("next would have denied 60 requests of 30 customers\n"), "{table}");
    eventually(|| {
        let top = daemon.admin_command(&["top", "shop.next"]).assert_success().stdout;
        top.contains("(shadow)").then_some(()).ok_or(top)
    });
    daemon.admin_command(&["top", "shop.plan"]).assert_success();
}

#[test]
fn names_need_the_admin_permission_and_can_be_erased() {
    let directory = Directory::new("history-erase");
    let token = directory.write("token", "the-token-of-the-admin");
    let daemon = serve(&directory, &["--admin-token-file", &token]);
    for user in ["lovelace", "babbage"] {
        daemon.client_command(&[
            "check",
            "shop",
            "GET /buy",
            &format!("user={user}"),
            "--count",
            "6",
        ]);
    }
    for store in ["totals", "denials"] {
        let rows = list(&daemon, &[store, "shop"]);
        assert!(rows.len() == 2 && rows.iter().all(|row| row["key"] == json!({})), "{rows:?}");
    }
    let erase = ["history", "erase", "shop", "user=lovelace", "--token-file", &token];
    assert_ne!(daemon.admin_command(&erase[..4]).code, 0);
    assert!(
        daemon.admin_command(&erase).assert_success().stdout.starts_with("erased 1 total and ")
    );
    let file = std::fs::read(directory.0.join("data/history/denials.sqlite")).unwrap();
    let has = |name: &str| file.windows(name.len()).any(|bytes| bytes == name.as_bytes());
    assert!(has("babbage") && !has("lovelace"));
    assert!(!daemon.wait_for_log("history of shop").contains("lovelace"));
    drop(daemon);
    let daemon = serve(&directory, &[]);
    assert_eq!(totals(&daemon), json!({ "babbage plan.month": 5 }));
}

#[test]
fn a_damaged_or_unwritable_store_stops_no_node() {
    let directory = Directory::new("history-damage");
    let store = directory.0.join("data/history/denials.sqlite");
    for damage in [0, 4096] {
        let daemon = serve(&directory, &[]);
        let user = format!("user={damage}");
        check(&daemon, "/once", &user[5..], 3);
        assert_eq!(list(&daemon, &["denials", "shop", &user])[0]["count"], 2);
        stop(daemon);
        let mut bytes = std::fs::read(&store).unwrap();
        bytes[damage..].fill(0xAB);
        std::fs::write(&store, bytes).unwrap();
    }
    let daemon = serve(&directory, &[]);
    assert!(list(&daemon, &["denials", "shop"]).is_empty());
    daemon.wait_for_log("with an empty store");
    stop(daemon);
    std::fs::remove_file(&store).unwrap();
    std::fs::create_dir(&store).unwrap();
    let daemon = serve(&directory, &[]);
    assert_eq!(check(&daemon, "/once", "ada", 4), 1);
    assert_ne!(daemon.admin_command(&["history", "denials", "shop"]).code, 0);
    assert_eq!(daemon.metric("tollkeeper_history_failing{store=\"denials\"}"), 1);
    std::fs::remove_dir(&store).unwrap();
    let answer = daemon.admin_command(&["history", "denials", "shop"]).assert_success();
    assert!(answer.stderr.contains("3 denials"), "{answer:?}");
}

#[test]
fn a_customer_sees_only_their_own_limits_and_is_charged_nothing() {
    avoid_midnight();
    let directory = Directory::new("history-own");
    let daemon =
        serve(&directory, &["--http-trusted", "127.0.0.1", "--http-headers", "user=X-User"]);
    check(&daemon, "/buy", "ada", 2);
    for _ in 0..2 {
        let answer = daemon.request("GET", "/v1/rate-limit/shop", &["x-user: ada"], "").json();
        let row = |limit: &Value| {
            json!([limit["name"], limit["limit"], limit["used"], limit["remaining"]])
        };
        let rows: Vec<_> = answer["limits"].as_array().unwrap().iter().map(row).collect();
        assert_eq!(
            json!(rows),
            json!([["days.day", null, 0, null], ["once", 1, 0, 1], ["plan.month", 5, 2, 3]])
        );
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let text = runtime.block_on(async {
        let client = Client::connect(&daemon.address.to_string(), relaxed_options()).await.unwrap();
        let shop = client.prepare("shop", None).await.unwrap();
        client
            .usage(&shop, &CheckArgs::new().value("user", "ada").value("path", "/see"))
            .await
            .unwrap()
    });
    assert_eq!(text.parse::<Value>().unwrap()["limits"][2]["used"], 2, "{text}");
}

/// `usage` left out a limit with a condition on an attribute that the question did not name.
#[test]
fn the_usage_of_an_account_has_limits_with_a_condition_on_its_keys() {
    let directory = Directory::new("history-usage");
    let policy = "schema = 1\n[api.a]\nsubject.account = ['api_key']\n[api.a.limit]\n\
                  plan = { except = { api_key = false }, per = ['account'], sliding = '2/day' }\n";
    let daemon = Daemon::start_with(&["--policy", &directory.write("p.toml", policy)]);
    daemon.admin_command(&["identity", "put", "api_key=k", "account=acme"]).assert_success();
    daemon.client_command(&["check", "a", "GET /", "api_key=k", "--count", "3"]);
    let usage = daemon.admin_command(&["usage", "a", "account=acme", "--json"]).json();
    assert_eq!(usage[0]["limits"][0]["used"], 2, "{usage:?}");
}

#[test]
fn policy_check_warns_of_totals_without_names_and_says_their_memory() {
    let directory = Directory::new("history-check");
    let policy = directory.write("p.toml", &POLICY.replace("log_attrs = [\"user\"]", ""));
    let output = run(&mut command(["policy", "check", &policy])).assert_success();
    let all = output.stdout + &output.stderr;
    assert!(all.contains("the totals of `plan` will not record the value of `user`"), "{all}");
    assert!(all.contains("days.day keeps up to 37 totals"), "{all}");
    assert!(all.contains("MB on each node keeps the totals of 100000 customers"), "{all}");
}

#[test]
fn a_node_that_joins_and_a_restored_backup_have_the_totals_of_the_cluster() {
    avoid_midnight();
    let mut fleet =
        Fleet::plan("history-cluster", POLICY, 3).with_long_election_timeout().started(2);
    let seen = check(fleet.node(0), "/see", "ada", 40) + check(fleet.node(1), "/see", "ada", 40);
    eventually(|| {
        check(fleet.node(1), "/buy", "bob", 5);
        let found = totals(fleet.node(0));
        (found == json!({ "ada days.day": seen, "bob plan.month": 5 })).then_some(()).ok_or(found)
    });
    let rows = list(fleet.node(0), &["totals", "shop"]);
    fleet.leader_command(&["snapshot", "now"]).assert_success();
    fleet.join(2);
    fleet.wait_for("the new node has them", |fleet| {
        (list(fleet.node(2), &["totals", "shop"]) == rows).then_some(())
    });
    fleet.assert_tables_are_equal();
    let restored = Directory::new("history-restored");
    let [backup, data] = ["backup", "data"].map(|name| restored.0.join(name).display().to_string());
    fleet.leader_command(&["backup", &backup]).assert_success();
    run(&mut command(["restore", &backup, "--data", &data])).assert_success();
    let standalone = list(&serve(&restored, &[]), &["totals", "shop"]);
    assert_eq!(sums(&standalone, "id", "units"), sums(&rows, "id", "units"));
}

#[test]
fn denials_of_all_nodes_are_found_after_a_restart_and_a_missing_node_is_named() {
    let mut fleet =
        Fleet::plan("history-restart", POLICY, 3).with_long_election_timeout().started(3);
    let second = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let (began, mut denied) = (second(), BTreeMap::new());
    for user in 0..30 {
        let allowed: usize =
            (0..3).map(|node| check(fleet.node(node), "/once", &user.to_string(), 2)).sum();
        denied.insert(format!("{user} once"), 6 - allowed);
    }
    let ended = second();
    fleet.stop_all();
    fleet.restart(&[0, 1, 2]);
    let query_denials =
        |fleet: &Fleet| fleet.admin_command(0, &["history", "denials", "shop", "--json"]);
    let rows = fleet
        .wait_for("all nodes answer", |fleet| {
            Some(query_denials(fleet)).filter(|all| all.code == 0)
        })
        .json();
    assert_eq!(sums(&rows, "name", "count"), json!(denied));
    for time in rows.iter().flat_map(|row| [&row["first"], &row["last"]]) {
        let time = parse_time(time.as_str().unwrap()).unwrap().as_nanos() / 1_000_000_000;
        assert!((began - 1..=ended + 1).contains(&time), "{time} is not in {began}..={ended}");
    }
    fleet.kill(2);
    let partial = query_denials(&fleet);
    assert!(partial.code == 1 && partial.stderr.contains("node 3 are missing"), "{partial:?}");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn totals_that_fill_their_memory_leave_capacity_for_counters_and_flag_no_earlier_row() {
    avoid_midnight();
    let directory = Directory::new("history-full");
    // With `deny`, a request that gets no total would not pass.
    let policy = directory.write("p.toml", &POLICY.replace("\"deny\"", "\"allow\""));
    let data = directory.0.join("data");
    let daemon = serve_policy(&policy, &["--data", data.to_str().unwrap(), "--max-memory", "44MB"]);
    let fails = || daemon.metric("tollkeeper_history_failing{store=\"totals\"}") == 1;
    let (long, mut users) = ("x".repeat(250), 0..20_000);
    let first = || list(&daemon, &["totals", "shop", &format!("user=0{long}")]).remove(0);
    let has_gap = || {
        daemon.admin_command(&["history", "totals", "shop", "user=none"]).stderr.contains("no_room")
    };
    while !fails() || !has_gap() {
        for user in users.by_ref().take(200) {
            assert_eq!(check(&daemon, "/buy", &format!("{user}{long}"), 1), 1);
        }
        assert!(!users.is_empty());
    }
    assert_eq!((check(&daemon, "/buy", "late", 7), &first()["units"]), (5, &json!(1)));
    assert_eq!(first()["complete"], true);
}
