//! Tests that a client cannot distinguish the fast path from hyper, however the input is split.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tollkeeper_engine::test_effort::tiered;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::tls::{Unix, UnixConnection};
use tollkeeper_service::fuzz::{ServiceKind, service};
use tollkeeper_service::tests::reload;

use super::*;
use crate::Client;
use crate::http::connection::serve_dyn;
use crate::http::fast_codec::{self, ParseOutcome};
use crate::listener::{AcceptedConnection, Placement};

const PATHS: [&PortLimits; 2] =
    [&ApiPort::LIMITS, &PortLimits { fast_path: false, ..ApiPort::LIMITS }];

const POLICY: &str = "schema = 1
[api.a]
limit.l = { per = ['team'], bucket = '2/day', status = 499 }
headers = { preset = 'x-ratelimit' }
denied = { body = '[{retry_after}]' }
[api.odd]
limit.l = { per = ['team', 'ip'], bucket = '2/day' }
headers.always = { Date = 'never', Content-Length = '7', Transfer-Encoding = 'chunked' }
[api.last]
limit.l = { per = ['team'], bucket = '2/day' }
headers.always = { Connection = 'a, Close' }";

const USUAL: &str = "GET /v1/authorize/a HTTP/1.1\r\nHost: x\r\nX-Forwarded-Method: GET\r\n\
                     X-Forwarded-Uri: /\r\nX-Toll-Team: t\r\n\r\n";

/// Runs a client against a new service, in simulated time.
fn with_server<R>(
    limits: &'static PortLimits,
    client: impl AsyncFnOnce(UnixStream, &watch::Sender<bool>) -> R,
) -> R {
    SystemClock::simulate_raw(1);
    let service = service(ServiceKind::default(), 100);
    reload(&service, POLICY);
    let forwarded = ForwardedConfig::parse(&["127.0.0.1".into()], &["X-Toll-*".into()]).unwrap();
    let port = ApiPort {
        service: Arc::clone(&service),
        decider: SharedDecider::new(Protocol::Http, &service),
        forwarded: Arc::new(forwarded),
        hosts: AllowedHosts::default(),
        has_releases: Arc::default(),
    };

    let mut runtime = Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build_local(LocalOptions::default());
    runtime.unwrap().block_on(async {
        let (near, far) = UnixStream::pair().unwrap();
        let (stop, stopped) = watch::channel(false);
        tokio::task::spawn_local(serve_dyn(Arc::new(port), limits).serve(AcceptedConnection {
            stream: Unix(UnixConnection::new(far.into_std().unwrap()).unwrap()),
            client: Client::trusted(Permissions::ALL),
            stopped,
            placement: Placement::default(),
        }));
        client(near, &stop).await
    })
}

/// Lets time pass in small steps. The runtime would leap over input that is ready.
async fn pass(millis: u64) {
    for _ in 0..millis {
        sleep(Duration::from_millis(1)).await;
    }
}

/// What a client gets for these pieces, without the dates, and whether the server then closes.
fn responses(limits: &'static PortLimits, pieces: &[&[u8]], pause_millis: u64) -> (String, bool) {
    with_server(limits, async |mut stream, _| {
        for piece in pieces {
            let _ = stream.write_all(piece).await;
            pass(pause_millis).await;
        }
        pass(70).await;

        let mut text = Vec::new();
        let is_closed = timeout(Duration::from_millis(5), stream.read_to_end(&mut text)).await;
        let text = String::from_utf8_lossy(&text);
        let lines = text.split("\r\n").map(|line| match line.strip_prefix("date: ") {
            Some(date) if httpdate::parse_http_date(date).is_ok() => "date",
            _ => line,
        });
        (lines.collect::<Vec<_>>().join("\n"), is_closed.is_ok())
    })
}

fn mostly(usual: &[&str], rare: &[&str]) -> impl Strategy<Value = String> + use<> {
    let one_of =
        |texts: &[&str]| select(texts.iter().map(|text| text.to_string()).collect::<Vec<_>>());
    prop_oneof![14 => one_of(usual), 1 => one_of(rare)]
}

fn more_headers() -> impl Strategy<Value = String> {
    #[rustfmt::skip]
    let header = mostly(
        &["Accept: */*", "connection: Keep-Alive", "X-Forwarded-For: 10.0.0.1, 10.0.0.2", "empty:", "a:\t é ",
          "x-toll-cost: 2", "X-ORIGINAL-URI: /", "Cookie: a=b"],
        &["Connection: close", "Connection: keep-alive, close", "Expect: 100-continue", "Upgrade: h2c",
          "Content-Length: +0", "Content-Length: 0", "Content-Length: 0, 0", "Content-Length:", "host: y",
          "Content-Length: 99999999999999999999", "Transfer-Encoding: gzip", "x-toll-team: twice", "a : b",
          " folded", "a: \0", "a\"b: c", "Origin: http://page.example", "x-toll-cost: é", "a: b\rc",
          &["h: 1"; 96].join("\r\n"), &["h: 1"; 1090].join("\r\n"), &["h: 1"; 1200].join("\r\n"),
          &format!("long: {}", "x".repeat(16_200)), &format!("long: {}", "x".repeat(20_000))],
    );
    prop::collection::vec(header.prop_map(|line| line + "\r\n"), 0..4).prop_map(|all| all.concat())
}

