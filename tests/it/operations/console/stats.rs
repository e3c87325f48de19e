//! Tests what the console, `top`, `usage` and `status` report for a policy with several APIs and
//! windows.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, eventually, http};

const POLICY: &str = "schema = 1
[api.alpha.limit]
calls = { per = ['user'], fixed = '1000/day, 10000/week', align = 'first' }
[api.files]
log_attrs = ['user', 'ip']
deny = [{ when = { user = 'evil' }, code = 'banned' }, { when = { user = 'cy', ip = '10.0.0.0/8' }, code = 'inside' }]
limit.pair = { on = 'PUT *', per = ['user', 'ip'], sliding = '2/day' }
[api.models.limit]
large = { on = { model = 'large' }, per = ['user'], sliding = '2/day' }
sized = { per = ['user'], sliding.attr.size = { '*' = '99/day', big = '1/day' } }
[api.shop]
tiers = ['free', 'pro']
tier_default = 'free'
subject.account = ['api_key']
limit.calls = { per = ['account'], sliding.tier = { free = '20/hour, 5000/day', pro = '100/hour, 9000/day' } }
";

const TOKEN: &str = "the-token-of-the-admin";

fn start(name: &str) -> (Directory, Daemon) {
    let directory = Directory::new(name);
    let (policy, token) = (directory.write("p.toml", POLICY), directory.write("token", TOKEN));
    let daemon = Daemon::start_with(&["--policy", &policy, "--admin-token-file", &token]);
    (directory, daemon)
}

fn post(daemon: &Daemon, path: &str, body: &Value) -> http::Response {
    let headers = ["content-type: application/json", &format!("authorization: Bearer {TOKEN}")];
    http::send_request(daemon.admin, "POST", path, &headers, &body.to_string()).unwrap()
}

/// Waits until the page of a subject has all these words.
#[track_caller]
fn see(daemon: &Daemon, api: &str, who: &str, words: &[&str]) -> String {
    eventually(|| {
        let query = json!({ "page": "subject", "api": api, "who": who });
        let page = post(daemon, "/v1/console", &query).body;
        if words.iter().all(|word| page.contains(word)) { Ok(page) } else { Err(page) }
    })
}

/// Regression: a search for a denied customer opened the first API, and said that all limits had
/// capacity.
#[test]
fn a_search_opens_the_api_that_denies_and_never_claims_capacity_that_it_has_not_seen() {
    let (_directory, daemon) = start("console-search");
    daemon.client_command(&["check", "alpha", "/", "user=ada"]).assert_success();
    daemon.client_command(&["check", "shop", "/", "account=ada", "--count", "30"]);
    daemon.client_command(&[
        "check",
        "files",
        "PUT /a",
        "user=bob",
        "ip=192.0.2.1",
        "--count",
        "9",
    ]);
    daemon.client_command(&["check", "models", "/", "user=dan", "model=large", "--count", "3"]);
    see(&daemon, "", "ada", &["<h1>account=ada", "selected>shop", "Denied by calls.hour."]);
    see(&daemon, "alpha", "ada", &["All limits have capacity.", ">account=ada in shop</a>"]);
    let words = ["selected>files", "Denied 7 times in the last hour.", "user=bob ip=192.0.2.1"];
    see(&daemon, "", "user=bob", &words);
    see(&daemon, "", "dan", &["selected>models", "Denied by large.day."]);
    see(&daemon, "", "evil", &["selected>files", "Denied by the rule banned."]);
    see(&daemon, "files", "user=cy", &["could not be checked", "rule inside", "<dt>pair"]);
    daemon
        .client_command(&["check", "files", "PUT /a", "user=cy", "ip=192.0.2.1"])
        .assert_success();
    see(&daemon, "files", "user=cy ip=192.0.2.1", &["All limits have capacity."]);
    see(&daemon, "models", "eve", &["could not be checked", "add size=…"]);
    daemon
        .client_command(&["check", "models", "/", "user=eve", "size=s", "model=small"])
        .assert_success();
    see(&daemon, "models", "user=eve size=s", &["All limits have capacity."]);

    let usage = |api, who| daemon.admin_command(&["usage", api, who]).assert_success().stdout;
    assert!(usage("files", "user=evil").starts_with("files · denied by rule banned\n"));
    assert!(usage("files", "user=cy").starts_with("files · rules that may deny: inside\n"));
    assert!(usage("models", "user=dan").contains("\nlarge.day "));
    let first = daemon.admin_command(&["usage", "alpha", "user=new", "--json"]).json().remove(0);
    assert_eq!(first["limits"][0]["forecast"], "unknown");
}

