//! Tests that an older release either loads this build's data directory completely, or refuses it
//! by format version and changes nothing.
//!
//! | Release | Data format |
//! | --- | --- |
//! | 406ee3e | 3 |
//! | 4a8c29b | 4 |
//! | 7aae892 | 5 |
//! | 18acff6 | 6 |
//! | c0dd18d | 7 |
//! | 99ff5d5b | 8 |

use std::collections::BTreeMap;
use std::fs;

use tollkeeper_testkit::http::post;
use tollkeeper_testkit::{Daemon, Directory, Output, StartingDaemon, binary, command_for, run};

use crate::compatibility::redis_upgrade::send_command;
use crate::compatibility::releases::binary_of_format;

const POLICY: &str = r#"
schema = 1
[api.shop]
tiers = ["free", "pro"]
tier_default = "free"
subject.account = ["key"]
limit.plan = { per = ["account"], calendar.tier = { free = "10/month", pro = "100/month" } }
"#;

/// What data format 3 lacks.
const LONG_PERIODS: &str = r#"
[api.yearly]
limit.calls = { per = ["user"], calendar = "9/year" }
[api.quarterly]
limit.calls = { per = ["user"], calendar = "9/quarter" }
"#;

/// A split chain, which the release of format 6 knows.
const SOLD: &str = r#"
[api.sold.limit]
plan = { per = ["user"], calendar = "9/month", split = true, otherwise = "credits" }
credits = { per = ["user"], prepaid = true }
"#;

/// What is stored, and then the version of `instance`.
const CASES: [(&str, u8); 13] = [
    ("admin identity put key=k2 account=a2", 3),
    ("admin override set shop.plan account=a2 5/month", 3),
    ("check quarterly", 3),
    ("import key,account\nk3,a3\n", 4),
    ("check yearly", 4),
    ("reserve quarterly", 4),
    ("redis INCR n", 4),
    ("redis EVAL return(1) 0", 4),
    ("admin identity put account=a2 tier=pro", 4),
    ("admin override set quarterly.calls user=ann 5/quarter", 4),
    ("admin override set yearly.calls user=ann 5/year", 4),
    ("rights check", 3),
    ("rights check,scripts", 4),
];

/// The data directory and the backup of a node that has stored one of [`CASES`].
struct Stored {
    directory: Directory,
    data: String,
    backup: String,
}

fn serve(binary: &str, data: &str, policy: &str, more: &[&str]) -> Result<Daemon, String> {
    let mut serve = command_for(binary, ["serve", "--data", data, "--policy", policy]);
    for port in ["--listen", "--admin", "--resp", "--http"] {
        serve.args([port, "127.0.0.1:0"]);
    }
    StartingDaemon::spawn(serve.args(more)).try_wait_ready()
}

fn has_long_periods(case: &str) -> bool {
    case.contains("yearly") || case.contains("quarterly")
}

fn stop(daemon: Daemon) {
    daemon.terminate();
    assert!(daemon.wait().0.success());
}

/// Asserts that a node has what [`store`] stores in every case: an identity, its override and its counter.
fn assert_fully_loaded(daemon: Daemon) {
    let peeked =
        daemon.client_command(&["peek", "shop", "GET /", "key=k1", "--json"]).assert_success();
    assert_eq!(peeked.json()[0]["limits"][0]["remaining"], 43, "{peeked:?}");
    stop(daemon);
}

