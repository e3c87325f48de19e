//! Tests billing features individually: idempotency keys, refunds, gaps, capacity for totals and
//! erasure. The `ledger` module tests them in combination.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, Output, avoid_midnight, eventually, http};

use crate::billing::billing_day::go_to;
use crate::frontends::http_and_redis::serve_policy;
use crate::support::grpc_client::{Client, descriptor};

const POLICY: &str = r#"schema = 1
[api.shop]
subject.account = ["api_key"]
log_attrs = ["account"]
[api.shop.limit]
plan = { on = "/", per = ["account"], calendar = "100/month", keep = "400day", final_after = "1min" }
after = { on = "/after", per = ["account"], calendar = "100/month", keep = "400day", charge = "reported" }
owed = { on = "/owed", per = ["account"], calendar = "100/month", keep = "400day", charge = "debt" }
first = { on = "/chain", per = ["account"], calendar = "10/month", keep = "400day", otherwise = "extra" }
extra = { per = ["account"], calendar = "20/month", keep = "400day" }
[api.free]
log_attrs = ["user"]
limit.probe = { on = "/probe", per = ["user"], bucket = "1/s" }
limit.days = { per = ["user"], calendar = "1000/month", keep = "40day" }
"#;

fn serve(directory: &Directory, flags: &[&str]) -> Daemon {
    avoid_midnight();
    serve_policy(&directory.write("p.toml", POLICY), flags)
}

/// Sends a request for the account `acme`, with these additional fields.
fn post(daemon: &Daemon, route: &str, more: Value) -> http::Response {
    let mut body =
        json!({ "api": "shop", "method": "GET", "path": "/", "attributes": { "account": "acme" } });
    body.as_object_mut()
        .unwrap()
        .extend(serde_json::from_value::<serde_json::Map<_, _>>(more).unwrap());
    let port = if route == "check" { daemon.admin } else { daemon.address_for("http") };
    http::post(port, &format!("/v1/{route}"), &body.to_string())
}

fn operate(daemon: &Daemon, words: &str) -> Output {
    daemon.admin_command(&words.split(' ').collect::<Vec<_>>())
}

fn run_client(daemon: &Daemon, words: &str) -> Output {
    daemon.client_command(&words.split(' ').collect::<Vec<_>>())
}

/// For each row: its limit, its units, and the causes of its gaps.
fn rows(daemon: &Daemon, selection: &str) -> Vec<String> {
    let rows =
        operate(daemon, &format!("history totals {selection} --json")).assert_success().json();
    let text = |row: &Value| {
        let causes = row["gaps"].as_array().unwrap().iter().map(|gap| &gap["cause"]);
        let words: Vec<String> = [&row["limit"], &row["units"]]
            .into_iter()
            .chain(causes)
            .map(Value::to_string)
            .collect();
        words.join(" ").replace('"', "")
    };
    let mut rows: Vec<String> = rows.iter().map(text).collect();
    rows.sort_by_key(|row| row.chars().next());
    rows
}

