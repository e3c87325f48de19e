//! Tests the Envoy rate limit service frontend on a standalone node.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use tollkeeper_testkit::http::send;
use tollkeeper_testkit::{Daemon, Directory, until};

use crate::frontends::http_and_redis::ClientPorts;
use crate::frontends::http_and_redis::{serve, serve_policy};
use crate::support::grpc_client::{
    Answer, Call, Client, Descriptor, HEALTH, Number, OK, OVER_LIMIT, SHOULD_RATE_LIMIT, Span,
    descriptor, framed, read,
};

pub(crate) fn image(team: &str) -> Descriptor {
    descriptor(&[("method", "POST"), ("path", "/v1/images?size=1"), ("team", team)])
}

#[test]
fn a_burst_is_answered_with_statuses_headers_and_body() {
    let daemon = serve(&[]);
    let mut client = Client::connect(&daemon);
    let began = Instant::now();
    for index in 0..120 {
        let answer = client.check("media", &[image("t1")]);
        assert_eq!((answer.code, answer.statuses.len()), (OK, 1), "{index}: {answer:?}");
        let status = &answer.statuses[0];
        let limit = status.limit.as_ref().unwrap();
        // 120 units return in two minutes, and Envoy's message has no time unit for that.
        assert_eq!((limit.requests, limit.unit, &*limit.name), (120, 0, "images_post"));
        assert_eq!(answer.header("x-ratelimit-limit"), Some("120"));
        assert!(answer.raw_body.is_empty() && answer.header("content-type").is_none());
        if began.elapsed() < Duration::from_secs(1) {
            assert_eq!(status.remaining, 119 - index);
            assert_eq!(status.until_reset.unwrap().nanos, 0);
        }
    }
    let denied =
        (0..60).map(|_| client.check("media", &[image("t1")])).find(|response| response.code != OK);
    let denied = denied.expect("the bucket is never empty");
    assert_eq!((denied.code, denied.statuses[0].code), (OVER_LIMIT, OVER_LIMIT));
    assert_eq!(denied.statuses[0].until_reset, Some(Span { seconds: 1, nanos: 0 }));
    for (name, value) in [
        ("retry-after", "1"),
        ("x-ratelimit-remaining", "0"),
        ("cache-control", "no-store"),
        ("content-type", "application/json"),
    ] {
        assert_eq!(denied.header(name), Some(value), "{denied:?}");
    }
    let body = String::from_utf8(denied.raw_body.clone()).unwrap();
    assert!(body.contains("Rate limit exceeded for images_post. Retry after 1s."), "{body}");
    assert_eq!(denied.metadata("decision"), Some("deny"));
    assert_eq!(denied.metadata("limit"), Some("images_post"));
    assert_eq!((denied.metadata("status"), denied.metadata("admitted")), (Some("429"), None));
    assert_eq!(client.check("media", &[image("t2")]).metadata("admitted"), Some("true"));
    assert!(daemon.metric("tollkeeper_requests_total{protocol=\"envoy\"}") >= 122);
    assert_eq!(daemon.metric("tollkeeper_request_errors_total{protocol=\"envoy\"}"), 0);
}

/// A server with the example policy, except that no unit for images returns during a test.
fn without_refill(name: &str) -> (Directory, Daemon) {
    let policy = include_str!("../../../examples/policies/media.toml").replace("60/min", "60/day");
    let directory = Directory::new(name);
    let daemon = serve_policy(&directory.write("media.toml", &policy), &[]);
    (directory, daemon)
}

