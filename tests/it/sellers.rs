//! A seller is told of what would cost them, or their customers, money.

use serde_json::json;
use tollkeeper_testkit::{Daemon, Directory, Output, http};

const POLICY: &str = "schema = 1
[api.shop]
log_attrs = ['account']
limit.rate = { per = ['account'], bucket = '90000/s' }
limit.plan = { per = ['account'], calendar = '1000/month', split = true, otherwise = 'credits' }
limit.credits = { per = ['account'], prepaid = true, otherwise = 'overage' }
limit.overage = { per = ['account'], calendar = '5000/month', keep = '400day' }
";

fn serve(directory: &Directory, flags: &[&str]) -> Daemon {
    let policy = directory.write("policy.toml", POLICY);
    Daemon::start_with(&[&["--policy", &policy], flags].concat())
}

fn operate(daemon: &Daemon, line: &str) -> Output {
    daemon.admin_command(&line.split(' ').collect::<Vec<_>>())
}

fn spend(daemon: &Daemon, units: &str) -> Output {
    daemon.ask(&["check", "shop", "/", "account=acme", "--cost", units])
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
        ] {
            let output = operate(&daemon, line).ok();
            let said = output.stdout + &output.stderr;
            assert_eq!(said.contains("--data DIR"), flags.is_empty(), "{line}: {said}");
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
        let said = operate(&daemon, &format!("override set shop.{words}")).ok().stderr;
        assert_eq!(said.contains("goes to `credits`"), warns, "{words}: {said}");
    }
}

#[test]
fn the_console_shows_each_link_of_a_chain_that_denies() {
    let directory = Directory::new("sellers-console");
    let daemon = serve(&directory, &["--for-tests"]);
    spend(&daemon, "6000").ok();
    let query = json!({ "page": "subject", "api": "shop", "who": "account=acme" });
    let page = http::post(daemon.admin, "/v1/console", &query.to_string()).body;
    assert!(page.contains("chain: plan.month 0; credits 0; overage.month 0."), "{page}");
    assert_eq!(page.matches("A lower quota slows nobody").count(), 1);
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
        spend(&daemon, "1500").ok();
        if renames {
            let renamed = directory.write("new.toml", &POLICY.replace("overage", "extra"));
            daemon.admin_command(&["policy", "apply", &renamed]).ok();
        }
        month
    });
    later_month();

    let told = months.map(|month| {
        let close =
            operate(&daemon, &format!("history totals shop --limit overage --month {month}"));
        (close.code == 2, close.stderr.contains("these do now: extra.month"))
    });
    assert_eq!(told, [(false, false), (false, true), (true, true)]);
}

#[test]
fn a_name_begins_no_line_of_a_statement() {
    let directory = Directory::new("sellers-name");
    let daemon = serve(&directory, &[]);
    operate(&daemon, "credits grant shop.credits account=a\nforged 5 --id o1").ok();
    let statement = operate(&daemon, "credits show shop.credits account=a\nforged").ok().stdout;
    assert!(statement.lines().next().unwrap().ends_with("forged · balance 5"), "{statement}");
}