#[test]
fn an_id_is_charged_once_on_all_ports_and_over_a_restart() {
    let directory = Directory::new("billing-ids");
    let data = directory.0.join("data");
    let flags = ["--data", data.to_str().unwrap()];
    let requests = [
        ("check", json!({ "request_id": "c", "cost": 1 }), "check shop / --request-id c"),
        (
            "reserve",
            json!({ "request_id": "r", "cost": 20 }),
            "reserve shop / --cost 20 --request-id r",
        ),
        ("adjust", json!({ "request_id": "a", "by": 4 }), "adjust shop / --by 4 --request-id a"),
        (
            "report",
            json!({ "request_id": "é", "path": "/after", "cost": 7 }),
            "report shop /after --cost 7 --request-id é",
        ),
    ];
    let daemon = serve(&directory, &flags);
    let firsts = requests.clone().map(|(route, body, _)| post(&daemon, route, body).json());
    daemon.terminate();
    daemon.wait();

    let daemon = serve(&directory, &flags);
    for ((route, body, words), first) in requests.into_iter().zip(firsts) {
        let by_command = run_client(&daemon, &format!("{words} account=acme --json"))
            .assert_success()
            .json()
            .remove(0);
        assert!(first["repeated"].is_null(), "{first}");
        for again in [post(&daemon, route, body).json(), by_command] {
            assert_eq!(again["repeated"], true, "{again}");
            assert_eq!(again["changes"], first["changes"]);
            assert_eq!(again["reservation"]["id"], first["reservation"]["id"]);
        }
    }
    let reply = http::send(
        daemon.address_for("resp"),
        b"TOLL.CHECK shop GET / account acme @request_id c\r\nQUIT\r\n",
    );
    assert!(reply.contains("repeated\r\n:1"), "{reply}");

    let reused = post(&daemon, "check", json!({ "request_id": "c", "cost": 2 }));
    assert_eq!((reused.status, reused.error().0.as_str()), (409, "ID_REUSED"));
    for wrong in [json!(""), json!(7), json!("x".repeat(256))] {
        assert_eq!(post(&daemon, "check", json!({ "request_id": wrong })).status, 400);
    }
    assert_eq!(rows(&daemon, "shop"), ["after.month 7", "plan.month 25"]);
}

#[test]
fn no_header_no_descriptor_and_no_attribute_is_an_id() {
    let directory = Directory::new("billing-headers");
    let daemon = serve(&directory, &["--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*"]);
    let ids = [
        "X-Request-Id: 1",
        "Idempotency-Key: 1",
        "X-Toll-Request-Id: 1",
        "X-Toll-request_id: 1",
        "request_id: 1",
    ];
    let of_proxy =
        ["X-Toll-User: ada", "X-Forwarded-Method: GET", "X-Forwarded-Uri: /?request_id=same"];
    for _ in 0..3 {
        let answer = daemon.request(
            "GET",
            "/v1/authorize/free?request_id=same",
            &[&ids[..], &of_proxy].concat(),
            "",
        );
        let entries = [
            ("method", "GET"),
            ("path", "/"),
            ("user", "ada"),
            ("request_id", "same"),
            ("@request_id", "same"),
        ];
        Client::connect(&daemon).check("free", &[descriptor(&entries)]);
        assert_eq!(answer.status, 200, "{answer:?}");
        post(
            &daemon,
            "check",
            json!({ "api": "free", "attributes": { "user": "ada", "request_id": "same", "@request_id": "same" } }),
        );
    }
    assert_eq!(rows(&daemon, "free"), ["days.month 9"]);
}

#[test]
fn a_refund_goes_to_the_row_of_its_charge_until_that_is_final() {
    let directory = Directory::new("billing-refunds");
    let daemon = serve(&directory, &["--for-tests"]);
    let refund = |by: i64, at: &str| {
        post(
            &daemon,
            "adjust",
            json!({ "by": by, "charged_at": at, "path": "/chain", "limit": "first" }),
        )
    };
    let check = |cost: u64| post(&daemon, "check", json!({ "cost": cost, "path": "/chain" }));
    go_to(&daemon, "2050-03-31");
    check(9);
    go_to(&daemon, "2050-04-01T01:00:00Z");
    check(2);

    let total = json!({ "units": -3, "from": "2050-03-01T00:00:00Z", "to": "2050-04-01T00:00:00Z", "carried": false });
    assert_eq!(
        refund(-3, "2050-03-31T12:00:00Z").json()["changes"],
        json!([{ "limit": "first.month", "quota": 0, "remaining": 8, "total": total }])
    );
    go_to(&daemon, "2050-04-03");
    assert_eq!(refund(-5, "2050-03-31T12:00:00Z").json()["changes"][0]["total"]["carried"], true);
    for (by, at) in [(1, "2050-03-31"), (-1, "2051-01-01"), (-1, "1970-01-01"), (-1, "yesterday")] {
        assert_eq!(refund(by, at).status, 400);
    }
    assert_eq!(rows(&daemon, "shop"), ["first.month 6", "first.month -3"]);
}

