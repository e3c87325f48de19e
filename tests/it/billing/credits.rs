//! Tests prepaid credits: grants, revocations, import and export, permissions and low-balance
//! events.

use std::net::TcpListener;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, Output, StartingDaemon, http};

use crate::billing::webhooks::{SECRET, receive};

const POLICY: &str = "schema = 1
[api.shop]
subject.account = ['api_key']
limit.credits = { per = ['account'], prepaid = true, low = 10 }
[api.other]
limit.coins = { per = ['account'], prepaid = true }
";

const GRANT: &str = "credits grant shop.credits account=acme 100 --id o1";
const SHOW: &str = "credits show shop.credits account=acme";

fn starting(directory: &Directory, policy: &str, flags: &[&str]) -> StartingDaemon {
    let policy = directory.write("policy.toml", policy);
    let data = directory.0.join("data").display().to_string();
    StartingDaemon::new(
        &[
            &["--listen", "127.0.0.1:0", "--policy", policy.as_str(), "--data", data.as_str()][..],
            flags,
        ]
        .concat(),
    )
}

fn serve(directory: &Directory) -> Daemon {
    starting(directory, POLICY, &[]).wait_ready()
}

fn operate(daemon: &Daemon, line: &str) -> Output {
    daemon.admin_command(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn answer(daemon: &Daemon, line: &str) -> Value {
    serde_json::from_str(&operate(daemon, &format!("{line} --json")).assert_success().stdout)
        .unwrap()
}

#[track_caller]
fn assert_refused(daemon: &Daemon, line: &str, words: &str) {
    let output = operate(daemon, line);
    assert!(output.code == 2 && output.stderr.contains(words), "{output:?}");
}

fn spend(daemon: &Daemon, units: &str) {
    daemon
        .client_command(&["check", "shop", "/", "account=acme", "--count", units])
        .assert_success();
}

#[test]
fn a_grant_counts_once_and_a_revocation_takes_back_the_rest() {
    let directory = Directory::new("credits-grant");
    let daemon = serve(&directory);
    assert_eq!(operate(&daemon, SHOW).code, 1);
    assert_eq!(answer(&daemon, GRANT)["outcome"], "granted");
    assert_eq!(answer(&daemon, GRANT)["outcome"], "repeated");
    assert_refused(&daemon, &GRANT.replace("100", "101"), "another amount");
    let other = r#"{"api":"shop","limit":"credits","key":{"account":"b"},"id":"o1","amount":100}"#;
    assert_eq!(http::post(daemon.admin, "/v1/credits/grant", other).status, 409);

    spend(&daemon, "30");
    let revoked = operate(&daemon, "credits revoke shop.credits --id o1").assert_success().stdout;
    assert!(revoked.contains("70 of 100 revoked, 30 used"), "{revoked}");
    assert_eq!(answer(&daemon, "credits revoke shop.credits --id o2")["outcome"], "unknown_id");
    assert_eq!(answer(&daemon, &GRANT.replace("o1", "o2"))["outcome"], "void");
    let late = operate(&daemon, &GRANT.replace("o1", "o3 --expires 2020-01-01")).assert_success();
    assert!(late.stderr.contains("has already expired"), "{late:?}");
    assert_eq!(answer(&daemon, SHOW)["balance"], 0);
}

#[test]
fn partial_revocations_count_once_and_survive_a_kill_and_an_export() {
    let directory = Directory::new("credits-part");
    let daemon = serve(&directory);
    let refund =
        |id: &str, units: u64| format!("credits revoke shop.credits --id {id} --refunded {units}");
    assert_eq!(answer(&daemon, &refund("o1", 10))["outcome"], "unknown_id");
    assert_eq!(answer(&daemon, GRANT)["balance"], 90);
    spend(&daemon, "30");
    assert_eq!(answer(&daemon, &refund("o1", 25))["balance"], 45);
    assert_eq!(answer(&daemon, &refund("o1", 10))["outcome"], "repeated");

    assert_refused(&daemon, &refund("o1", 0), "`refunded` must be between 1 and");
    let null = r#"{"api":"shop","limit":"credits","id":"o1","refunded":null}"#;
    assert_eq!(http::post(daemon.admin, "/v1/credits/revoke", null).status, 400);

    operate(&daemon, &refund("o2", 1)).assert_success();
    operate(&daemon, "snapshot now").assert_success();
    operate(&daemon, &refund("o2", 7)).assert_success();
    daemon.kill();
    drop(daemon);
    let daemon = serve(&directory);

    let other_directory = Directory::new("credits-part-imported");
    let other = serve(&other_directory);
    operate(&other, &refund("o2", 2)).assert_success();
    let file = directory.0.join("grants.csv").display().to_string();
    operate(&daemon, &format!("credits export {file}")).assert_success();
    operate(&other, &format!("credits import {file}")).assert_success();

    for daemon in [&daemon, &other] {
        assert_eq!(answer(daemon, SHOW)["balance"], 45);
        assert_eq!(answer(daemon, &GRANT.replace("o1", "o2"))["balance"], 138);
        assert_eq!(answer(daemon, &refund("o1", 90))["grant"]["revoked"], 70);
    }
}

#[test]
fn an_export_keeps_debt_apart_from_a_revoked_part() {
    let directory = Directory::new("credits-part-debt");
    let mut daemon = serve(&directory);
    let rows = "api,limit,key,id,amount,used,expires,revoked,reason,refunded,debt\n\
                shop,credits,account=acme,o1,100,9,,,,95,6\n";
    operate(&daemon, &format!("credits import {}", directory.write("grants.csv", rows)))
        .assert_success();
    daemon.kill();
    drop(daemon);
    daemon = serve(&directory);

    let statement = answer(&daemon, SHOW);
    assert_eq!([&statement["revoked"], &statement["balance"]], [91, -6]);
    assert_eq!(operate(&daemon, "credits export -").assert_success().stdout, rows);
}

/// Regression: a debt that a join in SQL repeated in each row was added once per row.
#[test]
fn a_repeated_debt_counts_once_and_an_ambiguous_debt_is_refused() {
    let directory = Directory::new("credits-repeated-debt");
    let daemon = serve(&directory);
    let import = |rows: &str| {
        let lines: Vec<String> = rows.split(' ').map(|row| format!("shop.credits,{row}")).collect();
        let text = format!("limit,key,id,amount,used,debt,revoked\n{}\n", lines.join("\n"));
        format!("credits import {}", directory.write("f", &text.replace('@', "account=")))
    };
    let balance = |account: &str| answer(&daemon, &SHOW.replace("acme", account))["balance"].take();

    let joined = "@a,a1,9,9,20 @b,b1,9,9,20 @a,a2,9,9,20 @a,a2,9,9,20 @b,b2,50,0,20,yes";
    let warnings = operate(&daemon, &import(joined)).assert_success().stderr;
    assert!(warnings.contains("f:4: `debt` is repeated"), "{warnings}");
    assert!(!warnings.contains("is added"), "{warnings}");
    assert_eq!([balance("a"), balance("b")], [-20, -20]);
    operate(&daemon, &import(&format!("{joined} @a,a3,9,9,20"))).assert_success();
    assert_eq!(balance("a"), -20);

    operate(&daemon, "identity put api_key=k account=c").assert_success();
    operate(&daemon, &import("@c,c1,9,9,5 api_key=k,c2,9,9,5 @d,d1,9,9,0 @d,d2,9,9,7"))
        .assert_success();
    assert_eq!([balance("c"), balance("d")], [-5, -7]);

    for (rows, words) in [
        ("@e,e1,9,9,5 @e,e2,9,9,6", "f:3: `debt` differs from line 2"),
        ("@e,e1,9,9,5 @e,e2,9,9,5 @e,e3,9,9,0", "f:4: `debt` differs from line 2"),
        ("@e,e1,9,9, @e,e2,9,9,5 @e,e3,9,9,5", "f:4: `debt` differs from line 2"),
        ("@e,e1,9,14,5", "f:2: this customer has a `debt`, and also a `used`"),
        ("@a,a4,9,9,20 @a,a1,9,9,20", "f:3: the server already has this grant"),
    ] {
        assert_refused(&daemon, &import(rows), words);
    }
}

/// Regression: a customer's debts on different limits were treated as one repeated debt.
#[test]
fn each_balance_of_a_customer_has_its_own_debt() {
    let directory = Directory::new("credits-debt-per-balance");
    let policy = format!("{POLICY}limit.gems = {{ per = ['account'], prepaid = true }}\n");
    let daemon = starting(&directory, &policy, &[]).wait_ready();
    let limits = ["shop.credits", "other.coins", "other.gems"];
    let debts = [("equal", [20, 20, 20]), ("different", [20, 7, 0])];

    let mut text = "limit,key,id,amount,used,debt\n".to_owned();
    for grant in 1..=2 {
        for (account, debts) in debts {
            for (limit, debt) in limits.iter().zip(debts) {
                text += &format!("{limit},account={account},{account}{grant},9,9,{debt}\n");
            }
        }
    }
    operate(&daemon, &format!("credits import {}", directory.write("f", &text))).assert_success();

    for (account, debts) in debts {
        for (limit, debt) in limits.iter().zip(debts) {
            let statement = answer(&daemon, &format!("credits show {limit} account={account}"));
            assert_eq!(statement["balance"], -debt, "{limit} of {account}");
        }
    }
}

/// Regression: a debt that was stated twice was doubled, and that of a known grant was dropped,
/// without a warning.
#[test]
fn a_batch_warns_about_a_debt_that_it_ignores_or_adds_to_another() {
    let directory = Directory::new("credits-added-debt");
    let daemon = serve(&directory);
    let warnings = |grants: &[(&str, &str)]| -> Vec<bool> {
        let rows = grants.iter().map(|(account, id)| {
            json!({
                "api": "shop", "limit": "credits", "key": { "account": account }, "id": id,
                "amount": 9, "used": 9, "debt": 20,
            })
        });
        let body = json!({ "rows": Vec::from_iter(rows) }).to_string();
        let report = http::post(daemon.admin, "/v1/credits/batch", &body).json();
        let rows = report["rows"].as_array().unwrap().iter();
        rows.map(|row| row["warning"].to_string().contains("this row's debt is")).collect()
    };

    assert_eq!(warnings(&[("acme", "a1"), ("b", "b1"), ("acme", "a2")]), [false, false, true]);
    assert_eq!(warnings(&[("acme", "a2"), ("b", "b1"), ("b", "b2")]), [true, false, true]);
    assert_eq!(answer(&daemon, SHOW)["balance"], -40);

    operate(&daemon, GRANT).assert_success();
    assert_eq!(warnings(&[("acme", "a3")]), [true], "the earlier debt was paid off");
    let file = directory.write("f", "limit,key,id,amount,used\nshop.credits,account=b,b3,9,29\n");
    let output = operate(&daemon, &format!("credits import {file}")).assert_success();
    assert!(output.stderr.contains("this row's debt is added"), "{output:?}");
}

/// Regression: 0 and numbers of twelve digits had an apostrophe.
#[test]
fn a_csv_export_has_plain_numbers() {
    let directory = Directory::new("credits-plain-numbers");
    let daemon = serve(&directory);
    operate(&daemon, "credits grant shop.credits account=a 500000000000 --id 007").assert_success();
    let export = operate(&daemon, "credits export -").assert_success().stdout;
    assert_eq!(export.lines().nth(1), Some("shop,credits,account=a,'007,500000000000,0,,,"));
}

#[test]
fn ignore_others_reads_refunded_and_debt_only_from_an_export_or_on_request() {
    let directory = Directory::new("credits-ignore-others");
    let daemon = serve(&directory);
    let import = |account: &str, rows: &str, flags: &str| {
        let file = directory.write("grants", &rows.replace('@', account));
        let output = operate(&daemon, &format!("credits import {file} --ignore-others{flags}"));
        let warnings = output.assert_success().stderr.matches("skips the column").count();
        (answer(&daemon, &SHOW.replace("acme", account))["balance"].as_i64().unwrap(), warnings)
    };

    let shop =
        "limit,account,id,amount,refunded\nshop.credits,@,@1,5000,1200\nshop.credits,@,@2,1,\n";
    assert_eq!(import("a", &shop.replace("1200", "0.00"), ""), (5001, 1));
    assert_eq!(import("b", &shop.replace("1200", "false"), ""), (5001, 1));
    assert_eq!(import("c", shop, " --ignore refunded"), (5001, 0));
    assert_eq!(import("d", shop, " --column refunded=refunded"), (3801, 0));
    let object =
        r#"{"limit":"shop.credits","account":"@","id":"@","amount":7,"refunded":false,"debt":3}"#;
    assert_eq!(import("e", object, " --ignore debt"), (7, 1));

    let export = "api,limit,key,id,amount,used,expires,revoked,reason,refunded,debt,notes\n\
                  shop,credits,account=@,@,100,9,,,,95,6,checked\n";
    assert_eq!(import("f", export, ""), (-6, 0));
    let json_export = operate(&daemon, "credits export - --json").assert_success().stdout;
    let in_debt = json_export.lines().find(|line| line.contains("debt")).unwrap();
    assert_eq!(import("g", &in_debt.replace("\"f\"", "\"@\""), ""), (-6, 0));
    assert_eq!(import("h", export, " --ignore reason"), (-6, 0));
}

/// Regression: the columns were dropped, so balances of 300 and -40 became 900 and 0.
#[test]
fn ignore_others_refuses_to_skip_a_refund_or_a_debt() {
    let directory = Directory::new("credits-skipped-numbers");
    let daemon = serve(&directory);
    let zeros: String = (0..6000).map(|id| format!("shop.credits,c{id},z{id},5,0,,\n")).collect();
    let csv = |cells: &str| {
        format!(
            "limit,account,id,amount, Refunded ,DEBT,note\n{zeros}shop.credits,a,o,900,{cells},\n"
        )
    };
    let json =
        |field| format!(r#"{{"limit":"shop.credits","account":"a","id":"o","amount":9,{field}}}"#);
    for (rows, flags, line, column) in [
        (csv("600,0"), "", 6002, "refunded"),
        (csv(",\"1,200.50\""), " --dry-run", 6002, "debt"),
        (json(r#""debt":40"#), "", 1, "debt"),
        (json(r#""debt":4,"refunded":"0.5""#), " --ignore debt", 1, "refunded"),
    ] {
        let file = directory.write("f", &rows);
        let refused = operate(&daemon, &format!("credits import {file} --ignore-others{flags}"));
        let remedies = format!("--column {column}={column}; to skip it, add --ignore {column}");
        assert!(refused.code == 2 && refused.stderr.contains(&remedies), "{refused:?}");
        assert!(
            refused.stderr.contains(&format!("f:{line}: --ignore-others would")),
            "{refused:?}"
        );
    }
    assert_eq!(operate(&daemon, "credits export -").assert_success().stdout.lines().count(), 1);

    let file = directory.write("f", "limit,account,id,amount,debt\nshop.credits,,o,9,4\n");
    operate(&daemon, &format!("credits import {file} --ignore-others --skip-incomplete"))
        .assert_success();
}

/// Regression: a misspelt source field was dropped silently, because JSON lines have no header.
#[test]
fn an_import_warns_if_no_json_line_has_the_field_of_a_renamed_column() {
    let directory = Directory::new("credits-absent-field");
    let daemon = serve(&directory);
    let row = r#"{"limit":"shop.credits","account":"a","id":"i","amount":100,"spent":60}"#;
    let file = directory.write("grants", row);
    let warnings = |field: &str| {
        let command = format!("credits import {file} --ignore-others --column used={field}");
        operate(&daemon, &command).assert_success().stderr
    };
    assert!(!warnings("spent").contains("no row has"));
    assert!(warnings("spnt").contains("no row has the field `spnt`"));
}

#[test]
fn an_attribute_named_debt_heads_its_column_except_in_an_export() {
    let directory = Directory::new("credits-debt-attribute");
    let policy = "schema = 1\n[api.shop]\nlog_attrs = ['debt']\n\
                  limit.credits = { per = ['debt'], prepaid = true }";
    let daemon = starting(&directory, policy, &[]).wait_ready();
    let export = "api,limit,key,id,amount,used,expires,revoked,reason,refunded,debt\n\
                  shop,credits,debt=c,o3,100,9,,,,95,6\n";
    for (key, rows, flags, balance) in [
        ("a", "limit,debt,id,amount\nshop.credits,a,o1,50\n", "", 50),
        ("7", "limit,debt,id,amount\nshop.credits,7,o2,60\n", " --ignore-others", 60),
        ("c", export, " --ignore-others", -6),
    ] {
        operate(&daemon, &format!("credits import {}{flags}", directory.write("f", rows)))
            .assert_success();
        let statement = answer(&daemon, &format!("credits show shop.credits debt={key}"));
        assert_eq!(statement["balance"], balance);
    }
}

#[test]
fn a_recorded_api_key_stands_for_its_account_and_is_not_stored() {
    let directory = Directory::new("credits-key");
    let daemon = serve(&directory);
    let by_key = GRANT.replace("account=acme", "api_key=s3cret");
    assert_refused(&daemon, &by_key, "not recorded");
    let keys = directory.write("keys.csv", "api_key,account\ns3cret,acme\n");
    operate(&daemon, &format!("identity import {keys} --api shop")).assert_success();
    operate(&daemon, &by_key).assert_success();
    assert_eq!(answer(&daemon, SHOW)["key"], json!({ "account": "acme" }));
}

#[test]
fn orders_before_and_after_a_snapshot_survive_kills() {
    let directory = Directory::new("credits-kill");
    let mut daemon = serve(&directory);
    operate(&daemon, GRANT).assert_success();
    spend(&daemon, "30");
    operate(&daemon, "snapshot now").assert_success();
    operate(&daemon, &GRANT.replace("o1", "o2")).assert_success();
    operate(&daemon, "credits revoke shop.credits --id o1").assert_success();
    for _ in 0..2 {
        daemon.kill();
        drop(daemon);
        daemon = serve(&directory);
        let statement = answer(&daemon, SHOW);
        assert_eq!(statement["balance"], 100);
        assert_eq!(statement["revoked"], 70);
        assert_eq!(statement["gaps"][0]["cause"], "crash");
    }
}

#[test]
fn the_101st_open_grant_is_refused() {
    let directory = Directory::new("credits-many");
    let daemon = serve(&directory);
    let import = |count: u32| {
        let rows: Vec<String> =
            (0..count).map(|id| format!("shop.credits,acme,g{id},1\n")).collect();
        let text = format!("limit,account,id,amount\n{}", rows.concat());
        format!("credits import {}", directory.write("grants.csv", &text))
    };
    assert_refused(&daemon, &import(101), "at most 100 open grants");
    assert_eq!(answer(&daemon, &import(100))["added"], 100);
    assert_refused(&daemon, GRANT, "at most 100 open grants");
}

#[test]
fn a_policy_may_not_orphan_balances() {
    let directory = Directory::new("credits-orphan");
    let daemon = serve(&directory);
    operate(&daemon, GRANT).assert_success();
    operate(&daemon, "snapshot now").assert_success();
    drop(daemon);
    let renamed = POLICY.replace("limit.credits", "limit.wallet");
    let log = starting(&directory, &renamed, &[]).try_wait_ready().err().unwrap();
    assert!(log.contains("credits give-up shop.credits"), "{log}");

    let daemon = serve(&directory);
    let apply = |text: &str| format!("policy apply {}", directory.write("new.toml", text));
    assert_refused(&daemon, &apply(&renamed), "was = \"credits\"");
    operate(&daemon, &apply(&renamed.replace("low = 10", "was = 'credits'"))).assert_success();
    assert_eq!(answer(&daemon, "credits show shop.wallet account=acme")["balance"], 100);
    assert_refused(&daemon, "credits give-up shop.wallet", "--yes");
    assert_eq!(answer(&daemon, "credits give-up shop.wallet --yes")["customers"], 1);
    operate(&daemon, &apply(&renamed)).assert_success();
}

#[test]
fn credits_need_their_own_permission_for_their_api() {
    let directory = Directory::new("credits-rights");
    let daemon = serve(&directory);
    let [ops, hook, gateway] = ["ops", "hook", "gateway"]
        .map(|name| directory.write(name, &format!("{name}-0123456789abcdef")));
    operate(&daemon, &format!("principal add ops --rights all --secret {ops}")).assert_success();
    let add = format!("principal add --token-file {ops}");
    operate(&daemon, &format!("{add} hook --rights credits --api shop --secret {hook}"))
        .assert_success();
    operate(&daemon, &format!("{add} gateway --rights check,peek,adjust --secret {gateway}"))
        .assert_success();

    assert_refused(&daemon, &format!("{GRANT} --token-file {gateway}"), "credits");
    operate(&daemon, &format!("{GRANT} --token-file {hook}")).assert_success();
    let foreign = GRANT.replace("shop.credits", "other.coins");
    assert_refused(&daemon, &format!("{foreign} --token-file {hook}"), "other");
    operate(&daemon, &format!("{foreign} --token-file {ops}")).assert_success();
    assert_eq!(answer(&daemon, &format!("credits list --token-file {hook}"))["all"], 1);
    assert_refused(
        &daemon,
        &format!("credits give-up shop.credits --yes --token-file {hook}"),
        "admin",
    );
}

#[test]
fn an_export_moves_every_unit_and_changes_nothing_at_the_source() {
    const GRANTS: &str = "limit;account;id;amount;used;expires;revoked
shop.credits;acme;007;100;30;2090-01-01;
shop.credits;acme;007;100;30;2090-01-01;
shop.credits;acme;b;50;20;;yes
shop.credits;acme;c;40;5;2020-01-01;
shop.credits;Müller;d;10;25;;
shop.credits;;late;;;;yes
";
    let directories = ["credits-from", "credits-to"].map(Directory::new);
    let [from, to] = directories.each_ref().map(serve);
    let import = |text: &str| format!("credits import {}", directories[0].write("grants", text));
    assert_refused(
        &from,
        &import(&format!("{GRANTS}shop.credits;acme;b;51;;;\n")),
        "Nothing was changed",
    );
    assert_eq!(answer(&from, &import(GRANTS))["added"], 5);

    let balances = operate(&from, "credits list").assert_success().stdout;
    assert!(balances.contains("-15"), "{balances}");
    for format in ["csv", "jsonl"] {
        let export =
            operate(&from, &format!("credits export --format {format}")).assert_success().stdout;
        assert_eq!(answer(&from, &import(&export))["unchanged"], 5);
        operate(&to, &import(&export)).assert_success();
        assert_eq!(operate(&to, "credits list").assert_success().stdout, balances);
    }
    assert_eq!(answer(&to, SHOW)["grants"][1]["id"], "007");
    assert_eq!(answer(&to, &GRANT.replace("o1", "late"))["outcome"], "void");
}

#[test]
fn a_low_balance_sends_one_event_for_each_top_up() {
    let directory = Directory::new("credits-low");
    let secret = directory.write("secret", &BASE64_STANDARD.encode(SECRET));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let daemon =
        starting(&directory, POLICY, &["--webhook", &url, "--webhook-secret-file", &secret])
            .wait_ready();

    let [first, second] = ["o1", "o2"].map(|id| {
        operate(&daemon, &GRANT.replace("o1", id)).assert_success();
        spend(&daemon, "100");
        receive(&listener, 200)
    });
    assert_eq!(first["type"], "credits.low");
    assert_eq!(first["data"]["attributes"], json!({ "account": "acme" }));
    assert_eq!(second["data"]["balance"], 10);
    assert_ne!(first["id"], second["id"]);
}

#[test]
fn every_node_of_a_cluster_knows_a_grant_at_once() {
    let fleet = Fleet::plan("credits-cluster", POLICY, 3).with_long_election_timeout().started(3);
    assert_eq!(answer(fleet.node(0), GRANT)["outcome"], "granted");
    assert_eq!(answer(fleet.node(1), SHOW)["balance"], 100);
    assert_eq!(answer(fleet.node(2), GRANT)["outcome"], "repeated");
    fleet.assert_tables_are_equal();
}
