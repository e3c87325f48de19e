//! Tests that `/v1/rate-limit/API` and `USAGE` show customers all of their own usage and none of
//! anyone else's.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tollkeeper_protocol::client::{CheckArgs, Client};
use tollkeeper_testkit::{Daemon, Directory, command, relaxed_options, run};

use crate::frontends::http_and_redis::serve_policy;

const ATTRIBUTES: &str = "attribute.k = { query = 'api_key' }
attribute.visit = { cookie = 'sid' }
attribute.secret = { bearer = true }
attribute.site = { host = true }
attribute.language = { query = 'lang' }
attribute.theme = { cookie = 'theme' }
tiers = ['free']
tier_default = 'free'
class.items = ['GET /items/:id']
";

/// Parts of keys in which any two customers differ.
const OWN: [&str; 5] = ["account", "user_id", "k", "visit", "secret"];

/// Parts of keys that all customers of these tests have in common.
const SHARED: [&str; 15] = [
    "site", "language", "theme", "region", "team", "ip", "ip/64", "ip/24/56", "tier", "method",
    "path", "endpoint", "route", "class", ":id",
];

/// Nobody can say which counter of such a key is meant.
const NEED_A_REQUEST: [&str; 4] = ["method", "path", "endpoint", ":id"];

fn serve(directory: &Directory, policy: &str) -> Daemon {
    let flags = ["--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*"];
    serve_policy(&directory.write("policy.toml", policy), &flags)
}

/// The headers with which a proxy describes a request of a customer.
fn headers_of(customer: &str) -> Vec<String> {
    let mut headers = vec![
        "x-forwarded-method: GET".to_owned(),
        "x-forwarded-for: 203.0.113.7".to_owned(),
        "x-forwarded-host: shop.example".to_owned(),
        format!("x-forwarded-uri: /items/7?lang=en&api_key={customer}"),
        format!("cookie: theme=dark; sid={customer}"),
        format!("authorization: Bearer {customer}"),
    ];
    for name in
        ["account", "user-id", "merchant", "api-key", "member", "email", "client-id", "x-api-key"]
    {
        headers.push(format!("x-toll-{name}: {customer}"));
    }
    for name in ["region", "team", "org"] {
        headers.push(format!("x-toll-{name}: all"));
    }
    headers
}

fn get_usage(daemon: &Daemon, path: &str, customer: &str) -> String {
    let headers = headers_of(customer);
    let headers: Vec<&str> = headers.iter().map(String::as_str).collect();
    let response = daemon.request("GET", path, &headers, "");
    assert_eq!(response.status, 200, "{path}: {}", response.body);
    response.body
}

/// Each counter of an answer, as `NAME USED`.
fn rows(answer: &str) -> Vec<String> {
    let answer: Value = answer.parse().unwrap();
    let row = |limit: &Value| {
        let name = limit["name"].as_str().unwrap().split('.').next().unwrap();
        format!("{name} {}", limit["used"])
    };
    answer["limits"].as_array().expect("there are limits").iter().map(row).collect()
}

/// An API with a limit for each key. They are called `l0`, `l1` and so on.
fn api(name: &str, settings: &str, keys: &[Vec<&str>]) -> String {
    let mut text = format!("[api.{name}]\n{ATTRIBUTES}{settings}\n");
    for (number, key) in keys.iter().enumerate() {
        let limit = format!("{{ on = 'items', per = {key:?}, sliding = '100/day' }}");
        text.push_str(&format!("limit.l{number} = {limit}\n"));
    }
    text
}

/// The keys of one API. The first has a part that names the customer.
fn keys() -> impl Strategy<Value = Vec<Vec<&'static str>>> {
    let key = |own_min: usize| {
        let parts = (subsequence(&OWN[..], own_min..=1), subsequence(&SHARED[..], 0..=2));
        parts.prop_map(|parts| [parts.0, parts.1].concat()).prop_shuffle().prop_filter(
            "a key has an attribute or a set of routes once",
            |key| {
                key.iter().filter(|part| part.starts_with("ip")).count() < 2
                    && !(key.contains(&"route") && key.contains(&"class"))
            },
        )
    };
    let single = select(&SHARED[..]).prop_map(|part| vec![part]);
    let keys = (key(1), vec(prop_oneof![key(0), single], 1..6))
        .prop_map(|drawn| [vec![drawn.0], drawn.1].concat());
    // Where only credentials are counted beside it, a team may be the customer.
    keys.prop_filter("a team is a pool of customers", |keys| {
        let has = |part: &str| keys.iter().any(|key| key.contains(&part));
        !has("team") || has("account") || has("user_id")
    })
}