#[test]
fn a_month_waits_for_its_reservations() {
    let directory = Directory::new("billing-close");
    let daemon = serve(&directory, &["--for-tests"]);
    go_to(&daemon, "2050-03-31T23:00:00Z");
    let reserved =
        post(&daemon, "reserve", json!({ "cost": 50, "lease_ms": 4 * 3_600_000 })).json();
    go_to(&daemon, "2050-04-01T01:00:00Z");
    let close = || operate(&daemon, "history totals shop --limit plan --month 2050-03");
    eventually(|| {
        Some(close())
            .filter(|open| open.code == 1 && !open.stderr.contains("T00:01"))
            .ok_or("no time to come back")
    });
    assert_eq!(rows(&daemon, "shop --limit plan --ended-after 2050-01-01"), [""; 0]);

    run_client(
        &daemon,
        &format!("settle {} --cost 30", reserved["reservation"]["id"].as_str().unwrap()),
    )
    .assert_success();
    close().assert_success();
    assert_eq!(rows(&daemon, "shop --limit plan --ended-after 2050-01-01"), ["plan.month 30"]);
    assert_eq!(operate(&daemon, "history totals shop --limit pla").code, 2);
}

#[test]
fn an_export_says_when_it_asks_for_rows_that_have_expired() {
    let directory = Directory::new("billing-expired");
    let daemon = serve(&directory, &["--for-tests"]);
    go_to(&daemon, "2050-03-20T12:00:00Z");
    let warnings = |time| {
        operate(&daemon, &format!("history totals free --ended-after {time}"))
            .assert_success()
            .stderr
    };

    assert!(warnings("2050-01-15").contains("not listed: rows that ended before 2050-02-08T12:0"));
    assert!(!warnings("2050-02-01").contains("not listed"));
}

#[test]
fn a_mode_leaves_a_gap_for_its_customer_and_unlimited_bills() {
    let directory = Directory::new("billing-modes");
    let daemon = serve(&directory, &[]);
    for (account, limit, path, word, expected) in [
        ("a", "plan", "/", "off", &["plan.month 0 off"][..]),
        ("b", "plan", "/", "shadow", &["plan.month 0 shadow"]),
        ("c", "first", "/chain", "off", &["extra.month 0 off", "first.month 0 off"]),
        ("e", "first", "/chain", "shadow", &["extra.month 0 shadow", "first.month 0 shadow"]),
        ("d", "plan", "/", "unlimited", &["plan.month 500"]),
    ] {
        operate(&daemon, &format!("override set shop.{limit} account={account} {word}"))
            .assert_success();
        run_client(&daemon, &format!("check shop {path} account={account} --cost 500"))
            .assert_success();
        assert_eq!(rows(&daemon, &format!("shop account={account}")), expected);
    }
    let opened =
        operate(&daemon, "history totals shop --json").assert_success().json()[0]["from"].take();
    for words in ["--limit plan", &format!("--charged-at {}", opened.as_str().unwrap())] {
        let refund = run_client(&daemon, &format!("adjust shop / account=a --by=-1 {words}"));
        assert!(refund.code == 2 && refund.stderr.contains("is off"), "{refund:?}");
    }
}

/// Regression: the answer said `enforce`.
#[test]
fn a_response_shows_the_mode_of_an_override() {
    let directory = Directory::new("billing-shadow");
    let daemon = serve(&directory, &[]);
    operate(&daemon, "override set shop.first account=acme shadow --reason trial").assert_success();

    for cost in [4, 50] {
        let answer = post(&daemon, "check", json!({ "path": "/chain", "cost": cost })).json();
        assert_eq!(answer["limits"][0]["mode"], "shadow");
        assert_eq!(answer["paid_by"], json!(["first"]));
    }
}

