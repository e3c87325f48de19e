//! Tests `tollkeeper replay`, which evaluates a policy against access logs.
//!
//! The tests with real gateways are in `gateways/replayed.rs`.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};
use tollkeeper_testkit::{Directory, Output, command, run};

use crate::frontends::http_and_redis::serve_policy;

/// 2026-12-27T08:00:00Z.
const EIGHT: u64 = 1_798_358_400;

fn replay(directory: &Directory, words: &str) -> Output {
    run(command(["replay"]).args(words.split(' ')).current_dir(&directory.0))
}

/// A directory with the policy `p`, which has these lines of an API, and the log `log`.
fn directory_with(name: &str, api: &str, log: &str) -> Directory {
    let directory = Directory::new(&format!("replay-{name}"));
    directory.write("p", &format!("schema = 1\n[api.shop]\n{api}"));
    directory.write("log", log);
    directory
}

fn report(directory: &Directory, more: &str) -> Value {
    replay(directory, format!("--policy p log --json {more}").trim_end())
        .assert_success()
        .json()
        .remove(0)
}

/// Lines of nginx, each from an address and at a second after eight.
fn nginx(requests: &[(&str, u64, &str)]) -> String {
    let line = |(ip, second, path): &(&str, u64, &str)| {
        format!(
            "{ip} - - [27/Dec/2026:08:00:{second:02} +0000] \"GET {path} HTTP/1.1\" 200 5 \"-\" \"curl\"\n"
        )
    };
    requests.iter().map(line).collect()
}