/// The binary `client` takes the backup.
fn store(name: &str, case: &str, client: &str) -> Stored {
    let directory = Directory::new(name);
    let [data, backup] =
        ["data", "backup"].map(|name| directory.0.join(name).display().to_string());
    let more = if has_long_periods(case) { LONG_PERIODS } else { "" };
    let policy = directory.write("new.toml", &format!("{POLICY}{more}"));
    let daemon = serve(binary(), &data, &policy, &[]).unwrap();
    let admin =
        |words: &str| daemon.admin_command(&words.split(' ').collect::<Vec<_>>()).assert_success();
    admin("identity put key=k1 account=a1");
    admin("override set shop.plan account=a1 50/month");
    daemon.client_command(&["check", "shop", "GET /", "key=k1", "--cost", "7"]).assert_success();
    match case.split_once(' ').unwrap() {
        ("admin", words) => drop(admin(words)),
        ("check", api) => {
            drop(daemon.client_command(&["check", api, "GET /", "user=ann"]).assert_success())
        }
        ("redis", command) => assert_eq!(send_command(daemon.address_for("resp"), command), ":1"),
        ("rights", rights) => {
            admin("principal add anonymous --rights all --certificate");
            admin(&format!("principal add app --rights {rights} --certificate"));
        }
        ("import", rows) => {
            let file = directory.write("keys.csv", rows);
            daemon.admin_command(&["identity", "import", &file]).assert_success();
        }
        (_, api) => {
            let body = format!(
                r#"{{"api":"{api}","method":"GET","path":"/","attributes":{{"user":"ann"}},"cost":{{"requests":2}}}}"#
            );
            assert_eq!(post(daemon.address_for("http"), "/v1/reserve", &body).status, 200);
        }
    }
    run(&mut command_for(client, ["backup", &backup, "--admin", &daemon.admin.to_string()]))
        .assert_success();
    stop(daemon);
    Stored { directory, data, backup }
}