/// Regression: what a customer had used before the block had no row and no gap.
#[test]
fn a_block_loses_nothing_that_was_served() {
    let directory = Directory::new("billing-block");
    let daemon = serve(&directory, &[]);
    run_client(&daemon, "check shop / account=acme --cost 50").assert_success();
    for limit in ["plan", "after", "owed"] {
        operate(&daemon, &format!("override set shop.{limit} account=acme block")).assert_success();
    }

    run_client(&daemon, "adjust shop / account=acme --by=-20").assert_success();
    run_client(&daemon, "report shop /after account=acme --cost 40").assert_success();
    assert_eq!(run_client(&daemon, "check shop /owed account=acme --cost 40").code, 1);
    assert_eq!(
        rows(&daemon, "shop"),
        ["after.month 40", "owed.month 0 uncounted", "plan.month 30"]
    );

    operate(&daemon, "override set shop.plan account=acme 100/month").assert_success();
    assert_eq!(post(&daemon, "check", json!({})).json()["limits"][0]["remaining"], 69);
}

/// Regression: it went to the link that was still on, or nowhere.
#[test]
fn a_refund_must_name_its_link_also_while_the_chain_is_cut() {
    let directory = Directory::new("billing-cut-chain");
    let daemon = serve(&directory, &[]);
    for (account, cut) in
        [("a", "extra account=a off"), ("b", "first account=b off"), ("c", "first account=c block")]
    {
        run_client(&daemon, &format!("check shop /chain account={account} --cost 15"))
            .assert_success();
        operate(&daemon, &format!("override set shop.{cut}")).assert_success();
        let refused = run_client(&daemon, &format!("adjust shop /chain account={account} --by=-9"));
        assert!(refused.stderr.contains("specify the limit"), "{refused:?}");
    }
    assert_eq!(rows(&daemon, "shop"), ["extra.month 15"; 3]);
}

/// Regression: final rows got the new meter, and after the other two edits a part of a month looked whole.
#[test]
fn an_edit_of_the_meter_the_name_or_keep_hides_nothing() {
    let directory = Directory::new("billing-edits");
    let daemon = serve(&directory, &["--for-tests"]);
    for month in 1..=4 {
        go_to(&daemon, &format!("2050-0{month}-20T12:00:00Z"));
        run_client(&daemon, "check free / user=u --cost 5").assert_success();
    }
    run_client(&daemon, "check shop / account=acme --cost 50").assert_success();

    let edited = POLICY
        .replace("keep = \"40day\"", "keep = \"400day\", meter = \"tokens\"")
        .replace("plan =", "basic =");
    operate(&daemon, &format!("policy apply {}", directory.write("new.toml", &edited)))
        .assert_success();
    run_client(&daemon, "check shop / account=acme --cost 7").assert_success();

    assert_eq!(rows(&daemon, "shop"), ["basic.month 7 not_kept", "plan.month 50 not_kept"]);
    assert_eq!(rows(&daemon, "free"), ["days.month 5", "days.month 5 other_meter"]);
    let month = |month| {
        operate(&daemon, &format!("history totals free --month {month} --json")).assert_success()
    };
    assert_eq!(month("2050-03").json()[0]["meter"], "requests");
    assert!(month("2050-02").stderr.contains("not_kept"));
}