#[test]
fn all_descriptors_of_a_call_are_charged_or_none() {
    let (_directory, daemon) = without_refill("envoy-all-or-none");
    let mut client = Client::connect(&daemon);
    let many =
        |team: &str, hits| Descriptor { hits_addend: Some(Number { value: hits }), ..image(team) };
    assert_eq!(client.check("media", &[many("t1", 120)]).code, OK);
    let both = client.check("media", &[many("t1", 5), many("t2", 7)]);
    assert_eq!((both.code, both.statuses[0].code, both.statuses[1].code), (2, 2, 1));
    // The second descriptor was not charged, because the first was denied.
    assert_eq!(both.statuses[1].remaining, 120);
    let other = client.check("media", &[many("t3", 20), many("t2", 7)]);
    assert_eq!((other.code, other.remaining()), (OK, vec![100, 113]));
    // If two descriptors have the same counter, it is charged for both.
    let twice = client.check("media", &[many("t4", 60), many("t4", 61)]);
    assert_eq!(twice.code, OVER_LIMIT);
    let twice = client.check("media", &[many("t4", 60), many("t4", 60)]);
    assert_eq!((twice.code, twice.remaining()), (OK, vec![0, 0]));
}

#[test]
fn a_descriptor_can_name_a_limit_peek_give_back_and_settle() {
    let (_directory, daemon) = without_refill("envoy-descriptors");
    let mut client = Client::connect(&daemon);
    let named = |limit: &str, more: &[(&str, &str)]| {
        descriptor(&[&[("limit", limit), ("team", "t1")], more].concat())
    };
    let hits = |value, descriptor| Descriptor { hits_addend: Some(Number { value }), ..descriptor };
    let used = client.check("media", &[hits(100, named("images_post", &[]))]);
    assert_eq!((used.code, used.remaining()), (OK, vec![20]));
    // The limit's name and the route lead to the same counter. With 0 hits, the call only peeks.
    assert_eq!(client.check("media", &[hits(0, image("t1"))]).remaining(), [20]);
    let back = hits(50, named("images_post", &[]));
    let back = client.check("media", &[Descriptor { is_negative_hits: true, ..back }]);
    assert_eq!((back.code, back.statuses[0].limit.is_some()), (OK, false));
    assert_eq!(client.check("media", &[hits(0, image("t1"))]).remaining(), [70]);
    // Settling is never refused. While the counter is in debt, a peek is denied.
    let settle = |units| hits(units, named("images_post", &[("settle", "true")]));
    assert_eq!(client.check("media", &[settle(100)]).code, OK);
    assert_eq!(client.check("media", &[hits(0, image("t1"))]).code, OVER_LIMIT);
    // A descriptor without hits uses those of the call.
    let call = Call { domain: "media".to_owned(), descriptors: vec![image("t5")], hits_addend: 7 };
    assert_eq!(client.call(&call).unwrap().remaining(), [113]);
    // A descriptor passes if no limit applies to it. If it lacks an attribute that its limit needs,
    // the whole call is denied.
    let unknown = client.check("media", &[descriptor(&[("method", "PUT"), ("path", "/x")])]);
    assert_eq!((unknown.code, unknown.statuses[0].limit.is_some()), (OK, false));
    let incomplete = descriptor(&[("method", "GET"), ("path", "/x")]);
    assert_eq!(client.check("media", &[incomplete, image("t6")]).code, OVER_LIMIT);
    assert_eq!(client.check("media", &[image("t6")]).remaining(), [119]);
}

