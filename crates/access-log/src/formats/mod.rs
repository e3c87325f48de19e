//! The table of log formats that are detected automatically.
//!
//! To add a format, add an entry to `FORMATS` and a sample to `tests/samples.rs`.

pub(crate) mod pattern;
pub(crate) mod quoting;

/// The gateway that probably wrote a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gateway {
    /// nginx, Apache, Kong or APISIX, whose lines look alike.
    NginxOrApache,
    /// nginx, with a format supplied by the user.
    Nginx,
    Envoy,
    Caddy,
    Traefik,
    Haproxy,
    /// An AWS load balancer.
    Alb,
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    /// Positional fields, described by a [`Pattern`](crate::Pattern). `parse::text` validates each
    /// value according to its variable's name.
    Text(&'static str),
    Json,
    /// Tab-separated `name:value` pairs.
    Ltsv,
    /// Space-separated `name=value` pairs.
    Logfmt,
    /// logfmt after a timestamp and a source.
    Heroku,
    /// The W3C extended log format, whose `#Fields:` directive names the columns.
    W3c,
    Csv,
}

pub(super) struct Format {
    /// The name shown to the user.
    pub(super) name: &'static str,
    pub(super) gateway: Gateway,
    pub(super) syntax: Syntax,
    /// Strings that must all occur in the line, or in a table's header, for the format to apply.
    pub(super) markers: &'static [&'static str],
    /// Strings that each mark a line as not being a client's request, although it looks like one.
    pub(super) message_markers: &'static [&'static str],
    /// Pairs of a field name in this format and the default name that it stands for.
    pub(super) aliases: &'static [(&'static str, &'static str)],
    /// Whether every request must have a method and a path.
    pub(super) is_http: bool,
    /// Whether a time of day without a zone is known to be in UTC.
    pub(super) is_utc: bool,
}

const DEFAULT_FORMAT: Format = Format {
    name: "",
    gateway: Gateway::Other,
    syntax: Syntax::Text(""),
    markers: &[],
    message_markers: &[],
    aliases: &[],
    is_http: true,
    is_utc: false,
};

/// The format of a pattern given with `--log-format`.
pub(super) static CUSTOM_FORMAT: Format =
    Format { name: "--log-format", gateway: Gateway::Nginx, ..DEFAULT_FORMAT };

/// The format of Heroku's router, which logs when the response ends and appends its peer to `fwd`.
pub(super) const HEROKU: Format = Format {
    name: "Heroku's router",
    syntax: Syntax::Heroku,
    aliases: &[("time", "end"), ("fwd", "forwarded_for"), ("service", "duration_ms")],
    ..DEFAULT_FORMAT
};

