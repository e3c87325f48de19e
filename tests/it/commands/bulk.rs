//! Tests bulk import and export of identities and overrides.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, Output, command, http, run, until};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"schema = 1
[api.shop]
tiers = ["free", "pro"]
subject.account = ["api_key", "session"]
[api.shop.limit]
plan = { per = ["account"], fixed.tier = { free = "5/hour, 50/day", pro = "9/hour, 90/day" } }
"#;

const KEYS: &str = "api_key,account,tier\nk1,Müller,pro\nk2,Müller,\nk3,b,free\n";

/// A server with a data directory.
struct Shop {
    daemon: Daemon,
    directory: Directory,
}

impl Shop {
    fn start(name: &str) -> Self {
        let directory = Directory::new(&format!("bulk-{name}"));
        directory.write("shop.toml", POLICY);
        Self::serve(directory)
    }

    fn serve(directory: Directory) -> Self {
        let path = directory.0.display();
        let daemon =
            serve_policy(&format!("{path}/shop.toml"), &["--data", &format!("{path}/data")]);
        Self { daemon, directory }
    }

    fn import(&self, kind: &str, bytes: impl AsRef<[u8]>, flags: &[&str]) -> Output {
        import(&self.directory, self.daemon.admin, kind, bytes.as_ref(), flags)
    }

    /// The summary of an import that succeeds.
    #[track_caller]
    fn imported(&self, kind: &str, bytes: impl AsRef<[u8]>, flags: &[&str]) -> String {
        self.import(kind, bytes, flags).assert_success().stdout.trim_end().to_owned()
    }

    /// The errors of an import that fails and changes nothing.
    #[track_caller]
    fn refused(&self, kind: &str, bytes: impl AsRef<[u8]>, flags: &[&str]) -> String {
        let before = self.export(kind, "csv");
        let Output { code, stderr, .. } = self.import(kind, bytes, flags);
        assert!(code == 2 && stderr.ends_with("Nothing was changed.\n"), "{code} {stderr}");
        assert_eq!(self.export(kind, "csv"), before);
        stderr
    }

    fn export(&self, kind: &str, format: &str) -> String {
        self.daemon.admin_command(&[kind, "export", "--format", format]).assert_success().stdout
    }
}

fn import(at: &Directory, admin: SocketAddr, kind: &str, bytes: &[u8], flags: &[&str]) -> Output {
    fs::write(at.0.join("f"), bytes).unwrap();
    let mut import = command([kind, "import", "f", "--admin", &admin.to_string()]);
    run(import.args(flags).current_dir(&at.0))
}

fn summary([added, changed, removed, unchanged]: [usize; 4]) -> String {
    format!("{added} added · {changed} changed · {removed} removed · {unchanged} unchanged")
}

/// What a key may send in an hour.
fn hourly(admin: SocketAddr, key: &str) -> Value {
    let body =
        json!({ "api": "shop", "method": "GET", "path": "/", "attributes": { "api_key": key } });
    http::post(admin, "/v1/peek", &body.to_string()).json()["limits"][0]["limit"].clone()
}

fn many_keys(count: usize) -> String {
    let rows = (0..count).map(|at| format!("key-{at},a{},pro\n", at / 2));
    rows.fold("api_key,account,tier\n".to_owned(), |all, row| all + &row)
}

#[test]
fn an_import_decides_checks_and_survives_a_crash() {
    let shop = Shop::start("crash");
    let dry = shop.imported("identity", KEYS, &["--dry-run"]);
    assert_eq!(dry, format!("dry run, which changes nothing: {}", summary([3, 0, 0, 0])));
    assert_eq!(shop.imported("identity", KEYS, &[]), summary([3, 0, 0, 0]));
    let overrides = "limit,account,quota\nshop.plan,b,77/hour\n";
    assert_eq!(shop.imported("override", overrides, &[]), summary([1, 0, 0, 0]));

    let Shop { daemon, directory } = shop;
    drop(daemon);
    let shop = Shop::serve(directory);
    assert_eq!(["k1", "k2", "k3"].map(|key| hourly(shop.daemon.admin, key)), [9, 9, 77]);
    assert_eq!(shop.imported("identity", KEYS, &[]), summary([0, 0, 0, 3]));
    assert_eq!(
        shop.imported("identity", "account,tier\nMüller,free\n", &[]),
        summary([0, 1, 0, 0])
    );
    assert_eq!(hourly(shop.daemon.admin, "k2"), 5);
}

