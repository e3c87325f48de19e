//! End-to-end tests of the reader. The main property is that the same requests are read back from
//! every format, wrapper and compression.

mod samples;
mod variants;
mod writers;

use std::io::{self, Read};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tollkeeper_engine::time::SECOND;
use tollkeeper_policy::TrustedProxies;

use super::fuzz::{ParsedRequest, options, read};
use super::*;
use samples::{SAMPLES, fill};
use writers::*;

const MILLI: u64 = 1_000_000;

/// 2026-12-27T08:00:00Z.
const EIGHT: u64 = 1_798_358_400 * SECOND;

const LINE: &str = "1.1.1.1 - - [27/Dec/2026:08:00:00 +0000] \"GET / HTTP/1.1\" 200 5";

fn request() -> impl Strategy<Value = ParsedRequest> {
    let ip = prop_oneof!["10\\.0\\.0\\.[1-9]", "2001:db8::[1-9]?"];
    (0..3_500_000_u64, 0..99_000_u64, "/[a-z]{0,3}(\\?k=[a-z])?", ip, "t[a-zé]{0,3}").prop_map(
        |(start, millis, path, ip, team)| {
            let values = ["POST", &path, "401", &ip, &team, ""].map(str::to_owned);
            (EIGHT + start * MILLI, Some(millis * MILLI), values.into())
        },
    )
}

/// How one log is written.
#[derive(Clone, Debug)]
struct File {
    sample: usize,
    wrappers: Vec<(Wrapper, usize)>,
    document: usize,
    encoding: usize,
    packers: Vec<usize>,
    requests: Vec<ParsedRequest>,
}

prop_compose! {
    fn file()(
        sample in 0..SAMPLES.len(),
        wrappers in prop::collection::vec((prop::sample::select(WRAPPERS), 80..600_usize), 0..4),
        document in 0..DOCUMENTS,
        encoding in 0..ENCODINGS,
        packers in prop::collection::vec(0..PACKERS.len(), 0..3),
        requests in prop::collection::vec(request(), 1..20),
    ) -> File {
        File { sample, wrappers, document, encoding, packers, requests }
    }
}

impl File {
    fn bytes(&self) -> Vec<u8> {
        let sample = &SAMPLES[self.sample];
        let mut text = sample.text(&self.requests);
        for &(wrapper, part_chars) in &self.wrappers {
            // A host before a header of CSV would be a part of its first name.
            if wrapper != HOST || sample.format != "CSV" {
                text = wrapped(&text, wrapper, part_chars);
            }
        }
        let mut bytes = saved(&as_document(&text, self.document), self.encoding);
        for packer in &self.packers {
            bytes = bytes.chunks(bytes.len() / 2 + 1).flat_map(PACKERS[*packer]).collect();
        }
        bytes
    }
}

/// Numbers in JSON are exact to less than a microsecond.
fn to_the_millisecond(mut requests: Vec<ParsedRequest>) -> Vec<ParsedRequest> {
    for (start, ..) in &mut requests {
        *start = (*start + MILLI / 2) / MILLI * MILLI;
    }
    requests.sort();
    requests
}

/// How many lines and values the user is warned of.
fn warnings(read_stats: &ReadStats) -> u64 {
    let anomalies = [
        &read_stats.hashed_addresses,
        &read_stats.text_addresses,
        &read_stats.addresses_with_extra_fields,
        &read_stats.invalid_statuses,
        &read_stats.implausible_times,
    ];
    read_stats.unreadable + anomalies.iter().map(|anomaly| anomaly.requests).sum::<u64>()
}

fn assert_is_read(files: &[File]) {
    let mut expected = Vec::new();
    for file in files {
        expected.extend(
            file.requests.iter().map(|request| SAMPLES[file.sample].representable(request.clone())),
        );
    }
    let logs = files.iter().map(|file| io::Cursor::new(file.bytes())).collect();
    let (found, read_stats) = read(logs, &options()).unwrap();
    assert_eq!(
        (warnings(&read_stats), read_stats.with_coarse_time),
        (0, 0),
        "{read_stats:?} {files:?}"
    );
    assert!(found.is_sorted_by_key(|(start, ..)| *start));
    assert_eq!(to_the_millisecond(found), to_the_millisecond(expected), "{read_stats:?} {files:?}");
}