/// A customer was shown the counter of the host, and so how much all others had used.
#[test]
fn customers_see_all_their_own_counters_and_nothing_that_others_change() {
    let mut runner = TestRunner::deterministic();
    let apis = vec(keys(), 150).new_tree(&mut runner).unwrap().current();
    let mut policy = "schema = 1\n".to_owned();
    for (number, keys) in apis.iter().enumerate() {
        policy.push_str(&api(&format!("a{number}"), "", keys));
    }
    let directory = Directory::new("own-law");
    let daemon = serve(&directory, &policy);

    for (number, keys) in apis.iter().enumerate() {
        let current_rows =
            || rows(&get_usage(&daemon, &format!("/v1/rate-limit/a{number}"), "ada"));
        get_usage(&daemon, &format!("/v1/authorize/a{number}"), "ada");
        let before = current_rows();
        get_usage(&daemon, &format!("/v1/authorize/a{number}"), "bob");
        assert_eq!(current_rows(), before, "{keys:?}");

        let mut expected = BTreeSet::new();
        for (limit, key) in keys.iter().enumerate() {
            let has = |parts: &[&str]| key.iter().any(|part| parts.contains(part));
            if has(&OWN) && !has(&NEED_A_REQUEST) {
                expected.insert(format!("l{limit} 1"));
            }
        }
        assert_eq!(BTreeSet::from_iter(before), expected, "{keys:?}");
    }
}

#[test]
fn the_policy_says_who_the_customer_is() {
    let accounts = "subject.account = ['api_key']";
    let recorded =
        "subject.account = ['api_key']\nattribute.org = { account = true, default = 'x' }";
    // Settings, keys with commas between their parts, and the limits that are shown.
    let cases = [
        ("", "merchant", "l0"),
        ("", "merchant site merchant,site", "l0 l2"),
        ("", "merchant region merchant,region", "l0 l2"),
        ("", "merchant theme merchant,theme", "l2"),
        ("", "region", ""),
        ("", "language region language,region", ""),
        ("subject.account = ['region']", "region", "l0"),
        ("subject.account = ['merchant']", "merchant region", "l0"),
        ("", "site", ""),
        ("subject.account = ['site']", "site", "l0"),
        ("subject.account = ['api_key', 'site', 'ip']", "site ip api_key", "l2"),
        ("", "ip ip/64 ip/24/56 ip/48", "l0 l1"),
        ("", "team region ip", "l0"),
        ("", "org org,api_key", "l0 l1"),
        ("", "org api_key", "l1"),
        ("", "org team", ""),
        ("", "team team,user_id", "l1"),
        ("", "org org,member", "l1"),
        ("", "email ip x_api_key", "l0 l2"),
        ("", "client_id client_id,region region", "l0 l1"),
        (accounts, "region", ""),
        (accounts, "account api_key team", "l0 l1"),
        (recorded, "org account", "l1"),
    ];
    let mut policy = "schema = 1\n".to_owned();
    for (number, (settings, keys, _)) in cases.iter().enumerate() {
        let keys: Vec<Vec<&str>> = keys.split(' ').map(|key| key.split(',').collect()).collect();
        policy.push_str(&api(&format!("a{number}"), settings, &keys));
    }
    policy.push_str(
        "[api.chain.limit]\n\
         own = { per = ['user_id'], sliding = '1/day', otherwise = 'extra' }\n\
         extra = { per = ['user_id'], sliding = '1/day', otherwise = 'pool' }\n\
         pool = { per = ['team'], sliding = '9/day' }\n",
    );
    let directory = Directory::new("own-cases");
    let daemon = serve(&directory, &policy);
    for (number, (settings, keys, expected)) in cases.iter().enumerate() {
        let actual = rows(&get_usage(&daemon, &format!("/v1/rate-limit/a{number}"), "ada"));
        assert_eq!(actual.join(" ").replace(" 0", ""), *expected, "{settings} {keys}");
    }
    assert_eq!(rows(&get_usage(&daemon, "/v1/rate-limit/chain", "ada")), ["extra 0", "own 0"]);
}

