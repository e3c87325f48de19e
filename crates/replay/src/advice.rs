//! Suggests the gateway configuration that would log the fields that a replay lacked.

use tollkeeper_access_log::Gateway;

use crate::log::{DURATION, Log};

/// nginx's `combined` format.
const NGINX_FORMAT: &str = r#"$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent""#;

/// Apache's `combined` format.
const APACHE_FORMAT: &str = r#"%h %l %u %t \"%r\" %>s %b \"%{Referer}i\" \"%{User-Agent}i\""#;

/// The format of HAProxy's `option httplog`.
const HAPROXY_FORMAT: &str = "%ci:%cp [%tr] %ft %b/%s %TR/%Tw/%Tc/%Tr/%Ta %ST %B %CC %CS %tsc \
                              %ac/%fc/%bc/%sc/%rc %sq/%bq %hr %hs %{+Q}r";

/// Fields that gateways have variables for. All other fields come from request headers.
const BUILT_IN: [&str; 4] = ["ip", "path", "status", DURATION];

/// A log field to add, and the request header that supplies its value.
struct HeaderField<'f> {
    name: &'f str,
    header: String,
}

/// Returns configuration lines that add `fields` and precise times, for each gateway detected in
/// the logs.
pub(crate) fn config_lines(log: &Log, fields: &[String]) -> Vec<String> {
    let mut headers = Vec::new();
    for name in fields.iter().filter(|name| !BUILT_IN.contains(&name.as_str())) {
        headers.push(HeaderField {
            name: name.trim_start_matches('@'),
            header: header_name(log, name),
        });
    }

    log.stats
        .gateways
        .iter()
        .flat_map(|gateway| gateway_lines(*gateway, fields, &headers))
        .collect()
}

fn gateway_lines(gateway: Gateway, fields: &[String], headers: &[HeaderField<'_>]) -> Vec<String> {
    match gateway {
        Gateway::NginxOrApache => vec![
            format!("nginx: log_format replay '{NGINX_FORMAT} {}';", nginx_fields(headers)),
            format!("Apache: LogFormat \"{APACHE_FORMAT} {}\" replay", apache_fields(headers)),
        ],
        Gateway::Nginx => {
            let added = nginx_fields(headers);
            vec![format!("nginx, at the end of log_format and of --log-format: {added}")]
        }
        Gateway::Envoy => {
            let added = envoy_fields(headers);
            vec![format!("Envoy, at the end of its format or as JSON fields: {added}")]
        }
        Gateway::Caddy => headers.iter().map(caddy_line).collect(),
        Gateway::Traefik => vec![traefik_line(headers)],
        Gateway::Haproxy => haproxy_lines(headers),
        Gateway::Alb => {
            vec!["ALB logs no headers: replay the log of the servers behind it".to_owned()]
        }
        Gateway::Other if fields.is_empty() => {
            vec!["Log timestamps with millisecond precision".to_owned()]
        }
        Gateway::Other => {
            let line = |name| {
                format!("Add a field `{name}`, or map an existing one: --field {name}=FIELD")
            };
            fields.iter().map(line).collect()
        }
    }
}

fn nginx_fields(headers: &[HeaderField<'_>]) -> String {
    let mut text = "end=$msec duration=$request_time".to_owned();
    for HeaderField { name, header } in headers {
        let variable = header.to_lowercase().replace('-', "_");
        text += &format!(" {name}=\"$http_{variable}\"");
    }
    text
}

fn apache_fields(headers: &[HeaderField<'_>]) -> String {
    let mut text = "start=%{usec}t duration_us=%D".to_owned();
    for HeaderField { name, header } in headers {
        text += &format!(r#" {name}=\"%{{{header}}}i\""#);
    }
    text
}

fn envoy_fields(headers: &[HeaderField<'_>]) -> String {
    let mut text = "ip=%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%".to_owned();
    for HeaderField { name, header } in headers {
        text += &format!(" {name}=\"%REQ({header})%\"");
    }
    text.replace("(Host)", "(:AUTHORITY)")
}

fn caddy_line(HeaderField { name, header }: &HeaderField<'_>) -> String {
    format!("Caddy: log_append {name} {{header.{header}}}")
}

fn traefik_line(headers: &[HeaderField<'_>]) -> String {
    let mut line = "Traefik: --accesslog.format=json".to_owned();
    for HeaderField { header, .. } in headers {
        line += &format!(" --accesslog.fields.headers.names.{header}=keep");
    }
    line
}

fn haproxy_lines(headers: &[HeaderField<'_>]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut log_format = HAPROXY_FORMAT.to_owned();
    for HeaderField { name, header } in headers {
        let variable = format!("txn.log_{}", name.replace('-', "_"));
        lines.push(format!("HAProxy: http-request set-var({variable}) req.fhdr({header})"));
        log_format += &format!(" {name}=%{{+Q}}[var({variable})]");
    }

    lines.push(format!("HAProxy: log-format \"{log_format}\""));
    lines
}

/// Returns the header that the policy declares for the attribute `name`, or else the conventional
/// header: `X-Api-Key` for `api_key`, `Cookie` for `@cookie`.
fn header_name(log: &Log, name: &str) -> String {
    let words = match log.headers.iter().find(|(attribute, _)| attribute == name) {
        Some((_, header)) => header.clone(),
        None => name.strip_prefix('@').map_or(format!("x-{name}"), str::to_owned),
    };
    words.split(['-', '_']).map(capitalized).collect::<Vec<_>>().join("-")
}

fn capitalized(word: &str) -> String {
    word.split_at_checked(1).map_or(String::new(), |(first, rest)| first.to_uppercase() + rest)
}

/// Formats `lines` for appending to a sentence, each indented on a new line.
pub(crate) fn indented(lines: &[String]) -> String {
    lines.iter().map(|line| format!("\n  {line}")).collect()
}