fn one_request() -> ParsedRequest {
    let values = ["POST", "/a?k=b", "401", "10.0.0.1", "t", ""].map(str::to_owned);
    (EIGHT + 1250 * MILLI, Some(125 * MILLI), values.into())
}

#[test]
fn each_format_has_a_sample_that_is_read_in_each_wrapper() {
    for format in formats::FORMATS {
        assert!(SAMPLES.iter().any(|sample| sample.format == format.name), "{}", format.name);
    }
    for (index, sample) in SAMPLES.iter().enumerate() {
        let (_, read_stats) = of_text(&sample.text(&[one_request()]), &options());
        let names: Vec<_> = read_stats.files[0].formats.iter().map(|found| found.name).collect();
        assert_eq!(names, [sample.format], "{read_stats:?}");

        for wrapper in WRAPPERS {
            assert_is_read(&[File {
                sample: index,
                wrappers: vec![(*wrapper, 50)],
                document: DOCUMENTS - 1,
                encoding: 0,
                packers: Vec::new(),
                requests: vec![one_request()],
            }]);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_format_wrapper_and_packing_gives_the_same_requests(files in prop::collection::vec(file(), 1..3)) {
        assert_is_read(&files);
    }

    /// Each such line is either warned of, or is read rightly from its other fields.
    #[test]
    fn no_text_is_silently_taken_for_an_address_a_time_or_a_status(
        sample in 0..SAMPLES.len(),
        places in prop::sample::select(vec!["ADDRESS", "STATUS", "CLOCK CLOSE END MICROS"]),
        text in "[g-z][ -~]{0,12}|[1-9][0-9]{3,5}|[0-9a-f]{32}|web-[0-9]|[a-z]{1,5}\\.example\\.com|300\\.1\\.1\\.1",
        good_lines in 0..3_usize,
    ) {
        let sample = &SAMPLES[sample];
        let line = places.split(' ').fold(sample.line.to_owned(), |line, place| line.replace(place, &text));
        let log = sample.text(&vec![one_request(); good_lines]) + &fill(&line, &one_request());

        let (found, read_stats) = of_text(&log, &options());
        let expected = vec![sample.representable(one_request()); good_lines + 1];
        prop_assert!(warnings(&read_stats) > 0 || to_the_millisecond(found) == expected, "{log}");
    }
}

fn of_text(text: &str, options: &Options) -> (Vec<ParsedRequest>, ReadStats) {
    read(vec![text.as_bytes()], options).unwrap()
}

#[test]
fn times_may_be_spelled_in_many_formats() {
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
        "2026-12-27 03:00:00 EST",
        "27/Dec/2026:17:00:00 JST",
        "2026-12-27 03:00:00 America/New_York",
        "2026-12-27T09:00+01:00[Europe/Berlin]",
        "Sun Dec 27 00:00:00 PST 2026",
        "Sun Dec 27 2026 09:00:00 GMT+0100 (Central European Standard Time)",
        // These are in Berlin.
        "20261227090000",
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
        "Dec 27 08:00:00",
        "27 Dec 08:00:00",
        "2026-12-27 08:00:00 +2500",
        "2026-12-27 08:00:00 12",
        "soon",
    ] {
        let (_, read_stats) = of_text(&format!("time;team\n{wrong};a"), &options);
        assert_eq!(read_stats.first_unreadable[0].error, LineError::Time, "{wrong}");
    }
}

#[test]
fn a_date_that_shows_the_day_to_be_first_is_not_mixed_with_others() {
    let is_guess =
        |date| of_text(&format!("time\n{date} 08:00"), &options()).1.has_guessed_date_order;
    assert_eq!(["12/11/2026", "11/13/2026", "13/11/2026"].map(is_guess), [true, false, false]);
    let text = "time\n12/11/2026 23:59\n13/11/2026 00:00\n";
    let error = read(vec![text.as_bytes()], &options()).unwrap_err();
    assert!(matches!(error, ReadError::Line(3, LineError::DayFirst)), "{error}");
    let (found, read_stats) = of_text(text, &Options { is_day_first: true, ..options() });
    assert_eq!(
        (found[1].0 - found[0].0, read_stats.with_coarse_time, read_stats.lacks_zone),
        (60 * SECOND, 2, true)
    );
}

#[test]
fn a_log_format_and_names_of_fields_can_be_given() {
    let directive = r#"log_format mine '$time_local $remote_addr:$remote_port $http_x_forwarded_for '
        '$request_method $scheme://$host$request_uri ${status}|$org $took';"#;
    let mut options = Options {
        pattern: directive.parse().ok(),
        field_overrides: vec![("duration_ms".into(), "took".into())],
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
    let good = LINE;
    let lines = [
        good,
        "",
        "noise",
        &good.replace("GET / HTTP/1.1", "\\x16\\x03"),
        "{\"a\":",
        &good.replace("Dec", "Dez"),
        good,
    ];
    let (found, read_stats) = of_text(&lines.join("\n"), &options());
    let errors: Vec<_> =
        read_stats.first_unreadable.iter().map(|found| (found.line, found.error)).collect();
    assert_eq!(
        errors,
        [
            (3, LineError::Format),
            (4, LineError::Request),
            (5, LineError::Json),
            (6, LineError::Time)
        ]
    );
    assert_eq!((found.len(), read_stats.with_coarse_time), (2, 2));

    let text = format!("time,tokens\n1,x\n1,2,3\ntokens,time\n1,\"2\n{}1,\"", "1,2\n".repeat(20));
    let (found, read_stats) = of_text(&text, &options());
    let errors: Vec<_> =
        read_stats.first_unreadable.iter().map(|found| (found.line, found.error)).collect();
    assert_eq!(
        errors,
        [
            (2, LineError::Cost),
            (3, LineError::CellCount),
            (5, LineError::UnclosedQuote),
            (26, LineError::UnclosedQuote)
        ]
    );
    assert_eq!((found.len(), read_stats.unreadable), (5, 19));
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
    assert!(matches!(refusal(vec![b'a'; 999]), ReadError::LineTooLong(1)));
    for packer in PACKERS {
        assert!(matches!(refusal(packer(&[0; 99_999])), ReadError::LineTooLong(1)));
    }
    for endless in
        ["[{\"a\":", "2026-12-27T08:00:00Z stdout P and so on and so on and so on and so on\n"]
    {
        assert!(
            matches!(refusal(endless.repeat(99).into()), ReadError::LineTooLong(1)),
            "{endless}"
        );
    }
    assert!(matches!(
        refusal(gzip(format!("#{}\n", " ".repeat(999_999)).as_bytes())),
        ReadError::DecompressionBomb { .. }
    ));
    assert!(matches!(refusal("{\n".into()), ReadError::Line(1, LineError::Json)));
    assert!(matches!(refusal(gzip(&gzip(&gzip(b"a")))), ReadError::TooManyLayers));
}

#[test]
fn a_file_that_is_truncated_or_damaged_is_not_taken_for_whole() {
    let text = format!("{LINE}\n").repeat(3);
    for packer in PACKERS {
        let compressed = packer(text.as_bytes());
        for index in 10..compressed.len() {
            assert!(
                read(vec![&compressed[..index]], &options()).is_err(),
                "{:?}",
                &compressed[..index]
            );

            let mut damaged = compressed.clone();
            damaged[index] ^= 4;
            if let Ok((found, _)) = read(vec![&damaged[..]], &options()) {
                assert_eq!(found, of_text(&text, &options()).0, "{damaged:?}");
            }
        }
    }

    let array = r#"[{"time":1798358400}, {"time":1798358401}]"#;
    for index in 1..array.len() {
        assert!(of_text(&array[..index], &options()).1.unreadable > 0, "{index}");
    }
}

#[test]
fn a_host_before_the_line_is_not_the_client_even_if_it_is_an_address() {
    let starts =
        ["shop 1.1.1.1", "10.0.0.1 1.1.1.1", "_ 1.1.1.1", "- 1.1.1.1", "10.0.0.1:80 localhost"];
    let text = starts.map(|start| LINE.replace("1.1.1.1", start)).join("\n");
    let (found, _) = of_text(&text, &options());
    let clients: Vec<_> = found.iter().map(|(.., values)| &*values[3]).collect();
    assert_eq!(clients, starts.map(|start| start.split_once(' ').unwrap().1));
}

#[test]
fn the_client_and_the_path_are_found_among_fields_that_look_alike() {
    let options = Options {
        trusted_proxies: TrustedProxies(vec!["10.0.0.0/8".parse().unwrap()]),
        ..options()
    };
    let log = |line: &str| {
        ["1.1.1.1", "2.2.2.2"].map(|client| line.replace("1.1.1.1", client) + "\n").concat()
    };
    let tar_header = format!("{:\0<257}{:\0<255}", "access.log", "ustar");
    for line in [
        &LINE.replace("1.1.1.1", "1.1.1.1 10.0.0.1"),
        &LINE.replace("1.1.1.1", "10.0.0.1 1.1.1.1"),
        &(LINE.replace("1.1.1.1", "10.0.0.1") + r#" "-" "a" "192.0.2.1:80" "1.1.1.1""#),
        &(tar_header + LINE),
        r#"{"@timestamp":1798358400,"path":"/var/log/a","clientip":"1.1.1.1","verb":"GET","request":"/","response":200}"#,
    ] {
        assert_eq!(of_text(&log(line), &options).0, of_text(&log(LINE), &options).0, "{line}");
    }
}

#[test]
fn what_clients_and_applications_write_hides_no_request() {
    let json = |more: &str| format!(r#"{{"time":1798358400,"ip":"1.1.1.1","status":200,{more}}}"#);
    for text in [
        LINE.replace("- -", "- 9.9.9.9 - x"),
        "id,time,ip\n#11,1798358400,1.1.1.1".to_owned(),
        "time,ip,note\n,9.9.9.9,start\n1798358400,1.1.1.1,".to_owned(),
        json(r#""agent":"admin.api""#),
        json(r#""level":"info","msg":"call","duration":"1m2.5s""#),
        json(r#""method":"GET","stream":"stdout","log":"done""#),
    ] {
        let (found, _) = of_text(&text, &options());
        let found: Vec<_> = found.iter().map(|(start, _, values)| (*start, &*values[3])).collect();
        assert_eq!(found, [(EIGHT, "1.1.1.1")], "{text}");
    }

    let options =
        Options { field_overrides: vec![("time".into(), "calls.at".into())], ..options() };
    let (_, read_stats) = of_text(r#"{"calls":[{"at":1798358400},{"at":1798358401}]}"#, &options);
    assert_eq!(read_stats.first_unreadable[0].error, LineError::MultipleRequests);

    let compose = ["web-1", "web-2", "gate-1"].map(|name| format!("{name}  | {LINE}\n")).concat();
    assert_eq!(of_text(&compose, &self::options()).1.files[0].services, ["web", "gate"]);
}

#[test]
fn an_ambiguous_zone_is_refused_unless_the_user_names_one() {
    let line = LINE.replace("08:00:00 +0000", "16:00:00 CST");
    assert_eq!(of_text(&line, &options()).1.first_unreadable[0].error, LineError::UnknownZone);
    let options = Options { zone: "Asia/Shanghai".parse().ok(), ..options() };
    assert_eq!(of_text(&line, &options).0[0].0, EIGHT);
}

#[test]
fn only_messages_of_servers_and_refused_requests_are_harmless() {
    let harmless = [
        r#"2026/12/27 08:00:00 [error] 29#29: *1 no live upstreams, client: 1.1.1.1, request: "GET / HTTP/1.1""#,
        "web-1 | [Sun Dec 27 08:00:00.123456 2026] [core:notice] [pid 1:tid 1] AH00094: started",
        "Dec 27 08:00:00 lb haproxy[7]: 1.1.1.1:5 [27/Dec/2026:08:00:00.111] gate/1: SSL handshake failure",
        r#"{"level":"info","ts":1798358400.5,"msg":"loaded","path":"/etc/app.yml"}"#,
        r#"{"level":"info","ts":1798358400.5,"msg":"serving"}"#,
        r#"{"level":"error","ts":1798358400.5,"logger":"http.log.error","request":{"method":"GET","uri":"/"}}"#,
        r#"[2026-12-27T08:00:00.5Z] "- - -" 0 - 87 254 4 - "-" "-" "-" "-" "10.1.0.1:80""#,
        r#"1.1.1.1 - - [27/Dec/2026:08:00:00 +0000] "\x16\x03\x01" 400 5"#,
        r#"1.1.1.1 - - [27/Dec/2026:08:00:00 +0000] "-" 408 -"#,
    ];
    let unread = [
        "time",
        "INFO worker 3 has served a call",
        r#"{"level":"info","ts":1798358400.5,"msg":"GET /a"}"#,
        r#"{"level":"info","ts":1798358400.5,"msg":"served","team":"a"}"#,
        r#"{"time":1798358400}"#,
        &format!("{LINE} \"-\" \"a\"").repeat(2),
        &format!("{LINE}{LINE}"),
        &format!("Dec 27 08:00:00 lb nginx: message repeated 5 times: [ {LINE}]"),
    ];
    for (lines, count) in [(&harmless[..], 1), (&unread[..], 0)] {
        for line in lines {
            let (_, read_stats) = of_text(&format!("{line}\n{LINE}"), &options());
            assert_eq!(
                (read_stats.requests, read_stats.unreadable, read_stats.harmless),
                (1, 1, count),
                "{line}"
            );
        }
    }
}

#[test]
fn the_parts_of_a_line_are_joined_across_other_streams() {
    let (front, back) = LINE.split_at(12);
    let lines =
        [format!("stdout P {front}"), "stderr F noise".to_owned(), format!("stdout F {back}")];
    let text = lines.map(|line| format!("2026-12-27T08:00:00Z {line}\n")).concat();
    assert_eq!(of_text(&text, &options()).0, of_text(LINE, &options()).0);

    let without_line_end = serde_json::json!({ "log": LINE, "stream": "stdout" });
    assert_eq!(of_text(&format!("{without_line_end}\n").repeat(3), &options()).0.len(), 3);
}

#[test]
fn the_flag_that_is_hinted_reads_the_line() {
    for text in [
        r#"[27/Dec/2026:09:00:00 +0100] 1.1.1.1 TLSv1.3 "GET / HTTP/1.1" 200"#,
        "2026-12-27 09:00:00 +0100 INFO 1.1.1.1 GET / 200 in 5 ms",
        "1798358400.000     39 1.1.1.1 200 GET / - DIRECT",
        "27/Dec/2026:08:00:00 +0000 | 200 | 1.1.1.1 | GET / HTTP/1.1",
        "a b\t2026-12-27T08:00:00Z\t1.1.1.1\tGET\t/\t200",
        r#"{"at":"2026-12-27T08:00:00Z","to":"9.9.9.9","peer":{"v4":"1.1.1.1"},"m":"GET","p":"/","code":200}"#,
        "when,who,what,result code\n2026-12-27T08:00:00Z,1.1.1.1,GET /,200",
    ] {
        let (_, mut read_stats) = of_text(text, &options());
        let flag = read_stats.files[0].hint.take().expect(text).flag;

        let mut options = options();
        options.pattern = flag.split('\'').nth(1).map(|format| format.parse().unwrap());
        for pair in flag.strip_prefix("--field ").iter().flat_map(|pairs| pairs.split(',')) {
            let (name, field) = pair.split_once('=').unwrap();
            match options.wanted.iter_mut().find(|wanted_value| wanted_value.name == name) {
                Some(wanted_value) => wanted_value.field = Some(field.to_owned()),
                None => options.field_overrides.push((name.to_owned(), field.to_owned())),
            }
        }
        assert_eq!(of_text(text, &options).0, of_text(LINE, &self::options()).0, "{flag}");
    }
}
