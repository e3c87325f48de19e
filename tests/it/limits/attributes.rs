//! Tests that attributes declared in a policy select the same key and quota in all frontends and
//! commands.

use tollkeeper_testkit::{Daemon, Directory, http};

const POLICY: &str = r#"schema = 1
[api.shop]
subject.account = ["email"]
class.login = ["/login"]
attribute.email = { query = "email", ignore_case = true }
attribute.account = { ignore_case = true }
attribute.site = { host = true }
limit.login = { on = "login", per = ["email"], bucket = "5/day" }
limit.plan = { on = "/plan", per = ["account"], bucket = "1/day" }
attribute.sid = { cookie = "sid" }
limit.cart = { on = "/cart", per = ["sid"], bucket = "1/day" }
deny = [{ when = { email = "bad@x" }, code = "banned" }]
limit.site = { on = "/site", per = ["site"], bucket = "1/day", missing = "skip" }
"#;

#[test]
fn frontends_and_commands_agree_on_the_key() {
    let directory = Directory::new("attributes");
    let policy = directory.write("policy.toml", POLICY);
    let headers = ["--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*,@host=X-Site"];
    let daemon =
        Daemon::start_with(&[["--policy", &policy, "--http", "127.0.0.1:0"], headers].concat());
    let port = daemon.address_for("http");
    let authorize = |uri: &str, header: &str| {
        let headers = ["x-forwarded-method: GET", &format!("x-forwarded-uri: {uri}"), header];
        http::send_request(port, "GET", "/v1/authorize/shop", &headers, "").unwrap()
    };
    let left = |path: &str, attributes: &str| {
        let body =
            format!(r#"{{"api":"shop","method":"GET","path":"{path}","attributes":{attributes}}}"#);
        http::post(port, "/v1/check", &body).json()["limits"][0]["remaining"].clone()
    };
    let admin = |words: &[&str]| daemon.admin_command(words).assert_success().stdout;

    daemon.client_command(&["check", "shop", "login", "email= ÉVA@x "]).assert_success();
    daemon.client_command(&["check", "shop", "GET /login?email=%C3%89va@X"]).assert_success();
    assert_eq!(authorize("/login?email=+%C3%A9va@x", "x-toll-email: other").status, 200);
    assert_eq!(left("/login?email=other", r#"{"email":"Éva@x"}"#), 1);
    assert_eq!(authorize("/login?email=a", "x-original-uri: /login?email=b").status, 400);
    assert_eq!(authorize("/login?email=a", "x-original-url: http://h/login?email=a").status, 200);
    let twice = authorize("/login?email=a&email=b", "a: b");
    assert_eq!(twice.status, 400);
    assert!(twice.body.contains("(the query parameter `email`) has several values"), "{twice:?}");

    assert!(admin(&["explain", "shop", "GET /login?email=%C3%89VA@X"]).contains("éva@x"));
    assert!(admin(&["usage", "shop", "email=ÉVA@X"]).contains("éva@x"));
    daemon.client_command(&["reset", "shop", "login", "email=ÉVA@X"]).assert_success();
    assert_eq!(left("/login", r#"{"email":"éva@x"}"#), 4);
    admin(&["override", "set", "shop.login", "email=Bob", "50/day", "--reason", "test"]);
    assert_eq!(left("/login?email=BOB", "{}"), 49);
    admin(&["override", "remove", "shop.login", "email=bOB"]);
    assert!(admin(&["usage", "shop", "email=Bad@X"]).contains("denied by rule"));
    admin(&["override", "set", "shop.cart", "sid=SECRET", "block", "--reason", "test"]);
    assert!(!daemon.wait_for_log("shop.cart for sid").contains("SECRET"));

    admin(&["identity", "put", "email=Ann", "account=Acme"]);
    assert_eq!(left("/plan", r#"{"account":"ACME"}"#), 0);
    assert_eq!(authorize("/plan?email=aNN", "a: b").status, 429);
    assert_eq!(authorize("/plan?email=ann&email=bob", "a: b").status, 400);

    assert_eq!(left("/site", r#"{"@host":"A.example:80"}"#), 0);
    assert_eq!(authorize("/site", "x-site: a.example.").status, 429);
    assert_eq!(authorize("/site", "x-site: b.example, a.example").status, 400);
}

#[test]
fn a_header_of_a_new_policy_gives_the_quota_unless_a_record_or_an_override_does() {
    const SEATS: &str = r#"schema = 1
[api.shop]
subject.account = ["key"]
attribute.key = { header = "X-Api-Key" }
attribute.seats = { header = "X-Seats", verified_by_gateway = true, account = true }
headers.preset = "x-ratelimit"
limit.plan = { per = ["account"], sliding = "100/day", scale = { by = "seats", default = 2, max = 50 } }
"#;
    let directory = Directory::new("attributes-headers");
    let first = directory.write("first.toml", POLICY);
    let flags = ["--policy", &first, "--http=127.0.0.1:0", "--http-trusted=127.0.0.1"];
    let daemon = Daemon::start_with(&flags);
    let admin = |line: &str| daemon.admin_command(&Vec::from_iter(line.split(' ')));
    let quota = |more: &[&str]| {
        let headers = [&["x-forwarded-method: GET", "x-forwarded-uri: /", "x-api-key: k"], more];
        let port = daemon.address_for("http");
        let answer =
            http::send_request(port, "GET", "/v1/authorize", &headers.concat(), "").unwrap();
        match answer.status {
            200 => Ok(answer.header("x-ratelimit-limit").unwrap().parse::<u64>().unwrap()),
            status => Err(status),
        }
    };
    daemon
        .admin_command(&["policy", "apply", &directory.write("seats.toml", SEATS)])
        .assert_success();
    admin("identity put key=k account=acme").assert_success();

    assert_eq!(quota(&[]), Ok(200));
    assert_eq!(quota(&["X-SEATS: 7", "x-seats: 7"]), Ok(700));
    assert_eq!(quota(&["x-seats: 51"]), Ok(5000));
    assert_eq!(quota(&["x-seats: 0"]), Err(429));
    for unclear in [&["x-seats: 7", "x-seats: 8"][..], &["x_seats: 7"], &["x-seats: many"]] {
        assert_eq!(quota(unclear), Err(400), "{unclear:?}");
    }

    assert!(admin("identity put account=acme seats=many").stderr.contains("a whole number"));
    admin("identity put account=acme seats=3").assert_success();
    assert_eq!(quota(&["x-seats: 7"]), Ok(300));
    admin("override set shop.plan account=acme 42/day").assert_success();
    assert_eq!(quota(&["x-seats: 7"]), Ok(42));
}