#[test]
fn a_file_means_the_same_however_it_was_saved() {
    let shop = Shop::start("saved");
    shop.imported("identity", KEYS, &[]);
    let tabs = format!("\u{feff}{}", KEYS.replace(',', "\t").replace('\n', "\r\n"));
    for file in [
        tabs.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        KEYS.replace('\n', "\r").into(),
        Vec::from(
            "sep=;\nTier; API Key ;ACCOUNT;;\n\npro; \"k1\";Müller ;;\n;;;;\n;k2;Müller\nfree;k3;b",
        ),
        Vec::from(
            "{\"api_key\":\"k1\",\"account\":\"Müller\",\"tier\":\"pro\"}\r\n\r\n\
             {\"attribute\":\"api_key\",\"value\":\"k2\",\"account\":\"Müller\",\"tier\":null}\n\
             {\"api\":\"shop\",\"api_key\":\"k3\",\"account\":\"b\"}",
        ),
    ] {
        assert_eq!(shop.imported("identity", file, &[]), summary([0, 0, 0, 3]));
    }
    let file = File::open(shop.directory.write("in", "api_key,account,Name\nk4,b,Bo\nk4,b,Bo\n"));
    let mut piped = command(["identity", "import", "-", "--ignore", "name", "--json", "--admin"]);
    let report =
        run(piped.arg(shop.daemon.admin.to_string()).stdin(file.unwrap())).assert_success().json();
    assert_eq!([&report[0]["added"], &report[0]["repeated"]], [1, 1]);
}

#[test]
fn another_encoding_than_utf8_needs_a_byte_order_mark_or_the_flag() {
    let shop = Shop::start("encodings");
    let file = |account: &[u8]| [b"api_key,account\nk1,a\nk2,", account, b"\n"].concat();
    let utf16 = |to_bytes: fn(u16) -> [u8; 2]| {
        "api_key,account\nk1,a\nk2,Zoë\n".encode_utf16().flat_map(to_bytes).collect()
    };
    for (encoding, bytes, line, account) in [
        ("windows-1252", file(b"M\xFCller"), 3, "Müller"),
        ("utf-16le", utf16(u16::to_le_bytes), 1, "Zoë"),
        ("shift_jis", file(b"\x93\x8C\x8B\x9E"), 3, "東京"),
        ("utf-16be", utf16(u16::to_be_bytes), 1, "Zoë"),
    ] {
        let error = shop.refused("identity", &bytes, &[]);
        assert!(error.contains(&format!("f: line {line} has")), "{error}");
        assert!(error.contains("--encoding"), "{error}");
        shop.imported("identity", &bytes, &["--encoding", encoding]);
        assert!(shop.export("identity", "csv").contains(account), "{encoding}");
    }

    let large = [many_keys(50_000).as_bytes(), b"last,M\xFCller,pro"].concat();
    assert!(shop.refused("identity", large, &[]).contains("line 50002 has invalid bytes"));
    let unknown = shop.import("identity", KEYS, &["--encoding", "ansi"]);
    assert!(unknown.code == 2 && unknown.stderr.contains("such as utf-8"), "{unknown:?}");
}

#[test]
fn every_command_that_imports_a_file_takes_its_encoding() {
    let shop = Shop::start("encoding-commands");
    let log = r#"{"time":"2030-01-01T00:00:00Z","method":"GET","path":"/","api_key":"k1"}"#;
    shop.directory.write("log", log);
    let keys = &b"api_key,account\nk1,M\xFCller\n"[..];
    let overrides = b"limit,account,quota\nshop.plan,M\xFCller,7/hour\n";
    let rules = b"domain: a\n# M\xFCller\ndescriptors:\n- key: k\n  \
                  rate_limit: {unit: day, requests_per_unit: 1}\n";
    for (line, bytes) in [
        ("identity import -", keys),
        ("override import f", overrides),
        ("credits import f", b"limit,id,amount\n\xA0\n"),
        ("replay --policy shop.toml log --identities f", keys),
        ("replay --policy shop.toml log --overrides f", overrides),
        ("policy import envoy -", rules),
    ] {
        let path = shop.directory.0.join("f");
        fs::write(&path, bytes).unwrap();
        let run_with = |flags: &[&str]| {
            let mut command = command(line.split(' '));
            command.env("TOLLKEEPER_ADMIN", shop.daemon.admin.to_string()).args(flags);
            run(command.current_dir(&shop.directory.0).stdin(File::open(&path).unwrap()))
        };
        let refused = run_with(&[]);
        assert!(refused.code == 2 && refused.stderr.contains("line 2 has"), "{line}: {refused:?}");
        run_with(&["--encoding", "windows-1252"]).assert_success();
    }
}