fn files(data: &str) -> BTreeMap<String, Vec<u8>> {
    let paths = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| path.is_file());
    paths.map(|path| (path.display().to_string(), fs::read(path).unwrap())).collect()
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn the_version_rises_only_with_what_406ee3e_cannot_read() {
    for (case, format) in CASES {
        let Stored { directory, data, backup } = store("going-back-versions", case, binary());
        assert_eq!(fs::read(format!("{data}/instance")).unwrap()[8], format, "{case}");
        let restored = directory.0.join("restored").display().to_string();
        run(&mut command_for(binary(), ["restore", &backup, "--data", &restored])).assert_success();
        for data in [data, restored.clone()] {
            assert_fully_loaded(
                serve(binary(), &data, &format!("{restored}/policy"), &[]).unwrap(),
            );
        }
    }
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn format_3_takes_backups_and_loads_all_or_refuses_by_the_version() {
    let Some(old) = binary_of_format(3) else { return };
    for (case, format) in CASES {
        let Stored { directory, data, backup } = store("going-back-old", case, &old);
        let restored = directory.0.join("restored").display().to_string();
        let restore = run(&mut command_for(&old, ["restore", &backup, "--data", &restored]));
        // It once dropped the tiers of accounts without a word.
        // A snapshot has no batches, so it can read what an import has brought.
        let is_new = format == 4 && !case.starts_with("import");
        assert!(!is_new || restore.code == 2, "{case}: {restore:?}");
        assert!(is_new || has_long_periods(case) || restore.code == 0, "{case}: {restore:?}");
        let (policy, before) = (directory.write("old.toml", POLICY), files(&data));
        if format == 3 {
            assert_fully_loaded(serve(&old, &data, &policy, &[]).unwrap());
        } else {
            for more in [&[][..], &["--restore", "previous"]] {
                let log = serve(&old, &data, &policy, more).err().expect(case);
                assert!(log.contains("has format version 4, but this program reads 3"), "{log}");
                assert!(files(&data) == before, "{case}");
            }
        }
    }
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn format_4_takes_backups_restores_them_and_loads_all() {
    assert_opens_all(4);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn format_5_takes_backups_restores_them_and_loads_all() {
    assert_opens_all(5);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn format_6_takes_backups_restores_them_and_loads_all() {
    assert_opens_all(6);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn format_7_takes_backups_restores_them_and_loads_all() {
    assert_opens_all(7);
}

#[test]
#[ignore = "needs the program of a release; .ci/run runs it"]
fn format_8_takes_backups_restores_them_and_loads_all() {
    assert_opens_all(8);
}

fn assert_opens_all(format: u8) {
    let Some(old) = binary_of_format(format) else { return };
    let name = format!("going-back-format-{format}");
    for (case, _) in CASES {
        let Stored { directory, data, backup } = store(&name, case, &old);
        let restored = directory.0.join("restored").display().to_string();
        run(&mut command_for(&old, ["restore", &backup, "--data", &restored])).assert_success();
        for data in [data, restored.clone()] {
            assert_fully_loaded(serve(&old, &data, &format!("{restored}/policy"), &[]).unwrap());
        }
    }
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn format_4_refuses_totals_by_the_version_and_changes_nothing() {
    let kept = POLICY.replace("per =", "keep = '9day', per =");
    // A running limit that gains `keep` has a gap, and gaps came with format 6.
    assert_refuses(4, 6, &kept, |daemon| {
        daemon.client_command(&["check", "shop", "GET /", "key=k2"])
    });
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn format_6_refuses_holds_and_grants_by_the_version_and_changes_nothing() {
    let sold = format!("{POLICY}{SOLD}");
    assert_refuses(6, 7, &sold, |daemon| {
        daemon.client_command(&["reserve", "sold", "/", "user=ann"]).assert_success()
    });
    let grant = ["credits", "grant", "sold.credits", "user=ann", "5", "--id", "order-1"];
    assert_refuses(6, 7, &sold, |daemon| daemon.admin_command(&grant).assert_success());
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn format_7_loads_holds_and_grants_and_restores_them() {
    assert_opens_holds_and_grants(7);
}

#[test]
#[ignore = "needs the program of a release; .ci/run runs it"]
fn format_8_loads_holds_and_grants_and_restores_them() {
    assert_opens_holds_and_grants(8);
}

/// A hold and a grant need format 7, and no later one.
fn assert_opens_holds_and_grants(format: u8) {
    let Some(old) = binary_of_format(format) else { return };
    let name = format!("going-back-holds-{format}");
    let Stored { directory, data, backup } = store(&name, CASES[0].0, binary());
    let policy = directory.write("next.toml", &format!("{POLICY}{SOLD}"));
    let daemon = serve(binary(), &data, &policy, &[]).unwrap();
    let grant = ["credits", "grant", "sold.credits", "user=ann", "5", "--id", "order-1"];
    daemon.admin_command(&grant).assert_success();
    daemon.client_command(&["reserve", "sold", "/", "user=ann", "--cost", "11"]).assert_success();
    daemon.admin_command(&["backup", &backup]).assert_success();
    stop(daemon);
    assert_eq!(fs::read(format!("{data}/instance")).unwrap()[8], 7);

    let restored = directory.0.join("restored").display().to_string();
    run(&mut command_for(&old, ["restore", &backup, "--data", &restored])).assert_success();
    for data in [data, restored] {
        let daemon = serve(&old, &data, &policy, &[]).unwrap();
        let show = ["credits", "show", "sold.credits", "user=ann", "--json"];
        let statement = daemon.admin_command(&show).assert_success().json().remove(0);
        assert_eq!([&statement["reserved"], &statement["balance"]], [2, 3], "{statement}");
        assert_fully_loaded(daemon);
    }
}

/// Under the policy, `change` stores something in the format `stored`, which is after `format`.
fn assert_refuses(format: u8, stored: u8, policy: &str, change: impl Fn(&Daemon) -> Output) {
    let Some(old) = binary_of_format(format) else { return };
    let name = format!("going-back-refused-{format}");
    let Stored { directory, data, backup } = store(&name, CASES[0].0, binary());
    let daemon = serve(binary(), &data, &directory.write("next.toml", policy), &[]).unwrap();
    change(&daemon);
    daemon.admin_command(&["backup", &backup]).assert_success();
    stop(daemon);

    let before = files(&data);
    let log = serve(&old, &data, &directory.write("old.toml", POLICY), &[]).err().unwrap();
    assert!(log.contains(&format!("has format version {stored}")), "{log}");
    assert!(files(&data) == before, "{log}");
    let restored = directory.0.join("restored").display().to_string();
    assert_eq!(run(&mut command_for(&old, ["restore", &backup, "--data", &restored])).code, 2);
}
