//! A line template for each built-in format, with placeholders for a request's values.

use super::{EIGHT, MILLI, ParsedRequest};

pub(super) struct Sample {
    pub(super) format: &'static str,
    /// What stands above the lines.
    pub(super) header: &'static str,
    pub(super) line: &'static str,
}

pub(super) const SAMPLES: &[Sample] = &[
    Sample {
        format: "the combined format",
        header: "",
        line: r#"ADDRESS - - [27/Dec/2026:09:00:00 +0100] "POST PATH HTTP/1.1" STATUS 5 "-" "a \x22 team=\x22no" end=END duration=SECS team="TEAM""#,
    },
    Sample {
        format: "the common format",
        header: "",
        line: r#"ADDRESS - a b [27/Dec/2026:08:00:00 +0000] "POST PATH HTTP/1.1" STATUS 5 start=MICROS duration_us=MILLIS000 team="TEAM""#,
    },
    Sample {
        format: "Apache's vhost_combined format",
        header: "",
        line: r#"shop:443 ADDRESS - - [27/Dec/2026:CLOCK +0000] "POST PATH HTTP/2" STATUS 5 "-" "\" a\\" duration=SECS team=TEAM"#,
    },
    Sample {
        format: "APISIX",
        header: "",
        line: r#"ADDRESS - - [27/Dec/2026:CLOSE +0000] shop:9080 "POST PATH HTTP/1.1" STATUS 5 SECS "-" "a b" 10.1.0.1:80 200 0.001 "http://shop:9080" team=TEAM"#,
    },
    Sample {
        format: "APISIX without the upstream's URL",
        header: "",
        line: r#"ADDRESS - - [27/Dec/2026:CLOSE +0000] shop "POST PATH HTTP/1.1" STATUS 5 SECS "-" "a b" 10.1.0.1:80 200 0.001"#,
    },
    Sample {
        format: "Heroku's router",
        header: "",
        line: r#"2026-12-27TCLOSE000+00:00 heroku[router]: at=info method=POST path="PATH" host=shop request_id=r fwd="9.9.9.9, ADDRESS" dyno=web.1 connect=0ms service=MILLISms status=STATUS bytes=5 protocol=https"#,
    },
    Sample {
        format: "Heroku's router",
        header: "",
        line: r#"201 <158>1 2026-12-27TCLOSE000+00:00 host heroku router - at=info method=POST path=PATH host=shop fwd="ADDRESS" dyno=web.1 connect=0ms service=MILLISms status=STATUS bytes=5"#,
    },
    Sample {
        format: "Envoy",
        header: "",
        line: r#"[2026-12-27TCLOCKZ] "POST PATH HTTP/1.1" STATUS - 0 5 MILLIS - "ADDRESS" "a" "b\" "id" "shop" "-" team="TEAM""#,
    },
    Sample {
        format: "Istio",
        header: "",
        line: r#"[2026-12-27TCLOCKZ] "POST PATH HTTP/1.1" STATUS - via_upstream - "-" 0 5 MILLIS 1 "-" "a" "id" "shop" "10.0.0.1:80" out|80 - 10.0.0.2:80 ADDRESS - default team="TEAM""#,
    },
    Sample {
        format: "Traefik",
        header: "",
        line: r#"ADDRESS - - [27/Dec/2026:CLOCK +0000] "POST PATH HTTP/1.1" STATUS 5 "-" "-" 7 "all@file" "http://10.0.0.1:80" MILLISms team=TEAM"#,
    },
    Sample {
        format: "HAProxy",
        header: "",
        line: r#"ADDRESS:5000 [27/Dec/2026:CLOCK] gate app/app 0/0/-1/0/+MILLIS STATUS 5 - - ---- 1/1/0/0/0 0/0 {a b|c} "POST PATH HTTP/1.1" team="TEAM""#,
    },
    Sample {
        format: "AWS ALB",
        header: "",
        line: r#"h2 END app/lb ADDRESS:5000 10.0.0.1:80 0.000 0.001 0.000 STATUS - 34 366 "POST PATH HTTP/2.0" "a b" - - arn "Root=1" "shop" "-" 0 2026-12-27TCLOCK000Z "forward" "-" team=TEAM"#,
    },
    Sample {
        format: "Caddy's JSON",
        header: "",
        line: r#"{"level":"info","ts":END,"msg":"handled request","request":{"remote_ip":"9.9.9.9","client_ip":"ADDRESS","method":"POST","uri":"PATH","headers":{"X-Team":["TEAM","no"]}},"duration":SECS,"status":STATUS,"resp_headers":{}}"#,
    },
    Sample {
        format: "Traefik's JSON",
        header: "",
        line: r#"{"ClientHost":"ADDRESS","DownstreamStatus":STATUS,"Duration":MILLIS.0e6,"RequestMethod":"POST","RequestPath":"PATH","StartUTC":"2026-12-27TCLOCKZ","request_X-Team":"TEAM","level":"info","msg":"","time":"2026-12-27T08:00:00Z"}"#,
    },
    Sample {
        format: "Envoy's JSON",
        header: "",
        line: r#"{"start_time":"2026-12-27TCLOCKZ","method":"POST","x-envoy-origin-path":"PATH","downstream_remote_address":"ADDRESS","response_code":STATUS,"duration":MILLIS,"team":"TEAM","tokens":null}"#,
    },
    Sample {
        format: "JSON",
        header: "",
        line: r#"{"@timestamp":MICROS,"ip":"ADDRESS","request":"POST PATH","status":"STATUS","duration":"MILLISms","Team":"TEAM"}"#,
    },
    Sample {
        format: "CSV",
        header: "sep=;\nDate;Time;IP;Method;URL;Status;Duration;Team;Note\n",
        line: "27.12.2026;CLOCK;ADDRESS;POST;PATH;STATUS;SECS;TEAM;\"a;\n\nb\"",
    },
    Sample {
        format: "CSV",
        header: "# export\ntime,client ip,method,path,status,latency_ms,x_team,tokens\n",
        line: "\"Dec 27, 2026 CLOCK AM\",ADDRESS,POST,PATH,STATUS,MILLIS, TEAM ,NULL",
    },
    Sample {
        format: "ingress-nginx",
        header: "",
        line: r#"ADDRESS - - [27/Dec/2026:CLOSE +0000] "POST PATH HTTP/1.1" STATUS 5 "-" "a b" 80 SECS [shop-api-80] [] 10.1.0.1:80 5 0.001 200 c0ffee"#,
    },
    Sample {
        format: "nginx-proxy",
        header: "",
        line: r#"shop.example.com ADDRESS - - [27/Dec/2026:CLOCK +0000] "POST PATH HTTP/1.1" STATUS 5 "-" "a b" "10.1.0.1:80""#,
    },
    Sample {
        format: "nginx's main format",
        header: "",
        line: r#"ADDRESS - - [27/Dec/2026:CLOCK +0000] "POST PATH HTTP/1.1" STATUS 5 "-" "a b" "9.9.9.9""#,
    },
    Sample {
        format: "Nginx Proxy Manager's proxy format",
        header: "",
        line: r#"[27/Dec/2026:CLOCK +0000] - 502, 200 STATUS - POST https shop.example.com "PATH" [Client ADDRESS] [Length 5] [Gzip -] [Sent-to 10.1.0.1] "a b" "-""#,
    },
    Sample {
        format: "Nginx Proxy Manager's standard format",
        header: "",
        line: r#"[27/Dec/2026:CLOCK +0000] STATUS - POST https shop.example.com "PATH" [Client ADDRESS] [Length 5] [Gzip -] "a b" "-""#,
    },
    Sample {
        format: "AWS ALB without start times",
        header: "",
        line: r#"https 2026-12-27TCLOCK000Z app/lb ADDRESS:5000 - -1 -1 -1 STATUS - 34 366 "POST PATH HTTP/1.1" "a b" - - arn"#,
    },
    Sample {
        format: "AWS classic ELB",
        header: "",
        line: r#"2026-12-27TCLOCK000Z lb ADDRESS:5000 10.1.0.1:80 0.00004 SECS 0.00002 STATUS 200 0 5 "POST PATH HTTP/1.1" "a b" - -"#,
    },
    Sample {
        format: "AWS S3",
        header: "",
        line: r#"c0ffee shop [27/Dec/2026:CLOCK +0000] ADDRESS - 3E57 REST.POST.OBJECT a "POST PATH HTTP/1.1" STATUS - 5 - MILLIS 1 "-" "a b" -"#,
    },
    Sample {
        format: "Istio before 1.9",
        header: "",
        line: r#"[2026-12-27TCLOCKZ] "POST PATH HTTP/1.1" STATUS - "-" 0 5 MILLIS 1 "-" "a" "id" "shop" "10.1.0.1:80" out|80 - 10.1.0.2:80 ADDRESS -"#,
    },
    Sample {
        format: "Istio with Mixer",
        header: "",
        line: r#"[2026-12-27TCLOCKZ] "POST PATH HTTP/1.1" STATUS - "-" "-" 0 5 MILLIS 1 "-" "a" "id" "shop" "10.1.0.1:80" out|80 - 10.1.0.2:80 ADDRESS -"#,
    },
    Sample {
        format: "Caddy's console format",
        header: "",
        line: "2026/12/27 CLOSE\t\x1b[34mINFO\x1b[0m\thttp.log.access.log0\thandled request\t{\"request\": {\"remote_ip\": \"ADDRESS\", \"method\": \"POST\", \"uri\": \"PATH\", \"headers\": {\"X-Team\": [\"TEAM\"]}}, \"duration\": SECS, \"status\": STATUS}",
    },
    Sample {
        format: "Caddy's console format with spaces",
        header: "",
        line: r#"2026/12/27 CLOSE INFO    http.log.access handled request {"request": {"remote_ip": "ADDRESS", "method": "POST", "uri": "PATH", "headers": {"X-Team": ["TEAM"]}}, "duration": SECS, "status": STATUS}"#,
    },
    Sample {
        format: "Kong's JSON",
        header: "",
        line: r#"{"started_at":MICROS,"client_ip":"ADDRESS","latencies":{"kong":1,"request":MILLIS},"request":{"method":"POST","uri":"PATH"},"response":{"status":STATUS}}"#,
    },
    Sample {
        format: "nginx-proxy's JSON",
        header: "",
        line: r#"{"time_local":"2026-12-27TCLOSE+00:00","client_ip":"","remote_addr":"ADDRESS","request":"POST PATH HTTP/1.1","status":"STATUS","request_time":"SECS","upstream_addr":"10.1.0.1:80","http_referrer":""}"#,
    },
    Sample {
        format: "Cloudflare's JSON",
        header: "",
        line: r#"{"ClientIP":"ADDRESS","ClientRequestMethod":"POST","ClientRequestURI":"PATH","EdgeStartTimestamp":MICROS000,"EdgeEndTimestamp":"2026-12-27TCLOSEZ","EdgeResponseStatus":STATUS,"OriginResponseStatus":0,"RequestHeaders":{"x-team":"TEAM"}}"#,
    },
    Sample {
        format: "Google's JSON",
        header: "",
        line: r#"{"httpRequest":{"latency":"SECSs","remoteIp":"ADDRESS","requestMethod":"POST","requestUrl":"PATH","serverIp":"10.1.0.1","status":STATUS},"logName":"requests","receiveTimestamp":"2026-12-28T00:00:00Z","timestamp":"2026-12-27TCLOCKZ"}"#,
    },
    Sample {
        format: "Azure Application Gateway v1",
        header: "",
        line: r#"{"category":"ApplicationGatewayAccessLog","time":"2026-12-27TCLOCKZ","properties":{"instanceId":"ApplicationGatewayRole_IN_0","clientIP":"ADDRESS","httpMethod":"POST","requestUri":"PATH","requestQuery":"SERVER-STATUS=200","httpStatus":STATUS,"timeTaken":MILLIS}}"#,
    },
    Sample {
        format: "Azure Application Gateway v2",
        header: "",
        line: r#"{"timeStamp":"2026-12-27TCLOCK+00:00","category":"ApplicationGatewayAccessLog","properties":{"instanceId":"appgw_1","clientIP":"ADDRESS","httpMethod":"POST","originalRequestUriWithArgs":"PATH","requestUri":"/rewritten","httpStatus":STATUS,"timeTaken":SECS}}"#,
    },
    Sample {
        format: "Azure Front Door",
        header: "",
        line: r#"{"time":"2026-12-27TCLOSE0000Z","category":"FrontDoorAccessLog","properties":{"httpMethod":"POST","requestUri":"PATH","clientIp":"ADDRESS","timeTaken":"SECS","httpStatusCode":"STATUS"}}"#,
    },
    Sample {
        format: "AWS API Gateway's JSON",
        header: "",
        line: r#"{"requestId":"a","ip":"ADDRESS","requestTime":"27/Dec/2026:CLOCK +0000","httpMethod":"POST","routeKey":"ANY PATH","status":"STATUS"}"#,
    },
    Sample {
        format: "the common format",
        header: "",
        line: r#"ADDRESS - - [27/Dec/2026:CLOCK +0000] "POST POST PATH HTTP/1.1" STATUS 5 c0ffee"#,
    },
    Sample {
        format: "CloudFront's JSON",
        header: "",
        line: r#"{"date":"2026-12-27","time":"CLOSE","x-edge-location":"FRA2","c-ip":"ADDRESS","cs-method":"POST","cs-uri-stem":"STEM","cs-uri-query":"QUERY","sc-status":"STATUS","time-taken":"SECS"}"#,
    },
    Sample {
        format: "LTSV",
        header: "",
        line: "team:TEAM\thost:ADDRESS\ttime:[27/Dec/2026:CLOCK +0000]\treq:POST PATH HTTP/1.1\tstatus:STATUS\treqtime:SECS",
    },
    Sample {
        format: "logfmt",
        header: "",
        line: r#"time=2026-12-27TCLOCKZ ip="ADDRESS" method=POST path="PATH" status=STATUS duration=MILLISms team=TEAM"#,
    },
    Sample {
        format: "CloudFront's W3C format",
        header: "#Version: 1.0\n#Fields: date time x-edge-location c-ip cs-method cs-uri-stem sc-status cs-uri-query time-taken\n",
        line: "2026-12-27\tCLOSE\tFRA2\tADDRESS\tPOST\tSTEM\tSTATUS\tQUERY\tSECS",
    },
    Sample {
        format: "the W3C format",
        header: "#Software: IIS\n#Fields: date time c-ip\n#Fields: date time s-ip cs-method cs-uri-stem cs-uri-query c-ip cs(User-Agent) cs(X-Team) sc-status time-taken\n",
        line: r#"2026-12-27 CLOSE 10.1.0.1 POST STEM QUERY ADDRESS a+b TEAM STATUS MILLIS"#,
    },
    Sample {
        format: "the W3C format in local time",
        header: "#Fields:  date-local time-local cs-method cs-uri c-ip cs(User-Agent) sc-status TimeTakenMS\n",
        line: r#"2026-12-27 CLOSE POST PATH ADDRESS "a b" STATUS MILLIS"#,
    },
];