fn request() -> impl Strategy<Value = String> {
    let version = || {
        mostly(&["HTTP/1.1\r\nHost: x"], &["HTTP/1.0", "HTTP/1.1", "HTTP/2", "HTTP/1.1\nhost:é"])
    };
    let method = mostly(&["GET", "POST", "PURGE"], &["HEAD", "CONNECT", "get", "G(T", "\r\nGET"]);
    #[rustfmt::skip]
    let target = mostly(
        &["/v1/authorize/a", "/v1/authorize/a/nginx?then=@app", "/v1/authorize/odd", "/v1/report/a/200", "/readyz"],
        &["/v1/authorize/last", "/v1/authorize/a#b", "http://y/v1/authorize/a", "*", "/é", "/a`<", "y:1", "/ /"],
    );
    let forwarded = (method, target, version(), more_headers(), 0..2).prop_map(
        |(method, target, version, more, team)| {
            format!(
                "{method} {target} {version}\r\nX-Forwarded-Method: GET\r\nx-forwarded-uri: /\r\n\
             X-Toll-Team: {team}\r\n{more}\r\n"
            )
        },
    );

    let check = r#"{"api": "a", "method": "GET", "path": "/", "attributes": {"team": "1"}}"#;
    let body = mostly(&[check], &["", "{", USUAL, &format!("{check}{}", " ".repeat(17_000))]);
    let json = (body, 0..12).prop_map(|(body, framing)| {
        let length = body.len();
        let rest = match framing {
            0 => format!("Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n{body}\r\n0\r\n\r\n"),
            1 => format!("Content-Length: {length}\r\nContent-Length: {length}\r\n\r\n{body}"),
            2 => format!("Content-Length: 3\r\nContent-Length: {length}\r\n\r\n{body}"),
            3 => format!("Content-Length: {length}\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"),
            4 => format!("content-length:00{length} \n\n{body}"),
            _ => format!("Content-Length: {length}\r\n\r\n{body}"),
        };
        format!("POST /v1/check HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n{rest}")
    });
    prop_oneof![2 => forwarded, 1 => json]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tiered(150, 600, 20_000)))]

    #[test]
    fn requests_in_any_pieces_get_the_same_answers_on_both_paths(
        requests in prop::collection::vec(request(), 1..7),
        cuts in prop::collection::vec(any::<Index>(), 0..9),
        pause_millis in select(&[2, 2, 2, 60][..]),
    ) {
        let bytes = requests.concat().into_bytes();
        let mut cuts: Vec<_> = cuts.iter().map(|cut| cut.index(bytes.len())).collect();
        cuts.extend([0, bytes.len()]);
        cuts.sort_unstable();
        let pieces: Vec<_> = cuts.array_windows().map(|[from, to]| &bytes[*from..*to]).collect();

        let [short, general] = PATHS.map(|way| responses(way, &pieces, pause_millis));
        prop_assert!(general.0.starts_with("HTTP/1."));
        prop_assert_eq!(short, general);
    }
}

/// Regression: the refusal waited two seconds for the end of a head that had long arrived.
#[test]
fn a_pipelined_head_with_too_many_headers_is_refused_at_once() {
    let crowded = USUAL.replace("Host", &format!("{}Host", "h: 1\r\n".repeat(1200)));
    let bytes = format!("{USUAL}{crowded}").into_bytes();
    for path_limits in PATHS {
        for unsent in 0..6 {
            let pieces: [&[u8]; 2] = bytes.split_at(bytes.len() - unsent).into();
            assert!(responses(path_limits, &pieces, 2).0.contains(" 431 "), "{unsent}");
        }
    }
}

#[test]
fn a_typical_request_may_be_split_at_each_byte() {
    assert!(matches!(fast_codec::parse(USUAL.as_bytes()), ParseOutcome::Complete { .. }));
    let bytes = USUAL.repeat(3).into_bytes();
    let whole = responses(PATHS[1], &[&bytes], 2);
    assert_eq!([" 200 ", " 499 "].map(|status| whole.0.matches(status).count()), [2, 1]);
    for at in 1..2 * USUAL.len() {
        assert_eq!(responses(PATHS[0], &[&bytes[..at], &bytes[at..]], 2), whole, "{at}");
    }
}

#[test]
fn forward_auth_does_not_wait_for_a_body() {
    let request = USUAL.replace("\r\n\r\n", "\r\nContent-Length: 9\r\n\r\n");
    with_server(PATHS[0], async |mut stream, _| {
        stream.write_all(request.as_bytes()).await.unwrap();
        pass(5).await;
        let mut start = [0; 12];
        stream.try_read(&mut start).unwrap();
        assert_eq!(&start, b"HTTP/1.1 200");
    });
}

#[test]
fn an_idle_connection_ends_after_its_time_or_when_the_server_stops() {
    for (path_index, stops) in [(0, false), (0, true), (1, false), (1, true)] {
        with_server(PATHS[path_index], async |mut stream, stop| {
            for _ in 0..3 {
                stream.write_all(USUAL.as_bytes()).await.unwrap();
                pass(5).await;
                assert!(stream.try_read(&mut [0; 4096]).unwrap() > 0);
                sleep(Duration::from_secs(119)).await;
            }

            stop.send(stops).unwrap();
            sleep(Duration::from_secs(if stops { 0 } else { 12 })).await;
            pass(5).await;
            assert_eq!(stream.try_read(&mut [0; 1]).unwrap(), 0);
        });
    }
}
