//! Requests are written in each format, saved in each way, and must be read again.

use std::io::{self, Read, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use proptest::prelude::*;
use tollkeeper_engine::time::SECOND;

use super::fuzz::{Seen, options, read};
use super::*;

const MILLI: u64 = 1_000_000;

/// 2026-12-27T08:00:00Z.
const EIGHT: u64 = 1_798_358_400 * SECOND;

/// A format with a place for each part of a request, and the line above it.
const FORMATS: [(Gateway, &str, &str); 14] = [
    (
        Gateway::NginxOrApache,
        "",
        r#"IP - - [27/Dec/2026:09:00:00 +0100] "POST PATH HTTP/1.1" 401 5 "-" "a \x22 team=\x22no" end=END duration=SECS team="TEAM""#,
    ),
    (
        Gateway::NginxOrApache,
        "",
        r#"IP - a b [27/Dec/2026:08:00:00 +0000] "POST PATH HTTP/1.1" 401 5 start=MICROS duration_us=MILLIS000 team="TEAM""#,
    ),
    (
        Gateway::NginxOrApache,
        "",
        r#"shop:443 IP - - [27/Dec/2026:CLOCK +0000] "POST PATH HTTP/2" 401 5 "-" "\" a\\" duration=SECS team=TEAM"#,
    ),
    (
        Gateway::Envoy,
        "",
        r#"[2026-12-27TCLOCKZ] "POST PATH HTTP/1.1" 401 - 0 5 MILLIS - "9.9.9.9, IP" "a" "b\" "id" "shop" "-" team="TEAM""#,
    ),
    (
        Gateway::Envoy,
        "",
        r#"[2026-12-27TCLOCKZ] "POST PATH HTTP/1.1" 401 - via_upstream - "-" 0 5 MILLIS 1 "-" "a" "id" "shop" "10.0.0.1:80" out|80 - 10.0.0.2:80 IP - default team="TEAM""#,
    ),
    (
        Gateway::Traefik,
        "",
        r#"IP - - [27/Dec/2026:CLOCK +0000] "POST PATH HTTP/1.1" 401 5 "-" "-" 7 "all@file" "http://10.0.0.1:80" MILLISms team=TEAM"#,
    ),
    (
        Gateway::Haproxy,
        "",
        r#"Dec 27 08:00:00 lb haproxy[7]: IP:5000 [27/Dec/2026:CLOCK] gate app/app 0/0/-1/0/+MILLIS 401 5 - - ---- 1/1/0/0/0 0/0 {a b|c} "POST PATH HTTP/1.1" team="TEAM""#,
    ),
    (
        Gateway::Alb,
        "",
        r#"h2 END app/lb IP:5000 10.0.0.1:80 0.000 0.001 0.000 401 - 34 366 "POST PATH HTTP/2.0" "a b" - - arn "Root=1" "shop" "-" 0 2026-12-27TCLOCK000Z "forward" "-" team=TEAM"#,
    ),
    (
        Gateway::Caddy,
        "",
        r#"{"level":"info","ts":END,"msg":"handled request","request":{"remote_ip":"9.9.9.9","client_ip":"IP","method":"POST","uri":"PATH","headers":{"X-Team":["TEAM","no"]}},"duration":SECS,"status":401,"resp_headers":{}}"#,
    ),
    (
        Gateway::Traefik,
        "",
        r#"{"ClientHost":"IP","DownstreamStatus":401,"Duration":MILLIS.0e6,"RequestMethod":"POST","RequestPath":"PATH","StartUTC":"2026-12-27TCLOCKZ","request_X-Team":"TEAM","level":"info","msg":"","time":"2026-12-27T08:00:00Z"}"#,
    ),
    (
        Gateway::Envoy,
        "",
        r#"2026-12-27T09:00:00.4+01:00 stdout F {"start_time":"2026-12-27TCLOCKZ","method":"POST","x-envoy-origin-path":"PATH","downstream_remote_address":"IP","response_code":401,"duration":MILLIS,"team":"TEAM","tokens":null}"#,
    ),
    (
        Gateway::Other,
        "",
        r#"{"@timestamp":MICROS,"ip":"IP","request":"POST PATH","status":"401","duration":"MILLISms","Team":"TEAM"}"#,
    ),
    (
        Gateway::Other,
        "sep=;\nDate;Time;IP;Method;URL;Status;Duration;Team;Note\n",
        "27.12.2026;CLOCK;IP;POST;PATH;401;SECS;TEAM;\"a;\n\nb\"",
    ),
    (
        Gateway::Other,
        "# export\ntime,client ip,method,path,status,latency_ms,x_team,tokens\n",
        "\"Dec 27, 2026 CLOCK AM\",IP,POST,PATH,401,MILLIS, TEAM ,NULL",
    ),
];

fn line(format: &str, (start, duration, values): &Seen) -> String {
    let (millis, end) = (duration.unwrap() / MILLI, (start + duration.unwrap()) / MILLI);
    let since = (start - EIGHT) / MILLI;
    let parts = [
        ("CLOCK", format!("08:{:02}:{:02}.{:03}", since / 60_000, since / 1000 % 60, since % 1000)),
        ("END", format!("{}.{:03}", end / 1000, end % 1000)),
        ("MICROS", (start / 1000).to_string()),
        ("MILLIS", millis.to_string()),
        ("SECS", format!("{}.{:03}", millis / 1000, millis % 1000)),
        ("PATH", values[1].clone()),
        ("IP", values[3].clone()),
        ("TEAM", values[4].clone()),
    ];
    parts.iter().fold(format.to_owned(), |line, (name, value)| line.replace(name, value)) + "\n"
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = GzEncoder::new(Vec::new(), Compression::default());
    packed.write_all(bytes).unwrap();
    packed.finish().unwrap()
}

/// A text as some program saves it.
fn saved(text: &str, way: usize) -> Vec<u8> {
    match way {
        0 => text.into(),
        1 => format!("\u{feff}{}", text.replace('\n', "\r\n")).into(),
        2 => text.trim_end().replace('\n', "\r").into(),
        3 => format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        4 => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        _ => text.as_bytes().chunks(999).flat_map(gzip).collect(),
    }
}

fn request() -> impl Strategy<Value = Seen> {
    let ip = prop_oneof!["10\\.0\\.0\\.[1-9]", "2001:db8::[1-9]?"];
    (0..3_600_000_u64, 0..99_000_u64, "/[a-z]{0,3}(\\?k=[a-z])?", ip, "t[a-zé]{0,3}").prop_map(
        |(start, millis, path, ip, team)| {
            let values = ["POST", &path, "401", &ip, &team, ""].map(str::to_owned);
            (EIGHT + start * MILLI, Some(millis * MILLI), values.into())
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn files_of_any_format_give_their_requests_by_start(
        files in prop::collection::vec((0..FORMATS.len(), 0..6_usize, prop::collection::vec(request(), 1..40)), 1..4),
    ) {
        let (mut expected, mut logs, mut gateways) = (Vec::new(), Vec::new(), Vec::new());
        for (format, way, requests) in files {
            let (gateway, header, format) = FORMATS[format];
            let text: String = requests.iter().map(|request| line(format, request)).collect();
            logs.push(io::Cursor::new(saved(&(header.to_owned() + &text), way)));
            expected.extend(requests);
            gateways.extend(Some(gateway).filter(|gateway| !gateways.contains(gateway)));
        }
        let (mut found, survey) = read(logs, &options()).unwrap();
        prop_assert_eq!((survey.first_unreadable, survey.gateways, survey.coarse), (vec![], gateways, 0));
        // Numbers in JSON are exact to less than a microsecond.
        found.iter_mut().for_each(|(start, ..)| *start = (*start + MILLI / 2) / MILLI * MILLI);
        found.sort();
        expected.sort();
        prop_assert_eq!(found, expected);
    }
}

fn of_text(text: &str, options: &Options) -> (Vec<Seen>, Survey) {
    read(vec![text.as_bytes()], options).unwrap()
}

#[test]
fn times_may_be_spelled_in_many_ways() {
    let spellings = [
        "2026-12-27T08:00:00Z",
        "2026-12-27 09:00:00+01",
        "2026/12/27 02:30:00 -05:30",
        "27/Dec/2026:08:00:00 +0000",
        "Sun, 27 Dec 2026 08:00:00 GMT",
        "December 27, 2026 8:00 AM UTC",
        "27-Dec-26 08:00:00.0z",
        "1798358400",
        "1798358400000",
        "1798358400000000000",
        "1798358400,0",
        "2026-12-27 08:00:00 +0000 UTC",
        // These are in Berlin.
        "27.12.2026 09:00",
        "27/12/2026 9:00:00",
        "12/27/26 9:00:00\u{202f}am",
        "2026-12-27T09:00:00,000",
    ];
    let options = Options { zone: "Europe/Berlin".parse().ok(), ..options() };
    for spelling in spellings {
        let (found, _) = of_text(&format!("time;team\n{spelling};a"), &options);
        assert_eq!(found.first().map(|(start, ..)| *start), Some(EIGHT), "{spelling}");
    }
    for wrong in [
        "2026-02-30 08:00",
        "27.12.2026",
        "1.79836E+09",
        "9999-12-31 23:59:59",
        "1969-12-31 00:00",
        "soon",
    ] {
        let (_, survey) = of_text(&format!("time;team\n{wrong};a"), &options);
        assert_eq!(survey.first_unreadable[0].error, LineError::Time, "{wrong}");
    }
}

#[test]
fn a_date_that_shows_the_day_to_be_first_is_not_mixed_with_others() {
    let is_guess = |date| of_text(&format!("time\n{date} 08:00"), &options()).1.has_guessed_order;
    assert_eq!(["12/11/2026", "11/13/2026", "13/11/2026"].map(is_guess), [true, false, false]);
    let text = "time\n12/11/2026 23:59\n13/11/2026 00:00\n";
    let error = read(vec![text.as_bytes()], &options()).unwrap_err();
    assert!(matches!(error, ReadError::Line(3, LineError::DayFirst)), "{error}");
    let (found, survey) = of_text(text, &Options { is_day_first: true, ..options() });
    assert_eq!((found[1].0 - found[0].0, survey.coarse, survey.lacks_zone), (60 * SECOND, 2, true));
}

#[test]
fn a_log_format_and_names_of_fields_can_be_given() {
    let directive = r#"log_format mine '$time_local $remote_addr:$remote_port $http_x_forwarded_for '
        '$request_method $scheme://$host$request_uri ${status}|$org $took';"#;
    let mut options = Options {
        pattern: directive.parse().ok(),
        renamed: vec![("duration_ms".into(), "took".into())],
        ..options()
    };
    options.wanted[4].field = Some("org".into());
    let (found, _) = of_text(
        "27/Dec/2026:08:00:02 +0000 ::1:80 1.1.1.1, 2.2.2.2 GET https://shop/a?b 200|a\\x22b 2000",
        &options,
    );
    assert_eq!(
        found,
        [(
            EIGHT,
            Some(2 * SECOND),
            ["GET", "/a?b", "200", "::1", "a\"b", ""].map(str::to_owned).into()
        )]
    );
    assert!("no variable".parse::<Pattern>().is_err() && "$a$b".parse::<Pattern>().is_err());
}

#[test]
fn lines_that_cannot_be_read_are_counted_and_cost_no_others() {
    let good = "1.1.1.1 - - [27/Dec/2026:08:00:00 +0000] \"GET / HTTP/1.1\" 200 5";
    let lines = [
        good,
        "",
        "noise",
        &good.replace("GET / HTTP/1.1", "\\x16\\x03"),
        "{\"a\":",
        &good.replace("Dec", "Dez"),
        good,
    ];
    let (found, survey) = of_text(&lines.join("\n"), &options());
    let errors: Vec<_> =
        survey.first_unreadable.iter().map(|found| (found.line, found.error)).collect();
    assert_eq!(
        errors,
        [
            (3, LineError::Format),
            (4, LineError::Request),
            (5, LineError::Json),
            (6, LineError::Time)
        ]
    );
    assert_eq!((found.len(), survey.coarse), (2, 2));

    let text = format!("time,tokens\n1,x\n1,2,3\ntokens,time\n1,\"2\n{}1,\"", "1,2\n".repeat(20));
    let (found, survey) = of_text(&text, &options());
    let errors: Vec<_> =
        survey.first_unreadable.iter().map(|found| (found.line, found.error)).collect();
    assert_eq!(
        errors,
        [
            (2, LineError::Cost),
            (3, LineError::Cells),
            (5, LineError::Quote),
            (26, LineError::Quote)
        ]
    );
    assert_eq!((found.len(), survey.unreadable), (5, 19));
}

#[test]
fn a_file_without_an_end_is_refused() {
    struct Repeated(Vec<u8>, usize);
    impl Read for Repeated {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let count = (&self.0[self.1 % self.0.len()..]).read(buffer)?;
            self.1 += count;
            Ok(count)
        }
    }
    let refusal = |bytes: Vec<u8>| read(vec![Repeated(bytes, 0)], &options()).unwrap_err();
    assert!(matches!(refusal(vec![b'a'; 999]), ReadError::LongLine(1)));
    assert!(matches!(refusal(gzip(&[0; 99_999])), ReadError::LongLine(1)));
    assert!(matches!(
        refusal(gzip(format!("#{}\n", " ".repeat(999_999)).as_bytes())),
        ReadError::Endless
    ));
    assert!(matches!(refusal("{\n".into()), ReadError::Line(1, LineError::Json)));
    assert!(matches!(refusal(gzip(&gzip(b"a"))), ReadError::Packed));
    let packed = gzip(b"time\n1\n");
    assert!(matches!(read(vec![&packed[..packed.len() - 9]], &options()), Err(ReadError::Io(_))));
}
