//! Tests the output and exit codes of the client commands.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, command, http, reserve, run};

const IMAGES: &str = "POST /v1/images";

/// Two units a day, so that none returns during a test.
const SLOW: &str = "schema = 1
[api.slow]
class.x = [\"POST /x\"]
class.y = [\"POST /y\"]
[api.slow.limit]
x = { on = \"x\", per = [\"user\"], bucket = \"2/day burst 2\" }
y = { on = \"y\", per = [\"user\"], fixed = \"3/min, 5/day\", align = \"first\", when_unavailable = \"deny\" }
";

fn slow(name: &str) -> (Directory, Daemon) {
    let directory = Directory::new(name);
    let policy = directory.write("slow.toml", SLOW);
    let daemon = Daemon::start_with(&["--policy", &policy]);
    (directory, daemon)
}

#[test]
fn exit_codes_are_0_allowed_and_1_denied() {
    let (_directory, daemon) = slow("exit-codes");
    let check = |more: &[&str]| {
        daemon.client_command(&[&["check", "slow", "POST /x", "user=u"], more].concat())
    };
    let allowed = check(&[]);
    assert_eq!(allowed.code, 0);
    assert_eq!(allowed.stdout, "allow x · 1 of 2 left · full in 12 h\n");
    assert_eq!(check(&[]).code, 0);
    let denied = check(&[]);
    assert_eq!(denied.code, 1);
    assert_eq!(denied.stdout, "deny x · 0 of 2 left · retry in 12 h · full in 24 h\n");
    let never = check(&["--cost", "3"]);
    assert_eq!(never.code, 1);
    assert_eq!(never.stdout, "deny x · 0 of 2 left · never passes at this cost · full in 24 h\n");
    assert_eq!(
        daemon.client_command(&["check", "slow", "GET /x"]).stdout,
        "allow · no limit applies\n"
    );
}

/// Regression: `reset` with `ip=*` printed "reset 1 counter", and lifted no ban.
#[test]
fn a_change_of_counters_says_that_a_pattern_is_literal() {
    let (_directory, daemon) = slow("literal");
    let run_client = |words: &[&str], user: &str| {
        daemon.client_command(&[&[words[0], "slow", "POST /x", user], &words[1..]].concat())
    };
    run_client(&["check", "--count", "2"], "user=ada").assert_success();
    for words in [&["reset"][..], &["set", "--used", "0"], &["adjust", "--by=-1"]] {
        for user in ["user=*", "user=a*", "user=10.0.0.0/8"] {
            let output = run_client(words, user).assert_success();
            assert!(output.stdout.contains("only for this literal value of `user`"), "{output:?}");
            assert!(output.stderr.contains("not a wildcard"), "{output:?}");
        }
    }
    assert_eq!(run_client(&["check"], "user=ada").code, 1);

    let exact = run_client(&["reset"], "user=ada");
    assert_eq!((&*exact.stdout, &*exact.stderr), ("reset 1 counter\n", ""));
    assert_eq!(run_client(&["check"], "user=ada").code, 0);
}

#[test]
fn a_check_that_can_wait_shows_its_delay() {
    let directory = Directory::new("can-wait");
    let policy = "schema = 1\n[api.paced.limit]\n\
        x = { per = ['user'], bucket = '6/hour burst 1', delay = '10minutes' }\n";
    let daemon = Daemon::start_with(&["--policy", &directory.write("paced.toml", policy)]);
    let run_client = |command: &str, more: &[&str]| {
        daemon.client_command(&[&[command, "paced", "GET /", "user=a"], more].concat())
    };
    assert!(!run_client("check", &["--can-wait"]).stdout.contains("start in"));
    assert_eq!(run_client("check", &[]).code, 1);
    let peek = run_client("peek", &["--can-wait"]);
    assert!(peek.code == 0 && peek.stdout.contains(" · start in "), "{}", peek.stdout);
    let check: Value =
        serde_json::from_str(&run_client("check", &["--can-wait", "--json"]).stdout).unwrap();
    assert!((1..=600_000).contains(&check["delay_ms"].as_u64().unwrap()), "{check}");
    assert_eq!(run_client("check", &["--can-wait"]).code, 1);
}

#[test]
fn many_checks_are_decided_in_order_and_summed_up() {
    let (_directory, daemon) = slow("many");
    let check = |user: &str, more: &[&str]| {
        daemon.client_command(&[&["check", "slow", "POST /x", user], more].concat())
    };
    let some = check("user=a", &["--count", "2"]);
    assert_eq!(some.code, 0);
    assert_eq!(some.stdout.lines().next().unwrap(), "2 checks · 2 allowed · 0 denied");
    let all = check("user=b", &["--count", "90"]);
    assert_eq!(all.code, 1);
    assert_eq!(
        all.stdout,
        "90 checks · 2 allowed · 88 denied, the first was number 3\n\
         deny x · 0 of 2 left · retry in 12 h · full in 24 h\n"
    );
    let lines = check("user=c", &["--count", "90", "--json"]);
    let decisions = lines.decisions();
    assert_eq!(decisions[..2], ["allow", "allow"]);
    assert!(decisions[2..].iter().all(|decision| decision == "deny"));
    assert_eq!((decisions.len(), lines.code, lines.stderr.as_str()), (90, 1, ""));
}

#[test]
fn peek_charges_nothing() {
    let (_directory, daemon) = slow("peek");
    let run_client = |command: &str| daemon.client_command(&[command, "slow", "POST /x", "user=u"]);
    for _ in 0..5 {
        let peeked = run_client("peek");
        assert_eq!((peeked.code, peeked.stdout.as_str()), (0, "allow x · 2 of 2 left\n"));
    }
    assert_eq!(run_client("check").stdout, "allow x · 1 of 2 left · full in 12 h\n");
    assert_eq!(run_client("check").code, 0);
    assert_eq!(run_client("peek").code, 1);
}

#[test]
fn reset_affects_only_one_key() {
    let (_directory, daemon) = slow("reset");
    let run_client =
        |command: &str, user: &str| daemon.client_command(&[command, "slow", "POST /x", user]);
    for user in ["user=a", "user=b"] {
        run_client("check", user);
        run_client("check", user);
    }
    let reset = run_client("reset", "user=a");
    assert_eq!((reset.code, reset.stdout.as_str()), (0, "reset 1 counter\n"));
    assert_eq!(run_client("peek", "user=a").stdout, "allow x · 2 of 2 left\n");
    assert_eq!(run_client("peek", "user=b").code, 1);
    let other = daemon.client_command(&["reset", "slow", "GET /z"]);
    assert_eq!((other.code, other.stdout.as_str()), (0, "nothing to reset · no limit applies\n"));
    let json = daemon.client_command(&["reset", "slow", "POST /y", "user=a", "--json"]).json();
    assert_eq!(json[0]["counters"], 2);
}

#[test]
fn a_class_is_checked_without_method_and_path() {
    let daemon = Daemon::start();
    let output = daemon.client_command(&["check", "media", "videos_post", "team=t", "--json"]);
    assert_eq!((output.code, &output.json()[0]["binding"]["name"]), (0, &json!("videos_post")));
}

#[test]
fn an_unreachable_server_is_reported_with_what_to_do() {
    let address = reserve(1)[0].to_string();
    for name in ["check", "peek", "reset"] {
        let output = run(&mut command([name, "media", IMAGES, "--server", &address]));
        assert_eq!(output.code, 2);
        assert_eq!(
            output.stderr,
            format!("tollkeeper: cannot reach {address}; is `tollkeeper serve` running?\n")
        );
        assert_eq!(output.stdout, "");
    }
}

#[test]
fn errors_name_the_wrong_argument() {
    let daemon = Daemon::start();
    for (arguments, words) in [
        (
            &["check", "media", IMAGES, "taem=t1"][..],
            &["attribute `taem`", "did you mean `team`?", "request_id"][..],
        ),
        (&["peek", "media", "read", "method=GET"], &["attribute `method`", "team"]),
        (&["check", "medai", IMAGES, "team=t1"], &["UNKNOWN_API", "`medai`"]),
        (&["check", "media", "raed", "team=t1"], &["UNKNOWN_CLASS", "`raed`"]),
        (&["check", "media", IMAGES, "team=t", "--cost", "up=1"], &["meter `up`", "requests"]),
        (&["check", "media", IMAGES, "team=a", "team=b"], &["`team` is given twice"]),
        (&["check", "media", "POST v1/images"], &["`v1/images` is not a path"]),
        (&["check", "media", IMAGES, "team"], &["name=value"]),
        (&["check", "media", IMAGES, "--cost", "-1"], &["--cost"]),
        (&["check", "media", IMAGES, "--count", "0"], &["--count"]),
    ] {
        let output = daemon.client_command(arguments);
        assert_eq!((output.code, output.stdout.as_str()), (2, ""), "{arguments:?}");
        for word in words {
            assert!(output.stderr.contains(word), "{word:?} is not in {output:?}");
        }
    }
    let after = daemon.client_command(&["peek", "media", IMAGES, "team=t1"]);
    assert_eq!(after.stdout, "allow images_post · 120 of 120 left\n");
}

#[test]
fn without_a_decision_the_output_has_the_error_and_the_exit_code_is_2() {
    let daemon = Daemon::start();
    let output = daemon.client_command(&["check", "media", IMAGES]);
    assert_eq!(output.code, 2);
    let expected = "deny · no decision · BAD_ATTRIBUTE: attribute `team` is missing; \
                    limit `images_post` needs it: add team=VALUE\n";
    assert_eq!(output.stdout, expected);

    let (_directory, daemon) = slow("no-decision");
    let output = daemon.client_command(&["check", "slow", "POST /y", "--json"]);
    assert_eq!(output.code, 2);
    let report = output.json().remove(0);
    assert_eq!((&report["decision"], &report["status"]), (&json!("deny"), &json!(400)));
    assert_eq!(report["error"]["code"], "BAD_ATTRIBUTE");
    assert_eq!(report["binding"], Value::Null);
}

#[test]
fn a_full_table_still_serves_known_keys() {
    let daemon = Daemon::start_with(&["--max-keys", "1"]);
    // With this cost, the counter stays in the table for a minute.
    let check =
        |team: &str| daemon.client_command(&["check", "media", IMAGES, team, "--cost", "60"]);
    assert_eq!(check("team=a").code, 0);
    let full = check("team=b");
    assert_eq!(full.code, 2);
    assert!(full.stdout.starts_with("allow images_post · 60 of 120 left"), "{full:?}");
    assert!(full.stdout.ends_with(" · local fallback\n"), "{full:?}");
    assert_eq!(check("team=a").code, 0);
}

#[test]
fn help_shows_examples() {
    for name in ["check", "peek", "reset"] {
        let output = run(&mut command([name, "--help"]));
        assert_eq!(output.code, 0);
        assert!(output.stdout.contains("Examples:") && output.stdout.contains("Exits 0"));
    }
    assert!(
        run(&mut command(["serve", "--help"]))
            .stdout
            .contains("second signal makes it exit immediately")
    );
}

#[test]
fn help_says_when_the_time_of_a_cluster_jumps() {
    let help = run(&mut command(["cluster", "clock", "--help"])).assert_success().stdout;
    assert!(help.contains("downtime") && !help.contains("never"), "{help}");
}

/// Checks that passed only by `when_unavailable` were counted as allowed, so an outage looked healthy.
#[test]
fn bench_counts_checks_without_a_decision_as_errors() {
    let directory = Directory::new("bench-undecided");
    let policy = "schema = 1\n[api.media]\nclass.read = ['GET *']\n\
                  limit.read = { on = 'read', per = ['team'], bucket = '1/day', max_keys = 10 }";
    let daemon = Daemon::start_with(&["--policy", &directory.write("policy.toml", policy)]);
    let bench =
        daemon.client_command(&["bench", "--class", "read", "--requests", "1000", "--json"]);
    assert!(bench.code == 2 && bench.json()[0]["errors"].as_u64() > Some(500), "{bench:?}");
}

/// A route without limits looked like a perfect run, and errors came without a cause.
#[test]
fn bench_warns_of_unmatched_checks_and_shows_the_first_error() {
    let directory = Directory::new("bench-warnings");
    let policy = "schema = 1\n[api.media]\n\
                  limit.read = { on = 'GET /users', per = ['org', 'team'], bucket = '9/day' }";
    let daemon = Daemon::start_with(&["--policy", &directory.write("policy.toml", policy)]);
    let bench =
        |route| daemon.client_command(&["bench", "--requests=70", "--json", "--class", route]);

    let unmatched = bench("GET /other").assert_success();
    assert!(unmatched.stderr.contains("no limit applied to 70 checks"), "{unmatched:?}");
    assert_eq!(unmatched.json()[0]["unmatched"], 70);

    let failed = bench("GET /users");
    assert!(failed.code == 2 && failed.stderr.contains("BAD_ATTRIBUTE: "), "{failed:?}");
}

/// A repeated or misplaced sequence number would be replayed or rejected instead of decided.
#[test]
fn bench_as_client_charges_each_check_once() {
    let directory = Directory::new("bench-as-client");
    let policy = "schema = 1\n[api.media]\nclass.read = ['GET *']\n\
                  limit.read = { on = 'read', per = ['team'], sliding = '3000/day' }";
    let daemon = Daemon::start_with(&["--policy", &directory.write("policy.toml", policy)]);
    let bench = "bench --as-client --json --connections=2 --keys=1 --requests=1600 --deadline=1min";
    // The class and a route in it charge the same counter.
    for (class, allowed, denied) in [("read", 1600, 0), ("GET /users", 1400, 200)] {
        let arguments: Vec<_> = bench.split(' ').chain(["--class", class]).collect();
        let report = &daemon.client_command(&arguments).assert_success().json()[0];
        assert!(report["allowed"] == allowed && report["denied"] == denied, "{report}");
    }
}

#[test]
fn bench_at_a_rate_accounts_for_every_check_that_is_due() {
    let daemon = Daemon::start_with(&[]);
    for more in [&["--in-flight", "1"][..], &["--reserve"]] {
        let bench = [&["bench", "--json", "--rate", "2000", "--requests", "300"], more].concat();
        let report = &daemon.client_command(&bench).assert_success().json()[0];
        assert!(report["rate"] == 2000 && report["allowed"] == 300, "{report}");
        assert!(report["unsent"] == 0 && report["seconds"].as_f64() >= Some(0.15), "{report}");
    }

    let absurd = ["bench", "--rate=100000000", "--seconds=1", "--connections=1", "--in-flight=1"];
    let report =
        &daemon.client_command(&[&absurd[..], &["--json"]].concat()).assert_success().json()[0];
    let [answers, unsent] = ["answers", "unsent"].map(|name| report[name].as_u64().unwrap());
    assert!(answers + unsent == 100_000_000 && report["rate_reached"] == false, "{report}");
    let text = daemon.client_command(&absurd).assert_success().stdout;
    assert!(text.contains("was NOT reached") && text.contains("never sent"), "{text}");
}

/// Regression: `--json` lacked `paid_by`, `paid` and the limits on standby.
#[test]
fn the_json_of_a_decision_describes_fallback_chains_as_the_http_api_does() {
    tollkeeper_testkit::avoid_midnight();
    let directory = Directory::new("cli-chains");
    let policy = "schema = 1\n[api.shop.limit]\n\
        a = { per = ['user'], calendar = '3/year', otherwise = 'b', split = true }\n\
        b = { per = ['user'], calendar = '3/year' }\n\
        c = { per = ['user'], level = 2, otherwise = 'd' }\n\
        d = { per = ['user'], level = 9 }\n";
    let daemon = Daemon::start_with(&["--policy", &directory.write("policy.toml", policy)]);
    let by_http = |user: &str| {
        let body = serde_json::json!({
            "api": "shop", "method": "GET", "path": "/", "attributes": { "user": user }, "cost": 2,
        });
        tollkeeper_testkit::http::post(daemon.admin, "/v1/check", &body.to_string()).json()
    };
    let by_command = |words: &str| {
        let words: Vec<_> = words.split(' ').chain(["--cost", "2", "--json"]).collect();
        daemon.client_command(&words).json()
    };
    let chains = |report: &serde_json::Value| {
        let mut limits = report["limits"].as_array().unwrap().clone();
        limits.sort_by_key(|limit| limit["name"].to_string());
        for limit in &mut limits {
            limit.as_object_mut().unwrap().retain(|field, _| !field.ends_with("_ns"));
        }
        [report["paid_by"].clone(), limits.into()]
    };

    let expected = [(); 4].map(|()| chains(&by_http("h")));
    assert_eq!(expected[1][0], serde_json::json!(["b", "d"]));
    assert_eq!([&expected[1][1][0]["paid"], &expected[1][1][1]["paid"]], [1, 1]);
    assert_eq!(expected[1][1][2]["standby"], true);

    let series = by_command("check shop / user=s --count 4");
    assert_eq!(series.iter().map(chains).collect::<Vec<_>>(), expected);
    assert_eq!(chains(&by_command("check shop / user=c")[0]), expected[0]);
    assert_eq!(by_command("peek shop / user=c")[0]["paid_by"], expected[1][0]);
    assert_eq!(chains(&by_command("check shop / user=c --request-id r")[0]), expected[1]);
    assert_eq!(by_command("reserve shop / user=r")[0]["paid_by"], expected[0][0]);
}

const PLANS: &str = r#"schema = 1
[api.shop.limit]
plan = { on = "/orders", per = ["account"], calendar = "1000/year", otherwise = "overage" }
overage = { per = ["account"], calendar = "500/year" }
credits = { on = "/images", per = ["account"], prepaid = true }
trial = { on = "/search", per = ["account"], bucket = "1/day burst 1", mode = "shadow" }
"#;

fn plans(name: &str) -> (Directory, Daemon) {
    let directory = Directory::new(name);
    let policy = directory.write("plans.toml", PLANS);
    let data = directory.0.join("data").display().to_string();
    let daemon = Daemon::start_with(&["--policy", &policy, "--data", &data]);
    (directory, daemon)
}

/// Regression: `--json` listed an unused overage before its plan, called a prepaid balance a level,
/// and ignored the mode of an override.
#[test]
fn json_describes_the_limits_as_the_http_api_does() {
    let (_directory, daemon) = plans("json-limits");
    let grant = ["credits", "grant", "shop.credits", "account=a", "100", "--id", "order-1"];
    daemon.admin_command(&grant).assert_success();
    let enforce = ["override", "set", "shop.trial", "account=a", "enforce", "--reason", "test"];
    daemon.admin_command(&enforce).assert_success();

    let describe = |report: &Value| {
        let fields = ["name", "kind", "mode", "remaining", "standby"];
        let row = |limit: &Value| json!(fields.map(|field| &limit[field]));
        report["limits"].as_array().unwrap().iter().map(row).collect::<Value>()
    };
    let chain = json!([
        ["plan", "calendar", "enforce", 999, null],
        ["overage", "calendar", "enforce", 500, true]
    ]);
    for (path, expected) in [
        ("/orders", chain),
        ("/images", json!([["credits", "prepaid", "enforce", 99, null]])),
        ("/search", json!([["trial", "bucket", "enforce", 0, null]])),
    ] {
        let checked = daemon.client_command(&["check", "shop", path, "account=a", "--json"]);
        assert_eq!(describe(&checked.json()[0]), expected);

        let peeked = daemon.client_command(&["peek", "shop", path, "account=a", "--json"]);
        let body = json!({ "api": "shop", "method": "GET", "path": path, "attributes": { "account": "a" } });
        let by_http = http::post(daemon.admin, "/v1/peek", &body.to_string()).json();
        assert_eq!(describe(&peeked.json()[0]), describe(&by_http));
    }
}

/// Regression: the line said that no limit applies.
#[test]
fn a_check_names_the_limit_in_shadow_mode_that_counted_it() {
    let (_directory, daemon) = plans("shadow-line");
    for verdict in ["allow", "deny"] {
        let output = daemon.client_command(&["check", "shop", "/search", "account=a"]);
        assert_eq!(
            output.assert_success().stdout,
            format!("allow · trial in shadow mode would {verdict} · 0 of 1 left · full in 24 h\n")
        );
    }
}
