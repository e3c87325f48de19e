//! What a seller sees of calls whose cost comes later.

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
    json_of(http::post(daemon.serves("http"), "/v1/settle", &body))["paid"].take()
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
    let rows = operate(&daemon, &format!("{close} --json")).ok().json();
    assert_eq!([&rows[0]["units"], &rows[0]["key"]["account"]], [&json!(60), &json!("acme")]);
}

#[test]
fn a_settlement_names_its_links_despite_shadow_mode_and_a_new_name() {
    let directory = Directory::new("holds-paid");
    let daemon = serve_text(&directory, POLICY);
    operate(&daemon, "credits grant shop.credits account=acme 200 --id o1").ok();
    operate(&daemon, "override set shop.overage account=acme shadow").ok();
    let id = reserve(&daemon, json!({ "cost": 9000 }));

    let renamed =
        POLICY.replace("credits", "wallet").replace("prepaid", "was = 'credits', prepaid");
    directory.write("next.toml", &renamed);
    operate(&daemon, &format!("policy apply {}/next.toml", directory.0.display())).ok();
    assert_eq!(settle(&daemon, id, 1050), json!({ "plan": 1000, "wallet": 50 }));
}

#[test]
fn an_explanation_names_the_link_that_a_check_would_charge() {
    let directory = Directory::new("holds-explain");
    let daemon = serve_text(&directory, POLICY);
    operate(&daemon, "credits grant shop.credits account=acme 200 --id o1").ok();
    reserve(&daemon, json!({ "cost": 4000 }));
    let said = operate(&daemon, "explain shop / account=acme --cost 30").ok().stdout;
    assert!(said.starts_with("allow plan"), "{said}");
}

#[test]
fn only_calls_that_succeed_pay_a_chain_that_counts_reports() {
    let directory = Directory::new("holds-reports");
    let daemon = serve_text(&directory, &POLICY.replace("split", "charge.status = '2*', split"));
    operate(&daemon, "credits grant shop.credits account=acme 200 --id o1").ok();
    let report = ["report", "shop", "/", "account=acme", "--cost=1100"];
    spend(&daemon, "1100").ok();
    daemon.ask(&[&report[..], &["status=500"]].concat()).ok();
    assert!(daemon.ask(&report).stderr.contains("status"));
    assert_eq!(totals(&daemon), [0, 0, 0]);

    daemon.ask(&[&report[..], &["status=201"]].concat()).ok();
    assert_eq!(totals(&daemon), [1000, 100, 0]);

    let id = reserve(&daemon, json!({ "cost": 5100 }));
    assert_eq!(spend(&daemon, "1").code, 1);
    settle(&daemon, id, 150);
    assert_eq!(totals(&daemon), [1000, 200, 50]);
}

#[test]
fn an_estimate_of_zero_passes_no_block_on_a_kept_limit() {
    let directory = Directory::new("holds-block");
    let alone = "schema = 1\napi.shop.limit.plan = { per = ['account'], calendar = '9/day', keep = '9day' }";
    for policy in [POLICY, alone] {
        let daemon = serve_text(&directory, policy);
        assert_ne!(reserve(&daemon, json!({ "cost": 0 })), Value::Null);
        operate(&daemon, "override set shop.plan account=acme block").ok();
        assert_eq!(reserve(&daemon, json!({ "cost": 0 })), Value::Null);
    }
}
