//! Tests the billing of calls whose cost is known only later, through holds, settlements and
//! reports.

use tollkeeper_testkit::Fleet;

use super::*;

fn serve_text(directory: &Directory, policy: &str) -> Daemon {
    serve_policy(&directory.write("policy.toml", policy), &["--for-tests"])
}

fn json_of(response: http::Response) -> Value {
    serde_json::from_str(&response.body).unwrap()
}

fn reserve(daemon: &Daemon, mut body: Value) -> Value {
    body["lease_ms"] = json!(3_600_000);
    json_of(post(daemon, "/v1/reserve", body))["reservation"]["id"].take()
}

/// Returns who has paid.
fn settle(daemon: &Daemon, id: Value, cost: u64) -> Value {
    let body = json!({ "reservation": id, "cost": cost }).to_string();
    json_of(http::post(daemon.address_for("http"), "/v1/settle", &body))["paid"].take()
}

fn advance(daemon: &Daemon, seconds: i64) -> jiff::Timestamp {
    let body = json!({ "by": format!("{seconds}s") }).to_string();
    let answer = json_of(http::post(daemon.admin, "/v1/test/advance", &body));
    answer["now"].as_str().unwrap().parse().unwrap()
}

/// Regression: the overage had no row yet, so its close did not wait, and was never billed.
#[test]
fn a_close_and_an_erasure_wait_for_a_hold_that_has_no_row() {
    let directory = Directory::new("holds-close");
    let daemon = serve_text(&directory, &POLICY.replace("keep =", "final_after = '1min', keep ="));
    let now = advance(&daemon, 1);
    let later = now.in_tz("UTC").unwrap().checked_add(jiff::Span::new().days(2)).unwrap();
    let month_end = later.last_of_month().unwrap().end_of_day().unwrap().timestamp();
    advance(&daemon, month_end.as_second() - now.as_second() - 600);

    let id = reserve(&daemon, json!({ "cost": 0 }));
    advance(&daemon, 1200);
    let close = format!("history totals shop --limit overage --month {}", later.strftime("%Y-%m"));
    eventually(|| {
        let of_other = operate(&daemon, &format!("{close} account=other"));
        if of_other.code == 0 { Ok(()) } else { Err(of_other.stderr) }
    });
    assert_eq!(operate(&daemon, &close).code, 1);
    assert_eq!(operate(&daemon, &format!("{close} account=acme")).code, 1);
    let erased = operate(&daemon, "history erase shop account=acme --only-if-final");
    assert!(erased.stderr.contains("can still be settled"), "{}", erased.stderr);

    assert_eq!(settle(&daemon, id, 1060), json!({ "plan": 1000, "overage": 60 }));
    let rows = operate(&daemon, &format!("{close} --json")).assert_success().json();
    assert_eq!([&rows[0]["units"], &rows[0]["key"]["account"]], [&json!(60), &json!("acme")]);
}

#[test]
fn a_settlement_names_its_links_despite_shadow_mode_and_a_new_name() {
    let directory = Directory::new("holds-paid");
    let daemon = serve_text(&directory, POLICY);
    operate(&daemon, "credits grant shop.credits account=acme 200 --id o1").assert_success();
    operate(&daemon, "override set shop.overage account=acme shadow").assert_success();
    let id = reserve(&daemon, json!({ "cost": 9000 }));

    let renamed =
        POLICY.replace("credits", "wallet").replace("prepaid", "was = 'credits', prepaid");
    directory.write("next.toml", &renamed);
    operate(&daemon, &format!("policy apply {}/next.toml", directory.0.display())).assert_success();
    assert_eq!(settle(&daemon, id, 1050), json!({ "plan": 1000, "wallet": 50 }));
}

#[test]
fn an_explanation_names_the_link_that_a_check_would_charge() {
    let directory = Directory::new("holds-explain");
    let daemon = serve_text(&directory, POLICY);
    operate(&daemon, "credits grant shop.credits account=acme 200 --id o1").assert_success();
    reserve(&daemon, json!({ "cost": 4000 }));
    let stdout = operate(&daemon, "explain shop / account=acme --cost 30").assert_success().stdout;
    let payers: Vec<&str> = stdout.lines().filter(|line| line.contains("· pays")).collect();
    assert!(matches!(payers[..], [payer] if payer.contains("plan.month")), "{stdout}");
    assert!(stdout.starts_with("allow overage"), "{stdout}");

    let answer = check(&daemon, 30);
    assert_eq!(answer["paid_by"], json!(["plan"]));
    assert_eq!(answer["binding"]["name"], "overage");
}

#[test]
fn only_calls_that_succeed_pay_a_chain_that_counts_reports() {
    let directory = Directory::new("holds-reports");
    let daemon = serve_text(&directory, &POLICY.replace("split", "charge.status = '2*', split"));
    operate(&daemon, "credits grant shop.credits account=acme 200 --id o1").assert_success();
    let report = ["report", "shop", "/", "account=acme", "--cost=1100"];
    spend(&daemon, "1100").assert_success();
    daemon.client_command(&[&report[..], &["status=500"]].concat()).assert_success();
    assert!(daemon.client_command(&report).stderr.contains("status"));
    assert_eq!(totals(&daemon), [0, 0, 0]);

    daemon.client_command(&[&report[..], &["status=201"]].concat()).assert_success();
    assert_eq!(totals(&daemon), [1000, 100, 0]);

    let id = reserve(&daemon, json!({ "cost": 5100 }));
    assert_eq!(spend(&daemon, "1").code, 1);
    settle(&daemon, id, 150);
    assert_eq!(totals(&daemon), [1000, 200, 50]);
}