/// An ignored filter would make the first identity look like the one that the caller wants.
#[test]
fn the_list_of_identities_refuses_an_unknown_filter() {
    let shop = Shop::start("unknown-filter");
    shop.imported("identity", KEYS, &[]);
    let list = |query: &str| http::get(shop.daemon.admin, &format!("/v1/identities?{query}"));
    assert_eq!(list("api=shop&attribute=api_key&limit=1&after=&").json()["all"], 3);
    let (code, message) = list("attribute=api_key&value=k1").error();
    assert_eq!(code, "BAD_REQUEST");
    assert_eq!(
        message,
        "unknown query parameter `value`: choose one of api, attribute, limit, after"
    );
}

#[test]
fn all_errors_have_their_line_and_no_secret() {
    const SECRET: &str = "sk_live_4eC39HqLyjWDarjt";
    let shop = Shop::start("errors");
    let keys = format!(
        "api_key,account,tier\n{SECRET},a,pro\n{SECRET},b,\nk2,a,free\nk3,c,gold\n1.23E+15,d,\n\
         k4,,\n,e,pro\nk5,f,{SECRET}\nk6,g,pro,{SECRET}\nk7,h"
    );
    let overrides = format!(
        "limit,key,quota,until\nshop.plan,account=a,1/hour,\nshop.plan,account=a,2/hour,\n\
         shop.plna,*,off,\nshop.plan,account=b,many,\nshop.plan,,block,\nshop.plan,{SECRET}==,block,\n\
         shop.plan,account=c,block,1/2/2031\n"
    );
    let json =
        format!("{{\"api_key\":1e30,\"account\":\"a\"}}\n\"{SECRET}\"\n{{\"{SECRET}\":\"a\"}}");
    let of_keys = [
        (3, "line 2 has the same identity"),
        (4, "line 2 gives this account a different tier"),
        (5, "no tier `gold`"),
        (6, "corrupted `api_key`"),
        (7, "`account` is missing"),
        (8, "`api_key` is empty"),
        (9, "no tier `…`"),
        (10, "column 4 has a value"),
        (11, "truncated"),
    ];
    let of_overrides = [
        (3, "line 2 has the same override"),
        (4, "did you mean `plan`"),
        (5, "many"),
        (6, "the key is missing"),
        (7, "`key` must be"),
        (8, "`until`: the order of day and month is ambiguous"),
    ];
    for (kind, file, expected) in [
        ("identity", keys, &of_keys[..]),
        ("override", overrides, &of_overrides),
        ("identity", json, &[(1, "64-bit integer"), (2, "not one JSON"), (3, "must name its")]),
        (
            "identity",
            "api_key,account\n\"k\n1\",a\nk2,a\x01\n".into(),
            &[(2, "control character"), (4, "control character")],
        ),
        ("identity", format!("{SECRET},a,pro\n"), &[(1, "must name its columns")]),
        ("identity", "api_key,acount,tier,Tier\n".into(), &[(1, "`account`?"), (1, "twice")]),
    ] {
        let errors = shop.refused(kind, file, &[]);
        assert_eq!(errors.lines().count(), expected.len() + 2, "{errors}");
        for (found, (line, words)) in errors.lines().zip(expected) {
            assert!(found.starts_with(&format!("f:{line}: ")) && found.contains(words), "{found}");
        }
        assert!(!errors.contains(SECRET), "{errors}");
    }
    let rows = json!({ "rows": [{ "account": "a", "tier": "pro" }, { "account": "b" }] });
    assert_eq!(
        http::post(shop.daemon.admin, "/v1/identities/batch", &rows.to_string()).status,
        400
    );
    assert_eq!(shop.export("identity", "jsonl"), "");
}

