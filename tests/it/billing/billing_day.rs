//! Tests changing the billing day of an account that has exhausted its monthly quota. The change
//! must neither grant a second quota nor produce overlapping totals.

use serde_json::{Value, json};
use tollkeeper::engine::time::SECOND;
use tollkeeper::policy::parse_time;
use tollkeeper_testkit::{Daemon, Directory, Fleet, avoid_midnight, command, http, run, until};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"schema = 1
[api.shop]
subject.account = ["api_key"]
log_attrs = ["account"]
attribute.day = { account = true, default = 1 }
limit.plan = { per = ["account"], calendar = "1000/month", anchor = "attr.day", keep = "400day" }
"#;

fn operate(daemon: &Daemon, words: &str) -> String {
    let output = daemon.admin_command(&words.split(' ').collect::<Vec<_>>()).assert_success();
    output.stdout + &output.stderr
}

fn allows(daemon: &Daemon, cost: u64) -> bool {
    daemon
        .client_command(&["check", "shop", "GET /", "account=a", "--cost", &cost.to_string()])
        .code
        == 0
}

fn plan(daemon: &Daemon) -> Value {
    daemon.admin_command(&["usage", "shop", "account=a", "--json"]).assert_success().json()[0]["limits"][0]
        .take()
}

pub(crate) fn go_to(daemon: &Daemon, day: &str) {
    let seconds = |time: &str| parse_time(time).unwrap().as_nanos() / SECOND;
    let advance = |by: u64| {
        let body = json!({ "by": format!("{by}s") }).to_string();
        seconds(http::post(daemon.admin, "/v1/test/advance", &body).json()["now"].as_str().unwrap())
    };
    let mut now = advance(1);
    while now < seconds(day) {
        now = advance((seconds(day) - now).min(30 * 86_400));
    }
}

#[test]
fn a_new_day_waits_for_the_end_of_the_month_and_the_short_window_has_its_part() {
    let directory = Directory::new("billing-day");
    let daemon = serve_policy(&directory.write("p.toml", POLICY), &["--for-tests"]);
    go_to(&daemon, "2050-04-20");
    assert!(allows(&daemon, 1000));

    let import = format!("identity import {}", directory.write("days.csv", "account,day\na,16\n"));
    let put = "identity put account=a day=9";
    for change in [put, "identity put account=a day=", put, "identity remove day=a", &import] {
        let printed = operate(&daemon, change);
        assert!(printed.contains("for plan.month at 2050-05-01T00:00:00Z"), "{change}: {printed}");
        assert!(!allows(&daemon, 1));
    }
    let export = directory.write("export.csv", &operate(&daemon, "identity export"));
    let printed = operate(&daemon, &format!("identity import {export} --replace"));
    assert_eq!(printed.trim(), "0 added · 0 changed · 0 removed · 1 unchanged");

    for (day, quota) in [("2050-05-01", 500), ("2050-05-16", 1000)] {
        go_to(&daemon, day);
        assert_eq!(plan(&daemon)["of"], quota);
        assert!(allows(&daemon, quota));
        assert!(!allows(&daemon, 1));
    }
}

/// Whether the account's month is spent, and ends within a few minutes of when it did before.
fn is_still_in(month: &Value, daemon: &Daemon) -> bool {
    let ends_after = |plan: &Value| plan["full_ns"].as_u64().unwrap_or_default();
    let found = plan(daemon);
    found["used"] == 1000 && ends_after(&found).abs_diff(ends_after(month)) < 600 * SECOND
}

#[test]
fn a_change_also_waits_at_other_nodes_and_after_a_restore_and_a_crash() {
    avoid_midnight();
    let fleet = Fleet::plan("billing-day-fleet", POLICY, 3).with_long_election_timeout().started(3);
    until("all members are known to be upgraded", || {
        operate(fleet.node(0), "identity put account=probe day=");
        fleet.node(0).client_command(&["check", "shop", "GET /", "account=probe"]);
        operate(fleet.node(0), "identity put account=probe day=2").contains("current window")
    });
    assert!(allows(fleet.node(0), 1000));
    let month = plan(fleet.node(0));
    operate(fleet.node(1), "identity put account=a day=2");
    for node in 0..3 {
        fleet.await_caught_up(node, 1);
        assert!(is_still_in(&month, fleet.node(node)));
    }

    let directory = Directory::new("billing-day-restored");
    let [backup, data] =
        ["backup", "data"].map(|name| directory.0.join(name).display().to_string());
    fleet.leader_command(&["backup", &backup]).assert_success();
    run(&mut command(["restore", &backup, "--data", &data])).assert_success();
    let policy = directory.write("p.toml", POLICY);
    for end in [Daemon::kill, Daemon::terminate, Daemon::kill] {
        let standalone = serve_policy(&policy, &["--data", &data]);
        assert!(is_still_in(&month, &standalone));
        operate(&standalone, "identity put account=a day=3");
        end(&standalone);
        standalone.wait();
    }
}

#[test]
fn a_diff_warns_that_an_edit_moves_windows_at_once() {
    let directory = Directory::new("billing-day-diff");
    let old = directory.write("old.toml", POLICY);
    for (from, to, warns) in
        [("default = 1", "default = 2", true), ("attr.day", "15", true), ("1000", "9", false)]
    {
        let new = directory.write("new.toml", &POLICY.replace(from, to));
        let diff = run(&mut command(["policy", "diff", &old, &new])).stdout;
        assert_eq!(diff.contains("warning:") && diff.contains("overlap"), warns, "{diff}");
    }
}