#[test]
fn an_estimate_of_zero_passes_no_block_on_a_kept_limit() {
    let directory = Directory::new("holds-block");
    let single_limit = "schema = 1\napi.shop.limit.plan = { per = ['account'], calendar = '9/day', keep = '9day' }";
    for policy in [POLICY, single_limit] {
        let daemon = serve_text(&directory, policy);
        assert_ne!(reserve(&daemon, json!({ "cost": 0 })), Value::Null);
        operate(&daemon, "override set shop.plan account=acme block").assert_success();
        assert_eq!(reserve(&daemon, json!({ "cost": 0 })), Value::Null);
    }
}

fn check(daemon: &Daemon, cost: u64) -> Value {
    json_of(post(daemon, "/v1/check", json!({ "cost": cost })))
}

#[test]
fn a_plan_that_holds_fill_pays_but_does_not_bind() {
    let directory = Directory::new("holds-binding");
    let daemon = serve_text(&directory, POLICY);
    reserve(&daemon, json!({ "cost": 4000 }));
    let answer = check(&daemon, 10);
    assert_eq!(answer["binding"]["name"], "overage");
    assert_eq!(answer["paid_by"], json!(["plan"]));

    let stdout = spend(&daemon, "10").assert_success().stdout;
    assert!(stdout.contains("1980 of 5000 left"), "{stdout}");
}

#[test]
fn a_link_in_shadow_mode_that_pays_nothing_is_no_payer_and_has_a_gap_only_if_asked() {
    let directory = Directory::new("holds-shadow");
    let daemon = serve_text(&directory, POLICY);
    let rows = || operate(&daemon, "history totals shop --json").assert_success().json();
    operate(&daemon, "override set shop.overage account=acme shadow").assert_success();
    reserve(&daemon, json!({ "cost": 9000 }));
    assert_eq!(check(&daemon, 10)["paid_by"], json!(["plan"]));
    assert!(rows().iter().all(|row| row["complete"] == true));

    assert_eq!(check(&daemon, 7000)["paid_by"], json!(["plan"]));
    assert!(rows().iter().all(|row| row["complete"] == false));
}

#[test]
fn a_report_without_a_numeric_status_is_not_free() {
    let directory = Directory::new("holds-status");
    let chain = POLICY.replace("split", "charge.status = '2*', split");
    let single_limit = "schema = 1\n[api.shop.limit.plan]\nper = ['account']\ncalendar = '9/month'
keep = '90day'\ncharge.status = ['2*', '304']";
    for policy in [&chain, single_limit] {
        let daemon = serve_text(&directory, policy);
        let report = |status: &[&str]| {
            daemon.client_command(&[&["report", "shop", "/", "account=a"], status].concat())
        };
        for status in [&[][..], &["status="], &["status=OK"], &["status=$status"]] {
            let refused = report(status);
            assert!(refused.code == 2 && refused.stderr.contains("status"), "{status:?}");
        }
        report(&["status=503"]).assert_success();
        report(&["status=200"]).assert_success();
        assert_eq!(totals(&daemon), [1, 0, 0]);
    }
}

#[test]
fn a_debt_says_what_it_has_paid_with_and_without_a_quorum() {
    let policy = POLICY.replace("split", "charge = 'debt', split");
    let mut fleet = Fleet::plan("holds-debt", &policy, 2)
        .with_flags(&["--http=127.0.0.1:0"])
        .with_long_election_timeout()
        .started(2);
    let paid = |answer: &Value| {
        let limits = answer["limits"].as_array().unwrap();
        limits.iter().filter_map(|limit| limit["paid"].as_u64()).sum::<u64>()
    };
    assert_eq!(paid(&check(fleet.node(0), 0)), 0);
    assert_eq!(paid(&check(fleet.node(0), 30)), 30);

    fleet.kill(1);
    let answer = check(fleet.node(0), 120);
    assert_eq!((paid(&answer), &answer["local"]), (120, &json!(true)));
    assert!(!answer.to_string().contains("nothing was charged"), "{answer}");
}

/// Regression: a high estimate made a local answer overage, and so did a cost above the plan's rest.
#[test]
fn local_decisions_are_billed_by_the_price_list_whatever_is_held() {
    let fleet = Fleet::plan("holds-local", POLICY, 2).with_flags(&["--http=127.0.0.1:0"]);
    let mut fleet = fleet.with_long_election_timeout().started(2);
    let id =
        eventually(|| match reserve(fleet.node(0), json!({ "cost": 4000, "request_id": "r" })) {
            Value::Null => Err("no reservation"),
            id => Ok(id),
        });

    let isolated = crate::cluster::local_fallback::isolate_first_node(&mut fleet);
    assert_eq!(check(isolated, 900)["paid_by"], json!(["plan"]));
    assert_eq!(check(isolated, 300)["binding"]["name"], "overage");
    assert_eq!(check(isolated, 801)["decision"], "deny");

    fleet.restart(&[1]);
    fleet.await_ready();
    crate::cluster::local_fallback::await_no_deferred_writes(fleet.node(0));
    assert_eq!(settle(fleet.node(0), id, 20), json!({ "overage": 20 }));
    assert_eq!(totals(fleet.node(0)), [1000, 0, 220]);
}