#[test]
fn an_export_brings_back_exactly_what_was_there_but_only_to_its_own_server() {
    let (shop, other) = (Shop::start("export"), Shop::start("export-other"));
    let names = ["=1+1", "007", "1.23E+15", " a\n\"b\", c ", "'d", "é;@e", "\u{fffd}"];
    let lines = |row: &dyn Fn(&str) -> Value| {
        names.map(|name| format!("{}\n", row(name))).concat().replace('\u{fffd}', "\\ufffd")
    };
    let keys = lines(&|name| json!({ "session": name, "account": name, "tier": "pro" }))
        + r#"{"account":"keyless","tier":"free"}"#;
    let overrides = lines(
        &|name| json!({ "limit": "shop.plan", "key": { "account": name }, "quota": "1/hour, 2/day", "reason": name }),
    );
    shop.imported("identity", keys, &[]);
    shop.imported("override", overrides, &["--who", "=ann"]);
    let by_hash =
        ["override", "set", "shop.plan", "@hash=0123456789abcdef", "off", "--for", "1day"];
    shop.daemon.admin_command(&by_hash).assert_success();

    for (kind, foreign) in [("identity", 7), ("override", 1)] {
        let exact = shop.export(kind, "jsonl");
        for format in ["csv", "jsonl"] {
            let file = shop.export(kind, format);
            assert!(![",=", ",@", ",\"=", ",007"].iter().any(|it| file.contains(it)), "{file}");
            assert_eq!(shop.imported(kind, &file, &["--replace"]), summary([0, 0, 0, 8]));
            assert_eq!(other.refused(kind, &file, &[]).matches("another cluster").count(), foreign);
            shop.imported(kind, "", &["--replace", "--max-removals", "8"]);
            assert_eq!(shop.export(kind, "jsonl"), "");
            assert_eq!(shop.imported(kind, &file, &[]), summary([8, 0, 0, 0]));
            assert_eq!(shop.export(kind, "jsonl"), exact);
        }
    }
}

#[test]
fn an_export_can_be_imported_though_an_override_no_longer_fits_the_policy() {
    let shop = Shop::start("unfit");
    shop.imported("override", "limit,account,quota\nshop.plan,a,1/hour\n", &[]);
    let Shop { daemon, directory } = shop;
    drop(daemon);
    directory.write("shop.toml", &POLICY.replace("plan =", "other ="));
    let shop = Shop::serve(directory);
    let file = shop.export("override", "csv");
    assert_eq!(shop.imported("override", &file, &["--replace"]), summary([0, 0, 0, 1]));
    assert!(shop.refused("override", file.replace("1/", "2/"), &[]).contains("no limit `plan`"));
}

/// Regression: an import of overrides ignored `--skip-incomplete`.
#[test]
fn skip_incomplete_skips_an_override_without_a_key() {
    let shop = Shop::start("incomplete-override");
    let rows = "limit,account,quota\nshop.plan,a,off\nshop.plan,,off\n";
    assert!(shop.refused("override", rows, &[]).contains("f:3: the key is missing"));
    assert_eq!(
        shop.imported("override", rows, &["--skip-incomplete"]),
        summary([1, 0, 0, 0]) + " · 1 skipped because they have nothing to record"
    );
}

#[test]
fn an_export_that_fails_leaves_the_old_file() {
    let Shop { daemon, directory } = &Shop::start("file");
    let file = directory.write("keys.csv", "old");
    let mut export = command(["identity", "export", &file, "--admin", &daemon.admin.to_string()]);
    assert_eq!(run(&mut export).assert_success().stdout, format!("{file} · 0 rows\n"));
    assert_eq!(daemon.admin_command(&["identity", "export", &file, "--api", "shoe"]).code, 2);
    assert_eq!(fs::read_to_string(&file).unwrap(), "api,attribute,hash,account,tier\n");
}