#[test]
fn an_ended_limit_fails_a_month_and_alarms_a_poll_only_if_usage_may_have_continued() {
    let directory = Directory::new("billing-ended");
    // A name in parentheses is a limit without `keep`.
    let policy = |limits: &str| {
        let mut text = "schema = 1\n[api.shop.limit]\n".to_owned();
        for word in limits.split(' ') {
            let name = word.trim_matches(['(', ')']);
            let keep = if name == word { ", keep = '400day'" } else { "" };
            text += &format!("{name} = {{ calendar = '100/month'{keep} }}\n");
        }
        directory.write("p.toml", &text)
    };
    let first = policy("unkept removed renamed retired");
    let daemon = serve_policy(&first, &["--for-tests"]);
    let edits = [
        "unkept renamed retired",
        "unkept second retired",
        "unkept third retired",
        "unkept third interim",
        "unkept third",
        "(unkept) third",
    ];
    for (day, limits) in (10..).zip(edits) {
        go_to(&daemon, &format!("2050-01-{day}T12:00:00Z"));
        operate(&daemon, &format!("policy apply {}", policy(limits))).assert_success();
    }
    go_to(&daemon, "2050-04-10T12:00:00Z");

    for (limit, has_continued) in
        [("removed", false), ("retired", false), ("renamed", true), ("unkept", true)]
    {
        let totals = format!("history totals shop --limit {limit} --json");
        let month = operate(&daemon, &format!("{totals} --month 2050-03"));
        assert_eq!(
            (month.code, &*month.stdout),
            (if has_continued { 2 } else { 0 }, ""),
            "{limit}"
        );
        assert!(month.stderr.contains("has kept no totals since"), "{month:?}");

        let poll = operate(&daemon, &format!("{totals} --ended-after 2050-03-01T00:00:00Z"))
            .assert_success();
        assert_eq!(poll.stderr.contains("warning"), has_continued, "{poll:?}");
    }
}

#[test]
fn a_poll_warns_that_totals_are_only_in_memory() {
    let directory = Directory::new("billing-in-memory");
    let daemon = serve(&directory, &[]);
    let poll = operate(&daemon, "history totals shop --ended-after 2026-01-01T00:00:00Z --json");
    assert!(
        poll.assert_success().stderr.contains("warning: totals and credits are only in memory")
    );
}

/// Regression: the gap had only the second of the restart.
#[test]
fn a_crash_before_the_first_snapshot_leaves_a_gap_since_the_start() {
    let directory = Directory::new("billing-first-crash");
    let data = directory.0.join("data").display().to_string();
    drop(serve(&directory, &["--data", &data]));
    let started_at = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_700_000_000);
    std::fs::File::open(format!("{data}/history/running"))
        .unwrap()
        .set_modified(started_at)
        .unwrap();

    let daemon = serve(&directory, &["--data", &data]);
    for account in ["a", "b"] {
        run_client(&daemon, &format!("check shop / account={account}")).assert_success();
    }
    let listed = operate(&daemon, "history totals shop").assert_success();
    let gaps: Vec<&str> = listed.stderr.lines().filter(|line| line.contains("(crash)")).collect();
    let [gap] = gaps[..] else { panic!("the gap must be listed once: {listed:?}") };
    assert!(gap.starts_with("gap from 2023-11-14T22:13:20Z"), "{gap}");
    assert!(gap.contains(" s · 2 rows · both"), "{gap}");
}

/// Regression: the series was lost with its totals, so the limit came back with complete rows.
#[test]
fn a_crash_leaves_a_gap_for_a_new_limit_that_was_removed_again() {
    let without_plan = Vec::from_iter(POLICY.lines().filter(|line| !line.starts_with("plan =")));
    let without_plan = without_plan.join("\n");
    for first in [POLICY, &without_plan] {
        avoid_midnight();
        let directory = Directory::new("billing-lost-series");
        let data = format!("--data={}/data", directory.0.display());
        let start = || serve_policy(&directory.write("p.toml", first), &[&data]);
        let apply = |daemon: &Daemon, text: &str| {
            operate(daemon, &format!("policy apply {}", directory.write("new.toml", text)))
                .assert_success();
        };

        let daemon = start();
        apply(&daemon, POLICY);
        run_client(&daemon, "check shop / account=acme --cost 50").assert_success();
        apply(&daemon, &without_plan);
        drop(daemon);

        let daemon = start();
        apply(&daemon, POLICY);
        run_client(&daemon, "check shop / account=acme --cost 7").assert_success();
        let rows = rows(&daemon, "shop");
        assert!(rows[0].starts_with("plan.month 7 ") && rows[0].contains("crash"), "{rows:?}");
    }
}

