//! Sends bursts through each gateway, and tests that replaying the access log reproduces the live
//! decisions.
//!
//! Each log uses the format that `replay` recommends when given a line in that gateway's default
//! format.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tollkeeper_testkit::{Directory, command, eventually, lock_exclusive, run};

use super::front::{front_with, installed, send_request};
use super::nodes::daemon;
use super::upstream::upstream;
use super::{CADDY, ENVOY, Gateway, HAPROXY, NGINX, TRAEFIK};

const POLICY: &str = r#"schema = 1
[api.media.limit]
window = { on = "/window/*", per = ["team"], fixed = "5/s" }
bucket = { on = "/bucket/*", per = ["team"], bucket = "137/min burst 6" }
"#;

/// A burst that is over so early in its second is in one window by every clock.
const CLEAR_MILLIS: u64 = 600;

const ENVOY_FORMAT: &str = r#"[%START_TIME%] "%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%" %RESPONSE_CODE% %RESPONSE_FLAGS% %BYTES_RECEIVED% %BYTES_SENT% %DURATION% %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% "%REQ(X-FORWARDED-FOR)%" "%REQ(USER-AGENT)%" "%REQ(X-REQUEST-ID)%" "%REQ(:AUTHORITY)%" "%UPSTREAM_HOST%""#;

fn millis() -> u64 {
    tollkeeper::clock::wall_now().as_nanos() / 1_000_000
}

/// A burst at the start of each of some seconds. Returns the path of each request, whether it was denied, and
/// how many milliseconds of its second had passed when its burst was over.
fn bursts(address: SocketAddr, team: u64) -> Vec<(String, bool, u64)> {
    let (mut all, mut clear_seconds) = (Vec::new(), 0);
    for _ in 0..30 {
        std::thread::sleep(Duration::from_millis(1020 - millis() % 1000));
        let second = millis() / 1000;
        let paths = (0..8 + (second + team) % 4 * 3).map(|number| {
            format!("/{}/{team}/{second}/{number}.", ["window", "bucket"][number as usize % 2])
        });
        let send = |path: String| {
            let status =
                send_request(address, &path, &[&format!("x-team: t{team}")]).unwrap().status;
            assert!([200, 429].contains(&status), "{path}: {status}");
            (path, status == 429)
        };
        let sent: Vec<_> = paths.map(send).collect();
        let over_after = millis() - second * 1000;
        let is_clear = over_after < CLEAR_MILLIS;
        all.extend(sent.into_iter().map(|(path, is_denied)| (path, is_denied, over_after)));
        clear_seconds += u32::from(is_clear);
        if clear_seconds == 4 {
            break;
        }
        // A late burst may reach into the next window, so that one stays empty.
        std::thread::sleep(Duration::from_secs(u64::from(!is_clear)));
    }
    all
}