#[test]
fn an_invalid_call_gets_a_status_and_a_message() {
    let daemon = serve(&[]);
    let mut client = Client::connect(&daemon);
    let call = |domain: &str, descriptors: Vec<Descriptor>| Call {
        domain: domain.to_owned(),
        descriptors,
        hits_addend: 0,
    };
    for (wrong, words) in [
        (call("", vec![image("t")]), "`domain` is ``, but must be one of media"),
        (call("x", vec![image("t")]), "`domain` is `x`, but must be one of media"),
        (call("media", vec![]), "a call must have 1 to 1024 descriptors, but has 0"),
        (
            call("media", vec![Descriptor::default()]),
            "descriptors[0]: must have 1 to 64 entries, but has 0",
        ),
        (
            call("media", vec![descriptor(&[("limit", "x")])]),
            "entry `limit` is `x`, but must be one of",
        ),
        (
            call("media", vec![descriptor(&[("permit", "x")])]),
            "entry `permit` must be 32 hexadecimal digits, but is `x`",
        ),
    ] {
        let refused = client.call(&wrong).unwrap_err();
        assert!(refused.status == 3 && refused.message.contains(words), "{words}: {refused:?}");
    }
    for (body, status) in [
        (Bytes::new(), 3),
        (Bytes::from_static(&[0, 0, 0, 0, 9, 1]), 3),
        (Bytes::from_static(&[1, 0, 0, 0, 0]), 12),
        (framed(&[0xFF; 40]), 3),
        (framed(&vec![0; 256 * 1024 + 1]), 3),
    ] {
        let refused = client.raw(SHOULD_RATE_LIMIT, body).unwrap_err();
        assert_eq!(refused.status, status, "{refused:?}");
    }
    let refused = client.raw("/x.Y/Z", framed(&[])).unwrap_err();
    assert_eq!(refused.status, 12, "{refused:?}");
    // A value need not be UTF-8.
    let mut odd = image("");
    odd.entries[2].value = vec![0xFF, 0xFE];
    assert_eq!(client.check("media", &[odd]).remaining(), [119]);
    // An odd descriptor beside another is left out, and counts as an error.
    let errors = || daemon.metric("tollkeeper_request_errors_total{protocol=\"envoy\"}");
    let before = errors();
    assert!(before >= 11, "{before}");
    let answer = client.check("media", &[image("t"), descriptor(&[("limit", "x")])]);
    assert_eq!((answer.code, answer.remaining(), errors()), (OK, vec![119, 0], before + 1));
    assert!(answer.metadata("error").unwrap().starts_with("descriptors[1]: entry `limit`"));
    daemon.assert_serves();
}

#[test]
fn health_is_reported_for_the_service_and_for_the_server() {
    let daemon = serve(&[]);
    let mut client = Client::connect(&daemon);
    assert_eq!(client.raw(HEALTH, framed(&[])).unwrap()[5..], [8, 1]);
    let service = b"envoy.service.ratelimit.v3.RateLimitService";
    let service = [&[0x0A, service.len() as u8], &service[..]].concat();
    assert_eq!(client.raw(HEALTH, framed(&service)).unwrap()[5..], [8, 1]);
    assert_eq!(client.raw(HEALTH, framed(b"\x0A\x01x")).unwrap_err().status, 5);
}

const SLOTS: &str = "schema = 1\n[api.jobs.limit]\n\
                     running = { per = [\"user\"], concurrent = 4, lease = \"1hour\" }\n";

fn slots(name: &str) -> Daemon {
    // The server has read the policy when it is ready, so the directory may go.
    serve_policy(&Directory::new(name).write("slots.toml", SLOTS), &[])
}

#[test]
fn a_permit_can_be_released_with_the_id_from_the_answer() {
    let daemon = slots("permits-envoy");
    let mut client = Client::connect(&daemon);
    let user = descriptor(&[("user", "u1")]);
    let permits: Vec<String> = (0..4)
        .map(|_| {
            client.check("jobs", std::slice::from_ref(&user)).metadata("permit").unwrap().to_owned()
        })
        .collect();
    let denied = client.check("jobs", std::slice::from_ref(&user));
    assert_eq!((denied.code, denied.metadata("permit")), (OVER_LIMIT, None));
    // Releasing a permit twice releases it once.
    for _ in 0..2 {
        let release = descriptor(&[("permit", &permits[0])]);
        assert_eq!(client.check("jobs", &[release]).code, OK);
    }
    assert_eq!(client.check("jobs", std::slice::from_ref(&user)).code, OK);
    assert_eq!(client.check("jobs", &[user]).code, OVER_LIMIT);
}

