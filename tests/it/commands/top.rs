//! Tests `tollkeeper top`, the use of its key hashes in other commands, and who may see its output.
//! Also tests shell completions and man pages.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, command, eventually, http, run};

const POLICY: &str = "schema = 1
[api.shop]
class.buy = ['POST /buy']
limit.buy = { on = 'buy', per = ['api_key'], bucket = '1/day burst 10' }
[api.blog]
log_attrs = ['user']
limit.post = { per = ['user'], bucket.attr.size = { '*' = '1/day burst 4', large = '1/day burst 2' } }
";

/// Waits for a report in which the first offender has been denied so often.
fn await_denials(daemon: &Daemon, flags: &[&str], denials: u64) -> Value {
    eventually(|| {
        let top = daemon.admin_command(&[&["top", "--last", "hour", "--json"], flags].concat());
        let top = top.assert_success().json().remove(0);
        if top["denied"][0]["score"] == denials { Ok(top) } else { Err(top) }
    })
}

#[test]
fn one_answer_has_all_nodes_and_its_hashes_stand_for_secret_keys() {
    let mut fleet = Fleet::plan("top", POLICY, 3).with_long_election_timeout().started(3);
    let buy = |fleet: &Fleet, node, count| {
        let check = ["check", "shop", "buy", "api_key=s3cret", "--count", count, "--json"];
        fleet
            .node(node)
            .client_command(&check)
            .decisions()
            .iter()
            .filter(|decision| *decision == "deny")
            .count() as u64
    };
    let denials = buy(&fleet, 1, "30") + buy(&fleet, 2, "30");
    let top = await_denials(fleet.node(0), &[], denials);
    assert!(!top.to_string().contains("s3cret"));
    assert_eq!(
        (&top["denied"][0]["error"], top["nodes"].as_array().unwrap().len()),
        (&json!(0), 3)
    );

    let hash = format!("@hash={}", top["denied"][0]["hash"].as_str().unwrap());
    let shows = |fleet: &Fleet, node, key: &str, field: &str, value: u64| {
        eventually(|| {
            let usage = fleet.admin_command(node, &["usage", "shop", key, "--json"]);
            (usage.code == 0 && usage.json()[0]["limits"][0][field] == value)
                .then_some(())
                .ok_or(usage)
        });
    };
    shows(&fleet, 0, &hash, "used", 10);
    let set = ["override", "set", "shop.buy", &hash, "1/day burst 99"];
    fleet.wait_for("the override is set", |fleet| {
        (fleet.admin_command(0, &set).code == 0).then_some(())
    });
    // An override by a hash needs no list of offenders, so it survives a restart.
    fleet.stop(1);
    fleet.restart(&[1]);
    shows(&fleet, 1, "api_key=s3cret", "of", 99);
    shows(&fleet, 1, "api_key=another", "of", 10);
}

#[test]
fn a_principal_sees_only_its_apis_and_names_need_the_admin_permission() {
    let directory = Directory::new("top-rights");
    let (policy, admin) =
        (directory.write("p.toml", POLICY), directory.write("token", "the-token-of-the-admin"));
    let daemon = Daemon::start_with(&["--policy", &policy, "--admin-token-file", &admin]);
    daemon.client_command(&["check", "blog", "/", "user=ada", "size=large", "--count", "9"]);
    daemon.client_command(&["check", "shop", "buy", "api_key=ada", "--count", "11"]);
    let top = await_denials(&daemon, &["--token-file", &admin], 7);
    assert_eq!(top["denied"][0]["name"], "user=ada");
    assert_eq!(await_denials(&daemon, &[], 7)["denied"][0]["name"], "");

    let mut subject = json!({ "api": "blog", "attributes": { "@hash": top["denied"][0]["hash"] } });
    let usage = http::post(daemon.admin, "/v1/usage", &subject.to_string());
    assert!(usage.json()["limits"][0]["of"] == 2 && !usage.body.contains("\"ada"), "{usage:?}");
    (subject["limit"], subject["reason"]) = (json!("post"), json!("ticket 7"));
    assert_eq!(http::post(daemon.admin, "/v1/reset", &subject.to_string()).status, 401);
    let headers =
        ["content-type: application/json", "authorization: Bearer the-token-of-the-admin"];
    let reset =
        http::send_request(daemon.admin, "POST", "/v1/reset", &headers, &subject.to_string())
            .unwrap();
    assert_eq!(reset.json()["counters"], 1);
    assert!(daemon.wait_for_log("ticket 7").contains("0 of 2 left"));
    daemon.client_command(&["check", "blog", "/", "user=ada", "size=large"]).assert_success();

    // The quota that an offender was seen with must not hide an override.
    let hash = format!("@hash={}", top["denied"][0]["hash"].as_str().unwrap());
    daemon
        .admin_command(&[
            "override",
            "set",
            "blog.post",
            "user=ada",
            "1/day burst 77",
            "--token-file",
            &admin,
        ])
        .assert_success();
    assert_eq!(
        daemon.admin_command(&["usage", "blog", &hash, "--json"]).json()[0]["limits"][0]["of"],
        77
    );
    let page =
        http::post(daemon.admin, "/v1/console", r#"{"page":"limits","limit":"blog.post"}"#).body;
    assert!(
        page.contains("burst 4") && !page.contains("large"),
        "tables may name customers: {page}"
    );

    let add = [
        "principal",
        "add",
        "anonymous",
        "--rights",
        "peek",
        "--api",
        "shop",
        "--token-file",
        &admin,
    ];
    daemon
        .admin_command(&["principal", "add", "ops", "--rights", "all", "--token-file", &admin])
        .assert_success();
    daemon.admin_command(&add).assert_success();
    let of_shop = await_denials(&daemon, &[], 1);
    assert!(!of_shop.to_string().contains("blog"));
    assert_ne!(
        of_shop["denied"][0]["hash"], top["denied"][0]["hash"],
        "`api_key=ada` is not `user=ada`"
    );
}

#[test]
fn top_says_what_is_wrong() {
    let daemon = Daemon::start();
    daemon.client_command(&["check", "media", "POST /v1/images"]);
    let top = daemon.admin_command(&["top"]).assert_success().stdout;
    assert!(
        top.contains("lack the attribute `team`: have the gateway send it (1 so far)"),
        "{top}"
    );
    assert!(top.contains("bucket 60/min burst 120"), "{top}");
}

#[test]
fn completions_and_man_pages_know_the_commands() {
    assert!(
        run(&mut command(["completions", "bash"]))
            .assert_success()
            .stdout
            .contains("--webhook-secret-file")
    );
    let directory = Directory::new("man");
    run(command(["man"]).arg(&directory.0)).assert_success();
    let page = std::fs::read_to_string(directory.0.join("tollkeeper-override-set.1")).unwrap();
    assert!(page.contains("The override takes effect on the next check"), "{page}");
}