#[test]
fn replace_removes_only_what_the_file_could_have_and_never_much() {
    let shop = Shop::start("replace");
    shop.imported("identity", many_keys(40), &[]);
    shop.imported("identity", "session,account\ns1,a19\n", &[]);
    for (cut, removals) in
        [(String::new(), "41 of 41"), (many_keys(0), "40 of 40"), (many_keys(29), "11 of 40")]
    {
        let errors = shop.refused("identity", cut, &["--replace"]);
        assert!(errors.contains(&format!("would remove {removals}")), "{errors}");
    }
    let replaced = shop.imported("identity", many_keys(36), &["--replace"]);
    assert_eq!(replaced, summary([0, 0, 4, 36]) + " · 1 left without a tier");
    assert!(shop.export("identity", "csv").ends_with(",a19,pro\n"));

    shop.imported("override", "limit,account,quota\nshop.plan,a,off\nshop.plan,b,off\n", &[]);
    let file = "limit,key,quota,until\nplan,account=a,block,\nplan.day,*,1/day,\nplan,account=c,off,2020-01-01\n";
    let replaced = shop.imported("override", file, &["--replace", "--api", "shop", "--who", "ann"]);
    assert_eq!(replaced, summary([1, 1, 1, 0]) + " · 1 skipped because they have expired");
    let rows = "shop,plan,account=a,block,,,ann,\nshop,plan.day,*,1/day,,,ann,\n";
    assert_eq!(shop.export("override", "csv").split_once('\n').unwrap().1, rows);
}

