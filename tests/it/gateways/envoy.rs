//! Tests specific to Envoy: a second API on the same listener, headers that Envoy generates,
//! missing descriptors, the failure mode, and releasing permits when a request ends.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tollkeeper_testkit::{Daemon, eventually, http, lock_exclusive};

use super::front::{Front, front, front_with, installed, request, send_request};
use super::nodes::daemon;
use super::upstream::upstream;
use super::{ENVOY, Gateway, ROOT};
use crate::test_effort::test_effort;

const GENERATE: &str = "host: generate.example";

/// Concurrent requests that the policy of [`permits`] allows.
const SLOTS: u64 = 8;

/// Number of concurrent clients.
const CLIENTS: u64 = 24;

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn pages_headers_failure_mode_and_permits() {
    let Some(binary) = installed(&ENVOY) else { return };
    let _exclusive = lock_exclusive();
    let (gateway, binary) = (&ENVOY, &binary);
    pages(gateway, binary);
    own_headers(gateway, binary);
    missing_descriptors(gateway, binary);
    deny_mode(gateway, binary);
    permits(gateway, binary);
}

fn policy(gateway: &Gateway, name: &str, text: &str) -> String {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let path = directory.join(format!("{}-{name}-{}.toml", gateway.directory, std::process::id()));
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Tests the API page of `generate.toml`, and that different spellings of a path match the same
/// route.
fn pages(gateway: &Gateway, binary: &Path) {
    let daemon = daemon(&format!("{ROOT}/examples/policies"));
    let front = front(gateway, binary, &daemon, upstream());
    let generate = |path: &str, user: &str| {
        send_request(front.address, path, &[GENERATE, &format!("x-user: {user}")]).unwrap()
    };
    // If the window ends during the test, three more requests pass.
    let answers: Vec<_> = (0..7).map(|_| generate("/txt2img", "u1")).collect();
    let denied = answers.iter().find(|answer| answer.status != 200).expect("a denial");
    assert!(answers[..3].iter().all(|answer| answer.status == 200), "{answers:?}");
    assert_eq!(denied.status, 429, "{denied:?}");
    assert_eq!(denied.body, "{ \"message\": \"Too Many Attempts.\" }");
    for (name, value) in [
        ("x-ratelimit-limit", "3"),
        ("x-ratelimit-remaining", "0"),
        ("x-ratelimit-daily-limit", "100"),
        ("x-ratelimit-type", "minute"),
        ("content-type", "application/json"),
        ("x-envoy-ratelimited", "true"),
    ] {
        assert_eq!(denied.header(name), Some(value), "{denied:?}");
    }
    let wait: u64 = denied.header("retry-after").unwrap().parse().unwrap();
    assert!((1..=60).contains(&wait), "{denied:?}");
    assert_eq!(answers[0].header("x-ratelimit-limit"), None, "{answers:?}");
    // Another endpoint and another user are not affected. Nobody evades the limit by leaving out the
    // user.
    assert_eq!(generate("/img2img", "u1").status, 200);
    assert_eq!(generate("/txt2img", "u2").status, 200);
    assert_eq!(send_request(front.address, "/txt2img", &[GENERATE]).unwrap().status, 429);
    // All these paths match the same route.
    let forms = ["/v1/images", "/v1/images?a=/b", "/v1/images/", "//v1///images", "/v1/./im%61ges"];
    for (index, form) in forms.into_iter().enumerate() {
        let response =
            send_request(front.address, form, &["host: api.example", "x-team: paths"]).unwrap();
        let left = response.header("x-ratelimit-remaining").unwrap_or("none").parse::<usize>();
        // One unit may have returned in the meantime.
        assert!(left.is_ok_and(|left| (119 - index..120).contains(&left)), "{form}: {response:?}");
    }
}

/// If the policy defines no headers, Envoy makes its own from our answer. They must be correct.
fn own_headers(gateway: &Gateway, binary: &Path) {
    let text = "schema = 1\n[api.media.limit]\ncalls = { per = [\"team\"], sliding = \"5/min\" }\n\
                slow = { per = [\"team\"], bucket = \"100/hour burst 50\" }\n";
    let path = policy(gateway, "own", text);
    let daemon = daemon(&path);
    let on = [
        ("# enable_x_ratelimit_headers", "enable_x_ratelimit_headers"),
        ("# enable_retry_after_header", "enable_retry_after_header"),
    ];
    let front = front_with(gateway, binary, &daemon, upstream(), &on);
    for index in 0..6 {
        let response = request(front.address, "t1").unwrap();
        let limit = response.header("x-ratelimit-limit");
        assert_eq!(limit, Some("5, 5;w=60;name=\"calls.minute\""), "{response:?}");
        let left = 4_u64.saturating_sub(index).to_string();
        assert_eq!(response.header("x-ratelimit-remaining"), Some(&*left), "{response:?}");
        let reset: u64 = response.header("x-ratelimit-reset").unwrap().parse().unwrap();
        assert!((55..=61).contains(&reset), "{response:?}");
        assert_eq!(response.status, if index < 5 { 200 } else { 429 }, "{response:?}");
        let retry = response.header("retry-after").map(str::to_owned);
        assert_eq!(retry, (index == 5).then(|| reset.to_string()), "{response:?}");
    }
    let _ = std::fs::remove_file(path);
}

/// A request may lack a header that an action in Envoy's config names. By default Envoy then omits
/// the whole descriptor. If no descriptor is left, Envoy does not call the server, and the request
/// passes regardless of the policy. With `skip_if_absent`, Envoy does call the server, and the
/// request is denied.
fn missing_descriptors(gateway: &Gateway, binary: &Path) {
    const SENT: &str = "descriptor_key: team, skip_if_absent: true";
    const LEFT_OUT: &str = "descriptor_key: team";
    const ALSO_ALL: &str = "rate_limits: &rate_limits\n                  - actions:\n                    \
                            - generic_key: { descriptor_key: limit, descriptor_value: all }";
    let text = "schema = 1\n[api.media.limit]\n\
                calls = { per = [\"team\"], sliding = \"1000/min\" }\n\
                all = { on = \"POST /nowhere\", per = [], fixed = \"60/day\", align = \"first\" }\n";
    let path = policy(gateway, "missing", text);
    let daemon = daemon(&path);
    // Not the requests, which include Envoy's health checks.
    let checks = || daemon.metric_sum("tollkeeper_checks_total");
    let send_without_descriptors = |front: &Front| {
        send_request(front.address, "/v1/images", &["host: api.example"]).unwrap().status
    };
    for (changes, case) in [
        (&[][..], "skip_if_absent"),
        (&[(SENT, LEFT_OUT)], "left out"),
        (&[(SENT, LEFT_OUT), ("rate_limits: &rate_limits", ALSO_ALL)], "one of two left out"),
    ] {
        let front = front_with(gateway, binary, &daemon, upstream(), changes);
        let before = checks();
        let statuses: Vec<u16> = (0..70).map(|_| send_without_descriptors(&front)).collect();
        let passed = statuses.iter().filter(|status| **status == 200).count();
        // A request from the start of the gateway may be counted late, so this is rounded.
        let checks = (checks() - before + 5) / 10 * 10;
        match case {
            "skip_if_absent" => assert_eq!((passed, checks), (0, 70), "{case}: {statuses:?}"),
            "left out" => assert_eq!((passed, checks), (70, 0), "{case}: {statuses:?}"),
            // The requests at the start have used some of the sixty units.
            _ => {
                assert!((1..60).contains(&passed) && checks == 70, "{case}: {passed}, {checks}");
                assert!(statuses[..passed].iter().all(|status| *status == 200), "{statuses:?}");
            }
        }
    }
    let _ = std::fs::remove_file(path);
}

/// With `failure_mode_deny`, Envoy denies requests when the server is gone.
fn deny_mode(gateway: &Gateway, binary: &Path) {
    let daemon = daemon(&format!("{ROOT}/examples/policies/media.toml"));
    let deny = [("failure_mode_deny: false", "failure_mode_deny: true")];
    let front = front_with(gateway, binary, &daemon, upstream(), &deny);
    // A domain that the policy does not have is an error, not a decision.
    let unknown = send_request(front.address, "/txt2img", &[GENERATE]).unwrap();
    assert_eq!(unknown.status, 500, "{unknown:?}");
    drop(daemon);
    assert_eq!(request(front.address, "t1").unwrap().status, 500);
}

/// A slow upstream server that records how many requests it had at once.
fn counting_upstream(peak: &Arc<AtomicU64>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (live, peak) = (Arc::new(AtomicU64::new(0)), Arc::clone(peak));
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (live, peak) = (Arc::clone(&live), Arc::clone(&peak));
            std::thread::spawn(move || serve_slowly(stream, &live, &peak));
        }
    });
    address
}