/// All built-in formats. Earlier entries win ties, so a specific format must precede a more general
/// one.
pub(super) static FORMATS: &[Format] = &[
    Format {
        name: "Traefik",
        gateway: Gateway::Traefik,
        syntax: Syntax::Text(
            r#"$remote_addr $ident $remote_user [$start] "$request" $status $bytes "$http_referer" "$http_user_agent" $request_count $router $server ${duration_ms}ms"#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "ingress-nginx",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"$remote_addr $ident $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent" $request_length $request_time [$proxy_upstream_name]"#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "nginx-proxy",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"$vhost $remote_addr $ident $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent" "$upstream_addr""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "nginx's main format",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"$remote_addr $ident $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent" "$http_x_forwarded_for""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Apache's vhost_combined format",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"$vhost:$port $remote_addr $ident $remote_user [$start] "$request" $status $bytes "$http_referer" "$http_user_agent""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "the combined format",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"$remote_addr $ident $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "the common format",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"$remote_addr $ident $remote_user [$time_local] "$request" $status $body_bytes_sent"#,
        ),
        ..DEFAULT_FORMAT
    },
    // The three upstream fields may be lists with spaces, so a single `$_` covers all three.
    Format {
        name: "APISIX",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"$remote_addr $ident $remote_user [$time_local] $vhost "$request" $status $body_bytes_sent $request_time "$http_referer" "$http_user_agent" $_ "$upstream_url""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "APISIX without the upstream's URL",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"$remote_addr $ident $remote_user [$time_local] $vhost "$request" $status $body_bytes_sent $request_time "$http_referer" "$http_user_agent""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Nginx Proxy Manager's proxy format",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"[$time_local] $upstream_cache_status $upstream_status $status - $request_method $scheme $host "$request_uri" [Client $remote_addr] [Length $body_bytes_sent] [Gzip $gzip_ratio] [Sent-to $server] "$http_user_agent" "$http_referer""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Nginx Proxy Manager's standard format",
        gateway: Gateway::NginxOrApache,
        syntax: Syntax::Text(
            r#"[$time_local] $status - $request_method $scheme $host "$request_uri" [Client $remote_addr] [Length $body_bytes_sent] [Gzip $gzip_ratio] "$http_user_agent" "$http_referer""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "HAProxy",
        gateway: Gateway::Haproxy,
        syntax: Syntax::Text(
            r#"$remote_addr:$port [$start] $frontend $backend $_/$_/$_/$_/$duration_ms $status $bytes $unnamed "$request""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "AWS ALB",
        gateway: Gateway::Alb,
        syntax: Syntax::Text(
            r#"$type $end $elb $remote_addr:$port $target $_ $_ $_ $status $_ $received_bytes $sent_bytes "$request" "$user_agent" $_ $_ $_ "$_" "$host" "$_" $_ $start "$actions""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "AWS ALB without start times",
        gateway: Gateway::Alb,
        syntax: Syntax::Text(
            r#"$type $end $elb $remote_addr:$port $target $_ $_ $_ $status $_ $received_bytes $sent_bytes "$request" "$user_agent""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "AWS classic ELB",
        gateway: Gateway::Alb,
        syntax: Syntax::Text(
            r#"$start $elb $remote_addr:$port $target $request_processing_time $backend_processing_time $response_processing_time $status $_ $received_bytes $sent_bytes "$request" "$user_agent""#,
        ),
        aliases: &[("backend_processing_time", "duration")],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "AWS S3",
        syntax: Syntax::Text(
            r#"$owner $bucket [$start] $remote_addr $requester $request_id $operation $object "$request" $status $error_code $sent_bytes $object_size $duration_ms $_ "$http_referer" "$http_user_agent""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Envoy",
        gateway: Gateway::Envoy,
        syntax: Syntax::Text(
            r#"[$start] "$request" $status $flags $received $sent $duration_ms $_ "$x_forwarded_for" "$user_agent" "$x_request_id" "$authority" "$upstream_host""#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Istio",
        gateway: Gateway::Envoy,
        syntax: Syntax::Text(
            r#"[$start] "$request" $status $flags $_ $_ "$_" $received $sent $duration_ms $_ "$x_forwarded_for" "$user_agent" "$x_request_id" "$authority" "$upstream_host" $cluster $_ $_ $downstream_remote_address"#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Istio before 1.9",
        gateway: Gateway::Envoy,
        syntax: Syntax::Text(
            r#"[$start] "$request" $status $flags "$_" $received $sent $duration_ms $_ "$x_forwarded_for" "$user_agent" "$x_request_id" "$authority" "$upstream_host" $cluster $_ $_ $downstream_remote_address"#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Istio with Mixer",
        gateway: Gateway::Envoy,
        syntax: Syntax::Text(
            r#"[$start] "$request" $status $flags "$_" "$_" $received $sent $duration_ms $_ "$x_forwarded_for" "$user_agent" "$x_request_id" "$authority" "$upstream_host" $cluster $_ $_ $downstream_remote_address"#,
        ),
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Caddy's console format",
        gateway: Gateway::Caddy,
        syntax: Syntax::Text("$ts\t$level\thttp.log.access$_\t$msg\t$json"),
        aliases: &[("ts", "end")],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Caddy's console format with spaces",
        gateway: Gateway::Caddy,
        syntax: Syntax::Text("$date $ts $level http.log.access$_ handled request$json"),
        aliases: &[("ts", "end")],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Caddy's JSON",
        gateway: Gateway::Caddy,
        syntax: Syntax::Json,
        markers: &["\"ts\"", "\"resp_headers\""],
        aliases: &[("ts", "end")],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Traefik's JSON",
        gateway: Gateway::Traefik,
        syntax: Syntax::Json,
        markers: &["\"StartUTC\"", "\"Duration\""],
        aliases: &[
            ("StartUTC", "start"),
            ("Duration", "duration_ns"),
            ("DownstreamStatus", "status"),
        ],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Envoy's JSON",
        gateway: Gateway::Envoy,
        syntax: Syntax::Json,
        markers: &["\"start_time\"", "\"response_code\""],
        aliases: &[("duration", "duration_ms")],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Kong's JSON",
        syntax: Syntax::Json,
        markers: &["\"started_at\"", "\"latencies\""],
        aliases: &[("latencies.request", "duration_ms")],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "nginx-proxy's JSON",
        syntax: Syntax::Json,
        markers: &[
            "\"time_local\"",
            "\"client_ip\"",
            "\"upstream_addr\"",
            "\"remote_addr\"",
            "\"http_referrer\"",
        ],
        aliases: &[("client_ip", "x_forwarded_for")],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Cloudflare's JSON",
        syntax: Syntax::Json,
        markers: &["\"Edge", "\"Client"],
        aliases: &[
            ("EdgeStartTimestamp", "start"),
            ("EdgeEndTimestamp", "end"),
            ("ClientRequestMethod", "method"),
            ("ClientRequestURI", "path"),
            ("ClientRequestPath", "uri"),
            ("ClientRequestHost", "host"),
            ("ClientRequestUserAgent", "user_agent"),
            ("EdgeResponseStatus", "status"),
        ],
        is_http: false,
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Google's JSON",
        syntax: Syntax::Json,
        markers: &["\"httpRequest\"", "\"requestMethod\""],
        aliases: &[
            ("httpRequest.latency", "duration"),
            ("httpRequest.remoteIp", "ip"),
            ("httpRequest.requestMethod", "method"),
            ("httpRequest.requestUrl", "path"),
            ("httpRequest.status", "status"),
            ("httpRequest.userAgent", "user_agent"),
        ],
        ..DEFAULT_FORMAT
    },
    // Azure does not document whether the time is the start. In v1, `requestQuery` is not the
    // client's query.
    Format {
        name: "Azure Application Gateway v1",
        syntax: Syntax::Json,
        markers: &["\"ApplicationGatewayAccess", "\"ApplicationGatewayRole_"],
        aliases: &[
            ("properties.timeTaken", "duration_ms"),
            ("properties.clientIP", "ip"),
            ("properties.httpMethod", "method"),
            ("properties.userAgent", "user_agent"),
            ("properties.originalRequestUriWithArgs", "path"),
            ("properties.requestUri", "uri"),
            ("properties.originalHost", "host"),
            ("properties.host", "authority"),
            ("properties.httpStatus", "status"),
        ],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Azure Application Gateway v2",
        syntax: Syntax::Json,
        markers: &["\"ApplicationGatewayAccess"],
        aliases: &[
            ("properties.timeTaken", "duration"),
            ("properties.clientIP", "ip"),
            ("properties.httpMethod", "method"),
            ("properties.userAgent", "user_agent"),
            ("properties.originalRequestUriWithArgs", "path"),
            ("properties.requestUri", "uri"),
            ("properties.requestQuery", "query"),
            ("properties.originalHost", "host"),
            ("properties.host", "authority"),
            ("properties.httpStatus", "status"),
        ],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "Azure Front Door",
        syntax: Syntax::Json,
        markers: &["AccessLog", "\"httpStatusCode\""],
        aliases: &[
            ("time", "end"),
            ("properties.timeTaken", "duration"),
            ("properties.clientIP", "ip"),
            ("properties.httpMethod", "method"),
            ("properties.userAgent", "user_agent"),
            ("properties.requestUri", "path"),
            ("properties.hostName", "host"),
            ("properties.httpStatusCode", "status"),
        ],
        // The origin shield logs each request a second time.
        message_markers: &["\"isReceivedFromClient\":false", "\"isReceivedFromClient\": false"],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "AWS API Gateway's JSON",
        syntax: Syntax::Json,
        markers: &["\"requestId\"", "\"requestTime"],
        aliases: &[("responseLatency", "duration_ms"), ("domainName", "host")],
        is_http: false,
        ..DEFAULT_FORMAT
    },
    Format {
        name: "CloudFront's JSON",
        syntax: Syntax::Json,
        markers: &["\"c-ip\"", "\"x-edge-"],
        aliases: &[
            ("time", "end"),
            ("timestamp(ms)", "end_time"),
            ("timestamp", "msec"),
            ("time-taken", "duration"),
            ("x-host-header", "host"),
        ],
        is_http: false,
        is_utc: true,
        ..DEFAULT_FORMAT
    },
    Format {
        name: "JSON",
        syntax: Syntax::Json,
        is_http: false,
        // Caddy's errors repeat the fields of a request that has its own line.
        message_markers: &[
            "\"logger\":\"http.log.error",
            "\"logger\":\"http.handlers.",
            "\"logger\":\"admin.api",
        ],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "LTSV",
        syntax: Syntax::Ltsv,
        aliases: &[
            ("host", "remote_ip"),
            ("req", "request"),
            ("reqtime", "duration"),
            ("reqtime_microsec", "duration_us"),
            ("ua", "user_agent"),
        ],
        is_http: false,
        ..DEFAULT_FORMAT
    },
    Format { name: "logfmt", syntax: Syntax::Logfmt, ..DEFAULT_FORMAT },
    HEROKU,
    Format {
        name: "CloudFront's W3C format",
        syntax: Syntax::W3c,
        markers: &["x-edge-"],
        aliases: &[("time", "end"), ("time-taken", "duration"), ("x-host-header", "host")],
        is_utc: true,
        ..DEFAULT_FORMAT
    },
    Format {
        name: "the W3C format in local time",
        syntax: Syntax::W3c,
        markers: &["time-local"],
        aliases: &[("date-local", "date"), ("time-local", "end"), ("date", ""), ("time", "")],
        ..DEFAULT_FORMAT
    },
    Format {
        name: "the W3C format",
        syntax: Syntax::W3c,
        aliases: &[("time", "end")],
        is_utc: true,
        ..DEFAULT_FORMAT
    },
    Format { name: "CSV", syntax: Syntax::Csv, is_http: false, ..DEFAULT_FORMAT },
];
