//! Tests LLM token limits in a real Envoy, configured as by Envoy AI Gateway.
//!
//! Each request is checked at cost 0. When its stream ends, an ordinary rate limit call charges the
//! tokens.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use tollkeeper_testkit::{Directory, command, lock_exclusive, run, until};

use super::front::{front, installed, send_request};
use super::nodes::{cluster, daemon};
use super::odd::Post;
use super::three_nodes::{Invariants, kill_next};
use super::upstream::{TOKENS, Upstream};
use super::{ENVOY, Gateway, ROOT};

const WINDOW: Duration = Duration::from_secs(10);

pub(super) const ENVOY_AI: Gateway = Gateway { directory: "envoy-ai", ..ENVOY };

/// The rules of the example, imported. They give each tenant 1,000 tokens a minute.
pub(super) fn policy() -> String {
    let rules = format!("{ROOT}/examples/gateways/envoy-ai/ratelimit.yaml");
    let imported =
        run(&mut command(["policy", "import", "envoy", "--debt", &rules])).assert_success();
    assert_eq!(imported.stderr, "");
    imported.stdout
}

/// A model that streams its answer, and says at the end that it took 700 tokens.
fn model() -> SocketAddr {
    const TEXT: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"hello\"}}]}\n\n";
    const END: &str = "data: {\"usage\":{\"total_tokens\":700}}\n\ndata: [DONE]\n\n";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close";
            let _ = write!(stream, "{head}\r\n\r\n{TEXT}");
            std::thread::sleep(Duration::from_millis(10));
            let _ = stream.write_all(END.as_bytes());
        }
    });
    address
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn tokens_are_charged_when_the_stream_ends_and_deny_until_the_window_ends() {
    let Some(binary) = installed(&ENVOY_AI) else { return };
    let _exclusive = lock_exclusive();
    // The window is short, and it opens with the first charge, so the test knows when it ends.
    let window = format!("/{}s\", align = \"first\"", WINDOW.as_secs());
    let directory = Directory::new("envoy-ai");
    let daemon = daemon(&directory.write("p.toml", &policy().replace("/min\"", &window)));
    let front = front(&ENVOY_AI, &binary, &daemon, model());
    // Not the requests, which include Envoy's health checks.
    let calls = || daemon.metric_sum("tollkeeper_checks_total");
    // The tokens that were left when the request began, or `None` if it is denied.
    let chat = |tenant: &str| {
        let before = calls();
        let headers = ["host: ai.example", &format!("x-tenant-id: {tenant}")];
        let response = send_request(front.address, "/v1/chat/completions", &headers).unwrap();
        if response.status == 429 {
            return None;
        }
        assert!(response.body.contains("[DONE]"), "{response:?}");
        until("Envoy charges the tokens", || calls() >= before + 2);
        Some(response.header("x-ratelimit-remaining").unwrap().parse::<u64>().unwrap())
    };

    // The second answer does not fit. Without debt it is not charged, and all later requests pass.
    let began = Instant::now();
    let basic = [(); 3].map(|()| chat("basic"));
    assert!(basic == [Some(1000), Some(300), None] || began.elapsed() > WINDOW, "{basic:?}");
    assert_eq!(chat("other"), Some(1000));
    // The descriptors of this tenant bring their own limit, of 5,000 a day.
    let premium: Vec<u64> = (0..20).map_while(|_| chat("premium")).collect();
    assert_eq!(premium, [5000, 4300, 3600, 2900, 2200, 1500, 800, 100]);
    until("the window ends", || chat("basic").is_some());
    let took = began.elapsed();
    assert!(took >= WINDOW, "{took:?}");
    assert_eq!(chat("premium"), None);
    println!(
        "envoy-ai: tokens left {basic:?}, allowed again after {took:.1?}; own limit {premium:?}"
    );
}

/// Tokens are charged after the answer, so nobody can say exactly how many requests pass.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn with_three_nodes() {
    let Some(binary) = installed(&ENVOY_AI) else { return };
    let _exclusive = lock_exclusive();
    let policy = policy().replace("/min\"", "/day\", align = \"first\"");
    let (mut fleet, upstream) = (cluster("envoy-ai", &policy), Upstream::start());
    let front = front(&ENVOY_AI, &binary, fleet.node(0), upstream.address);
    let invariants = Invariants { front: front.address, upstream };
    let spend = |team: &str, min_requests: usize| {
        let passes = || Post::default().send(front.address, team.as_bytes()) != Some(429);
        until("the tokens are used up", || !passes());
        assert!(invariants.upstream.take().len() >= min_requests, "{team}");
    };
    let quota = 1000 / TOKENS;
    spend("spent", quota);
    invariants.ordinary_requests_pass(|team| spend(team, quota - 1));
    invariants.nothing_passes_over_the_quota();
    invariants.odd_teams_are_counted(10 * quota);
    invariants.a_failed_post_is_sent_once();
    invariants.checks_follow_the_leader(&fleet);
    for round in 0..2 {
        kill_next(&mut fleet);
        assert_eq!(invariants.passing("spent", 60), 0, "with {:?}", fleet.running());
        spend(&format!("fresh-{round}"), quota);
        invariants.checks_reach_the_leader(&fleet);
    }
}