#[test]
fn it_says_who_is_denied_by_what_and_what_no_limit_covers() {
    let api = "deny = [{ when = '/admin', code = 'staff' }]\n[api.shop.limit]\n\
               day = { on = '/a', per = ['ip/24/64'], fixed = '2/day' }\nsoon = { on = '/a', fixed = '1/day', mode = 'shadow' }";
    let log = nginx(&[
        ("10.0.0.1", 9, "/a"),
        ("10.0.0.2", 3, "/a"),
        ("10.0.0.3", 1, "/a"),
        ("::1", 2, "/users/7?x"),
        ("::1", 4, "/admin"),
    ]);
    let directory = directory_with("who", api, &(log + "noise \x1b[2J\n"));
    let output = replay(&directory, "--policy p log --json --decisions d").assert_success();
    assert!(
        output.stdout.starts_with(r#"{"requests":5,"allowed":3,"denied":2,"denied_range":null"#),
        "{}",
        output.stdout
    );
    let found = output.json().remove(0);
    let first = &found["denied_customers"][0];
    assert_eq!(
        [
            &first["customer"],
            &first["limits"],
            &first["denied"],
            &first["would_deny"],
            &first["last"]
        ],
        [
            &json!("ip=10.0.0.0/24"),
            &json!(["day.day", "soon.day"]),
            &json!(1),
            &json!(2),
            &json!("2026-12-27T08:00:09Z")
        ]
    );
    assert_eq!(found["denied_customers"][1]["limits"], json!(["rule staff"]));
    assert_eq!(
        found["uncovered_endpoints"],
        json!([{ "endpoint": "GET /users/:id", "requests": 1 }])
    );
    let decisions = std::fs::read_to_string(directory.0.join("d")).unwrap();
    assert!(decisions.ends_with("log,1,2026-12-27T08:00:09Z,deny,day.day\n"), "{decisions}");
    let text = replay(&directory, "--policy p log").assert_success().stdout;
    assert!(
        text.contains("log:6: unrecognized log format: noise") && !text.contains('\x1b'),
        "{text}"
    );
    assert_eq!(
        ["40%", "39.9%", "0.5"].map(|most| replay(
            &directory,
            &format!("--policy p log --max-unread 20% --max-denied {most}")
        )
        .code),
        [0, 1, 2]
    );
}

#[test]
fn against_shows_only_what_changes() {
    let policy = |units| {
        format!(
            "[api.shop.limit]\na = {{ on = '/a', per = ['ip'], fixed = '{units}/day' }}\nb = {{ on = '/b', per = ['ip'], fixed = '1/day' }}"
        )
    };
    let log = nginx(&[("10.0.0.1", 1, "/a"), ("10.0.0.2", 1, "/b")].repeat(3));
    let directory = directory_with("against", &policy(1), &log);
    directory.write("old", &format!("schema = 1\n{}", policy(3)));
    let found = report(&directory, "--against old --max-denied 34%");
    assert_eq!(
        found["against"],
        json!({ "allowed": 4, "denied": 2, "newly_denied": 2, "newly_allowed": 0 })
    );
    let [limits, customers] =
        ["limits", "denied_customers"].map(|rows| found[rows].as_array().unwrap());
    assert_eq!(
        (limits.len(), customers.len(), &customers[0]["customer"]),
        (1, 1, &json!("ip=10.0.0.1"))
    );
    let text = replay(&directory, "--policy old --against p log").assert_success().stdout;
    assert!(text.contains("2 → 0") && !text.contains("10.0.0.2"), "{text}");
}

#[test]
fn statuses_feed_reports_and_durations_hold_permits() {
    let api = "[api.shop.limit]\nfails = { on = '/login', per = ['user'], fixed = '1/day', charge = { status = '401' } }\n\
               slots = { on = '/slow', concurrent = 1, lease = '1min' }\n\
               tokens = { on = '/ai', meter = 'tokens', fixed = '10/day' }";
    let log = "end,duration,path,status,user,in,out\n\
               102.0,2,/login,401,a\n101.5,0.5,/login,200,a\n103.0,0,/login,200,a\n\
               209.0,9,/slow\n205.0,0,/slow\n209.5,0,/slow\n\
               300.0,0,/ai,200,,4,5\n301.0,0,/ai,200,,1,1\n302.0,0,/ai,200,,1\n";
    let directory = directory_with("ends", api, log);
    report(&directory, "--field tokens=in+out --decisions d");
    let decisions = std::fs::read_to_string(directory.0.join("d")).unwrap();
    let denied = decisions
        .lines()
        .filter(|line| line.contains("deny"))
        .map(|line| line.split(',').nth(1).unwrap());
    assert_eq!(denied.collect::<Vec<_>>(), ["4", "6", "9"]);
}

#[test]
fn it_says_what_the_log_cannot() {
    let api = "[api.shop.limit]\nteam = { per = ['team'], bucket = '1/day' }\nslots = { concurrent = 1, lease = '1s' }\n\
               ip = { per = ['ip'], bucket = '4/s burst 1' }";
    let directory =
        directory_with("gaps", api, &nginx(&[("::1", 0, "/"), ("::1", 0, "/"), ("::1", 1, "/")]));
    let found = report(&directory, "");
    assert_eq!([&found["denied"], &found["denied_range"]], [&json!(1), &json!([0, 2])]);
    let gaps = found["gaps"]
        .as_array()
        .unwrap()
        .iter()
        .map(|gap| format!("{} {}", gap["lacks"], gap["limits"]));
    assert_eq!(gaps.collect::<Vec<_>>(), [r#""team" ["team"]"#, r#""duration" ["slots"]"#]);
    assert!(
        found["advice"][0]
            .as_str()
            .unwrap()
            .ends_with(r#"end=$msec duration=$request_time team="$http_x_team"';"#)
    );
    assert_eq!(replay(&directory, "--policy p log --max-denied 100%").code, 1);

    directory.write("q", "schema = 1\n[api.shop.limit]\na = { on = { kind = 'x' }, level = 1 }\nb = { level = 1, charge = { status = '401' } }");
    directory.write("times", "time,path\n1,/");
    let text = replay(&directory, "--policy q times").assert_success().stdout;
    assert!(text.contains("read as seconds since 1970"), "{text}");
    for (missing, limit) in [("kind", "a"), ("status", "b")] {
        assert!(
            text.contains(&format!(
                "`{missing}`, so the replay cannot evaluate the limit `{limit}`."
            )),
            "{text}"
        );
    }

    directory.write("empty", "");
    for (words, expected_error) in [
        ("--policy p empty", "no readable requests"),
        ("--policy p log ./log", "specified twice"),
        ("--policy p log nothing", "cannot read nothing"),
        ("--policy p log --html log", "not overwritten"),
        ("--policy p log --field teem=x", "`teem`"),
        ("--policy p log --api shoe", "the APIs shop"),
        ("--suggest --per team log", "$http_x_team"),
    ] {
        let output = replay(&directory, words);
        assert!(
            output.code == 2 && output.stderr.contains(expected_error),
            "{words}: {}",
            output.stderr
        );
    }
}

#[test]
fn identities_and_overrides_come_from_files_or_a_backup() {
    let api = "tiers = ['free', 'pro']\ntier_default = 'free'\nsubject.account = ['api_key']\n\
               limit.plan = { per = ['account'], fixed.tier = { free = '1/day', pro = '3/day' } }";
    let log =
        "time,api_key\n".to_owned() + &format!("{EIGHT},k1\n{EIGHT},k2\n{EIGHT},k3\n").repeat(5);
    let directory = directory_with("records", api, &log);
    let keys = directory.write("keys", "api_key,account,tier\nk1,a,pro\nk2,a,\nk3,b,\n");
    let path = |name| directory.0.join(name).display().to_string();
    let daemon = serve_policy(&path("p"), &["--data", &path("data")]);
    for words in [
        &["identity", "import", &keys][..],
        &["override", "set", "shop.plan", "account=b", "4/day"],
        &["identity", "export", &path("hashes")],
        &["override", "export", &path("overrides")],
        &["backup", &path("backup")],
    ] {
        daemon.admin_command(words).assert_success();
    }
    for (words, allowed) in [
        ("--identities keys", 4),
        ("--identities keys --overrides overrides", 7),
        ("--backup backup", 7),
        ("--backup backup --identities hashes", 7),
    ] {
        let found = report(&directory, words);
        assert_eq!([&found["allowed"], &found["gaps"]], [&json!(allowed), &json!([])], "{words}");
    }
    let found = report(&directory, "--identities hashes");
    assert!(
        found["gaps"][1]["lacks"] == "account"
            && found["notes"][0].as_str().unwrap().contains("3 hashed keys"),
        "{found}"
    );
    let rows = report(&directory, "--backup backup --suggest")["suggestions"].take();
    assert_eq!(
        [&rows[0]["tier"], &rows[0]["nobody"]["quota"], &rows[1]],
        [&json!("pro"), &json!("10/day"), &Value::Null]
    );
}

#[test]
fn the_page_stands_alone_and_text_stays_text() {
    let secret = "sk-0123456789abcdefghij";
    let log =
        format!("time,team,api_key\n{}", format!("{EIGHT},<script>\u{202e},{secret}\n").repeat(3));
    let directory =
        directory_with("page", "limit.a = { per = ['team', 'api_key'], fixed = '1/day' }", &log);
    let text = replay(&directory, "--policy p log --html page").assert_success().stdout;
    let page = std::fs::read_to_string(directory.0.join("page")).unwrap();
    assert!(
        page.contains("team=&lt;script&gt;")
            && page.contains("sk-012…ghij")
            && page.contains("class=\"good limit\"")
    );
    for unwanted in ["<script", "\u{202e}", secret, "href=", "src=", "url("] {
        assert!(
            !page.contains(unwanted) && (unwanted == "<script" || !text.contains(unwanted)),
            "{unwanted}"
        );
    }
}

#[test]
fn a_first_policy_loads_and_denies_nobody() {
    let bursts: Vec<_> =
        (0..600).map(|number| ("10.0.0.1", number / 30, "/")).chain([("::1", 0, "/")]).collect();
    let directory = directory_with("first", "", &nginx(&bursts));
    let policy = replay(&directory, "--suggest --per ip log").assert_success().stdout;
    assert!(policy.contains("\"5/s burst 505\""), "{policy}");
    directory.write("p", &policy);
    assert_eq!(report(&directory, "")["denied"], 0);
}

const PER_IP: &str = "limit.a = { per = ['ip'], fixed = '1/day' }";

#[test]
fn gates_and_suggestions_fail_on_more_than_one_percent_of_unusable_lines() {
    let api = "limit.a = { per = ['team'], fixed = '999/day', missing = 'skip' }\n\
               limit.b = { on = '/ai', per = ['ip'], meter = 'tokens', fixed = '999/day' }";
    let line = |ip, path, more: &str| nginx(&[(ip, 0, path)]).replace('\n', &format!(" {more}\n"));
    let good = line("::1", "/ai", "team=a tokens=1").repeat(99);
    let directory = directory_with("gate", api, "");

    for (bad, cause) in [
        ("noise\n".to_owned(), Some("2 lines cannot be read")),
        (line("::1", "/", ""), Some("`team` is missing in 2 lines")),
        (line("::1", "/ai", "team=a"), Some("`tokens` is missing in 2 lines")),
        (line("web-1", "/ai", "team=a tokens=1"), Some("`ip` is missing in 2 lines")),
        (line("::1", "/", "team=-"), None),
        (line("9f86d081884c7d65", "/ai", "team=a tokens=1"), None),
        ("2026/12/27 08:00:00 [warn] 7#7: slow\n".to_owned(), None),
    ] {
        directory.write("one", &(bad.clone() + &good));
        directory.write("two", &(bad.repeat(2) + &good));
        replay(&directory, "--policy p two").assert_success();
        for gate in ["--max-denied 5%", "--suggest"] {
            replay(&directory, &format!("--policy p one {gate}")).assert_success();
            replay(&directory, &format!("--policy p two {gate} --max-unread 2%")).assert_success();
            let output = replay(&directory, &format!("--policy p two {gate}"));
            assert_eq!(output.code, i32::from(cause.is_some()), "{bad}{output:?}");
            assert!(output.stderr.contains(cause.unwrap_or_default()), "{output:?}");
        }
    }

    directory.write("log", &line("web-1", "/", "").repeat(3));
    let output = replay(&directory, "--suggest --per ip log");
    assert_eq!((output.code, &*output.stdout), (1, ""));
    assert!(
        output.stderr.contains("not an IP address") && output.stderr.contains("only one customer")
    );
}

#[test]
fn trusted_proxies_name_the_client_and_others_are_doubted() {
    let requests = [
        ("10.0.0.1", "9.9.9.9, 192.0.2.1, 10.0.0.2"),
        ("10.0.0.1", "192.0.2.2:5000"),
        ("10.0.0.1", "10.0.0.3, 10.0.0.2"),
        ("10.0.0.1", "-"),
        ("192.0.2.3", "9.9.9.9"),
    ];
    let lines = requests
        .map(|(peer, header)| nginx(&[(peer, 0, "/")]).replace('\n', &format!(" \"{header}\"\n")));
    let directory = directory_with("trusted", PER_IP, &lines.concat().repeat(2));

    let notes = report(&directory, "")["notes"].to_string();
    assert!(notes.contains("X-Forwarded-For") && notes.contains("--trusted 10.0.0.1"), "{notes}");

    let found = report(&directory, "--trusted 10.0.0.0/8");
    let rows = found["denied_customers"].as_array().unwrap();
    let clients: Vec<_> = rows.iter().map(|row| &row["key"]["ip"]).collect();
    assert_eq!(clients, ["10.0.0.1", "10.0.0.3", "192.0.2.1", "192.0.2.2", "192.0.2.3"]);
    assert_eq!(found["notes"], json!([]));
}

#[test]
fn a_directory_gives_the_report_of_its_files_and_says_how_they_were_read() {
    let [new, old] = [7, 3].map(|second| nginx(&[("::1", second, "/"), ("::2", second, "/")]));
    let directory = directory_with("directory", PER_IP, &(old.clone() + &new));
    std::fs::create_dir_all(directory.0.join("logs/old")).unwrap();
    directory.write("logs/access.log", &new);
    directory.write("logs/old/access.log.1", &old);
    directory.write("logs/.hidden", "noise");
    std::os::unix::fs::symlink("access.log", directory.0.join("logs/current")).unwrap();

    let output = replay(&directory, "--policy p logs --json").assert_success();
    assert_eq!(output.json()[0], report(&directory, ""));
    assert_eq!(
        output.stderr,
        "tollkeeper: logs/access.log and 1 more file: the combined format (time=time_local, \
         ip=remote_addr, method=request, path=request)\n"
    );
    assert_eq!(
        replay(&directory, "--show-fields logs").assert_success().stdout.lines().next().unwrap(),
        "logs/access.log:1: start=2026-12-27T08:00:07Z duration_ms=- method=GET path=/ status=200 ip=::1"
    );

    directory.write("logs/copy", &new);
    let text = replay(&directory, "--policy p logs").assert_success().stdout;
    assert!(text.contains("logs/copy has the same requests as logs/access.log"), "{text}");
}

/// Limits with `N` in place of their quota.
const KINDS: [&str; 11] = [
    "bucket = '3/s burst N'",
    "bucket = '7/min burst N', meter = 'tokens'",
    "bucket = '2/s burst N', delay = '1500ms'",
    "sliding = 'N/3s', meter = 'tokens'",
    "fixed = 'N/2s'",
    "fixed = 'N/2s', align = 'first', charge = 'always'",
    "calendar = 'N/day', anchor = '08:01'",
    "concurrent = N, lease = '2s'",
    "level = N, meter = 'tokens'",
    "fixed = 'N/5s', charge = { status = '401' }",
    "fixed = 'N/5s', meter = 'tokens', charge = 'debt'",
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    /// Each kind has a path of its own, so that one replay judges them all.
    #[test]
#[ignore = "slow; .ci/run runs it"]
    fn each_suggestion_denies_nobody_and_one_less_denies_somebody(
        requests in prop::collection::vec((50_000..70_000_u64, 0..3000_u64, 0..3_u8, 0..9_u8, prop::sample::select(&[200, 401][..])), 30..90),
    ) {
        let mut log = "start,duration_ms,user,tokens,status,path\n".to_owned();
        for (kind, (start, millis, user, tokens, status)) in (0..KINDS.len()).flat_map(|kind| requests.iter().map(move |request| (kind, request))) {
            log += &format!("{},{millis},u{user},{tokens},{status},/k{kind:02}\n", EIGHT * 1000 + start);
        }
        let policy = |units: &dyn Fn(usize) -> u64| {
            let limit = |(kind, text): (usize, &&str)| format!("limit.k{kind:02} = {{ on = '/k{kind:02}', per = ['user'], {} }}\n", text.replace('N', &units(kind).to_string()));
            "schema = 1\n[api.shop]\n".to_owned() + &KINDS.iter().enumerate().map(limit).collect::<String>()
        };
        let directory = directory_with("suggest", "", &log);
        let replayed = |units: &dyn Fn(usize) -> u64| {
            directory.write("p", &policy(units));
            report(&directory, "--suggest")
        };
        let rows = replayed(&|_| 2)["suggestions"].take();
        let least = |kind: usize| rows[kind]["nobody"]["units"].as_u64().unwrap();
        prop_assert_eq!(&replayed(&least)["denied"], 0);
        let limits = replayed(&|kind| (least(kind) - 1).max(1))["limits"].take();
        let spared: BTreeMap<_, _> = (0..KINDS.len()).filter(|kind| least(*kind) > 1 && limits[kind]["denied"] == 0).map(|kind| (KINDS[kind], least(kind))).collect();
        prop_assert_eq!(spared, BTreeMap::new());
    }
}

#[test]
fn suggestions_touch_at_most_their_share_of_the_customers() {
    // The last thirty of 2,000 customers have 2 to 31 requests.
    let lines = |user: usize| format!("{EIGHT},u{user}\n").repeat(user.saturating_sub(1968).max(1));
    let log = "time,user\n".to_owned() + &(0..2000).map(lines).collect::<String>();
    let found = report(
        &directory_with("shares", "limit.a = { per = ['user'], fixed = '5/day' }", &log),
        "--suggest",
    );
    let choices =
        ["nobody", "one_in_1000", "one_in_100"].map(|name| &found["suggestions"][0][name]);
    assert_eq!(
        choices.map(|choice| format!("{} {}", choice["units"], choice["customers"])),
        ["31 0", "29 2", "11 20"]
    );
}

#[test]
fn a_heroku_log_counts_each_request_once_from_the_source_with_the_attributes() {
    let log = |app_address: &str, app_lines: usize| {
        let request = |second| {
            let time = format!("2026-12-27T08:00:{second}.000000+00:00");
            let app = format!(
                "{time} app[web.1]: {app_address} - alice [27/Dec/2026:08:00:{second} +0000] \
                 \"GET /a HTTP/1.1\" 200 5 \"-\" \"curl\"\n"
            );
            let router = format!(
                "{time} heroku[router]: at=info method=GET path=\"/a\" host=a.example \
                 fwd=\"1.2.3.4\" dyno=web.1 connect=1ms service=9ms status=200 bytes=5\n"
            );
            app.repeat(app_lines) + &router
        };
        (10..30).map(request).collect::<String>()
    };

    for (per, log, denied, hint) in [
        ("user", log("1.2.3.4", 1), 5, "heroku logs --source heroku"),
        ("ip", log("1.2.3.4", 1), 5, "heroku logs --source app"),
        ("user", log("10.1.1.1", 1), 0, "heroku logs --source app"),
        ("user", log("1.2.3.4", 2), 0, "heroku logs --source app"),
    ] {
        let api = format!("limit.u = {{ per = ['{per}'], fixed = '15/min' }}");
        let directory = directory_with("heroku", &api, &log);
        let found = report(&directory, "");
        assert_eq!([&found["requests"], &found["denied"]], [20, denied], "{per}: {log}");
        let text = replay(&directory, "--policy p log").assert_success().stdout;
        assert!(text.split_whitespace().collect::<Vec<_>>().join(" ").contains(hint), "{text}");
    }
}

/// Regression: after an invalid request, the previous request's report limits were still in the
/// buffers, so the invalid request counted as incomplete for lack of their amounts.
#[test]
fn an_invalid_request_does_not_inherit_the_limits_of_the_previous_report() {
    let api = "limit.a = { on = '/ai', meter = 'tokens', charge = 'reported', fixed = '9/day' }\n\
               limit.b = { on = '/big', meter = 'size', cost = 9, fixed = '99/day' }";
    let line = |second, path, more: &str| {
        nginx(&[("::1", second, path)]).replace('\n', &format!(" {more}\n"))
    };
    let log = line(0, "/ai", "tokens=1 size=1") + &line(1, "/big", "size=9007199254740991");

    let found = report(&directory_with("stale", api, &log), "");
    assert_eq!([&found["denied"], &found["incomplete"]], [&json!(1), &json!({})], "{found}");
}
