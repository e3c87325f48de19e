//! Tests that operators who bill for usage are warned of anything that would cost them or their
//! customers money.

mod holds;
mod many_customers;

use serde_json::{Value, json};
use tollkeeper_protocol::client::{CheckArgs, Client};
use tollkeeper_testkit::{Daemon, Directory, Output, eventually, http, relaxed_options};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = "schema = 1
[api.shop]
log_attrs = ['account']
limit.rate = { per = ['account'], bucket = '90000/s' }
limit.plan = { per = ['account'], calendar = '1000/month', split = true, keep = '400day', otherwise = 'credits' }
limit.credits = { per = ['account'], prepaid = true, keep = '400day', otherwise = 'overage' }
limit.overage = { per = ['account'], calendar = '5000/month', keep = '400day' }
";

fn serve(directory: &Directory, flags: &[&str]) -> Daemon {
    let policy = directory.write("policy.toml", POLICY);
    serve_policy(&policy, flags)
}

fn operate(daemon: &Daemon, line: &str) -> Output {
    daemon.admin_command(&line.split(' ').collect::<Vec<_>>())
}

fn spend(daemon: &Daemon, units: &str) -> Output {
    daemon.client_command(&["check", "shop", "/", "account=acme", "--cost", units])
}

/// Sends a request for `acme` to the gateways' port, with these additional fields.
fn post(daemon: &Daemon, route: &str, mut body: Value) -> http::Response {
    body["api"] = json!("shop");
    body["method"] = json!("GET");
    body["path"] = json!("/");
    body["attributes"] = json!({ "account": "acme" });
    http::post(daemon.address_for("http"), route, &body.to_string())
}

fn console(daemon: &Daemon, page: &str) -> String {
    let query = json!({ "page": page, "api": "shop", "who": "account=acme", "request": "/" });
    http::post(daemon.admin, "/v1/console", &query.to_string()).body
}

/// The totals of the plan, the credits and the overage.
fn totals(daemon: &Daemon) -> [i64; 3] {
    let rows = operate(daemon, "history totals shop --json").assert_success().json();
    ["plan.month", "credits", "overage.month"].map(|limit| {
        let own = rows.iter().filter(|row| row["limit"] == limit);
        own.map(|row| row["units"].as_i64().unwrap()).sum()
    })
}

/// A server on which `acme` has used 1000 units of the plan, 200 credits and 300 of overage.
fn serve_after_purchase(directory: &Directory) -> Daemon {
    let daemon = serve(directory, &["--for-tests"]);
    operate(&daemon, "credits grant shop.credits account=acme 200 --id o1 --reason gift")
        .assert_success();
    spend(&daemon, "1500").assert_success();
    daemon
}

#[test]
fn only_a_server_without_data_says_that_it_forgets_money() {
    let directory = Directory::new("sellers-data");
    let data = format!("--data={}/data", directory.0.display());
    for flags in [&[][..], &[&*data]] {
        let daemon = serve(&directory, flags);
        for line in [
            "status",
            "credits grant shop.credits account=acme 5 --id o1",
            "credits revoke shop.credits --id o1",
            "credits list",
            "credits export -",
            "history totals shop --csv",
            &format!("policy apply {}/policy.toml", directory.0.display()),
        ] {
            let output = operate(&daemon, line).assert_success();
            let printed = output.stdout + &output.stderr;
            assert_eq!(printed.contains("--data DIR"), flags.is_empty(), "{line}: {printed}");
        }
        if flags.is_empty() {
            daemon.wait_for_log("--data DIR");
        }
    }
}

#[test]
fn an_override_warns_if_it_moves_included_units_to_a_paid_link() {
    let directory = Directory::new("sellers-override");
    let daemon = serve(&directory, &[]);
    for (words, warns) in [
        ("plan account=a 10/month", true),
        ("plan.month account=b 0/month", true),
        ("plan * 999/month", true),
        ("plan account=c block", false),
        ("plan account=d 9000/month", false),
        ("plan account=d 2000/month --on-top --for 1h", true),
        ("overage account=e 1/month", false),
        ("rate account=f 1/s", false),
    ] {
        let stderr =
            operate(&daemon, &format!("override set shop.{words}")).assert_success().stderr;
        assert_eq!(stderr.contains("spills over to `credits`"), warns, "{words}: {stderr}");
    }
}