/// `change` gets the advice without the gateway's name, and returns a change of the example's config.
fn test_gateway(
    gateway: &Gateway,
    default_line: &str,
    file: &str,
    change: fn(&[&str]) -> (&'static str, String),
) {
    let Some(binary) = installed(gateway) else { return };
    let _exclusive = lock_exclusive();
    let directory = Directory::new(&format!("replayed-{}", gateway.directory));
    let (policy, decisions) =
        (directory.write("policy.toml", POLICY), directory.write("decisions", ""));
    let replay = |log: &str| {
        let log = directory.write("log", log);
        let flags = ["--policy", &policy, "--decisions", &decisions];
        run(command(["replay", "--json", &log]).args(flags)).assert_success().json().remove(0)
    };
    let advice = replay(default_line)["advice"].take();
    let advice = advice
        .as_array()
        .unwrap()
        .iter()
        .map(|line| line.as_str().unwrap().split_once(": ").unwrap().1);
    let (old, new) = change(&advice.collect::<Vec<_>>());
    let daemon = daemon(&policy);
    let front = front_with(gateway, &binary, &daemon, upstream(), &[(old, &new)]);
    let address = front.address;
    let teams = [0, 1, 2].map(|team| std::thread::spawn(move || bursts(address, team)));
    let live: Vec<_> = teams.into_iter().flat_map(|team| team.join().unwrap()).collect();
    let log = eventually(|| {
        Some(front.file(file))
            .filter(|log| live.iter().all(|(path, ..)| log.contains(path)))
            .ok_or("lines are missing")
    });
    let report = replay(&log);
    assert!(report["gaps"][0].is_null() && report["denied_range"].is_null(), "{report}");
    compare(gateway, &live, &log, &std::fs::read_to_string(&decisions).unwrap());
}

fn compare(gateway: &Gateway, live: &[(String, bool, u64)], log: &str, decisions: &str) {
    let lines: Vec<_> = log.lines().collect();
    let line_of = |row: &str| lines[row.split(',').nth(1).unwrap().parse::<usize>().unwrap() - 1];
    // How many more the replay denies: in each clear window, and in each bucket.
    let (mut surplus, mut unlike) = (BTreeMap::<&str, i32>::new(), 0);
    for (path, is_denied, over_after) in live {
        let rows: Vec<_> =
            decisions.lines().skip(1).filter(|row| line_of(row).contains(path)).collect();
        assert_eq!(rows.len(), 1, "{path} in {log}");
        let difference = i32::from(rows[0].contains(",deny,")) - i32::from(*is_denied);
        unlike += difference.abs();
        let counter =
            if path.starts_with("/bucket") { &path[..9] } else { path.rsplit_once('/').unwrap().0 };
        *surplus.entry(counter).or_default() +=
            difference * i32::from(*over_after < CLEAR_MILLIS || path.starts_with("/bucket"));
    }
    let denied = live.iter().filter(|(_, is_denied, _)| *is_denied).count();
    println!(
        "{}: {} requests, {denied} denied, {unlike} decided otherwise by the replay",
        gateway.directory,
        live.len()
    );
    // A bucket gains units between the gateway's time and the server's.
    let gained =
        1 + live.iter().map(|(.., over_after)| (over_after * 137).div_ceil(60_000)).max().unwrap()
            as i32;
    let is_close = |(counter, surplus): (&&str, &i32)| {
        surplus.abs() <= if counter.starts_with("/bucket") { gained } else { 0 }
    };
    assert!(denied > 20 && surplus.iter().all(is_close), "{surplus:?}");
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_replay_decides_as_nginx_did() {
    let line = r#"::1 - - [27/Dec/2026:08:59:00 +0000] "GET / HTTP/1.1" 200 5 "-" "curl""#;
    test_gateway(&NGINX, line, "access.log", |advice| {
        ("access_log off;", format!("{} access_log access.log replay;", advice[0]))
    });
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_replay_decides_as_envoy_did() {
    let line = r#"[2026-12-27T08:58:57.020Z] "GET / HTTP/1.1" 200 - 0 5 3 2 "-" "curl" "id" "shop" "10.0.0.1:80""#;
    let arguments = &[
        "-c",
        "envoy.yaml",
        "--use-dynamic-base-id",
        "--log-level",
        "warning",
        "--file-flush-interval-msec",
        "100",
    ];
    test_gateway(&Gateway { arguments, ..ENVOY }, line, "access.log", |advice| {
        let log = serde_json::json!([{ "name": "file", "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog",
            "path": "access.log",
            "log_format": { "text_format_source": { "inline_string": format!("{ENVOY_FORMAT} {}\n", advice[0]) } },
        } }]);
        ("stat_prefix: front", format!("stat_prefix: front\n          access_log: {log}"))
    });
}

#[test]
#[ignore = "needs a gateway; .ci/long runs it"]
fn a_replay_decides_as_caddy_did() {
    let line = r#"{"ts":1798358400.5,"request":{"method":"GET","uri":"/"},"resp_headers":{}}"#;
    test_gateway(&CADDY, line, "access.log", |advice| {
        ("import limit", format!("import limit\nlog {{\noutput file access.log\n}}\n{}", advice[0]))
    });
}

#[test]
#[ignore = "needs a gateway; .ci/long runs it"]
fn a_replay_decides_as_traefik_did() {
    let line = r#"::1 - - [27/Dec/2026:08:59:00 +0000] "GET / HTTP/1.1" 200 5 "-" "-" 1 "all@file" "http://10.0.0.1" 3ms"#;
    test_gateway(&TRAEFIK, line, "access.log", |advice| {
        let key = |flag: &str| flag.replace("--accesslog.", "").replace('=', " = \"") + "\"\n";
        let keys: String = advice[0].split(' ').map(key).collect();
        (
            "[providers.file]",
            format!("[accessLog]\nfilePath = \"access.log\"\n{keys}[providers.file]"),
        )
    });
}

#[test]
#[ignore = "needs a gateway; .ci/long runs it"]
fn a_replay_decides_as_haproxy_did() {
    let line = r#"::1:5000 [27/Dec/2026:08:58:57.033] gate app/app 0/0/0/1/1 200 5 - - ---- 1/1/0/0/0 0/0 "GET / HTTP/1.1""#;
    test_gateway(&Gateway { environment: &[("TZ", "UTC")], ..HAPROXY }, line, "log", |advice| {
        (
            "frontend gate",
            format!("frontend gate\nlog stdout format raw local0\n{}", advice.join("\n")),
        )
    });
}
