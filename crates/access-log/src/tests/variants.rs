//! Tests for variations in the logs of APISIX and Heroku.

use super::*;

const TIME: &str = "2026-12-27T08:00:00.000000+00:00";
const ROUTED: &str =
    r#"at=info method=GET path="/" host=shop fwd="1.1.1.1" service=0ms status=200"#;

/// Method, path, status and address of each request.
fn requests(found: &[ParsedRequest]) -> Vec<String> {
    found.iter().map(|(.., values)| values[..4].join(" ")).collect()
}

#[test]
fn apisix_may_have_no_upstream_or_several() {
    for host in ["shop", "-", "[::1]:9080", "10.0.0.9"] {
        for upstreams in [
            r#"- - - "http://shop""#,
            r#"- - - "://""#,
            r#"10.0.0.5:80, [fd00::6]:80 502, 200 0.001, 0.002 "http://shop/a""#,
            r#"10.0.0.5:80 : unix:/run/a.sock 502 : 200 0.001 : 0.002 "grpc://shop" "7f3a""#,
        ] {
            let line = format!(
                r#"1.1.1.1 - - [27/Dec/2026:08:00:00 +0000] {host} "GET /a HTTP/1.1" 404 5 0.000 "-" "a b" {upstreams}"#
            );
            let (found, read_stats) = of_text(&line, &options());
            assert_eq!(requests(&found), ["GET /a 404 1.1.1.1"], "{line}");
            assert_eq!((warnings(&read_stats), read_stats.with_forwarded), (0, 0), "{line}");

            let (_, read_stats) = of_text(&line.repeat(2), &options());
            assert_eq!(read_stats.unreadable, 1, "{line}");
        }
    }
}

#[test]
fn on_heroku_only_the_routers_lines_are_requests() {
    for head in [
        "TIME SOURCE[PROCESS]: ",
        "\x1b[36mTIME SOURCE[PROCESS]:\x1b[39m ",
        "TIME d.01ab SOURCE[PROCESS] ",
        "99 <158>1 TIME host SOURCE PROCESS - ",
        "<158>1 TIME d.01ab SOURCE PROCESS - - ",
        "7\tTIME\tTIME\t8\tshop\t2.2.2.2\tLocal3\tInfo\tSOURCE/PROCESS\t",
    ] {
        let mut log = String::new();
        for (source, process, text) in [
            ("heroku", "web.1", "State changed from starting to up"),
            ("app", "web.1", LINE),
            ("app", "web.1", ""),
            ("heroku", "router", ROUTED),
            ("app", "router", &format!("{TIME} heroku[router]: {ROUTED}")),
        ] {
            log +=
                &head.replace("TIME", TIME).replace("SOURCE", source).replace("PROCESS", process);
            log.extend([text, "\n"]);
        }

        let (found, read_stats) = of_text(&log, &options());
        assert_eq!(requests(&found), ["GET / 200 1.1.1.1"], "{log}");
        assert_eq!(read_stats.files[0].unreadable, 0, "{log}");
    }
}

#[test]
fn the_lines_of_an_application_count_only_without_those_of_the_router() {
    let own = format!("{TIME} app[web.1]: {LINE}\n").repeat(300);
    assert_eq!(of_text(&own, &options()).0.len(), 300);
    assert_eq!(of_text(&format!("{own}{TIME} heroku[router]: {ROUTED}"), &options()).0.len(), 1);
}

#[test]
fn the_routers_errors_are_requests_too() {
    for (text, expected) in [
        (
            r#"at=error code=H10 desc="App crashed" method=GET path="/" host=a fwd=1.1.1.1 dyno= connect= service= status=503 bytes="#,
            "GET / 503 1.1.1.1",
        ),
        (
            r#"sock=client at=warning code=H27 desc="Left" method=PUT path="/?a="b\" host=a fwd="unknown,2.2.2.2,::1" service=9ms status=499"#,
            r#"PUT /?a="b\ 499 ::1"#,
        ),
    ] {
        let (found, _) = of_text(&format!("{TIME} heroku[router]: {text}"), &options());
        assert_eq!(requests(&found), [expected]);
    }
}

#[test]
fn requests_that_heroku_has_lost_or_joined_are_reported() {
    let routed = format!("99 <158>1 {TIME} host heroku router - {ROUTED}");
    for (line, error) in [
        (format!("{TIME} heroku[logplex]: Error L10 (overflow): 7 dropped"), LineError::DropNotice),
        (routed.repeat(2), LineError::MultipleRequests),
    ] {
        let (_, read_stats) = of_text(&format!("{routed}\n{line}"), &options());
        assert_eq!(
            (read_stats.files[0].unreadable, read_stats.first_unreadable[0].error),
            (1, error)
        );
    }
}