#[test]
fn the_console_shows_each_link_of_a_chain_that_denies() {
    let directory = Directory::new("sellers-console");
    let daemon = serve(&directory, &["--for-tests"]);
    spend(&daemon, "6000").assert_success();
    let page = console(&daemon, "subject");
    assert!(page.contains("chain: plan.month 0; credits 0; overage.month 0."), "{page}");
    assert_eq!(page.matches("Lowering this quota does not throttle the customer").count(), 1);

    for (word, label) in [("block", "blocked"), ("off", "off")] {
        operate(&daemon, &format!("override set shop.credits account=acme {word}"))
            .assert_success();
        let expected = format!("chain: plan.month 0; credits ({label}); overage.month ");
        for page in ["subject", "explain"] {
            let page = console(&daemon, page);
            assert!(page.contains(&expected), "{page}");
        }
    }
}

#[test]
fn the_close_under_an_old_name_warns_and_later_fails() {
    let directory = Directory::new("sellers-close");
    let daemon = serve(&directory, &["--for-tests"]);
    let later_month = || {
        let moved = http::post(daemon.admin, "/v1/test/advance", r#"{"by":"62day"}"#).json();
        moved["now"].as_str().unwrap()[..7].to_owned()
    };
    let months = [false, true, false].map(|renames| {
        let month = later_month();
        spend(&daemon, "1500").assert_success();
        if renames {
            let renamed = directory.write("new.toml", &POLICY.replace("overage", "extra"));
            daemon.admin_command(&["policy", "apply", &renamed]).assert_success();
        }
        month
    });
    later_month();

    let hint = "limits that currently keep totals: credits, extra.month, plan.month";
    let outcomes = months.map(|month| {
        let close =
            operate(&daemon, &format!("history totals shop --limit overage --month {month}"));
        (close.code == 2, close.stderr.contains(hint))
    });
    assert_eq!(outcomes, [(false, false), (false, true), (true, true)]);
}

#[test]
fn a_name_begins_no_line_of_a_statement() {
    let directory = Directory::new("sellers-name");
    let daemon = serve(&directory, &[]);
    operate(&daemon, "credits grant shop.credits account=a\nforged 5 --id o1").assert_success();
    let statement =
        operate(&daemon, "credits show shop.credits account=a\nforged").assert_success().stdout;
    assert!(statement.lines().next().unwrap().ends_with("forged · balance 5"), "{statement}");
}

#[test]
fn only_adjusts_the_named_link_even_if_it_is_blocked() {
    let directory = Directory::new("sellers-only");
    let daemon = serve_after_purchase(&directory);
    let adjust = |words: &str| {
        let line = format!("adjust shop / account=acme {words}");
        daemon.client_command(&line.split(' ').collect::<Vec<_>>())
    };
    for (words, expected) in [
        ("--limit plan --by=-10", [1000, 200, 290]),
        ("--limit plan --by=-20 --only", [980, 200, 290]),
        ("--limit credits --by=-30 --only", [980, 170, 290]),
        ("--limit plan --by=25 --only", [1005, 170, 290]),
    ] {
        adjust(words).assert_success();
        assert_eq!(totals(&daemon), expected, "{words}");
    }
    assert!(adjust("--by=-1 --only").stderr.contains("--limit"));

    let links = ["plan", "credits", "overage"];
    for limit in links {
        operate(&daemon, &format!("override set shop.{limit} account=acme block")).assert_success();
        let answer =
            post(&daemon, "/v1/adjust", json!({ "limit": limit, "by": -50, "only": true }));
        assert_eq!(answer.json()["counters"], 1, "{}", answer.body);
    }
    assert_eq!(totals(&daemon), [955, 120, 240]);

    for limit in links {
        operate(&daemon, &format!("override remove shop.{limit} account=acme")).assert_success();
    }
    spend(&daemon, "126").assert_success();
    assert_eq!(totals(&daemon), [1000, 200, 241]);
}

#[test]
fn only_makes_another_request_of_an_id_if_it_is_set() {
    let directory = Directory::new("sellers-only-id");
    let daemon = serve_after_purchase(&directory);
    let mut body = json!({ "limit": "plan", "by": -10, "request_id": "r1" });
    post(&daemon, "/v1/adjust", body.clone());
    body["only"] = json!(false);
    assert_eq!(post(&daemon, "/v1/adjust", body.clone()).json()["repeated"], true);
    body["only"] = json!(true);
    assert!(post(&daemon, "/v1/adjust", body).body.contains("ID_REUSED"));
    assert_eq!(totals(&daemon), [1000, 200, 290]);
}

#[tokio::test]
async fn only_needs_a_limit() {
    let directory = Directory::new("sellers-only-limit");
    let daemon = serve_after_purchase(&directory);
    let answer = post(&daemon, "/v1/adjust", json!({ "by": -1, "only": true }));
    assert_eq!(answer.status, 400);
    assert!(answer.body.contains("`only` needs `limit`"), "{}", answer.body);

    let client = Client::connect(daemon.address.to_string(), relaxed_options()).await.unwrap();
    let handle = client.prepare("shop", None).await.unwrap();
    let args = CheckArgs::new().value("account", "acme").only();
    let error = client.adjust(&handle, &args, None, -1, None).await.unwrap_err();
    assert!(error.to_string().contains("ONLY needs a `limit`"), "{error}");
    assert_eq!(totals(&daemon), [1000, 200, 300]);
}

#[test]
fn totals_say_what_is_estimated_and_a_settlement_who_has_paid() {
    let directory = Directory::new("sellers-estimated");
    let daemon = serve(&directory, &["--for-tests"]);
    let advance =
        |by: &str| http::post(daemon.admin, "/v1/test/advance", &json!({ "by": by }).to_string());
    let month = advance("62day").json()["now"].as_str().unwrap()[..7].to_owned();
    let reserve = || post(&daemon, "/v1/reserve", json!({ "cost": { "requests": 40 } })).json();
    let body =
        json!({ "reservation": reserve()["reservation"]["id"], "cost": { "requests": 1007 } });
    let settled = http::post(daemon.address_for("http"), "/v1/settle", &body.to_string()).json();
    assert_eq!(settled["paid"], json!({ "plan": 1000, "overage": 7 }));

    reserve();
    advance("33day");
    let export = |words: &str| operate(&daemon, &format!("history totals shop {words}"));
    let close = format!("--limit overage --month {month}");
    eventually(|| (export(&close).code == 0).then_some(()).ok_or("the month is not final"));

    let table = export(&close);
    assert!(table.stdout.contains("\n  estimated: 40"), "{table:?}");
    assert!(table.stderr.contains("at their estimates in 1 row"), "{table:?}");
    assert!(!export("--limit plan").stderr.contains("estimates"));
    let csv = export(&format!("{close} --csv")).stdout;
    assert!(csv.ends_with(",acme,0,,40,\n"), "{csv}");
    assert!(console(&daemon, "subject").contains("47 requests, 40 of them estimated"));

    let polled = export(&format!("--limit overage --ended-after {month}-01 --json"));
    assert!(!polled.stderr.contains("estimates"), "{polled:?}");
    assert_eq!(polled.json()[0]["estimated"], 40);
}

#[test]
fn erasure_leaves_a_balance_its_units_and_ids() {
    let directory = Directory::new("sellers-erasure");
    let daemon = serve_after_purchase(&directory);
    operate(&daemon, "credits grant shop.credits account=acme 70 --id o2").assert_success();
    let stdout = operate(&daemon, "history erase shop account=acme").assert_success().stdout;
    assert!(stdout.contains("reasons from 1 balance; units and grant ids stay"), "{stdout}");

    let export = operate(&daemon, "credits export -").assert_success().stdout;
    let found = ["acme", "gift", "o1", "o2"].map(|word| export.contains(word));
    assert_eq!(found, [false, false, true, true], "{export}");
    let statement =
        operate(&daemon, "credits show shop.credits account=acme").assert_success().stdout;
    assert!(statement.contains("balance 70"), "{statement}");

    let other = operate(&daemon, "history erase shop account=other --json").assert_success().json();
    assert_eq!(other[0]["balances"], 0);
}

#[test]
fn an_export_follows_the_old_name_of_a_balance() {
    let directory = Directory::new("sellers-was");
    let daemon = serve_after_purchase(&directory);
    let renamed =
        POLICY.replace("credits", "wallet").replace("prepaid", "was = 'credits', prepaid");
    daemon
        .admin_command(&["policy", "apply", &directory.write("new.toml", &renamed)])
        .assert_success();

    let export = operate(&daemon, "history totals shop --limit credits --json").assert_success();
    assert!(export.stderr.contains("renamed, so these are the totals of `wallet`"), "{export:?}");
    let rows = export.json();
    assert_eq!(rows.len(), 1);
    assert_eq!(rows[0]["limit"], "wallet");
    assert_eq!(rows[0]["units"], 200);
}
