//! The lines to add to a gateway's config, so that its log has what a replay lacks.

use crate::access_log::Gateway;

use super::gaps::DURATION;
use super::inputs::Log;

const NGINX_FORMAT: &str = r#"$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent""#;

const APACHE_FORMAT: &str = r#"%h %l %u %t \"%r\" %>s %b \"%{Referer}i\" \"%{User-Agent}i\""#;

/// What HAProxy's `option httplog` writes.
const HAPROXY_FORMAT: &str = "%ci:%cp [%tr] %ft %b/%s %TR/%Tw/%Tc/%Tr/%Ta %ST %B %CC %CS %tsc \
                              %ac/%fc/%bc/%sc/%rc %sq/%bq %hr %hs %{+Q}r";

/// The header that the policy names for an attribute, or else the usual one:
/// `X-Api-Key`, or `Cookie` for `@cookie`.
fn header(log: &Log, name: &str) -> String {
    let words = match log.headers.iter().find(|(attribute, _)| attribute == name) {
        Some((_, header)) => header.clone(),
        None => name.strip_prefix('@').map_or(format!("x-{name}"), str::to_owned),
    };
    let capitalized = |word: &str| {
        word.split_at_checked(1).map_or(String::new(), |(first, rest)| first.to_uppercase() + rest)
    };
    words.split(['-', '_']).map(capitalized).collect::<Vec<_>>().join("-")
}

/// For each gateway, the lines that log these fields, and times to the millisecond.
pub(super) fn lines(log: &Log, fields: &[String]) -> Vec<String> {
    log.survey.gateways.iter().flat_map(|gateway| of_gateway(*gateway, log, fields)).collect()
}

fn of_gateway(gateway: Gateway, log: &Log, fields: &[String]) -> Vec<String> {
    let headers =
        fields.iter().filter(|name| !["ip", "path", "status", DURATION].contains(&name.as_str()));
    let each = |write: fn(&str, &str) -> String| -> Vec<String> {
        headers
            .clone()
            .map(|name| write(name.trim_start_matches('@'), &header(log, name)))
            .collect()
    };
    let nginx = each(|name, header| {
        format!(" {name}=\"$http_{}\"", header.to_lowercase().replace('-', "_"))
    });
    let nginx = format!("end=$msec duration=$request_time{}", nginx.concat());
    match gateway {
        Gateway::NginxOrApache => {
            let more = each(|name, header| format!(r#" {name}=\"%{{{header}}}i\""#)).concat();
            vec![
                format!("nginx: log_format replay '{NGINX_FORMAT} {nginx}';"),
                format!(
                    "Apache: LogFormat \"{APACHE_FORMAT} start=%{{usec}}t duration_us=%D{more}\" replay"
                ),
            ]
        }
        Gateway::Nginx => {
            vec![format!("nginx, at the end of log_format and of --log-format: {nginx}")]
        }
        Gateway::Envoy => {
            let more = each(|name, header| format!(" {name}=\"%REQ({header})%\"")).concat();
            let more = more.replace("(Host)", "(:AUTHORITY)");
            vec![format!(
                "Envoy, at the end of its format or as fields of JSON: ip=%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%{more}"
            )]
        }
        Gateway::Caddy => {
            each(|name, header| format!("Caddy: log_append {name} {{header.{header}}}"))
        }
        Gateway::Traefik => {
            let more = each(|_, header| format!(" --accesslog.fields.headers.names.{header}=keep"));
            vec![format!("Traefik: --accesslog.format=json{}", more.concat())]
        }
        Gateway::Haproxy => {
            let mut lines = each(|name, header| {
                let name = name.replace('-', "_");
                format!("HAProxy: http-request set-var(txn.log_{name}) req.fhdr({header})")
            });
            let more =
                each(|name, _| format!(" {name}=%{{+Q}}[var(txn.log_{})]", name.replace('-', "_")));
            lines.push(format!("HAProxy: log-format \"{HAPROXY_FORMAT}{}\"", more.concat()));
            lines
        }
        Gateway::Alb => {
            vec!["ALB logs no headers: replay the log of the servers behind it".to_owned()]
        }
        Gateway::Other if fields.is_empty() => vec!["Write times with milliseconds".to_owned()],
        Gateway::Other => {
            let line = |name| format!("Add a field `{name}`, or name yours: --field {name}=FIELD");
            fields.iter().map(line).collect()
        }
    }
}

/// Lines as the end of a message.
pub(super) fn indented(lines: &[String]) -> String {
    lines.iter().map(|line| format!("\n  {line}")).collect()
}
