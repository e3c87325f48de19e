//! Tests operating a running server: policy reloads, overrides, identities, `explain`, `usage`,
//! denial logs and the admin token.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use tollkeeper_testkit::{
    Daemon, Directory, Output, WAIT_TIMEOUT, avoid_midnight, command, run, until,
};

/// Limits that refill too slowly for any test to notice.
const BEFORE: &str = "schema = 1
[api.shop]
tiers = [\"free\", \"pro\"]
class.orders = [\"POST /orders\"]
class.old = [\"GET /old\"]
[api.shop.limit]
size = { on = \"/size\", per = [\"user\"], bucket = \"10/day burst 10\" }
plan = { on = \"/plan\", per = [\"user\"], calendar.tier = { free = \"10/month\", pro = \"20/month\" } }
class = { on = \"orders\", per = [\"user\"], calendar = \"10/month\" }
name = { on = \"/name\", per = [\"user\"], bucket = \"10/day burst 10\" }
";

/// The policy with one change each of a size, a tier, a class and a name.
fn after() -> String {
    BEFORE
        .replace(
            "size = { on = \"/size\", per = [\"user\"], bucket = \"10/day burst 10\"",
            "size = { on = \"/size\", per = [\"user\"], bucket = \"10/day burst 8\"",
        )
        .replace("pro = \"20/month\"", "pro = \"30/month\"")
        .replace(
            "class.orders = [\"POST /orders\"]",
            "class.orders = [\"POST /orders\", \"POST /carts\"]",
        )
        .replace("name = { on", "renamed = { on")
}

fn serve(name: &str, text: &str) -> (Directory, String, Daemon) {
    avoid_midnight();
    let directory = Directory::new(name);
    let path = directory.write("shop.toml", text);
    let daemon = Daemon::start_with(&["--policy", &path]);
    (directory, path, daemon)
}

/// What remains of the only limit that applies to a request.
fn left(daemon: &Daemon, api: &str, words: &[&str]) -> u64 {
    let peeked = daemon.client_command(&[&["peek", api], words, &["--json"]].concat());
    peeked.json()[0]["limits"][0]["remaining"].as_u64().unwrap_or_else(|| panic!("{peeked:?}"))
}

fn reload(daemon: &Daemon) {
    daemon.signal("HUP");
    daemon.wait_for_log("policy reloaded");
}

/// Reloads a policy under load, with half of each counter used. The counters that survive must be
/// those that `policy diff` names, and no check may get an error.
#[test]
fn a_reload_under_load_keeps_the_counters_that_policy_diff_names() {
    let (directory, path, daemon) = serve("reload", BEFORE);
    let requests: [(&str, &[&str]); 4] = [
        ("size", &["GET /size", "user=u"]),
        ("plan", &["GET /plan", "user=u", "tier=pro"]),
        ("class", &["POST /orders", "user=u"]),
        ("name", &["GET /name", "user=u"]),
    ];
    for (_, words) in &requests {
        let half = [&["check", "shop"], *words, &["--count", "5"]].concat();
        assert_eq!(daemon.client_command(&half).code, 0);
    }
    let new = directory.write("after.txt", &after());
    let diff = run(command(["policy", "diff"]).args([&path, &new]));
    for line in [
        "~ limit size     bucket 10/day → 10/day burst 8 · usage is kept\n",
        "~ limit plan     calendar 20/month → 30/month for pro · usage is kept\n",
        "~ class orders   + POST /carts · used by limit class · usage is kept\n",
        "+ limit renamed  bucket 10/day · per user · on /name · a key starts with a full quota,",
        "irreversible: in `shop.name`, a rollback brings back the old counters without the usage",
        "- limit name     bucket 10/day · per user · on /name · its counters are no longer used\n",
    ] {
        assert!(diff.stdout.contains(line), "{line:?} is not in {}", diff.stdout);
    }
    let (stop, address) = (Arc::new(AtomicBool::new(false)), daemon.address.to_string());
    let load = std::thread::spawn({
        let stop = Arc::clone(&stop);
        move || {
            let mut rounds = 0;
            while !stop.load(Ordering::Relaxed) || rounds == 0 {
                let load = ["check", "shop", "GET /size", "user=other", "--count", "500"];
                let output = run(command(load).args(["--server", &address]));
                // Each check must be decided, whether allowed or denied.
                assert!(output.code <= 1 && output.stderr.is_empty(), "{output:?}");
                rounds += 1;
            }
        }
    });
    std::fs::write(&path, after()).unwrap();
    daemon.signal("HUP");
    daemon.wait_for_log("shop: ~ limit size: bucket 10/day → 10/day burst 8 · usage is kept");
    daemon.wait_for_log("policy reloaded");
    stop.store(true, Ordering::Relaxed);
    load.join().unwrap();
    // A bucket keeps the time at which it is full. The rate is the same, so 5 of 10 used become 5
    // of 8 used.
    assert_eq!(left(&daemon, "shop", requests[0].1), 3);
    assert_eq!(left(&daemon, "shop", requests[1].1), 25);
    assert_eq!(left(&daemon, "shop", requests[2].1), 5);
    assert_eq!(left(&daemon, "shop", &["POST /carts", "user=u"]), 5);
    assert_eq!(left(&daemon, "shop", requests[3].1), 10);
    // Counters stay with the names of their limits: `size` has two, and `renamed` has none.
    let status = daemon.admin_command(&["status", "--json"]).json().remove(0);
    let keys = |name: &str| {
        let limits = status["limits"].as_array().unwrap();
        limits.iter().find(|limit| limit["name"] == name).unwrap()["keys"].as_u64().unwrap()
    };
    assert_eq!((keys("size"), keys("plan"), keys("renamed")), (2, 1, 0));
    assert_eq!(status["policy"]["reloads"], 1);
}

#[test]
fn a_prepared_class_keeps_its_number_when_classes_are_added_before_it() {
    let (_directory, path, daemon) = serve("numbers", BEFORE);
    let class = ["orders", "user=u"];
    assert_eq!(daemon.client_command(&["check", "shop", class[0], class[1]]).code, 0);
    let more =
        "[api.aaa]\nclass.a = [\"/a\"]\n[api.aaa.limit]\na = { on = \"a\", bucket = \"1/s\" }\n";
    std::fs::write(&path, BEFORE.to_owned() + more).unwrap();
    reload(&daemon);
    assert_eq!(left(&daemon, "shop", &class), 9);
}

#[test]
fn a_changed_policy_is_noticed_behind_symbolic_links() {
    let directory = Directory::new("symlinks");
    for (name, text) in [("one", BEFORE.to_owned()), ("two", after())] {
        std::fs::create_dir_all(directory.0.join(name)).unwrap();
        directory.write(&format!("{name}/shop.toml"), &text);
    }
    // This is how Kubernetes mounts a config map: the files are links through another link, which
    // is replaced.
    let (data, policy) = (directory.0.join("..data"), directory.0.join("policy"));
    std::os::unix::fs::symlink("one", &data).unwrap();
    std::fs::create_dir_all(&policy).unwrap();
    std::os::unix::fs::symlink("../..data/shop.toml", policy.join("shop.toml")).unwrap();
    let daemon = Daemon::start_with(&["--policy", policy.to_str().unwrap()]);
    assert_eq!(left(&daemon, "shop", &["GET /size", "user=u"]), 10);
    let next = directory.0.join("..next");
    std::os::unix::fs::symlink("two", &next).unwrap();
    std::fs::rename(&next, &data).unwrap();
    daemon.wait_for_log("policy reloaded");
    assert_eq!(left(&daemon, "shop", &["GET /size", "user=u"]), 8);
}

#[test]
fn a_policy_with_errors_is_not_loaded_and_the_old_one_stays_in_force() {
    let (_directory, path, daemon) = serve("bad-reload", BEFORE);
    std::fs::write(&path, after().replace("burst 8", "brust 8")).unwrap();
    daemon.signal("HUP");
    let line = daemon.wait_for_log("policy reload failed, keeping the active policy");
    assert!(line.contains(&format!("{path}:7:")) && line.contains("brust"), "{line}");
    let failures = || daemon.metric("tollkeeper_policy_reload_total{result=\"failure\"}");
    until("the failure is counted", || failures() > 0);
    assert_eq!(left(&daemon, "shop", &["GET /size", "user=u"]), 10);
    let status = daemon.admin_command(&["status", "--json"]).json().remove(0);
    let error = status["policy"]["last_error"]["message"].as_str().unwrap();
    assert!(error.starts_with(&format!("{path}:7:")), "{error}");
    assert_eq!(failures(), 1);
    assert!(daemon.admin_command(&["status"]).stdout.contains("not in effect for "));
    std::fs::write(&path, after()).unwrap();
    reload(&daemon);
    let status = daemon.admin_command(&["status", "--json"]).json().remove(0);
    assert_eq!(
        (&status["policy"]["last_error"], left(&daemon, "shop", &["GET /size", "user=u"])),
        (&Value::Null, 8)
    );
}

fn get(daemon: &Daemon, path: &str) -> String {
    send(daemon, &format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"))
}

fn send(daemon: &Daemon, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", daemon.admin.port())).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer);
    answer
}

#[test]
fn an_override_applies_from_the_next_check_until_it_is_removed() {
    let (_directory, path, daemon) = serve("overrides", BEFORE);
    let ok = |output: Output| assert_eq!(output.code, 0, "{output:?}");
    let size = ["GET /size", "user=u"];
    assert_eq!(
        daemon.client_command(&["check", "shop", size[0], size[1], "--count", "11"]).code,
        1
    );
    ok(daemon.admin_command(&[
        "override",
        "set",
        "shop.size",
        "user=u",
        "10/day burst 20",
        "--for",
        "1h",
        "--who",
        "ann",
        "--reason",
        "ticket 7",
    ]));
    assert_eq!(left(&daemon, "shop", &size), 10);
    assert_eq!(left(&daemon, "shop", &["GET /size", "user=v"]), 10);
    let list = daemon.admin_command(&["override", "list", "--json"]).json().remove(0);
    let entry = &list["overrides"][0];
    assert_eq!(
        (&entry["who"], &entry["reason"], &entry["key"]),
        (&json!("ann"), &json!("ticket 7"), &json!({"user": "u"}))
    );
    assert!(daemon.wait_for_log("override of").contains("ann"));
    // Overrides also apply to classes with a single limit, which take a faster path.
    ok(daemon.admin_command(&["override", "set", "shop.class", "user=u", "1/month"]));
    let class =
        |user: &str| daemon.client_command(&["check", "shop", "orders", user, "--count", "2"]).code;
    assert_eq!((class("user=u"), class("user=v")), (1, 0));
    // Overrides survive a reload, because they refer to limits by name. Then test the kill switch.
    std::fs::write(&path, after()).unwrap();
    reload(&daemon);
    assert_eq!(class("user=u"), 1);
    ok(daemon.admin_command(&["override", "set", "shop.*", "*", "off", "--for", "1h"]));
    assert_eq!(class("user=v"), 0);
    assert_eq!(
        daemon.client_command(&["check", "shop", "orders", "user=w", "--count", "50"]).code,
        0
    );
    ok(daemon.admin_command(&["override", "remove", "shop.*", "*"]));
    assert_eq!(
        daemon.client_command(&["check", "shop", "orders", "user=w", "--count", "11"]).code,
        1
    );
    ok(daemon.admin_command(&["override", "remove", "shop.class", "user=u"]));
    assert_eq!(daemon.admin_command(&["override", "remove", "shop.class", "user=u"]).code, 1);
    ok(daemon.admin_command(&["override", "set", "shop.size", "user=u", "block"]));
    let blocked = daemon.client_command(&["check", "shop", "GET /size", "user=u"]);
    assert_eq!(blocked.stdout, "deny size · 0 of 0 left · blocked\n");
    let list = daemon.admin_command(&["override", "list"]);
    assert!(list.stdout.contains("  block  no end  "), "{list:?}");
    ok(daemon.admin_command(&["override", "remove", "shop.size", "user=u"]));
    for (words, message) in [
        (&["shop.sise", "user=u", "1/day"][..], "did you mean `size`?"),
        (&["shop.size", "team=u", "1/day"], "limit `size` is per user, not per team"),
        (&["shop.size", "1/day"], "--help"),
        (&["size", "user=u", "1/day"], "write API.LIMIT"),
        (&["shop.size", "user=u", "1/day", "--until", "soon"], "but is `soon`"),
        (&["shop.size", "user=u", "1/day", "--until", "2001-01-01"], "in the future"),
    ] {
        let output = daemon.admin_command(&[&["override", "set"], words].concat());
        assert!(
            output.code == 2 && output.stderr.contains(message),
            "{message:?} is not in {output:?}"
        );
    }
}

#[test]
fn an_override_ends_at_its_time() {
    let (_directory, _path, daemon) = serve("override-ends", BEFORE);
    let set = daemon.admin_command(&["override", "set", "shop.size", "*", "1/day", "--for", "1s"]);
    assert_eq!(set.code, 0, "{set:?}");
    let began = std::time::Instant::now();
    while left(&daemon, "shop", &["GET /size", "user=u"]) == 1 {
        assert!(began.elapsed() < WAIT_TIMEOUT);
    }
    assert_eq!(left(&daemon, "shop", &["GET /size", "user=u"]), 10);
    let list = daemon.admin_command(&["override", "list"]);
    assert_eq!(list.stdout, "no overrides\n");
}

/// Page 004: an API key and a session of the same account share both windows. A change of tier
/// applies to the next check.
#[test]
fn identities_of_one_account_share_its_limits() {
    let studio = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/policies/studio.toml");
    let daemon = Daemon::start_with(&["--policy", studio]);
    for identity in ["api_key=k1", "session=s1"] {
        let put = daemon.admin_command(&["identity", "put", identity, "account=a7", "tier=basic"]);
        assert_eq!(put.code, 0, "{put:?}");
    }
    let send = |identity: &str| {
        let request = ["check", "studio", "POST /v1/generate", identity, "--json"];
        daemon.client_command(&request).json().remove(0)
    };
    let windows = |report: &Value| {
        let limits = report["limits"].as_array().unwrap().iter();
        let one = |limit: &Value| (limit["limit"].as_u64(), limit["remaining"].as_u64().unwrap());
        limits.filter(|limit| limit["name"] == "plan").map(one).collect::<Vec<_>>()
    };
    let (first, second) = (windows(&send("api_key=k1")), windows(&send("session=s1")));
    assert_eq!(first.len(), 2, "{first:?}");
    for (first, second) in first.iter().zip(&second) {
        assert_eq!(second.1 + 1, first.1);
    }
    daemon.admin_command(&["identity", "put", "api_key=k1", "account=a7", "tier=pro"]);
    let third = windows(&send("api_key=k1"));
    assert!(third[0].0 > first[0].0, "{third:?}");
    let used = |windows: &[(Option<u64>, u64)]| windows[0].0.unwrap() - windows[0].1;
    assert_eq!(used(&third), 3);
    let usage = daemon.admin_command(&["usage", "studio", "session=s1", "--json"]).json().remove(0);
    assert_eq!((&usage["account"], &usage["tier"]), (&json!("a7"), &json!("pro")));
    let plan = usage["limits"].as_array().unwrap().iter();
    let plan: Vec<_> =
        plan.filter(|limit| limit["limit"].as_str().unwrap().starts_with("plan.")).collect();
    assert!(plan.len() == 2 && plan.iter().all(|limit| limit["used"] == 3), "{usage}");
    assert_eq!(daemon.admin_command(&["identity", "get", "api_key=k1"]).code, 0);
    assert_eq!(daemon.admin_command(&["identity", "remove", "api_key=k1"]).code, 0);
    assert_eq!(daemon.admin_command(&["identity", "get", "api_key=k1"]).code, 1);
    let wrong = daemon.admin_command(&["identity", "put", "team=k1", "account=a7"]);
    assert!(wrong.stderr.contains("`team` does not identify accounts in any API"), "{wrong:?}");
    let wrong = daemon.admin_command(&["identity", "put", "api_key=k1", "account=a7", "tier=gold"]);
    assert!(wrong.stderr.contains("has no tier `gold`"), "{wrong:?}");
}

#[test]
fn explain_names_the_rule_that_denies() {
    let vault = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/policies/vault.toml");
    let daemon = Daemon::start_with(&["--policy", vault]);
    let words = ["vault", "GET /files", "tier=free", "account=a", "auth=api_key"];
    let denied = daemon.client_command(&[&["check"], &words[..], &["--json"]].concat());
    assert_eq!((denied.code, &denied.json()[0]["status"]), (1, &json!(403)));
    let explained = daemon.admin_command(&[&["explain"], &words[..]].concat());
    assert_eq!(explained.code, 1);
    assert!(
        explained.stdout.starts_with("deny by rule deny api_not_in_plan · tier free\n"),
        "{explained:?}"
    );
    let session = ["vault", "GET /files", "tier=free", "account=a", "auth=session"];
    assert_eq!(daemon.client_command(&[&["check"], &session[..]].concat()).code, 0);
}

#[test]
fn explain_says_how_a_cluster_would_answer() {
    let text = "schema = 1
        [api.shop.limit]
        rate = { per = ['user'], sliding = '60/min', answer = 'memory' }
        [api.plain.limit]
        rate = { per = ['user'], sliding = '60/min' }";
    let (_directory, _path, daemon) = serve("explain-answer", text);
    let explain = |api: &str, more: &[&str]| {
        daemon.admin_command(&[&["explain", api, "GET /", "user=u"], more].concat())
    };
    let last_line = |more: &[&str]| explain("shop", more).stdout.lines().last().unwrap().to_owned();
    assert_eq!(
        last_line(&[]),
        "in a cluster: from memory, while each counter is far from its limit and the check has no \
         request id (idempotency key); a node's quota share is 3 of `rate.minute`"
    );
    assert_eq!(
        last_line(&["--cost", "61"]),
        "in a cluster, if it were allowed: through the Raft log, because the cost of 61 exceeds \
         the quota share of `rate.minute`, which is 3"
    );
    let json = explain("shop", &["--json"]).json().remove(0);
    assert_eq!((&json["answer"], &json["limits"][0]["share"]), (&json!("memory"), &json!(3)));
    let set = daemon.admin_command(&["override", "set", "shop.rate", "user=u", "8/min"]);
    assert_eq!(set.code, 0, "{set:?}");
    assert_eq!(
        last_line(&[]),
        "in a cluster: through the Raft log, because the override's quota of `rate.minute`, \
         8/min, is too small for a share of 3, which needs a quota 16 times that size"
    );
    assert!(!explain("plain", &[]).stdout.contains("cluster"));
    let json = explain("plain", &["--json"]).json().remove(0);
    assert_eq!((&json["answer"], &json["answer_why"]), (&json!("log"), &Value::Null));
}

#[test]
fn explain_and_usage_charge_nothing() {
    let (_directory, _path, daemon) = serve("explain", BEFORE);
    let size = ["shop", "GET /size", "user=u"];
    daemon.client_command(&[&["check"], &size[..], &["--count", "10"]].concat());
    for _ in 0..3 {
        let explained = daemon.admin_command(&[&["explain"], &size[..], &["--json"]].concat());
        assert_eq!(explained.code, 1, "{explained:?}");
        let report = explained.json().remove(0);
        let limit_named = |name: &str| {
            let limits = report["limits"].as_array().unwrap();
            limits.iter().find(|limit| limit["limit"] == name).unwrap().clone()
        };
        let size = limit_named("size");
        assert_eq!(
            (&size["binds"], &size["quota"], &size["used"], &size["key"]),
            (&json!(true), &json!("10/day"), &json!(10), &json!({"user": "u"}))
        );
        assert!(size["retry_after_ns"].as_u64().unwrap() > 0);
        assert_eq!(limit_named("name")["why"], "does not match the request");
    }
    let usage =
        daemon.admin_command(&["usage", "shop", "user=v", "tier=free", "--json"]).json().remove(0);
    for limit in usage["limits"].as_array().unwrap() {
        assert_eq!(
            (&limit["used"], limit["remaining"].as_u64().unwrap_or(0) > 0),
            (&json!(0), true)
        );
    }
    let wrong = daemon.admin_command(&["usage", "shop", "usr=v"]);
    assert!(wrong.code == 2 && wrong.stderr.contains("did you mean `user`?"), "{wrong:?}");
    let missing = daemon.admin_command(&["explain", "shop", "GET /size", "--json"]);
    assert_eq!(missing.code, 1);
    assert!(missing.stdout.contains("denies: attribute `user` is missing"), "{missing:?}");
}

/// `usage` shows a counter by path if the path is given. Otherwise it says what the limit needs.
#[test]
fn usage_shows_counters_by_path_or_says_what_they_need() {
    let text = "schema = 1
[api.shop.limit]
item = { on = \"/orders/:id\", per = [\"user\", \":id\"], fixed = \"10/day\" }
verb = { per = [\"user\", \"method\"], fixed = \"20/day\" }
";
    let (_directory, _path, daemon) = serve("usage-by-path", text);
    assert_eq!(
        daemon.client_command(&["check", "shop", "POST /orders/7", "user=u", "--count", "3"]).code,
        0
    );
    let usage = |words: &[&str]| {
        let output =
            daemon.admin_command(&[&["usage", "shop", "user=u"], words, &["--json"]].concat());
        assert_eq!(output.code, 0, "{output:?}");
        output.json().remove(0)
    };
    let limit_named = |report: &Value, name: &str| {
        let limits = report["limits"].as_array().unwrap();
        limits.iter().find(|limit| limit["limit"] == name).unwrap().clone()
    };
    let all = usage(&[]);
    let (item, verb) = (limit_named(&all, "item.day"), limit_named(&all, "verb.day"));
    assert_eq!((&item["applies"], &item["needs"]), (&json!(false), &json!(["path"])));
    assert_eq!((&verb["used"], &verb["needs"]), (&Value::Null, &json!(["method"])));
    let seven = usage(&["method=POST", "path=/orders/7/"]);
    let (item, verb) = (limit_named(&seven, "item.day"), limit_named(&seven, "verb.day"));
    assert_eq!(
        (&item["used"], &item["key"], &item["needs"]),
        (&json!(3), &json!({"user": "u", ":id": "7"}), &Value::Null)
    );
    assert_eq!((&verb["used"], &verb["remaining"]), (&json!(3), &json!(17)));
    assert_eq!(limit_named(&usage(&["method=GET", "path=/orders/8"]), "item.day")["used"], 0);
    let words = daemon.admin_command(&["usage", "shop", "user=u"]);
    assert!(words.stdout.contains("depends on path: add path=…"), "{words:?}");
    let wrong = daemon.admin_command(&["usage", "shop", "user=u", "paht=/x"]);
    assert!(wrong.code == 2 && wrong.stderr.contains("no limit reads"), "{wrong:?}");
}

/// Page 001: ten chats at once. The eleventh is denied and told when to retry. It passes after
/// another connection has released a permit.
#[test]
fn the_eleventh_concurrent_chat_passes_after_a_release() {
    let chat = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/policies/chat.toml");
    let daemon = Daemon::start_with(&["--policy", chat]);
    let send = || {
        let words = ["check", "chat", "POST /mave/chat", "api_key=k", "tier=enterprise", "--json"];
        daemon.client_command(&words).json().remove(0)
    };
    let permits: Vec<Value> = (0..10).map(|_| send()["permit"].clone()).collect();
    assert!(permits.iter().all(Value::is_string), "{permits:?}");
    let denied = send();
    assert_eq!((&denied["decision"], &denied["status"]), (&json!("deny"), &json!(429)), "{denied}");
    assert!(denied["headers"]["Retry-After"].is_string(), "{denied}");
    let released = daemon.client_command(&["release", permits[3].as_str().unwrap()]);
    assert_eq!(released.code, 0, "{released:?}");
    assert_eq!(send()["decision"], "allow");
    assert_eq!(send()["decision"], "deny");
}

#[test]
fn denials_are_logged_once_a_second_with_the_permitted_attributes() {
    let text = BEFORE.replace("class.old", "log_attrs = [\"tier\"]\nclass.old");
    let (_directory, _path, daemon) = serve("denials", &text);
    daemon.client_command(&[
        "check",
        "shop",
        "GET /plan",
        "user=secret",
        "tier=free",
        "--count",
        "500",
    ]);
    let line: Value = serde_json::from_str(&daemon.wait_for_log("\"denied\"")).unwrap();
    let fields = &line["fields"];
    assert_eq!(
        (&fields["api"], &fields["limit"], &fields["attributes"]),
        (&json!("shop"), &json!("plan.month"), &json!("tier=\"free\""))
    );
    let version =
        daemon.admin_command(&["status", "--json"]).json()[0]["policy"]["version"].clone();
    assert_eq!(fields["policy"], version);
    daemon.terminate();
    let (_, log) = daemon.wait();
    assert!(!log.contains("secret"), "{log}");
    assert!(log.matches("\"denied\"").count() <= 2, "{log}");
}

/// The log also has denials by rules, with the rule's name; by limits in shadow mode, as not
/// denied; and by inline limits, with their numbers. Metrics count each rule separately.
#[test]
fn rules_shadows_and_inline_limits_are_logged_too() {
    let text = "schema = 1
[api.shop]
log_attrs = [\"tier\"]
tiers = [\"free\", \"pro\"]
deny = [{ when = { tier = \"free\" }, code = \"no_free\" }, { when = \"/closed\" }]
[api.shop.limit]
trial = { on = \"/trial\", per = [\"user\"], fixed = \"5/day\", mode = \"shadow\" }
";
    avoid_midnight();
    let directory = Directory::new("denials-of-all");
    let path = directory.write("shop.toml", text);
    let daemon = Daemon::start_with(&["--policy", &path, "--resp", "127.0.0.1:0"]);
    let line = |needle: &str| -> Value {
        let line = daemon.wait_for_log(needle);
        serde_json::from_str::<Value>(&line).unwrap()["fields"].clone()
    };
    let send = |words: &[&str]| daemon.client_command(&[&["check", "shop"], words].concat()).code;
    let version =
        daemon.admin_command(&["status", "--json"]).json()[0]["policy"]["version"].clone();

    assert_eq!(send(&["GET /trial", "user=secret", "tier=free", "--count", "100"]), 1);
    let fields = line("no_free");
    assert_eq!(
        (&fields["message"], &fields["api"], &fields["rule"]),
        (&json!("denied"), &json!("shop"), &json!("no_free"))
    );
    assert_eq!((&fields["attributes"], &fields["policy"]), (&json!("tier=\"free\""), &version));
    assert_eq!(send(&["GET /closed", "user=secret", "tier=pro"]), 1);
    let fields = line("\"rule\":\"#2\"");
    assert_eq!((&fields["message"], &fields["denials"]), (&json!("denied"), &json!(1)));

    assert_eq!(send(&["GET /trial", "user=secret", "tier=pro", "--count", "5"]), 0);
    assert_eq!(send(&["GET /trial", "user=secret", "tier=pro"]), 0);
    let fields = line("trial.day");
    let message = fields["message"].as_str().unwrap();
    assert!(message.starts_with("would be denied"), "{fields}");
    assert_eq!((&fields["would_deny"], &fields["denials"]), (&json!(1), &Value::Null));
    assert_eq!(fields["attributes"], "tier=\"pro\"");

    let (_, resp) = daemon.ready_line.split_once(" · resp ").unwrap();
    let mut redis = TcpStream::connect(resp.split_whitespace().next().unwrap()).unwrap();
    redis.write_all(b"CL.THROTTLE secret 1 3 60\r\n".repeat(3).as_slice()).unwrap();
    let fields = line("\"quota\"");
    assert_eq!(
        (&fields["message"], &fields["limit"], &fields["kind"], &fields["quota"], &fields["cost"]),
        (&json!("denied"), &json!("inline"), &json!("bucket"), &json!("3/min burst 2"), &json!(1))
    );
    assert!(fields["policy"].is_null(), "{fields}");

    let metrics = get(&daemon, "/metrics");
    for (rule, checks) in [("no_free", 100), ("#2", 1)] {
        let line = format!(
            "tollkeeper_rules_total{{api=\"shop\",effect=\"deny\",rule=\"{rule}\"}} {checks}\n"
        );
        assert!(metrics.contains(&line), "{line} is not in {metrics}");
    }
    daemon.terminate();
    let (_, log) = daemon.wait();
    assert!(!log.contains("secret"), "{log}");
}

#[test]
fn on_a_public_admin_address_changes_need_a_token() {
    let directory = Directory::new("token");
    let policy = directory.write("shop.toml", BEFORE);
    let token = directory.write("token", "0123456789abcdef\n");
    let insecure = ["--admin", "0.0.0.0:0", "--insecure", "admin"];
    let open = Daemon::start_with(&[&["--policy", &policy][..], &insecure].concat());
    let set = |daemon: &Daemon, more: &[&str]| {
        let admin = format!("127.0.0.1:{}", daemon.admin.port());
        let words = ["override", "set", "shop.size", "*", "1/day", "--admin", &admin];
        run(command(words).args(more))
    };
    let refused = set(&open, &[]);
    assert!(refused.code == 2 && refused.stderr.contains("--admin-token-file"), "{refused:?}");
    assert!(get(&open, "/v1/status").starts_with("HTTP/1.1 200"));
    // They show the keys of customers.
    assert!(get(&open, "/v1/overrides").starts_with("HTTP/1.1 403"));
    let body = "{}";
    let post = send(
        &open,
        &format!(
            "POST /v1/identities HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {}\r\ncontent-type: application/json\r\n\r\n{body}",
            body.len()
        ),
    );
    assert!(post.starts_with("HTTP/1.1 403"), "{post}");
    // A check charges, so it needs the token. A peek does not.
    let send_post = |daemon: &Daemon, path: &str, header: &str| {
        let body =
            r#"{"api": "shop", "method": "GET", "path": "/size", "attributes": {"user": "u"}}"#;
        let length = body.len();
        send(
            daemon,
            &format!(
                "POST {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\ncontent-type: application/json\r\n{header}\r\n{body}"
            ),
        )
    };
    let bearer = "authorization: Bearer 0123456789abcdef\r\n";
    let refused = send_post(&open, "/v1/check", bearer);
    assert!(refused.starts_with("HTTP/1.1 403"), "{refused}");
    let seen = send_post(&open, "/v1/peek", "");
    assert!(seen.starts_with("HTTP/1.1 200"), "{seen}");
    let locked = Daemon::start_with(&[
        "--policy",
        &policy,
        "--admin",
        "0.0.0.0:0",
        "--insecure",
        "admin",
        "--admin-token-file",
        &token,
    ]);
    assert!(send_post(&locked, "/v1/check", "").starts_with("HTTP/1.1 401"));
    let allowed = send_post(&locked, "/v1/check", bearer);
    assert!(allowed.starts_with("HTTP/1.1 200"), "{allowed}");
    let refused = set(&locked, &[]);
    assert!(refused.code == 2 && refused.stderr.contains("Bearer"), "{refused:?}");
    assert_eq!(set(&locked, &["--token-file", &token]).code, 0);
    let short = directory.write("short", "abc");
    let never = run(&mut command([
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--admin",
        "127.0.0.1:0",
        "--admin-token-file",
        &short,
    ]));
    assert!(never.code == 2 && never.stderr.contains("at least 16 bytes"), "{never:?}");
}