#[test]
fn erasing_by_a_key_leaves_no_name_and_no_id() {
    let directory = Directory::new("billing-erase");
    let data = directory.0.join("data");
    let daemon = serve(&directory, &["--data", data.to_str().unwrap()]);
    operate(&daemon, "identity put api_key=k1 account=acme").assert_success();
    let id_after_check = || {
        run_client(&daemon, "check shop / api_key=k1 --cost 40").assert_success();
        operate(&daemon, "history totals shop --json").assert_success().json()[0]["id"].take()
    };
    let first = id_after_check();
    assert_eq!(operate(&daemon, "history erase shop api_key=k1 --only-if-final").code, 2);
    assert!(
        operate(&daemon, "history erase shop api_key=k1")
            .assert_success()
            .stdout
            .contains("40 units")
    );
    assert_ne!(id_after_check(), first);
    assert_eq!(rows(&daemon, "shop"), ["plan.month 40"]);

    run_client(&daemon, "check shop / account=to-be-forgotten").assert_success();
    operate(&daemon, "history erase shop account=acme").assert_success();
    let is_stored = || {
        let mut files = std::fs::read_dir(&data)
            .unwrap()
            .flat_map(|entry| std::fs::read(entry.unwrap().path()));
        files.any(|bytes| memchr::memmem::find(&bytes, b"to-be-forgotten").is_some())
    };
    assert!(is_stored());
    operate(&daemon, "history erase shop account=to-be-forgotten").assert_success();
    assert!(!is_stored());
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_flood_costs_neither_another_api_nor_a_recorded_account_its_total() {
    let directory = Directory::new("billing-room");
    let daemon = serve(&directory, &["--max-memory", "44MB"]);
    operate(&daemon, "identity put api_key=k1 account=acme").assert_success();
    let mut accounts = (0..20_000).map(|number| format!("{number:0250}"));
    while !operate(&daemon, "history totals shop account=none").stderr.contains("no_room") {
        for _ in 0..200 {
            post(
                &daemon,
                "check",
                json!({ "attributes": { "account": accounts.next().unwrap() } }),
            );
        }
    }
    run_client(&daemon, "check shop / api_key=k1").assert_success();
    run_client(&daemon, "check free / user=ada").assert_success();
    assert_eq!(rows(&daemon, "shop account=acme"), ["plan.month 1"]);
    assert_eq!(rows(&daemon, "free"), ["days.month 1"]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_stop_keeps_deferred_writes_and_a_crash_with_deferred_writes_leaves_a_gap() {
    avoid_midnight();
    let mut fleet = Fleet::plan("billing-debts", POLICY, 3).started(3);
    eventually(|| {
        Some(post(fleet.node(0), "check", json!({ "request_id": "c" })).json())
            .filter(|answer| answer["repeated"] == true && answer["error"].is_null())
            .ok_or("not charged")
    });
    let deferred_file = std::path::Path::new(&fleet.data_directory(0)).join("debts");
    for (is_graceful, expected) in [(true, "plan.month 6"), (false, "plan.month 6 node_lost")] {
        fleet.wait_for("no debts", |_| (!deferred_file.exists()).then_some(()));
        fleet.stop(1);
        fleet.stop(2);
        fleet.wait_for("no leader", |fleet| {
            run_client(fleet.node(0), "adjust free /probe user=probe --by 0 --limit probe")
                .stderr
                .contains("no leader")
                .then_some(())
        });
        assert_eq!(post(fleet.node(0), "check", json!({ "cost": 5 })).json()["local"], true);
        if is_graceful {
            fleet.stop(0);
        } else {
            fleet.wait_for("a note of the debt", |_| deferred_file.exists().then_some(()));
            fleet.kill(0);
        }
        fleet.restart(&[0, 1, 2]);
        fleet.await_ready();
        fleet.wait_for(expected, |fleet| (rows(fleet.node(1), "shop") == [expected]).then_some(()));
    }
}