/// Passes the requests of one connection on to a server. Refuses the second batch with changes.
fn fail_midway(listener: &TcpListener, admin: SocketAddr) {
    let (mut stream, mut batches) = (BufReader::new(listener.accept().unwrap().0), 0);
    loop {
        let head: Vec<_> = (&mut stream)
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty())
            .collect();
        let Some(length) = head.iter().find_map(|line| line.strip_prefix("content-length: "))
        else {
            return;
        };
        let mut body = String::new();
        (&mut stream).take(length.parse().unwrap()).read_to_string(&mut body).unwrap();
        batches += usize::from(body.contains("\"dry_run\":false"));
        let (status, answer) = match batches {
            2 => (507, r#"{"error":{"code":"NOT_KEPT","message":"the disk is full"}}"#.to_owned()),
            _ => (200, http::post(admin, "/v1/identities/batch", &body).body),
        };
        let answer =
            format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{answer}", answer.len());
        stream.get_mut().write_all(answer.as_bytes()).unwrap();
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn an_import_that_stops_says_how_far_it_came_and_can_be_repeated() {
    let (shop, keys) = (Shop::start("midway"), many_keys(5_010));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (proxy, admin) = (listener.local_addr().unwrap(), shop.daemon.admin);
    std::thread::spawn(move || fail_midway(&listener, admin));
    let stopped = import(&shop.directory, proxy, "identity", keys.as_bytes(), &[]);
    let account = "the disk is full\nThe import stopped. 5000 of 5010 changes were applied, with \
                   all rows up to line 5001, and the next 10 may have been.";
    assert!(stopped.code == 2 && stopped.stderr.contains(account), "{stopped:?}");
    assert_eq!(shop.imported("identity", &keys, &[]), summary([10, 0, 0, 5_000]));
    assert_eq!(shop.export("identity", "jsonl").lines().count(), 5_010);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn all_nodes_have_an_import_after_a_restart_and_so_has_one_that_joins() {
    let mut fleet = Fleet::plan("bulk-cluster", POLICY, 4).started(3);
    let follower = (fleet.leader() + 1) % 3;
    let overrides = (0..100).map(|at| format!("shop.plan,a{at},{}/hour\n", 100 + at));
    let overrides = overrides.fold("limit,account,quota\n".to_owned(), |all, row| all + &row);
    for (kind, file) in [("identity", many_keys(1_500)), ("override", overrides)] {
        import(&fleet.directory, fleet.node_addresses[follower].admin, kind, file.as_bytes(), &[])
            .assert_success();
    }
    let exports = |fleet: &Fleet, node| {
        ["identity", "override"].map(|kind| fleet.admin_command(node, &[kind, "export"]).stdout)
    };
    let expected = exports(&fleet, follower);
    assert_eq!(expected.each_ref().map(|file| file.lines().count()), [1_501, 101]);

    fleet.stop_all();
    fleet.restart(&[0, 1, 2]);
    fleet.join(3);
    for node in 0..4 {
        until("the node has all records", || exports(&fleet, node) == expected);
    }
    let joined = fleet.node_addresses[3].admin;
    assert_eq!([hourly(joined, "key-15"), hourly(joined, "key-1499")], [107, 9]);
    let again =
        import(&fleet.directory, joined, "identity", expected[0].as_bytes(), &["--replace"]);
    assert_eq!(again.assert_success().stdout.trim_end(), summary([0, 0, 0, 1_500]));
}

#[test]
fn a_line_has_a_maximum() {
    let shop = Shop::start("long-line");
    let cells = format!("{},", "k".repeat(100_000)).repeat(11);
    for file in
        [format!("api_key,account\n{cells}\n"), format!("{}\n", json!({ "api_key": cells }))]
    {
        let refused = shop.import("identity", file, &[]);
        assert!(refused.stderr.contains("the line is longer than 1 MiB"), "{refused:?}");
    }
}

#[test]
fn ignored_columns_do_not_count_towards_the_line_maximum() {
    let shop = Shop::start("long-ignored");
    let notes = format!(",{}", "é".repeat(50_000)).repeat(11);
    let csv = format!("api_key,account,tier{}\nk1,a,pro{notes}\n", ",notes".repeat(11));
    let object =
        json!({ "api_key": "k2", "n": 1, "notes": [notes], "account": "b", "tier": "pro" });
    assert_eq!(shop.imported("identity", &csv, &["--ignore-others"]), summary([1, 0, 0, 0]));
    let imported = shop.imported("identity", object.to_string(), &["--ignore", "n,notes"]);
    assert_eq!(imported, summary([1, 0, 0, 0]));
    assert_eq!(["k1", "k2"].map(|key| hourly(shop.daemon.admin, key)), [9, 9]);

    let unclosed = format!("api_key,account,notes\nk3,c,\"{notes}\nk4,d,\n");
    let refused = shop.refused("identity", unclosed, &["--ignore-others"]);
    assert!(refused.contains("f:2: a quote is not closed"), "{refused}");
    let long_key = json!({ "notes": "x", "api_key": notes }).to_string();
    let refused = shop.refused("identity", long_key, &["--ignore-others"]);
    assert!(refused.contains("the line is longer than 1 MiB"), "{refused}");
}

#[test]
fn tables_of_postgresql_are_read_as_copy_and_psql_write_them() {
    let directory = Directory::new("bulk-postgresql");
    let more = "credits = { per = ['account'], prepaid = true }\n\
                [api.shop.attribute]\ntrial = { account = true, default = 'f' }\n\
                [api.shop.headers]\nalways.X-Trial = '{attr.trial}'\n";
    directory.write("shop.toml", &format!("{POLICY}{more}"));
    let shop = Shop::serve(directory);

    let grants = "limit,account,id,amount,expires,revoked\n\
                  shop.credits,a,g1,5,2096-07-14 13:50:10.123456+05:30,f\n\
                  shop.credits,a,g2,6,infinity,t\n";
    assert_eq!(shop.import("credits", grants, &[]).assert_success().stderr, "");
    let exported = shop.export("credits", "csv");
    for row in [",g1,5,0,2096-07-14T08:20:10Z,,", ",g2,6,0,,yes,"] {
        assert!(exported.contains(row), "{exported}");
    }

    let overrides = "   limit   | account | quota |        until\n\
                     -----------+---------+-------+---------------------\n \
                     shop.plan | a       | block | infinity\n \
                     shop.plan | b       | block | -infinity\n \
                     shop.plan | c       | block | 2096-07-14 08:20:10\n \
                     shop.plan | d       | block | 2096-07-15 08:20:10\n\
                     (4 rows)\n\n";
    let report: Value = shop.imported("override", overrides, &["--json"]).parse().unwrap();
    assert_eq!([&report["added"], &report["ended"], &report["warnings"][0]["line"]], [3, 1, 5]);
    assert_eq!(report["warnings"].as_array().unwrap().len(), 1);
    assert!(shop.export("override", "csv").contains("2096-07-14T08:20:10Z"));

    let warnings =
        shop.import("identity", "account\ttrial\na\tt\nb\tf\n", &[]).assert_success().stderr;
    assert_eq!(warnings.matches("is `t` or `f`").count(), 1, "{warnings}");
}