impl Sample {
    /// A request without what this sample has no place for.
    pub(super) fn representable(
        &self,
        (start, duration, mut values): ParsedRequest,
    ) -> ParsedRequest {
        if !self.line.contains("TEAM") {
            values[4].clear();
        }
        let has_duration =
            ["MILLIS", "SECS", "CLOSE", "END"].iter().any(|word| self.line.contains(word));
        (start, duration.filter(|_| has_duration), values)
    }

    pub(super) fn text(&self, requests: &[ParsedRequest]) -> String {
        let lines = requests.iter().map(|request| fill(self.line, request));
        self.header.to_owned() + &lines.collect::<String>()
    }
}

pub(super) fn fill(line: &str, (start, duration, values): &ParsedRequest) -> String {
    let clock = |time: u64| {
        let since = (time - EIGHT) / MILLI;
        format!("08:{:02}:{:02}.{:03}", since / 60_000, since / 1000 % 60, since % 1000)
    };
    let seconds = |nanos: u64| format!("{}.{:03}", nanos / MILLI / 1000, nanos / MILLI % 1000);
    let duration = duration.unwrap();
    let (stem, query) = values[1].split_once('?').unwrap_or((&values[1], "-"));
    let parts = [
        ("CLOCK", clock(*start)),
        ("CLOSE", clock(start + duration)),
        ("END", seconds(start + duration)),
        ("MICROS", (start / 1000).to_string()),
        ("MILLIS", (duration / MILLI).to_string()),
        ("SECS", seconds(duration)),
        ("PATH", values[1].clone()),
        ("STEM", stem.to_owned()),
        ("QUERY", query.to_owned()),
        ("STATUS", values[2].clone()),
        ("ADDRESS", values[3].clone()),
        ("TEAM", values[4].clone()),
    ];
    parts.iter().fold(line.to_owned(), |line, (name, value)| line.replace(name, value)) + "\n"
}