#[test]
fn policy_check_says_when_it_guesses_the_customer() {
    let directory = Directory::new("own-guess");
    // Settings, a key, its parts that name the customer, and what is said of a guess.
    let cases = [
        ("", "warehouse", json!(["warehouse"]), Some("`warehouse`")),
        ("", "region,shop,till", json!(["shop", "till"]), Some("`shop` and `till`")),
        ("", "region", json!([]), None),
        ("", "warehouse,user", json!(["user"]), None),
        ("subject.account = ['shop']", "warehouse,shop", json!(["shop"]), None),
        ("subject.account = ['shop']", "warehouse", json!([]), None),
        ("", "token", json!(["token"]), None),
        ("subject.account = ['token']", "token", json!(["token"]), None),
        ("subject.account = ['shop']", "token", json!(["token"]), Some("`token`")),
        ("subject.account = ['shop']", "shop,token", json!(["shop", "token"]), None),
    ];
    for (settings, key, customer, guess) in cases {
        let policy = format!("schema = 1\n{}", api("a", settings, &[key.split(',').collect()]));
        let path = directory.write("policy.toml", &policy);

        let text = run(&mut command(["policy", "check", &path])).assert_success().stdout;
        let line = text.lines().find_map(|line| line.strip_prefix("  callers with the same "));
        assert_eq!(line.and_then(|line| line.split(" count as").next()), guess, "{text}");

        let json = run(&mut command(["policy", "check", &path, "--json"])).assert_success().json();
        assert_eq!(json[0]["apis"][0]["limits"][0]["customer"], customer, "{key}");
    }
}

/// The query was dropped with the path, so a customer with a key in it was shown nothing.
#[test]
fn a_key_is_found_in_the_query() {
    let policy = "schema = 1\n[api.shop]\nattribute.key = { query = 'api_key' }\n\
                  subject.account = ['key']\n[api.shop.limit]\n\
                  plan = { per = ['account'], sliding = '9/day' }\n\
                  rate = { per = ['key'], sliding = '9/day' }\n\
                  page = { per = ['key', 'path'], sliding = '9/day' }\n";
    let directory = Directory::new("own-query");
    let daemon = serve(&directory, policy);
    daemon.admin_command(&["identity", "put", "key=k 1", "account=acme"]).assert_success();
    daemon.client_command(&["check", "shop", "GET /?api_key=k+1"]).assert_success();
    let own = ["plan 1", "rate 1"];

    let send = |query: &str, headers: &[&str]| {
        daemon.request("GET", &format!("/v1/rate-limit/shop{query}"), headers, "")
    };
    let uri = "x-forwarded-uri: /?api_key=k%201";
    assert_eq!(rows(&send("", &[uri]).body), own);
    assert_eq!(rows(&send("", &["x-original-url: https://shop.example/?api_key=k+1"]).body), own);
    assert_eq!(rows(&send("?api_key=k+1", &[]).body), own);
    assert_eq!(rows(&send("?api_key=k+1", &[uri]).body), own);
    for query in ["", "?api_key=", "?api_key=k+1&api_key=other"] {
        assert!(rows(&send(query, &["x-toll-key: k 1"]).body).is_empty(), "{query}");
    }
    assert!(rows(&send("?api_key=other", &[uri]).body).is_empty());
    assert_eq!(send("", &[uri, "x-original-uri: /?api_key=other"]).status, 400);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = Client::connect(&daemon.address.to_string(), relaxed_options()).await.unwrap();
        let shop = client.prepare("shop", None).await.unwrap();
        for (name, value) in [("path", "/?api_key=k+1"), ("@query", "api_key=k+1"), ("key", "k 1")]
        {
            let answer = client.usage(&shop, &CheckArgs::new().value(name, value)).await.unwrap();
            assert_eq!(rows(&answer), own, "{name}");
        }
    });
}