/// If a client leaves its proxy while the check is in progress, the proxy resets the stream and
/// never releases the permit. The reset may cross the answer. So the server must give the permit
/// back itself.
#[test]
fn a_call_that_was_reset_holds_no_permit() {
    let daemon = slots("permits-envoy-reset");
    let mut client = Client::connect(&daemon);
    let call = Call {
        domain: "jobs".to_owned(),
        descriptors: vec![descriptor(&[("user", "u1")])],
        hits_addend: 0,
    };
    let body = framed(&call.encode_to_vec());
    let (began, mut answered) = (Instant::now(), 0);
    for round in 0..500_u64 {
        let mut response = client.connection.begin(SHOULD_RATE_LIMIT, body.clone());
        // Gives up after a time that grows with each round. A timer takes a millisecond at least, and
        // a fast server answers sooner. So some rounds only let the connection run a few times.
        let give_up = async {
            match round {
                499 => std::future::pending().await,
                0..100 => {
                    for _ in 0..round % 10 {
                        tokio::task::yield_now().await;
                    }
                }
                _ => tokio::time::sleep(Duration::from_micros(round * 4)).await,
            }
        };
        let received = client.runtime.block_on(async {
            let response = tokio::select! {
                biased;
                response = &mut response => response.unwrap(),
                () = give_up => return None,
            };
            Some(read(response).await.unwrap())
        });
        drop(response);
        let Some(received) = received else { continue };
        answered += 1;
        let answer = Answer::decode(&received[5..]).unwrap();
        if let Some(permit) = answer.metadata("permit") {
            client.check("jobs", &[descriptor(&[("permit", permit)])]);
        }
    }
    assert!((1..500).contains(&answered), "{answered} of 500 calls were answered");
    // Calls in progress end within moments.
    let free = |client: &mut Client| {
        let peek = descriptor(&[("user", "u1")]);
        let peek = Descriptor { hits_addend: Some(Number { value: 0 }), ..peek };
        client.check("jobs", &[peek]).remaining()[0]
    };
    while free(&mut client) != 4 {
        assert!(began.elapsed() < Duration::from_secs(30), "{} of 4 are free", free(&mut client));
    }
}

#[test]
fn invalid_http2_bytes_close_the_connection() {
    let daemon = serve(&["--max-connections", "3"]);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    for bytes in [
        &b"GET / HTTP/1.1\r\nhost: x\r\n\r\n"[..],
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        &[preface, &[0xFF; 64][..]].concat(),
        // A SETTINGS frame with an impossible length.
        &[preface, &[0, 0, 5, 4, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5][..]].concat(),
    ] {
        let _ = send(daemon.address_for("rls"), bytes);
    }
    until("they are closed", || daemon.metric("tollkeeper_connections{protocol=\"envoy\"}") == 0);
    // Many streams at once are all answered.
    let mut client = Client::connect(&daemon);
    let body = framed(&Call::default().encode_to_vec());
    let responses: Vec<_> =
        (0..100).map(|_| client.connection.begin(SHOULD_RATE_LIMIT, body.clone())).collect();
    client.runtime.block_on(async {
        for response in responses {
            assert_eq!(response.await.unwrap().headers()["grpc-status"], "3");
        }
    });
    let held: Vec<TcpStream> =
        (0..2).map(|_| TcpStream::connect(daemon.address_for("rls")).unwrap()).collect();
    let began = Instant::now();
    while daemon.metric("tollkeeper_connections{protocol=\"envoy\"}") < 3 {
        assert!(began.elapsed() < Duration::from_secs(20));
    }
    let refused = send(daemon.address_for("rls"), b"");
    assert!(refused.ends_with('\u{b}'), "{refused:?}");
    drop(held);
    daemon.assert_serves();
}

/// The importer would rename this API and this attribute, but a stored policy may have them.
#[test]
fn an_api_and_an_attribute_may_be_named_like_keys_of_a_policy() {
    let directory = Directory::new("envoy-key-names");
    let policy = "schema = 1\n[api.limit.limit]\nnever = { per = ['tiers'], level = 1 }\n";
    let daemon = serve_policy(&directory.write("policy.toml", policy), &[]);
    let mut client = Client::connect(&daemon);
    let codes =
        ["a", "b", "a"].map(|tier| client.check("limit", &[descriptor(&[("tiers", tier)])]).code);
    assert_eq!(codes, [OK, OK, OVER_LIMIT]);
}