/// A window counted checks as allowed that another window of the limit had denied.
#[test]
fn a_limit_allows_no_more_than_the_node() {
    let (_directory, daemon) = start("console-rates");
    let mut accounts = 0;
    let top = eventually(|| {
        accounts += 1;
        daemon.client_command(&[
            "check",
            "shop",
            "/",
            &format!("account={accounts}"),
            "--count",
            "100",
        ]);
        let top = daemon.admin_command(&["top", "--json"]).json().remove(0);
        if top["rates"]["denied"].as_f64() > Some(0.0) { Ok(top) } else { Err(top) }
    });
    assert_eq!(top["limits"][0]["name"], "shop.calls.hour");
    // A sample may fall into a check, so the figures are compared once no more checks come.
    eventually(|| {
        let top = daemon.admin_command(&["top", "--json"]).json().remove(0);
        let all = top["rates"]["allowed"].as_f64().unwrap();
        let day = top["limits"]
            .as_array()
            .unwrap()
            .iter()
            .find(|limit| limit["name"] == "shop.calls.day");
        let day = day.unwrap()["load"]["rates"]["allowed"].as_f64().unwrap();
        assert!(day <= all * 1.5 + 2.0, "{top}");
        if (day - all).abs() < 0.01 { Ok(()) } else { Err(top) }
    });
}

#[test]
fn an_invalid_tier_is_not_called_missing() {
    let (_directory, daemon) = start("console-invalid");
    daemon.client_command(&["check", "shop", "/", "account=a", "tier=gold"]);
    daemon.client_command(&["check", "alpha", "/"]);
    let top = daemon.admin_command(&["top"]).assert_success().stdout;
    let invalid = "`tier` has an invalid value: the policy has the tiers free, pro (1 so far)";
    assert!(top.contains(invalid) && !top.contains("lack the attribute `tier`"), "{top}");
    let status = daemon.admin_command(&["status"]).assert_success().stdout;
    assert!(status.contains("1 in shop for an invalid `tier`"), "{status}");
    assert!(status.contains("1 in alpha for lack of `user`"), "{status}");
    assert!(daemon.wait_for_log(r#""missing":"tier""#).contains(r#""problem":"invalid""#));
    assert!(daemon.wait_for_log(r#""missing":"user""#).contains(r#""problem":"missing""#));
}

#[test]
fn only_an_admin_sees_the_keys_of_an_account_and_many_identities_are_read_only_on_request() {
    let (directory, daemon) = start("console-keys");
    let import = |rows: String| {
        let file = directory.write("keys.csv", &format!("api_key,account\n{rows}"));
        let token = directory.write("token", TOKEN);
        daemon
            .admin_command(&["identity", "import", &file, "--token-file", &token])
            .assert_success();
    };
    import("s3cret,a7\nk2,a7\nk3,a8\n".to_owned());
    let named = json!({ "attribute": "api_key", "value": "s3cret" });
    let found = post(&daemon, "/v1/identities/find", &named).json();
    let hash = found["identities"][0]["hash"].as_str().unwrap();
    let page = see(&daemon, "", "account=a7", &[hash, "2 keys.", "no tier recorded"]);
    assert!(!page.contains("s3cret"));
    let anonymous = |query: Value| http::post(daemon.admin, "/v1/console", &query.to_string());
    let page = anonymous(json!({ "page": "subject", "who": "account=a7" })).body;
    assert!(page.contains("keys and changing its tier require") && !page.contains(hash), "{page}");
    let keys = json!({ "page": "keys", "api": "shop", "who": "a7" });
    assert_eq!(anonymous(keys.clone()).status / 100, 4);

    import((0..20_000).map(|key| format!("key{key},a{}\n", key % 200)).collect());
    see(&daemon, "", "account=a7", &["scans 20,003 identities", "Show keys"]);
    let list = post(&daemon, "/v1/console", &keys).body;
    assert!(list.contains("102 keys.") && list.matches("<li>").count() == 50, "{list}");
}