fn serve_slowly(mut stream: TcpStream, live: &AtomicU64, peak: &AtomicU64) {
    let mut reader = BufReader::new(stream.try_clone().unwrap());
    for iteration in 0_u64.. {
        let mut line = String::new();
        while reader.read_line(&mut line).is_ok_and(|bytes| bytes > 2) {
            line.clear();
        }
        if line.is_empty() {
            return;
        }
        peak.fetch_max(live.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        std::thread::sleep(Duration::from_micros(random(iteration) % 6000));
        live.fetch_sub(1, Ordering::SeqCst);
        if stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello").is_err() {
            return;
        }
    }
}

/// SplitMix64: gives the same numbers in each run.
fn random(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// The number of free slots, queried without Envoy.
fn free_slots(daemon: &Daemon) -> u64 {
    let body = r#"{"api":"media","method":"GET","path":"/","attributes":{"team":"t1"},"cost":0}"#;
    let peeked = http::post(daemon.address_for("http"), "/v1/peek", body).json();
    peeked["limits"][0]["remaining"].as_u64().unwrap()
}

/// The slots of a concurrency limit are released when a request ends, is denied, or is given up at
/// any time.
fn permits(gateway: &Gateway, binary: &Path) {
    let text = format!(
        "schema = 1\n[api.media.limit]\n\
         slots = {{ per = [\"team\"], concurrent = {SLOTS}, lease = \"1hour\", retry_after = \"1s\" }}\n"
    );
    let path = policy(gateway, "permits", &text);
    let (daemon, peak) = (daemon(&path), Arc::new(AtomicU64::new(0)));
    let front = front(gateway, binary, &daemon, counting_upstream(&peak));
    let address = front.address;
    let requests = test_effort(1_200, 10_000);
    let all_free = |what: &str| {
        eventually(|| match free_slots(&daemon) {
            SLOTS => Ok(()),
            free => Err(format!("{free} free {what}")),
        });
    };
    all_free("before");

    let began = Instant::now();
    let (passed, denied) = (AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(|| {
                for _ in 0..requests / CLIENTS {
                    let response = request(address, "t1").unwrap();
                    let count = if response.status == 200 { &passed } else { &denied };
                    assert!([200, 429].contains(&response.status), "{response:?}");
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    all_free("after requests that ended normally");
    let (passed, denied) = (passed.into_inner(), denied.into_inner());
    let at_once = peak.load(Ordering::SeqCst);
    assert!(passed > 0 && denied > 0 && at_once <= SLOTS, "{passed} {denied} {at_once}");
    println!(
        "{}: {passed} passed and {denied} were denied in {:?}, at most {at_once} of {SLOTS} at once",
        gateway.directory,
        began.elapsed()
    );

    let began = Instant::now();
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            scope.spawn(move || {
                for iteration in 0..requests / CLIENTS {
                    let chance = random(client << 32 | iteration);
                    let mut stream = TcpStream::connect(address).unwrap();
                    let text = "POST /v1/images HTTP/1.1\r\nHost: x\r\nX-Team: t1\r\n\
                                Content-Length: 0\r\n\r\n";
                    stream.write_all(text.as_bytes()).unwrap();
                    // Half of the clients leave during the check, the others later.
                    let range = if chance & 1 == 0 { 800 } else { 8000 };
                    std::thread::sleep(Duration::from_micros((chance >> 8) % range));
                }
            });
        }
    });
    all_free("after requests that were given up");
    println!(
        "{}: {requests} requests given up in {:?}, no slot lost",
        gateway.directory,
        began.elapsed()
    );
    let _ = std::fs::remove_file(path);
}
